"""Tells which queues have jobs, and which application they belong to.

Queue statistics show which queues may have jobs, and which lack a worker. The dashboard and `raftq job` use that to
choose the queues to scan, and to warn of missing workers.

One application's records must not reach another's jobs.
An application writes its own plans, journals, results and notes, and tools read them with wider grants. So a
queue's name in a record is a claim, and whatever follows it asks `belongs_to` first.

A prefix alone proves nothing: the empty one begins every name, and `shop.` begins those of `shop.eu.`.

Rules:
1. A queue's own label decides, because only those who manage the queue can set it.
2. A queue without the label belongs to the longest prefix that fits its name and has a log or a queue of flows.
   Creating one of those needs a grant under that prefix.
3. The labels of other queues count for nothing. A tenant could otherwise take a queue by labeling its own.
"""

import asyncio
import math
from collections.abc import Iterable, Mapping
from contextlib import suppress
from typing import Any, Final

from raftq import QueueStats, QueueSummary
from raftq.base.ids import DEFAULT_SUBSCRIPTION
from raftq.base.reserved_names import APPLICATION_LABEL
from raftq.base.security.permissions import SYSTEM_QUEUES
from raftq.client.internal.control_requests import BaseClient
from raftq.errors import InvalidQueueName, QueueNotFound
from raftq.jobs.calls.log_names import APPLICATION_LOGS, FLOWS_QUEUE, JOURNAL_LOG, RESULTS_LOG, is_application_log

_FIXED_NAMES: Final = (*APPLICATION_LOGS, FLOWS_QUEUE)
_PREFIX_LENGTH_MAX: Final = 80
"""No name in the cluster is longer, but one in a record can be."""
_REUSE_SECONDS: Final = 10.0

QueuesByName = Mapping[str, QueueSummary]

NO_WORKER_FOR_FLOWS: Final = (
    "no worker takes flows; start one of raftq.jobs that has send "
    f"and receive on the application's {FLOWS_QUEUE}, {JOURNAL_LOG} and {RESULTS_LOG}, and their key"
)


def owner_by_name(queues: Iterable[QueueSummary]) -> QueuesByName:
    return {queue.name: queue for queue in queues}


def labeled_prefix(queue: QueueSummary) -> str | None:
    """Return the prefix in the queue's label, unless it has none or one that does not fit its name."""
    prefix = queue.options.get("labels", {}).get(APPLICATION_LABEL)
    return prefix if prefix is not None and queue.name.startswith(prefix) else None


def owner_of(queue: str, queues: QueuesByName, *, known_prefix: str = "") -> str:
    """Return the prefix of the application that a queue belongs to.

    `queues` are those that the user can see. `known_prefix` fits the name, and is that of an application
    whose logs may be missing from them.
    """
    for name in _FIXED_NAMES:
        if queue.endswith(name):
            return queue.removesuffix(name)
    if queue in queues and (prefix := labeled_prefix(queues[queue])) is not None:
        return prefix
    for length in range(min(len(queue), _PREFIX_LENGTH_MAX), len(known_prefix), -1):
        if any(queue[:length] + name in queues for name in _FIXED_NAMES):
            return queue[:length]
    return known_prefix


def belongs_to(prefix: str, queue: str, queues: QueuesByName) -> bool:
    """Return whether the records of the application with this prefix may name the queue."""
    return queue.startswith(prefix) and owner_of(queue, queues, known_prefix=prefix) == prefix


class OwnerLookup:
    """Fetches what `belongs_to` needs to know, and reuses it for some seconds. Its methods raise `RaftqError`."""

    def __init__(self, client: BaseClient[Any]) -> None:
        self._client = client
        self._queues: dict[str, QueueSummary] = {}
        self._has_listed = False
        self._emptied_at = -math.inf

    async def belongs_to(self, prefix: str, queue: str) -> bool:
        """Apply `belongs_to`. It needs any permission on the queue, and lists all only if that has no label."""
        if not queue.startswith(prefix):
            return False
        now = asyncio.get_running_loop().time()
        if now - self._emptied_at >= _REUSE_SECONDS:
            self._queues, self._has_listed, self._emptied_at = {}, False, now
        if queue not in self._queues:
            with suppress(QueueNotFound, InvalidQueueName):
                self._queues[queue] = await self._client.get_queue(queue)
        if self._label_of(queue) is None and not self._has_listed:
            listed = await self._client.list_queues()
            self._queues.update(owner_by_name(listed))
            self._has_listed = True
        return belongs_to(prefix, queue, self._queues)

    def is_labeled(self, prefix: str, queue: str) -> bool:
        """Return whether `belongs_to` has found this prefix in the queue's label."""
        return self._label_of(queue) == prefix

    def _label_of(self, queue: str) -> str | None:
        return labeled_prefix(self._queues[queue]) if queue in self._queues else None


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
