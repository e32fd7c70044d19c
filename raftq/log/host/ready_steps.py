"""The steps of a replica's Ready loop (`group.py`) that have state of their own: send, apply and maintain.

`OutgoingMessages` sends Raft messages to the peers, and defers those that must wait for a disk sync.
A vote or an acknowledgement that left before its write was synced would be a promise that a crash can
break: the group could then elect two leaders, or lose a committed entry.

`Applier` feeds the state machine with snapshots and committed entries.

`Maintenance` schedules the work besides consensus: repair, log truncation and snapshot transfers. Most iterations
skip that work. It runs at its own deadlines, after `Group.wake_for_maintenance`, in every iteration during a repair,
and in the first iteration after each second. A quiesced replica iterates about once a second, so there it may wait for
two seconds.
"""

from collections import deque
from collections.abc import Callable, Sequence

from raftq.base.env import Clock
from raftq.base.ids import METADATA_GROUP, Index, Micros, WriteSeq
from raftq.base.limits import SECOND
from raftq.base.observability.histogram import Histogram
from raftq.base.observability.logs import logger
from raftq.log.host.background import CatchUpBudget
from raftq.log.host.delays import DelayMonitor
from raftq.log.host.proposals import Predictor
from raftq.log.host.repair.coordinator import RepairCoordinator
from raftq.log.host.replica_health import DiskAlarm
from raftq.log.host.snapshots.reclaim import SpaceReclaimer
from raftq.log.host.snapshots.retention import ReplicaRetention
from raftq.log.host.snapshots.snapshotter import SnapshotLoader
from raftq.log.host.snapshots.transfers import SnapshotChecker, SnapshotTransfers
from raftq.log.host.view import ReplicaView
from raftq.log.machine import Meta
from raftq.log.raft import Entry, Message
from raftq.log.raft.entry import COMMANDS, NOOP, commands, is_whole

_APPLY_US = 20_000
_APPLY_ENTRIES = 64
"""After either limit the remaining entries wait for the next iteration, so heartbeats get through."""

_log = logger("raftq.host")


class OutgoingMessages:
    """Tracks the syncs of one replica's log, and sends the messages that waited for them."""

    def __init__(self, send: Callable[[Sequence[Message]], None], persisted: WriteSeq, delays: DelayMonitor) -> None:
        self.send = send
        """Sends messages without waiting for a sync."""
        self.persisted = persisted
        """Every write up to this one is synced."""
        self.sync_durations = Histogram()
        self._delays = delays
        self._waiting: deque[tuple[WriteSeq, Sequence[Message]]] = deque()
        """Messages, each with the write that they wait for, oldest first."""

    def send_after(self, seq: WriteSeq, messages: Sequence[Message]) -> None:
        if seq <= self.persisted:
            self.send(messages)
        else:
            self._waiting.append((seq, messages))

    def synced(self, seq: WriteSeq) -> None:
        self.persisted = seq
        while self._waiting and self._waiting[0][0] <= seq:
            _, messages = self._waiting.popleft()
            self.send(messages)

    def sync_took(self, micros: int) -> None:
        self.sync_durations.observe(micros)
        self._delays.sync_durations.observe(micros)
        self._delays.record(self._delays.syncs, micros)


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


class Maintenance:
    """Holds one replica's maintenance components, and decides when they run."""

    def __init__(
        self,
        group: ReplicaView,
        repair: RepairCoordinator,
        retention: ReplicaRetention,
        reclaimer: SpaceReclaimer,
        transfers: SnapshotTransfers,
        loader: SnapshotLoader,
        checker: SnapshotChecker,
    ) -> None:
        self.repair = repair
        self.retention = retention
        self.reclaimer = reclaimer
        self.transfers = transfers
        self._loader = loader
        self._checker = checker
        self._group = group
        self._log = group.log
        self._retention_paused_until = Micros(0)
        self._disk_alarm = DiskAlarm(group.group, group.nodes.get(group.replica))
        self.run_at = Micros(0)
        """Maintenance runs in the first iteration from this time on."""
        self.deadline = Micros(0)
        """When an iteration must be scheduled for it."""

    def at_latest(self, timestamp: Micros) -> None:
        """Run maintenance no later than `timestamp`."""
        self.deadline = min(self.deadline, timestamp)
        self.run_at = min(self.run_at, timestamp)

    def tick(self, now: Micros) -> None:
        """Run all components once. The iteration must call this before it takes a Ready from Raft."""
        repair, retention, transfers = self.repair, self.retention, self.transfers
        repair.tick(now)
        if self._group.stopped:
            return
        self._tick_retention(now)
        transfers.tick(now)
        self._checker.tick(now, has_state=repair.has_state)
        self._disk_alarm.check(is_full=self._log.is_full, now=now)
        retention_at = max(retention.deadline, self._retention_paused_until)
        self.deadline = min(repair.deadline, retention_at, transfers.deadline, self._checker.deadline)
        self.run_at = Micros(0 if repair.is_active else min(self.deadline, now + SECOND))
        self._loader.tick()

    def _tick_retention(self, now: Micros) -> None:
        if now < self._retention_paused_until:
            return
        try:
            self.retention.tick(now)
        except OSError as error:
            # The directory cannot be listed, for example. Any step of compaction may be repeated.
            _log.warning("compaction is postponed", group=self._group.group, error=str(error))
            self._retention_paused_until = Micros(now + SECOND)
