"""Frees disk space that compaction cannot reach because the log has stopped growing.

Compaction skips the newest two segments and everything after the second newest snapshot. A full disk
refuses the publishes that would move those limits. So a replica that is short of space and finds
settled messages there takes snapshots and starts segments early. Both need new entries, which the
leader supplies, for itself and for its followers, as ticks: commands that only advance the log time.
"""

from collections.abc import Callable, Iterator
from typing import Final

from raftq.base.env import Clock
from raftq.base.ids import Index, Micros
from raftq.base.limits import SECOND
from raftq.log.host.proposals.acks import Propose
from raftq.log.host.tuning import Tuning
from raftq.log.host.view import ReplicaView
from raftq.log.machine import Retaining
from raftq.log.storage.compaction import BlockedBytes, DeadRangeFinder

FULL_INTERVAL_US: Final = 1 * SECOND
"""The interval between compaction passes while the disk is full, and publishes are refused."""
LOW_INTERVAL_US: Final = 5 * SECOND
"""The interval while it is only short of space (`log.is_pressed`)."""

IDLE_TICKS_MAX: Final = 8
"""Ticks use space too: after this many in an idle log, one per retention interval is proposed."""


class SpaceReclaimer:
    """Lets one replica's compaction reach the end of the log when the disk is short of space."""

    def __init__(
        self, group: ReplicaView, clock: Clock, tuning: Tuning, *, propose: Propose, snapshot_soon: Callable[[], None]
    ) -> None:
        self._group = group
        self._clock = clock
        self._tuning = tuning
        self._propose = propose
        self._snapshot_soon = snapshot_soon
        self._next_check = Micros(0)
        self._is_proposing = False
        self._idle_ticks = 0
        """The ticks in a row between which no other entry was applied."""
        self._tick_index = Index(0)
        """The applied index when the last tick ended."""
        self._tick_time = Micros(0)

    @property
    def interval(self) -> int:
        """Microseconds between compaction passes while the disk is short of space."""
        return FULL_INTERVAL_US if self._group.log.is_full else LOW_INTERVAL_US

    def unblock(self, find_dead: DeadRangeFinder, now: Micros) -> Iterator[int]:
        """Look for unneeded bodies beyond compaction's reach, as steps of the pass that began at `now`."""
        log = self._group.log
        if not log.is_pressed or now < self._next_check:
            return
        self._next_check = Micros(now + self.interval)
        blocked = yield from log.compaction.find_blocked(find_dead)
        if self.lift(blocked):
            self.advance_log()

    def lift(self, blocked: BlockedBytes) -> bool:
        """Request the snapshot and segment that compaction waits for. Return False if that does not pay."""
        if blocked.dead_bytes < self._tuning.sizes.segment_bytes_first:
            return False  # A new segment would take more space than it frees.
        if blocked.needs_snapshot:
            self._snapshot_soon()
        if blocked.needs_roll:
            self._group.log.roll_soon()
        return True

    def advance_log(self) -> None:
        """On a leader, append an entry at which replicas can snapshot and start a segment."""
        group = self._group
        now = self._clock.monotonic()
        if not group.leading or self._is_proposing or not isinstance(group.machine, Retaining):
            return
        if group.applied_index != self._tick_index:
            self._idle_ticks = 0
        is_overdue = now - self._tick_time >= self._tuning.retention_us
        if self._idle_ticks < IDLE_TICKS_MAX or is_overdue:
            self._idle_ticks += 1
            self._is_proposing = True
            self._tick_time = now
            self._propose(group.machine.tick_command(), self._ticked)

    def _ticked(self, _reply: object, _position: object) -> None:
        self._is_proposing = False
        self._tick_index = self._group.applied_index
