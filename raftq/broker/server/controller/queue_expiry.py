"""Deletes, on the metadata leader, the queues that have been unused for their `expires_after`.

The metadata has each queue's record of use. A declaration renews it, and so do the leaders of the queue's groups
(`subscriptions/queue_use.py`). Times are monotonic, so that a jump of the clock expires nothing.

Rules:

1. Expiry may be late, but never early. Every group must report its last use. After an election or a move, the latest
   one that the record allows is assumed (`subscriptions/use.py`).
2. The deletion names the record that was read before the groups were asked, and fails if there is a newer one.
3. A queue without a record gets its whole time. That is a new or changed one, or one that has just been released.
4. A queue is held while nobody could use it, and while it is a dead-letter queue, whose sources would be stuck.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from heapq import heappop, heappush
from typing import Final

from raftq.base.ids import METADATA_GROUP, Micros, QueueId
from raftq.base.limits import SECOND
from raftq.base.observability.logs import logger
from raftq.base.wire import operations as ops
from raftq.base.wire.errors import WIRE_ERRORS
from raftq.broker.metadata import Queue
from raftq.broker.metadata.commands import ExpireQueue, RenewQueues
from raftq.broker.server.context import NodeContext
from raftq.broker.server.routing.calls import NodeCalls
from raftq.broker.server.routing.dispatcher import serves
from raftq.broker.server.routing.fan_out import by_group
from raftq.broker.server.routing.router import Router
from raftq.broker.server.routing.server_call import ServerCall
from raftq.broker.server.subscriptions import use
from raftq.errors import QueueNotFound
from raftq.log.host import Group

_log = logger("raftq.server")

_RETRY_US_MIN: Final = SECOND
_RUNNING_MAX: Final = 64
"""At most this many queues are looked into at once."""


@dataclass(slots=True)
class _Timer:
    """One record of use, and what follows from it."""

    record: int
    recorded_at: int
    due_at: int


class QueueExpiry:
    """Keeps a timer for each expiring queue while this node leads the metadata group."""

    def __init__(self, context: NodeContext, router: Router, calls: NodeCalls) -> None:
        self._context = context
        self._router = router
        self._calls = calls
        self._timers: dict[QueueId, _Timer] = {}
        self._schedule: list[tuple[int, QueueId]] = []
        """A heap of the timers by their due time. An entry that no longer matches its timer is ignored."""
        self._running = 0
        self._is_started = False
        context.events.deposed.listen(self._deposed)
        context.events.metadata_changed.listen(self._follow_changes)
        context.events.tick.listen(self._tick)

    # --- Records of use -------------------------------------------------------------------------

    @serves(ops.RENEW_QUEUES)
    async def _renew_queues(self, call: ServerCall, fields: ops.RenewQueues) -> ops.RenewedQueues:
        return {"deleted": await renew(call, fields["queues"])}

    @serves(ops.RENEW_QUEUE)
    async def _renew_queue(self, call: ServerCall, fields: ops.QueueRequest) -> ops.Empty:
        if await renew(call, [call.queue(fields["name"]).queue]):
            raise QueueNotFound(f"queue {fields['name']!r} was deleted")
        return {}

    # --- Timers ---------------------------------------------------------------------------------

    def _deposed(self, group: Group) -> None:
        if group.group == METADATA_GROUP:
            self._stop_all()

    def _stop_all(self) -> None:
        self._is_started = False
        self._timers.clear()
        self._schedule.clear()

    def _start_all(self, leader: Group) -> None:
        self._is_started = True
        now, log_time = self._context.now(), leader.raft.log_time()
        for queue in self._context.metadata.expiring.values():
            age = max(log_time - queue.used_at, 0)
            time_left = max(use.time_left_at_election(queue.expires_us, age), use.GRACE_US_MIN)
            self._start(queue, recorded_at=now - age, time_left=time_left)

    def _follow_changes(self) -> None:
        view = self._context.metadata
        if view.changed is None or not self._is_started:
            self._stop_all()  # A leader starts them again at its next tick.
            return
        for number in view.changed:
            queue, timer = view.expiring.get(number), self._timers.get(number)
            if queue is None:
                self._timers.pop(number, None)
            elif timer is None or timer.record != queue.used_at:
                self._start(queue, recorded_at=self._context.now(), time_left=queue.expires_us)

    def _start(self, queue: Queue, *, recorded_at: int, time_left: int) -> None:
        timer = self._timers[queue.queue] = _Timer(queue.used_at, recorded_at, due_at=0)
        self._set(queue.queue, timer, time_left if queue.used_at else 0)
        if len(self._schedule) > 2 * len(self._timers):  # Renewals of a long timer would pile up.
            self._schedule = sorted(entry for entry in self._schedule if self._is_current(*entry))

    def _set(self, queue: QueueId, timer: _Timer, time_left: int) -> None:
        timer.due_at = self._context.now() + time_left
        heappush(self._schedule, (timer.due_at, queue))

    def _is_current(self, due_at: int, queue: QueueId) -> bool:
        return queue in self._timers and self._timers[queue].due_at == due_at

    def _tick(self, now: Micros) -> None:
        if (leader := self._router.leading(METADATA_GROUP)) is not None:
            if not self._is_started:
                self._start_all(leader)
            self._run_due(now)

    def _run_due(self, now: int) -> None:
        while self._schedule and self._schedule[0][0] <= now and self._running < _RUNNING_MAX:
            due_at, number = heappop(self._schedule)
            queue = self._context.metadata.expiring.get(number)
            if queue is not None and self._is_current(due_at, number):
                self._running += 1
                self._calls.spawn(self._run(queue, self._timers[number]))

    async def _run(self, queue: Queue, timer: _Timer) -> None:
        time_left = 0
        try:
            time_left = await self._renew_or_expire(queue, timer)
        except WIRE_ERRORS:
            pass  # Expiry waits for a group that is down, and for a missing dead-letter queue.
        finally:
            self._running -= 1
        if self._timers.get(queue.queue) is timer:
            retry_us = max(use.renewal_interval(queue.expires_us), _RETRY_US_MIN)
            self._set(queue.queue, timer, time_left or retry_us)
        self._run_due(self._context.now())

    # --- Expiry ---------------------------------------------------------------------------------

    async def _renew_or_expire(self, queue: Queue, timer: _Timer) -> int:
        """Return the time that the queue has left, or 0 if that is unknown. Raises: WireError."""
        if not queue.used_at or self._is_held(queue):  # Rules 3 and 4.
            await self._calls.call(ops.RENEW_QUEUES(queues=[queue.queue]))
            return 0
        if not self._calls.can_reach(queue.groups):
            return 0
        record_age = self._context.now() - timer.recorded_at
        reports = await self._calls.gather([ops.SURVEY_QUEUE_USE(**part) for part in by_group(queue)])
        time_left = max(_time_left(queue, record_age, report) for report in reports)  # Rule 1.
        if time_left > 0:
            return time_left
        await self._calls.propose(ExpireQueue(queue.queue, queue.version, queue.used_at))  # Rule 2.
        if _is_deleted(self._router.metadata().queue_by_id(queue.queue)):
            _log.info("queue expired", queue=queue.name, expires_after_seconds=queue.expires_us / SECOND)
        return 0

    def _is_held(self, queue: Queue) -> bool:
        view = self._context.metadata
        if view.state_of(queue) != "active" or queue.queue in view.closed:
            return True
        metadata = self._router.metadata()
        departure = metadata.departures.get(queue.queue)  # Its move to another cluster.
        return bool(metadata.forwarding_to(queue.name) or (departure and departure.move))


async def renew(call: ServerCall, queues: Sequence[QueueId]) -> list[QueueId]:
    """Record a use of the queues, on the metadata leader. Return those for which it is too late."""
    rows = filter(None, map(call.metadata.queue_by_id, queues))
    latest = max((row.used_at for row in rows), default=0)
    at = max(call.group.raft.log_time(), latest + 1)  # An equal record would not cancel an expiry.
    await call.change(RenewQueues(tuple(queues), at))
    return [queue for queue in queues if _is_deleted(call.metadata.queue_by_id(queue))]


def _is_deleted(queue: Queue | None) -> bool:
    return queue is None or queue.force


def _time_left(queue: Queue, record_age: int, report: ops.QueueUse) -> int:
    """How long the queue must stay, by one group's report."""
    expires_us, led_for = queue.expires_us, report["led_for_us"]
    times_left = [use.GRACE_US_MIN - led_for]
    if "unused_for_us" in report:
        times_left.append(expires_us - report["unused_for_us"])
    if led_for < record_age:
        times_left.append(use.time_left_at_election(expires_us, record_age - led_for) - led_for)
    if queue.placement:  # A group that is not asked may have served the last use.
        times_left.append(use.record_lifetime(expires_us) - record_age)
    return max(times_left)
