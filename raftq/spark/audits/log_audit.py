"""Audits the logs of a cluster's nodes: measures them, scans them, and makes the report.

`raftq.spark.run.audit` uses it for data directories and for a running cluster. It asks `is_small` whether Spark
is worth starting, and then calls `run`. The checks themselves are scheduled by `runner`.
"""

import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, suppress
from operator import attrgetter
from typing import Final

from raftq.base.env.clock import RealClock
from raftq.base.limits import MIB
from raftq.errors import Busy
from raftq.log.storage.offline import GROUP_PREFIX
from raftq.past.coverage import Coverage
from raftq.past.directory import entry_at
from raftq.past.inventory import NodeFiles
from raftq.past.location import Location, list_names, open_file
from raftq.past.recent import recent_view
from raftq.past.record import utc
from raftq.spark.audits.runner import AuditOptions, AuditRunner
from raftq.spark.audits.scanned_logs import ScannedLogs, read_logs, replicas_in
from raftq.spark.logs.plan import by_group
from raftq.spark.report import AuditReport
from raftq.spark.tasks import IN_PROCESS, TaskRunner

SMALL_BYTES: Final = 1024 * MIB
SMALL_ENTRIES: Final = 200_000
"""Within both limits, which count all replicas together, Spark would not finish sooner."""


class LogAudit:
    """One audit of some nodes' logs.

    `sources` names the nodes in the report. `logs` is a scan that the caller has made already.
    """

    def __init__(
        self,
        sources: tuple[str, ...],
        nodes: Sequence[NodeFiles],
        options: AuditOptions,
        logs: ScannedLogs | None = None,
    ) -> None:
        self._begun = time.monotonic()
        self._sources = sources
        self._nodes = nodes
        self._options = options
        self._logs = logs

    def is_small(self) -> bool:
        """Whether the logs, and the producers' ledgers, are too small to need Spark.

        Counting the entries takes a scan. If the logs are small, `run` reuses it.
        """
        ledgers = self._options.ledgers
        if ledgers is not None and not ledgers.is_small:
            return False
        stored_bytes = 0
        for size in self._file_sizes():
            stored_bytes += size
            if stored_bytes > SMALL_BYTES:
                return False
        logs = read_logs(self._nodes, IN_PROCESS, self._options.scope)
        if logs.entries > SMALL_ENTRIES:
            return False
        self._logs = logs
        return True

    def _file_sizes(self) -> Iterator[int]:
        scope = self._options.scope
        for node, group in replicas_in(self._nodes, scope):
            # A running node may delete a file meanwhile. The scan reports what is missing.
            with suppress(FileNotFoundError, Busy):
                yield from _log_sizes(node.directory / f"{GROUP_PREFIX}{group}", scope.span.since)

    def run(self, tasks: TaskRunner, progress: Callable[[str, int, int], None]) -> AuditReport:
        """Run the audits. `progress` gets the name of each step as it begins, its number, and the number of steps."""
        steps = ["reading headers", *self._options.chosen, "done"]

        def begins(step: str) -> None:
            progress(step, steps.index(step) + 1, len(steps))

        scope = self._options.scope
        begins("reading headers")
        logs = read_logs(self._nodes, tasks, scope) if self._logs is None else self._logs
        runner = AuditRunner(logs, self._options, tasks)
        summaries = tuple(runner.run(begins))
        begins("done")
        coverage = logs.evidence.coverage.plus(Coverage(notes=tuple(_starts_of_reading(logs))))
        if scope.span.since is not None and _is_in_the_future(scope.span.since, logs):
            coverage = coverage.plus(
                Coverage(missing=("--since is in the future; a time without an offset is in UTC",))
            )
        if (ledgers := self._options.ledgers) is not None:
            coverage = coverage.plus(ledgers.coverage(logs.evidence.cluster_ids))
        return AuditReport(
            directories=self._sources,
            nodes=tuple(sorted({member.node for member in logs.planned})),
            groups=len({member.group for member in logs.planned}),
            messages=runner.messages,
            copies=runner.copies,
            seconds=time.monotonic() - self._begun,
            audits=summaries,
            history=tuple(start.to_map() for start in runner.history.beginnings),
            coverage=coverage,
            activity=runner.activity.rows(logs.evidence.catalog.names),
            balance=runner.stretches.balances(logs.evidence.catalog.names),
            queue_names=logs.evidence.catalog.names,
        ).within(scope)


def _starts_of_reading(logs: ScannedLogs) -> Iterator[str]:
    """A note for each group, which says from where on all its replicas were read."""
    for group, members in by_group(one for one in logs.planned if one.is_narrowed).items():
        base = max((one.replica.base for one in members), key=attrgetter("index"))
        yield f"group {group}: audited from its snapshot of {utc(base.log_time)}, at entry {base.index}"


def _is_in_the_future(log_time: int, logs: ScannedLogs) -> bool:
    """Whether neither this machine's clock nor any log has reached a time."""
    lasts = (entry_at(one.directory, one.replica, one.replica.last_index) for one in logs.planned)
    return log_time > RealClock().wall() and all(last.log_time < log_time for last in lasts if last is not None)


def _log_sizes(replica: Location, since: int | None) -> Iterator[int]:
    names = list_names(replica)
    view = None if since is None else recent_view(replica, names, since)
    for name in names if view is None else view.names():
        if name.endswith((".log", ".kept")):
            with suppress(FileNotFoundError), closing(open_file(replica, name)) as file:
                yield file.size()
