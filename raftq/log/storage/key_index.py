"""One partition's index from key hashes to offsets, a small log-structured merge tree.

It lets a read by key find its messages without a scan. The index is derived from the log, so it is never repaired or
copied: what is missing is built again. `raftq.broker.server.keys` feeds it, and decision 0036 has the reasons.

A row is the key hash and the offset of one message. The newest rows are in a memtable, called the *tail*. A full tail
is sorted and becomes a *run*, an immutable file like an SSTable (`KeyRun`). Small runs are merged into larger ones.

    offsets   0 ------------------ 32768 ----- 40960 ----- 49152 --- end
              run (merged)         run         run         tail

A row is dead if its offset is below the partition's first retained one, or if the caller
lists it as consumed (`gone`), or as superseded or deleted by key (`removed`). Lookups return dead rows too,
until a merge drops them.

Rules:
1. The index holds offsets of committed batches, not positions in files. So repair and compaction,
   which move batches, do not affect it, and any part can be dropped and built again from the log.
2. Each run starts where the one before it stops. A gap would hide messages, and an overlap would
   repeat them. So dropping a run from the middle drops everything after it too.
3. Runs are merged only if together they are at least four times as large as the first. That keeps the
   number of runs and the rewrites of each row logarithmic. A run that is mostly dead is rewritten alone.
4. A merge is cancelled before any of its sources is dropped. Otherwise it would read a deleted file,
   or put its result in the place of runs that are no longer there.
5. A merge writes under a temporary name, and deletes its sources only after the rename. A crash then
   leaves the sources, the result or both. Either is correct, and a restart keeps only one of them.
"""

import re
from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Collection, Generator, Iterable, Iterator, Sequence
from contextlib import closing, suppress
from functools import partial
from itertools import compress, islice
from struct import Struct, unpack
from typing import Final, NamedTuple, Protocol

from xxhash import xxh3_64_digest, xxh3_64_intdigest

from raftq.base.batch import Batch, column, read_header
from raftq.base.env import Clock, Disk, File
from raftq.base.ids import Micros, PartitionNumber, QueueId
from raftq.base.limits import MIB, READ_RETRY_US, SECOND
from raftq.errors import NotInstalled, ProtocolError
from raftq.log.storage.disk_wait import Done, wait_for
from raftq.log.storage.file_reads import StoredBatch
from raftq.log.storage.kept.kept_format import PlacementKey
from raftq.log.storage.small_file import TEMPORARY

_ERRORS_FORGOTTEN_US: Final = 600 * SECOND
"""After this time, a read error counts as a new one."""

ROW: Final = Struct(">QQ")
PAGE_ROWS: Final = 255
_CHECKSUM_BYTES: Final = 8
PAGE_BYTES: Final = PAGE_ROWS * ROW.size + _CHECKSUM_BYTES
_HIGHEST_ROW: Final = b"\xff" * ROW.size
_NAME: Final = re.compile("keys" + "-([0-9]+)" * 7)
_PAGE_SEED: Final = Struct("<7Q")
_INTERPOLATIONS_MAX: Final = 5
_MERGE_STEP_PAGES: Final = 32
"""One step of a merge reads about this many pages, from all its runs together."""
_SHORT_MERGE_STEP_PAGES: Final = 8
_SEARCH_STEP_PAGES: Final = 4
_LOOKUP_PAGES: Final = 3
"""Looking up one hash costs about as much as scanning this many pages."""

Rows = list[tuple[int, int]]
"""Pairs of a key hash and an offset. They are plain tuples, because there is one for each message."""

TAIL_ROWS = 8_192
"""The tail is full at this many rows. The simulator lowers it, to get many runs."""
_TAIL_BATCH_BYTES: Final = 16 * MIB
"""It is also full after this many bytes of batches. A restart must read the tail's batches again."""
_TAIL_STEP_ROWS: Final = 1_024
_HASH_BYTES: Final = 8
_GROWTH: Final = 4
"""The factor of rule 3."""
_MERGED_RUNS_MAX: Final = 16
"""A merge usually takes four runs, but up to this many if merging has fallen behind."""
_UNHURRIED_STEP_ROWS: Final = 2 * PAGE_ROWS
_UNHURRIED_RUNS_MAX: Final = 2 * _MERGED_RUNS_MAX
"""With more runs a merge hurries even if the index does not grow, because indexing may be waiting for it."""
_REMOVED_SHARE: Final = 16
"""Counting the removed offsets visits all their ranges, so it waits until one in this many rows may have died."""
_UNSYNCED_PAGES: Final = 1_024
"""A larger merge is synced as it grows: it is slow to build again, and one long sync would delay the log."""


class KeyRun(NamedTuple):
    """Identifies a run, which has a row for every retained, keyed message in offsets [start, stop).

    A run covers a range of one partition's offsets. It has a row for each message with a key, sorted by
    the key's hash and then by offset. Its name holds all its metadata, so a restart opens no file.

        name  keys-QUEUE-PARTITION-ARRIVAL-START-STOP-CHECKSUM-ROWS
        file  pages, all of 255 rows except the last
        page  rows, and then their xxh3_64 checksum
        row   u64 key hash, u64 offset

    Rules:

    1. Rows are big-endian, so that sorting and bisecting them as bytes gives their numeric order.
    2. A page's checksum is seeded with the page's number and every number in the name except ROWS, which
       a merge knows only at its end. So a page from another position or file is not taken for valid.
    3. A missing or corrupted run raises `DamagedRun`. Skipping it would silently hide a key's messages.
    4. A new run is not synced. If a crash tears it, it fails its checksums and is built again from the log.
    """

    queue: QueueId
    partition: PartitionNumber
    arrival: int
    """Rises each time that the partition moves into the group."""
    start: int
    stop: int
    checksum: int
    """The checksum of the message at offset `stop - 1` as a batch of one, or of the batch that holds it.

    A restart compares it with the log, which may have lost its end or been replaced since the run was made.
    """
    rows: int

    @property
    def key(self) -> PlacementKey:
        return PlacementKey(self.queue, self.partition, self.arrival)

    @property
    def name(self) -> str:
        return f"keys-{self.queue}-{self.partition}-{self.arrival}-{self.start}-{self.stop}-{self.checksum}-{self.rows}"

    @property
    def pages(self) -> int:
        return (self.rows + PAGE_ROWS - 1) // PAGE_ROWS

    def page_checksum(self, number: int, rows: bytes) -> bytes:
        seed = _PAGE_SEED.pack(self.queue, self.partition, self.arrival, self.start, self.stop, self.checksum, number)
        return xxh3_64_digest(rows, xxh3_64_intdigest(seed))

    def encode(self, rows: Sequence[bytes], first_page: int = 0) -> bytes:
        """Encode sorted rows as consecutive pages, numbered from `first_page`."""
        parts = []
        for number, first_row in enumerate(range(0, len(rows), PAGE_ROWS), first_page):
            page = b"".join(rows[first_row : first_row + PAGE_ROWS])
            parts.append(page)
            parts.append(self.page_checksum(number, page))
        return b"".join(parts)


def _run_named(name: str) -> KeyRun | None:
    """The run with this file name, or None for any other file."""
    if (match := _NAME.fullmatch(name)) is None:
        return None
    queue, partition, arrival, start, stop, checksum, rows = map(int, match.groups())
    return KeyRun(
        queue=QueueId(queue),
        partition=PartitionNumber(partition),
        arrival=arrival,
        start=start,
        stop=stop,
        checksum=checksum,
        rows=rows,
    )


class DamagedRun(Exception):
    """A run is missing or corrupted."""

    def __init__(self, run: KeyRun) -> None:
        super().__init__(f"{run.name} is missing or corrupted")
        self.run = run


class _OpenRun:
    """Reads the pages of a run from its file, or from memory if it could not be written."""

    def __init__(self, run: KeyRun, source: File | bytes, failed: Callable[[KeyRun], None]) -> None:
        self._run = run
        self._failed = failed
        self._source = source

    def close(self) -> None:
        if not isinstance(self._source, bytes):
            self._source.close()

    def page(self, number: int) -> bytes:
        """The rows of a page. Those from a file are verified."""
        source = self._source
        position = number * PAGE_BYTES
        if isinstance(source, bytes):
            return source[position : position + PAGE_BYTES][:-_CHECKSUM_BYTES]
        try:
            data = source.read(position, PAGE_BYTES)
        except OSError:
            self._failed(self._run)
            raise
        rows = data[:-_CHECKSUM_BYTES]
        if data[-_CHECKSUM_BYTES:] != self._run.page_checksum(number, rows):
            raise DamagedRun(self._run)
        return rows

    def seek(self, key_hash: int, offset: int) -> tuple[int, bytes]:
        """Return the number and the rows of the page in which this row would be sorted.

        If it would fall between two pages, the result is either of them.

        Hashes are uniform, so interpolating between them finds the page in about two reads. That fails
        if one key fills many pages. After a few tries it therefore bisects, which bounds the reads.
        """
        wanted = (key_hash, offset)
        # The row is in or next to pages [low, high), whose hashes are from low_hash to high_hash.
        low = 0
        high = self._run.pages
        low_hash = 0
        high_hash = 1 << 64
        reads = 0
        while True:
            if reads < _INTERPOLATIONS_MAX:
                # The hash's share of the range of hashes picks the page. The `+ 1` keeps it below `high`.
                number = low + (high - low) * (key_hash - low_hash) // (high_hash - low_hash + 1)
            else:
                number = (low + high) // 2
            reads += 1
            page = self.page(number)
            first_hash, first_offset = ROW.unpack_from(page)
            last_hash, last_offset = ROW.unpack(page[-ROW.size :])
            if wanted < (first_hash, first_offset) and number > low:
                high = number
                high_hash = first_hash
            elif wanted > (last_hash, last_offset) and number + 1 < high:
                low = number + 1
                low_hash = last_hash
            else:
                return number, page


class RunFiles:
    """The runs in a replica's directory. Reads raise DamagedRun or OSError.

    No file stays open between reads, so many partitions cannot use up the node's file descriptors.
    """

    def __init__(self, disk: Disk, clock: Clock, directory: str) -> None:
        self.disk = disk
        self._clock = clock
        self._failing_since: dict[KeyRun, Micros] = {}
        self._directory = directory
        self._unwritten: dict[KeyRun, bytes] = {}
        """The runs that could not be written. They are read from here, so a full disk stops no lookup."""

    def path(self, run: KeyRun) -> str:
        return f"{self._directory}/{run.name}"

    def stored(self) -> list[KeyRun]:
        runs = map(_run_named, self.disk.names(self._directory))
        return [run for run in runs if run is not None]

    def write(self, run: KeyRun, rows: Sequence[bytes]) -> None:
        """Store a new run without syncing it (rule 4 of `KeyRun`). If the write fails, the run stays in memory."""
        data = run.encode(rows)
        try:
            with closing(self.disk.open(self.path(run), create=True)) as file:
                file.write(0, (data,))
        except OSError:
            self.remove(run)
            self._unwritten[run] = data

    def remove(self, run: KeyRun) -> None:
        self._unwritten.pop(run, None)
        self._failing_since.pop(run, None)
        self._discard(self.path(run))

    def remove_temporary(self, run: KeyRun) -> None:
        """Remove the file that a merge writes before it renames it."""
        self._discard(self.path(run) + TEMPORARY)

    def _discard(self, path: str) -> None:
        with suppress(OSError):  # If the file exists, the next restart finds it and removes it.
            self.disk.discard(path)

    def _open(self, run: KeyRun) -> "closing[_OpenRun]":
        if run in self._unwritten:
            return closing(_OpenRun(run, self._unwritten[run], self._read_failed))
        try:
            return closing(_OpenRun(run, self.disk.open(self.path(run)), self._read_failed))
        except FileNotFoundError as error:
            raise DamagedRun(run) from error

    def _read_failed(self, run: KeyRun) -> None:
        """Raise DamagedRun if reads of this run have failed for a while. A passing error is not worth a rebuild."""
        now = self._clock.monotonic()
        failing_us = now - self._failing_since.setdefault(run, now)
        if failing_us > _ERRORS_FORGOTTEN_US:
            self._failing_since[run] = now
        elif failing_us >= READ_RETRY_US:
            raise DamagedRun(run)

    def _read_pages(self, run: KeyRun, first: int, count: int = 1) -> bytes:
        """The rows of up to `count` pages."""
        with self._open(run) as opened:
            return b"".join(map(opened.page, range(first, min(first + count, run.pages))))

    def offsets(self, run: KeyRun, key_hash: int, start: int, stop: int, *, reverse: bool) -> Iterator[int]:
        """Yield the offsets in [start, stop) that have this key hash, descending if `reverse`."""
        if not run.rows:
            return  # It has no page that `seek` could read.
        with self._open(run) as opened:
            number, page = opened.seek(key_hash, stop if reverse else start)
        while True:
            low = _position_of(ROW.pack(key_hash, start), page)
            high = _position_of(ROW.pack(key_hash, stop), page)
            offsets = [offset for _, offset in ROW.iter_unpack(page[low:high])]
            # The adjacent page can have more only if no other row lies between these and the edge.
            if reverse:
                offsets.reverse()
                number -= 1
                may_continue = low == 0 and number >= 0
            else:
                number += 1
                may_continue = high >= len(page) and number < run.pages
            yield from offsets
            if not may_continue:
                return
            page = self._read_pages(run, number)

    def search(self, run: KeyRun, hashes: Collection[int], start: int, stop: int) -> Iterator[Rows]:
        """Yield the rows in [start, stop) that have one of these hashes, one step's worth at a time."""
        if len(hashes) * _LOOKUP_PAGES < run.pages:
            for key_hash in hashes:
                offsets = self.offsets(run, key_hash, start, stop, reverse=False)
                has_more = True
                while has_more:
                    rows = [(key_hash, offset) for offset in islice(offsets, PAGE_ROWS)]
                    has_more = len(rows) == PAGE_ROWS
                    yield rows
            return
        for page in range(0, run.pages, _SEARCH_STEP_PAGES):
            values = array("Q", self._read_pages(run, page, _SEARCH_STEP_PAGES))
            values.byteswap()
            yield matching_rows(values[::2], values[1::2], hashes, range(start, stop))

    def merged(self, runs: Sequence[KeyRun], *, short_steps: bool) -> Iterator[list[bytes]]:
        """Yield the rows of all runs in ascending order, one step's worth at a time.

        A caller that examines each row in Python asks for `short_steps`.
        """
        step_pages = _SHORT_MERGE_STEP_PAGES if short_steps else _MERGE_STEP_PAGES
        pages_per_read = max(step_pages // max(len(runs), 1), 1)
        # A run leaves `next_pages` once it is read to its end.
        next_pages = {run: 0 for run in runs if run.rows}
        buffers: dict[KeyRun, list[bytes]] = {run: [] for run in next_pages}
        while next_pages:
            for run, page in list(next_pages.items()):
                if len(buffers[run]) < pages_per_read * PAGE_ROWS:
                    buffers[run] += _split_rows(self._read_pages(run, page, pages_per_read))
                    next_pages[run] += pages_per_read
                    if next_pages[run] >= run.pages:
                        del next_pages[run]
            # A run's unread rows are all above its last buffered one. So only rows up to the lowest
            # of those can be yielded: a higher one might have to follow a row that is still unread.
            bound = min([buffers[run][-1] for run in next_pages], default=_HIGHEST_ROW)
            rows: list[bytes] = []
            for buffer in buffers.values():
                count = bisect_right(buffer, bound)
                rows += buffer[:count]
                del buffer[:count]
            yield sorted(rows)


def matching_rows(
    row_hashes: Sequence[int], row_offsets: Sequence[int], hashes: Collection[int], offsets: range
) -> Rows:
    """Return the rows that have one of the `hashes` and `offsets`. The others cost no step in Python."""
    rows = zip(row_hashes, row_offsets, strict=True)
    matches = compress(rows, map(hashes.__contains__, row_hashes))
    start = offsets.start
    stop = offsets.stop
    return [(key_hash, offset) for key_hash, offset in matches if start <= offset < stop]


def _split_rows(data: bytes) -> tuple[bytes, ...]:
    """One `unpack` cuts all rows apart, without a Python step for each."""
    return unpack(f"{ROW.size}s" * (len(data) // ROW.size), data)


def _position_of(row: bytes, page: bytes) -> int:
    """The byte position in `page` of its first row that is not below `row`."""
    size = ROW.size
    positions = range(0, len(page), size)
    return size * bisect_left(positions, row, key=lambda position: page[position : position + size])


class OffsetRangeSet(Protocol):
    """A set of offsets."""

    def count(self) -> int: ...

    def count_between(self, start: int, stop: int) -> int: ...

    def overlaps(self, start: int, stop: int) -> bool: ...

    def edges_around(self, start: int, stop: int) -> Sequence[int]: ...


class _DeadOffsets(NamedTuple):
    """Sums up which offsets are dead, to notice a change cheaply. A missed one only delays a rewrite."""

    first_retained: int
    gone_count: int
    removed_count: int


class PartSearch(NamedTuple):
    """A search of one run, or of the tail if `run` is None, which covers the offsets below `stop`."""

    run: KeyRun | None
    stop: int
    steps: Iterator[Rows]


class KeyIndex:
    """Finds the offsets of a key hash below `end`. Reads and merges raise DamagedRun or OSError."""

    def __init__(self, files: RunFiles, key: PlacementKey, stored: Iterable[KeyRun]) -> None:
        self._files = files
        self.key = key
        self.runs: list[KeyRun] = []
        # A crash may have left runs after a gap, or the sources of a merge beside its result. Of the
        # runs that begin at one offset, the longest comes first and is used (rules 2 and 5).
        for run in sorted(stored, key=lambda run: (run.start, -run.stop)):
            if not self.runs or run.start == self.runs[-1].stop:
                self.runs.append(run)
            else:
                files.remove(run)
        self._merging: Generator[int] | None = None
        self._first_source: KeyRun | None = None
        """The oldest run that the merge in progress reads."""
        self._last_examined = _DeadOffsets(first_retained=0, gone_count=0, removed_count=0)
        """What was dead when a search last found no run that is mostly dead."""
        self._begin_tail(self.runs[-1].stop if self.runs else 0)

    def _begin_tail(self, offset: int) -> None:
        self._tail_start = offset
        self.end = offset
        """The next offset to index."""
        self._tail_hashes = bytearray()
        """Little-endian hashes in the order of their offsets, as in a batch's column."""
        self._tail_offsets = array("Q")
        self._tail_batch_bytes = 0

    def retain_from(self, first: int) -> None:
        """Drop the runs that lie wholly below `first`, the partition's first retained offset."""
        index_start = self.runs[0].start if self.runs else self._tail_start
        # An index grows only at its end. If it lacks retained offsets at its start, it must be built
        # again. If it ends below `first`, nothing in it is of use.
        if first < index_start or first > self.end:
            self.drop_from(0)
            self._begin_tail(first)
        while self.runs and self.runs[0].stop <= first:
            if self.runs[0] == self._first_source:
                self.cancel_merge()
            self._files.remove(self.runs.pop(0))

    def drop_from(self, offset: int) -> None:
        """Drop the runs that end after `offset`, so that they are built again. If there are any, the tail goes too."""
        self.cancel_merge()
        while self.runs and self.runs[-1].stop > offset:
            self._begin_tail(self.runs[-1].start)
            self._files.remove(self.runs.pop())

    def add(self, batch: StoredBatch) -> bool:
        """Index a batch's messages from `end` on, and return whether that filled the tail.

        A full tail is written as a run, which may end in the middle of the batch. The caller must then
        continue from the new `end`, with the same batch if necessary, or the rest would never be indexed.
        """
        header = read_header(batch.data)
        base = batch.base_offset
        start = max(self.end, base)
        stop = base + batch.count
        # This is a view with one 64-bit item for each message, or None if no message has a key.
        hashes = column(batch.data, header, "key_hash")
        if hashes:
            free_rows = TAIL_ROWS - len(self._tail_offsets)
            stop = min(stop, start + free_rows)
            self._tail_hashes += hashes[start - base : stop - base]
            self._tail_offsets.extend(range(start, stop))
        self.end = stop
        self._tail_batch_bytes += len(batch.data)
        if len(self._tail_offsets) < TAIL_ROWS and self._tail_batch_bytes < _TAIL_BATCH_BYTES:
            return False
        self._write_tail(checksum_at(batch, stop - 1))
        return True

    def _write_tail(self, last_checksum: int) -> None:
        hashes = array("Q", self._tail_hashes)
        # This runs for every message, so it avoids a Python loop. `compress` drops the rows whose
        # hash is 0, which marks a message without a key.
        rows = sorted(compress(map(ROW.pack, hashes, self._tail_offsets), hashes))
        run = KeyRun(
            queue=self.key.queue,
            partition=self.key.partition,
            arrival=self.key.arrival,
            start=self._tail_start,
            stop=self.end,
            checksum=last_checksum,
            rows=len(rows),
        )
        self.runs.append(run)
        self._files.write(run, rows)
        self._begin_tail(self.end)

    # --- Lookups --------------------------------------------------------------------------------

    def offsets(self, key_hash: int, start: int, stop: int, *, reverse: bool) -> Iterator[int]:
        """Yield the offsets in [start, stop) that have this key hash, descending if `reverse`.

        Do not change the index while iterating: runs are read lazily, and a merge deletes their files.
        """
        sources = [
            self._files.offsets(run, key_hash, start, stop, reverse=reverse)
            for run in self.runs
            if run.start < stop and start < run.stop
        ]
        if stop > self._tail_start:
            in_tail = self._offsets_in_tail(key_hash, reverse)
            sources.append(offset for offset in in_tail if start <= offset < stop)
        if reverse:
            sources.reverse()
        for source in sources:
            yield from source

    def search(self, hashes: Collection[int], start: int, stop: int) -> PartSearch:
        """Search the first part of [start, stop) for the rows that have one of these hashes.

        The index may change between the steps, as long as the run is still in `runs`.
        """
        for run in self.runs:
            if run.stop > start:
                steps = self._files.search(run, hashes, start, stop)
                return PartSearch(run, min(run.stop, stop), steps)
        return PartSearch(None, stop, self._search_tail(hashes, range(start, stop)))

    def _search_tail(self, hashes: Collection[int], offsets: range) -> Iterator[Rows]:
        # The first step copies the tail, which may become a run before the last.
        row_hashes = array("Q", self._tail_hashes)
        row_offsets = self._tail_offsets[:]
        for first in range(0, len(row_offsets), _TAIL_STEP_ROWS):
            part = slice(first, first + _TAIL_STEP_ROWS)
            yield matching_rows(row_hashes[part], row_offsets[part], hashes, offsets)

    def _offsets_in_tail(self, key_hash: int, reverse: bool) -> Iterator[int]:
        """Search the tail's hashes as bytes, which is much faster than comparing them one by one."""
        hashes = self._tail_hashes
        wanted = key_hash.to_bytes(_HASH_BYTES, "little")
        position = hashes.rfind(wanted) if reverse else hashes.find(wanted)
        while position >= 0:
            # An unaligned match is the end of one hash and the start of the next.
            if position % _HASH_BYTES == 0:
                yield self._tail_offsets[position // _HASH_BYTES]
            # The search moves on by one byte only, because a true match may overlap a false one.
            if reverse:
                position = hashes.rfind(wanted, 0, position + _HASH_BYTES - 1)
            else:
                position = hashes.find(wanted, position + 1)

    # --- Merging --------------------------------------------------------------------------------

    def merge_step(self, first: int, gone: OffsetRangeSet, removed: OffsetRangeSet, reserve_bytes: int) -> bool:
        """Do one step of a merge, if one is running or due, and return whether there was one.

        A merge drops the dead rows: those below offset `first`, and those whose offsets are in `gone` or `removed`.
        It does not begin if it could leave less than `reserve_bytes` of the disk free, which the log needs.
        """
        if self._merging is None:
            sources = self._runs_to_merge(first, gone, removed)
            size = PAGE_BYTES * sum([run.pages for run in sources])
            if not sources or self._files.disk.free_bytes() < size + reserve_bytes:
                return False
            self._merging = self._merge(sources, first, gone, removed)
            self._first_source = sources[0]
        if next(self._merging, None) is None:
            self.cancel_merge()  # It has ended, so this only forgets it.
        return True

    def cancel_merge(self) -> None:
        if self._merging is not None:
            self._merging.close()
        self._merging = None
        self._first_source = None

    def _runs_to_merge(self, first: int, gone: OffsetRangeSet, removed: OffsetRangeSet) -> list[KeyRun]:
        """Choose adjacent runs by rule 3, or none."""
        dead = _DeadOffsets(first_retained=first, gone_count=gone.count(), removed_count=removed.count())
        if self._has_changed_much(dead):
            for run in self.runs:
                if _is_mostly_dead(run, first, gone) or _is_mostly_dead(run, first, removed):
                    return [run]
            self._last_examined = dead
        # A run with few rows counts as a full tail, so that tiny and empty runs are merged in fours too.
        sizes = [max(run.rows, TAIL_ROWS) for run in self.runs]
        for number, size in enumerate(sizes):
            candidates = slice(number, number + _MERGED_RUNS_MAX)
            if sum(sizes[candidates]) >= _GROWTH * size:
                return self.runs[candidates]
        return []

    def _has_changed_much(self, dead: _DeadOffsets) -> bool:
        last = self._last_examined
        if dead.first_retained != last.first_retained:
            return True
        newly_gone = abs(dead.gone_count - last.gone_count)
        if not dead.removed_count:
            return newly_gone > 0
        newly_removed = abs(dead.removed_count - last.removed_count)
        rows = sum([run.rows for run in self.runs])
        return max(newly_gone, newly_removed) * _REMOVED_SHARE > rows

    def _merge(
        self, sources: list[KeyRun], first: int, gone: OffsetRangeSet, removed: OffsetRangeSet
    ) -> Generator[int]:
        files = self._files
        # The result stops where its last source does, and so has the same checksum.
        draft = sources[-1]._replace(start=max(sources[0].start, first), rows=0)
        temporary_path = files.path(draft) + TEMPORARY
        try:
            files.disk.open(temporary_path, create=True).close()
            has_removed = removed.overlaps(draft.start, draft.stop)
            # A run that `keep_last` has emptied is not read.
            with_live = [run for run in sources if not _is_all_in(run, removed)]
            steps = files.merged(with_live, short_steps=has_removed)
            if has_removed:
                steps = self._shortened(steps)
            if first > sources[0].start:
                steps = (_without_offsets_below(first, rows) for rows in steps)
            for dead in removed, gone:
                if dead.overlaps(draft.start, draft.stop):
                    edges = dead.edges_around(draft.start, draft.stop)
                    steps = map(partial(_without_offsets_in, edges), steps)
            row_count = yield from self._write_rows(temporary_path, draft, steps)
            result = draft._replace(rows=row_count)
            files.disk.rename(temporary_path, files.path(result))
        finally:
            files.remove_temporary(draft)  # After the rename there is none, and this does nothing.
        number = self.runs.index(sources[0])
        self.runs[number : number + len(sources)] = [result]
        for run in sources:
            # A run that was rewritten without any change has the result's name, and so its file.
            if run != result:
                files.remove(run)

    def _shortened(self, steps: Iterator[list[bytes]]) -> Iterator[list[bytes]]:
        """Divide the steps while the index does not grow.

        Testing their rows for removal takes milliseconds, and a send waits for up to three steps. With
        short steps beside a busy writer, the merges would fall behind.
        """
        end_seen = self.end
        for rows in steps:
            while len(rows) > _UNHURRIED_STEP_ROWS:
                if self.end != end_seen or len(self.runs) > _UNHURRIED_RUNS_MAX:
                    break
                yield rows[:_UNHURRIED_STEP_ROWS]
                del rows[:_UNHURRIED_STEP_ROWS]
            end_seen = self.end
            yield rows

    def _write_rows(self, path: str, run: KeyRun, steps: Iterator[list[bytes]]) -> Generator[int, None, int]:
        """Write the rows of each step to a file, and return how many there were."""
        pending: list[bytes] = []
        written_rows = 0
        synced_pages = 0
        is_last = False
        while not is_last:
            written_pages = written_rows // PAGE_ROWS
            rows = next(steps, None)
            if rows is None:
                is_last = True
                count = len(pending)
            else:
                # A page ends with its checksum, so only the last one may be written before it is full.
                pending += rows
                count = len(pending) - len(pending) % PAGE_ROWS
            if count:
                data = run.encode(pending[:count], written_pages)
                with closing(self._files.disk.open(path)) as file:
                    file.write(written_pages * PAGE_BYTES, (data,))
                del pending[:count]
                written_rows += count
            # A merge that was large enough to be synced on the way is synced at its end too.
            needs_final_sync = is_last and synced_pages > 0
            if written_pages >= synced_pages + _UNSYNCED_PAGES or needs_final_sync:
                synced_pages = written_pages
                yield from self._sync(path)
            yield 1
        return written_rows

    def _sync(self, path: str) -> Iterator[int]:
        file = self._files.disk.open(path)

        def sync_and_close(done: Done) -> None:
            # The callback closes the file, because the merge may be cancelled during the sync.
            def synced(error: OSError | None) -> None:
                file.close()
                done(error)

            file.sync(synced)

        return wait_for(sync_and_close)


def checksum_at(batch: StoredBatch, offset: int) -> int:
    """Return a checksum of the message at `offset` that stays the same when compaction splits its batch.

    It is that of the message as a batch of one. A batch that cannot be unpacked stays whole, and gives its own.
    """
    header = read_header(batch.data)
    try:
        single = Batch(batch.data, header).single(offset - batch.base_offset)
    except NotInstalled, ProtocolError:
        return header.checksum
    return read_header(single).checksum


def _is_mostly_dead(run: KeyRun, first: int, gone: OffsetRangeSet) -> bool:
    """Whether most rows are certainly dead.

    The run is not read, so this assumes that every live offset has a row, although only keyed messages do.
    """
    start = max(run.start, first)
    live_offsets = run.stop - start - gone.count_between(start, run.stop)
    return 2 * live_offsets < run.rows


def _is_all_in(run: KeyRun, offsets: OffsetRangeSet) -> bool:
    return offsets.count_between(run.start, run.stop) == run.stop - run.start


def _without_offsets_below(first: int, rows: list[bytes]) -> list[bytes]:
    # A row's offset follows its hash and is big-endian, so it can be compared without unpacking it.
    lowest = first.to_bytes(ROW.size - _HASH_BYTES, "big")
    return [row for row in rows if row[_HASH_BYTES:] >= lowest]


def _without_offsets_in(edges: Sequence[int], rows: list[bytes]) -> list[bytes]:
    """Drop the rows whose offsets are in the ranges that `edges` lists as start, stop, start, stop, ...

    An offset is in a range if an odd number of edges is at or below it.
    """
    values = array("Q", b"".join(rows))
    values.byteswap()
    edges_passed = map(partial(bisect_right, edges), values[1::2])
    return [row for row, passed in zip(rows, edges_passed, strict=True) if not passed & 1]
