"""Writes, searches and merges the sorted runs (immutable files) of the index from key hashes to offsets.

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

import re
from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import closing, suppress
from itertools import compress, islice
from struct import Struct, unpack
from typing import Final, NamedTuple

from xxhash import xxh3_64_digest, xxh3_64_intdigest

from raftq.base.env import Clock, Disk, File
from raftq.base.ids import Micros, PartitionNumber, QueueId
from raftq.base.limits import READ_RETRY_US, SECOND
from raftq.log.storage.kept.format import PlacementKey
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


class KeyRun(NamedTuple):
    """Identifies a run, which has a row for every retained, keyed message in offsets [start, stop)."""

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
        """Store a new run without syncing it (rule 4). If the write fails, the run stays in memory."""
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
