"""One partition's index: adjacent runs, and then a *tail* of rows in memory.

Rules:
1. It is derived from committed batches, and holds offsets, not places in files. So repair, packing and
   releases do not affect it, and any part can be dropped and built again.
2. Runs are merged four into one, so their number is logarithmic. One that is mostly dead is rewritten.
"""

from array import array
from collections.abc import Generator, Iterable, Iterator
from contextlib import closing
from itertools import compress
from typing import Final, Protocol

from raftq.batch import column, read_header
from raftq.limits import MIB
from raftq.storage.kept.format import Key
from raftq.storage.keys.runs import PAGE_BYTES, PAGE_ROWS, ROW, Run, RunFiles
from raftq.storage.reading import StoredBatch
from raftq.storage.small_file import TEMPORARY

TAIL_ROWS = 8_192
_TAIL_BYTES: Final = 16 * MIB
"""Of batches. The two bound what is read again after a restart."""
_FAN_IN: Final = 4
_FAN_IN_MAX: Final = 16
_UNSYNCED_PAGES: Final = 1_024
"""A larger merge is synced as it grows: it is slow to build again, and one long sync would delay the log."""


class Ranges(Protocol):
    """A set of offsets."""

    def count(self) -> int: ...

    def count_below(self, stop: int) -> int: ...

    def overlaps(self, start: int, stop: int) -> bool: ...


class KeyIndex:
    """Finds the offsets of a key hash below `end`. Reads and merges raise DamagedRun or OSError."""

    def __init__(self, files: RunFiles, key: Key, stored: Iterable[Run]) -> None:
        """A crash may have left gaps, or the sources of a merge, among the `stored` runs."""
        self._files, self.key = files, key
        self.runs: list[Run] = []
        for run in sorted(stored, key=lambda each: (each.start, -each.stop)):
            if not self.runs or run.start == self.runs[-1].stop:
                self.runs.append(run)
            else:
                files.remove(run)
        self._merging: Generator[bool, None, None] | None = None
        self._merging_from: Run | None = None
        self._checked = 0, 0
        """The first offset, and the number of gone ones, when no run was mostly dead."""
        self._begin_tail(self.runs[-1].stop if self.runs else 0)

    def _begin_tail(self, offset: int) -> None:
        self._tail_start = self.end = offset
        self._hashes, self._offsets, self._tail_bytes = bytearray(), array("Q"), 0

    def retain_from(self, first: int) -> None:
        """Drop the runs below `first`. If it has fallen below them, start over."""
        if first < (self.runs[0].start if self.runs else self._tail_start) or first > self.end:
            self.drop_from(0)
            self._begin_tail(first)
        while self.runs and self.runs[0].stop <= first:
            if self.runs[0] == self._merging_from:
                self.cancel_merge()
            self._files.remove(self.runs.pop(0))

    def drop_from(self, offset: int) -> None:
        """Drop the run with this offset and everything after it."""
        self.cancel_merge()
        while self.runs and self.runs[-1].stop > offset:
            self._begin_tail(self.runs[-1].start)
            self._files.remove(self.runs.pop())

    def add(self, batch: StoredBatch) -> bool:
        """Index the next batch until the tail is full. Returns whether it was, and became a run."""
        header, base = read_header(batch.data), batch.base_offset
        start, self.end = max(self.end, base), base + batch.count
        if hashes := column(batch.data, header, "key_hash"):
            self.end = min(self.end, start + TAIL_ROWS - len(self._offsets))
            self._hashes += hashes[start - base : self.end - base]
            self._offsets.extend(range(start, self.end))
        self._tail_bytes += len(batch.data)
        if len(self._offsets) < TAIL_ROWS and self._tail_bytes < _TAIL_BYTES:
            return False
        tail = array("Q", self._hashes)
        rows = sorted(compress(map(ROW.pack, tail, self._offsets), tail))
        self.runs.append(Run(*self.key, self._tail_start, self.end, header.checksum, len(rows)))
        self._files.write(self.runs[-1], rows)
        self._begin_tail(self.end)
        return True

    def offsets(self, key_hash: int, start: int, stop: int, *, reverse: bool) -> Iterator[int]:
        """Those of the hash in [start, stop). Do not change the index while iterating."""
        parts = [
            self._files.offsets(run, key_hash, start, stop, reverse=reverse)
            for run in self.runs
            if run.start < stop and start < run.stop
        ]
        if stop > self._tail_start:
            parts.append(at for at in self._in_tail(key_hash, reverse) if start <= at < stop)
        for part in reversed(parts) if reverse else parts:
            yield from part

    def _in_tail(self, key_hash: int, reverse: bool) -> Iterator[int]:
        hashes, wanted = self._hashes, key_hash.to_bytes(8, "little")
        at = hashes.rfind(wanted) if reverse else hashes.find(wanted)
        while at >= 0:
            if not at % 8:
                yield self._offsets[at // 8]
            at = hashes.rfind(wanted, 0, at + 7) if reverse else hashes.find(wanted, at + 1)

    def merge_step(self, first: int, gone: Ranges, reserve_bytes: int) -> bool:
        """Returns whether there was work. A merge drops rows below `first` or `gone`, and leaves the reserve free."""
        if self._merging is None:
            runs = self._due(first, gone)
            size = PAGE_BYTES * sum([each.pages for each in runs])
            if not runs or self._files.disk.free_bytes() < size + reserve_bytes:
                return False
            self._merging, self._merging_from = self._merge(runs, first, gone), runs[0]
        if not next(self._merging, False):
            self.cancel_merge()
        return True

    def cancel_merge(self) -> None:
        if self._merging is not None:
            self._merging.close()
        self._merging = self._merging_from = None

    def _due(self, first: int, gone: Ranges) -> list[Run]:
        for run in self.runs if self._checked != (first, gone.count()) else ():
            start = max(run.start, first)
            live = run.stop - start - (gone.count_below(run.stop) - gone.count_below(start))
            if 2 * live < run.rows:
                return [run]
        self._checked = first, gone.count()
        sizes = [max(each.rows, TAIL_ROWS) for each in self.runs]
        for at, size in enumerate(sizes):
            if _FAN_IN * size <= sum(sizes[at : at + _FAN_IN_MAX]):
                return self.runs[at : at + _FAN_IN_MAX]
        return []

    def _merge(self, runs: list[Run], first: int, gone: Ranges) -> Generator[bool, None, None]:
        files = self._files
        draft = runs[-1]._replace(start=max(runs[0].start, first), rows=0)
        path = files.path(draft) + TEMPORARY
        try:
            files.disk.open(path, create=True).close()
            steps = files.merged(runs)
            if first > runs[0].start:
                lowest = first.to_bytes(8, "big")
                steps = ([row for row in some if row[8:] >= lowest] for some in steps)
            if gone.overlaps(draft.start, draft.stop):
                steps = (_without(gone, some) for some in steps)
            merged = draft._replace(rows=(yield from self._write(path, draft, steps)))
            files.disk.rename(path, files.path(merged))
        finally:
            files.remove(draft, TEMPORARY)
        at = self.runs.index(runs[0])
        self.runs[at : at + len(runs)] = [merged]
        for run in runs:
            if run != merged:
                files.remove(run)

    def _write(
        self, path: str, run: Run, steps: Iterator[list[bytes]]
    ) -> Generator[bool, None, int]:
        """Returns the number of rows."""
        rows, written, synced, is_last = list[bytes](), 0, 0, False
        while not is_last:
            some, page = next(steps, None), written // PAGE_ROWS
            is_last = some is None
            rows += some or ()
            if count := len(rows) if is_last else len(rows) - len(rows) % PAGE_ROWS:
                with closing(self._files.disk.open(path)) as file:
                    file.write(page * PAGE_BYTES, (run.encode(rows[:count], page),))
                rows, written = rows[count:], written + count
            if page >= synced + _UNSYNCED_PAGES or (is_last and synced):
                synced = page
                yield from self._sync(path)
            yield True
        return written

    def _sync(self, path: str) -> Iterator[bool]:
        file, outcome = self._files.disk.open(path), list[OSError | None]()

        def synced(error: OSError | None) -> None:
            file.close()
            outcome.append(error)

        file.sync(synced)
        while not outcome:
            yield True
        if error := outcome[0]:
            raise error


def _without(gone: Ranges, rows: list[bytes]) -> list[bytes]:
    offsets = [offset for _, offset in map(ROW.unpack, rows)]
    return list(compress(rows, [not gone.overlaps(each, each + 1) for each in offsets]))
