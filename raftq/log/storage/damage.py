"""Records the corruption found in one log, and gives the scrub access to the log's files.

Reads and the daily scrub report here what fails to verify. The entries become a *hole*, a range of lost entries,
and the listener starts a repair from the peers.

Rule 1. Only an entry that fails its own hash chain check becomes a hole. An entry that follows from its
        predecessor is kept, even if the write around it is corrupted.
Rule 2. Each reason is recorded once, and stays after the repair. Of very many, the first and the
        latest are kept.
Rule 3. Entries that cannot be read become a hole too, but are read again (`unreadable.py`).
"""

from collections.abc import Callable, Iterator
from contextlib import closing
from typing import Final

from raftq.base.env import Disk, File
from raftq.base.ids import Index
from raftq.errors import Corrupted
from raftq.log.storage import patch as patch_format
from raftq.log.storage.reading import LogFiles, UnreadableEntry, is_read_error
from raftq.log.storage.recovery import RecoveredLog
from raftq.log.storage.segment import segment_name
from raftq.log.storage.unreadable import UnreadableEntries

REASONS_MAX: Final = 100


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
