"""Remembers where the entries are that a read error has turned into a hole, and reads them again.

A *hole* is a range of lost entries, which repair fetches from the peers. After a read error the bytes may
still be intact, and may be the only copy. `log/host/repair/rereader.py` sets the pace of the attempts.

Rules:

1. Entries return only if they verify. Those that read and fail stay in the hole as corrupted.
2. A location is forgotten once its entry has left the hole. That index may hold another entry later,
   which the old bytes must not replace.
3. Nothing is written, so a full disk does not prevent it.
"""

from array import array
from bisect import bisect_left
from collections.abc import Callable, Iterator
from itertools import groupby
from typing import Final, NamedTuple

from raftq.base.ids import Index
from raftq.base.limits import KIB
from raftq.errors import Corrupted
from raftq.log.storage.index import PATCH, PatchRun
from raftq.log.storage.patch import Patch
from raftq.log.storage.patch_index import index_patch
from raftq.log.storage.reading import LogFiles, UnreadableEntry
from raftq.log.storage.replay import LogContents

_STEP_BYTES: Final = 256 * KIB
_STEP_ENTRIES: Final = 256
_GROWTH_ENTRIES_MAX: Final = 16_384
"""Recording more locations in one step would stall the node."""


class _UnreadableRun(NamedTuple):
    """Consecutive entries of one segment or patch, as they were indexed before the error."""

    entries: PatchRun
    patch_name: str | None
    resets: int
    """How often a snapshot had reset the log by then."""
    commit_index: Index


class UnreadableEntries:
    """The entries of one log that are in a hole only because they could not be read.

    `read_patch` reads and verifies a patch file. `verify` turns the invalid ones among some entries into a hole.
    """

    def __init__(
        self,
        contents: LogContents,
        files: LogFiles,
        *,
        read_patch: Callable[[str], Patch],
        verify: Callable[[Index, Index], None],
    ) -> None:
        self._contents = contents
        self._files = files
        self._read_patch = read_patch
        self._verify = verify
        self._runs: list[_UnreadableRun] = []
        self.commit_index: Callable[[], Index] = lambda: Index(0)
        """The log sets this."""
        self.error = ""
        """The latest read error."""

    @property
    def count(self) -> int:
        """The number of such entries."""
        self.forget_filled()
        return sum(len(run.entries.positions) for run in self._runs)

    def lose(self, first: Index, last: Index, error: str) -> None:
        """Turn the stored entries [first, last] into a hole, and remember their locations."""
        self.forget_filled()
        entries = self._contents.entries
        stored = [(at, entries.location(Index(at))) for at in range(first, last + 1)]
        located = [(Index(at), location) for at, location in stored if location is not None]
        assert len(located) == len(stored), "a run of unreadable entries ends before a hole"
        for file, grouped in groupby(located, lambda row: row[1].segment):
            rows = list(grouped)
            run = PatchRun(
                first_index=rows[0][0],
                file=file,
                terms=array("Q", [entries.term(index) or 0 for index, _ in rows]),
                positions=array("I", [location.position for _, location in rows]),
                lengths=array("I", [location.length for _, location in rows]),
            )
            name = self._files.patch_names.get(file)
            self._runs.append(_UnreadableRun(run, name, self._contents.resets, self.commit_index()))
        self._runs.sort(key=lambda run: run.entries.first_index)
        self._contents.lose(first, last)
        self.error = error

    def forget_filled(self) -> None:
        """Forget the entries that were fetched, compacted or discarded (rule 2)."""
        self._runs = [part for run in self._runs for part in self._still_lost(run)]

    def _still_lost(self, run: _UnreadableRun) -> Iterator[_UnreadableRun]:
        contents = self._contents
        first, last = run.entries.first_index, run.entries.last_index
        if run.resets != contents.resets:
            # The snapshot may be of another history, which has only the committed entries in common.
            last = min(last, run.commit_index)
        for hole in contents.entries.holes:
            low, high = max(first, hole.first), min(last, hole.last)
            if low > high:
                continue
            is_all = (low, high) == (run.entries.first_index, run.entries.last_index)
            part = run.entries if is_all else run.entries.cut(low, high)
            is_in_place = contents.entries.order(high) == (part.file, part.positions[-1])
            if part.file >= PATCH or is_in_place:
                yield run._replace(entries=part)

    # --- Reading again ------------------------------------------------------------------------

    def read_again(self) -> Iterator[int]:
        """Try each run once, and restore what can be read. It yields the number of entries after each step."""
        next_index = Index(0)
        while True:
            self.forget_filled()
            run = next((run for run in self._runs if run.entries.first_index >= next_index), None)
            if run is None:
                return
            if run.patch_name is None:
                restored = self._restore_from_segment(run.entries)
            else:
                restored = self._restore_from_patch(run, run.patch_name)
            next_index = Index(run.entries.first_index + (restored or len(run.entries.positions)))
            yield restored

    def _restore_from_segment(self, run: PatchRun) -> int:
        """Restore the first entries of a run, as far as they can be read, and return their number."""
        count = size = 0
        while count < min(len(run.positions), _STEP_ENTRIES) and size < _STEP_BYTES:
            if not self._is_readable(run.file, run.positions[count], run.lengths[count]):
                break
            size += run.lengths[count]
            count += 1
        if count:
            self._contents.entries.restore(run.first_index, run.lengths[:count])
            self.forget_filled()
            # The entry after them could not be verified without its predecessor either.
            self._verify(run.first_index, Index(run.first_index + count))
        return count

    def _is_readable(self, file: int, position: int, length: int) -> bool:
        try:
            self._files.read(file, position, position + length)
        except UnreadableEntry as error:
            self.error = str(error)
            return False
        except Corrupted:
            pass  # The file is gone or too short, which the verification records.
        return True

    def _restore_from_patch(self, run: _UnreadableRun, name: str) -> int:
        lost = run.entries
        try:
            patch = self._read_patch(name)
        except UnreadableEntry as error:
            self.error = str(error)
            return 0
        except Corrupted:
            self._runs.remove(run)
            return 0
        up_to_last = Patch(patch.previous_chain, patch.entries[: lost.last_index + 1 - patch.first])
        self._files.patch_names[lost.file] = name
        self._contents.add_patch(lost.file, index_patch(up_to_last, lost.first_index))
        self.forget_filled()
        return len(lost.positions)

    # --- Growing ------------------------------------------------------------------------------

    def include_following(self) -> None:
        """Add the unreadable entries that follow a run, as far as the end of their file.

        A peer's entries are accepted only if the entry after the hole vouches for them, so that
        one must be readable. The search bisects, because a failing read can take seconds.
        """
        self.forget_filled()
        for following in [Index(run.entries.last_index + 1) for run in self._runs]:
            self._include_from(following)

    def _include_from(self, first: Index) -> None:
        entries = self._contents.entries
        start = entries.location(first)
        if start is None or self._is_readable(*start):
            return
        stop = first + 1
        while stop - first < _GROWTH_ENTRIES_MAX:
            location = entries.location(Index(stop))
            if location is None or location.segment != start.segment:
                break
            stop += 1

        def is_readable(index: int) -> bool:
            location = entries.location(Index(index))
            assert location is not None
            return self._is_readable(*location)

        unreadable = bisect_left(range(first, stop), True, lo=1, key=is_readable)
        self.lose(first, Index(first + unreadable - 1), self.error)
