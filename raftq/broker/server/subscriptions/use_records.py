"""Records use, by which subscriptions and queues with `expires_after` are kept from expiring.

Use is recorded about once in each renewal interval, and a receive that finds an older record waits for a new one.
So whoever knows only the record can tell that the last use was at most one interval after it.

A queue is in use if one of its subscriptions is, a reader reads it, or one of its messages is not yet due. A group's
leader notices that, and has it recorded in the metadata. The metadata leader asks every group before it lets a queue
expire (`controller/queue_expiry.py`).

Rules for queues:

1. A use is served only within a renewal interval of a record that this leader has made. Otherwise it waits for a
   new one. A queue that is being deleted gets none, so nothing is served that its expiry would take back.
2. Answering the metadata leader ends that interval. The next use then changes the record, which cancels the expiry.
"""

from collections.abc import Callable
from dataclasses import dataclass, field
from itertools import islice
from typing import Final

from raftq.base.ids import GroupId, Micros, QueueId
from raftq.base.limits import SECOND
from raftq.base.wire import operations as ops
from raftq.broker.queue.config import BY_TIME
from raftq.broker.queue.machine import QueueMachine
from raftq.broker.queue.state.subscription import Subscription
from raftq.broker.server.context import NodeContext, machine_of
from raftq.broker.server.routing.dispatcher import serves
from raftq.broker.server.routing.eager_tasks import EagerSignal
from raftq.broker.server.routing.node_calls import NodeCalls
from raftq.broker.server.routing.server_call import ServerCall
from raftq.broker.server.stats.hosted_partitions import open_partitions
from raftq.errors import RETRY_SOON_SECONDS, Busy, QueueNotFound, RaftqError
from raftq.log.host import Group

GRACE_US_MIN: Final = 5 * SECOND
"""Receivers get this long to find a new leader."""
LOOKS_PER_INTERVAL: Final = 16
"""What is in use is looked at this often in each renewal interval, to notice when the use ends."""
_GRACE_US_MAX: Final = 300 * SECOND
_RENEWAL_US_MIN: Final = SECOND // 4
_RENEWAL_US_MAX: Final = 60 * SECOND
_TICK_SLACK_US: Final = SECOND // 2
"""A receive that waits is renewed by a tick, which may be this late."""

Done = Callable[[RaftqError | None], object]


def renewal_interval(expires_us: int) -> int:
    """How often use is recorded. A shorter interval costs more commands, and a longer one delays expiry."""
    return min(max(expires_us // 4, _RENEWAL_US_MIN), _RENEWAL_US_MAX)


def record_lifetime(expires_us: int) -> int:
    """How long after a record the time has run out for every use that it stands for."""
    return renewal_interval(expires_us) + _TICK_SLACK_US + expires_us


def time_left_at_election(expires_us: int, record_age: int) -> int:
    """How long a new leader must wait, because another may have served a use after the record."""
    time_left = record_lifetime(expires_us) - record_age
    if time_left <= 0:
        # Its users may have had no leader to turn to, so it gets its whole time again, up to a limit.
        time_left = _GRACE_US_MAX
    return min(expires_us, time_left)


def is_occupied(subscription: Subscription) -> bool:
    """Whether a subscription counts as in use although no receive comes."""
    # It is busy while it has messages in flight, or some that wait for the delivery rate.
    # While it is joining or paused, even live consumers get nothing from it.
    return subscription.is_busy or subscription.is_joining or subscription.config.paused


def _awaits_delay(subscription: Subscription) -> bool:
    """Whether a message is put off until later. It would be lost with its queue before anybody could receive it."""
    if subscription.config.ordering == BY_TIME:
        # Every send waits for the reorder window, so senders alone would keep the queue for ever.
        return subscription.delayed_messages > subscription.scheduled_messages
    return subscription.delayed_messages > 0


@dataclass(slots=True)
class _QueueUse:
    """What a leader knows of one queue's use in its group. Times are monotonic."""

    used_at: int
    recorded_at: int | None = None
    """When this leader learned that its latest record was committed."""


@dataclass(slots=True)
class _LeaderState:
    """It is dropped when the leadership ends, because it misses later uses."""

    since: int
    uses: dict[QueueId, _QueueUse] = field(default_factory=dict)
    looks: dict[QueueId, int] = field(default_factory=dict)
    """The queues whose use may be going on, each with the time of the next look."""
    has_scanned: bool = False


class QueueUse:
    """Follows the use of expiring queues in the groups that this node leads."""

    def __init__(self, context: NodeContext, calls: NodeCalls) -> None:
        self._context = context
        self._calls = calls
        self._leaderships: dict[Group, _LeaderState] = {}
        self._wanted: dict[QueueId, list[Done]] = {}
        """The queues for the next record, with those who wait for it. So many share one entry."""
        self._recording: dict[QueueId, list[Done]] = {}
        """Likewise for the record that is under way."""
        self.waiters: list[Callable[[GroupId, QueueId], object]] = []
        """Each tells whether a request of some kind waits for the queue's messages in the group."""
        context.events.tick.listen(self._tick)
        context.events.led.listen(self._led)
        context.events.deposed.listen(lambda group: self._leaderships.pop(group, None))

    def note(self, group: Group, queue: QueueId) -> bool:
        """Note a use, and return whether it must wait for `record` (rule 1)."""
        expires_us = _expires_us(group, queue)
        if not expires_us:
            return False
        now = self._context.now()
        leadership = self._leadership(group)
        leadership.looks.setdefault(queue, now)
        use = leadership.uses.setdefault(queue, _QueueUse(now))
        use.used_at = now
        return use.recorded_at is None or now >= use.recorded_at + renewal_interval(expires_us)

    def record(self, group: Group, queue: QueueId, done: Done) -> None:
        """Record the use that was just noted, and then call `done` with the error or None."""
        use = self._leadership(group).uses[queue]

        def recorded(error: RaftqError | None) -> None:
            if error is None:
                use.recorded_at = self._context.now()
            done(error)

        is_idle = not (self._wanted or self._recording)
        self._wanted.setdefault(queue, []).append(recorded)
        if is_idle:
            self._calls.spawn(self._record_wanted())

    async def prepare(self, group: Group, queue: QueueId) -> None:
        """Note a use, and wait until it may be served. Raises: Busy, QueueNotFound."""
        if self.note(group, queue):
            outcome = EagerSignal[RaftqError | None](loop=self._context.loop)
            self.record(group, queue, outcome.set)
            if error := await outcome:
                raise error

    async def _record_wanted(self) -> None:
        while self._wanted:
            queues = list(islice(self._wanted, ops.RENEWED_QUEUES_MAX))
            self._recording = {queue: self._wanted.pop(queue) for queue in queues}
            errors: dict[QueueId, RaftqError]
            try:
                reply = await self._calls.call(ops.RENEW_QUEUES(queues=queues))
                errors = {queue: QueueNotFound(f"queue {queue} was deleted") for queue in reply["deleted"]}
            except RaftqError as error:
                text = f"the use of a queue with expires_after cannot be recorded in the metadata group: {error}"
                errors = dict.fromkeys(queues, Busy(text, retry_after=RETRY_SOON_SECONDS))
            for queue in queues:
                for done in self._recording.pop(queue):
                    self._context.loop.call_soon(done, errors.get(queue))

    @serves(ops.SURVEY_QUEUE_USE)
    async def _report(self, call: ServerCall, fields: ops.InGroup) -> ops.QueueUse:
        group, queue = call.group, fields["queue"]
        open_partitions(call.machine, queue, fields["partitions"])  # Refuses while one of them moves.
        leadership = self._leadership(group)
        if queue in leadership.looks or self._is_in_use(group, queue):
            self.note(group, queue)
        now = self._context.now()
        report: ops.QueueUse = {"led_for_us": now - leadership.since}
        if use := leadership.uses.get(queue):
            report["unused_for_us"] = now - use.used_at
            use.recorded_at = None  # Rule 2.
        return report

    def _is_in_use(self, group: Group, queue: QueueId) -> bool:
        """Whether the queue is in use right now, even if no new request has come."""
        if any(is_waiting(group.group, queue) for is_waiting in self.waiters):
            return True
        partitions = machine_of(group).partitions_of(queue)
        subscriptions = (each for partition in partitions for each in partition.subscriptions.values())
        return any(is_occupied(each) or _awaits_delay(each) for each in subscriptions)

    def _led(self, group: Group) -> None:
        self._leaderships[group] = _LeaderState(since=self._context.now())

    def _leadership(self, group: Group) -> _LeaderState:
        if group not in self._leaderships:
            self._led(group)
        return self._leaderships[group]

    def _tick(self, now: Micros) -> None:
        for group, leadership in list(self._leaderships.items()):
            if not group.leading:
                del self._leaderships[group]  # A request has outlasted the leadership.
            elif isinstance(group.machine, QueueMachine) and (self._context.metadata.expiring or leadership.uses):
                self._follow_changes(group, leadership)
                for queue in [queue for queue, look_at in leadership.looks.items() if look_at <= now]:
                    self._look(group, leadership, queue, now)

    def _follow_changes(self, group: Group, leadership: _LeaderState) -> None:
        """Find the uses that have begun without a request here, as a pause or a move does, and forget old queues."""
        changed = machine_of(group).take_changed("queue use")
        if changed is None or not leadership.has_scanned:
            changed = [*self._context.metadata.expiring, *leadership.uses]
            leadership.has_scanned = True
        for queue in changed:
            if not _expires_us(group, queue):
                leadership.uses.pop(queue, None)
                leadership.looks.pop(queue, None)
            elif queue not in leadership.looks and self._is_in_use(group, queue):
                self.note(group, queue)

    def _look(self, group: Group, leadership: _LeaderState, queue: QueueId, now: int) -> None:
        """Keep the record of a lasting use up to date. It is made early, so that steady receives never wait."""
        self.note(group, queue)  # A use that has ended since the last look may have lasted until just now.
        interval = renewal_interval(_expires_us(group, queue))
        step = interval // LOOKS_PER_INTERVAL
        recorded_at = leadership.uses[queue].recorded_at
        is_due = recorded_at is None or now >= recorded_at + interval - 2 * step
        if is_due and queue not in self._wanted and queue not in self._recording:
            self.record(group, queue, lambda _: None)
        if self._is_in_use(group, queue):
            leadership.looks[queue] = now + step
        else:
            del leadership.looks[queue]


def _expires_us(group: Group, queue: QueueId) -> int:
    partitions = machine_of(group).partitions_of(queue)
    return partitions[0].config.expires_after_us if partitions else 0
