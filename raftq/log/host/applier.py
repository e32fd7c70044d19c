"""Feeds a replica's state machine with snapshots and committed entries, for `Group`'s Ready loop."""

from raftq.base.env import Clock
from raftq.base.ids import METADATA_GROUP, Index, Micros
from raftq.log.host.catch_up import CatchUpBudget
from raftq.log.host.proposals.predicted import Predictor
from raftq.log.host.snapshots.loader import SnapshotLoader
from raftq.log.host.view import ReplicaView
from raftq.log.machine import Meta
from raftq.log.raft import Entry
from raftq.log.raft.entry import COMMANDS, NOOP, commands, is_whole

_APPLY_US = 20_000
_APPLY_ENTRIES = 64
"""After either limit the remaining entries wait for the next iteration, so heartbeats get through."""


class Applier:
    """The only caller that changes one replica's state machine."""

    def __init__(
        self, group: ReplicaView, clock: Clock, loader: SnapshotLoader, predictor: Predictor, budget: CatchUpBudget
    ) -> None:
        self._group = group
        self._clock = clock
        self._loader = loader
        self._budget = budget
        self.predictor = predictor
        self.effects: list[object] = []
        """Actions that the applied commands request of the leader, collected until the iteration ends."""
        self._log_time = Micros(0)
        """The timestamp of the last applied entry."""
        self._replays_through = group.log.state.commit_index if group.group == METADATA_GROUP else 0
        """Entries up to here are applied without a pause. A starting node would otherwise serve older
        metadata than before, such as that of an unsecured cluster.
        """

    def restore(self) -> Index:
        """Reset the state machine to the newest snapshot, if there is one, and return its index."""
        self._loader.restore()
        snapshot = self._group.log.snapshot
        self._log_time = snapshot.log_time
        return snapshot.index

    def apply(self, entry: Entry) -> list[object]:
        """Send any responses that were predicted for the entry, apply it, and return each command's reply."""
        group = self._group
        assert entry.index == group.applied_index + 1, "entries are applied in order, each once"
        assert is_whole(entry), "an entry with compacted bodies cannot be applied"
        replies: list[object] = []
        if entry.kind == COMMANDS:
            sent_early = self.predictor.prediction and self.predictor.answer(entry)
            meta = Meta(entry.index, entry.term, entry.log_time, 0)
            replies, effects = group.machine.apply_all(meta, commands(entry))
            if sent_early:
                self.predictor.check(sent_early, replies)
            self.effects += effects
        elif entry.kind == NOOP:
            gap = Micros(max(entry.log_time - self._log_time, 0))
            group.machine.leader_changed(Meta(entry.index, entry.term, entry.log_time, 0), gap)
        self._log_time = entry.log_time
        return replies

    def finish(self, last: Entry, size: int) -> None:
        """Tell Raft, the log and the node's budgets that `size` bytes up to `last` were applied."""
        group = self._group
        group.raft.applied(last.index)
        group.log.set_commit(last.index, last.chain)
        self._budget.applied(size)
        group.background.applied(size)

    def should_yield(self, entries: int) -> bool:
        """Whether an iteration that has applied this many entries should leave the rest to the next."""
        if self._group.applied_index < self._replays_through:
            return False
        began_at = self._group.raft.now
        return entries >= _APPLY_ENTRIES or self._clock.monotonic() - began_at >= _APPLY_US
