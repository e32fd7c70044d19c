"""Implements SQS move tasks whose source is a subscription, such as `orders~billing`: an in-place redrive.

Such a task is complete when its request returns. Tools still poll for its end, on any gateway, so it
leaves a record in a label (tag) of the queue. The gateway writes that with its own login, because a grant on
a subscription does not allow it. A queue may have only a few labels, so only the latest records are kept.
"""

import time
from contextlib import nullcontext, suppress
from typing import Final

import msgspec

from raftq.base.labels import OwnLabels
from raftq.base.reserved_names import SQS_LABEL_PREFIX, SQS_REDRIVEN_LABEL_PREFIX
from raftq.errors import QueueNotFound, RaftqError
from raftq.gateway.sqs.call import Json, SqsCall
from raftq.gateway.sqs.errors import SqsError, invalid
from raftq.gateway.sqs.sqs_queue import SqsQueue
from raftq.gateway.sqs.subscriptions import SEPARATOR, SqsSubscription, require_existing

_RECORDS_MAX: Final = 5
_PREFIX: Final = SQS_REDRIVEN_LABEL_PREFIX.removeprefix(SQS_LABEL_PREFIX)


class _RedriveRecord(msgspec.Struct, array_like=True, frozen=True):
    """A finished task, as a label stores it."""

    started_ms: int
    moved: int


def is_subscription(call: SqsCall, arn: str) -> bool:
    return SEPARATOR in call.name_in_arn(arn)


async def start(call: SqsCall, arn: str, destination_arn: str | None, rate: int | None) -> Json:
    source = await _source(call, arn)
    sqs_name = call.name_in_arn(arn)
    destination = call.name_in_arn(destination_arn) if destination_arn else sqs_name
    if rate is not None or destination != sqs_name:
        raise invalid(
            "A subscription's dead letters are redriven in place and at once; leave out "
            "DestinationArn and MaxNumberOfMessagesPerSecond."
        )
    started_ms = int(time.time() * 1000)
    redriven = await call.client.redrive(source.queue.name, subscription=source.name)
    if target := source.queue.dead_letter_queue:
        advice = (
            f"Dead letters are forwarded to {target}. A move task from that queue returns each to "
            f"its own subscription. It needs receive and manage on {target}, and send on "
            f"{source.queue.name}. `raftq dead return` returns those of one subscription."
        )
        if not redriven.count:  # A completed task would suggest that no dead letter is left.
            raise invalid(advice)
        call.warning = advice
    try:
        await _store(call, source, _RedriveRecord(started_ms, redriven.count))
    except RaftqError:
        call.warning = "The letters were redriven, but the task could not be recorded."
    return {"TaskHandle": f"move:{started_ms}:{sqs_name}"}


async def list_latest(call: SqsCall, arn: str) -> Json:
    source = await _source(call, arn)
    record = _records(source.queue).get(source.name)
    if record is None:
        return {"Results": []}
    task = {
        "Status": "COMPLETED",
        "SourceArn": arn,
        "ApproximateNumberOfMessagesMoved": record.moved,
        "ApproximateNumberOfMessagesToMove": record.moved,
        "StartedTimestamp": record.started_ms,
    }
    return {"Results": [task]}


async def _source(call: SqsCall, arn: str) -> SqsSubscription:
    try:
        source = await call.subscription(call.name_in_arn(arn))
        await require_existing(call.client, source)
    except QueueNotFound:
        raise SqsError(
            "ResourceNotFoundException", "The resource that you specified for the SourceArn parameter doesn't exist."
        ) from None
    return source


def _records(queue: SqsQueue) -> dict[str, _RedriveRecord]:
    """The latest task of each subscription."""
    records = {}
    for name, text in queue.settings(_PREFIX).items():
        with suppress(msgspec.DecodeError):
            records[name] = msgspec.json.decode(text, type=_RedriveRecord)
    return records


async def _store(call: SqsCall, source: SqsSubscription, record: _RedriveRecord) -> None:
    others = _records(source.queue)
    others.pop(source.name, None)
    newest_first = sorted(others, key=lambda name: -others[name].started_ms)
    dropped = newest_first[_RECORDS_MAX - 1 :]
    changes: dict[str, str | None] = {SQS_REDRIVEN_LABEL_PREFIX + name: None for name in dropped}
    changes[SQS_REDRIVEN_LABEL_PREFIX + source.name] = msgspec.json.encode(record).decode()
    opening = call.own_client() if call.user and call.own_client else nullcontext(call.client)
    async with opening as client:
        await client.update_labels(source.queue.name, OwnLabels(changes))
