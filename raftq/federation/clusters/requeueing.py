"""Requeues a closing client's unacknowledged messages if their queue has moved, with its state, to another cluster.

Disconnecting requeues messages only in the cluster that delivered them, so the new cluster has to be told.
"""

import asyncio
from contextlib import suppress
from typing import Final

from raftq.base.ids import QueueId
from raftq.base.task_groups import together
from raftq.base.wire import operations as ops
from raftq.errors import Busy, QueueNotFound, RaftqError
from raftq.federation.member import MemberClient

_SECONDS_MAX: Final = 5.0
"""How long this may delay the closing. Afterwards the visibility timeout requeues the messages."""
_RETRY_SECONDS: Final = 0.1


async def requeue_moved(members: list[MemberClient], *, goodbye: bool) -> None:
    """Requeue the messages of all moved queues.

    Without `goodbye` (a clean close), the deliveries fail as they do after a crash.
    """
    await together(
        _requeue(member, name, queue, goodbye=goodbye)
        for member in members
        if member.session_ids()
        for queue, name in member.received_from.items()
    )


async def _requeue(member: MemberClient, name: str, queue: QueueId, *, goodbye: bool) -> None:
    with suppress(RaftqError, TimeoutError):
        async with asyncio.timeout(min(member.timeout, member.allow(_SECONDS_MAX))):
            while True:
                with suppress(Busy, QueueNotFound):  # It is moving again.
                    if await _attempt(member, name, queue, goodbye=goodbye):
                        return
                await asyncio.sleep(_RETRY_SECONDS)


async def _attempt(member: MemberClient, name: str, queue: QueueId, *, goodbye: bool) -> bool:
    """Follow the queue to its current cluster and requeue there. Return False if this must be retried.

    That is so while a move has fenced the queue: its deliveries belong to neither cluster's sessions then.
    """
    holder, number = member, queue
    while True:
        if not holder.knows_move(number):
            found = await holder.run(holder.departure(name, number, probe=True))
            if found.is_fenced:
                return False
            if not found.has_left:
                break
        if (moved := await holder.moved_to(name, number)) is None:
            return True
        holder, number = moved
    if (holder, number) == (member, queue):
        return True
    try:
        info = await holder.run(holder.current_queue(name))
    except QueueNotFound:
        return await holder.moved_to(name, number) is None
    requests = [
        ops.RELEASE_IMPORTED(
            group=group, name=name, id=number, cluster=member.record.id,
            sessions=member.session_ids(), goodbye=goodbye,
        )
        for group in info.by_group()
    ]  # fmt: skip
    if info.id != number:
        return await holder.moved_to(name, number) is None
    replies = await together(holder.run(holder.call_group(each, holder.allow(_SECONDS_MAX))) for each in requests)
    return sum(each["partitions"] for each in replies) >= len(info.groups)
