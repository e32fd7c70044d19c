"""What a group's leader does for its copies: records their use, and starts expiry and recovery.

Use is recorded in the log at most once in each *renewal interval*. A receive that finds an older record
waits for a new one. So any leader knows that the last use was at most one interval after the record.
The leader that served it knows the exact time, so expiry is late only after an election or a move.
"""

from collections.abc import Callable, Coroutine
from dataclasses import dataclass, field
from typing import Any, Final, Literal

from raftq import levels
from raftq.errors import RETRY_SOON_SECONDS, Busy, ConnectionFailed, NoQuorum, RaftqError
from raftq.host import Group
from raftq.ids import GroupId, Micros, QueueId
from raftq.limits import SECOND
from raftq.queue.commands.core import encode_renew_subscription
from raftq.queue.machine import QueueMachine
from raftq.queue.state.partition import Partition
from raftq.queue_options import SubscriptionSpec
from raftq.server.context import NodeContext, machine_of
from raftq.server.routing.calls import Calls
from raftq.server.routing.eager import Signal
from raftq.server.subscriptions.coordinator import change_subscription
from raftq.server.subscriptions.pending import orphaned_markers, token_of
from raftq.wire import operations as ops
from raftq.wire.errors import WIRE_ERRORS, WireError

_RULE: Final = levels.QUEUE_WIDE_SUBSCRIPTIONS
_RENEWAL_MICROS_MIN: Final = SECOND // 4
_RENEWAL_MICROS_MAX: Final = 60 * SECOND
_TICK_SLACK_MICROS: Final = SECOND // 2
"""A receive that waits is renewed by a tick, which may be this late."""
_GRACE_MICROS_MIN: Final = 5 * SECOND
"""Receivers get this long to find a new leader."""
_GRACE_MICROS_MAX: Final = 300 * SECOND
"""If the time ran out while they had none, they get `expires_after` again, up to this."""
_LOOKS_PER_INTERVAL: Final = 16
_RECOVERY_MICROS: Final = 2 * SECOND
_SCANNED_PER_TICK: Final = 500

Work = ops.SubscriptionGoal | Literal["renew", "tidy"]
Done = Callable[[RaftqError | None], object]


@dataclass(slots=True)
class _Use:
    """A subscription's record of use, and what follows from it. A clock jump changes no monotonic time."""

    used: int = 0
    """The log time in the record."""
    partitions: tuple[tuple[int, int], ...] = ()
    """The number and arrival of each that has a copy here."""
    expires: int = 0
    renew_at: int = 0
    idle_at: int = 0
    is_lasting: bool = False
    """Whether a use may have gone on since the last look."""
    retry_at: int = 0
    """When to ask the other groups again whether it may expire."""

    @property
    def interval(self) -> int:
        return min(max(self.expires // 4, _RENEWAL_MICROS_MIN), _RENEWAL_MICROS_MAX)

    def keep_until(self, time: int) -> None:
        self.idle_at = max(self.idle_at, time)


@dataclass(slots=True)
class _Watched:
    """A queue that has a pending copy here, or one that expires. Times are monotonic."""

    due: int = 0
    recover_at: int = 0
    uses: dict[str, _Use] = field(default_factory=dict)


@dataclass(slots=True)
class _Led:
    since: int
    queues: dict[QueueId, _Watched] = field(default_factory=dict)
    unseen: list[QueueId] = field(default_factory=list)
    """The queues that have not been looked at since the election."""


class SubscriptionUpkeep:
    """`waiters` returns the receives that wait on a subscription in a group, or None."""

    def __init__(
        self, context: NodeContext, calls: Calls, waiters: Callable[[GroupId, QueueId, str], object]
    ) -> None:
        self._context = context
        self._calls = calls
        self._waiters = waiters
        self._led: dict[Group, _Led] = {}
        self._running: dict[tuple[Group, QueueId, str, Work], list[Done]] = {}
        context.events.tick.listen(self._tick)
        context.events.deposed.listen(lambda group: self._led.pop(group, None))

    @property
    def is_queue_wide(self) -> bool:
        """Whether the cluster's feature level has pending copies, and expiry for a whole queue."""
        return _RULE.at(self._context.host.identity.level)

    # --- Receivers ----------------------------------------------------------------------------

    def needs(self, group: Group, queue: QueueId, name: str) -> Work | None:
        """What must be done before a receive is served here. Asking counts as use."""
        work: Work | None = None
        for partition in machine_of(group).partitions_of(queue):
            found = partition.subscriptions.get(name)
            if found is None or found.is_joining:
                return "create"
            if partition.cursors and token_of(partition, name):
                work = "recover"
            elif found.expires_us and not work:
                work = "renew"
        if work is None or not self.is_queue_wide:
            return None
        return work if work != "renew" or self._note_poll(group, queue, name) else None

    def _note_poll(self, group: Group, queue: QueueId, name: str) -> bool:
        """Returns whether the log needs a new record of use."""
        use = self._use(group, queue, name)
        use.is_lasting, self._led[group].queues[queue].due = True, 0
        return self._context.now() >= use.renew_at

    def start(
        self, work: Work, group: Group, queue: QueueId, name: str, done: Done | None = None
    ) -> None:
        """Do the work, unless it is under way, and then call `done` with its error or None."""
        key = (group, queue, name, work)

        async def run() -> None:
            problem: RaftqError | None = None
            try:
                await self._do(work, group, queue, name)
            except WIRE_ERRORS as error:
                problem = _for_receiver(error)
            for callback in self._running.pop(key):
                callback(problem)

        if key not in self._running:
            self._running[key] = []
            self._calls.spawn(run())
        if done is not None:
            self._running[key].append(done)

    async def prepare(self, group: Group, queue: QueueId, name: str) -> None:
        """For a receiver that creates no subscription: wait until it may be served. Raises: RaftqError."""
        work = self.needs(group, queue, name)
        if work is None or not self.is_queue_wide or not _holding(group, queue, name):
            return
        outcome = Signal[RaftqError | None](loop=self._context.loop)
        self.start("complete" if work == "create" else work, group, queue, name, outcome.set)
        if error := await outcome:
            raise error
        if any(token_of(p, name) for p in _holding(group, queue, name)):
            raise Busy(f"subscription {name!r} of queue {queue} is being created or deleted")

    async def renew(self, group: Group, queue: QueueId, name: str) -> None:
        """Record a use, if that is due. Raises: RaftqError."""
        if not group.leading:
            raise group.redirect()
        if self.needs(group, queue, name) == "renew":
            await self.prepare(group, queue, name)

    def _do(self, work: Work, group: Group, queue: QueueId, name: str) -> Coroutine[Any, Any, Any]:
        if work == "tidy":
            numbers: list[int] = [each.number for each in machine_of(group).partitions_of(queue)]
            request = ops.DROP_MARKERS(group=group.group, queue=queue, partitions=numbers)
            return self._calls.gather([request])
        if work == "renew":
            header = encode_renew_subscription(queue, name)
            return self._calls.gather([ops.GROUP_PROPOSE(group=group.group, header=header)])
        return change_subscription(self._context, self._calls, queue, work, SubscriptionSpec(name))

    # --- Expiry and recovery ------------------------------------------------------------------

    def is_idle(self, group: Group, queue: QueueId, name: str) -> bool:
        """Whether the subscription may expire, as far as this group knows."""
        held = _holding(group, queue, name)
        copies = [each.subscriptions[name] for each in held]
        if not all(each.expires_us and not each.check_at for each in copies):
            return False
        use = self._use(group, queue, name)
        is_due = self._context.now() >= use.idle_at and not use.is_lasting
        return is_due and not self._is_used(group, queue, name)

    def _is_used(self, group: Group, queue: QueueId, name: str) -> bool:
        if (
            self._waiters(group.group, queue, name)
            or (group, queue, name, "renew") in self._running
        ):
            return True
        held = ((each.subscriptions[name], each.config) for each in _holding(group, queue, name))
        return any(each.is_busy or each.is_joining or config.paused for each, config in held)

    def _use(self, group: Group, queue: QueueId, name: str) -> _Use:
        """Times count from when this leader sees a new record, so that a slow commit uses none of them."""
        now, led = self._context.now(), self._leadership(group)
        use = led.queues.setdefault(queue, _Watched()).uses.setdefault(name, _Use())
        held = _holding(group, queue, name)
        used = max(each.subscriptions[name].used for each in held)
        expires = max(each.subscriptions[name].expires_us for each in held)
        partitions = tuple((each.number, each.arrival) for each in held)
        if expires != use.expires:  # It is new, or was created anew.
            use.expires, use.idle_at, use.partitions = expires, 0, ()
        if partitions != use.partitions:  # Another leader may have served the last use.
            age = group.raft.log_time() - used
            left = expires + use.interval + _TICK_SLACK_MICROS - age
            use.keep_until(now + min(expires, left if left > 0 else _GRACE_MICROS_MAX))
            use.keep_until(led.since + _GRACE_MICROS_MIN)
            use.renew_at = now - age + use.interval
        elif used != use.used:
            use.keep_until(now + expires)
            use.renew_at = now + use.interval
        use.used, use.partitions = used, partitions
        return use

    def _leadership(self, group: Group) -> _Led:
        if group not in self._led:
            self._led[group] = _Led(self._context.now(), unseen=list(machine_of(group).queues()))
        return self._led[group]

    def _tick(self, now: Micros) -> None:
        for group in self._context.host.groups.values() if self.is_queue_wide else ():
            if not isinstance(group.machine, QueueMachine):
                continue
            changed = group.machine.take_changed("subscriptions")
            if not group.leading:
                self._led.pop(group, None)  # A request can outlast the leadership.
                continue
            led = self._leadership(group)
            if changed is None:
                led.unseen = list(group.machine.queues())
            due = [queue for queue, watched in led.queues.items() if watched.due <= now]
            unseen = led.unseen[-_SCANNED_PER_TICK:]
            del led.unseen[-_SCANNED_PER_TICK:]
            for queue in dict.fromkeys((*(changed or ()), *due, *unseen)):
                self._visit(group, led, queue, now)

    def _visit(self, group: Group, led: _Led, queue: QueueId, now: int) -> None:
        expiring: dict[str, None] = {}
        interrupted: dict[str, Work] = {}
        for partition in machine_of(group).partitions_of(queue):
            for name, subscription in partition.subscriptions.items():
                if subscription.expires_us:
                    expiring[name] = None
                if token_of(partition, name):
                    interrupted[name] = "recover"
            if partition.cursors and orphaned_markers(partition):
                interrupted[""] = "tidy"
        if not (expiring or interrupted):
            led.queues.pop(queue, None)
            return
        watched = led.queues.setdefault(queue, _Watched())
        watched.uses = {name: use for name, use in watched.uses.items() if name in expiring}
        times = [self._follow_use(group, queue, name, now) for name in expiring]
        if not interrupted:
            watched.recover_at = 0
        elif watched.recover_at <= now:
            # At first sight the change is probably still running.
            for name, work in interrupted.items() if watched.recover_at else ():
                self.start(work, group, queue, name)
            watched.recover_at = now + _RECOVERY_MICROS
        watched.due = min([*times, watched.recover_at] if interrupted else times)

    def _follow_use(self, group: Group, queue: QueueId, name: str, now: int) -> int:
        """Renew or expire the subscription if that is due. Returns when to look again."""
        held, use = _holding(group, queue, name), self._use(group, queue, name)
        has_timer = any(each.subscriptions[name].check_at for each in held)  # From a lower level.
        was_used, use.is_lasting = use.is_lasting, self._is_used(group, queue, name)
        if was_used or use.is_lasting:
            use.keep_until(now + use.expires)
        if has_timer or (now >= use.renew_at and use.is_lasting):
            self.start("renew", group, queue, name)
            return now
        if use.is_lasting:
            return min(now + use.interval // _LOOKS_PER_INTERVAL, use.renew_at)
        if now >= max(use.idle_at, use.retry_at):
            use.retry_at = now + max(use.interval, SECOND)
            if all(len(each.subscriptions) > 1 for each in held):
                self.start("expire", group, queue, name)
        return max(use.idle_at, use.retry_at)


def _for_receiver(error: WireError) -> RaftqError:
    """Another group's trouble must not read as that of the receiver's own. Nothing was delivered."""
    if not isinstance(error, RaftqError):
        return Busy("the group has a new leader; retry", retry_after=RETRY_SOON_SECONDS)
    if isinstance(error, Busy | NoQuorum | ConnectionFailed):
        return Busy(str(error), retry_after=RETRY_SOON_SECONDS)
    return error.with_traceback(None)


def _holding(group: Group, queue: QueueId, name: str) -> list[Partition]:
    return [each for each in machine_of(group).partitions_of(queue) if name in each.subscriptions]
