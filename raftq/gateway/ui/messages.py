"""The dashboard's pages and actions for a queue's messages: list, search, find and cancel.

Only the last changes the queue. A `Visit` is one request, with the visitor's user and client. Its `call` gives
access to the gateway's SQS API.
"""

import re
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Final
from urllib.parse import urlencode

from raftq.base.bare_offsets import only_partition
from raftq.base.endings import FILTERED
from raftq.base.limits import MIB
from raftq.base.text.display import in_quotes, shortened
from raftq.base.wire import operations as ops
from raftq.client.internal.requests import ControlRequests
from raftq.errors import InvalidArgument, JobNotFound
from raftq.gateway.sqs.message_ids import original_id
from raftq.gateway.sqs.sqs_queue import SqsQueue
from raftq.gateway.ui import dead_letters, matching, pages
from raftq.gateway.ui.browse import (
    FINISHED,
    RETRYING,
    WAITING,
    MessageBrowser,
    PeekedMessage,
    SearchPage,
    SearchPosition,
)
from raftq.gateway.ui.filter_marker import FilterMarker
from raftq.gateway.ui.forms import integer
from raftq.gateway.ui.job_lookup import found_in_time
from raftq.gateway.ui.rendering import queue_url
from raftq.gateway.ui.visit import Context, Params, Visit
from raftq.jobs.calls.flow_queues import refuse_plans
from raftq.jobs.calls.names import NamedPosition, SqsId, parse_name
from raftq.jobs.calls.resolving import find_message, recent_position

FOUND_BODY_BYTES: Final = MIB

VIEWS: Final = {
    "waiting": ("Waiting", WAITING),
    "ready": ("Ready", ("ready",)),
    "in_flight": ("In flight", ("in_flight",)),
    "delayed": ("Delayed", ("delayed",)),
    "retrying": ("Retrying", (RETRYING,)),
    "dead": ("Dead letters", ("dead",)),
    "log": ("Whole log", (*WAITING, "dead", FINISHED)),
}
_POSITION: Final = re.compile(r"([0-9]{1,4})[:/]([0-9]{1,18})")

_Matcher = Callable[[PeekedMessage], Awaitable[bool]]


def _position(text: str, queue: SqsQueue) -> SearchPosition:
    if (match := _POSITION.fullmatch(text)) is None:
        raise InvalidArgument(f"{in_quotes(shortened(text, 60))} is not a partition and offset such as 0:42")
    if int(match[1]) >= queue.partitions:
        raise InvalidArgument(f"queue {queue.name!r} has no partition {match[1]}")
    return SearchPosition(int(match[1]), int(match[2]))


def _containing(text: str) -> _Matcher:
    wanted = matching.folded(text)

    async def matches(peeked: PeekedMessage) -> bool:
        return wanted in matching.folded(peeked.error) or matching.contains(peeked.message, wanted)

    return matches


def _unless_filtered(matches: _Matcher, marker: FilterMarker) -> _Matcher:
    async def is_listed(peeked: PeekedMessage) -> bool:
        return (await marker.marked(peeked)).state != FILTERED and await matches(peeked)

    return is_listed


async def page(visit: Visit, params: Params) -> Context:
    visit.require("receive", params["name"])
    context = await pages.queue_context(visit, params)
    queue, totals = await visit.call.queue(params["name"]), context["totals"]
    subscription, text = context["subscription"], params.get("q", "")
    wanted = params.get("id", "").strip()
    partition, offset = integer(params, "partition"), integer(params, "offset")
    only_dead = totals["own_dead"] and not totals["depth"]
    view = params.get("view", "log" if offset is not None else "dead" if only_dead else "waiting")
    if view not in VIEWS:
        raise InvalidArgument(f"view is one of {', '.join(VIEWS)}")
    if offset is not None and partition is None:
        only_partition(queue.name, queue.partitions, "give the partition too")
    start = _position(params.get("from", f"{partition or 0}:{offset or 0}"), queue)
    stats = context["queue"].subscriptions.get(subscription)
    # It gives the state "filtered" to messages that the subscription's filter leaves out.
    marker = FilterMarker(visit.client, queue.name, subscription, stats.filter if stats else None)
    if wanted:
        try:
            found = await _find(visit, queue, subscription, wanted, start)
            found.found = [await marker.marked(each) for each in found.found]
        except (InvalidArgument, JobNotFound) as error:
            found, context["error"] = SearchPage([]), str(error)
    else:
        found = await MessageBrowser(visit.client, queue.name, subscription).search(
            start,
            last_partition=queue.partitions - 1 if partition is None else partition,
            states=VIEWS[view][1],
            matches=_unless_filtered(_containing(text), marker),
            limit=pages.MESSAGES_PER_PAGE,
        )
    query = {"subscription": subscription, "id": wanted, "q": text, "view": view}
    query |= {"partition": "" if partition is None else str(partition)}
    query = {name: value for name, value in query.items() if value}
    following = found.next and {"from": f"{found.next.partition}:{found.next.offset}"}
    return context | {
        "is_only_read": pages.is_only_read(context["queue"], subscription),
        "views": VIEWS,
        "view": view,
        "text": text,
        "wanted": wanted,
        "result": found,
        "found_body_bytes": FOUND_BODY_BYTES,
        "ids": [await original_id(visit.call, queue, each.message) for each in found.found],
        "letters": await dead_letters.details(visit, queue.name, subscription, found.found),
        "redriven": integer(params, "redriven"),
        "redriven_flows": integer(params, "flows"),
        "search": urlencode(query | {"from": f"{start.partition}:{start.offset}"}),
        "is_full": found.is_full(pages.MESSAGES_PER_PAGE),
        "start": start,
        "first_url": queue_url(queue.name, "messages", **query),
        "next_url": following and queue_url(queue.name, "messages", **query, **following),
    }


async def _find(visit: Visit, queue: SqsQueue, subscription: str, wanted: str, start: SearchPosition) -> SearchPage:
    """Find the message that `wanted` names, in any notation. A search for an SQS id continues from `start`."""
    browser, everything = MessageBrowser(visit.client, queue.name, subscription), VIEWS["log"][1]
    name = parse_name(wanted)
    if isinstance(name, SqsId):
        wanted = name.text
        position = None if any(start) else await _recent_position(visit, queue, wanted)
    else:
        if isinstance(name, NamedPosition) and name.partition is None:
            remedy = f"give the partition too, as in 0:{name.offset}"
            name = name._replace(partition=only_partition(queue.name, queue.partitions, remedy))
        partition, offset, *_ = await found_in_time(find_message(visit.client, queue.name, name))
        position = _position(f"{partition}:{offset}", queue)
    if position is not None:
        page = await browser.search(
            position, last_partition=position.partition, states=everything, matches=_containing(""), limit=1
        )
        found = [each for each in page.found if each.message.offset == position.offset]
        return SearchPage(found, unavailable=page.unavailable)

    async def has_id(peeked: PeekedMessage) -> bool:
        return await original_id(visit.call, queue, peeked.message) == wanted

    page = await browser.search(
        start,
        last_partition=queue.partitions - 1,
        states=(*WAITING, "dead"),
        matches=has_id,
        limit=pages.MESSAGES_PER_PAGE,
    )
    page.next = None if page.found else page.next
    return page


async def _recent_position(visit: Visit, queue: SqsQueue, wanted: str) -> SearchPosition | None:
    [stats] = await visit.client.queue_stats(queue.name)
    if stats.unavailable_partitions:
        return None
    found = await recent_position(visit.client, queue.name, wanted)
    return None if found is None else SearchPosition(*found)


async def cancel(visit: Visit, params: Params) -> str:
    """Cancel one message, and show it again."""
    name = params["name"]
    partition, offset = integer(params, "partition"), integer(params, "offset")
    if partition is None or offset is None:
        raise InvalidArgument("give the partition and offset of a message")
    refuse_plans(name)  # A workflow's message must not be cancelled once the workflow has begun.
    requests = ControlRequests(visit.client)
    request = partial(ops.CANCEL, name=name, id=await visit.queue_id(params), offsets=[[partition, offset]])
    # `ready=True` needs the permission `receive` too. A scheduled message does not, so try without it first.
    cancelled = (await requests.call(request()))["cancelled"] or (await requests.call(request(ready=True)))["cancelled"]
    return queue_url(
        name,
        "messages",
        id=f"{partition}:{offset}",
        done="cancelled" if cancelled else "not_cancelled",
    )
