"""Applies to the simulator's queue model the commands that change what is due: seeks, skips, redeliveries and wakes.

Rules for seeks
1. A subscription gets no message below its target, unless that is redriven.
2. From the target on, each message is new to it: it is delivered again, as for the first time, in its key's order.
3. One that is in flight blocks its key until its delivery ends, and then comes again even if it is acknowledged.
4. A repeated command changes nothing.

The model cannot always know what has expired or left the log, so such a message may stay acknowledged.
"""

from collections.abc import Callable
from typing import Final

from raftq.base.message_outcomes import CHANGES, MessageOutcome
from raftq.broker.queue.administration.message_status import statuses
from raftq.broker.queue.commands.offset_commands import Redeliver, Skip, Wake
from raftq.broker.queue.config import BY_TIME
from raftq.broker.queue.machine import QueueMachine
from raftq.broker.queue.replies import ChosenOutcomes, Woken
from raftq.broker.queue.state.partition import Partition
from raftq.sim.checks.partition_model import NEVER_HAD, MessageState, PartitionKey, PartitionModel, SubscriptionModel
from raftq.sim.checks.replicated_log import ViolationError

SKIPPED: Final = "skipped"
_REPEATED: Final = "repeated"

EndDelivery = Callable[[PartitionModel, SubscriptionModel, int], object]
"""Records that a message is no longer in flight."""


def apply_seek(partition: PartitionModel, subscription: SubscriptionModel, *, revision: int, target: int) -> None:
    if revision <= subscription.seek_revision:
        return
    subscription.note_seek(revision, target, end=partition.next_offset)
    if subscription.filter:  # No workload changes the filter of a subscription that seeks.
        partition.match_stored(subscription, target)
    for offset, message in subscription.messages.items():
        message.is_overtaken = message.is_unacked
        if offset < target:
            continue
        if message.ended == "settled":
            subscription.settled -= 1
            subscription.settled_earlier.add(offset)
        message.ended = ""
        message.due = partition.dues.get(offset, 0)
        if not message.is_unacked:
            renew(message)


def renew(message: MessageState) -> None:
    """Forget the earlier deliveries of a message."""
    message.count = 0
    message.is_overtaken = False
    message.prefetched.clear()


def comes_again(subscription: SubscriptionModel, offset: int) -> bool:
    """Enter an ack of this message if it settles nothing (rule 3), and return whether that is so."""
    if not subscription.messages[offset].is_overtaken or offset < subscription.seek_target:
        return False
    subscription.settled_earlier.add(offset)
    return True


def may_stay_settled(partition: PartitionModel, subscription: SubscriptionModel, offset: int) -> bool:
    """Whether a seek may have left this acknowledged message alone, because no new subscription would get it."""
    return offset in subscription.settled_earlier and (
        offset < partition.trimmed
        or offset in partition.undeliverable
        or offset in partition.maybe_cancelled
        or partition.may_have_expired(offset)
    )


def check_settled(machine: QueueMachine, where: PartitionKey, partition: PartitionModel) -> None:
    """Check that no message is acknowledged that is to come again (rules 2 and 3). Raises: ViolationError."""
    for name, expected in partition.subscriptions.items():
        state = machine.partition_state(*where) if expected.seek_revision else None
        found = None if state is None else state.subscriptions.get(name)
        if found is None or found.is_joining or found.settled == expected.settled:
            continue
        kept = sum(may_stay_settled(partition, expected, offset) for offset in expected.settled_earlier)
        if not 0 <= found.settled - expected.settled <= kept:
            raise ViolationError(f"after a seek, {name} has {found.settled} settled in {where}, not {expected.settled}")


def apply_chosen(
    partition: PartitionModel, command: Skip | Redeliver, reply: ChosenOutcomes, end_delivery: EndDelivery, now: int
) -> None:
    """Check each outcome, and record it at the virtual time `now`. Raises: ViolationError.

    The model's other rules then apply unchanged: a skipped message is not delivered, and a redelivered one must be,
    but never beside another of its key. The model counts a skipped message as rejected, since both are dead letters.
    """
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
            subscription.marks[offset] = SKIPPED if isinstance(command, Skip) else _REPEATED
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
    if mark == SKIPPED:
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


def apply_wake(partition: PartitionModel, command: Wake, reply: Woken) -> None:
    """Check that just the right messages were woken, and make them due. Raises: ViolationError.

    The model's other rules then apply unchanged: a woken message must be delivered, in the order of its key, and
    no other message may be delivered early.
    """
    if partition.config.is_sqs or partition.config.ordering == BY_TIME:
        raise ViolationError(f"{command} was not refused")
    chosen = {offset for part in command.ranges for offset in range(*part)}
    woken = {offset for part in reply.ranges for offset in range(*part)}
    subscription = partition.subscriptions[command.subscription]
    for offset in sorted(chosen | woken):
        message = subscription.messages.get(offset)
        has_count = (message.count if message else 0) == command.delivery_count
        if offset not in woken:
            if has_count and _is_certainly_delayed(partition, subscription, offset):
                raise ViolationError(f"{command} has left offset {offset} delayed")
            continue
        # The model forgets a retry when a seek begins, and the state machine only when the seek gets to it.
        may_differ = offset in partition.redriven or (
            subscription.seek_revision and offset < subscription.inherited_end
        )
        if offset not in chosen or not (has_count or may_differ):
            raise ViolationError(f"{command} has woken offset {offset}, which it does not name")
        if message is not None and command.delivery_count:
            message.due = 0
        else:
            _end_schedule(partition, offset)


def _end_schedule(partition: PartitionModel, offset: int) -> None:
    due = partition.dues.get(offset, 0)
    partition.dues[offset] = 0
    for subscription in partition.subscriptions.values():
        message = subscription.messages.get(offset)
        if message is not None and message.due == due:  # It was redriven before it was due.
            message.due = 0


def _is_certainly_delayed(partition: PartitionModel, subscription: SubscriptionModel, offset: int) -> bool:
    may_be_gone = (
        offset < max(subscription.start, partition.trimmed)
        or offset in partition.expiries
        or offset in partition.redriven
        or partition.was_purged
        or subscription.may_be_deleted
        or partition.may_end_unsettled(subscription, offset)
    )
    if may_be_gone or offset < subscription.inherited_end:
        return False
    message = subscription.messages.get(offset)
    if message is None:
        return partition.is_scheduled(offset)
    return not (message.is_unacked or message.ended) and message.due > partition.ticked
