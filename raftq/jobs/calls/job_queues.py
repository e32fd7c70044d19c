"""Tells from queue statistics which queues may have jobs, and which lack a worker.

The dashboard and `raftq job` use this to choose the queues to scan, and to warn of missing workers.
"""

from typing import Final

from raftq import QueueStats
from raftq.base.ids import DEFAULT_SUBSCRIPTION
from raftq.base.security.permissions import SYSTEM_QUEUES
from raftq.jobs.calls.log_names import FLOWS_QUEUE, JOURNAL_LOG, RESULTS_LOG, is_application_log

NO_WORKER_FOR_FLOWS: Final = (
    "no worker takes flows; start one of raftq.jobs that has send "
    f"and receive on the application's {FLOWS_QUEUE}, {JOURNAL_LOG} and {RESULTS_LOG}, and their key"
)


def may_have_jobs(queue: QueueStats) -> bool:
    if is_application_log(queue.name) or queue.name in SYSTEM_QUEUES:
        return False
    return DEFAULT_SUBSCRIPTION in queue.subscriptions or bool(queue.unavailable_partitions)


def may_hold_messages(queue: QueueStats) -> bool:
    counts = queue.subscriptions.get(DEFAULT_SUBSCRIPTION)
    return bool(queue.unavailable_partitions or (counts and counts.depth + counts.dead))


def may_have_successes(queue: QueueStats) -> bool:
    """Return whether the queue may have finished a job. Its statistics count a late ack as discarded."""
    counts = queue.subscriptions.get(DEFAULT_SUBSCRIPTION)
    return bool(queue.unavailable_partitions or (counts and counts.settled + counts.discarded))


def lacks_worker(queue: QueueStats) -> bool:
    """Whether no worker is connected. A dead-letter queue needs none, nor does a standby copy of a queue."""
    counts = queue.subscriptions.get(DEFAULT_SUBSCRIPTION)
    if counts is None or queue.unavailable_partitions:
        return False
    if queue.dead_letter_sources or queue.is_standby:
        return False
    return not counts.consumers and not counts.in_flight
