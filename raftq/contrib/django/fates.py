"""Asks the queue for the status of a Django task's message, for `get_result`.

The stored record alone is not enough: no worker sees a task expire, or being cancelled.
"""

import time
from functools import partial
from typing import Final
from weakref import WeakKeyDictionary

import msgspec

from raftq import MessageStatus
from raftq.base.ids import DEFAULT_SUBSCRIPTION
from raftq.client.internal.call_results import UNKNOWN
from raftq.client.internal.message_copies import BaseMessage
from raftq.client.internal.own_sends import SentBatch, receipt_at
from raftq.contrib.django.backend_queues import BackendQueues
from raftq.errors import RaftqError
from raftq.jobs.calls.job_queues import OwnerLookup

ASK_SECONDS: Final = 2.0
"""The longest wait for the cluster."""

_OUTAGE_SECONDS: Final = 5.0
"""After a failed lookup, none is tried for this long. A page with many results would wait for each."""

FORGOTTEN: Final = MessageStatus("unknown", reason="forgotten")
"""The task has ended long ago, in a queue that was neither deleted nor replaced since."""

_owners: Final = WeakKeyDictionary[BackendQueues, OwnerLookup]()
_failed_at: Final = WeakKeyDictionary[BackendQueues, float]()


class TaskEnded(Exception):
    """The error in the result of a task that has ended without an error of its own, as by expiry.

    Stored results name this class by its module, so it must not move.
    """


class TaskPosition(msgspec.Struct, frozen=True, kw_only=True):
    """Where a task's message is. `queue_id` tells its queue from a later one with the same name."""

    queue: str
    queue_id: int
    partition: int
    offset: int
    subscription: str = DEFAULT_SUBSCRIPTION
    batch: SentBatch | None = None
    """Identifies the send, in the sender's record: a restored cluster can reuse the queue id and the offset."""

    def is_same_message(self, other: "TaskPosition") -> bool:
        return self.queue_id == other.queue_id and self.partition == other.partition and self.offset == other.offset


def position_of(message: BaseMessage) -> TaskPosition:
    target = message.source.target
    return TaskPosition(
        queue=target.queue,
        queue_id=target.queue_id,
        partition=message.partition,
        offset=message.offset,
        subscription=target.subscription,
    )


def status_at(
    cluster: BackendQueues, position: TaskPosition, *, is_declared: bool, detects_forgotten: bool = False
) -> MessageStatus:
    """Return the message's status. It is "unknown" in an outage and in a federation.

    Only with `detects_forgotten`, which can cost another request, may it be `FORGOTTEN`.
    A stored record can name any queue. Unless the backend declares it, it must belong to the application.
    """
    failed_at = _failed_at.get(cluster)
    is_down = failed_at is not None and time.monotonic() - failed_at < _OUTAGE_SECONDS
    if is_down or cluster.queues.settings.is_federated:
        return UNKNOWN
    request = partial(
        cluster.thread.client.message_status,
        position.queue,
        [receipt_at(position.partition, position.offset, position.batch)],
        subscription=position.subscription,
        # The batch also identifies the message in a restored queue, which has another id.
        queue_id=position.queue_id if position.batch is None else None,
    )
    try:
        if not is_declared and not _is_own(cluster, position.queue):
            return UNKNOWN
        statuses: list[MessageStatus] = cluster.thread.run(request())
        if detects_forgotten and statuses[0].state == "unknown":
            queue = cluster.thread.run(cluster.thread.client.describe_queue(position.queue))
            return FORGOTTEN if queue.id == position.queue_id else UNKNOWN
    except RaftqError as error:
        if error.retriable:
            _failed_at[cluster] = time.monotonic()
        return UNKNOWN
    return statuses[0]


def _is_own(cluster: BackendQueues, queue: str) -> bool:
    """Return whether the queue belongs to the backend's application. Raises: RaftqError."""
    lookup = _owners.setdefault(cluster, OwnerLookup(cluster.thread.client))
    return cluster.thread.run(lookup.belongs_to(cluster.queues.settings.queue_prefix, queue))
