"""The dashboard's form that sends a message. However often it is submitted, and to whichever gateways, it sends one."""

import json
import re
from collections.abc import Mapping, Sequence
from dataclasses import replace
from hashlib import sha256
from typing import Final
from uuid import uuid4

from raftq import Producer, Receipt
from raftq.base.filters import Matcher, encode_filter
from raftq.base.limits import MIB
from raftq.base.text.display import in_quotes, shortened
from raftq.base.text.units import parse_duration_with_unit
from raftq.client.internal.sending import check_send
from raftq.client.internal.single_send import SingleSend
from raftq.client.options import MessageOptions
from raftq.errors import InvalidArgument
from raftq.gateway.federation import GatewayClient
from raftq.gateway.sqs.content import MessageAttribute, to_headers
from raftq.gateway.sqs.message_ids import message_id
from raftq.gateway.sqs.publishing import OutgoingMessage, Published, SqsPublisher, send_options
from raftq.gateway.sqs.sqs_queue import SqsQueue
from raftq.gateway.ui import pages
from raftq.gateway.ui.forms import integer
from raftq.gateway.ui.queue_settings import type_of
from raftq.gateway.ui.refusals import blaming
from raftq.gateway.ui.rendering import queue_url
from raftq.gateway.ui.visit import Context, Params, Visit

MAX_FORM_BYTES: Final = 4 * MIB
"""Encoding triples a text that is not ASCII, so a body of 1 MiB fits."""
_MESSAGE_ID: Final = re.compile(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}")
_CONTENT: Final = ("body", "key", "dedup_id", "delay", "priority", "attributes")


async def form(visit: Visit, params: Params) -> Context:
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
            receipt = await once.run(
                lambda producer: producer.send(body.encode(), key=routed, headers=attributes, **options),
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
