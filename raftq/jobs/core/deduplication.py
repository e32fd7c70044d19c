"""Sends a call that has a `dedup_id`, so that a job which has ended unhandled does not swallow it.

A job is *unhandled* if it was cancelled, has expired or was otherwise removed. One that has succeeded or failed
keeps its id. A queue keeps an id whatever becomes of its message, so the call that replaces an unhandled job is
sent under the next *generation* of the id. Its body keeps the id itself, from which the job's id is derived.

Rules:
1. A generation's id depends only on the call's id, the offset of its first job and a number. So senders that race
   make one job, and no id is left over when the first one's window has ended.
2. A generation is used only once the one before it has ended unhandled. So they have no gaps, and the latest is
   found by bisection. A send to each would store as many discarded messages as there have been cancellations.
3. A call that may have been stored before looks for itself in every generation. Otherwise its sender's retry
   would revive a cancelled job. If it cannot read a job, it takes that for another call's.
4. A job whose ending is unknown keeps its id. From feature level 10, a queue remembers the unhandled ones.
"""

from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from typing import Any

from raftq import MessageStatus, QueueClient, Receipt
from raftq.base.endings import FORMER_DEAD_LETTERS, UNHANDLED
from raftq.client.internal.requests import BaseClient, ControlRequests
from raftq.client.internal.stored import StoredBodies
from raftq.errors import AccessDenied, InvalidArgument
from raftq.jobs.calls.format import MalformedTask, decode, scoped_dedup_id


class DeduplicatedCall:
    """One call with a dedup id, in the queue with this full name. Its methods raise `RaftqError`."""

    def __init__(self, client: QueueClient[Any], queue: str, *, key: bytes | None, dedup_id: str) -> None:
        self._client = client
        self._queue = queue
        self._key = key
        self._dedup_id = dedup_id

    async def send(self, send_as: Callable[[str], Awaitable[Receipt]], *, resent_call_id: str | None = None) -> Receipt:
        """Return the receipt of the call's own job, or of the one that it duplicates.

        `send_as` sends the call under a dedup id. `resent_call_id` is the call's id if rule 3 applies.
        """
        dedup_id, generation = self._dedup_id, 0
        first = receipt = await send_as(dedup_id)
        while receipt.duplicate and await self._is_replaced(receipt, dedup_id, resent_call_id):
            generation += 1
            if generation == 1 and resent_call_id is None:
                generation = await self._latest_generation(first)
            dedup_id = self._id_of(generation, first)
            receipt = await send_as(dedup_id)
        return receipt

    async def would_replace(self) -> bool:
        """Return whether a send would need a later generation, without sending."""
        if not isinstance(self._client, BaseClient):
            return False
        original = await ControlRequests(self._client).find_original(
            self._queue, key=self._key, dedup_id=self._dedup_id
        )
        if original is None:
            return False
        [status] = await _statuses(self._client, self._queue, [original.position])
        return original.is_unhandled or status.reason in UNHANDLED

    async def _is_replaced(self, original: Receipt, dedup_id: str, resent_call_id: str | None) -> bool:
        cluster = _cluster_of(self._client, original)
        [status] = await _statuses(cluster, self._queue, [original])
        if not await self._is_unhandled(cluster, status, dedup_id):
            return False
        return resent_call_id is None or resent_call_id != await self._call_id_at(cluster, original)

    async def _is_unhandled(self, cluster: BaseClient[Any], status: MessageStatus, dedup_id: str) -> bool:
        """Return whether the job with this status and dedup id has ended unhandled."""
        if not _hides_ending(status):
            return status.reason in UNHANDLED
        original = await ControlRequests(cluster).find_original(self._queue, key=self._key, dedup_id=dedup_id)
        return original is not None and original.is_unhandled

    async def _call_id_at(self, cluster: BaseClient[Any], original: Receipt) -> str | None:
        with suppress(AccessDenied, MalformedTask):
            body = await StoredBodies(cluster, self._queue, original.partition).at(original.offset)
            return None if body is None else decode(body).id
        return None

    async def _latest_generation(self, first: Receipt) -> int:
        """Return the latest generation that has a job, or else 1."""
        requests = ControlRequests(_cluster_of(self._client, first))

        async def exists(generation: int) -> bool:
            dedup_id = self._id_of(generation, first)
            return await requests.find_original(self._queue, key=self._key, dedup_id=dedup_id) is not None

        latest, missing = 1, 2
        while await exists(missing):
            latest, missing = missing, 2 * missing
        while latest + 1 < missing:
            middle = (latest + missing) // 2
            latest, missing = (middle, missing) if await exists(middle) else (latest, middle)
        return latest

    def _id_of(self, generation: int, first: Receipt) -> str:
        text = f"{self._dedup_id} {first.offset} {generation}"
        return scoped_dedup_id(text.encode(), queue_name="", task_name="")


async def doubtful(client: QueueClient[Any], queue: str, duplicates: Sequence[Receipt]) -> list[bool]:
    """Return for each duplicate of a batch whether its job may have ended unhandled. Raises: RaftqError."""
    if not isinstance(client, BaseClient):
        return [True] * len(duplicates)
    return [each.reason in UNHANDLED or _hides_ending(each) for each in await _statuses(client, queue, duplicates)]


async def _statuses(cluster: BaseClient[Any], queue: str, jobs: Sequence[tuple[Any, ...]]) -> list[MessageStatus]:
    try:
        return await cluster.message_status(queue, jobs)
    except InvalidArgument:  # A log may have only named subscriptions, and each ends a job in its own way.
        return [MessageStatus("ready")] * len(jobs)


def _hides_ending(status: MessageStatus) -> bool:
    return status.state == "unknown" or status.reason in FORMER_DEAD_LETTERS


def _cluster_of(client: QueueClient[Any], receipt: Receipt) -> BaseClient[Any]:
    """Return the client of the cluster that has given the receipt."""
    if isinstance(client, BaseClient):
        return client
    from raftq.federation.internal.workers import member_of  # noqa: PLC0415 - few senders need the federation.

    return member_of(client, receipt)
