"""Batches whose checksum is right although their contents are wrong."""

from raftq.base.batch.format import CHECKED_BYTES, HEADER_BYTES, HEADER_STRUCT, Header, checksum


def forged(data: bytes, payload: bytes | None = None, **fields: object) -> bytes:
    """The batch with other header fields or payload, and a checksum that fits."""
    payload = data[HEADER_BYTES:] if payload is None else payload
    header = Header._make(HEADER_STRUCT.unpack_from(data))
    head = HEADER_STRUCT.pack(*header._replace(**fields))[:CHECKED_BYTES]
    return head + checksum(head, payload).to_bytes(8, "little") + payload
