"""Writes and reads the index files of sealed segments and of patches, which let a start skip reading those.

A unit is one atomic append to the segment (`segment.py`). A segment's index is:

     0      4   5       8             16
     +------+---+-------+-------------+--------------------------------------------+
     |"rqix"|ver| zeros | sequence    | the segment's last unit header, 152 bytes  |
     |      |u8 | 3 B   | u64         |                                            |
     +------+---+-------+-------------+--------------------------------------------+
 168 | truncate_from u64 | first_index u64 | entries u32 | terms u32               |
 192 | partitions u32 | reset_bytes u32 | reset record, or nothing                 |
     +-----------------------------------------------------------------------------+
     | terms x { u64 first index | u64 term }                                      |
     | positions u32 x entries | lengths u32 x entries                             |
     | partitions x { u32 queue | u32 partition | u32 batches | u32 arrival        |
     |                | u64 base offset x batches | u32 count x batches            |
     |                | u32 position x batches | u32 length x batches }            |
     | checksum u64 of all before it, seeded like the segment's                    |
     +-----------------------------------------------------------------------------+

`truncate_from` (0 for none) and the reset record describe what this segment invalidates in older
ones. The tables list its own entries and batches, except those that it discards itself. A reset is the
installation of a peer's snapshot, and `arrival` rises each time that a partition moves into the group.

Rule 1. An index is used only if it verifies, links to the preceding log, and its last unit header
        is in the segment, ending exactly where the next segment continues.
Rule 2. It is not used if its reset keeps the log (`resets.py`), because it lacks the entries before that.
Rule 3. An index is never synced, never required, and never a reason to delete anything: without it
        the segment is scanned. Corruption under a valid index is detected on read.

A replica that began with a snapshot has its whole backlog in patches (`patch.py`). The index of a patch is:

     0      4   5       8
     +------+---+-------+----------------------------------------------------------+
     |"rqpi"|ver| zeros | the patch's header, 128 bytes                            |
     |      |u8 | 3 B   |                                                          |
     +------+---+-------+----------------------------------------------------------+
 136 | not_whole_through u64 | partitions u32 | zeros u32                          |
     +-----------------------------------------------------------------------------+
     | terms u64 x entries | positions u32 x entries | lengths u32 x entries       |
     | partitions x a table of batches, as in a segment's index                    |
     | checksum u64 of all before it, seeded like the patch's                      |
     +-----------------------------------------------------------------------------+

Rule 4. A patch's index is used only if it verifies, and the patch has the same header and the stated size. A patch of
        the same name may have replaced the one that it describes. Rule 3 applies to it too.
"""

import sys
from array import array
from collections.abc import Iterator, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass
from struct import Struct
from struct import error as StructError  # noqa: N812 - it is a class, only named like a module.
from typing import Final, NamedTuple

from xxhash import xxh3_64_intdigest

from raftq.base.env import Disk
from raftq.base.ids import Index, PartitionNumber, QueueId, Term
from raftq.base.limits import FORMAT_VERSION
from raftq.errors import Corrupted
from raftq.log.raft.entry import is_whole
from raftq.log.raft.ready import SnapshotMeta
from raftq.log.storage.batch_index import BatchIndex, BatchRun, batch_runs
from raftq.log.storage.entry_index import PATCH, EntryIndex, EntryRun, PatchRun
from raftq.log.storage.patch import PATCH_HEADER_BYTES, Patch, parse_header, range_of, seed
from raftq.log.storage.segment import (
    CHECKSUM,
    HEADER,
    UNIT_HEADER_BYTES,
    Readable,
    UnitHeader,
    decode_reset,
    encode_reset,
    index_name,
    read_unit_header,
    seed_of,
)

_PATCH_MAGIC: Final = b"rqpi"
_PATCH_HEAD: Final = Struct(f"<4sB3x{PATCH_HEADER_BYTES}sQI4x")
_SUFFIX: Final = ".index"

assert sys.byteorder == "little", "arrays are written in native byte order"

_MAGIC: Final = b"rqix"
_HEAD: Final = Struct("<4sB3xQ152sQQIIII")
_TERM: Final = Struct("<QQ")
_PARTITION: Final = Struct("<IIII")


@dataclass(slots=True)
class TailDiscard:
    """The tail truncation or reset that one segment applies to older segments."""

    reset: SnapshotMeta | None = None
    truncate_from: Index = Index(0)  # noqa: RUF009 - a plain number.

    def note_reset(self, meta: SnapshotMeta) -> None:
        self.reset = meta
        self.truncate_from = Index(0)

    def note_truncate(self, start: Index) -> None:
        if self.reset is None and (not self.truncate_from or start < self.truncate_from):
            self.truncate_from = start


@dataclass(frozen=True, slots=True)
class SealedIndex:
    """The contents of an index file."""

    last: UnitHeader
    voided: TailDiscard
    entries: EntryRun
    batches: tuple[BatchRun, ...]


def encode(
    *,
    sequence: int,
    incarnation: int,
    last_header: bytes,
    voided: TailDiscard,
    entries: EntryIndex,
    batches: BatchIndex,
) -> bytes:
    """Encode a segment's index. All of its units must be in `entries` and `batches`."""
    run = entries.run_of(sequence)
    columns = batches.runs_of(sequence)
    reset = b"" if voided.reset is None else encode_reset(voided.reset)
    parts = [
        _HEAD.pack(
            _MAGIC,
            FORMAT_VERSION,
            sequence,
            last_header,
            voided.truncate_from,
            run.first_index,
            len(run.positions),
            len(run.terms),
            len(columns),
            len(reset),
        ),
        reset,
        *[_TERM.pack(*term) for term in run.terms],
        run.positions.tobytes(),
        run.lengths.tobytes(),
    ]
    data = b"".join([*parts, *encode_batches(columns)])
    return data + CHECKSUM.pack(xxh3_64_intdigest(data, seed_of(incarnation, sequence)))


def encode_batches(runs: Sequence[BatchRun]) -> Iterator[bytes]:
    """The table of each partition, as `FieldReader.batches` reads it."""
    for run in runs:
        yield _PARTITION.pack(run.queue, run.partition, len(run.bases), run.arrival)
        for column in (run.bases, run.counts, run.positions, run.lengths):
            yield column.tobytes()


class FieldReader:
    """Reads the fields of a verified file in order."""

    def __init__(self, data: bytes) -> None:
        self._data = data
        self._position = 0

    def struct(self, layout: Struct) -> tuple[int, ...]:
        fields = layout.unpack_from(self._data, self._position)
        self._position += layout.size
        return fields

    def bytes(self, length: int) -> memoryview:
        taken = memoryview(self._data)[self._position : self._position + length]
        if len(taken) != length:
            raise Corrupted("an index file is too short")
        self._position += length
        return taken

    def array(self, code: str, count: int) -> "array[int]":
        values = array(code)
        values.frombytes(self.bytes(count * values.itemsize))
        return values

    def batches(self) -> BatchRun:
        queue, partition, count, arrival = self.struct(_PARTITION)
        return BatchRun(
            queue=QueueId(queue),
            partition=PartitionNumber(partition),
            bases=self.array("Q", count),
            counts=self.array("I", count),
            positions=self.array("I", count),
            lengths=self.array("I", count),
            arrival=arrival,
        )


def decode(data: bytes, *, sequence: int, incarnation: int) -> SealedIndex:
    """The inverse of `encode`.

    Raises: Corrupted.
    """
    body, checksum = data[: -CHECKSUM.size], data[-CHECKSUM.size :]
    expected = xxh3_64_intdigest(body, seed_of(incarnation, sequence))
    if len(body) < _HEAD.size or checksum != CHECKSUM.pack(expected):
        raise Corrupted(f"the index of segment {sequence} fails its checksum")
    cursor = FieldReader(body)
    try:
        return _decode(cursor, cursor.struct(_HEAD))
    except StructError as error:
        raise Corrupted(f"the index of segment {sequence} is too short") from error


def _decode(cursor: FieldReader, head: Sequence[object]) -> SealedIndex:
    magic, version, _, last, *numbers = head
    truncate_from, first_index, entries, terms, partitions, reset_bytes = numbers
    if magic != _MAGIC or version != FORMAT_VERSION or not isinstance(last, bytes):
        raise Corrupted(f"an index file begins with {magic!r} and version {version}")
    assert isinstance(truncate_from, int)
    assert isinstance(first_index, int)
    assert isinstance(entries, int)
    assert isinstance(terms, int)
    assert isinstance(partitions, int)
    assert isinstance(reset_bytes, int)
    reset = decode_reset(cursor.bytes(reset_bytes)) if reset_bytes else None
    runs = [cursor.struct(_TERM) for _ in range(terms)]
    run = EntryRun(
        first_index=Index(first_index),
        terms=[(Index(index), Term(term)) for index, term in runs],
        positions=cursor.array("I", entries),
        lengths=cursor.array("I", entries),
    )
    return SealedIndex(
        last=UnitHeader._make(HEADER.unpack(last)),
        voided=TailDiscard(reset, Index(truncate_from)),
        entries=run,
        batches=tuple(cursor.batches() for _ in range(partitions)),
    )


def save(disk: Disk, directory: str, sequence: int, data: bytes) -> None:
    """Write the index beside its segment. It is optional, so disk errors are ignored."""
    save_as(disk, directory, index_name(sequence), data)


def save_as(disk: Disk, directory: str, name: str, data: bytes) -> None:
    """Write an index file of any kind, without a sync, and ignore disk errors."""
    path = f"{directory}/{name}"
    with suppress(OSError):
        if name in disk.names(directory):
            disk.remove(path)
        with closing(disk.open(path, create=True)) as file:
            file.write(0, (data,))


def seal(disk: Disk, directory: str, sequence: int) -> None:
    """Record that a segment has a successor, with an empty index file if it has no index."""
    with suppress(OSError):
        disk.open(f"{directory}/{index_name(sequence)}", create=True).close()


def load(data: bytes, segment: Readable, *, sequence: int, incarnation: int, stop: int) -> SealedIndex | None:
    """The decoded index, if it is valid and matches `segment` up to `stop`; else None."""
    try:
        sealed = decode(data, sequence=sequence, incarnation=incarnation)
        stored = segment.read(sealed.last.position, UNIT_HEADER_BYTES)
    except Corrupted, OSError:
        return None
    seed = seed_of(incarnation, sequence)
    found = read_unit_header(stored, 0, sealed.last.position, seed)
    return sealed if found == sealed.last and found.end == stop else None


class IndexedPatch(NamedTuple):
    """What a log needs to know of a patch in order to read from it."""

    previous_chain: bytes
    last_chain: bytes
    entries: PatchRun
    batches: list[BatchRun]
    not_whole_through: Index
    """The last entry with compacted bodies, or 0."""


def index_name_of(patch_name: str) -> str:
    return patch_name.removesuffix(".log") + _SUFFIX


def indexed_patch_name(name: str) -> str | None:
    """The name of the patch that the file `name` indexes; None for any other file."""
    patch_name = name.removesuffix(_SUFFIX) + ".log"
    return patch_name if name.endswith(_SUFFIX) and range_of(patch_name) else None


def index_patch(patch: Patch, first: Index) -> IndexedPatch:
    """Index a verified patch's entries from `first` on."""
    left_out = max(first - patch.first, 0)
    entries = patch.entries[left_out:]
    run = patch.run(PATCH).cut(first, patch.last)
    heads = (entry.vectors[0] for entry in entries)
    compacted = (entry.index for entry in reversed(entries) if not is_whole(entry))
    return IndexedPatch(
        previous_chain=patch.entries[left_out - 1].chain if left_out else patch.previous_chain,
        last_chain=entries[-1].chain,
        entries=run,
        batches=batch_runs(zip(heads, run.positions, strict=True)),
        not_whole_through=next(compacted, Index(0)),
    )


def encode_patch_index(indexed: IndexedPatch, patch_header: bytes, incarnation: int) -> bytes:
    """Encode the index of a whole patch."""
    run = indexed.entries
    head = _PATCH_HEAD.pack(_PATCH_MAGIC, FORMAT_VERSION, patch_header, indexed.not_whole_through, len(indexed.batches))
    columns = [column.tobytes() for column in (run.terms, run.positions, run.lengths)]
    data = b"".join([head, *columns, *encode_batches(indexed.batches)])
    return data + CHECKSUM.pack(xxh3_64_intdigest(data, seed(incarnation, run.first_index)))


def load_patch_index(data: bytes, patch: Readable, incarnation: int) -> IndexedPatch | None:
    """The decoded index, if it is valid and describes `patch`; else None. Raises: OSError."""
    body, checksum = data[: -CHECKSUM.size], data[-CHECKSUM.size :]
    if len(body) < _PATCH_HEAD.size:
        return None
    magic, version, patch_header, not_whole_through, partitions = _PATCH_HEAD.unpack_from(body)
    header = parse_header(patch_header)
    expected = xxh3_64_intdigest(body, seed(incarnation, header.first))
    if (magic, version, checksum) != (_PATCH_MAGIC, FORMAT_VERSION, CHECKSUM.pack(expected)):
        return None
    has_same_header = patch.read(0, PATCH_HEADER_BYTES) == patch_header
    if not has_same_header or patch.size() < PATCH_HEADER_BYTES + header.body_bytes:
        return None
    count = header.last - header.first + 1
    cursor = FieldReader(body[_PATCH_HEAD.size :])
    entries = PatchRun(
        first_index=header.first,
        file=PATCH,
        terms=cursor.array("Q", count),
        positions=cursor.array("I", count),
        lengths=cursor.array("I", count),
    )
    return IndexedPatch(
        previous_chain=header.previous_chain,
        last_chain=header.last_chain,
        entries=entries,
        batches=[cursor.batches() for _ in range(partitions)],
        not_whole_through=Index(not_whole_through),
    )
