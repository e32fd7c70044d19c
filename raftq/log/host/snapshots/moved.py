"""Frees the space of batches that a partition leaves behind when it changes groups, also in an idle log.

Compaction skips the newest two segments and everything after the second newest snapshot. Only new
entries move those limits, so a group whose only busy partition has left would keep its batches for ever.

So if a move leaves at least a full segment there that audits no longer need, the replica runs a fixed
number of rounds: compaction passes, a few seconds apart, that each ask for an early snapshot and a
new segment. Both need a new entry. The leader supplies one in every round, even once its own space is
free, because its followers may be a few rounds behind.
"""

from collections.abc import Iterator, Sequence
from typing import Final

from raftq.base.ids import Index, Micros, Offset, PartitionNumber, QueueId
from raftq.log.host.snapshots.reclaim import SpaceReclaimer
from raftq.log.host.tuning import Tuning
from raftq.log.host.view import ReplicaView
from raftq.log.machine import Moving, PartitionArrival
from raftq.log.storage.compaction import DeadRangeFinder

_ROUNDS: Final = 8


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
