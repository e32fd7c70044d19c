"""Frees disk space that compaction cannot reach because the log has stopped growing.

Compaction skips the newest two segments and everything after the second newest snapshot. A full disk
refuses the publishes that would move those limits. So a replica that is short of space and finds
settled messages there takes snapshots and starts segments early. Both need new entries, which the
leader supplies, for itself and for its followers, as ticks: commands that only advance the log time.

Likewise a group whose only busy partition has left would keep its batches for ever. So if a move leaves at least a full
segment there that audits no longer need, `MovedPartitionCleanup` runs a fixed number of rounds: compaction passes, a
few seconds apart, that each ask for an early snapshot and a new segment. The leader supplies an entry in every round,
even once its own space is free, because its followers may be a few rounds behind.
"""

from collections.abc import Callable, Iterator, Sequence
from typing import Final

from raftq.base.env import Clock
from raftq.base.ids import Index, Micros, Offset, PartitionNumber, QueueId
from raftq.base.limits import SECOND
from raftq.log.host.proposals import Propose
from raftq.log.host.tuning import Tuning
from raftq.log.host.view import ReplicaView
from raftq.log.machine import Moving, PartitionArrival, Retaining
from raftq.log.storage.compaction import BlockedBytes, DeadRangeFinder

FULL_INTERVAL_US: Final = 1 * SECOND
"""The interval between compaction passes while the disk is full, and publishes are refused."""
LOW_INTERVAL_US: Final = 5 * SECOND
"""The interval while it is only short of space (`log.is_pressed`)."""

IDLE_TICKS_MAX: Final = 8
"""Ticks use space too: after this many in an idle log, one per retention interval is proposed."""

_ROUNDS: Final = 8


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


class MovedPartitionCleanup:
    """Frees the batches of one replica's partitions that have moved away, or have moved in again."""

    def __init__(self, group: ReplicaView, tuning: Tuning, reclaimer: SpaceReclaimer) -> None:
        self._group = group
        self._sizes = tuning.sizes
        self._reclaimer = reclaimer
        self._machine = group.machine if isinstance(group.machine, Moving) else None
        self.moved: tuple[PartitionArrival, ...] = ()
        self._moved_at = Index(0)
        """The applied index at which `moved` last changed."""
        self._rounds_left = 0
        self._next_round = Micros(0)
        self._looked_too_early = False
        """The last pass may have missed batches: a follower can apply entries before it has written them."""

    @property
    def wants_pass_soon(self) -> bool:
        """Whether to compact sooner than usual, while the leader still supplies entries."""
        return self._rounds_left > 0 or self._looked_too_early

    def refresh(self) -> bool:
        """Return whether a partition has moved since the last call.

        A partition's placement number (`arrival`) rises whenever it moves into a group. The log is told the
        current numbers, so that it can drop the batches of earlier placements.
        """
        before = self.moved
        self.moved = () if self._machine is None else self._machine.moved()
        for move in self.moved:
            self._group.log.compaction.supersede(move.queue, move.partition, move.arrival)
        has_changed = self.moved != before
        if has_changed:
            self._moved_at = self._group.applied_index
        return has_changed

    def unblock(self, find_dead: DeadRangeFinder, now: Micros) -> Iterator[int]:
        """Run a round if one is due, as steps of the compaction pass that began at `now`."""
        is_due = now >= self._next_round if self._rounds_left else bool(self.moved)
        if not is_due:
            self._looked_too_early = False
            return
        self._looked_too_early = self._group.raft.durable_index < self._moved_at
        departed = {(move.queue, move.partition) for move in self.moved if move.has_left}

        def find_left_behind(
            queue: QueueId, partition: PartitionNumber, start: Offset, stop: Offset, last_entry: Index, /
        ) -> Sequence[tuple[int, int]]:
            if (queue, partition) not in departed:
                return []
            return find_dead(queue, partition, start, stop, last_entry)

        blocked = yield from self._group.log.compaction.find_blocked(find_left_behind)
        if not self._rounds_left and blocked.dead_bytes >= self._sizes.segment_bytes_max:
            self._rounds_left = _ROUNDS
        if self._rounds_left:
            self._rounds_left -= 1
            self._next_round = Micros(now + self._reclaimer.interval)
            self._reclaimer.lift(blocked)
            self._reclaimer.advance_log()
