"""Writes and reads the index file of a sealed segment, which lets recovery skip scanning the segment.

A unit is one atomic append to the segment (`unit.py`). The layout is:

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
"""

import sys
from array import array
from collections.abc import Iterator, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass
from struct import Struct
from struct import error as StructError  # noqa: N812 - it is a class, only named like a module.
from typing import Final

from xxhash import xxh3_64_intdigest

from raftq.base.env import Disk
from raftq.base.ids import Index, PartitionNumber, QueueId, Term
from raftq.base.limits import FORMAT_VERSION
from raftq.errors import Corrupted
from raftq.log.raft.ready import SnapshotMeta
from raftq.log.storage.batch_index import BatchIndex, BatchRun
from raftq.log.storage.index import EntryIndex, EntryRun
from raftq.log.storage.segment import Readable, index_name
from raftq.log.storage.unit import (
    CHECKSUM,
    HEADER,
    UNIT_HEADER_BYTES,
    UnitHeader,
    decode_reset,
    encode_reset,
    read_unit_header,
    seed_of,
)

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
