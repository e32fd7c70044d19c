"""The data structures of `dispatch.py`: the receives that wait on a leader, by subscription, and their timeouts.

All of this is in the leader's memory, and adding or removing a receive takes constant time.
"""

from asyncio import TimerHandle
from collections import Counter, OrderedDict
from collections.abc import Callable
from typing import Final

from raftq.base.ids import QueueId, SessionId
from raftq.base.wire.requests import Delivered, Receive
from raftq.broker.queue.config import BY_KEY
from raftq.broker.server.context import NodeContext, machine_of
from raftq.broker.server.routing.request import Request
from raftq.broker.server.stats.consumers import consumers_behind
from raftq.log.host import Group

_SLACK_BITS: Final = 5
"""A timeout is late by at most a sixteenth of the wait."""
_SLACK_US_MAX: Final = 1 << 19


class WaitingReceive:
    """One long poll: a watch if it only wants a notification, and otherwise credit for a delivery."""

    __slots__ = (
        "deadline", "epoch", "is_capped", "is_delivering", "is_retry", "max_bytes", "prepared",
        "receive", "request", "share", "waiters",
    )  # fmt: skip

    def __init__(self, request: Request, receive: Receive, waiters: "SubscriptionWaiters", now: int) -> None:
        self.request = request
        self.receive = receive
        self.waiters = waiters
        self.epoch = waiters.epoch
        step = min(1 << max(receive.wait_us.bit_length() - _SLACK_BITS, 0), _SLACK_US_MAX)
        self.deadline = -(-(now + receive.wait_us) // step) * step
        """Rounded up, so that receives share timers."""
        self.is_delivering = False
        """It is in a DELIVER command that has not been applied."""
        self.is_retry = False
        """An earlier attempt got deliveries, so it will get the same again."""
        self.max_bytes = receive.max_bytes
        """Less than the receive asks for while the node is short of memory."""
        self.share = 0
        """How many messages that command is expected to give it."""
        self.is_capped = False
        """The command allows it only its share, to leave the rest to others."""
        self.prepared: Delivered | None = None
        """The content of the early response that was prepared for it."""


class SubscriptionWaiters:
    """The receives of one subscription in one group, each kind oldest first."""

    __slots__ = (
        "credits", "delivering", "epoch", "group", "machine", "name", "placement", "promised",
        "queue", "timer", "watches", "without_memory",
    )  # fmt: skip

    def __init__(self, group: Group, queue: QueueId, name: str, placement: int) -> None:
        self.group = group
        self.machine = machine_of(group)
        self.queue = queue
        self.name = name
        self.placement = placement  # The version of the queue's assignment of partitions to groups.
        self.epoch = 0
        """Rises when a partition's move ends the waiting receives, so that those in a DELIVER do not wait again."""
        self.credits = OrderedDict[WaitingReceive, None]()
        self.watches = OrderedDict[WaitingReceive, None]()
        self.without_memory: dict[WaitingReceive, None] = {}
        """The receives that wait for memory for their responses. They have no timeout, because an
        empty response would say that no message is ready.
        """
        self.delivering = 0
        """The number of receives in DELIVER commands that have not been applied."""
        self.promised = 0
        """The sum of their shares."""
        self.timer: TimerHandle | None = None

    def all(self) -> list[WaitingReceive]:
        return [*self.credits, *self.watches, *self.without_memory]

    def unclaimed(self) -> int:
        """Ready messages beyond those that DELIVER commands are about to take. May be negative."""
        return self.machine.ready_count(self.queue, self.name) - self.promised

    def concerns(self, waiter: WaitingReceive) -> bool:
        """Whether any of the ready messages are in the partitions that the receive accepts."""
        accepted = waiter.receive.partitions
        return not accepted or not set(accepted).isdisjoint(self.machine.ready_in(self.queue, self.name))

    def blocked(self) -> int:
        """Messages that wait for an earlier one of their key, or for a delivery limit."""
        blocked = 0
        for partition in self.machine.partitions_of(self.queue):
            if found := partition.subscriptions.get(self.name):
                blocked += found.ready_queue.messages - found.deliverable
        return blocked

    def is_by_key(self) -> bool:
        partitions = self.machine.partitions_of(self.queue)
        return bool(partitions) and partitions[0].config.ordering == BY_KEY

    def consumers(self) -> int:
        """How many consumers wait. One with credit has a watch too, under the same session."""
        receives = (*self.credits, *self.without_memory)
        credited = Counter[SessionId](each.receive.session for each in receives)
        watching = Counter[SessionId]()
        for watch in self.watches:
            watching[watch.receive.session] += consumers_behind(watch.receive)
        return (credited | watching).total()


class ReceiveTimeouts:
    """Calls `expire` for each waiter at its deadline, with one timer for each distinct deadline."""

    def __init__(self, context: NodeContext, expire: Callable[[WaitingReceive], None]) -> None:
        self._context = context
        self._expire = expire
        self._due: dict[int, tuple[TimerHandle, dict[WaitingReceive, None]]] = {}

    def add(self, waiter: WaitingReceive) -> None:
        deadline = waiter.deadline
        due = self._due.get(deadline)
        if due is None:
            seconds = (deadline - self._context.now()) / 1_000_000
            timer = self._context.loop.call_later(seconds, self._fire, deadline)
            due = self._due[deadline] = (timer, {})
        due[1][waiter] = None

    def discard(self, waiter: WaitingReceive) -> None:
        """Remove a waiter. The timer keeps running, because the next receive is likely to need it."""
        if due := self._due.get(waiter.deadline):
            due[1].pop(waiter, None)

    def _fire(self, deadline: int) -> None:
        for waiter in self._due.pop(deadline)[1]:
            self._expire(waiter)

    def stop(self) -> None:
        for timer, _ in self._due.values():
            timer.cancel()
        self._due.clear()
