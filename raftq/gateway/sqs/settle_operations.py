"""The SQS operations DeleteMessage and ChangeMessageVisibility, and their batch forms.

They map the cluster's result for each receipt handle to the response or error that SQS would give.
"""

from collections.abc import Sequence
from typing import Final

from raftq.client.internal.external_deliveries import LeaseResult
from raftq.gateway.sqs import attributes, sqs_queue
from raftq.gateway.sqs.call import (
    Json,
    Outcome,
    QueueRequest,
    RequestShape,
    SqsCall,
    batch_result,
    check_batch,
    single_result,
)
from raftq.gateway.sqs.errors import SqsError, invalid_value, missing
from raftq.gateway.sqs.sqs_queue import SqsSubscription


class _DeleteMessageRequest(QueueRequest):
    receipt_handle: str


class _ChangeVisibilityRequest(_DeleteMessageRequest):
    visibility_timeout: int


class _DeleteEntry(RequestShape):
    id: str
    receipt_handle: str


class _ChangeEntry(_DeleteEntry):
    visibility_timeout: int | None = None


class _DeleteBatchRequest(QueueRequest):
    entries: tuple[_DeleteEntry, ...] = ()


class _ChangeBatchRequest(QueueRequest):
    entries: tuple[_ChangeEntry, ...] = ()


def _outcome(result: LeaseResult, handle: str, *, is_delete: bool, is_fifo: bool) -> Outcome:
    if result == "invalid":
        return SqsError(
            "ReceiptHandleIsInvalid", f'The input receipt handle "{handle:.600}" is not a valid receipt handle.'
        )
    if result == "expired" and is_fifo:
        return invalid_value("ReceiptHandle", handle, "The receipt handle has expired.")
    if result == "ok" or is_delete:
        return {}
    if result == "gone":
        reason = "Message does not exist or is not available for visibility timeout change."
        return invalid_value("ReceiptHandle", handle, reason)
    return SqsError("MessageNotInflight", "The message is not in flight with this receipt handle.")


async def _check_subscription(call: SqsCall, subscription: SqsSubscription, results: list[LeaseResult]) -> None:
    """Check that the subscription exists if every handle was "gone" or "invalid". Raises: QueueNotFound."""
    if set(results) <= {"gone", "invalid"}:
        await sqs_queue.require_existing(call.client, subscription)


async def _delete(call: SqsCall, url: str, entries: Sequence[_DeleteMessageRequest | _DeleteEntry]) -> list[Outcome]:
    subscription = await call.subscription(url, cached=True)
    queue = subscription.queue
    handles = [entry.receipt_handle for entry in entries]
    results = await call.lease_changer.delete(call.client, subscription, handles)
    await _check_subscription(call, subscription, results)
    return [
        _outcome(result, handle, is_delete=True, is_fifo=queue.is_fifo)
        for result, handle in zip(results, handles, strict=True)
    ]


async def _change(call: SqsCall, url: str, entries: Sequence[_ChangeVisibilityRequest | _ChangeEntry]) -> list[Outcome]:
    subscription = await call.subscription(url, cached=True)
    queue = subscription.queue
    most = attributes.MAX_VISIBILITY
    outcomes: list[Outcome] = [
        missing("VisibilityTimeout")
        if (given := entry.visibility_timeout) is None
        else invalid_value("VisibilityTimeout", given, f"Must be >= 0 and <= {most}.")
        for entry in entries
    ]
    timeouts = {
        position: entry.visibility_timeout
        for position, entry in enumerate(entries)
        if entry.visibility_timeout is not None and 0 <= entry.visibility_timeout <= most
    }
    handles = [entries[position].receipt_handle for position in timeouts]
    results = await call.lease_changer.set_timeouts(call.client, subscription, handles, list(timeouts.values()))
    await _check_subscription(call, subscription, results)
    for position, handle, result in zip(timeouts, handles, results, strict=True):
        outcomes[position] = _outcome(result, handle, is_delete=False, is_fifo=queue.is_fifo)
    return outcomes


async def delete_message(call: SqsCall, request: _DeleteMessageRequest) -> Json:
    return single_result(call, await _delete(call, request.queue_url, [request]))


async def delete_message_batch(call: SqsCall, request: _DeleteBatchRequest) -> Json:
    check_batch(entries := request.entries)
    return batch_result(call, entries, await _delete(call, request.queue_url, entries))


async def change_message_visibility(call: SqsCall, request: _ChangeVisibilityRequest) -> Json:
    return single_result(call, await _change(call, request.queue_url, [request]))


async def change_message_visibility_batch(call: SqsCall, request: _ChangeBatchRequest) -> Json:
    check_batch(entries := request.entries)
    return batch_result(call, entries, await _change(call, request.queue_url, entries))


OPERATIONS: Final = (change_message_visibility, change_message_visibility_batch, delete_message, delete_message_batch)
