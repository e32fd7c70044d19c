"""The columnar batch: one or more messages of one producer, in one format from producer to consumer.

Import from this module. It encodes a batch (`encode`), checks one (`read_header`, `verify_checksum`, `verify`),
reads one (`Batch`), and defines the *stamp*, the header that gives a batch its offsets in the log.

`format.py` specifies the bytes, `builder.py` encodes them, `headers.py` encodes message headers, and `codecs.py`
compresses. `singles.py` joins batches of one message for consumers and readers (`merge_run`), and makes such a batch
from one message of a larger one (`Batch.single`).

Rules:
1. A broker fully verifies a batch from a client, and a client verifies the checksum of a batch from
   a broker. Nothing reads an unverified batch.
2. Reading is lazy and by range. Only a compressed batch is unpacked whole, when its messages are read.
3. Brokers store and replicate a batch unchanged, and work from its header and columns. They read
   messages only for dead letters and filters, to re-encode the part of a batch that a consumer gets
   (`Batch.cut`, `Batch.excerpt`, `merge_run`), and to split an old batch (`Batch.single`).
4. This package does no I/O, and does not know what a queue does with a message.
"""

from collections.abc import Sequence
from io import BytesIO
from struct import Struct
from typing import Final, NamedTuple

from raftq.base.batch.builder import NOT_IDEMPOTENT, encode, encode_one
from raftq.base.batch.codecs import CODECS, NOT_COMPRESSED, decompress
from raftq.base.batch.format import (
    ALL_FLAGS,
    ALWAYS_REPEATED,
    CHECKED_BYTES,
    CODEC_AT,
    COLUMNS,
    DEDUP,
    DUE,
    EXPIRE,
    FLAGS_AT,
    HEADER_BYTES,
    HEADER_STRUCT,
    HEADERS,
    KEEPS_AGE,
    KEYS,
    MAGIC,
    NO_DEDUP,
    PRIORITIES,
    TIMES,
    Buffer,
    Header,
    absolute_time,
    blobs_start,
    column,
    columns_bytes,
    dedup_hash,
    header_struct,
    key_digest,
    key_hash,
    read_header,
    read_identity,
    unpacked_bytes,
    verify,
    verify_checksum,
    with_queue,
)
from raftq.base.batch.headers import (
    EncodedHeaders,
    Headers,
    HeaderValue,
    decode_headers,
    encode_headers,
    significant_bits,
)
from raftq.base.batch.singles import (
    RUN_SINGLES_MAX,
    BatchRemainder,
    LoggedBatch,
    encode_single,
    largest_single,
    may_merge,
    merge_run,
    singles_size,
    unmerged_payload_bytes,
    unpacked_singles,
)
from raftq.base.ids import Offset, PartitionNumber, QueueId
from raftq.base.limits import FORMAT_VERSION, MAX_BATCH_MESSAGES
from raftq.errors import Corrupted, UnsupportedVersion

__all__ = [
    "ALL_FLAGS",
    "ALWAYS_REPEATED",
    "CHECKED_BYTES",
    "CODECS",
    "CODEC_AT",
    "COLUMNS",
    "DEDUP",
    "DUE",
    "EXPIRE",
    "FLAGS_AT",
    "HEADERS",
    "HEADER_BYTES",
    "HEADER_STRUCT",
    "IMPORTED",
    "KEEPS_AGE",
    "KEYS",
    "MAGIC",
    "MAX_ARRIVAL",
    "NO_DEDUP",
    "PRIORITIES",
    "PUBLISH",
    "RUN_SINGLES_MAX",
    "STAMP_BYTES",
    "TIMES",
    "Batch",
    "BatchRemainder",
    "Buffer",
    "EncodedHeaders",
    "Header",
    "HeaderValue",
    "Headers",
    "LoggedBatch",
    "Stamp",
    "absolute_time",
    "blobs_start",
    "column",
    "columns_bytes",
    "decode_headers",
    "dedup_hash",
    "encode",
    "encode_headers",
    "encode_one",
    "encode_stamp",
    "header_struct",
    "is_single_of",
    "key_digest",
    "key_hash",
    "largest_single",
    "may_merge",
    "merge_run",
    "read_header",
    "read_identity",
    "read_stamp",
    "significant_bits",
    "singles_size",
    "unmerged_payload_bytes",
    "unpacked",
    "unpacked_bytes",
    "unpacked_singles",
    "verify",
    "verify_checksum",
    "with_queue",
]


class Batch:
    """A lazy reader of one batch, which reads and copies only the requested messages.

    Without `header` the bytes are verified here; with it they are trusted. A compressed batch is
    unpacked at once. `start` and `stop` are positions in the batch, as in a slice.

    Raises: Corrupted, ProtocolError, UnsupportedVersion; NotInstalled for a compressed batch.
    """

    __slots__ = ("_cursors", "data", "header")

    def __init__(self, data: Buffer, header: Header | None = None) -> None:
        if header is None:
            header = verify(data)
        if header.codec != NOT_COMPRESSED:
            data, header = unpacked(data, header)
        self.data = data
        self.header = header
        self._cursors: dict[str, tuple[memoryview, int, int]] = {}
        """By column name: its lengths, the last position read, and that item's byte offset."""

    @property
    def count(self) -> int:
        return self.header.count

    def column(self, name: str) -> memoryview | None:
        return column(self.data, self.header, name)

    def bodies(self, start: int = 0, stop: int | None = None) -> list[bytes]:
        return self._blobs("body_length", 0, start, stop)

    def keys(self, start: int = 0, stop: int | None = None) -> list[bytes | None]:
        keys = self._blobs("key_length", self.header.body_bytes, start, stop)
        return [key or None for key in keys]

    def encoded_headers(self, start: int = 0, stop: int | None = None) -> list[bytes]:
        skipped = self.header.body_bytes + self.header.key_bytes
        return self._blobs("header_length", skipped, start, stop)

    def headers(self, start: int = 0, stop: int | None = None) -> list[dict[str, HeaderValue]]:
        """The headers of each message; messages that share them are decoded once.

        Raises: ProtocolError.
        """
        decoded: dict[bytes, dict[str, HeaderValue]] = {}
        result = []
        for encoded in self.encoded_headers(start, stop):
            known = decoded.get(encoded)
            if known is None:
                known = decoded[encoded] = decode_headers(encoded)
            result.append(known.copy())
        return result

    def cut(self, start: int, stop: int) -> bytes:
        """Re-encode messages [start, stop) as a new batch for a consumer.

        It keeps bodies, keys, headers, times and priorities, and drops what only the queue uses.
        """
        header = self.header
        if stop == start + 1 and not (header.flags or header.priority):
            (body,) = self.bodies(start, stop)
            return encode_one(
                body, queue=header.queue, partition=header.partition, producer=NOT_IDEMPOTENT,
                epoch=0, sequence=0, time=header.base_time,
            )  # fmt: skip
        return self.excerpt([(start, stop)])

    def excerpt(self, ranges: Sequence[tuple[int, int]]) -> bytes:
        """Re-encode a partial batch as `cut` does, from the first of the ascending `ranges` to the last.

        Messages between the ranges become empty.
        """
        header = self.header
        start, stop = ranges[0][0], ranges[-1][1]
        keys = headers = None
        if header.flags & KEYS:
            keys = self._blobs_in("key_length", header.body_bytes, ranges)
        if header.flags & HEADERS:
            skipped = header.body_bytes + header.key_bytes
            headers = EncodedHeaders(self._blobs_in("header_length", skipped, ranges))
        return encode(
            self._blobs_in("body_length", 0, ranges),
            queue=header.queue,
            partition=header.partition,
            keys=keys,
            headers=headers,
            times=list(self.times[start:stop]) if header.flags & TIMES else header.base_time,
            priority=header.priority,
            priorities=list(self.priorities[start:stop]) if header.flags & PRIORITIES else None,
        )

    def single(self, position: int) -> bytes:
        """Return the message at `position` as a batch of its own (a single), the same on every replica.

        Unlike `cut`, it keeps everything that the batch says about the message. It is never compressed.
        An uncompressed batch of one message is its own single.
        """
        header = self.header
        assert 0 <= position < header.count, "a position outside the batch"
        was_compressed = len(self.data) != HEADER_BYTES + header.payload_bytes
        if header.count == 1 and not was_compressed:
            return bytes(self.data)
        stop = position + 1
        headers_start = header.body_bytes + header.key_bytes
        (body,) = self._blobs("body_length", 0, position, stop)
        (key,) = self._blobs("key_length", header.body_bytes, position, stop)
        (headers,) = self._blobs("header_length", headers_start, position, stop)
        return encode_single(self.data, header, position, body=body, key=key, headers=headers)

    def _blobs_in(self, lengths_name: str, skipped: int, ranges: Sequence[tuple[int, int]]) -> list[bytes]:
        first = ranges[0][0]
        blobs = [b""] * (ranges[-1][1] - first)
        for start, stop in ranges:
            blobs[start - first : stop - first] = self._blobs(lengths_name, skipped, start, stop)
        return blobs

    def _blobs(self, lengths_name: str, skipped: int, start: int, stop: int | None) -> list[bytes]:
        header = self.header
        stop = header.count if stop is None else stop
        assert 0 <= start <= stop <= header.count, "a range outside the batch"
        lengths, position, begin = self._cursors.get(lengths_name) or (
            self.column(lengths_name),
            0,
            blobs_start(header) + skipped,
        )
        if lengths is None:
            return [b""] * (stop - start)
        if start != position:
            begin += sum(lengths[position:start]) if position < start else -sum(lengths[start:position])
            self._cursors[lengths_name] = (lengths, start, begin)
        if stop == start + 1:  # Filters and priorities scatter a delivery into such runs.
            return [bytes(self.data[begin : begin + lengths[start]])]
        chosen = lengths[start:stop]
        # BytesIO shares a bytes object without copying, and `read` is the fastest way to split it.
        if type(self.data) is bytes:
            stream = BytesIO(self.data)
            stream.seek(begin)
        else:
            end = begin + sum(chosen) if stop < header.count else len(self.data)
            stream = BytesIO(memoryview(self.data)[begin:end])
        return list(map(stream.read, chosen))

    @property
    def times(self) -> Sequence[int]:
        return self._values("time", self.header.base_time)

    @property
    def key_hashes(self) -> Sequence[int]:
        return self._values("key_hash", 0)

    @property
    def priorities(self) -> Sequence[int]:
        return self._values("priority", self.header.priority)

    @property
    def due(self) -> Sequence[int]:
        return self._values("due", 0)

    @property
    def expire(self) -> Sequence[int]:
        return self._values("expire", 0)

    @property
    def dedup_hashes(self) -> list[bytes]:
        digests = self.column("dedup_hash")
        if digests is None:
            return [NO_DEDUP] * self.count
        return [bytes(digests[at : at + 16]) for at in range(0, 16 * self.count, 16)]

    def _values(self, name: str, uniform: int) -> Sequence[int]:
        values = self.column(name)
        return [uniform] * self.count if values is None else values


def is_single_of(single: Buffer, original: Buffer, position: int) -> bool:
    """Whether `single` is, byte for byte, the single at `position` of the batch `original`.

    It verifies and unpacks `original`. To compare many singles, use one `Batch` and its `single`.

    Raises: Corrupted, ProtocolError, UnsupportedVersion or NotInstalled, if `original` cannot be read.
    """
    whole = Batch(original)
    return 0 <= position < whole.count and whole.single(position) == single


def unpacked(data: Buffer, header: Header) -> tuple[Buffer, Header]:
    """Decompress a verified batch. In the header only `codec` changes, not size or checksum.

    Raises: NotInstalled, ProtocolError.
    """
    if header.codec == NOT_COMPRESSED:
        return data, header
    start = blobs_start(header)
    view = memoryview(data)
    blobs = decompress(header.codec, view[start:], unpacked_bytes(data, header) - start)
    fields = (*header[:2], NOT_COMPRESSED, *header[3:])  # Faster than `_replace`.
    return b"".join((view[:start], blobs)), Header._make(fields)


# --- The stamp beside a batch in the log ---------------------------------------------------------
#
#     0      1         2       4        8            12       16            24             32
#     +------+---------+-------+--------+------------+--------+-------------+--------------+
#     | kind | version | flags | queue  | partition  | count  | base_offset | appended_at  |
#     | u8=1 | u8      | u16   | u32    | u32        | u32    | u64         | u64          |
#     +------+---------+-------+--------+------------+--------+-------------+--------------+
#
# `flags` and `appended_at` are 0 unless the partition has moved into this group. The version is 2 if the
# stamp `has_markers`, and otherwise 1.

PUBLISH: Final = 1
"""Kind of the command whose body is a batch and whose header is a stamp."""

IMPORTED: Final = 1 << 15
"""The flag of a batch that was copied from another log, as when its partition changed groups."""
MAX_ARRIVAL: Final = IMPORTED - 1
"""The other bits of `flags`, the `arrival`, count the partition's moves into this group, even cancelled ones."""

_VERSION_WITH_MARKERS: Final = 2
_STAMP: Final = Struct("<BBHIIIQQ")
STAMP_BYTES: Final = _STAMP.size
assert STAMP_BYTES == 32


class Stamp(NamedTuple):
    """The leader's header for a stored batch, which makes raw segments self-describing."""

    queue: QueueId
    partition: PartitionNumber
    base_offset: Offset
    count: int  # type: ignore[assignment]  # As in Header.
    flags: int
    appended_at: int = 0
    """For an imported batch, the timestamp of its original publish."""
    has_markers: bool = False
    """Whether the leader has found returned dead letters in the batch, which all name its queue (`returned`)."""

    @property
    def is_imported(self) -> bool:
        return bool(self.flags & IMPORTED)

    @property
    def arrival(self) -> int:
        return self.flags & MAX_ARRIVAL


def encode_stamp(
    queue: QueueId,
    partition: PartitionNumber,
    base_offset: Offset,
    count: int,
    flags: int = 0,
    appended_at: int = 0,
    *,
    has_markers: bool = False,
) -> bytes:
    """The complete header of a PUBLISH command."""
    version = _VERSION_WITH_MARKERS if has_markers else FORMAT_VERSION
    return _STAMP.pack(PUBLISH, version, flags, queue, partition, count, base_offset, appended_at)


def read_stamp(command_header: bytes) -> Stamp:
    """The inverse of `encode_stamp`.

    Raises: Corrupted, UnsupportedVersion.
    """
    if len(command_header) != STAMP_BYTES:
        raise Corrupted(f"a stamp has {STAMP_BYTES} bytes, not {len(command_header)}")
    kind, version, flags, queue, partition, count, base_offset, appended_at = _STAMP.unpack(command_header)
    if kind != PUBLISH or (appended_at and not flags & IMPORTED):
        raise Corrupted(f"a command of kind {kind} is not a publish, or its reserved bytes are set")
    has_markers = version == _VERSION_WITH_MARKERS
    if version != FORMAT_VERSION and not has_markers:
        raise UnsupportedVersion(f"stamp format {version} is not known; upgrade raftq")
    if not 1 <= count <= MAX_BATCH_MESSAGES:
        raise Corrupted(f"a stamp names 1 to {MAX_BATCH_MESSAGES} messages, not {count}")
    return Stamp(queue, partition, base_offset, count, flags, appended_at, has_markers)
