"""Encodes batches, for producers. `format.py` specifies the bytes.

Rules:

1. On the common path no Python statement runs per message: array, map and join build the columns.
2. A column that adds nothing is omitted, as when all times are equal or no message has a key.
3. Input that a broker would refuse is refused here, with an error that names the argument.
4. A batch that compression does not shrink is sent uncompressed.
"""

from array import array
from collections.abc import Iterable, Sequence
from struct import Struct
from struct import error as StructError  # noqa: N812 - it is a class, only named like a module.
from typing import Final, cast

from xxhash import xxh3_64_intdigest

from raftq.base.batch.codecs import CODECS, NOT_COMPRESSED, compress
from raftq.base.batch.format import (
    CHECKED_BYTES,
    DEDUP,
    DUE,
    EXPIRE,
    HEADER_STRUCT,
    HEADERS,
    KEYS,
    MAGIC,
    NO_DEDUP,
    PRIORITIES,
    TIMES,
    Buffer,
    checksum,
)
from raftq.base.batch.headers import EncodedHeaders, Headers, encode_headers
from raftq.base.ids import PartitionNumber, ProducerId, QueueId
from raftq.base.limits import (
    DELAY_US_MAX,
    FORMAT_VERSION,
    MAX_BATCH_BYTES,
    MAX_BATCH_MESSAGES,
    MAX_COMPRESSED_BYTES,
    MAX_KEY_BYTES,
    MAX_MESSAGE_BYTES,
    TIMESTAMP_US_MAX,
)
from raftq.errors import InvalidArgument, MessageTooLarge

NOT_IDEMPOTENT: Final = ProducerId(0)

_CHECKED_STRUCT: Final = Struct(HEADER_STRUCT.format.removesuffix("Q"))
"""The header without its checksum, which covers these bytes."""
assert _CHECKED_STRUCT.size == CHECKED_BYTES

_ONE_LENGTH: Final = Struct("<I4x")
"""The column of lengths of a batch of one."""


def encode(
    bodies: Sequence[Buffer],
    *,
    queue: QueueId,
    partition: PartitionNumber,
    producer: ProducerId = NOT_IDEMPOTENT,
    epoch: int = 0,
    sequence: int = 0,
    keys: Sequence[bytes | None] | None = None,
    headers: Sequence[Headers | None] | EncodedHeaders | None = None,
    times: Sequence[int] | int | None = None,
    priority: int = 0,
    delay_us: int = 0,
    ttl_us: int = 0,
    due: Sequence[int] | None = None,
    expire: Sequence[int] | None = None,
    priorities: Sequence[int] | None = None,
    dedup_hashes: Sequence[bytes | None] | None = None,
    compression: str = "none",
) -> bytes:
    """Encode a batch. Each sequence has one item per body; an empty key or zero time means none.

    Raises: InvalidArgument, MessageTooLarge, NotInstalled.
    """
    count = len(bodies)
    if not 1 <= count <= MAX_BATCH_MESSAGES:
        raise InvalidArgument(f"a batch has 1 to {MAX_BATCH_MESSAGES} messages, not {count}")
    lengths = array("I", map(len, bodies))
    body_bytes = sum(lengths)
    if body_bytes > MAX_MESSAGE_BYTES and max(lengths) > MAX_MESSAGE_BYTES:
        raise MessageTooLarge(f"a message has at most {MAX_MESSAGE_BYTES} bytes")
    columns = _ColumnBuilder(count)
    columns.add(0, lengths)
    if keys is not None:
        columns.add_keys(keys)
    if headers is not None:
        columns.add_headers(headers)
    if times is None or isinstance(times, int):
        base_time = max_time = times or 0
    else:
        base_time, max_time = columns.add_times(times)
    min_due = max_due = min_expire = max_expire = 0
    if due is not None:
        min_due, max_due = columns.add_bounded(DUE, due, "due")
    if expire is not None:
        min_expire, max_expire = columns.add_bounded(EXPIRE, expire, "expire")
    if priorities is not None:
        priority = columns.add_priorities(priorities)
    if dedup_hashes is not None:
        columns.add_dedup(dedup_hashes)

    payload = b"".join([*columns.parts, *bodies, *columns.keys, *columns.headers])
    if len(payload) != columns.size + body_bytes + columns.key_bytes + columns.headers_bytes:
        raise InvalidArgument("bodies and keys are bytes, or views of single bytes")
    if len(payload) > MAX_BATCH_BYTES:
        raise MessageTooLarge(f"a batch has at most {MAX_BATCH_BYTES} bytes, not {len(payload)}")
    if not (0 <= delay_us <= DELAY_US_MAX and 0 <= ttl_us <= DELAY_US_MAX):
        raise InvalidArgument(f"delay and ttl are 0 to {DELAY_US_MAX} microseconds")
    if not 0 <= base_time <= max_time <= TIMESTAMP_US_MAX:
        raise InvalidArgument("times are microseconds since 1970, up to the year 9999")
    codec = NOT_COMPRESSED
    if compression != "none":
        codec, payload = _packed(payload, columns.size, compression)
    try:
        head = _CHECKED_STRUCT.pack(
            MAGIC, FORMAT_VERSION, codec, columns.flags, count, len(payload),
            queue, partition, producer, epoch, body_bytes, sequence,
            base_time, max_time, delay_us, ttl_us, min_due, max_due, min_expire, max_expire,
            columns.key_bytes, priority,
        )  # fmt: skip
    except StructError as error:
        raise InvalidArgument(f"a number does not fit its field in a batch: {error}") from error
    return b"".join((head, checksum(head, payload).to_bytes(8, "little"), payload))


def encode_one(
    body: bytes,
    *,
    queue: QueueId,
    partition: PartitionNumber,
    producer: ProducerId,
    epoch: int,
    sequence: int,
    time: int,
    priority: int = 0,
) -> bytes:
    """`encode` for a single body, at a quarter of the cost. `time` is microseconds since 1970.

    Raises: MessageTooLarge.
    """
    length = len(body)
    if length > MAX_MESSAGE_BYTES:
        raise MessageTooLarge(f"a message has at most {MAX_MESSAGE_BYTES} bytes")
    payload = _ONE_LENGTH.pack(length) + body
    head = _CHECKED_STRUCT.pack(
        MAGIC, FORMAT_VERSION, NOT_COMPRESSED, 0, 1, len(payload),
        queue, partition, producer, epoch, length, sequence,
        time, time, 0, 0, 0, 0, 0, 0, 0, priority,
    )  # fmt: skip
    return head + checksum(head, payload).to_bytes(8, "little") + payload


def _packed(payload: bytes, columns_bytes: int, compression: str) -> tuple[int, bytes]:
    """The codec and payload to send: compressed after the columns, if that makes it smaller."""
    if compression not in CODECS:
        raise InvalidArgument(f"compression is one of {', '.join(CODECS)}, not {compression!r}")
    codec = CODECS[compression]
    packed = compress(codec, memoryview(payload)[columns_bytes:])
    size = columns_bytes + len(packed)
    if size < len(payload) and size <= MAX_COMPRESSED_BYTES:
        return codec, payload[:columns_bytes] + packed
    return NOT_COMPRESSED, payload


class _ColumnBuilder:
    """Builds one batch's columns, which must be added in the order of the format."""

    __slots__ = ("count", "flags", "headers", "headers_bytes", "key_bytes", "keys", "parts", "size")

    def __init__(self, count: int) -> None:
        self.count = count
        self.flags = 0
        self.parts: list[array[int] | bytes] = []
        self.size = 0
        self.keys: Sequence[bytes] = ()
        self.key_bytes = 0
        self.headers: Sequence[bytes] = ()
        self.headers_bytes = 0

    def add(self, flag: int, values: "array[int] | bytes") -> None:
        size = memoryview(values).nbytes
        self.flags |= flag
        self.parts.append(values)
        if size % 8:
            self.parts.append(bytes(-size % 8))
        self.size += size + 7 & -8

    def values(self, code: str, values: Sequence[int], name: str) -> "array[int]":
        self.check(values, name)
        try:
            return array(code, values)
        except OverflowError as error:
            raise InvalidArgument(f"a value of {name} is out of range: {error}") from error

    def check(self, values: Sequence[object], name: str) -> None:
        if len(values) != self.count:
            raise InvalidArgument(f"{name} has {len(values)} items for {self.count} messages")

    def add_keys(self, keys: Sequence[bytes | None]) -> None:
        self.check(keys, "keys")
        complete = all(keys)
        blobs = cast("Sequence[bytes]", keys) if complete else [key or b"" for key in keys]
        lengths = array("I", map(len, blobs))
        longest = max(lengths)
        if longest > MAX_KEY_BYTES:
            raise InvalidArgument(f"a key has at most {MAX_KEY_BYTES} bytes, not {longest}")
        if not longest:
            return
        if complete:
            hashes = list(map(xxh3_64_intdigest, blobs))
        else:
            hashes = [xxh3_64_intdigest(key) if key else 0 for key in blobs]
        self.add(KEYS, lengths)
        self.add(KEYS, array("Q", hashes))
        self.keys = blobs
        self.key_bytes = sum(lengths)

    def add_headers(self, headers: Sequence[Headers | None] | EncodedHeaders) -> None:
        self.check(headers, "headers")
        if isinstance(headers, EncodedHeaders):
            blobs = [encoded or b"" for encoded in headers]
        else:
            blobs = list(_encode_each(headers))
        lengths = array("I", map(len, blobs))
        if any(lengths):
            self.add(HEADERS, lengths)
            self.headers = blobs
            self.headers_bytes = sum(lengths)

    def add_times(self, times: Sequence[int]) -> tuple[int, int]:
        values = self.values("q", times, "times")
        bounds = min(times), max(times)
        if bounds[0] != bounds[1]:
            self.add(TIMES, values)
        return bounds

    def add_bounded(self, flag: int, times: Sequence[int], name: str) -> tuple[int, int]:
        values = self.values("q", times, name)
        lowest, highest = min(times), max(times)
        if not 0 <= lowest <= highest <= TIMESTAMP_US_MAX:
            raise InvalidArgument(f"{name} is microseconds since 1970, up to the year 9999")
        if not highest:
            return 0, 0
        self.add(flag, values)
        return lowest or min(filter(None, times)), highest

    def add_priorities(self, priorities: Sequence[int]) -> int:
        values = self.values("B", priorities, "priorities")
        if min(values) != max(values):
            self.add(PRIORITIES, values)
        return max(values)

    def add_dedup(self, hashes: Sequence[bytes | None]) -> None:
        self.check(hashes, "dedup_hashes")
        if any(hashes):
            filled = [value or NO_DEDUP for value in hashes]
            if set(map(len, filled)) != {len(NO_DEDUP)}:
                raise InvalidArgument(f"a dedup hash has {len(NO_DEDUP)} bytes")
            self.add(DEDUP, b"".join(filled))


def _encode_each(headers: Sequence[Headers | None]) -> Iterable[bytes]:
    """The bytes of each item; one object given for many messages in a row is encoded once."""
    previous: Headers | None = None
    encoded = b""
    for item in headers:
        if item is not previous:
            encoded = encode_headers(item)
            previous = item
        yield encoded
