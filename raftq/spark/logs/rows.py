"""Reads and verifies the entries and message batches of a Raft log, for Spark's tables and the audits.

`plan` divides the logs into the chunks that are read here. Python does some work for each entry and batch, and
none for each message.

A stamp is the header of a publish command, and gives the batch's partition, offset and message count. A
compacted batch has only its stamp. A digest has replaced its body, and is never parsed as a batch. Kept
batches have outlived their truncated entry, because their messages are still needed.
"""

from collections.abc import Iterator
from contextlib import closing
from itertools import groupby, repeat
from typing import Final, NamedTuple

import numpy as np
from msgspec.structs import astuple
from xxhash import xxh3_64

from raftq.base import batch
from raftq.base.batch import Header, Stamp
from raftq.base.ids import Offset, PartitionNumber, QueueId
from raftq.errors import Corrupted, ProtocolError, RaftqError
from raftq.log.raft.entry import Entry, commands, is_whole, replaced
from raftq.log.storage.reader import FoundEntry, entries_in
from raftq.log.storage.reading import StoredBatch
from raftq.past.location import open_file
from raftq.spark.logs.plan import ArchivedChunk, Chunk, KeptChunk, SegmentChunk

KINDS: Final = {0: "noop", 1: "commands", 2: "membership"}

Publish = tuple[Stamp, memoryview, bool]
"""A stamp, its body, and whether that is only the digest."""


class EntryRow(NamedTuple):
    """One entry. `chain_ok` says whether its hash chain verifies, and is None if the previous entry is lost.

    If `found` is None, either only its `kept` batches are left, or `error` says why it cannot be read.
    """

    chunk: Chunk
    index: int  # type: ignore[assignment]  # Shadows an unused tuple method.
    found: FoundEntry | None
    chain_ok: bool | None
    error: str | None
    batches: "tuple[BatchRow, ...]" = ()
    """Set only if the read asks for them."""
    kept: tuple[StoredBatch, ...] = ()

    @property
    def size(self) -> int:
        return sum(len(each.data) for each in self.kept) if self.found is None else self.found.entry.size

    @property
    def marked(self) -> bool:
        return self.index <= self.chunk.marked_through


class BatchRow(NamedTuple):
    """One stored batch. If `header` is None, the batch was compacted, or `error` says why it is unreadable.

    `data` is decompressed only if the read asks for the contents.
    """

    row: EntryRow
    stamp: Stamp
    data: memoryview
    header: Header | None
    checksum_ok: bool | None
    error: str | None
    run: "BatchRun | None" = None
    body_released: bool = False
    queue_name: str | None = None
    chosen: bool = True
    """False if a partition's move has made another copy that counts instead, or if that move was not completed."""

    @property
    def size(self) -> int:
        return len(self.data)

    @property
    def log_time(self) -> int | None:
        """When it was published. For an imported batch, that is before its entry was written."""
        if self.stamp.is_imported or self.row.kept:
            return self.stamp.appended_at
        return None if self.row.found is None else self.row.found.entry.log_time


class BatchRun(NamedTuple):
    """Consecutive batches of one partition in one entry. `digest` covers their concatenated bodies."""

    base_offset: int
    count: int  # type: ignore[assignment]  # Shadows an unused tuple method.
    digest: int


def entry_rows(chunk: Chunk) -> Iterator[EntryRow]:
    """The entries of a chunk, in order. Unreadable bytes end it, with a row that has the error."""
    if isinstance(chunk, ArchivedChunk):
        return _archived_rows(chunk)
    return _kept_rows(chunk) if isinstance(chunk, KeptChunk) else _segment_rows(chunk)


def _archived_rows(chunk: ArchivedChunk) -> Iterator[EntryRow]:
    next_index = chunk.only.start
    try:
        for entry in chunk.entries():
            if entry.index >= chunk.only.stop:
                return
            if entry.index == next_index:
                found = FoundEntry(entry, segment=0, position=0, proved=True)
                yield EntryRow(chunk, entry.index, found, chain_ok=True, error=None)
                next_index += 1
    except Corrupted as error:
        yield EntryRow(chunk, next_index, found=None, chain_ok=None, error=str(error))


def _kept_rows(chunk: KeptChunk) -> Iterator[EntryRow]:
    for index, batches in groupby(chunk.kept.read(), key=lambda each: each.index):
        if not any(start <= index < stop for start, stop in chunk.skipped):
            yield EntryRow(chunk, index, None, None, None, kept=tuple(batches))


def _segment_rows(chunk: SegmentChunk) -> Iterator[EntryRow]:
    live, wanted = chunk.live, chunk.indexes
    before = live.first_index - 1
    follows = live.previous_chain is not None
    with closing(open_file(chunk.directory, live.name)) as file:
        entries = entries_in(file, live, wanted.start - 1)
        while chunk.only is None or before + 1 < wanted.stop:
            try:
                found = next(entries, None)
            except Corrupted as error:
                yield EntryRow(chunk, before + 1, None, False, str(error))
                return
            if found is None:
                return
            index = found.entry.index
            proved = found.proved if found.proved or (follows and index == before + 1) else None
            if chunk.only is None or index in chunk.only:
                yield EntryRow(chunk, index, found, proved, None)
            before, follows = index, True


def batch_rows(
    row: EntryRow,
    *,
    check: bool,
    contents: bool = False,
    queues: frozenset[int] | None = None,
    partitions: frozenset[int] | None = None,
) -> list[BatchRow]:
    """The batches of an entry; only those of `queues` and `partitions`, if they are given.

    An unreadable entry gives one row, which has the error. `check` verifies checksums. `contents`
    decompresses, which costs more than everything else.
    """
    if row.error:
        return [BatchRow(row, NO_STAMP, memoryview(b""), None, None, row.error)]
    try:
        found = publishes(row)
    except RaftqError as error:
        return [BatchRow(row, NO_STAMP, memoryview(b""), None, None, str(error))]
    return [
        _verified(row, stamp, None if is_compacted else data, check=check, contents=contents)
        for stamp, data, is_compacted in found
        if (queues is None or stamp.queue in queues) and (partitions is None or stamp.partition in partitions)
    ]


def publishes(row: EntryRow) -> list[Publish]:
    """The batches that a row stores, whether in its entry or as kept batches. Raises: RaftqError."""
    if isinstance(row.chunk, KeptChunk):
        queue, partition, arrival = row.chunk.kept.piece.key
        # A kept file does not say which batches are copies. Only those of an unfinished move surely are.
        flags = arrival | batch.IMPORTED if row.chunk.is_arriving else arrival
        return [
            (Stamp(queue, partition, offset, count, flags, log_time), memoryview(data), False)
            for offset, count, _, log_time, data in map(astuple, row.kept)
        ]
    return [] if row.found is None else entry_publishes(row.found.entry)


def entry_publishes(entry: Entry) -> list[Publish]:
    """The batches that an entry's publish commands store. Raises RaftqError if the entry is malformed."""
    compacted = repeat(False) if is_whole(entry) else replaced(entry)
    return [
        (batch.read_stamp(header), memoryview(body), is_compacted)
        for (header, body), is_compacted in zip(commands(entry), compacted, strict=False)
        # A membership or a metadata command can look like a stamp, but has no body.
        if (is_compacted or len(body)) and len(header) == batch.STAMP_BYTES and header[0] == batch.PUBLISH
    ]


def blobs_start(data: memoryview, header: Header) -> int:
    """Where the bodies start. They are followed by the keys, and then the headers."""
    lengths = batch.column(data, header, "header_length")
    headers_bytes = 0 if lengths is None else int(np.frombuffer(lengths, "<u4").sum())
    return len(data) - headers_bytes - header.key_bytes - header.body_bytes


def bodies_of(data: memoryview, header: Header) -> memoryview:
    """The concatenated bodies of a batch."""
    start = blobs_start(data, header)
    return data[start : start + header.body_bytes]


def with_runs(rows: list[BatchRow]) -> list[BatchRow]:
    """The batches of one entry, each with the run that it is part of."""
    rows = list(rows)
    for run, positions in _runs(rows):
        for position in positions:
            rows[position] = rows[position]._replace(run=run)
    return rows


def _runs(rows: list[BatchRow]) -> Iterator[tuple[BatchRun, list[int]]]:
    by_partition: dict[tuple[int, int], list[int]] = {}
    for position, row in enumerate(rows):
        if row.header is not None:
            by_partition.setdefault((row.stamp.queue, row.stamp.partition), []).append(position)
    for positions in by_partition.values():
        start = 0
        for end in range(1, len(positions) + 1):
            before = rows[positions[end - 1]].stamp
            if end < len(positions) and (rows[positions[end]].stamp.base_offset == before.base_offset + before.count):
                continue
            yield _run([rows[position] for position in positions[start:end]]), positions[start:end]
            start = end


def _run(rows: list[BatchRow]) -> BatchRun:
    hasher = xxh3_64()
    for row in rows:
        assert row.header is not None
        hasher.update(bodies_of(row.data, row.header))
    first, last = rows[0].stamp, rows[-1].stamp
    count = last.base_offset + last.count - first.base_offset
    return BatchRun(first.base_offset, count, hasher.intdigest())


NO_STAMP = Stamp(QueueId(-1), PartitionNumber(-1), Offset(-1), 0, 0)
"""The stamp of an unreadable batch."""


def _verified(row: EntryRow, stamp: Stamp, data: memoryview | None, *, check: bool, contents: bool) -> BatchRow:
    if data is None:
        return BatchRow(row, stamp, memoryview(b""), None, None, None, body_released=True)
    return BatchRow(row, stamp, *verify_batch(stamp, data, check=check, contents=contents))


def verify_batch(
    stamp: Stamp, data: memoryview, *, check: bool, contents: bool
) -> tuple[memoryview, Header | None, bool | None, str | None]:
    """Parse and check a batch. Returns the fields `data`, `header`, `checksum_ok` and `error` of a `BatchRow`."""
    checksum_ok: bool | None = None
    try:
        header = batch.read_header(data)
    except RaftqError as error:
        return data, None, False if check else None, str(error)
    problem = None
    stamped = stamp.queue, stamp.partition, stamp.count
    if (header.queue, header.partition, header.count) != stamped:
        problem = (
            f"the batch says queue {header.queue}, partition {header.partition}, "
            f"{header.count} messages; its stamp says {stamp.queue}, {stamp.partition}, {stamp.count}"
        )
    elif check:
        try:
            batch.verify_checksum(data)
        except Corrupted as error:
            problem = str(error)
    if check:
        checksum_ok = problem is None
    if contents and header.codec:
        try:
            plain, header = batch.unpacked(data, header)
        except ProtocolError as error:
            return data, None, checksum_ok, problem or str(error)
        data = memoryview(plain)
    return data, header, checksum_ok, problem
