"""Log time: the only clock a replicated state machine sees. The leader stamps it on each entry.

Log time follows the *quorum time*, the latest time that a quorum of all voters' clocks has passed, so
one wrong clock has no effect. When the quorum time falls behind the log, log time keeps advancing
with the monotonic clock, slightly slower, until the two meet (`LogClock`).

A voter's clock is kept as an offset from this replica's monotonic clock, so it keeps running while
the voter is silent. A voter that has never responded counts as time 0.

A response that waited for a sync carries a wall time that may be too old, so it can only raise the
offset. Heartbeat responses do not wait and can also lower it, which tracks a clock that was set back.
Changes below 1 ms are ignored: reading two clocks and sending the result takes a varying time.
"""

from typing import Final

from raftq.base.ids import Micros, ReplicaId
from raftq.base.limits import LOG_TIME_SLEW, SECOND
from raftq.log.raft.membership import Membership

PRECISION_US: Final = 1_000

SMALL_LEAD_US: Final = 1 * SECOND
"""While log time is at most this far ahead, as after a leap second or a late reply, it runs at half speed."""


class VoterClocks:
    """Every voter's wall clock as an offset from this replica's monotonic clock."""

    __slots__ = ("_membership", "_offset", "_offsets")

    def __init__(self) -> None:
        self._offsets: dict[ReplicaId, int] = {}
        self._membership: Membership | None = None
        """The membership that `_offset` was computed for; None if a clock has changed since."""
        self._offset: int | None = None

    def observe(self, replica: ReplicaId, offset: int) -> None:
        """Record the offset from a message that was sent without delay."""
        known = self._offsets.get(replica)
        if known is None or abs(offset - known) >= PRECISION_US:
            self._offsets[replica] = offset
            self._membership = None

    def observe_delayed(self, replica: ReplicaId, offset: int) -> None:
        """Record the offset from a message that may have waited for a sync."""
        known = self._offsets.get(replica)
        if known is None or offset >= known + PRECISION_US:
            self._offsets[replica] = offset
            self._membership = None

    def passed(self, membership: Membership, now: Micros) -> Micros:
        """The highest time that a quorum of all voters' clocks has passed, 0 if there is none."""
        if self._membership is not membership:
            self._membership = membership
            for replica in list(filter(membership.has_removed, self._offsets)):
                del self._offsets[replica]
            self._offset = self._quorum_offset(membership)
        return Micros(0) if self._offset is None else Micros(now + self._offset)

    def _quorum_offset(self, membership: Membership) -> int | None:
        """The highest offset that a quorum of voters has; None if too few have responded."""
        # Offsets may be negative, and an absent voter counts as 0: so they are counted from the
        # lowest one, which gets 1.
        lowest = min(self._offsets.values(), default=0)
        ranks = {voter: offset - lowest + 1 for voter, offset in self._offsets.items()}
        highest = membership.committed(ranks)
        return highest - 1 + lowest if highest else None


class LogClock:
    """Log time as of a reading of the monotonic clock. A follower keeps it for when it leads."""

    __slots__ = ("_at", "_time")

    def __init__(self, log_time: Micros, now: Micros) -> None:
        self.set(log_time, now)

    def set(self, log_time: Micros, now: Micros) -> None:
        """Continue from the time of an entry or snapshot that was just received."""
        self._time: int = log_time
        self._at = now

    def read(self, now: Micros, *, quorum_time: Micros, last: Micros) -> Micros:
        """The present log time; `last` is that of the last entry."""
        at = self._at
        # Each reading is rounded, not their difference, so that frequent calls lose nothing.
        time = self._time + now - at - (now // LOG_TIME_SLEW - at // LOG_TIME_SLEW)
        if time - quorum_time <= SMALL_LEAD_US:
            time = self._time + now // 2 - at // 2
        self._time, self._at = max(time, quorum_time, last), now
        return Micros(self._time)
