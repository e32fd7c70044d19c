"""Checks in the simulator that `message_status` is linearizable: each status was true during the call.

The truth is the state of the replica that applies an entry first. No reply can show an entry before then,
and every later call must reflect it. `statuses.py` compares that state with the queue model.
"""

from collections import Counter
from collections.abc import Sequence
from typing import Final

from raftq.base.ids import DEFAULT_SUBSCRIPTION, GroupId, PartitionNumber, QueueId
from raftq.broker.queue.administration.statuses import UNKNOWN, StatusFields, statuses
from raftq.broker.queue.machine import QueueMachine
from raftq.client.results import MessageStatus
from raftq.sim.checks.replication import ViolationError

CHECKED: Final = "statuses checked"
CANCELLED: Final = "statuses of cancelled messages"
WOKEN: Final = "waiters woken"
FOLDED: Final = "statuses of folded messages"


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
