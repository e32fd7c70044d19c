"""Finds and records the corruption in one log.

Reads and the daily scrub report here what fails to verify. The entries become a *hole*, a range of lost entries,
and the listener starts a repair from the peers. The `scrub` is one incremental pass over the log's files, to find
corruption early.

Rule 1. Only an entry that fails its own hash chain check becomes a hole. An entry that follows from its
        predecessor is kept, even if the write around it is corrupted.
Rule 2. Each reason is recorded once, and stays after the repair. Of very many, the first and the
        latest are kept.
Rule 3. Entries that cannot be read become a hole too, but are read again (`UnreadableEntries`).
"""

from array import array
from bisect import bisect_left
from collections.abc import Callable, Iterator
from contextlib import closing
from itertools import groupby
from typing import Final, NamedTuple

from raftq.base.env import Disk, File
from raftq.base.ids import Index
from raftq.base.limits import KIB, SCRUB_SLICE_BYTES
from raftq.errors import Corrupted
from raftq.log.storage import index_file
from raftq.log.storage import patch as patch_format
from raftq.log.storage.entry_index import PATCH, PatchRun
from raftq.log.storage.file_reads import LogFiles, UnreadableEntry, is_read_error
from raftq.log.storage.index_file import index_patch
from raftq.log.storage.patch import Patch
from raftq.log.storage.patch_store import PatchStore
from raftq.log.storage.recovery import RecoveredLog
from raftq.log.storage.replay import LogContents
from raftq.log.storage.segment import SEGMENT_HEADER_BYTES, UnitScanner, index_name, seed_of, segment_name

_STEP_BYTES: Final = 256 * KIB
_STEP_ENTRIES: Final = 256
_GROWTH_ENTRIES_MAX: Final = 16_384
"""Recording more locations in one step would stall the node."""

REASONS_MAX: Final = 100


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

    A *hole* is a range of lost entries, which repair fetches from the peers. After a read error the bytes may
    still be intact, and may be the only copy. `log/host/repair/coordinator.py` sets the pace of the attempts.

    Rules:

    1. Entries return only if they verify. Those that read and fail stay in the hole as corrupted.
    2. A location is forgotten once its entry has left the hole. That index may hold another entry later,
       which the old bytes must not replace.
    3. Nothing is written, so a full disk does not prevent it.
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


def _ignore() -> None:
    """The default listener."""


class UnrecordedDamageError(Exception):
    """The entries `first` to `last` are corrupted, and have not been turned into a hole."""

    def __init__(self, first: Index, last: Index, reason: str) -> None:
        super().__init__(reason)
        self.first, self.last = first, last


class LogDamage:
    """The corruption found in one log since it was opened."""

    def __init__(self, disk: Disk, directory: str, recovered: RecoveredLog, files: LogFiles) -> None:
        self.reasons: tuple[str, ...] = recovered.damage
        self.listener: Callable[[], None] = _ignore
        self.incarnation = recovered.appender.incarnation
        self._disk = disk
        self._directory = directory
        self._contents = recovered.contents
        self._snapshots = recovered.snapshots
        self._files = files
        self.unreadable = UnreadableEntries(recovered.contents, files, read_patch=self._read_patch, verify=self._verify)

    def suspect(self, start: Index, stop: Index, reason: str) -> bool:
        """Turn the first run of invalid entries in [start, stop) into a hole; False if none."""
        found = self._files.unsound_around(start, stop)
        if found is None:
            return False
        if found.read_error is not None:
            self.lose_unreadable(found.first, found.last, found.read_error)
            return True
        self.unreadable.forget_filled()  # Or entries that were repaired would count as unreadable again.
        self._contents.lose(found.first, found.last)
        self.note(f"entries {found.first} to {found.last}: {reason}")
        return True

    def lose_unreadable(self, first: Index, last: Index, error: str) -> None:
        """Turn stored entries into a hole until they can be read again or are repaired."""
        self.unreadable.lose(first, last, error)
        self.note(f"entries {first} to {last}: {error}")

    def _verify(self, first: Index, last: Index) -> None:
        """Turn all invalid entries among these into holes."""
        while self.suspect(first, Index(last + 1), "they do not verify after a read error"):
            continue

    def _read_patch(self, name: str) -> patch_format.Patch:
        """Read and verify a patch file. Raises: Corrupted, which is an UnreadableEntry after a read error."""
        try:
            with closing(self._disk.open(f"{self._directory}/{name}")) as file:
                return patch_format.read(file, incarnation=self.incarnation)
        except (Corrupted, OSError) as error:
            kind = UnreadableEntry if is_read_error(error) else Corrupted
            raise kind(str(error)) from error

    def suspect_bytes(self, segment: int, start: int, stop: int, reason: str) -> None:
        """Turn the invalid entries in a corrupted byte range of a segment into holes."""
        found = self._contents.entries.indexes_in(segment, start, stop)
        if found is None:
            return
        if not self.suspect(found[0], Index(found[1] + 1), reason):
            self.note_harmless(f"segment {segment} at {start}: {reason}; no entry is lost")
        # The range may hold several invalid runs, with valid entries between them.
        while self.suspect(found[0], Index(found[1] + 1), reason):
            continue

    def note_harmless(self, reason: str) -> None:
        """Record a problem with a file that loses no entry."""
        if reason not in self.reasons:
            reasons = [*self.reasons, reason]
            del reasons[REASONS_MAX // 2 : -REASONS_MAX // 2]
            self.reasons = tuple(reasons)

    def segments(self) -> list[tuple[int, int]]:
        """Each segment that holds entries, with the position where its last entry ends."""
        entries, gone = self._contents.entries, self._contents.gone
        stored = [segment for _, segment in entries.runs() if segment not in gone]
        return [(segment, entries.end_in(segment)) for segment in stored]

    def open_segment(self, segment: int) -> File:
        """Open a segment, which the caller must close. Raises: OSError."""
        return self._disk.open(f"{self._directory}/{segment_name(segment)}")

    def segment_file(self, segment: int) -> File | None:
        """Like `open_segment`, but None if that fails."""
        try:
            return self.open_segment(segment)
        except OSError:
            return None

    def read_file(self, name: str) -> bytes | None:
        """Read a whole file; None if it is missing or unreadable."""
        try:
            with closing(self._disk.open(f"{self._directory}/{name}")) as file:
                return file.read(0, file.size())
        except OSError:
            return None

    def check_snapshots(self) -> Iterator[int]:
        """Verify the snapshots, yielding after each slice. Invalid ones are no longer served."""
        yield from self._snapshots.check()
        self.note_snapshot_problems()

    def note_snapshot_problems(self) -> None:
        for problem in self._snapshots.problems:
            self.note_harmless(problem)
        self._snapshots.problems.clear()

    def note(self, reason: str) -> None:
        """Record a problem, and notify the listener, which starts a repair."""
        self.note_harmless(reason)
        self.listener()


class _ReadFailedError(Exception):
    """Reading the bytes before `stop` has failed. It is no OSError, which the scanner would take for zeros."""

    def __init__(self, stop: int) -> None:
        super().__init__()
        self.stop = stop


class _StrictFile:
    """A segment whose first read error ends a scan."""

    def __init__(self, file: File) -> None:
        self._file = file

    def size(self) -> int:
        return self._file.size()

    def read(self, position: int, length: int) -> bytes:
        try:
            return self._file.read(position, length)
        except OSError as error:
            raise _ReadFailedError(position + length) from error


def scrub(log: LogDamage, patches: PatchStore) -> Iterator[int]:
    """Yield the bytes read in each step, and record any corruption in `log`.

    Segments are scanned one append (`segment.py`) at a time, as in a recovery without index files. Their indexes,
    the files of repaired or compacted entries (`patch.py`) and the snapshots are verified too. Corrupted entries
    are marked as lost, which starts a repair. A corrupted snapshot is no longer served, and a corrupted index is
    rebuilt at the next start. What cannot be read is read again. Nothing is written or deleted.

    Each step reads and hashes a bounded amount. `log/host/repair/coordinator.py` sets the pace.
    """
    for segment, end in log.segments():
        yield from _SegmentScrub(log, segment, end).steps()
    for part in patches.in_use():
        try:
            yield patches.check(part)
        except (Corrupted, OSError) as error:
            if part in patches.in_use():
                log.lose_unreadable(part.first, part.last, str(error))
            yield 0
    yield from log.check_snapshots()


class _SegmentScrub:
    """Verifies one segment up to the position `end`."""

    def __init__(self, log: LogDamage, segment: int, end: int) -> None:
        self._log = log
        self._segment = segment
        self._end = end
        self._checked_to = SEGMENT_HEADER_BYTES
        self._is_at_unit = True
        """False after a read error, from which the scan goes on in the middle of a unit."""

    def steps(self) -> Iterator[int]:
        while self._checked_to < self._end:
            try:
                with closing(self._log.open_segment(self._segment)) as file:
                    yield from self._scan(file)
            except FileNotFoundError:
                self._log.suspect_bytes(self._segment, 0, 1 << 62, "the segment cannot be opened")
                return
            except (_ReadFailedError, OSError) as error:
                # Only one slice is given up in a step, because the error may pass before the next.
                stop = self._checked_to + SCRUB_SLICE_BYTES
                if isinstance(error, _ReadFailedError):
                    stop = error.stop
                self._suspect_up_to(stop, "a read has failed")
                self._is_at_unit = False
                yield SCRUB_SLICE_BYTES
        _check_index(self._log, self._segment)

    def _scan(self, file: File) -> Iterator[int]:
        seen = 0
        for found in UnitScanner(
            _StrictFile(file),
            seed_of(self._log.incarnation, self._segment),
            start=self._checked_to,
            stop=self._end,
            partial=True,
            read_bytes=SCRUB_SLICE_BYTES,
        ):
            header = found.header
            self._skip_to(header.position)
            self._is_at_unit = True
            if found.body is None:
                self._suspect_up_to(header.end, "the unit does not verify")
            self._checked_to = header.end
            seen += len(found.body or b"")
            if seen >= SCRUB_SLICE_BYTES:
                yield seen
                seen = 0
        self._skip_to(self._end)
        yield seen

    def _skip_to(self, position: int) -> None:
        """Verify the entries in the bytes before `position`, in which the scan has found no unit."""
        if position > self._checked_to:
            reason = "a unit header is invalid" if self._is_at_unit else "a read has failed"
            self._suspect_up_to(position, reason)

    def _suspect_up_to(self, stop: int, reason: str) -> None:
        self._log.suspect_bytes(self._segment, self._checked_to, stop, reason)
        self._checked_to = stop


def _check_index(log: LogDamage, segment: int) -> None:
    data = log.read_file(index_name(segment))
    if not data:
        return
    try:
        index_file.decode(data, sequence=segment, incarnation=log.incarnation)
    except Corrupted as error:
        log.note_harmless(f"{error}; it is rebuilt at the next start")
