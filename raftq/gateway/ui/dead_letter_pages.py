"""The dashboard's pages and actions that list and redrive dead letters.

A queue's own dead letters are redriven in place. A separate dead-letter queue is redriven by an SQS move task.
"""

import asyncio
import time
from contextlib import nullcontext, suppress
from dataclasses import replace
from typing import Final
from urllib.parse import parse_qsl
from weakref import WeakValueDictionary

from raftq import DeadLetter, Message
from raftq.base.ids import DEFAULT_SUBSCRIPTION, only_partition
from raftq.base.queue_options import DEFAULTS
from raftq.base.reserved_names import DEAD_HEADER_PREFIX
from raftq.client.internal.serving import make_room
from raftq.errors import AccessDenied, InvalidArgument, RaftqError
from raftq.gateway.sqs.call import SqsCall
from raftq.gateway.sqs.move_tasks import HISTORY, return_between
from raftq.gateway.sqs.sqs_queue import SqsQueue
from raftq.gateway.ui import pages
from raftq.gateway.ui.browse import MAX_BYTES, PAGE_BYTES, MessageBrowser, PeekedMessage, SearchPosition
from raftq.gateway.ui.forms import integer
from raftq.gateway.ui.rendering import queue_url
from raftq.gateway.ui.visit import Context, Params, Visit
from raftq.jobs.calls.flows.advice import flows_of_dead
from raftq.jobs.calls.job_summary import DeadLetterOrigin
from raftq.jobs.calls.result_records import MemberErrors

MAX_HELD: Final = 10_000
_MAX_SECONDS: Final = 10.0
_VISIBILITY_SECONDS: Final = 60.0
_BATCH_MAX: Final = 1_000
_SEND_A_COPY: Final = "send a copy of the message to its source"

_locks: Final[WeakValueDictionary[str, asyncio.Lock]] = WeakValueDictionary()
"""By queue. Two redrives at once would each have in flight the message that the other looks for."""


async def return_one(visit: Visit, name: str, subscription: str, position: SearchPosition) -> int:
    """Redrive the message, and return 1, or 0 if it is no longer ready. Raises: RaftqError, SqsError.

    A receive cannot ask for a particular message. So those ahead of it are received too, and requeued without
    counting as failures. The copy is published before the message is acknowledged. A queue in
    which receiving could dead-letter a message, or end a move task early, is refused.
    """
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


async def page(visit: Visit, params: Params) -> Context:
    """A page of dead letters, starting in `partition` after the offset `after`."""
    context = await pages.queue_context(visit, params)
    client, name, subscription = visit.client, params["name"], context["subscription"]
    may_peek = visit.user.may("receive", name, subscription)
    if not may_peek and not visit.user.may("manage", name, subscription):
        raise AccessDenied("dead letters need the receive or manage permission")
    first, after = integer(params, "partition"), integer(params, "after")
    description = await client.describe_queue(name, subscription=subscription)
    if first is None:
        first = 0 if after is None else only_partition(name, len(description.partitions), "give the partition too")
    letters: list[DeadLetter] = []
    # One at a time, because letters can be larger than the queue's present `max_message_bytes`.
    for row in sorted(description.partitions, key=lambda row: row.partition)[first:]:
        counts = row.subscriptions.get(subscription)
        offset = after if row.partition == first else None
        while may_peek and counts and counts.dead and len(letters) <= _page_length(letters):
            found = await client.dead_letters(
                name, subscription=subscription, partition=row.partition, after_offset=offset, limit=1
            )
            if not found:
                break
            letters += found
            await make_room(len(found[0].body))
            offset = found[-1].offset
    size = _page_length(letters)
    errors = MemberErrors.of_flows(client, name)
    return context | {
        "letters": [await errors.added_to_letter(each) for each in letters[:size]],
        "has_more": len(letters) > size,
        "forwarded_to": None if context["lost_target"] else description.config.get("dead_letter_queue"),
        "redriven": integer(params, "redriven"),
        "redriven_flows": integer(params, "flows"),
    }


def _page_length(letters: list[DeadLetter]) -> int:
    """The number of dead letters on a page that begins with these."""
    size = 0
    for count, letter in enumerate(letters[: pages.MESSAGES_PER_PAGE], 1):
        size += len(letter.body)
        if size >= PAGE_BYTES:
            return count
    return pages.MESSAGES_PER_PAGE


async def details(visit: Visit, name: str, subscription: str, found: list[PeekedMessage]) -> list[DeadLetter | None]:
    """For each message, its error and deliveries if it is a dead letter and they can be read."""

    async def letter(peeked: PeekedMessage) -> DeadLetter | None:
        partition, offset = peeked.message.partition, peeked.message.offset
        if peeked.state == "dead":
            with suppress(RaftqError):
                letters = await visit.client.dead_letters(
                    name,
                    subscription=subscription,
                    partition=partition,
                    after_offset=offset - 1 if offset else None,
                    limit=1,
                )
                return next((each for each in letters if each.offset == offset), None)
        return None

    return await asyncio.gather(*map(letter, found))


def _after_redrive(params: Params, count: int, flows: int = 0) -> str:
    """Return the URL to go to: the search that found the message, or else the list of dead letters."""
    search = dict(parse_qsl(params.get("search", "")))
    query: dict[str, str] = {key: search[key] for key in ("id", "q", "view", "partition", "from") if key in search}
    query["subscription"] = params.get("subscription", DEFAULT_SUBSCRIPTION)
    if flows:
        query["flows"] = str(flows)
    return queue_url(params["name"], "messages" if search else "dead", **query, redriven=count)


async def redrive(visit: Visit, params: Params) -> str:
    """Redrive one dead letter, or all of a subscription."""
    partition, offset = integer(params, "partition"), integer(params, "offset")
    offsets = None if partition is None or offset is None else [(partition, offset)]
    if offsets is None and "all" not in params:
        raise InvalidArgument("give the partition and offset of a dead letter, or `all`")
    name, subscription = params["name"], params.get("subscription", DEFAULT_SUBSCRIPTION)
    origin = DeadLetterOrigin(name, subscription)
    flows = await flows_of_dead(visit.client, origin, positions=offsets)
    done = await visit.client.redrive(name, subscription=subscription, offsets=offsets)
    return _after_redrive(params, done.count, len(flows))


async def move_one(visit: Visit, params: Params) -> str:
    """Redrive one message of a dead-letter queue."""
    partition, offset = integer(params, "partition"), integer(params, "offset")
    if partition is None or offset is None:
        raise InvalidArgument("give the partition and offset of a message")
    subscription, position = (params.get("subscription", DEFAULT_SUBSCRIPTION), SearchPosition(partition, offset))
    count = await return_one(visit, params["name"], subscription, position)
    return _after_redrive(params, count)


async def moves(visit: Visit, params: Params) -> Context:
    context = await pages.queue_context(visit, params)
    arn = visit.call.arn(params["name"])
    listed = await visit.sqs("ListMessageMoveTasks", SourceArn=arn, MaxResults=HISTORY)
    return context | {"tasks": listed.get("Results", [])}


async def latest_move(visit: Visit, params: Params) -> str:
    """When the queue's latest redrive began, or "" if it has had none."""
    listed = await visit.sqs("ListMessageMoveTasks", SourceArn=visit.call.arn(params["name"]))
    return "".join(str(each["StartedTimestamp"]) for each in listed.get("Results", []))


async def start_move(visit: Visit, params: Params) -> str:
    if "latest" in params and params["latest"] != await latest_move(visit, params):
        raise InvalidArgument("nothing was started: a redrive has begun since you were asked")
    destination = params.get("destination", "").strip()
    await visit.sqs(
        "StartMessageMoveTask",
        SourceArn=visit.call.arn(params["name"]),
        DestinationArn=visit.call.arn(destination) if destination else None,
        MaxNumberOfMessagesPerSecond=integer(params, "rate"),
    )
    return queue_url(params["name"], "move")


async def cancel_move(visit: Visit, params: Params) -> str:
    await visit.sqs("CancelMessageMoveTask", TaskHandle=params.get("task", ""))
    return queue_url(params["name"], "move")
