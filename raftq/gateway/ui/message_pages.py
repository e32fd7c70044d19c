"""The dashboard's pages and actions for a queue's messages: list, search, find, send and cancel.

A search ignores letter case, and also looks inside JSON escapes. The form that sends a message sends one, however
often it is submitted, and to whichever gateways.
"""

import json
import re
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial
from hashlib import sha256
from itertools import chain
from typing import Final
from urllib.parse import urlencode
from uuid import uuid4

from raftq import AsyncClient, Producer, Receipt
from raftq.base.endings import FILTERED
from raftq.base.filters import Filter, Matcher, encode_filter
from raftq.base.filters.revisions import FilterHistory
from raftq.base.ids import only_partition
from raftq.base.limits import KIB, MIB
from raftq.base.text.display import in_quotes, shortened
from raftq.base.text.parsing import parse_duration_with_unit
from raftq.base.wire import operations as ops
from raftq.client.internal.client_state import adaptive_timeout
from raftq.client.internal.control_requests import ControlRequests
from raftq.client.internal.message_copies import BaseMessage
from raftq.client.internal.own_sends import SingleSend, check_send
from raftq.client.options import MessageOptions
from raftq.errors import InvalidArgument, JobNotFound, RaftqError
from raftq.gateway.clients import GatewayClient
from raftq.gateway.sqs.publishing import OutgoingMessage, Published, SqsPublisher, send_options
from raftq.gateway.sqs.sqs_message import MessageAttribute, message_id, original_id, to_headers
from raftq.gateway.sqs.sqs_queue import SqsQueue
from raftq.gateway.ui import dead_letter_pages, pages
from raftq.gateway.ui.browse import (
    FINISHED,
    RETRYING,
    WAITING,
    MessageBrowser,
    PeekedMessage,
    SearchPage,
    SearchPosition,
)
from raftq.gateway.ui.forms import blaming, integer
from raftq.gateway.ui.job_pages import found_in_time
from raftq.gateway.ui.queue_settings import type_of
from raftq.gateway.ui.rendering import queue_url
from raftq.gateway.ui.visit import Context, Params, Visit
from raftq.jobs.calls.log_names import refuse_plans
from raftq.jobs.calls.message_names import NamedPosition, SqsId, find_message, parse_name, recent_position

_REQUEST_SECONDS: Final = 2.0

_WINDOW_BYTES: Final = 512 * KIB
_OVERLAP_BYTES: Final = 128 * KIB
_ESCAPE_LEVELS: Final = 2
"""An envelope, such as that of SNS, holds JSON in a JSON string."""
_NO_ESCAPE: Final = re.compile(r"\\(?![/bfnrt]|u[0-9a-fA-F]{4})")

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

MAX_FORM_BYTES: Final = 4 * MIB
"""Encoding triples a text that is not ASCII, so a body of 1 MiB fits."""
_MESSAGE_ID: Final = re.compile(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}")
_CONTENT: Final = ("body", "key", "dedup_id", "delay", "priority", "attributes")


class FilterMarker:
    """Gives the state "filtered" to the results of a `MessageBrowser`. It caches each partition's filters.

    A leader reports a filtered message as finished, just like an acknowledged one. So this matches the message's
    headers against the filter that the subscription had at the time.
    """

    def __init__(self, client: AsyncClient, queue: str, subscription: str, wanted: Filter | None) -> None:
        self._client = client
        self._queue = queue
        self._subscription = subscription
        self._text = encode_filter(wanted)
        self._histories: dict[int, FilterHistory | None] = {}

    async def marked(self, peeked: PeekedMessage) -> PeekedMessage:
        """Mark the message if the filter that applied at its offset is known to have left it out."""
        message = peeked.message
        if peeked.state != FINISHED or not self._text:
            return peeked
        if message.partition not in self._histories:
            self._histories[message.partition] = await self._history(message.partition)
        history = self._histories[message.partition]
        if history is not None and history.has_filtered(message.offset, message.headers):
            return peeked._replace(state=FILTERED)
        return peeked

    async def _history(self, partition: int) -> FilterHistory | None:
        """Fetch the subscription's past filters in a partition. Return None if its leader does not respond."""
        requests = ControlRequests(self._client, adaptive_timeout(self._client, _REQUEST_SECONDS))
        try:
            found = await requests.changed_filter(self._queue, self._subscription, partition)
        except RaftqError as error:
            if not error.retriable:
                raise
            return None
        if found is None:
            return FilterHistory(self._text)
        return FilterHistory(found["filter"], found["since"], found["periods"])


def folded(text: str) -> str:
    """Return the text without letter case. Line breaks and tabs become spaces, since a search field has none."""
    return text.casefold().replace("\r\n", " ").replace("\n", " ").replace("\t", " ")


def _windows(body: bytes) -> Iterator[bytes]:
    """Yield overlapping parts of a body, because folded text can take a dozen times its size."""
    for start in range(0, len(body), _WINDOW_BYTES):
        yield body[start : start + _WINDOW_BYTES + _OVERLAP_BYTES]


def contains(message: BaseMessage, wanted: str) -> bool:
    """Whether the body, the key or a header has the `folded` text, as stored or as JSON means it."""
    if not wanted:
        return True
    for part in chain(_windows(message.body), (message.key, *message.headers, *message.headers.values())):
        if part is None:
            continue
        text = part.decode(errors="replace") if isinstance(part, bytes) else str(part)
        if wanted in folded(text):
            return True
        for _ in range(_ESCAPE_LEVELS):
            if "\\" not in text:
                break
            if wanted in folded(text := _unescaped(text)):
                return True
    return False


def _unescaped(text: str) -> str:
    """Resolve JSON escapes. The text is made one valid JSON string, so no Python code runs for each escape."""
    text = text.replace("\\\\", "\\u005c").replace('\\"', '"')
    text = _NO_ESCAPE.sub(r"\\u005c", text).replace('"', '\\"')
    return str(json.loads(f'"{text}"', strict=False))


def _position(text: str, queue: SqsQueue) -> SearchPosition:
    if (match := _POSITION.fullmatch(text)) is None:
        raise InvalidArgument(f"{in_quotes(shortened(text, 60))} is not a partition and offset such as 0:42")
    if int(match[1]) >= queue.partitions:
        raise InvalidArgument(f"queue {queue.name!r} has no partition {match[1]}")
    return SearchPosition(int(match[1]), int(match[2]))


def _containing(text: str) -> _Matcher:
    wanted = folded(text)

    async def matches(peeked: PeekedMessage) -> bool:
        return wanted in folded(peeked.error) or contains(peeked.message, wanted)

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
        "letters": await dead_letter_pages.details(visit, queue.name, subscription, found.found),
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


async def send_form(visit: Visit, params: Params) -> Context:
    visit.require("send", params["name"])
    queue, sent = await visit.call.queue(params["name"]), params.get("sent", "")
    return await pages.queue_context(visit, params) | {
        "destination": queue,
        "is_native": type_of(queue) == "native",  # Not an SQS queue.
        # On a marked queue, the gateway encrypts.
        "lacks_key": (queue.is_encrypted or queue.is_marked) and not visit.call.settings.has_key(queue.name),
        "new_token": uuid4().hex,
        "max_form_bytes": MAX_FORM_BYTES,
        "sent": sent if _MESSAGE_ID.fullmatch(sent) else None,
        "is_duplicate": "duplicate" in params,
        "is_unmatched": "unmatched" in params,
    }


class _SinglePublisher(SqsPublisher):
    """Publishes the message of one SendMessage as a `SingleSend`."""

    def __init__(self, once: SingleSend) -> None:
        super().__init__()
        self._once = once

    async def publish(
        self, _client: GatewayClient, _queue: SqsQueue, messages: Sequence[OutgoingMessage]
    ) -> list[Published]:
        async def send(producer: Producer) -> Receipt:
            return (await producer.send_many([messages[0].body], acks="quorum", **send_options(messages)))[0]

        return [await self._once.run(send, key=each.key, dedup_id=each.dedup_id) for each in messages]


def _name_of_send(params: Params) -> str:
    """A form that was edited since it was submitted, as after the Back button, is another send."""
    parts = [params.get("token") or uuid4().hex, *(params.get(name, "") for name in _CONTENT)]
    return "dashboard-" + sha256(json.dumps(parts).encode()).hexdigest()[:32]


def _attributes(text: str) -> dict[str, str]:
    attributes = {}
    for line in filter(str.strip, text.replace("\r\n", "\n").split("\n")):
        name, equals, value = line.partition("=")
        if not equals or not name.strip() or name.strip() in attributes:
            raise InvalidArgument(f"write each attribute once, as name=value, not {in_quotes(shortened(line, 60))}")
        attributes[name.strip()] = value.strip()
    return attributes


async def _matches_no_filter(visit: Visit, name: str, headers: Mapping[str, str]) -> bool:
    [stats] = await visit.client.queue_stats(name)
    filters = [encode_filter(each.filter or None) for each in stats.subscriptions.values()]
    return bool(filters) and not Matcher(filters).match(headers)


async def send(visit: Visit, params: Params) -> str:
    queue = await visit.call.queue(params["name"])
    visit.require("send", queue.name)
    is_native = type_of(queue) == "native"
    body = params.get("body", "").replace("\r\n", "\n")  # Browsers submit every newline as CRLF.
    key, dedup_id, delay = (params.get(name, "").strip() or None for name in ("key", "dedup_id", "delay"))
    seconds = parse_duration_with_unit(delay, "delay") if delay else None
    with blaming("key"):
        check_send(key=key and key.encode())
    with blaming("attributes"):
        attributes = _attributes(params.get("attributes", ""))
        check_send(headers=attributes)
        if not is_native:
            to_headers({name: MessageAttribute("String", text) for name, text in attributes.items()})
    is_unmatched = await _matches_no_filter(visit, queue.name, attributes)
    queue_id = await visit.queue_id(params)
    once = SingleSend(client=visit.client, queue=queue.name, queue_id=queue_id, name=_name_of_send(params))
    if is_native:
        options: MessageOptions = {"delay": seconds, "dedup_id": dedup_id, "acks": "quorum"}
        if priority := integer(params, "priority"):
            options["priority"] = priority
        routed = key.encode() if key else None
        with blaming("body"):
            stored = visit.call.stored_body(queue, body.encode())
            receipt = await once.run(
                lambda producer: producer.send(stored, key=routed, headers=attributes, **options),
                key=routed,
                dedup_id=dedup_id,
            )
        sent, is_duplicate = message_id(queue, *receipt[:2]), receipt.duplicate
    else:
        if seconds is not None and not float(seconds).is_integer():
            raise InvalidArgument("delay of an SQS message is a whole number of seconds")
        if queue.is_fifo and not dedup_id and queue.setting("ContentBasedDeduplication") != "true":
            dedup_id = once.name
        visit = replace(visit, call=replace(visit.call, publisher=_SinglePublisher(once)))
        with blaming("body"):
            result = await visit.sqs(
                "SendMessage",
                QueueUrl=queue.name,
                MessageBody=body,
                MessageGroupId=key,
                MessageDeduplicationId=dedup_id,
                DelaySeconds=None if seconds is None else int(seconds),
                MessageAttributes={
                    name: {"DataType": "String", "StringValue": text} for name, text in attributes.items()
                },
            )
        sent, is_duplicate = result["MessageId"], visit.call.is_duplicate
    outcome = "&duplicate=1" if is_duplicate else "&unmatched=1" if is_unmatched else ""
    return queue_url(queue.name, "send", sent=sent) + outcome
