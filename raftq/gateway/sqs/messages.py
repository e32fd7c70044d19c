"""Operations that send, receive and settle messages. A receipt handle is a raftq lease handle."""

import asyncio
import re
from collections.abc import Sequence
from contextlib import suppress
from hashlib import blake2b, sha256
from typing import Any, Final, NamedTuple
from uuid import UUID

import msgspec

from raftq.client.consuming.leases import Lease, LeaseResult
from raftq.client.message import BaseMessage
from raftq.client.originals import Original
from raftq.client.producing.receipts import Receipt
from raftq.errors import AccessDenied, QueueNotFound, RaftqError
from raftq.gateway.federation import partition_name
from raftq.gateway.sqs import attributes, content, scopes
from raftq.gateway.sqs.call import (
    MAX_MESSAGE_BYTES,
    Json,
    QueueRequest,
    RequestShape,
    SqsCall,
    SqsQueue,
)
from raftq.gateway.sqs.content import DEAD, SYSTEM, Attribute, Headers
from raftq.gateway.sqs.errors import (
    SqsError,
    check_range,
    invalid,
    invalid_value,
    missing,
    translate,
)
from raftq.limits import KIB, SECOND
from raftq.tasks import together

MAX_BATCH: Final = 10
_ATOMIC_BYTES: Final = 128 * KIB
"""Up to this size, messages for one partition form one raftq batch and succeed or fail together."""
_NO_DELAY: Final = 1e-6
"""To raftq, 0 means the queue's delay."""
_ENTRY_ID: Final = re.compile(r"[A-Za-z0-9_-]{1,80}")
_TOKEN: Final = re.compile(r"[!-~]{1,128}")
_TRACE_HEADER: Final = re.compile(r"[ -~]{1,512}")
_WRONG_TYPE: Final = "The request include parameter that is not valid for this queue type."
"""As AWS spells it."""
_STORED: Final = ("SenderId", "MessageDeduplicationId", "AWSTraceHeader")
"""System attributes that are kept in headers."""

Outcome = Json | SqsError


def _check_batch(entries: Sequence[Any]) -> None:
    if not entries:
        raise SqsError("EmptyBatchRequest", "The batch must have at least one entry.")
    if len(entries) > MAX_BATCH:
        raise SqsError(
            "TooManyEntriesInBatchRequest",
            f"Maximum number of entries per request are {MAX_BATCH}. You have sent {len(entries)}.",
        )
    if not all(_ENTRY_ID.fullmatch(entry.id) for entry in entries):
        raise SqsError(
            "InvalidBatchEntryId",
            "A batch entry id can only contain alphanumeric characters, hyphens and underscores. "
            "It can be at most 80 letters long.",
        )
    if len({entry.id for entry in entries}) < len(entries):
        raise SqsError("BatchEntryIdsNotDistinct", "Two batch entries have the same Id.")


def _batch_result(call: SqsCall, entries: Sequence[Any], outcomes: Sequence[Outcome]) -> Json:
    successful, failed = [], []
    for entry, each in zip(entries, outcomes, strict=True):
        if isinstance(each, SqsError):
            fault = {"SenderFault": each.is_sender_fault, "Code": each.code, "Message": str(each)}
            failed.append({"Id": entry.id, **fault})
        else:
            successful.append({"Id": entry.id, **each})
    call.messages = len(successful)
    return {"Successful": successful, "Failed": failed}


def _single_result(call: SqsCall, outcomes: Sequence[Outcome]) -> Json:
    if isinstance(outcome := outcomes[0], SqsError):
        raise outcome
    call.messages = 1
    return outcome


def _check_token(name: str, value: str | None) -> None:
    if value is not None and not _TOKEN.fullmatch(value):
        raise invalid_value(
            name,
            value,
            f"{name} can only include alphanumeric and punctuation characters. 1 to 128 in length.",
        )


def message_id(queue: SqsQueue, partition: object, offset: object) -> str:
    """Derived from the position, so that native messages have one and duplicates share theirs."""
    return _id_at(f"{queue.name} {queue.id} {queue.setting('CreatedTimestamp')}", partition, offset)


def _id_at(queue: str, partition: object, offset: object) -> str:
    position = f"{queue} {partition} {offset}".encode()
    return str(UUID(bytes=blake2b(position, digest_size=16).digest(), version=4))


def _sequence_number(partition: int, offset: int) -> str:
    return f"1{offset:015}{partition:04}"


# --- Sending -----------------------------------------------------------------------------------


class _Message(RequestShape, kw_only=True):
    message_body: str
    delay_seconds: int | None = None
    message_attributes: dict[str, Attribute] = msgspec.field(default_factory=dict)
    message_system_attributes: dict[str, Attribute] = msgspec.field(default_factory=dict)
    message_deduplication_id: str | None = None
    message_group_id: str | None = None

    @property
    def size(self) -> int:
        return len(self.message_body.encode()) + content.attributes_size(self.message_attributes)


class _Send(_Message):
    queue_url: str


class _SendEntry(_Message):
    id: str


class _SendBatch(QueueRequest):
    entries: tuple[_SendEntry, ...] = ()


class _Outgoing(NamedTuple):
    body: bytes
    key: bytes | None
    headers: Headers
    delay: float | None
    dedup_id: str | None


def _require_fifo_ids(queue: SqsQueue, message: _Message) -> None:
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


def _validate(queue: SqsQueue, message: _Message) -> None:
    if not message.message_body:
        raise missing("MessageBody")
    if message.size > queue.max_message_bytes:
        raise invalid(
            "One or more parameters are invalid. "
            f"Reason: Message must be shorter than {queue.max_message_bytes} bytes."
        )
    content.check_text(message.message_body)
    check_range("DelaySeconds", message.delay_seconds, 0, attributes.MAX_DELAY)
    _check_token("MessageGroupId", message.message_group_id)
    _check_token("MessageDeduplicationId", message.message_deduplication_id)
    _require_fifo_ids(queue, message)
    if queue.is_fifo and message.delay_seconds:
        raise invalid_value("DelaySeconds", message.delay_seconds, _WRONG_TYPE)
    if message.message_deduplication_id and not queue.deduplicates:
        raise invalid_value("MessageDeduplicationId", message.message_deduplication_id, _WRONG_TYPE)
    for name, each in message.message_system_attributes.items():
        is_short = 0 < len(each.string_value or "") <= 512
        if (name, each) != (
            "AWSTraceHeader",
            Attribute("String", each.string_value),
        ) or not is_short:
            raise invalid(
                "The only system attribute is AWSTraceHeader, a String of 1 to 512 characters."
            )


def _prepare(call: SqsCall, queue: SqsQueue, message: _Message, position: int) -> _Outgoing:
    _validate(queue, message)
    body, group = message.message_body.encode(), message.message_group_id
    headers = content.to_headers(message.message_attributes)
    if call.trace_header and _TRACE_HEADER.fullmatch(call.trace_header):
        headers[SYSTEM + "AWSTraceHeader"] = call.trace_header
    for name, each in message.message_system_attributes.items():
        headers[SYSTEM + name] = each.string_value
    if call.user:
        headers[SYSTEM + "SenderId"] = call.user
    dedup_id = message.message_deduplication_id
    if queue.is_fifo and queue.deduplicates and not dedup_id:
        dedup_id = sha256(body).hexdigest()
    if dedup_id:
        headers[SYSTEM + "MessageDeduplicationId"] = dedup_id
        dedup_id = scopes.stored_id(queue, group=group, dedup_id=dedup_id)
    elif queue.deduplicates and call.invocation_id:
        retry = msgspec.json.encode((call.user, call.invocation_id, position, message))
        dedup_id = sha256(retry).hexdigest()
    delay: float | None = message.delay_seconds or None
    if message.delay_seconds == 0 and queue.config.get("delay_us") and not queue.is_fifo:
        delay = _NO_DELAY
    body = call.stored_body(queue, body)
    return _Outgoing(body, group.encode() if group else None, headers, delay, dedup_id)


async def _publish(call: SqsCall, queue: SqsQueue, messages: list[_Outgoing]) -> Sequence[Receipt]:
    bodies, *columns = map(list, zip(*messages, strict=True))
    names = ("keys", "headers", "delay", "dedup_id")
    options: Json = {name: each for name, each in zip(names, columns, strict=True) if any(each)}
    if "delay" in options and {*options["delay"]} <= {None, _NO_DELAY}:
        # A time in the past needs no timer, so the next receive finds the message.
        options["deliver_at"] = [each and 1.0 for each in options.pop("delay")]
    return await call.publish(queue, bodies, **options)


async def _originals(
    call: SqsCall, queue: SqsQueue, messages: dict[int, _Outgoing]
) -> dict[int, Original]:
    """By position, the FIFO messages that were already sent under the other scope."""
    found = await together(
        scopes.original_in_other_scope(
            call,
            queue,
            group=(each.key or b"").decode(),
            dedup_id=str(each.headers[SYSTEM + "MessageDeduplicationId"]),
        )
        for each in messages.values()
    )
    return {position: each for position, each in zip(messages, found, strict=True) if each}


async def _send(
    call: SqsCall, queue: SqsQueue, messages: Sequence[_Message], size: int
) -> list[Outcome]:
    call.require_key(queue)
    outcomes: dict[int, Outcome] = {}
    valid: dict[int, _Outgoing] = {}
    for position, message in enumerate(messages):
        try:
            valid[position] = _prepare(call, queue, message, position)
        except SqsError as error:
            outcomes[position] = error
    if scopes.has_changed(queue):
        for position, original in (await _originals(call, queue, valid)).items():
            call.is_duplicate = True
            outcomes[position] = _sent(queue, messages[position], original)
            del valid[position]
    positions = list(valid)
    step = MAX_BATCH if queue.partitions == 1 and size <= _ATOMIC_BYTES else 1
    for start in range(0, len(positions), step):
        some = positions[start : start + step]
        try:
            receipts = await _publish(call, queue, [valid[position] for position in some])
        except RaftqError as error:
            if not start:
                raise
            # Later entries must not overtake the failed one.
            outcomes |= dict.fromkeys(positions[start:], translate(error))
            break
        call.is_duplicate = receipts[0].duplicate
        for position, receipt in zip(some, receipts, strict=True):
            outcomes[position] = _sent(queue, messages[position], receipt)
    return [outcomes[position] for position in range(len(messages))]


def _sent(queue: SqsQueue, message: _Message, receipt: Receipt | Original) -> Json:
    result = {
        "MessageId": message_id(queue, partition_name(receipt, receipt.partition), receipt.offset),
        "MD5OfMessageBody": content.md5(message.message_body.encode()),
    }
    if given := message.message_attributes:
        result["MD5OfMessageAttributes"] = content.attributes_md5(given)
    if given := message.message_system_attributes:
        result["MD5OfMessageSystemAttributes"] = content.attributes_md5(given)
    if queue.is_fifo:
        result["SequenceNumber"] = _sequence_number(receipt.partition, receipt.offset)
    return result


async def send_message(call: SqsCall, request: _Send) -> Json:
    queue = await call.queue(request.queue_url, cached=True)
    return _single_result(call, await _send(call, queue, [request], request.size))


async def send_message_batch(call: SqsCall, request: _SendBatch) -> Json:
    queue = await call.queue(request.queue_url, cached=True)
    _check_batch(request.entries)
    size = sum(entry.size for entry in request.entries)
    if size > MAX_MESSAGE_BYTES:
        raise SqsError(
            "BatchRequestTooLong",
            f"Batch requests cannot be longer than {MAX_MESSAGE_BYTES} bytes. "
            f"You have sent {size} bytes.",
        )
    for entry in request.entries:  # Unlike other faults of an entry, these fail the whole batch.
        try:
            _require_fifo_ids(queue, entry)
        except SqsError as error:  # In a batch, AWS has this code for a missing group too.
            raise invalid(str(error)) from None
    return _batch_result(call, request.entries, await _send(call, queue, request.entries, size))


# --- Receiving ---------------------------------------------------------------------------------


class _Receive(QueueRequest):
    attribute_names: tuple[str, ...] = ()
    message_system_attribute_names: tuple[str, ...] = ()
    message_attribute_names: tuple[str, ...] = ()
    max_number_of_messages: int = 1
    visibility_timeout: int | None = None
    wait_time_seconds: int | None = None
    receive_request_attempt_id: str | None = None


async def receive_message(call: SqsCall, request: _Receive) -> Json:
    queue = await call.queue(request.queue_url, cached=True)
    call.require_key(queue)
    visibility, wait = request.visibility_timeout, request.wait_time_seconds
    attempt = request.receive_request_attempt_id
    system = request.attribute_names + request.message_system_attribute_names
    names = len(system) + len(request.message_attribute_names)
    check_range("The number of attribute names", names, 0, 100)
    check_range("MaxNumberOfMessages", request.max_number_of_messages, 1, MAX_BATCH)
    check_range("VisibilityTimeout", visibility, 0, attributes.MAX_VISIBILITY)
    check_range("WaitTimeSeconds", wait, 0, attributes.MAX_WAIT)
    _check_token("ReceiveRequestAttemptId", attempt)
    if wait is None:
        wait = min(queue.number("ReceiveMessageWaitTimeSeconds"), attributes.MAX_WAIT)
    if visibility is None and not attributes.visibility_timeout(queue):
        visibility = 0
    leasing = call.client.lease(
        queue.name,
        max_messages=request.max_number_of_messages,
        wait=wait,
        visibility_timeout=visibility,
        request_id=f"{call.user} {attempt}" if attempt and queue.is_fifo else None,
    )
    leases = await (_long_poll(call, asyncio.create_task(leasing)) if wait else leasing)
    call.messages = len(leases)
    found = [
        await _received(call, queue, each, request.message_attribute_names, system)
        for each in leases
    ]
    return {"Messages": found} if found else {}


async def _long_poll(call: SqsCall, leasing: asyncio.Task[list[Lease]]) -> list[Lease]:
    """Stop waiting when the caller is gone, so that no message is hidden for nobody."""
    abandoned = asyncio.create_task(call.abandoned())
    try:
        await asyncio.wait((leasing, abandoned), return_when=asyncio.FIRST_COMPLETED)
        return leasing.result() if leasing.done() else []
    finally:
        leasing.cancel()
        abandoned.cancel()


async def _received(
    call: SqsCall, queue: SqsQueue, lease: Lease, names: tuple[str, ...], system: tuple[str, ...]
) -> Json:
    message = lease.message
    text, given = content.body_text(message.body)
    result: Json = {
        "MessageId": await original_id(call, queue, message),
        "ReceiptHandle": lease.handle,
        "MD5OfBody": content.md5(text.encode()),
        "Body": text,
    }
    if names:
        given = content.from_headers(message.headers, names) | given
    if given:
        result["MessageAttributes"] = given
        result["MD5OfMessageAttributes"] = content.attributes_md5(given)
    values = _system_attributes(call, queue, lease, result["MessageId"]).items() if system else ()
    if wanted := {name: str(value) for name, value in values if "All" in system or name in system}:
        result["Attributes"] = wanted
    return result


async def original_id(call: SqsCall, queue: SqsQueue, message: BaseMessage) -> str:
    """The message's id. A dead letter keeps its first one; that of a native queue, while the queue exists."""
    headers = message.headers
    if len(first := str(headers.get(DEAD + "first-position", "")).rsplit(" ", 2)) == 3:
        return _id_at(first[0], partition_name(message, first[1]), first[2])
    if DEAD + "offset" in headers:
        with suppress(QueueNotFound, AccessDenied):
            source = await call.cache.get(call.client, str(headers.get(DEAD + "queue")))
            if source.number("CreatedTimestamp") <= message.timestamp:
                return message_id(
                    source,
                    partition_name(message, headers.get(DEAD + "partition")),
                    headers[DEAD + "offset"],
                )
    return message_id(queue, partition_name(message, message.partition), message.offset)


def _system_attributes(call: SqsCall, queue: SqsQueue, lease: Lease, own_id: str) -> Json:
    message, headers = lease.message, lease.message.headers
    earlier = headers.get(DEAD + "total-deliveries", headers.get(DEAD + "delivery-count"))
    first_us = headers.get(DEAD + "first-delivered")
    values: Json = {
        "SenderId": call.settings.account,
        "SentTimestamp": int(message.timestamp * 1000),
        "ApproximateReceiveCount": message.delivery_count
        + (earlier if type(earlier) is int else 0),
        "ApproximateFirstReceiveTimestamp": (
            first_us if type(first_us) is int else round(lease.first_delivered_at * SECOND)
        )
        // 1000,
        **{name: headers[SYSTEM + name] for name in _STORED if SYSTEM + name in headers},
    }
    if message.key:
        values["MessageGroupId"] = message.key.decode(errors="backslashreplace")
    if queue.is_fifo:
        values["SequenceNumber"] = _sequence_number(message.partition, message.offset)
    if source := headers.get(DEAD + "queue"):
        values["DeadLetterQueueSourceArn"] = call.arn(str(source))
        if queue.is_fifo:
            # So that the source queue does not take it for a duplicate if it is sent back.
            values["MessageDeduplicationId"] = own_id
    return values


# --- Deleting, and changing visibility ---------------------------------------------------------


class _Delete(QueueRequest):
    receipt_handle: str


class _Change(_Delete):
    visibility_timeout: int


class _DeleteEntry(RequestShape):
    id: str
    receipt_handle: str


class _ChangeEntry(_DeleteEntry):
    visibility_timeout: int | None = None


class _DeleteBatch(QueueRequest):
    entries: tuple[_DeleteEntry, ...] = ()


class _ChangeBatch(QueueRequest):
    entries: tuple[_ChangeEntry, ...] = ()


def _outcome(result: LeaseResult, handle: str, *, is_delete: bool, is_fifo: bool) -> Outcome:
    if result == "invalid":
        return SqsError(
            "ReceiptHandleIsInvalid",
            f'The input receipt handle "{handle:.600}" is not a valid receipt handle.',
        )
    if result == "expired" and is_fifo:
        return invalid_value("ReceiptHandle", handle, "The receipt handle has expired.")
    if result == "ok" or is_delete:
        return {}
    if result == "gone":
        reason = "Message does not exist or is not available for visibility timeout change."
        return invalid_value("ReceiptHandle", handle, reason)
    return SqsError("MessageNotInflight", "The message is not in flight with this receipt handle.")


async def _delete(
    call: SqsCall, url: str, entries: Sequence[_Delete | _DeleteEntry]
) -> list[Outcome]:
    queue = await call.queue(url, cached=True)
    handles = [entry.receipt_handle for entry in entries]
    results = await call.client.ack_leases(queue.name, handles)
    return [
        _outcome(result, handle, is_delete=True, is_fifo=queue.is_fifo)
        for result, handle in zip(results, handles, strict=True)
    ]


async def _change(
    call: SqsCall, url: str, entries: Sequence[_Change | _ChangeEntry]
) -> list[Outcome]:
    queue = await call.queue(url, cached=True)
    most = attributes.MAX_VISIBILITY
    outcomes: list[Outcome] = [
        missing("VisibilityTimeout")
        if (given := entry.visibility_timeout) is None
        else invalid_value("VisibilityTimeout", given, f"Must be >= 0 and <= {most}.")
        for entry in entries
    ]
    valid = {
        position: (entry.receipt_handle, entry.visibility_timeout)
        for position, entry in enumerate(entries)
        if entry.visibility_timeout is not None and 0 <= entry.visibility_timeout <= most
    }
    results = await call.client.set_lease_timeouts(queue.name, list(valid.values()))
    for position, result in zip(valid, results, strict=True):
        outcomes[position] = _outcome(
            result, valid[position][0], is_delete=False, is_fifo=queue.is_fifo
        )
    return outcomes


async def delete_message(call: SqsCall, request: _Delete) -> Json:
    return _single_result(call, await _delete(call, request.queue_url, [request]))


async def delete_message_batch(call: SqsCall, request: _DeleteBatch) -> Json:
    _check_batch(entries := request.entries)
    return _batch_result(call, entries, await _delete(call, request.queue_url, entries))


async def change_message_visibility(call: SqsCall, request: _Change) -> Json:
    return _single_result(call, await _change(call, request.queue_url, [request]))


async def change_message_visibility_batch(call: SqsCall, request: _ChangeBatch) -> Json:
    _check_batch(entries := request.entries)
    return _batch_result(call, entries, await _change(call, request.queue_url, entries))


OPERATIONS: Final = (
    change_message_visibility,
    change_message_visibility_batch,
    delete_message,
    delete_message_batch,
    receive_message,
    send_message,
    send_message_batch,
)
