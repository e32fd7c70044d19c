"""Acks, nacks and extends messages whose queue has moved to another cluster since they were received.

The federated client uses this. An *exact* move transfers the queue's state, with its partitions, offsets and
delivery ids, so any session in the new cluster may settle a delivery. The other kind of move copies the
messages, and the old delivery then means nothing in the new queue.
"""

import asyncio
from collections.abc import Callable, Coroutine
from contextlib import suppress
from typing import Any, Final

from raftq.base.call_errors import after_effect
from raftq.base.ids import QueueId
from raftq.base.task_groups import cancel_all
from raftq.base.wire import operations as ops
from raftq.base.wire.requests import NACK, SettleItem
from raftq.client.consuming.settle import RangesByTarget, SettleAction, Settling, unapplied_items
from raftq.client.environment import Outside
from raftq.client.message import Target
from raftq.client.transport.group_session import ANY_SESSION, REQUEUE_SECONDS, Sessions
from raftq.client.transport.retry import RetryDeadline
from raftq.client.transport.router_cache import QueueInfo, queue_info
from raftq.client.transport.routing import Router
from raftq.errors import QueueNotFound, RaftqError

_ASK_SECONDS: Final = 2.0
"""After a stale receipt, how long to spend finding out whether its queue has moved."""

Follow = Callable[[str, QueueId], Coroutine[Any, Any, "tuple[FollowingSettling, QueueId] | None"]]
"""Takes a queue's name and id. After an exact move, returns the new cluster's `FollowingSettling` and id."""


async def queue_with_id(router: Router, name: str, queue: int, seconds: float) -> QueueInfo | None:
    """Return the metadata of the queue with this id, or None if it was deleted."""
    with suppress(QueueNotFound):
        info = router.known(name)
        if info is None or info.id != queue:
            reply = await router.call(ops.METADATA(queue=name, fresh=True), seconds)
            info = queue_info(reply["queues"][0])
        return info if info.id == queue else None
    return None


class FollowingSettling(Settling):
    """Settles messages in one cluster of a federation, and passes on those whose queue has moved away."""

    def __init__(self, router: Router, sessions: Sessions, outside: Outside, seconds: float, follow: Follow) -> None:
        super().__init__(sessions, outside, seconds, router.hurry)
        self._router = router
        self._follow = follow
        self._requeues: set[asyncio.Task[None]] = set()

    async def send(
        self, deadline: RetryDeadline, target: Target, items: list[SettleItem], action: SettleAction
    ) -> list[SettleItem]:
        try:
            stale = await super().send(deadline, target, items, action)
        except QueueNotFound as error:
            rest = unapplied_items(error, items)
            with after_effect(has_effect=rest != items):
                stale = await self._send_on(deadline, target, rest, action)
            if stale and error.outcome == "unknown":
                raise  # They may be stale because an earlier attempt has settled them.
            return stale
        if not stale:
            return stale
        destination = None  # Once the old queue is deleted, every receipt of it is stale.
        with suppress(RaftqError, TimeoutError):
            async with asyncio.timeout(min(deadline.left(), _ASK_SECONDS)):
                destination = await self._follow(target.queue, target.queue_id)
        if destination is None:
            return stale
        with after_effect(has_effect=stale != items):
            return await self._send_on(deadline, target, stale, action)

    async def _send_on(
        self, deadline: RetryDeadline, target: Target, items: list[SettleItem], action: SettleAction
    ) -> list[SettleItem]:
        destination = await self._follow(target.queue, target.queue_id)
        if destination is None:
            raise QueueNotFound(f"queue {target.queue!r} was deleted, or its messages were copied")
        return await destination[0].adopt(deadline, target._replace(queue_id=destination[1]), items, action)

    async def adopt(
        self, deadline: RetryDeadline, target: Target, items: list[SettleItem], action: SettleAction
    ) -> list[SettleItem]:
        """Settle deliveries that began in another cluster. Returns the stale ranges."""
        info = await queue_with_id(self._router, target.queue, target.queue_id, deadline.left())
        if info is None:
            return await self._send_on(deadline, target, items, action)
        stale: list[SettleItem] = []
        has_sent = False
        for group, partitions in info.by_group().items():
            if some := [item for item in items if item.partition in partitions]:
                here = target._replace(group=group, session=ANY_SESSION)
                with after_effect(has_effect=has_sent):
                    stale += await self.send(deadline, here, some, action)
                has_sent = True
        return stale

    def requeue(self, runs: RangesByTarget, delay_us: int = 0) -> None:
        async def nack() -> None:
            with suppress(RaftqError):  # The visibility timeout requeues them.
                await self.settle(runs, NACK, time_us=delay_us, count=False, seconds=REQUEUE_SECONDS)

        if runs:
            task = asyncio.get_running_loop().create_task(nack())
            self._requeues.add(task)
            task.add_done_callback(self._requeues.discard)

    async def close(self) -> None:
        await cancel_all(self._requeues)
