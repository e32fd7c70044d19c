"""Checks what a simulated cluster says about a message's status.

`StatusCheck` compares a sample of the statuses that a state machine reports with the queue model. It reports a
difference only at the end of a run. A fault that changes a message's state also breaks a rule of the model, and that
violation says more about the cause.

`StatusCalls` checks that `message_status` is linearizable: each status was true during the call. The truth is the
state of the replica that applies an entry first. No reply can show an entry before then, and every later call must
reflect it.

`check_waits` checks that a node wakes the requests that wait for a message to finish. None may still wait once the
message is finished, or once the node can no longer see it finish. That is true under every fault, whereas a time limit
at the client would not be.
"""

from collections import Counter
from collections.abc import Sequence
from typing import Final

from raftq.base.ids import DEFAULT_SUBSCRIPTION, GroupId, PartitionNumber, QueueId
from raftq.broker.queue.administration.message_status import UNKNOWN, StatusFields, statuses
from raftq.broker.queue.machine import QueueMachine
from raftq.broker.server import Node
from raftq.broker.server.context import machine_of
from raftq.client.administration.chosen_messages import UNFINISHED
from raftq.client.results import MessageStatus
from raftq.sim.checks.partition_model import PartitionKey, PartitionModel, SubscriptionModel
from raftq.sim.checks.redelivery_model import may_stay_settled
from raftq.sim.checks.replicated_log import ViolationError

_EVERY_ENTRIES: Final = 8
_SAMPLE: Final = 4
_UNMODELED_REASONS: Final = frozenset(
    {"settled_before", "lost", "failover", "retention", "unsubscribed", "queue_deleted"}
)

CHECKED: Final = "statuses checked"
CANCELLED: Final = "statuses of cancelled messages"
WOKEN: Final = "waiters woken"
FOLDED: Final = "statuses of folded messages"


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


class WatchedMessage:
    """A message that a call asks about, and its statuses since that call began."""

    def __init__(self, queue: QueueId, partition: int, offset: int) -> None:
        self.queue = queue
        self.partition = PartitionNumber(partition)
        self.offset = offset
        self.possible: set[StatusFields] = set()
        """The statuses that it has had. They lack `until`, because each leader converts it with its own clock."""
        self.is_folded = False
        """Whether the subscription has dropped its record of the finished message, and only counts it."""
        self.is_gone = False
        """Whether no subscription needs its body any more."""

    def observe(self, machine: QueueMachine) -> None:
        partition = machine.partition_state(self.queue, self.partition)
        if partition is None:
            return
        subscription = partition.subscriptions[DEFAULT_SUBSCRIPTION]
        [status] = statuses(partition, subscription, [self.offset])
        self.possible.add(status._replace(until=0))
        start, stop = self.offset, self.offset + 1
        self.is_folded = subscription.folded.overlaps(start, stop)
        self.is_gone = partition.is_gone(start, stop)


class StatusCalls:
    """The calls in progress. `applied` must observe the monitor from before the messages are sent."""

    def __init__(self) -> None:
        self.counters: Counter[str] = Counter()
        self._machines: dict[GroupId, QueueMachine] = {}
        """In each group, the state machine that has applied the most."""
        self._watched: list[WatchedMessage] = []

    def applied(self, group: GroupId, machine: QueueMachine, _replies: Sequence[object]) -> None:
        self._machines[group] = machine
        for message in self._watched:
            message.observe(machine)

    def begin(self, messages: Sequence[WatchedMessage]) -> None:
        self._watched += messages
        for message in messages:
            for machine in self._machines.values():
                message.observe(machine)

    def end(
        self, messages: Sequence[WatchedMessage], answers: Sequence[MessageStatus] | None, *, may_forget: bool
    ) -> None:
        """Check a call's response. A call that has failed has no `answers`.

        With `may_forget`, a message that is gone may be unknown.

        Raises: ViolationError.
        """
        for message in messages:
            self._watched.remove(message)
        if answers is None:
            return
        for message, answer in zip(messages, answers, strict=True):
            status = StatusFields(answer.state, answer.reason, answer.error, answer.delivery_count)
            is_forgotten = may_forget and message.is_gone and status == UNKNOWN
            if status not in message.possible and not is_forgotten:
                raise ViolationError(
                    f"offset {message.offset} of queue {message.queue}, partition {message.partition} "
                    f"was said to have {status}, but during the call it had {sorted(message.possible)}"
                )
            self.counters[CHECKED] += 1
            self.counters[CANCELLED] += status.reason == "cancelled"
            self.counters[FOLDED] += message.is_folded


def check_waits(node: Node) -> None:
    """Check all requests that wait on the node. Raises: ViolationError."""
    for number, place, offsets in node.awaited.compared():
        problem = f"{node.config.name} has not woken a waiter in {place}"
        group = node.router.leading(number)
        if group is None:
            raise ViolationError(f"{problem}, although it does not lead group {number}")
        partition = machine_of(group).partition_state(place.queue, place.partition)
        if partition is None or place.subscription not in partition.subscriptions:
            raise ViolationError(f"{problem}, which has left group {number}")
        found = statuses(partition, partition.subscriptions[place.subscription], offsets)
        for offset, status in zip(offsets, found, strict=True):
            if status.state not in UNFINISHED:
                raise ViolationError(f"{problem}, although offset {offset} has {status}")
