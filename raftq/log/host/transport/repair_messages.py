"""Encodes the messages with which a replica fetches lost entries, old batches or a snapshot from its peers.

The body of a REPAIR frame is `group u32`, then one message. All integers little-endian.

    type u8 | flags u8 | zeros u16 | sender u64 | to u64 | number u64   of every message, then

     1 EntriesRequest    first u64 | last u64
     2 EntriesResponse   last u64 | previous_chain 16 bytes | count u32 | the entries
                                                         flags: 1 previous_chain is known
     3 SnapshotRequest   index u64 (0: the newest) | position u64
     4 SnapshotResponse  index u64 | term u64 | log_time i64 | chain 16 bytes | position u64
                         | membership_length u32 | membership | data       flags: 1 done
     5 BatchesRequest    queue u32 | partition u32 | arrival u32 | ranges of { start u64 | stop u64 }
     6 BatchesResponse   queue u32 | partition u32 | arrival u32 | stop u64 | checksum u64 (of the rest)
                         | batches of { base_offset u64 | count u32 | index u64 | log_time i64
                         | length u32 | data }                             flags: 1 is_whole

The requester chooses `number`, and the response repeats it. A response holds as many of the last
requested entries as fit, ending at `last`. A count of 0, or a snapshot at index 0, means that the
peer does not have the data.

Rule 1. Decoders raise only ProtocolError or Corrupted, for any input.
Rule 2. Entries are not verified here. The requester accepts only those that match its own hash chain.
"""

from struct import Struct
from typing import Final, NamedTuple

from xxhash import xxh3_64_intdigest

from raftq.base.ids import GroupId, Index, Micros, Offset, PartitionNumber, QueueId, ReplicaId, Term
from raftq.errors import ProtocolError
from raftq.log.host.transport.raft_messages import NUMBER_MAX, Fields
from raftq.log.raft.entry import ENTRY_HEADER_BYTES, Buffer, Entry, parse

_GROUP: Final = Struct("<I")
_HEAD: Final = Struct("<BBHQQQ")
_ENTRIES_REQUEST: Final = Struct("<BBHQQQQQ")
_ENTRIES_RESPONSE: Final = Struct("<BBHQQQQ16sI")
_SNAPSHOT_REQUEST: Final = Struct("<BBHQQQQQ")
_SNAPSHOT_RESPONSE: Final = Struct("<BBHQQQQQq16sQI")
_BATCHES_REQUEST: Final = Struct("<BBHQQQIII")
_BATCHES_RESPONSE: Final = Struct("<BBHQQQIIIQ8s")
_RANGE: Final = Struct("<QQ")
_BATCH: Final = Struct("<QIQqI")
_LAYOUTS: Final = {
    1: _ENTRIES_REQUEST,
    2: _ENTRIES_RESPONSE,
    3: _SNAPSHOT_REQUEST,
    4: _SNAPSHOT_RESPONSE,
    5: _BATCHES_REQUEST,
    6: _BATCHES_RESPONSE,
}
RANGES_MAX: Final = 128
_UNKNOWN_CHAIN: Final = bytes(16)


class EntriesRequest(NamedTuple):
    """A request for the last entries of [first, last]."""

    sender: ReplicaId
    to: ReplicaId
    number: int
    first: Index
    last: Index


class EntriesResponse(NamedTuple):
    """Entries up to `last`. `previous_chain` is the log's running hash before them, or empty if unknown."""

    sender: ReplicaId
    to: ReplicaId
    number: int
    last: Index
    previous_chain: bytes
    entries: tuple[Entry, ...]


class SnapshotRequest(NamedTuple):
    """A request for a chunk of a snapshot's body."""

    sender: ReplicaId
    to: ReplicaId
    number: int
    index: Index  # type: ignore[assignment] # Shadows the unused tuple.index.
    position: int


class SnapshotResponse(NamedTuple):
    """A chunk of the snapshot at `index`, with the snapshot's metadata."""

    sender: ReplicaId
    to: ReplicaId
    number: int
    index: Index  # type: ignore[assignment] # Shadows the unused tuple.index.
    term: Term
    log_time: Micros
    chain: bytes
    position: int
    membership: bytes
    data: bytes
    done: bool


class BatchesRequest(NamedTuple):
    """A request for the applied batches that overlap some ascending offset ranges.

    `arrival` rises each time that the partition moves into the group, and excludes earlier times' batches.
    """

    sender: ReplicaId
    to: ReplicaId
    number: int
    queue: QueueId
    partition: PartitionNumber
    arrival: int
    ranges: tuple[tuple[int, int], ...]


_Batch = tuple[Offset, int, Index, Micros, Buffer]


class BatchesResponse(NamedTuple):
    """The requested batches that the sender has below `stop`.

    Unless `is_whole`, it may have more after a repair of its own.
    """

    sender: ReplicaId
    to: ReplicaId
    number: int
    queue: QueueId
    partition: PartitionNumber
    arrival: int
    stop: int
    batches: tuple[_Batch, ...]
    is_whole: bool


RepairRequest = EntriesRequest | SnapshotRequest | BatchesRequest
RepairMessage = RepairRequest | EntriesResponse | SnapshotResponse | BatchesResponse


def encode_repair(group: GroupId, message: RepairMessage) -> list[Buffer]:
    """The parts of a REPAIR frame's body; entries are not copied."""
    parts: list[Buffer] = [_GROUP.pack(group)]
    if isinstance(message, EntriesRequest):
        parts.append(_ENTRIES_REQUEST.pack(1, 0, 0, *message))
    elif isinstance(message, EntriesResponse):
        known = bool(message.previous_chain)
        parts.append(
            _ENTRIES_RESPONSE.pack(
                2, known, 0, *message[:4], message.previous_chain or _UNKNOWN_CHAIN, len(message.entries)
            )
        )
        parts += [vector for entry in message.entries for vector in entry.vectors]
    elif isinstance(message, SnapshotRequest):
        parts.append(_SNAPSHOT_REQUEST.pack(3, 0, 0, *message))
    elif isinstance(message, BatchesRequest):
        parts.append(_BATCHES_REQUEST.pack(5, 0, 0, *message[:6]))
        parts.append(b"".join([_RANGE.pack(*each) for each in message.ranges]))
    elif isinstance(message, BatchesResponse):
        data = b"".join([_BATCH.pack(*each[:4], len(each[4])) + each[4] for each in message.batches])
        parts += [_BATCHES_RESPONSE.pack(6, message.is_whole, 0, *message[:7], _checksum(data)), data]
    else:
        head = message[:8]
        parts.append(_SNAPSHOT_RESPONSE.pack(4, message.done, 0, *head, len(message.membership)))
        parts += [message.membership, message.data]
    return parts


def decode_repair(body: memoryview) -> tuple[GroupId, RepairMessage]:
    """The inverse of `encode_repair`. The data is copied, so that it pins no receive chunk.

    Raises: ProtocolError, Corrupted.
    """
    if len(body) < _GROUP.size + _HEAD.size:
        raise ProtocolError("a repair message is cut short")
    group = GroupId(_GROUP.unpack_from(body)[0])
    view = body[_GROUP.size :]
    kind = view[0]
    layout = _LAYOUTS.get(kind)
    if layout is None:
        raise ProtocolError(f"a repair message of unknown type {kind}")
    if len(view) < layout.size or (kind in {1, 3} and len(view) > layout.size):
        raise ProtocolError(f"a repair message of type {kind} cannot have {len(view)} bytes")
    unpacked: Fields = layout.unpack_from(view)
    flags, zeros, fields = unpacked[1], unpacked[2], unpacked[3:]
    if flags > 1 or zeros or (flags and kind in {1, 3, 5}):
        raise ProtocolError(f"a repair message of type {kind} has unknown flags")
    if max(value for value in fields if type(value) is int) > NUMBER_MAX:
        raise ProtocolError(f"a repair message of type {kind} has a number that is too large")
    rest = view[layout.size :]
    if kind == 1:
        return group, EntriesRequest(*fields)
    if kind == 3:
        return group, SnapshotRequest(*fields)
    if kind == 2:
        *_, chain, count = fields
        return group, EntriesResponse._make((*fields[:4], chain if flags else b"", _entries(rest, count)))
    if kind == 5:
        if len(rest) % _RANGE.size or not 0 < len(rest) <= RANGES_MAX * _RANGE.size:
            raise ProtocolError(f"a request for batches cannot have {len(rest)} bytes of ranges")
        return group, BatchesRequest._make((*fields, tuple(_RANGE.iter_unpack(rest))))
    if kind == 6:
        batches = _batches(bytes(rest), fields[-1])
        return group, BatchesResponse._make((*fields[:-1], batches, bool(flags)))
    length = fields[-1]
    if length > len(rest):
        raise ProtocolError(f"a snapshot chunk claims a membership of {length} bytes")
    membership, data = bytes(rest[:length]), bytes(rest[length:])
    return group, SnapshotResponse._make((*fields[:8], membership, data, bool(flags)))


def _checksum(data: bytes) -> bytes:
    return xxh3_64_intdigest(data).to_bytes(8, "little")


def _batches(data: bytes, checksum: bytes) -> tuple[_Batch, ...]:
    found, position = [], 0
    while (start := position + _BATCH.size) <= len(data):
        base, count, index, log_time, length = _BATCH.unpack_from(data, position)
        position = start + length
        found.append((base, count, index, log_time, data[start:position]))
    if position != len(data) or _checksum(data) != checksum:
        raise ProtocolError("the batches of a repair message are cut short or corrupted")
    return tuple(found)


def _entries(rest: memoryview, count: int) -> tuple[Entry, ...]:
    if count * ENTRY_HEADER_BYTES > len(rest):
        raise ProtocolError(f"a repair message claims {count} entries in {len(rest)} bytes")
    kept = memoryview(bytes(rest))
    found = []
    position = 0
    for _ in range(count):
        entry = parse(kept, position)
        position += entry.size
        found.append(entry)
    if position != len(kept):
        raise ProtocolError("a repair message has bytes after its last entry")
    return tuple(found)
