"""The names of an application's logs, which hold no jobs, and of its queue of flows. Each follows its prefix."""

from collections.abc import Iterable
from typing import Final

from raftq import flow_queues

RESULTS_LOG: Final = "raftq-results"
ABORTS_LOG: Final = "raftq-aborts"
PROGRESS_LOG: Final = "raftq-progress"
SCHEDULES_LOG: Final = "raftq-schedules"
FAILURES_LOG: Final = "raftq-failures"
JOURNAL_LOG: Final = "raftq-journal"
APPLICATION_LOGS: Final = (
    RESULTS_LOG,
    ABORTS_LOG,
    PROGRESS_LOG,
    SCHEDULES_LOG,
    FAILURES_LOG,
    JOURNAL_LOG,
)

FLOWS_QUEUE: Final = flow_queues.NAME
"""Holds the plans of flows. They are jobs, but they stay in flight for as long as they wait."""


def is_application_log(queue: str) -> bool:
    return queue.endswith(APPLICATION_LOGS)


def logs_named(suffix: str, names: Iterable[str], queue: str | None) -> list[str]:
    """The logs of one kind that may belong to a queue, or to any. The longest prefix comes first."""
    logs = sorted((name for name in names if name.endswith(suffix)), key=len, reverse=True)
    return [log for log in logs if queue is None or queue.startswith(log.removesuffix(suffix))]
