"""Frees the space of batches that partition moves have left behind, also in an idle log.

Compaction skips the newest segments and everything after the older snapshot. A group whose only
busy partition has left would keep those for ever. So if a move leaves more than a full segment
there that audits no longer need, each replica takes snapshots and starts segments early, for a fixed number of passes. The
leader supplies an entry in each of them, because its followers may be a few passes behind.
"""

from collections.abc import Iterator, Sequence
from typing import Final

from raftq.host.snapshots.reclaim import SpaceReclaimer
from raftq.host.tuning import Tuning
from raftq.host.view import ReplicaView
from raftq.ids import Index, Micros, Offset, Partition, QueueId
from raftq.machine import Moved, Moving
from raftq.storage.compaction import DeadRangeFinder

_ROUNDS: Final = 8


class Leftovers:
    """Tracks one replica's partitions that have left, or have arrived again."""

    def __init__(self, group: ReplicaView, tuning: Tuning, reclaimer: SpaceReclaimer) -> None:
        self._group = group
        self._sizes = tuning.sizes
        self._reclaimer = reclaimer
        self._machine = group.machine if isinstance(group.machine, Moving) else None
        self._next_round = Micros(0)
        self.moved: tuple[Moved, ...] = ()
        self.rounds = 0
        """The passes that are still to follow at short intervals."""
        self._moved_at = Index(0)
        self.is_early = False
        """The last pass may have missed batches: a follower can apply entries before it has written them."""

    def refresh(self) -> bool:
        """Tell the log which arrivals are current. Returns whether anything has moved meanwhile."""
        before, self.moved = self.moved, self._machine.moved() if self._machine else ()
        for each in self.moved:
            self._group.log.compaction.supersede(each.queue, each.partition, each.arrival)
        if self.moved != before:
            self._moved_at = self._group.applied_index
        return self.moved != before

    def unblock(self, finder: DeadRangeFinder, now: Micros) -> Iterator[int]:
        """The first steps of a compaction pass that begins at `now`."""
        is_due = now >= self._next_round if self.rounds else bool(self.moved)
        if not is_due:
            self.is_early = False
            return
        self.is_early = self._group.raft.durable_index < self._moved_at
        left = {(each.queue, each.partition) for each in self.moved if each.has_left}

        def has_left(
            queue: QueueId, partition: Partition, start: Offset, stop: Offset, last: Index, /
        ) -> Sequence[tuple[int, int]]:
            return finder(queue, partition, start, stop, last) if (queue, partition) in left else []

        blocked = yield from self._group.log.compaction.find_blocked(has_left)
        if not self.rounds and blocked.dead_bytes >= self._sizes.segment_bytes_max:
            self.rounds = _ROUNDS
        if self.rounds:
            self.rounds -= 1
            self._next_round = Micros(now + self._reclaimer.interval)
            self._reclaimer.lift(blocked)
            self._reclaimer.advance_log()
