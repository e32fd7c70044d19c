"""Keeps what mirrors have reported about this cluster's standby queues, above all which queues have none.

A promotion needs neither the primary nor the mirror, and the metadata has no row for a queue without a standby.
So a mirror tells every node, and each keeps the report in a file of its own. Reports are not replicated.

A report belongs to the standbys that its mirror follows. It ends when they are deleted, or when a later
report names one of them.

A running mirror also sends notices of what it is doing. Nodes keep those in memory, for a few seconds.
"""

from collections.abc import Collection, Iterator
from typing import Final, NamedTuple

from raftq.base.env import Disk
from raftq.base.ids import QueueId
from raftq.base.limits import SECOND
from raftq.base.observability.logs import logger
from raftq.base.wire import cbor
from raftq.base.wire.operations import StandbyNotice, StandbyReport
from raftq.broker.metadata import MetadataMachine
from raftq.broker.metadata.records import Standby
from raftq.errors import Corrupted, StorageFull
from raftq.log.storage import small_file

_log = logger("raftq.server")

FILE: Final = "standby-reports"
_NOTICE_US: Final = 10 * SECOND
_EXPECTATION_US: Final = 3 * SECOND // 2
"""A mirror repeats an expectation twice a second. One that has failed must not hold up a promotion."""


class StandbyReports:
    """The last report of each mirror that has something to report."""

    def __init__(self, disk: Disk) -> None:
        self._disk = disk
        self._reports: list[StandbyReport] = []
        try:
            if FILE in disk.names("") and (stored := small_file.load(disk, FILE)):
                self._reports = cbor.decode(stored)["reports"]
        except (Corrupted, OSError) as error:
            _log.warning("cannot read which queues have no standby", error=str(error))
        self._saved = self._reports

    def replace(self, metadata: MetadataMachine, report: StandbyReport) -> None:
        """Store a report in place of its mirror's earlier one. Raises: StorageFull; it is then only in memory."""
        followed = set(report["followed"])
        reports = [
            each for each in self._reports if followed.isdisjoint(each["followed"]) and _has_standby(metadata, each)
        ]
        if followed and (report["missing"] or report["split"]):
            reports.append(report)
        self._reports = sorted(reports, key=lambda each: each["followed"])
        if self._reports == self._saved:
            return
        payload = cbor.encode({"reports": self._reports})
        if len(payload) > small_file.MAX_PAYLOAD_BYTES:
            raise StorageFull("the mirrors' reports are too large to be stored")
        try:
            small_file.save(self._disk, FILE, payload)
        except OSError as error:
            raise StorageFull(f"cannot store the mirror's report: {error}") from error
        self._saved = self._reports

    def uncopied(self, metadata: MetadataMachine) -> list[str]:
        """The queues that have no standby, beside standbys that are not promoted yet."""
        waiting = {row.queue for row in metadata.standbys.values() if not row.move}
        return list(self.missing_beside(metadata, waiting))

    def missing_beside(self, metadata: MetadataMachine, standbys: Collection[QueueId]) -> dict[str, str]:
        """The queues that the mirrors of these standbys should copy too, and that still have no standby.

        Returns the id of each one's cluster, by the queue's name.
        """
        copied = {
            (row.source, row.source_queue)
            for row in metadata.standbys.values()
            if (queue := metadata.queue_by_id(row.queue)) and queue.state != "deleting"
        }
        sources = {
            name: report["source"]
            for report in self._about(standbys)
            for name, source_queue in report["missing"].items()
            if (report["source"], source_queue) not in copied
        }
        return dict(sorted(sources.items()))

    def split_among(self, standbys: Collection[QueueId]) -> list[QueueId]:
        """Those of the standbys that are in other groups than the queues that share their transactions."""
        split = {each for report in self._about(standbys) for each in report["split"]}
        return sorted(split.intersection(standbys))

    def _about(self, standbys: Collection[QueueId]) -> Iterator[StandbyReport]:
        wanted = set(standbys)
        return (each for each in self._reports if not wanted.isdisjoint(each["followed"]))


def _has_standby(metadata: MetadataMachine, report: StandbyReport) -> bool:
    """Whether a standby of the report is left. This node's metadata may not have the newest ones yet."""
    return not all(map(metadata.was_deleted, report["followed"]))


class _FullNotice(NamedTuple):
    time: int
    generation: int
    """The standby's checkpoint at that time. A later one has found room."""


class StandbyNotices:
    """Which standbys their mirrors have lately called busy or full, or expect messages for. Times are monotonic."""

    def __init__(self) -> None:
        self._busy_at: dict[QueueId, int] = {}
        self._expected_at: dict[QueueId, int] = {}
        self._full: dict[QueueId, _FullNotice] = {}

    def note(self, metadata: MetadataMachine, notice: StandbyNotice, now: int) -> None:
        rows = metadata.standbys
        self._busy_at = {queue: at for queue, at in self._busy_at.items() if queue in rows}
        self._busy_at |= {queue: now for queue in notice["busy"] if queue in rows}
        self._expected_at = {queue: at for queue, at in self._expected_at.items() if queue in rows}
        self._expected_at |= {queue: now for queue in notice.get("expected", ()) if queue in rows}
        self._full = {queue: each for queue, each in self._full.items() if queue in rows}
        for queue in notice["full"]:
            if row := rows.get(queue):
                self._full[queue] = _FullNotice(now, row.generation)

    def quiet_us(self, queue: QueueId, now: int) -> int | None:
        """The time since the standby was busy, or None if that is not recent."""
        busy_at = self._busy_at.get(queue)
        if busy_at is None or now - busy_at > _NOTICE_US:
            return None
        return now - busy_at

    def expects_sends(self, queue: QueueId, now: int) -> bool:
        expected_at = self._expected_at.get(queue)
        return expected_at is not None and now - expected_at <= _EXPECTATION_US

    def is_full(self, row: Standby, now: int) -> bool:
        notice = self._full.get(row.queue)
        return notice is not None and notice.generation == row.generation and now - notice.time <= _NOTICE_US
