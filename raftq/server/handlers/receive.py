"""RECEIVE: takers of one pass become one DELIVER; who finds nothing becomes a watch.

A waiting receive is a *watch*: it lives on the leader alone, costs no log entry, and dies with its
connection, its time, or the leadership. When the machine says that something became ready, as many
watches as there are ready messages are woken, longest-waiting first. A woken watch is either told
(`notify only`: the client then takes what it still wants) or becomes a taker of the next DELIVER.

The leader only guesses that something is ready; `apply` decides who gets what. A taker that got
nothing and still has time becomes a watch again; none has two DELIVERs in flight.
"""

from asyncio import TimerHandle
from collections import deque

from raftq.errors import Busy, InvalidArgument, QueueNotFound, RaftqError, SessionExpired
from raftq.host import Group, LogPosition
from raftq.ids import GroupId, Partition, QueueId
from raftq.limits import (
    MAX_RECEIVE_BYTES,
    MAX_RECEIVE_MESSAGES,
    MAX_WAIT_MICROS,
    VISIBILITY_MICROS_MAX,
)
from raftq.machine import Buffer
from raftq.observability.histogram import Histogram
from raftq.queue import commands
from raftq.queue.machine import QueueMachine
from raftq.queue.replies import Delivered, Delivery
from raftq.server.context import NodeContext
from raftq.server.handlers.delivered_batches import stored
from raftq.server.routing.request import Request
from raftq.server.routing.router import Router
from raftq.server.stats.presence import NodeStats
from raftq.wire import cbor, control, errors, requests
from raftq.wire.errors import Moved
from raftq.wire.frames import FrameKind

ENDED_KEPT = 1_000

TAKERS_MAX = 256
"""Receives in one DELIVER: a crowd that comes back at once is served in several."""

Key = tuple[GroupId, QueueId, str]

_LOOK_AGAIN_SECONDS = 0.1
"""A woken watch may never take; while something stays ready, the next one is woken after this."""


class Watch:
    """One waiting receive."""

    __slots__ = ("deadline", "key", "request", "taking", "timer", "wanted")

    def __init__(self, key: Key, request: Request, wanted: requests.Receive) -> None:
        self.key = key
        self.request = request
        self.wanted = wanted
        self.timer: TimerHandle | None = None
        self.taking = False
        self.deadline = 0


class ReceiveHandler:
    """Handles RECEIVE, and keeps the watches."""

    def __init__(self, context: NodeContext, router: Router, stats: NodeStats) -> None:
        self._context = context
        self._router = router
        self._stats = stats
        self._loop = context.loop
        self._watches: dict[Key, deque[Watch]] = {}
        self._takers: dict[GroupId, list[Watch]] = {}
        self._looking: dict[Key, TimerHandle] = {}
        self._ended: dict[Key, None] = {}
        """Subscriptions that somebody has ended: who received from one must not make it again."""
        self.delivery_ages = Histogram()
        router.serve(FrameKind.RECEIVE, self.handle)

    def handle(self, request: Request) -> None:
        wanted = requests.decode_receive(request.body)
        group = self._router.leading(self._router.queue_group(wanted.group))
        if group is None:
            request.receives = wanted
            metadata = self._context.metadata.machine
            if wanted.prefetch and (metadata is None or metadata.level < 2):
                # The leader may be too old for the flag.
                (body,) = requests.encode_receive(wanted._replace(prefetch=False))
                request.body = memoryview(body)
            self._router.forward(request, wanted.group)
            return
        _check(wanted)
        machine = _machine(group)
        watch = Watch((wanted.group, wanted.queue, wanted.subscription), request, wanted)
        watch.deadline = self._context.now() + wanted.wait_us
        ready = machine.has_ready(wanted.queue, wanted.subscription)
        request.receives = wanted
        missing = machine.without_subscription(wanted.queue, wanted.subscription)
        if not ready and not machine.has_queue(wanted.queue):
            self._refuse(request, wanted)
        elif missing and wanted.existing and watch.key in self._ended:
            request.fail(_has_ended(watch.key))
        elif missing:
            self._ended.pop(watch.key, None)
            self._subscribe(group, request, wanted, missing)
        elif wanted.notify_only:
            if self._misses_partitions(wanted):
                request.fail(Moved())
            elif ready:
                request.answer(FrameKind.READY)
            else:
                self._wait(watch)
        else:
            self._begin(group, watch, ready=ready)

    def _refuse(self, request: Request, wanted: requests.Receive) -> None:
        """Raises: QueueNotFound for a queue that this node knows nothing of."""
        metadata = self._context.metadata.machine
        if metadata is not None and metadata.was_deleted(wanted.queue):
            request.fail(QueueNotFound(f"queue {wanted.queue} was deleted"))
        elif metadata is not None and metadata.group_of(wanted.queue, Partition(0)) is not None:
            request.fail(Busy(f"queue {wanted.queue} is being created"))
        else:
            problem = f"group {wanted.group} hosts no partition of queue {wanted.queue}"
            raise QueueNotFound(problem)

    def _subscribe(
        self,
        group: Group,
        request: Request,
        wanted: requests.Receive,
        partitions: tuple[Partition, ...],
    ) -> None:
        """Who receives from a new subscription makes it, from the earliest message on."""
        left = len(partitions)

        def done(reply: object, _place: LogPosition | None) -> None:
            nonlocal left
            left -= 1
            if request.is_answered:
                return
            if isinstance(reply, RaftqError):
                request.fail(reply)
            elif not left:
                self._router.handle(request)

        name = control.check_subscription(wanted.subscription)
        metadata = self._context.metadata.machine
        queue = metadata.queue_by_id(wanted.queue) if metadata is not None else None
        if queue is not None and queue.has_grown:
            self._subscribe_everywhere(request, queue.name, name)
            return
        for partition in partitions:
            header = commands.encode_subscribe(
                commands.NO_SESSION, 0, 0, 0, queue=wanted.queue, partition=partition,
                subscription=name,
            )  # fmt: skip
            group.propose(header, b"", done, reserve=True)

    def _subscribe_everywhere(self, request: Request, queue: str, subscription: str) -> None:
        """For a queue that has grown or is growing: the client may not know every partition."""

        def answered(kind: int, body: tuple[Buffer, ...]) -> None:
            if request.is_answered:
                return
            if kind != FrameKind.ERROR:
                self._router.handle(request)
                return
            error = errors.decode_error(memoryview(b"".join(body)))
            request.fail(error if isinstance(error, RaftqError) else Busy("a group has no leader"))

        fields = {
            "do": "subscribe",
            "name": queue,
            "subscription": subscription,
            "start": "earliest",
        }
        body = memoryview(cbor.encode(fields))
        self._router.submit_internal(Request(FrameKind.CONTROL, body, answered))

    def _begin(self, group: Group, watch: Watch, *, ready: bool) -> None:
        wanted, machine = watch.wanted, _machine(group)
        if not machine.session_exists(wanted.session):
            raise SessionExpired("the session is not known to the group any more; open a new one")
        if ready or machine.knows_number(wanted.session, wanted.number):
            self._take(group, watch)
        else:
            self._wait(watch)

    # --- Watches ------------------------------------------------------------------------------

    def _misses_partitions(self, wanted: requests.Receive) -> bool:
        """Whether a watch states a partition count, and the queue has grown beyond it."""
        if not (wanted.notify_only and wanted.prefetch):
            return False
        return self._context.metadata.group_of(wanted.queue, Partition(wanted.wanted)) is not None

    def queues_changed(self) -> None:
        """End the watches of queues that were deleted or have grown."""
        machine = self._context.metadata.machine
        assert machine is not None, "it has changed"
        for key in list(self._watches):
            if machine.was_deleted(key[1]):
                for watch in list(self._watches.get(key, ())):
                    self._leave(watch)
                    watch.request.fail(QueueNotFound(f"queue {key[1]} was deleted"))
            elif (queue := machine.queue_by_id(key[1])) is not None and queue.has_grown:
                for watch in list(self._watches.get(key, ())):
                    if self._misses_partitions(watch.wanted):
                        self._leave(watch)
                        watch.request.fail(Moved())

    def _wait(self, watch: Watch) -> None:
        left = watch.deadline - self._context.now()
        if left <= 0 or watch.request.is_cancelled:
            self._end(watch)
            return
        self._watches.setdefault(watch.key, deque()).append(watch)
        watch.request.on_cancel = lambda: self._give_up(watch)
        watch.timer = self._loop.call_later(left / 1_000_000, self._give_up, watch)

    def _leave(self, watch: Watch) -> None:
        if watch.timer is not None:
            watch.timer.cancel()
            watch.timer = None
        queue = self._watches.get(watch.key)
        if queue is not None and watch in queue:
            queue.remove(watch)
            if not queue:
                del self._watches[watch.key]

    def _give_up(self, watch: Watch) -> None:
        if watch.taking:
            watch.deadline = 0  # If it gets nothing, it does not wait any more.
        else:
            self._leave(watch)
            self._end(watch)

    def _end(self, watch: Watch) -> None:
        """Nothing came in time."""
        if not watch.request.is_answered:
            nothing = requests.Delivered((), ())
            watch.request.answer(FrameKind.DELIVERED, *requests.encode_delivered(nothing))

    def available(self, group: Group, queue: QueueId, subscription: str) -> None:
        """Something became ready there: wake who waits longest."""
        key = (group.group, queue, subscription)
        waiting = self._watches.get(key)
        if not waiting:
            return
        count = _machine(group).ready_count(queue, subscription)
        for _ in range(min(count, len(waiting))):
            watch = waiting[0]
            self._leave(watch)
            if watch.wanted.notify_only:
                watch.request.answer(FrameKind.READY)
            else:
                self._take(group, watch)
        if count and key in self._watches and key not in self._looking:
            self._looking[key] = self._loop.call_later(_LOOK_AGAIN_SECONDS, self._look_again, key)

    def ended(self, group: Group, queue: QueueId, subscription: str) -> None:
        """Somebody has ended the subscription there: who receives from it hears so, at once or when it asks."""
        key = (group.group, queue, subscription)
        self._ended.pop(key, None)
        self._ended[key] = None
        if len(self._ended) > ENDED_KEPT:
            del self._ended[next(iter(self._ended))]
        for watch in list(self._watches.get(key, ())):
            if watch.wanted.existing:
                self._leave(watch)
                watch.request.fail(_has_ended(key))

    def _look_again(self, key: Key) -> None:
        del self._looking[key]
        group = self._router.leading(key[0])
        if group is not None:
            self.available(group, key[1], key[2])

    def waiting(self, group: GroupId, queue: QueueId, subscription: str) -> int:
        """How many receives wait there for something to become ready."""
        return len(self._watches.get((group, queue, subscription), ()))

    def deposed(self, group: Group) -> None:
        """This node does not lead any more: waiting clients go and ask the new leader."""
        self._ended = {key: None for key in self._ended if key[0] != group.group}
        for key in [key for key in self._watches if key[0] == group.group]:
            for watch in self._watches.pop(key):
                if watch.timer is not None:
                    watch.timer.cancel()
                watch.request.fail(group.redirect())

    def stop(self) -> None:
        """Nobody waits any more; the connections end."""
        for watches in self._watches.values():
            for watch in watches:
                if watch.timer is not None:
                    watch.timer.cancel()
        for timer in self._looking.values():
            timer.cancel()
        self._watches.clear()
        self._looking.clear()

    # --- Deliveries ---------------------------------------------------------------------------

    def _take(self, group: Group, watch: Watch) -> None:
        watch.taking = True
        watch.request.on_cancel = lambda: self._give_up(watch)
        takers = self._takers.get(group.group)
        if takers is None:
            self._takers[group.group] = [watch]
            self._loop.call_soon(self._deliver, group)
        else:
            takers.append(watch)

    def _deliver(self, group: Group) -> None:
        watches = self._takers.pop(group.group, [])
        for first in range(0, len(watches), TAKERS_MAX):
            self._deliver_to(group, watches[first : first + TAKERS_MAX])

    def _deliver_to(self, group: Group, watches: list[Watch]) -> None:
        level = _machine(group).level
        header = commands.encode_deliver([_taker(watch.wanted, level) for watch in watches])

        def done(reply: object, place: LogPosition | None) -> None:
            if isinstance(reply, Delivered) and place is not None:
                for watch, result in zip(watches, reply.results, strict=True):
                    self._delivered(group, watch, result.deliveries, result.error)
            else:
                assert isinstance(reply, RaftqError)
                for watch in watches:
                    watch.request.fail(reply)

        group.propose(header, b"", done, reserve=True)

    def _delivered(
        self,
        group: Group,
        watch: Watch,
        deliveries: tuple[Delivery, ...],
        error: RaftqError | None,
    ) -> None:
        watch.taking = False
        if error is not None:
            watch.request.fail(error)
        elif not deliveries and watch.wanted.wait_us and group.leading:
            self._wait(watch)
        else:
            try:
                reply = stored(group, deliveries)
            except RaftqError as damage:
                watch.request.fail(damage)
                return
            watch.request.answer(FrameKind.DELIVERED, *requests.encode_delivered(reply))
            if reply.batches:
                self.delivery_ages.observe(
                    max(group.raft.log_time() - reply.batches[0].log_time, 0)
                )
            for _, queue, partition, subscription, _, ranges, _ in deliveries:
                messages = sum([stop - start for start, stop, _ in ranges])
                self._stats.counts.delivered(queue, partition, subscription, messages)


def _has_ended(key: Key) -> InvalidArgument:
    _, queue, subscription = key
    return InvalidArgument(
        f"the subscription {subscription!r} of queue {queue} has ended; subscribe again to continue"
    )


def _machine(group: Group) -> QueueMachine:
    assert isinstance(group.machine, QueueMachine)
    return group.machine


def _taker(wanted: requests.Receive, level: int) -> commands.Taker:
    return commands.Taker(
        session=wanted.session,
        attachment=wanted.attachment,
        number=wanted.number,
        wanted=wanted.wanted,
        queue=wanted.queue,
        subscription=wanted.subscription,
        max_messages=wanted.max_messages,
        max_bytes=wanted.max_bytes,
        visibility_us=wanted.visibility_us,
        partitions=wanted.partitions,
        prefetch=wanted.prefetch and level >= 2,
    )


def _check(wanted: requests.Receive) -> None:
    if wanted.wait_us > MAX_WAIT_MICROS:
        raise InvalidArgument(f"wait must be at most {MAX_WAIT_MICROS // 1000000} s")
    if wanted.notify_only:
        return
    if wanted.wanted > wanted.number:
        raise InvalidArgument("the lowest number wanted is not above the receive's own")
    if not 1 <= wanted.max_messages <= MAX_RECEIVE_MESSAGES:
        raise InvalidArgument(f"max_messages must be 1 to {MAX_RECEIVE_MESSAGES}")
    if not 1 <= wanted.max_bytes <= MAX_RECEIVE_BYTES:
        raise InvalidArgument(f"max_bytes must be 1 to {MAX_RECEIVE_BYTES}")
    if wanted.visibility_us > VISIBILITY_MICROS_MAX:
        raise InvalidArgument(f"visibility must be at most {VISIBILITY_MICROS_MAX // 1000000} s")
