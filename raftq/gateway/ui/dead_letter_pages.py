"""The dashboard's pages and actions that list and redrive dead letters.

A queue's own dead letters are redriven in place. A separate dead-letter queue is redriven by an SQS move task.
"""

import asyncio
from contextlib import suppress
from typing import Final
from urllib.parse import parse_qsl
from weakref import WeakValueDictionary

from raftq import DeadLetter
from raftq.base.ids import DEFAULT_SUBSCRIPTION, only_partition
from raftq.base.reserved_names import DEAD_HEADER_PREFIX
from raftq.client.internal.dead_letter_return import check_removal, return_from_log
from raftq.client.internal.message_walk import MessageWalker, WalkedMessage
from raftq.client.internal.serving import make_room
from raftq.errors import AccessDenied, InvalidArgument, RaftqError
from raftq.gateway.sqs.move_tasks import HISTORY, return_between
from raftq.gateway.sqs.sqs_queue import SqsQueue
from raftq.gateway.ui import pages
from raftq.gateway.ui.browse import PAGE_BYTES, PeekedMessage, SearchPosition
from raftq.gateway.ui.forms import integer
from raftq.gateway.ui.rendering import queue_url
from raftq.gateway.ui.visit import Context, Params, Visit
from raftq.jobs.calls.flows.advice import flows_of_dead
from raftq.jobs.calls.job_summary import DeadLetterOrigin
from raftq.jobs.calls.result_records import MemberErrors

_locks: Final[WeakValueDictionary[str, asyncio.Lock]] = WeakValueDictionary()
"""By queue. Two redrives of one message at once would each send a copy."""


async def return_one(visit: Visit, name: str, subscription: str, position: SearchPosition) -> int:
    """Redrive the message, and return 1, or 0 if it is no longer ready. Raises: RaftqError, SqsError.

    It is read from the log and removed by its offset, because receiving up to it would raise the receive counts of
    those ahead of it. The copy is published before the removal.
    """
    visit.require("manage", name)
    async with _locks.setdefault(name, asyncio.Lock()):
        return await _redrive(visit, name, subscription, position)


async def _redrive(visit: Visit, name: str, subscription: str, position: SearchPosition) -> int:
    call, queue = visit.call, await visit.call.queue(name)
    call.require_key(queue)
    letter = await _read_ready(visit, queue, subscription, position)
    if letter is None:
        return 0
    # Any sender can write this header, so it counts only for a real source.
    origin = str(letter.message.headers.get(DEAD_HEADER_PREFIX + "queue", ""))
    if origin not in await call.sources_of(queue):
        raise InvalidArgument("the message does not come from a source of this dead-letter queue")
    visit.require("send", origin)
    target = await call.queue(origin)
    call.require_key(target)
    if obstacle := await _obstacle(visit, queue, subscription):
        raise InvalidArgument(f"nothing was moved: {obstacle}")
    # The removal needs `send` on the dead-letter queue. A redrive does not, and `manage` allows even a purge.
    await check_removal(visit.gateway_client, name)
    returner = return_between(call, source=queue, target=target)
    if kept := await return_from_log(visit.gateway_client, returner, [letter], on_removed=lambda _: None):
        raise InvalidArgument(f"the letter stays dead: {kept[letter.message]}")
    return 1


async def _read_ready(
    visit: Visit, queue: SqsQueue, subscription: str, position: SearchPosition
) -> WalkedMessage | None:
    """Return the message at `position` if it is ready. Raises: RaftqError."""
    walker = await MessageWalker.open(visit.client, queue.name, subscription=subscription)
    if position.partition >= walker.partitions:
        return None
    offsets = range(position.offset, position.offset + 1)
    found: list[WalkedMessage] = []
    async for step in walker.walk(position.partition, offsets, tried=None, keeps=lambda row: row.state == "ready"):
        if step.unreadable:
            raise InvalidArgument("nothing was moved: the message cannot be decrypted or decoded")
        found += step.found
    return found[0] if found else None


async def _obstacle(visit: Visit, queue: SqsQueue, subscription: str) -> str:
    """Why no single message may leave the queue now, and what to do instead."""
    described = await visit.client.describe_queue(queue.name, subscription=subscription)
    if (queue.config | described.overrides).get("paused"):
        return "the dead-letter queue is paused; resume it first"
    if len(described.subscriptions) > 1:
        return (
            "the dead-letter queue has several subscriptions, and all would lose the message; "
            "redrive the whole queue, or send a copy of the message to its source"
        )
    listed = await visit.sqs("ListMessageMoveTasks", SourceArn=visit.call.arn(queue.name))
    if any(each["Status"] in {"RUNNING", "CANCELLING"} for each in listed.get("Results", ())):
        return "the whole queue is being redriven; wait for that, or cancel it"
    return ""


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
