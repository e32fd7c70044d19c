"""Asks the queue for the status of a Django task's message, for `get_result`.

The stored record alone is not enough: no worker sees a task expire, or being cancelled. And a task can wait for
longer than the result log keeps its record. Its id therefore ends with its time, which tells where its queue has it.
"""

import asyncio
import re
import secrets
import time
from collections.abc import Collection
from contextlib import aclosing, suppress
from functools import partial
from typing import Final, NamedTuple
from weakref import WeakKeyDictionary

import msgspec

from raftq import MessageStatus
from raftq.base.ids import DEFAULT_SUBSCRIPTION
from raftq.client.internal.call_results import UNKNOWN
from raftq.client.internal.message_copies import BaseMessage
from raftq.client.internal.message_walk import MessageWalker
from raftq.client.internal.own_sends import SentBatch, receipt_at
from raftq.contrib.django.backend_queues import BackendQueues
from raftq.errors import QueueNotFound, RaftqError, Timeout
from raftq.jobs.calls.format import Call, decode
from raftq.jobs.calls.job_messages import call_in
from raftq.jobs.calls.job_queues import OwnerLookup, labeled_prefix

ASK_SECONDS: Final = 2.0
"""The longest wait for the cluster."""

_OUTAGE_SECONDS: Final = 5.0
"""After a failed lookup, none is tried for this long. A page with many results would wait for each."""

_CLOCK_ERROR_SECONDS: Final = 60
_SEND_DELAY_SECONDS: Final = 3_600
"""A search covers the messages that were stored up to this long after a task's `enqueue`."""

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


class WaitingTask(NamedTuple):
    """A task that only its queue still knows."""

    call: Call
    queue_name: str
    sent_at: float


def new_task_id() -> str:
    """Return 32 hexadecimal digits, of which the last eight are the seconds since 1970."""
    return f"{secrets.token_hex(12)}{int(time.time()) % 2**32:08x}"


def find_waiting(cluster: BackendQueues, queue_names: Collection[str], task_id: str) -> WaitingTask | None:
    """Search the queues for a task that is old enough to have lost its record. Raises: RaftqError.

    Without `queue_names`, Django allows any queue, so all queues of the application are searched.
    """
    if not re.fullmatch("[0-9a-f]{32}", task_id):
        return None
    enqueued_at = int(task_id[-8:], 16)
    if time.time() - enqueued_at < cluster.options.results_ttl:
        return None

    async def search() -> WaitingTask | None:
        user = await cluster.thread.client.whoami()
        async with asyncio.timeout(cluster.thread.timeout):
            for name in sorted(queue_names or await _own_queue_names(cluster)):
                if user.may("receive", cluster.options.queue(name)):
                    with suppress(QueueNotFound):
                        if found := await _waiting_in(cluster, name, task_id, enqueued_at):
                            return found
        return None

    try:
        return cluster.thread.run(search())
    except TimeoutError:
        raise Timeout("the task has no record, and the search of its queues took too long") from None


async def _own_queue_names(cluster: BackendQueues) -> set[str]:
    """Return the names of the queues that the settings name, or that the application has created."""
    prefix = cluster.options.queue_prefix
    queues = await cluster.thread.client.list_queues()
    created = {queue.name.removeprefix(prefix) for queue in queues if labeled_prefix(queue) == prefix}
    return {"default", *cluster.options.queues, *created}


async def _waiting_in(cluster: BackendQueues, queue_name: str, task_id: str, enqueued_at: int) -> WaitingTask | None:
    messages = await MessageWalker.open(cluster.thread.client, cluster.options.queue(queue_name))
    for partition in range(messages.partitions):
        since = await messages.retained(partition, since=enqueued_at - _CLOCK_ERROR_SECONDS)
        too_late = await messages.retained(partition, since=enqueued_at + _SEND_DELAY_SECONDS)
        offsets = range(since.start, too_late.start)
        steps = messages.walk(partition, offsets, tried=None, keeps=lambda row: row.state != "dead")
        async with aclosing(steps):
            async for step in steps:
                for each in step.found:
                    call = call_in(each.message.body)
                    if call is not None and call.id == task_id:
                        return WaitingTask(decode(each.message.body), queue_name, each.message.timestamp)
    return None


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
