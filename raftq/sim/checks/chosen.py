"""Checks the reply to a SKIP or a REDELIVER, and applies it to the queue model.

The model's other rules then apply unchanged: a skipped message is not delivered, and a redelivered one must be,
but never beside another of its key. The model counts a skipped message as rejected, since both are dead letters.
"""

from collections.abc import Callable
from typing import Final

from raftq.base.message_outcomes import CHANGES, MessageOutcome
from raftq.broker.queue.administration.statuses import statuses
from raftq.broker.queue.commands.chosen import Redeliver, Skip
from raftq.broker.queue.replies import ChosenOutcomes
from raftq.broker.queue.state.partition import Partition
from raftq.sim.checks.partition_model import NEVER_HAD, MessageState, PartitionModel, SubscriptionModel
from raftq.sim.checks.replication import ViolationError

_SKIPPED: Final = "skipped"
_REPEATED: Final = "repeated"

EndDelivery = Callable[[PartitionModel, SubscriptionModel, int], object]
"""Records that a message is no longer in flight."""


def apply_chosen(
    partition: PartitionModel, command: Skip | Redeliver, reply: ChosenOutcomes, end_delivery: EndDelivery, now: int
) -> None:
    """Check each outcome, and record it at the virtual time `now`. Raises: ViolationError."""
    subscription = partition.subscriptions[command.subscription]
    if command.request in subscription.requests:
        if not reply.is_repeat or reply.outcomes != subscription.requests[command.request]:
            raise ViolationError(f"{command} was carried out twice")
        return
    subscription.requests[command.request] = reply.outcomes
    for offset, outcome in zip(command.offsets, reply.outcomes, strict=True):
        if problem := _problem(partition, subscription, command, offset, outcome):
            raise ViolationError(f"{command} has the outcome {outcome!r} for offset {offset}, {problem}")
        if outcome == "after_delivery":
            subscription.marks[offset] = _SKIPPED if isinstance(command, Skip) else _REPEATED
        elif outcome in CHANGES:
            message = subscription.messages.get(offset)
            if message is not None and message.is_unacked:  # Its delivery has timed out.
                end_delivery(partition, subscription, offset)
            end_mark(partition, subscription, offset, now)
            if outcome == "skipped":
                _skip(subscription, offset, now)
            else:
                _redeliver(partition, subscription, offset)


def _problem(
    partition: PartitionModel,
    subscription: SubscriptionModel,
    command: Skip | Redeliver,
    offset: int,
    outcome: MessageOutcome,
) -> str:
    """Why the outcome is impossible, or ""."""
    if offset >= partition.next_offset:
        return "" if outcome == "unknown" else "which does not exist"
    message = subscription.messages.get(offset)
    if message is not None and message.is_unacked and partition.is_live(message.delivery):
        is_possible = outcome not in {"skipped", "redelivered", "waiting"} or partition.config.is_sqs
        return "" if is_possible else "which is in flight"
    if outcome == "after_delivery":
        return "" if message is not None and not message.ended else "which is not in flight"
    if outcome in {"skipped", "waiting"}:
        has_ended = offset in subscription.withheld or (message is not None and message.ended == "settled")
        return "which has ended" if has_ended else ""
    if outcome == "redelivered":
        is_filtered = offset in subscription.unwanted and not subscription.filter_revision
        is_duplicate = partition.undeliverable.get(offset) == "a duplicate"
        return "which it must not get" if is_filtered or is_duplicate else ""
    if isinstance(command, Skip) and offset >= max(subscription.inherited_end, partition.trimmed):
        may_have_ended = partition.was_swept or partition.may_end_unsettled(subscription, offset)
        return "" if may_have_ended or (message is not None and message.ended) else "which waits"
    is_settled = message is not None and message.ended == "settled"
    is_retained = is_settled and partition.is_certainly_retained(offset)
    return "which a log retains" if is_retained and outcome == "not_retained" else ""


def _skip(subscription: SubscriptionModel, offset: int, now: int) -> None:
    message = subscription.messages.setdefault(offset, MessageState(0))
    message.ended = "rejected"
    message.ended_at = now


def _redeliver(partition: PartitionModel, subscription: SubscriptionModel, offset: int) -> None:
    for passed in range(offset + 1, subscription.start):
        subscription.messages.setdefault(passed, MessageState(0)).ended = NEVER_HAD
    subscription.start = min(subscription.start, offset)
    subscription.unwanted.discard(offset)
    subscription.withheld.discard(offset)
    message = subscription.messages.setdefault(offset, MessageState(0))
    if message.ended == "settled":
        subscription.settled -= 1
    else:
        subscription.redriven.add(offset)  # It may be a dead letter.
    _renew(partition, subscription, offset)


def _renew(partition: PartitionModel, subscription: SubscriptionModel, offset: int) -> None:
    message = subscription.messages[offset]
    message.ended = ""
    message.may_count_anew = True
    message.due = 0 if offset < partition.delay_changed_at else partition.dues.get(offset, 0)
    partition.redriven[offset] = True
    subscription.reopen(offset)


def end_mark(partition: PartitionModel, subscription: SubscriptionModel, offset: int, now: int) -> None:
    """Apply the mark of a message that has left its delivery, if it has one."""
    mark = subscription.marks.pop(offset, None)
    if mark is None:
        return
    subscription.settled -= subscription.messages[offset].ended == "settled"
    if mark == _SKIPPED:
        _skip(subscription, offset, now)
    else:
        _renew(partition, subscription, offset)


def end_marks(partition: PartitionModel, state: Partition, end_delivery: EndDelivery, now: int) -> None:
    """Apply the marks of the messages that have left their deliveries.

    Only the `state` tells when exactly a delivery times out, or a message expires.
    """
    for name, subscription in partition.subscriptions.items():
        if not subscription.marks or name not in state.subscriptions:
            continue
        offsets = list(subscription.marks)
        for offset, status in zip(offsets, statuses(state, state.subscriptions[name], offsets), strict=True):
            message = subscription.messages[offset]
            if status.state == "in_flight" or (message.is_unacked and partition.is_live(message.delivery)):
                continue
            if message.is_unacked:
                end_delivery(partition, subscription, offset)
            may_be_gone = offset < partition.trimmed or partition.may_end_unsettled(subscription, offset)
            is_settled = message.ended == "settled" and status.state in {"acked", "unknown"}
            if subscription.marks[offset] == _REPEATED and may_be_gone and is_settled:
                del subscription.marks[offset]  # An ack settles a message that cannot come again.
            else:
                end_mark(partition, subscription, offset, now)
