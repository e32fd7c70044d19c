"""The scrub: one incremental pass over a log's files, to find corruption early.

Segments are scanned one append (`unit.py`) at a time, as in a recovery without index files. Their indexes,
the files of repaired or compacted entries (`patch.py`) and the snapshots are verified too. Corrupted entries
are marked as lost, which starts a repair. A corrupted snapshot is no longer served, and a corrupted index is
rebuilt at the next start. What cannot be read is read again. Nothing is written or deleted.

Each step reads and hashes a bounded amount. `log/host/repair/scrubber.py` sets the pace.
"""

from collections.abc import Iterator
from contextlib import closing

from raftq.base.env import File
from raftq.base.limits import SCRUB_SLICE_BYTES
from raftq.errors import Corrupted
from raftq.log.storage import index_file
from raftq.log.storage.damage import LogDamage
from raftq.log.storage.patches import PatchStore
from raftq.log.storage.segment import SEGMENT_HEADER_BYTES, UnitScanner, index_name
from raftq.log.storage.unit import seed_of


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
    """Yield the bytes read in each step, and record any corruption in `log`."""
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
