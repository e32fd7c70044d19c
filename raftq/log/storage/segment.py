"""A log segment: its file name, its header, a scanner for its contents, and the appender that writes them.

After the header come *write units*, the atomic appends. `incarnation` is the replica's random id. A
spare is a preallocated file that will become a segment. `last_chain` is the log's running hash.

      0      4   5   6       8             16            24            32
      +------+---+---+-------+-------------+-------------+-------------+
      |"rqsg"|ver|flg| zeros | incarnation | sequence    | boot        |
      |      |u8 |u8 | u16   | u64         | u64         | u64         |
      +------+---+---+-------+-------------+-------------+-------------+
   32 | continues_segment u64| continues_position u64    | number  u64 |
   56 | previous  u64 | last_index  u64   | last_term  u64              |
   80 | last_chain  16 bytes | write_seq  u64           | zeros 16     |
  120 | checksum u64  = xxh3_64(bytes 0..120, seed)                    |
      +----------------------------------------------------------------+
  128 | units, then zeros or nothing                                   |
      +----------------------------------------------------------------+

Rule 1. `continues` is the segment and position that this segment follows, or (0, 0) for the first.
        Data from that position on, and every segment in between, is superseded. The log is the
        linked list that these pointers form, from the newest segment back.
Rule 2. A header is written only after all preceding data is synced, so it proves that units up to
        `number` are durable. `number`, `previous`, `last_*` and `write_seq` describe that unit.
Rule 3. The header and the first unit start in one sector, and share one write and one sync.
Rule 4. This module finds invalid bytes; `walk.py` decides what they mean.

A unit is the bytes that one write appends to a segment, valid as a whole or not at all:

     0      4   5   6       8            12           16            24            32
     +------+---+---+-------+------------+------------+-------------+-------------+
     |"rqwu"|ver|flg| zeros | body_bytes | records    | position    | number      |
     |      |u8 |u8 | u16   | u32        | u32        | u64         | u64         |
     +------+---+---+-------+------------+------------+-------------+-------------+
  32 | write_seq  u64       | previous  u64           | boot  u64                 |
  56 | synced_through  u64  | commit_index  u64       | commit_chain  16 bytes    |
  88 | term  u64            | vote  u64               | last_index  u64           |
 112 | last_term  u64       | last_chain  16 bytes    | body_checksum  u64        |
 144 | checksum  u64        |
     +----------------------+-----------------------------------------------------+
 152 | body: consecutive records, body_bytes in total                             |
     +----------------------------------------------------------------------------+

Little-endian. A `chain` is the log's running hash. `seed` = xxh3_64(u64 replica incarnation | u64 segment number):

    body_checksum = xxh3_64(body, seed)         checksum = xxh3_64(bytes 0..144, seed)

A header can therefore be trusted without its body, and `checksum` covers both. `position` is the
unit's position in its file, so a copy of a unit inside a message never verifies. `number` counts
units, including empty ones; `previous` is the checksum of unit number - 1. `synced_through` is the
highest number that was synced when this header was written.

Every record starts like an entry: u32 length (of the whole record), u8 version, u8 kind. Kinds
below 0x80 are entries (`raftq.log.raft.entry`); the others are local to this log and not replicated:

    truncate  u32 length=16 | u8 1 | u8 0x80 | u16 0 | u64 from_index
    reset     u32 length    | u8 1 | u8 0x81 | u16 0 | u64 index | u64 term | i64 log_time
              | 16 bytes chain | membership (`raftq.log.raft.membership`) to the end

The running log and recovery share `Appender`, so that both write the same format. It does not sync, queue or read,
and never overwrites: `position` only grows.
"""

from collections.abc import Iterator, Sequence
from struct import Struct
from typing import Final, NamedTuple, Protocol

from xxhash import xxh3_64, xxh3_64_intdigest

from raftq.base.env import File
from raftq.base.ids import NOBODY, Index, Micros, ReplicaId, Term, WriteSeq
from raftq.base.limits import FORMAT_VERSION, KIB, MIB
from raftq.errors import Corrupted
from raftq.log.raft.entry import GENESIS, Buffer
from raftq.log.raft.membership import decode, encode
from raftq.log.raft.ready import SnapshotMeta, Write

MAGIC: Final = b"rqwu"
HEADER: Final = Struct("<4sBBHIIQQQQQQQ16sQQQQ16sQQ")
UNIT_HEADER_BYTES: Final = HEADER.size
CHECKED_BYTES: Final = UNIT_HEADER_BYTES - 8
CHECKSUM: Final = Struct("<Q")

SEGMENT_MAGIC: Final = b"rqsg"
_HEADER: Final = Struct("<4sBBHQQQQQQQQQ16sQ16xQ")
SEGMENT_HEADER_BYTES: Final = _HEADER.size

POSITION_MAX = 1 << 32
"""Positions in an index are 32 bits wide; a segment is 64 MiB and at most one unit longer."""

assert UNIT_HEADER_BYTES == 152

MARK: Final = 1
"""Flag: the unit holds no write, and only records what is synced and committed."""
SHUTDOWN: Final = 2
"""Flag: the last unit of a clean shutdown."""

TRUNCATE: Final = 0x80
RESET: Final = 0x81
_TRUNCATE: Final = Struct("<IBBHQ")
_RESET: Final = Struct("<IBBHQQq16s")
_RECORD: Final = Struct("<IBB")
_SEED: Final = Struct("<QQ")
_VERSION: Final = FORMAT_VERSION


def seed_of(incarnation: int, sequence: int) -> int:
    """A segment's checksum seed, which makes bytes of another replica or segment fail to verify."""
    return int(xxh3_64_intdigest(_SEED.pack(incarnation, sequence)))


class UnitHeader(NamedTuple):
    """A unit's header. Term, vote and `last_*` are the values after the unit."""

    magic: bytes
    version: int
    flags: int
    zeros: int
    body_bytes: int
    records: int
    position: int
    number: int
    write_seq: WriteSeq
    previous: int
    boot: int
    synced_through: int
    commit_index: Index
    commit_chain: bytes
    term: Term
    vote: ReplicaId
    last_index: Index
    last_term: Term
    last_chain: bytes
    body_checksum: int
    checksum: int

    @property
    def end(self) -> int:
        """The position just after the unit."""
        return self.position + UNIT_HEADER_BYTES + self.body_bytes


def body_checksum(vectors: Sequence[Buffer], seed: int) -> int:
    """The hash over the vectors as if joined; nothing is copied."""
    if len(vectors) == 1:
        return int(xxh3_64_intdigest(vectors[0], seed))
    state = xxh3_64(seed=seed)
    for vector in vectors:
        state.update(vector)
    return int(state.intdigest())


def seal(fields: UnitHeader, seed: int) -> tuple[bytes, int]:
    """The header's bytes and its checksum; the `checksum` field given is ignored."""
    packed = HEADER.pack(*fields)
    checksum = int(xxh3_64_intdigest(packed[:CHECKED_BYTES], seed))
    return packed[:CHECKED_BYTES] + CHECKSUM.pack(checksum), checksum


def read_unit_header(data: Buffer, offset: int, position: int, seed: int) -> UnitHeader | None:
    """Parse the header at `data[offset]`, read from `position` of its file; None if invalid."""
    if len(data) - offset < UNIT_HEADER_BYTES:
        return None
    header = tuple.__new__(UnitHeader, HEADER.unpack_from(data, offset))  # Saves a call for each unit.
    if header.magic != MAGIC or header.position != position or header.version != _VERSION:
        return None
    checked = memoryview(data)[offset : offset + CHECKED_BYTES]
    return header if xxh3_64_intdigest(checked, seed) == header.checksum else None


def encode_truncate(from_index: Index) -> bytes:
    return _TRUNCATE.pack(_TRUNCATE.size, _VERSION, TRUNCATE, 0, from_index)


def encode_reset(meta: SnapshotMeta) -> bytes:
    members = encode(meta.membership)
    size = _RESET.size + len(members)
    return _RESET.pack(size, _VERSION, RESET, 0, meta.index, meta.term, meta.log_time, meta.chain) + members


def decode_truncate(record: memoryview) -> Index:
    if len(record) != _TRUNCATE.size:
        raise Corrupted(f"a truncate record has {_TRUNCATE.size} bytes, not {len(record)}")
    return Index(_TRUNCATE.unpack(record)[4])


def decode_reset(record: memoryview) -> SnapshotMeta:
    if len(record) < _RESET.size:
        raise Corrupted(f"a reset record has at least {_RESET.size} bytes, not {len(record)}")
    _, _, _, _, index, term, log_time, link = _RESET.unpack_from(record)
    membership = decode(record[_RESET.size :])
    return SnapshotMeta(Index(index), Term(term), link, Micros(log_time), membership)


class UnitRecord(NamedTuple):
    """One record of a unit's body. `offset` is relative to the body."""

    kind: int
    offset: int
    data: memoryview


def records(body: memoryview) -> Iterator[UnitRecord]:
    """Split a verified body into its records.

    Raises: Corrupted if the lengths do not add up or a version is unknown.
    """
    offset = 0
    while offset < len(body):
        if len(body) - offset < _RECORD.size:
            raise Corrupted(f"{len(body) - offset} bytes after the last record of a unit")
        length, version, kind = _RECORD.unpack_from(body, offset)
        if version != _VERSION:
            raise Corrupted(f"a record has the unknown version {version}")
        if not _RECORD.size <= length <= len(body) - offset:
            raise Corrupted(f"a record claims {length} bytes, {len(body) - offset} are left")
        yield tuple.__new__(UnitRecord, (kind, offset, body[offset : offset + length]))  # Saves a call for each.
        offset += length


assert SEGMENT_HEADER_BYTES == 128

AMNESIAC: Final = 1
"""Flag: this replica lost durable state and never votes again."""

READ_BYTES: Final = 1 * MIB
"""The size of one read during a scan. A longer unit is read whole."""

BLOCK_BYTES: Final = 4 * KIB
"""A read that fails is retried in blocks of this size."""

_SUFFIX: Final = ".log"
_INDEX: Final = ".index"
_SEGMENT: Final = "segment-"
_SPARE: Final = "spare-"


class Readable(Protocol):
    """A readable file: an `env.File`, or a file of the offline reader."""

    def read(self, position: int, length: int) -> bytes: ...

    def size(self) -> int: ...


class ReadableFile(Readable, Protocol):
    """A readable file with a path for error messages."""

    @property
    def path(self) -> str: ...


def segment_name(sequence: int) -> str:
    return f"{_SEGMENT}{sequence:08d}{_SUFFIX}"


def spare_name(sequence: int) -> str:
    return f"{_SPARE}{sequence:08d}{_SUFFIX}"


def index_name(sequence: int) -> str:
    return f"{_SEGMENT}{sequence:08d}{_INDEX}"


def sequence_of(name: str) -> int | None:
    """The sequence in the name of a segment, spare or index, finished or temporary; else None."""
    for prefix in (_SEGMENT, _SPARE):
        digits = name.removeprefix(prefix).partition(".")[0]
        if name.startswith(prefix) and digits.isdecimal():
            return int(digits)
    return None


def is_segment(name: str) -> bool:
    return name.startswith(_SEGMENT) and name.endswith(_SUFFIX) and sequence_of(name) is not None


def is_index(name: str) -> bool:
    return name.startswith(_SEGMENT) and name.endswith(_INDEX) and sequence_of(name) is not None


def is_spare(name: str) -> bool:
    return name.startswith(_SPARE) and name.endswith(_SUFFIX) and sequence_of(name) is not None


def is_blank(readable: Readable) -> bool:
    """Whether the file holds only zeros."""
    for position in range(0, readable.size(), READ_BYTES):
        data = readable.read(position, READ_BYTES)
        if data != bytes(len(data)):
            return False
    return True


class SegmentHeader(NamedTuple):
    """The fixed part at the beginning of a segment."""

    magic: bytes
    version: int
    flags: int
    zeros: int
    incarnation: int
    sequence: int
    boot: int
    continues_segment: int
    continues_position: int
    number: int
    previous: int
    last_index: Index
    last_term: Term
    last_chain: bytes
    write_seq: WriteSeq
    checksum: int


def encode_segment_header(fields: SegmentHeader) -> bytes:
    """The header's bytes; the `checksum` field given is ignored."""
    checked = _HEADER.pack(*fields)[:-8]
    seed = seed_of(fields.incarnation, fields.sequence)
    return checked + CHECKSUM.pack(xxh3_64_intdigest(checked, seed))


def read_segment_header(readable: Readable, *, sequence: int, incarnation: int | None) -> SegmentHeader | None:
    """The header, if it is valid and has this sequence and incarnation (None accepts any)."""
    try:
        data = readable.read(0, SEGMENT_HEADER_BYTES)
    except OSError:
        return None
    if len(data) < SEGMENT_HEADER_BYTES:
        return None
    header = SegmentHeader._make(_HEADER.unpack(data))
    if header.magic != SEGMENT_MAGIC or header.version != FORMAT_VERSION:
        return None
    if header.sequence != sequence or incarnation not in {None, header.incarnation}:
        return None
    seed = seed_of(header.incarnation, sequence)
    return header if xxh3_64_intdigest(data[:-8], seed) == header.checksum else None


class FoundUnit(NamedTuple):
    """A unit with a valid header. `body` is None if the body is invalid."""

    header: UnitHeader
    body: bytes | None


class UnitScanner:
    """Yields the units between two positions of a segment, skipping invalid bytes.

    After the iteration, `garbage` is true if there were nonzero bytes outside valid units. A unit
    must end by `stop`, where superseded data begins, unless `partial` lets the last one cross it.
    """

    def __init__(
        self,
        readable: Readable,
        seed: int,
        *,
        start: int,
        stop: int | None,
        partial: bool = False,
        read_bytes: int = READ_BYTES,
    ) -> None:
        size = readable.size()
        self._readable = readable
        self._seed = seed
        self._stop = size if stop is None else min(stop, size)
        self._limit = size if partial else self._stop
        self._position = start
        self._base = start
        self._buffer = b""
        self._read_bytes = read_bytes
        self.garbage = False

    def __iter__(self) -> Iterator[FoundUnit]:
        while self._stop - self._position >= UNIT_HEADER_BYTES:
            header = self._header_here()
            if header is None:
                if not self._skip():
                    return
                continue
            body = self._take(self._position + UNIT_HEADER_BYTES, header.body_bytes)
            valid = len(body) == header.body_bytes and xxh3_64_intdigest(body, self._seed) == header.body_checksum
            self.garbage = self.garbage or not valid
            yield tuple.__new__(FoundUnit, (header, body if valid else None))  # Saves a call for each unit.
            self._position += UNIT_HEADER_BYTES + header.body_bytes
        self._note_garbage(self._take(self._position, self._stop - self._position))

    def _header_here(self) -> UnitHeader | None:
        self._need(UNIT_HEADER_BYTES)
        header = read_unit_header(self._buffer, self._position - self._base, self._position, self._seed)
        return header if header is None or header.end <= self._limit else None

    def _need(self, length: int) -> None:
        offset = self._position - self._base
        if offset + length > len(self._buffer):
            self._base = self._position
            self._buffer = self._read(self._position, self._portion())

    def _portion(self) -> int:
        return min(self._read_bytes, self._stop - self._position)

    def _take(self, position: int, length: int) -> bytes:
        offset = position - self._base
        if offset + length <= len(self._buffer):
            return self._buffer[offset : offset + length]
        return self._read(position, length) if length > 0 else b""

    def _read(self, position: int, length: int) -> bytes:
        """Read a range. Unreadable blocks are returned as zeros, and set `garbage`."""
        try:
            return self._readable.read(position, length)
        except OSError:
            self.garbage = True
        parts = []
        for start in range(position, position + length, BLOCK_BYTES):
            size = min(BLOCK_BYTES, position + length - start)
            try:
                parts.append(self._readable.read(start, size))
            except OSError:
                parts.append(bytes(size))
        return b"".join(parts)

    def _skip(self) -> bool:
        """Advance to the next occurrence of the unit magic; False at the end."""
        while True:
            offset = self._position - self._base
            found = self._buffer.find(MAGIC, offset + 1)
            if found >= 0:
                self._note_garbage(self._buffer[offset:found])
                self._position = self._base + found
                return True
            self._note_garbage(self._buffer[offset:])
            after = self._base + len(self._buffer)
            if after >= self._stop:
                self._position = self._stop
                return False
            # The magic may span two reads.
            self._position = max(self._position + 1, after - len(MAGIC) + 1)
            self._base = self._position
            self._buffer = self._read(self._position, self._portion())
            if not self._buffer:
                return False
            if self._buffer.startswith(MAGIC):
                return True

    def _note_garbage(self, data: bytes) -> None:
        self.garbage = self.garbage or data != bytes(len(data))


class AppendedState(NamedTuple):
    """The replica's state after the newest unit. `last_chain` is the log's running hash at `last_index`."""

    write_seq: WriteSeq
    term: Term
    vote: ReplicaId
    last_index: Index
    last_term: Term
    last_chain: bytes


EMPTY_STATE = AppendedState(WriteSeq(0), Term(0), NOBODY, Index(0), Term(0), GENESIS)
"""The state before the first unit."""


class Appender:
    """The end of the newest segment. A new segment's header is written with its first unit."""

    __slots__ = (
        "_boot",
        "_seed",
        "_segment_header",
        "file",
        "flags",
        "incarnation",
        "last_header",
        "number",
        "position",
        "previous",
        "segment_bytes",
        "sequence",
        "state",
    )

    def __init__(self, *, incarnation: int, boot: int, flags: int = 0) -> None:
        self.incarnation = incarnation
        self._boot = boot
        self._seed = 0
        self._segment_header = b""
        self.file: File | None = None
        self.flags = flags
        """Segment flags, repeated in every later segment."""
        self.sequence = 0
        self.segment_bytes = 0
        self.position = 0
        self.number = 0
        self.previous = 0
        self.last_header = b""
        """Bytes of the newest unit's header, if it was written here."""
        self.state = EMPTY_STATE

    def resume(self, *, sequence: int, header: UnitHeader) -> None:
        """Continue after the unit `header` of segment `sequence`. Call `begin` next."""
        self.sequence = sequence
        self.position = header.end
        self.number = header.number
        self.previous = header.checksum
        self.state = state_of(header)

    def begin(self, file: File, *, sequence: int, segment_bytes: int) -> None:
        """Switch to a new segment that continues from the current position."""
        assert sequence > self.sequence, "sequences never repeat"
        state = self.state
        self._segment_header = encode_segment_header(
            SegmentHeader(
                magic=SEGMENT_MAGIC,
                version=FORMAT_VERSION,
                flags=self.flags,
                zeros=0,
                incarnation=self.incarnation,
                sequence=sequence,
                boot=self._boot,
                continues_segment=self.sequence,
                continues_position=self.position,
                number=self.number,
                previous=self.previous,
                last_index=state.last_index,
                last_term=state.last_term,
                last_chain=state.last_chain,
                write_seq=state.write_seq,
                checksum=0,
            )
        )
        self.file = file
        self.sequence = sequence
        self.segment_bytes = segment_bytes
        self.position = SEGMENT_HEADER_BYTES
        self._seed = seed_of(self.incarnation, sequence)

    def fits(self, body_bytes: int) -> bool:
        """Whether a unit of this size fits in the segment. An empty segment takes a unit of any size."""
        end = self.position + UNIT_HEADER_BYTES + body_bytes
        return end <= self.segment_bytes or self.position == SEGMENT_HEADER_BYTES

    def append(
        self,
        vectors: Sequence[Buffer],
        body_bytes: int,
        *,
        flags: int,
        records: int,
        synced_through: int,
        commit_index: Index,
        commit_chain: bytes,
        state: AppendedState,
    ) -> UnitHeader:
        """Write one unit into the page cache. The header returned lacks its own checksum.

        Raises: OSError. Nothing may be appended after that.
        """
        file, position, seed = self.file, self.position, self._seed
        assert file is not None, "a segment was begun"
        assert position + body_bytes < POSITION_MAX
        header = UnitHeader(
            MAGIC,
            FORMAT_VERSION,
            flags,
            0,
            body_bytes,
            records,
            position,
            self.number + 1,
            state.write_seq,
            self.previous,
            self._boot,
            synced_through,
            commit_index,
            commit_chain,
            state.term,
            state.vote,
            state.last_index,
            state.last_term,
            state.last_chain,
            body_checksum(vectors, seed),
            0,
        )
        sealed, checksum = seal(header, seed)
        if self._segment_header:
            file.write(0, (self._segment_header + sealed, *vectors))
            self._segment_header = b""
        else:
            file.write(position, (sealed, *vectors))
        self.number += 1
        self.previous = checksum
        self.last_header = sealed
        self.state = state
        self.position = position + UNIT_HEADER_BYTES + body_bytes
        return header

    def write_header(self) -> None:
        """Write the segment's header without a unit. Only for recovery, which then syncs it."""
        assert self.file is not None, "a segment was begun"
        if self._segment_header:
            self.file.write(0, (self._segment_header,))
            self._segment_header = b""


def state_of(header: UnitHeader) -> AppendedState:
    return AppendedState(
        header.write_seq, header.term, header.vote, header.last_index, header.last_term, header.last_chain
    )


def state_after(write: Write) -> AppendedState:
    return AppendedState(write.seq, write.term, write.vote, write.last_index, write.last_term, write.last_chain)
