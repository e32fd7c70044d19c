"""Returns one message of a dead-letter queue to its source queue, for the dashboard's Redrive button.

A receive cannot ask for a particular message. So those ahead of it are received too, and requeued without
counting as failures. The copy is published before the message is acknowledged. A queue in
which receiving could dead-letter a message, or end a move task early, is refused.
"""

import asyncio
import time
from contextlib import nullcontext, suppress
from dataclasses import replace
from typing import Final
from weakref import WeakValueDictionary

from raftq import Message
from raftq.base.queue_options import DEFAULTS
from raftq.base.reserved_names import DEAD_HEADER_PREFIX
from raftq.errors import InvalidArgument, RaftqError
from raftq.gateway.sqs.call import SqsCall
from raftq.gateway.sqs.returning import return_between
from raftq.gateway.sqs.sqs_queue import SqsQueue
from raftq.gateway.ui.browse import MAX_BYTES, MessageBrowser, PeekedMessage, SearchPosition
from raftq.gateway.ui.visit import Visit

MAX_HELD: Final = 10_000
_MAX_SECONDS: Final = 10.0
_VISIBILITY_SECONDS: Final = 60.0
_BATCH_MAX: Final = 1_000
_SEND_A_COPY: Final = "send a copy of the message to its source"

_locks: Final[WeakValueDictionary[str, asyncio.Lock]] = WeakValueDictionary()
"""By queue. Two redrives at once would each have in flight the message that the other looks for."""


async def redrive(visit: Visit, name: str, subscription: str, position: SearchPosition) -> int:
    """Redrive the message, and return 1, or 0 if it is no longer ready. Raises: RaftqError, SqsError."""
    visit.require("manage", name)
    async with _locks.setdefault(name, asyncio.Lock()):
        return await _redrive(visit, name, subscription, position)


async def _redrive(visit: Visit, name: str, subscription: str, position: SearchPosition) -> int:
    call, queue = visit.call, await visit.call.queue(name)
    call.require_key(queue)

    async def anything(_: PeekedMessage) -> bool:
        return True

    page = await MessageBrowser(visit.client, name, subscription).search(
        position, last_partition=position.partition, states=("ready",), matches=anything, limit=1
    )
    if page.unavailable:
        raise InvalidArgument(f"partition {position.partition} is unavailable; nothing was moved")
    if not page.found or page.found[0].message.offset != position.offset:
        return 0
    # Any sender can write this header, so it counts only for a real source.
    origin = str(page.found[0].message.headers.get(DEAD_HEADER_PREFIX + "queue", ""))
    if origin not in await call.sources_of(queue):
        raise InvalidArgument("the message does not come from a source of this dead-letter queue")
    visit.require("send", origin)
    target = await call.queue(origin)
    call.require_key(target)
    if obstacle := await _obstacle(visit, queue, subscription):
        raise InvalidArgument(f"nothing was moved: {obstacle}")
    async with call.task_client(name) if call.task_client else nullcontext(call.client) as client:
        call = replace(call, client=client)
        received: list[Message] = []
        try:
            message = await _receive_up_to(call, queue, subscription, position, received)
            # Publishing can wait on a full queue. But requeueing a message also requeues the later ones of its key.
            if not queue.is_fifo:
                await _requeue(call, [each for each in received if each is not message])
                received = [message]
            way = return_between(call, source=queue, target=target)
            if kept := await way.run([message], remove=lambda _: client.ack([message])):
                raise InvalidArgument(f"the letter stays dead: {kept[message]}")
            received = [each for each in received if each is not message]
        finally:
            await _requeue(call, received)
    return 1


async def _obstacle(visit: Visit, queue: SqsQueue, subscription: str) -> str:
    """Why the queue's messages must not be received now, and what to do instead."""
    described = await visit.client.describe_queue(queue.name, subscription=subscription)
    config = DEFAULTS | queue.config | described.overrides
    if config["paused"]:
        return "the dead-letter queue is paused; resume it first"
    if config["semantics"] == "sqs" and config["delivery_limit"]:
        return (
            "receiving from this queue dead-letters the messages that have reached its own "
            f"Maximum deliveries (maxReceiveCount); clear that setting, or {_SEND_A_COPY}"
        )
    listed = await visit.sqs("ListMessageMoveTasks", SourceArn=visit.call.arn(queue.name))
    if any(each["Status"] in {"RUNNING", "CANCELLING"} for each in listed.get("Results", ())):
        return "the whole queue is being redriven; wait for that, or cancel it"

    async def nothing(_: PeekedMessage) -> bool:
        return False

    page = await MessageBrowser(visit.client, queue.name, subscription).search(
        SearchPosition(0, 0), last_partition=queue.partitions - 1, states=("ready",), matches=nothing, limit=1
    )
    if page.unreadable:
        return (
            "the queue holds messages that cannot be decrypted or decoded, and receiving would "
            f"delay or reject them; give the gateway their key, or {_SEND_A_COPY}"
        )
    return ""


async def _requeue(call: SqsCall, messages: list[Message]) -> None:
    if messages:
        with suppress(RaftqError):  # Their timeout requeues them too.
            await call.client.nack(messages, count=False)


async def _receive_up_to(
    call: SqsCall, queue: SqsQueue, subscription: str, position: SearchPosition, received: list[Message]
) -> Message:
    """Receive until the message at `position` arrives, and return it. Every message is added to `received`."""
    size, deadline = 0, time.monotonic() + _MAX_SECONDS
    while len(received) < MAX_HELD and size < MAX_BYTES and time.monotonic() < deadline:
        # Only one delivery at a time has messages of an ordered key.
        count = _BATCH_MAX if queue.is_fifo else len(received) + 1
        messages = await call.client.receive(
            queue.name,
            subscription=subscription,
            max_messages=min(count, _BATCH_MAX, MAX_HELD - len(received)),
            wait=1,
            visibility_timeout=_VISIBILITY_SECONDS,
        )
        if not messages:
            raise InvalidArgument(
                "the message cannot be received now, so nothing was moved: the queue is at a "
                "delivery limit, or the message or an earlier one of its group is in flight; "
                f"try again, redrive the whole queue, or {_SEND_A_COPY}"
            )
        received += messages
        for each in messages:
            if (each.partition, each.offset) == position:
                return each
            size += len(each.body)
    raise InvalidArgument("too many messages are ahead of this one, so nothing was moved; redrive the whole queue")
