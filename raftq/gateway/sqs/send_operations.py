"""The SQS operations SendMessage and SendMessageBatch: they validate messages, and turn them into raftq's.

`publishing.py` then sends them to the cluster.

A FIFO queue's `DeduplicationScope` decides the form of a dedup id.
A queue remembers `ID` under the scope "queue", and `GROUP ID` under "messageGroup". A change records its
time in a label. For a dedup window after that, a send first looks for its id in the other form.

Gateways cache labels, so a change has two steps and waits for the caches after each. After the first, every
gateway looks for both forms, before any stores the new one. After the second, none uses the old scope.
"""

import asyncio
import re
import time
from collections.abc import Mapping, Sequence
from hashlib import sha256
from typing import Final

import msgspec

from raftq import Receipt
from raftq.base.call_errors import own_copy
from raftq.base.limits import SECOND
from raftq.base.reserved_names import SQS_HEADER_PREFIX, SQS_LABEL_PREFIX, SQS_SENDER_HEADER, OwnLabels, OwnSender
from raftq.base.task_groups import together
from raftq.errors import RaftqError
from raftq.gateway.clients import OriginalPosition, cluster_of, original_in, partition_name
from raftq.gateway.sqs import attributes, sqs_message
from raftq.gateway.sqs.call import (
    CACHE_AGE_SECONDS,
    Json,
    Outcome,
    QueueRequest,
    RequestShape,
    SqsCall,
    batch_result,
    check_batch,
    single_result,
)
from raftq.gateway.sqs.errors import SqsError, check_range, check_token, invalid, invalid_value, missing, translate
from raftq.gateway.sqs.publishing import NO_DELAY, OutgoingMessage
from raftq.gateway.sqs.sqs_message import MessageAttribute, message_id, sequence_number, storing_queue
from raftq.gateway.sqs.sqs_queue import MAX_MESSAGE_BYTES, SqsQueue

_SCOPE: Final = "DeduplicationScope"
_CHANGED: Final = "ScopeChangedTimestamp"
CHANGED_LABEL: Final = SQS_LABEL_PREFIX + _CHANGED
_MARGIN_SECONDS: Final = 120
"""For caches, for sends that were in flight during the change, and for the gateways' clocks."""

_TRACE_HEADER: Final = re.compile(r"[ -~]{1,512}")
_WRONG_TYPE: Final = "The request include parameter that is not valid for this queue type."
"""As AWS spells it."""


def _is_per_group(queue: SqsQueue) -> bool:
    return queue.setting(_SCOPE) == "messageGroup"


def _form(*, group: str | None, dedup_id: str, is_per_group: bool) -> str:
    """Return a dedup id in the form of one scope. An id has no spaces, so the two forms never coincide."""
    return f"{group} {dedup_id}" if is_per_group else dedup_id


def stored_dedup_id(queue: SqsQueue, *, group: str | None, dedup_id: str) -> str:
    """The raftq dedup id of a new message."""
    return _form(group=group, dedup_id=dedup_id, is_per_group=_is_per_group(queue))


def has_scope_changed(queue: SqsQueue) -> bool:
    """Whether the queue may remember ids of the other scope."""
    if not (changed := queue.number(_CHANGED)) or not (queue.is_fifo and queue.deduplicates):
        return False
    window: int = queue.config["dedup_window_us"]
    return time.time() < changed + window / SECOND + _MARGIN_SECONDS


async def original_in_other_scope(
    call: SqsCall, queue: SqsQueue, *, group: str, dedup_id: str
) -> OriginalPosition | None:
    """The message with this group and id that was sent under the other scope.

    A bare id does not tell the group, so the original's key must. If that has left the log, the send
    counts as new: it may be of another group, and a loss is worse than a duplicate.
    """
    is_bare = _is_per_group(queue)
    other = _form(group=group, dedup_id=dedup_id, is_per_group=not is_bare)
    return await original_in(call.client, queue.name, key=group.encode(), dedup_id=other, compares_key=is_bare)


async def outlast_predecessor(queue: SqsQueue) -> None:
    """Wait after a creation until no gateway's cache can have a deleted queue of this name, with its old scope.

    The old scope loses messages only if the new scope is the narrower one. A call that finds the queue just
    created waits too, because the call that created it may still be waiting, or have failed.
    """
    if _is_per_group(queue) and time.time() < queue.number("CreatedTimestamp") + _MARGIN_SECONDS:
        await asyncio.sleep(CACHE_AGE_SECONDS)


async def set_scoped_labels(
    call: SqsCall, queue: SqsQueue, labels: Mapping[str, str | None], *, has_room: bool
) -> None:
    """Change labels, which may include the scope. `has_room` says whether `CHANGED_LABEL` fits as well.

    If they include it, this waits for the gateways' caches to expire, even if the scope does not change:
    the call may be the retry of one that failed during that wait.
    """
    scope = labels.get(SQS_LABEL_PREFIX + _SCOPE)
    is_recorded = has_room and scope and (scope == "messageGroup") != _is_per_group(queue)
    for step in ({}, labels) if is_recorded else (labels,):
        changed = {CHANGED_LABEL: str(int(time.time()))} if is_recorded else {}
        await call.client.update_labels(queue.name, OwnLabels({**step, **changed}))
        call.cache.clear()
        if scope:
            await asyncio.sleep(CACHE_AGE_SECONDS)


class _MessageFields(RequestShape, kw_only=True, dict=True):
    message_body: str
    """Decoding moves it to `body`, and leaves it empty."""
    delay_seconds: int | None = None
    message_attributes: dict[str, MessageAttribute] = msgspec.field(default_factory=dict)
    message_system_attributes: dict[str, MessageAttribute] = msgspec.field(default_factory=dict)
    message_deduplication_id: str | None = None
    message_group_id: str | None = None

    def __post_init__(self) -> None:
        # A send may wait for long, and a string with one emoji takes four bytes for each character.
        self.body = self.message_body.encode()
        self.message_body = ""

    @property
    def size(self) -> int:
        return len(self.body) + sqs_message.attributes_size(self.message_attributes)


class _SendMessageRequest(_MessageFields):
    queue_url: str


class _SendEntry(_MessageFields):
    id: str


class _SendBatchRequest(QueueRequest):
    entries: tuple[_SendEntry, ...] = ()


def _require_fifo_ids(queue: SqsQueue, message: _MessageFields) -> None:
    if not queue.is_fifo:
        return
    if message.message_group_id is None:
        raise missing("MessageGroupId")
    needs_id = queue.deduplicates and queue.setting("ContentBasedDeduplication") != "true"
    if needs_id and message.message_deduplication_id is None:
        raise invalid(
            "The queue should either have ContentBasedDeduplication enabled or "
            "MessageDeduplicationId provided explicitly"
        )


def _validate(queue: SqsQueue, message: _MessageFields) -> None:
    if not message.body:
        raise missing("MessageBody")
    if message.size > queue.max_message_bytes:
        raise invalid(
            f"One or more parameters are invalid. Reason: Message must be shorter than {queue.max_message_bytes} bytes."
        )
    sqs_message.check_text(message.body.decode())
    check_range("DelaySeconds", message.delay_seconds, 0, attributes.MAX_DELAY)
    check_token("MessageGroupId", message.message_group_id)
    check_token("MessageDeduplicationId", message.message_deduplication_id)
    _require_fifo_ids(queue, message)
    if queue.is_fifo and message.delay_seconds:
        raise invalid_value("DelaySeconds", message.delay_seconds, _WRONG_TYPE)
    if message.message_deduplication_id and not queue.deduplicates:
        raise invalid_value("MessageDeduplicationId", message.message_deduplication_id, _WRONG_TYPE)
    for name, each in message.message_system_attributes.items():
        is_short = 0 < len(each.string_value or "") <= 512
        if (name, each) != ("AWSTraceHeader", MessageAttribute("String", each.string_value)) or not is_short:
            raise invalid("The only system attribute is AWSTraceHeader, a String of 1 to 512 characters.")


def _prepare(call: SqsCall, queue: SqsQueue, message: _MessageFields, position: int) -> OutgoingMessage:
    _validate(queue, message)
    body, group = message.body, message.message_group_id
    headers = sqs_message.to_headers(message.message_attributes)
    if call.trace_header and _TRACE_HEADER.fullmatch(call.trace_header):
        headers[SQS_HEADER_PREFIX + "AWSTraceHeader"] = call.trace_header
    for name, each in message.message_system_attributes.items():
        headers[SQS_HEADER_PREFIX + name] = each.string_value
    if call.user:
        headers[SQS_SENDER_HEADER] = OwnSender(call.user)
    dedup_id = message.message_deduplication_id
    if queue.is_fifo and queue.deduplicates and not dedup_id:
        dedup_id = sha256(body).hexdigest()
    if dedup_id:
        headers[SQS_HEADER_PREFIX + "MessageDeduplicationId"] = dedup_id
        # The stored id depends on the queue's DeduplicationScope.
        dedup_id = stored_dedup_id(queue, group=group, dedup_id=dedup_id)
    elif queue.deduplicates and call.invocation_id:  # It is equal in an SDK's retries of a call.
        fields = msgspec.to_builtins(message) | {"MessageBody": body.decode()}
        retry = msgspec.json.encode((call.user, call.invocation_id, position, fields))
        dedup_id = sha256(retry).hexdigest()
    delay: float | None = message.delay_seconds or None
    if message.delay_seconds == 0 and queue.config.get("delay_us") and not queue.is_fifo:
        delay = NO_DELAY  # To raftq, 0 would mean the queue's delay.
    body = call.stored_body(queue, body)  # The gateway may encrypt it.
    return OutgoingMessage(body, group.encode() if group else None, headers, delay, dedup_id)


async def _originals(
    call: SqsCall, queue: SqsQueue, messages: dict[int, OutgoingMessage]
) -> dict[int, OriginalPosition]:
    """By position, the FIFO messages that were already sent under the previous `DeduplicationScope`."""
    found = await together(
        original_in_other_scope(
            call,
            queue,
            group=(each.key or b"").decode(),
            dedup_id=str(each.headers[SQS_HEADER_PREFIX + "MessageDeduplicationId"]),
        )
        for each in messages.values()
    )
    return {position: each for position, each in zip(messages, found, strict=True) if each}


async def _send(call: SqsCall, queue: SqsQueue, messages: Sequence[_MessageFields]) -> list[Outcome]:
    call.require_key(queue)
    outcomes: dict[int, Outcome] = {}
    valid: dict[int, OutgoingMessage] = {}
    for position, message in enumerate(messages):
        try:
            valid[position] = _prepare(call, queue, message, position)
        except SqsError as error:
            outcomes[position] = error
    if has_scope_changed(queue):
        for position, original in (await _originals(call, queue, valid)).items():
            call.is_duplicate = True
            outcomes[position] = _sent(queue, messages[position], original)
            del valid[position]
    published = await call.publisher.publish(call.client, queue, list(valid.values()))
    errors = [outcome for outcome in published if isinstance(outcome, RaftqError)]
    if errors and len(errors) == len(published):
        raise own_copy(errors[0])  # SDKs retry a failed request, but not the failed entries of one.
    for position, outcome in zip(valid, published, strict=True):
        if isinstance(outcome, RaftqError):
            outcomes[position] = translate(outcome)
        else:
            call.is_duplicate = outcome.duplicate
            queue = await storing_queue(call, queue, outcome.queue_id, cluster_of(outcome))
            outcomes[position] = _sent(queue, messages[position], outcome)
    return [outcomes[position] for position in range(len(messages))]


def _sent(queue: SqsQueue, message: _MessageFields, receipt: Receipt | OriginalPosition) -> Json:
    result = {
        "MessageId": message_id(queue, partition_name(receipt, receipt.partition), receipt.offset),
        "MD5OfMessageBody": sqs_message.md5(message.body),
    }
    if given := message.message_attributes:
        result["MD5OfMessageAttributes"] = sqs_message.attributes_md5(given)
    if given := message.message_system_attributes:
        result["MD5OfMessageSystemAttributes"] = sqs_message.attributes_md5(given)
    if queue.is_fifo:
        result["SequenceNumber"] = sequence_number(receipt.partition, receipt.offset)
    return result


async def send_message(call: SqsCall, request: _SendMessageRequest) -> Json:
    queue = await call.queue(request.queue_url, cached=True)
    return single_result(call, await _send(call, queue, [request]))


async def send_message_batch(call: SqsCall, request: _SendBatchRequest) -> Json:
    queue = await call.queue(request.queue_url, cached=True)
    check_batch(request.entries)
    size = sum(entry.size for entry in request.entries)
    if size > MAX_MESSAGE_BYTES:
        raise SqsError(
            "BatchRequestTooLong",
            f"Batch requests cannot be longer than {MAX_MESSAGE_BYTES} bytes. You have sent {size} bytes.",
        )
    for entry in request.entries:  # Unlike other faults of an entry, these fail the whole batch.
        try:
            _require_fifo_ids(queue, entry)
        except SqsError as error:  # In a batch, AWS has this code for a missing group too.
            raise invalid(str(error)) from None
    return batch_result(call, request.entries, await _send(call, queue, request.entries))


OPERATIONS: Final = (send_message, send_message_batch)
