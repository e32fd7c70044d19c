"""Schedules a replica's work besides consensus: repair, log truncation and snapshot transfers.

Most iterations of the Ready loop (`group.py`) skip this work. It runs at its own deadlines, after
`Group.wake_for_maintenance`, in every iteration during a repair, and in the first iteration after each
second. A quiesced replica iterates about once a second, so there it may wait for two seconds.
"""

from raftq.base.ids import Micros
from raftq.base.limits import SECOND
from raftq.base.observability.logs import logger
from raftq.log.host.alarms import DiskAlarm
from raftq.log.host.repair.coordinator import RepairCoordinator
from raftq.log.host.snapshots.checker import SnapshotChecker
from raftq.log.host.snapshots.loader import SnapshotLoader
from raftq.log.host.snapshots.reclaim import SpaceReclaimer
from raftq.log.host.snapshots.retention import ReplicaRetention
from raftq.log.host.snapshots.transfers import SnapshotTransfers
from raftq.log.host.view import ReplicaView

_log = logger("raftq.host")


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
