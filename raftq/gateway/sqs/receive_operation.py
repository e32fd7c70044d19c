"""The SQS operation ReceiveMessage: validates the request, and formats the messages that `polling.py` returns.

A receipt handle is the handle of a raftq lease: one delivery of a message, until its visibility timeout.
"""

from typing import Final

from raftq import Lease
from raftq.base.limits import SECOND
from raftq.base.reserved_names import DEAD_HEADER_PREFIX, SQS_HEADER_PREFIX
from raftq.errors import InvalidArgument
from raftq.gateway.clients import cluster_of
from raftq.gateway.memory import MemoryOwner
from raftq.gateway.sqs import attributes, sqs_message, sqs_queue
from raftq.gateway.sqs.call import MAX_BATCH, Json, QueueRequest, SqsCall
from raftq.gateway.sqs.errors import check_range, check_token
from raftq.gateway.sqs.polling import Poll
from raftq.gateway.sqs.sqs_message import original_id, sequence_number, storing_queue
from raftq.gateway.sqs.sqs_queue import SqsQueue

_STORED: Final = ("SenderId", "MessageDeduplicationId", "AWSTraceHeader")
"""System attributes that are kept in headers."""


class _ReceiveMessageRequest(QueueRequest):
    attribute_names: tuple[str, ...] = ()
    message_system_attribute_names: tuple[str, ...] = ()
    message_attribute_names: tuple[str, ...] = ()
    max_number_of_messages: int = 1
    visibility_timeout: int | None = None
    wait_time_seconds: int | None = None
    receive_request_attempt_id: str | None = None


async def receive_message(call: SqsCall, request: _ReceiveMessageRequest) -> Json:
    subscription = await call.subscription(request.queue_url, cached=True)
    queue = subscription.queue
    call.require_key(queue)
    visibility, wait = request.visibility_timeout, request.wait_time_seconds
    attempt = request.receive_request_attempt_id
    system = request.attribute_names + request.message_system_attribute_names
    names = len(system) + len(request.message_attribute_names)
    check_range("The number of attribute names", names, 0, 100)
    check_range("MaxNumberOfMessages", request.max_number_of_messages, 1, MAX_BATCH)
    check_range("VisibilityTimeout", visibility, 0, attributes.MAX_VISIBILITY)
    check_range("WaitTimeSeconds", wait, 0, attributes.MAX_WAIT)
    check_token("ReceiveRequestAttemptId", attempt)
    if wait is None:
        wait = min(queue.number("ReceiveMessageWaitTimeSeconds"), attributes.MAX_WAIT)
    if visibility is None and not attributes.visibility_timeout(queue):
        has_own = await call.cache.has_own_timeout(call.client, queue.name, subscription.name)
        visibility = None if has_own else 0
    poll = Poll(
        max_messages=request.max_number_of_messages,
        wait=wait,
        visibility_timeout=visibility,
        request_id=f"{call.user} {attempt}" if attempt and queue.is_fifo else None,
    )
    # Charge the response's memory to this user and queue.
    call.response_claim.owner = MemoryOwner(call.user, queue.name)
    try:
        leases = await call.pollers.receive(call.client, subscription, poll, call.abandoned, call.response_claim)
    except InvalidArgument:  # The cluster has no error of its own for a missing subscription.
        await sqs_queue.require_existing(call.client, subscription)
        raise
    call.messages = len(leases)
    if leases:
        first = leases[0].message
        queue = await storing_queue(call, queue, first.source.target.queue_id, cluster_of(first))
    found = [await _received(call, queue, each, request.message_attribute_names, system) for each in leases]
    return {"Messages": found} if found else {}


async def _received(
    call: SqsCall, queue: SqsQueue, lease: Lease, names: tuple[str, ...], system: tuple[str, ...]
) -> Json:
    message = lease.message
    text, given = sqs_message.body_text(message.body)
    result: Json = {
        "MessageId": await original_id(call, queue, message),  # A dead letter keeps its first id.
        "ReceiptHandle": lease.handle,
        "MD5OfBody": sqs_message.md5(text.encode()),
        "Body": text,
    }
    if names:
        given = sqs_message.from_headers(message.headers, names) | given
    if given:
        result["MessageAttributes"] = given
        result["MD5OfMessageAttributes"] = sqs_message.attributes_md5(given)
    values = _system_attributes(call, queue, lease, result["MessageId"]).items() if system else ()
    if wanted := {name: str(value) for name, value in values if "All" in system or name in system}:
        result["Attributes"] = wanted
    return result


def _system_attributes(call: SqsCall, queue: SqsQueue, lease: Lease, own_id: str) -> Json:
    message, headers = lease.message, lease.message.headers
    # A message in a dead-letter queue has its history in the source queue in headers.
    earlier = headers.get(DEAD_HEADER_PREFIX + "total-deliveries", headers.get(DEAD_HEADER_PREFIX + "delivery-count"))
    first_us = headers.get(DEAD_HEADER_PREFIX + "first-delivered")
    values: Json = {
        "SenderId": call.settings.account,
        "SentTimestamp": int(message.timestamp * 1000),
        # Like maxReceiveCount, this leaves out a delivery that was requeued before anyone saw it.
        "ApproximateReceiveCount": message.failures + 1 + (earlier if type(earlier) is int else 0),
        "ApproximateFirstReceiveTimestamp": (
            first_us if type(first_us) is int else round(lease.first_delivered_at * SECOND)
        )
        // 1000,
        **{name: headers[SQS_HEADER_PREFIX + name] for name in _STORED if SQS_HEADER_PREFIX + name in headers},
    }
    if message.key:
        values["MessageGroupId"] = message.key.decode(errors="backslashreplace")
    if queue.is_fifo:
        values["SequenceNumber"] = sequence_number(message.partition, message.offset)
    if source := headers.get(DEAD_HEADER_PREFIX + "queue"):
        values["DeadLetterQueueSourceArn"] = call.arn(str(source))
        if queue.is_fifo:
            # So that the source queue does not take it for a duplicate if it is sent back.
            values["MessageDeduplicationId"] = own_id
    return values


OPERATIONS: Final = (receive_message,)
