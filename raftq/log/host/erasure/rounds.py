"""Decides when one replica's rounds of erasure begin, whether they count, and what their next step is.

A round removes from the disk the messages that were no longer needed before a log time, its *cutoff*.
`eraser.py` carries the decisions out; this module does no I/O.

Rules:

1. A round begins four times in each `--erase-within` period. A message that becomes erasable just after one
   has begun must wait for the next, which then has three quarters of the period for its work.
2. A round works only once the replica has applied all that its leader had at the cutoff. A lagging
   replica has not seen the deletion, and would report that nothing is left to erase.
3. A repair, a peer's snapshot or a partition's move into this group can bring back old messages that a peer
   has not erased yet. That invalidates the round in progress, and what earlier rounds have achieved.
"""

from collections.abc import Hashable, Sequence
from typing import Final, NamedTuple

from raftq.base.ids import Index, Micros, Term
from raftq.log.storage.erasure import DueFiles, StoredSegment
from raftq.log.storage.snapshots import KEPT

ROUNDS_PER_PERIOD: Final = 4
_SPARED_SEGMENTS: Final = 2
"""Compaction never deletes the newest two segments."""


class RoundStart(NamedTuple):
    """A leader's response to a replica that wants to begin a round."""

    cutoff: Micros
    last_index: Index
    """No later entry is older than the cutoff."""
    term: Term
    lead_us: int = 0
    """How far the cutoff was ahead of the wall clock."""


class ErasureRounds:
    """The schedule and the result of one replica's rounds. `now` is the monotonic clock."""

    def __init__(self, now: Micros) -> None:
        self.erased_before: Micros | None = None
        """The files hold no message that was erasable before this wall-clock time. None if unknown."""
        self.current: RoundStart | None = None
        self._began_at: Micros | None = None
        self._last_counted_began_at = now
        self._intake: Hashable = None

    def is_due(self, now: Micros, within_us: int) -> bool:
        if self.current is not None:
            return False
        return self._began_at is None or now - self._began_at >= within_us // ROUNDS_PER_PERIOD

    def begin(self, start: RoundStart, *, asked_at: Micros) -> None:
        self.current = start
        self._began_at = asked_at

    def has_caught_up(self, *, stored_index: Index, term: Term) -> bool:
        """Return whether rule 2 lets the round work. `stored_index` is both applied and written."""
        assert self.current is not None
        if stored_index >= self.current.last_index:
            return True
        if term != self.current.term:
            # The new leader may have discarded that entry, and an idle log would never get as far again.
            self.abandon()
        return False

    def finish(self, *, counts: bool) -> None:
        """End the round. It does not count if it had to leave some erasable messages."""
        assert self.current is not None
        assert self._began_at is not None
        if counts:
            # Users compare it with the time of a deletion, so remove the log's lead over the wall clock.
            self.erased_before = Micros(self.current.cutoff - self.current.lead_us)
            self._last_counted_began_at = self._began_at
        self.current = None

    def note_intake(self, intake: Hashable) -> None:
        """Start over if old messages may have arrived (rule 3), which any change of `intake` signals."""
        if intake != self._intake:
            self._intake = intake
            self.erased_before = None
            self.abandon()

    def lag_us(self, now: Micros) -> int:
        """The time since the last round that counted began, or else since the rounds were started."""
        return now - self._last_counted_began_at

    def abandon(self) -> None:
        """Give up any round in progress, and make the next one due at once."""
        self.current = None
        self._began_at = None


class LogState(NamedTuple):
    """What decides how far compaction can reach in a replica's log."""

    segments: Sequence[StoredSegment]
    active_segment: int
    base: Index
    """The entry before the first stored one."""
    snapshots: Sequence[Index]
    truncation_point: Index
    """The index up to which the group has agreed that its log may be deleted."""


class LogNeeds(NamedTuple):
    """What must happen before compaction deletes the log files that are due for erasure."""

    roll: bool = False
    snapshot: bool = False
    entry: bool = False
    """A replica starts a segment or a snapshot only with a new entry."""
    through: Index = Index(0)
    """The entry up to which the log must be deleted; 0 while that entry does not exist yet."""
    truncation: bool = False


def log_needs(due: DueFiles, log: LogState) -> LogNeeds:
    """Return the next step toward deleting the due files. If that needs nothing, compaction is at work."""
    newer = [segment for segment in log.segments if segment.sequence > due.segment]
    lacks_segments = len(newer) < _SPARED_SEGMENTS
    is_active_unused = log.active_segment > due.segment and all(
        segment.sequence != log.active_segment for segment in newer
    )
    roll = lacks_segments and not is_active_unused
    # Files are deleted only when the base moves, so it must move even if it is past them already.
    # And compaction deletes no segment unless the entry after the new base is in a newer one.
    lowest = max(due.patched_through, log.base + 1)
    first_kept = next((segment for segment in newer if segment.last > lowest), None)
    if first_kept is None:
        return LogNeeds(roll=roll, snapshot=True, entry=True)
    through = Index(max(first_kept.first - 1, lowest))
    # Another replica may have asked for more, and an ordinary truncation is carried out only as a whole.
    needed_bound = max(through, log.truncation_point)
    lacks_snapshots = sum(index >= needed_bound for index in log.snapshots) < KEPT
    # The truncation waits for the segments, or the base would move without deleting anything.
    return LogNeeds(
        roll=roll,
        snapshot=lacks_snapshots,
        entry=lacks_segments or lacks_snapshots,
        through=through,
        truncation=not lacks_segments and log.truncation_point < through,
    )
