"""Serves a RECEIVE for a queue whose partitions are moving or have moved to other groups.

A request's `placement` is the version of the partitions' assignment to groups that its client knows. A consumer
that must stay in one group names partitions instead. That group takes messages for it from other groups, where
guest sessions stand in for its session. A watch is a receive that only asks to be notified of a message.

Rules:

1. A request that names partitions and no placement is for those, wherever they are now. Any other is for its
   group's own partitions, and fails with Moved if its placement is outdated.
2. Before it takes anything from another group, a receive looks there for what an earlier attempt with the
   same request number got.
3. One response has the messages of one group, so that a transaction can acknowledge all of them.
4. While a move has fenced a partition, a receive waits rather than report an empty queue. If a group stays
   unavailable, the others are served without it.
"""

import asyncio
from collections.abc import Callable, Coroutine
from functools import partial
from itertools import starmap
from struct import Struct
from typing import Any, Final

from xxhash import xxh3_64_intdigest

from raftq.base.ids import GroupId, PartitionNumber, QueueId, SessionId
from raftq.base.limits import MAX_PARTITIONS, SECOND
from raftq.base.task_groups import finish_all
from raftq.base.wire import operations as ops
from raftq.base.wire import requests
from raftq.base.wire.errors import Moved
from raftq.base.wire.frames import FrameKind
from raftq.base.wire.requests import Delivered, Receive
from raftq.broker.metadata import Queue
from raftq.broker.server.context import machine_of
from raftq.broker.server.handlers.dispatch import NOTHING
from raftq.broker.server.handlers.relay.sending import (
    FAILURES,
    HOLD_US,
    RelayCaller,
    RequestRelay,
    attached,
    without_leader_hint,
)
from raftq.broker.server.routing.request import Request
from raftq.broker.server.routing.subrequest import Subrequest
from raftq.errors import Busy, RaftqError, SessionExpired
from raftq.log.host import Group
from raftq.log.machine import Buffer

_PREFERENCE_US: Final = SECOND // 4
"""For this long a session prefers one partition, so that the receives of a transaction stay together."""

_LEFT_OUT_US: Final = 5 * SECOND
_FENCED_WATCH_US: Final = SECOND // 4
_NO_PARTITION: Final = PartitionNumber(MAX_PARTITIONS)
_ORDER: Final = Struct("<qQI")

Serve = Callable[[Group, Request, Receive], None]
Work = Callable[[Group, Request, Receive], Coroutine[Any, Any, None]]
GuestStates = dict[GroupId, ops.GuestSurvey]


class RelayedReceives:
    """Routes the receives of moved queues. `serve_here` serves one from its own group's partitions."""

    def __init__(self, relay: RequestRelay, serve_here: Serve) -> None:
        self._relay = relay
        self._serve_here = serve_here
        self._incomplete_until: dict[tuple[GroupId, QueueId], int] = {}
        """Until when receives do not wait for the unavailable partitions of a queue."""

    def handle(self, group: Group, request: Request, receive: Receive) -> None:
        queue = self._relay.router.metadata().queue_by_id(receive.queue)
        # Such a request passes on a notification that its client cannot use.
        is_passing_on = receive.notify_only and not (receive.max_messages or receive.wait_us)
        if queue is None or is_passing_on:
            self._serve_here(group, request, receive)
        elif not receive.notify_only and self._is_retry(group, receive):
            self._serve_later(self._repeat, group, request, receive)
        elif not self._relay.is_moving(group, receive.queue):
            self._serve_here(group, request, receive)
        else:
            try:
                self._route(group, request, receive, queue)
            except FAILURES as error:
                request.fail(error)

    def _serve_later(self, work: Work, group: Group, request: Request, receive: Receive) -> None:
        try:
            # This fails if the session has expired, or is bound to a newer connection.
            attached(group, receive.session, receive.attachment)
        except SessionExpired as error:
            request.fail(error)
        else:
            work_on_it = partial(work, group, request, receive)
            self._relay.serve_command(group, request, receive, work_on_it)

    def _is_retry(self, group: Group, receive: Receive) -> bool:
        """Whether a client's own session, or one of its guests here, has a reply to this number."""
        machine = machine_of(group)
        session = machine.session(receive.session)
        if session is None or session.guest is not None:
            return False
        guests = machine.guests_of(self._relay.origin(group), session.id)
        return any(receive.number in each.replies for each in (session, *guests))

    def _route(self, group: Group, request: Request, receive: Receive, queue: Queue) -> None:
        if _is_outdated(receive, queue):
            raise Moved
        wanted = self._wanted(group, receive, queue)
        # `fenced` is the error for the partitions that no group serves just now.
        by_group, fenced = self._relay.places(group, queue.queue, wanted)
        is_elsewhere = _follows_partitions(receive) and any(each != group.group for each in by_group)
        waits = bool(receive.wait_us or receive.notify_only)
        if is_elsewhere and receive.notify_only:
            self._relay.serve(request, partial(self._notify, group, request, receive))
        elif is_elsewhere or (fenced and not waits and not _is_guest(group, receive)):
            self._serve_later(self._receive, group, request, receive)
        elif fenced and not waits:
            raise fenced
        else:
            self._serve_here(group, request, receive)

    def _wanted(self, group: Group, receive: Receive, queue: Queue) -> list[PartitionNumber]:
        if _follows_partitions(receive):
            return list(receive.partitions)
        own = self._relay.own_partitions(group, queue)
        return [each for each in own if not receive.partitions or each in receive.partitions]

    # --- Deliveries ---------------------------------------------------------------------------

    async def _repeat(self, group: Group, request: Request, receive: Receive) -> None:
        """Serve a retried receive with what it got before, which may have passed to guest sessions since."""

        async def attempt() -> Delivered | None:
            known = self._relay.former_partitions(group, self._relay.queue(receive.queue))
            caller = self._relay.caller(group, receive.session, receive.attachment)
            states, problem = await self._query_groups(group, receive, caller, known)
            if problem is not None:
                raise problem
            return _already_delivered(states)

        if (delivered := await self._relay.retry(attempt)) is not None:
            parts = requests.encode_delivered(delivered, with_failures=receive.failures)
            request.answer(FrameKind.DELIVERED, *parts)
        else:
            self._route(group, request, receive, self._relay.queue(receive.queue))

    async def _receive(self, group: Group, request: Request, receive: Receive) -> None:
        now = self._relay.context.now
        until = now() + receive.wait_us
        while True:
            attempt = partial(self._take, group, request, receive, now() + HOLD_US // 2)
            found = await self._relay.retry(attempt)
            if found is None and _is_outdated(receive, self._relay.queue(receive.queue)):
                raise Moved
            if found is not None or request.is_cancelled or now() >= until:
                break
            await self._watch(group, request, receive._replace(wait_us=until - now()))
        request.answer(FrameKind.DELIVERED, *(NOTHING if found is None else [found]))

    async def _take(self, group: Group, request: Request, receive: Receive, waits_until: int) -> Buffer | None:
        """Make one attempt to take messages. Return the body of a DELIVERED that has some, or None."""
        queue, now = self._relay.queue(receive.queue), self._relay.context.now()
        if _is_outdated(receive, queue):
            return None
        caller = self._relay.caller(group, receive.session, receive.attachment)
        states, problem = await self._query_groups(group, receive, caller, self._wanted(group, receive, queue))
        if (delivered := _already_delivered(states)) is not None:
            return b"".join(requests.encode_delivered(delivered, with_failures=receive.failures))
        key = (group.group, queue.queue)
        keeps_waiting = problem is not None and now >= self._incomplete_until.get(key, 0)
        if problem is None:
            self._incomplete_until.pop(key, None)
        elif keeps_waiting and now >= waits_until:
            self._incomplete_until[key], keeps_waiting = now + _LEFT_OUT_US, False
        elif keeps_waiting and _follows_partitions(receive) and queue.placement:
            raise problem  # An earlier attempt may have taken messages there.
        for target, partitions in self._candidates(group, receive, states):
            relayed = receive._replace(group=target, partitions=partitions, placement=queue.placement, wait_us=0)
            body = await self._take_from(group, request, caller, relayed)
            if body is not None and requests.decode_delivered(body).deliveries:
                return body
        if problem is not None and (keeps_waiting or not any(s["hosted"] for s in states.values())):
            raise problem
        return None

    async def _query_groups(
        self, group: Group, receive: Receive, caller: RelayCaller, partitions: list[PartitionNumber]
    ) -> tuple[GuestStates, Exception | None]:
        """Query this group and those of the partitions for ready and already delivered messages.

        Returns their responses, and the reason if any is missing.
        """
        by_group, fenced = self._relay.places(group, receive.queue, partitions)
        problems: list[Exception] = [fenced] if fenced else []
        states: GuestStates = {}

        async def query(target: GroupId, asked: list[PartitionNumber]) -> None:
            fields = ops.SURVEY_GUESTS(
                group=target, queue=receive.queue, partitions=asked, origin=caller.origin,
                subscription=receive.subscription, session=caller.session, number=receive.number,
            )  # fmt: skip
            try:
                state = states[target] = await self._relay.call(fields)
            except FAILURES as error:
                if isinstance(error, RaftqError) and not error.retriable:
                    raise
                problems.append(Busy(str(error), reason=error.reason) if isinstance(error, RaftqError) else error)
                return
            if len(state["hosted"]) < len(asked):
                problems.append(Moved())
            if state["missing"] and not state["delivered"]:  # Partitions lack the subscription.
                # A short watch completes or renews the subscription, as the receive itself would.
                watch = _as_watch(receive._replace(wait_us=1), target, asked, self._relay.queue(receive.queue))
                await _body(self._send(group, None, watch))
                state["ready"] += state["missing"]

        await finish_all(starmap(query, ({group.group: []} | by_group).items()))
        return states, next(iter(problems), None)

    def _candidates(
        self, group: Group, receive: Receive, states: GuestStates
    ) -> list[tuple[GroupId, tuple[PartitionNumber, ...]]]:
        """Where messages are ready, in the order to try. A guest takes from one partition only."""
        period = self._relay.context.now() // _PREFERENCE_US
        ready = [(each, target) for target, state in states.items() for each in state["ready"]]
        ready.sort(key=lambda each: xxh3_64_intdigest(_ORDER.pack(period, receive.session, each[0])))
        here = tuple(states[group.group]["hosted"]) if group.group in states else ()
        found = ((target, here if target == group.group else (each,)) for each, target in ready)
        return list(dict.fromkeys(found))

    async def _take_from(
        self, group: Group, request: Request, caller: RelayCaller, receive: Receive
    ) -> memoryview | None:
        async def send(session: SessionId) -> memoryview | None:
            if request.is_cancelled:
                return None  # Its session's deliveries may have been requeued already.
            return await _body(self._send(group, request, receive._replace(session=session)))

        if receive.group == group.group:
            return await send(caller.session)
        key = (receive.queue, receive.partitions[0])
        return await self._relay.as_guest(caller, receive.group, key, send)

    def _send(self, group: Group, parent: Request | None, receive: Receive) -> Subrequest:
        sent = Subrequest(parent, FrameKind.RECEIVE, *requests.encode_receive(receive))
        if receive.group != group.group:
            self._relay.router.handle(sent.request)
        elif group.leading:
            self._serve_here(group, sent.request, receive)
        else:
            sent.request.fail(group.redirect())
        return sent

    # --- Watches ------------------------------------------------------------------------------

    async def _notify(self, group: Group, request: Request, receive: Receive) -> None:
        if await self._watch(group, request, receive):
            request.answer(FrameKind.READY)
        else:
            request.answer(FrameKind.DELIVERED, *NOTHING)

    async def _watch(self, group: Group, request: Request, receive: Receive) -> bool:
        """Watch in every group that has a wanted partition. Returns whether a message may be ready.

        The watch in this group ends with Moved when the placement changes or the queue grows.
        """
        queue = self._relay.queue(receive.queue)
        by_group, fenced = self._relay.places(group, queue.queue, self._wanted(group, receive, queue))
        by_group.setdefault(group.group, [_NO_PARTITION])
        if fenced:
            receive = receive._replace(wait_us=min(receive.wait_us, _FENCED_WATCH_US))
        watches = [
            self._send(group, request, _as_watch(receive, target, partitions, queue))
            for target, partitions in by_group.items()
        ]
        ended: asyncio.Future[Subrequest | None] = self._relay.context.loop.create_future()

        def end(watch: Subrequest | None, _: object = None) -> None:
            if not ended.done():
                ended.set_result(watch)

        for watch in watches:
            watch.response.add_done_callback(partial(end, watch))
        request.on_cancel = partial(end, None)
        try:
            first = None if request.is_cancelled else await ended
        finally:
            for watch in watches:
                watch.request.cancel()
        if first is None:
            return False
        await _body(first)
        return fenced is not None or first.response.result()[0] == FrameKind.READY


async def _body(sent: Subrequest) -> memoryview:
    with without_leader_hint():
        return await sent.body()


def _is_outdated(receive: Receive, queue: Queue) -> bool:
    return receive.placement < queue.placement and not _follows_partitions(receive)


def _follows_partitions(receive: Receive) -> bool:
    return bool(receive.partitions) and not receive.placement


def _is_guest(group: Group, receive: Receive) -> bool:
    """Whether the session is a guest. An unknown one is: it has left with its partition, or will arrive."""
    session = machine_of(group).session(receive.session)
    return session is None or session.guest is not None


def _as_watch(receive: Receive, target: GroupId, partitions: list[PartitionNumber], queue: Queue) -> Receive:
    # In a watch, `prefetch` and `wanted` ask for Moved when the queue grows.
    return receive._replace(
        group=target, partitions=tuple(partitions), placement=queue.placement, notify_only=True,
        prefetch=receive.notify_only and receive.prefetch,
    )  # fmt: skip


def _already_delivered(states: GuestStates) -> Delivered | None:
    """What an earlier attempt has delivered."""
    bodies = [each["delivered"] for each in states.values() if each["delivered"]]
    found = [requests.decode_delivered(memoryview(each)) for each in bodies]
    deliveries = tuple(delivery for each in found for delivery in each.deliveries)
    batches = tuple(stored for each in found for stored in each.batches)
    return Delivered(deliveries, batches) if deliveries else None
