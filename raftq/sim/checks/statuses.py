"""Compares a sample of the message statuses that a state machine reports with the simulator's queue model.

It reports a difference only at the end of a run. A fault that changes a message's state also breaks a
rule of the model, and that violation says more about the cause.
"""

from collections import Counter
from typing import Final

from raftq.broker.queue.administration.statuses import StatusFields, statuses
from raftq.broker.queue.machine import QueueMachine
from raftq.sim.checks.partition_model import PartitionKey, PartitionModel, SubscriptionModel
from raftq.sim.checks.replication import ViolationError
from raftq.sim.checks.seeks import may_stay_settled

_EVERY_ENTRIES: Final = 8
_SAMPLE: Final = 4
_UNMODELED_REASONS: Final = frozenset(
    {"settled_before", "lost", "failover", "retention", "unsubscribed", "queue_deleted"}
)


class StatusCheck:
    """One checker for all groups, so that it follows a partition that moves between them."""

    def __init__(self) -> None:
        self.checked: Counter[str] = Counter()
        """The number of compared statuses, by state."""
        self._entries = 0
        self._problem = ""

    def after_entry(self, machine: QueueMachine, partitions: dict[PartitionKey, PartitionModel]) -> None:
        """Compare one partition's newest messages, and older ones in turn."""
        self._entries += 1
        turn, remainder = divmod(self._entries, _EVERY_ENTRIES)
        if remainder or not partitions:
            return
        where = list(partitions)[turn % len(partitions)]
        model, partition = partitions[where], machine.partition_state(*where)
        end = model.next_offset
        if partition is None or not end:
            return
        offsets = [(turn * _SAMPLE + step) % end for step in range(_SAMPLE)]
        offsets += range(max(end - _SAMPLE, 0), end)
        has_pending_step = machine.next_deadline() == 0
        for name, expected in model.subscriptions.items():
            subscription = partition.subscriptions.get(name)
            # The model does not know when a subscription expires and begins again.
            if subscription is None or expected.expires or subscription.is_joining:
                continue
            found = statuses(partition, subscription, offsets)
            for offset, status in zip(offsets, found, strict=True):
                self.checked[status.state] += 1
                if has_pending_step and _awaits_requeue(status, model, expected, offset):
                    continue
                if not self._problem and not _is_possible(status, model, expected, offset):
                    self._problem = f"{where}: offset {offset} cannot have {status} in {name!r}"

    def finish(self) -> None:
        """Report the first difference, if there was one. Raises: ViolationError."""
        if self._problem:
            raise ViolationError(self._problem)


def _awaits_requeue(status: StatusFields, model: PartitionModel, subscription: SubscriptionModel, offset: int) -> bool:
    """Whether the message is still in flight only because RELEASE requeues a session's messages in steps."""
    message = subscription.messages.get(offset)
    if status.state != "in_flight" or message is None or message.ended:
        return False
    delivery = model.deliveries.get(message.delivery)
    return delivery is not None and delivery.is_released and status.delivery_count == message.count


def _is_possible(status: StatusFields, model: PartitionModel, subscription: SubscriptionModel, offset: int) -> bool:
    if offset < subscription.start:
        return status.state == "unknown"
    if offset in subscription.withheld and offset < subscription.inherited_end:  # It may have ended before the start.
        return status.state in {"discarded", "unknown"}
    if offset in subscription.withheld:
        return status.reason == subscription.reason_withheld(offset) or status.state == "unknown"
    if status.reason in _UNMODELED_REASONS:
        return True
    if status.reason in {"filtered", "foreign"}:
        return False
    message = subscription.messages.get(offset)
    if message is not None and message.ended == "settled":
        return status.state in {"acked", "unknown"}
    if status.state == "acked" and may_stay_settled(model, subscription, offset):
        return True
    if model.undeliverable.get(offset) == "cancelled":
        return status.state in {"discarded", "dead", "unknown"} and status.reason != "repeated"
    if status.state == "in_flight":
        return message is not None and message.is_unacked and status.delivery_count == message.count
    is_in_flight = message is not None and message.is_unacked and model.is_live(message.delivery)
    if is_in_flight and not model.config.is_sqs:
        return False
    if status.state in {"ready", "delayed"}:
        return message is None or message.ended != "rejected" or model.was_swept
    was_removed = model.was_swept or offset < model.trimmed
    may_have_ended = was_removed or model.may_end_unsettled(subscription, offset)
    return status.state == "unknown" or (status.state != "acked" and may_have_ended)
