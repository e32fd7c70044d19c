"""Admission control for a node's sends and transactions: a write waits while its group is overloaded.

The handlers of PUBLISH and COMMIT call it before they propose or forward. It also serves `wait_for_room`,
with which a client reserves capacity before it sends a body.

A group has an `AdmissionQueue` only while writes wait for it or capacity is promised to a client. So an
unloaded write pays for one comparison with the commit window, the bytes that the group may have in progress.
"""

from asyncio import Handle
from collections.abc import Callable
from typing import Final

from raftq.base.ids import NEVER, GroupId, PartitionNumber
from raftq.base.wire import cbor, errors, requests
from raftq.base.wire import operations as ops
from raftq.base.wire.frames import FrameKind
from raftq.base.wire.planned import decode_planned
from raftq.broker.server.buffers.requests import SMALL_REQUEST_BYTES
from raftq.broker.server.context import NodeContext
from raftq.broker.server.handlers.overload.admission_queue import (
    AdmissionQueue,
    WaitingWrite,
    WriteDestination,
    has_room,
    needed_us,
)
from raftq.broker.server.handlers.overload.forwarded import ForwardedWrites
from raftq.broker.server.handlers.overload.precheck import check_limits
from raftq.broker.server.routing.dispatcher import serves
from raftq.broker.server.routing.eager import EagerSignal
from raftq.broker.server.routing.request import Request
from raftq.broker.server.routing.router import Router
from raftq.broker.server.routing.server_call import ServerCall
from raftq.errors import Busy, QueueNotFound
from raftq.log.host import Group
from raftq.log.machine import Buffer

_RECHECK_SECONDS: Final = 0.02
"""Commits advance the admission queues. A timer notices timeouts, lapsed promises and freed memory."""


class WriteAdmission:
    """Decides when a write is proposed or forwarded. A `sender` is the id of a producer or session."""

    def __init__(self, context: NodeContext, router: Router) -> None:
        self._context = context
        self._router = router
        self._queues: dict[WriteDestination, AdmissionQueue] = {}
        self._forwarded: dict[GroupId, ForwardedWrites] = {}
        self._advancing: dict[WriteDestination, None] = {}
        self._timer: Handle | None = None
        context.events.applied.listen(self._advance_soon)
        context.events.deposed.listen(self._deposed)
        context.events.closed.listen(self._stop)

    def submit(
        self,
        group: Group,
        end: Callable[[Busy | None], None],
        *,
        sender: int,
        size: int,
        deadline: int = NEVER,
        is_transaction: bool = False,
    ) -> None:
        """Call `end` with None when the write may be proposed, or with its refusal."""
        is_open = group not in self._queues and has_room(group, size)
        if is_open or not group.leading:  # Without the leadership, the proposal is redirected.
            end(None)
            return
        waiter = WaitingWrite(
            sender=sender, size=size, has_body=True, deadline=deadline, end=end, is_transaction=is_transaction
        )
        self._queue_of(group).enter(waiter)

    def must_wait(self, request: Request, group: GroupId, *, sender: int, timeout_ms: int = 0) -> bool:
        """Whether a write for another node must wait. If so, it is refused, or starts over later."""
        is_known = group in self._forwarded or self._context.metadata.nodes_of(group)
        if not (request.is_for_own_client and is_known):
            return False
        forwarded = self._forwarded_to(group)
        if request in forwarded.requests:
            return False
        if forwarded not in self._queues and has_room(forwarded, len(request.body)):
            forwarded.add(request)
            return False
        arrived = self._context.now()

        def end(refusal: Busy | None) -> None:
            if refusal is not None:
                request.fail(refusal)
                return
            waited_ms = (self._context.now() - arrived) // 1_000
            if timeout_ms and waited_ms:
                _set_timeout(request, max(timeout_ms - waited_ms, 1))
            forwarded.add(request)
            self._router.handle(request)

        waiter = WaitingWrite(
            sender=sender,
            size=len(request.body),
            has_body=True,
            deadline=arrived + timeout_ms * 1_000 if timeout_ms else NEVER,
            end=end,
            is_transaction=request.kind == FrameKind.COMMIT,
        )
        self._queue_of(forwarded).enter(waiter)
        return True

    # --- `wait_for_room` ------------------------------------------------------------------------

    @serves(ops.WAIT_FOR_ROOM)
    async def wait_for_room(self, call: ServerCall, fields: ops.WaitForRoom) -> ops.RoomGrant:
        number = self._context.metadata.group_of(fields["queue"], PartitionNumber(fields["partition"]))
        if number is None:
            raise QueueNotFound(f"partition {fields['partition']} of queue {fields['queue']} was not found")
        if call.request.is_for_own_client and self._router.leading(number) is None:
            return await self._wait_here_and_at_leader(call.request, number, fields)
        group = call.lead(number)
        check_limits(self._context, group, decode_planned(fields.get("batches")))
        grant = await self._wait(call.request, group, fields)
        if group.stopped or not group.leading:
            raise group.redirect()
        return grant

    async def _wait(self, request: Request, destination: WriteDestination, fields: ops.WaitForRoom) -> ops.RoomGrant:
        ended = EagerSignal[Busy | None](loop=self._context.loop)
        waiter = WaitingWrite(
            sender=fields["sender"],
            size=fields["size"],
            has_body=False,
            deadline=self._context.now() + fields["timeout"],
            end=ended.set,
        )

        def abandon() -> None:
            waiter.leave_at = 0

        queue = self._queue_of(destination)
        queue.enter(waiter)
        waited_for = None if ended.done() else queue.shortage(waiter)
        request.on_cancel = abandon
        refusal = await ended
        request.on_cancel = None
        shortage = refusal or waited_for
        return {
            "granted": refusal is None,
            "full": None if shortage is None else str(shortage),  # What it has waited for.
            # A write with less time left is not worth sending.
            "needed": needed_us(destination),
        }

    async def _wait_here_and_at_leader(
        self, request: Request, group: GroupId, fields: ops.WaitForRoom
    ) -> ops.RoomGrant:
        """Wait for capacity on the link to the leader, and then at the leader.

        In this order, no promise of the leader lapses while the body waits here.
        """
        forwarded = self._forwarded_to(group)
        deadline = self._context.now() + fields["timeout"]
        here = await self._wait(request, forwarded, fields)
        if not here["granted"]:
            return here
        onward = ops.WAIT_FOR_ROOM(**fields)
        onward["timeout"] = max(deadline - self._context.now(), 0)
        response = EagerSignal[ops.RoomGrant | errors.WireError](loop=self._context.loop)

        def answered(kind: int, parts: tuple[Buffer, ...]) -> None:
            body = b"".join(parts)
            if kind == FrameKind.ERROR:
                response.set(errors.decode_error(body))
            else:
                response.set(ops.WAIT_FOR_ROOM.decode_reply(body))

        self._router.forward(request.attempt(cbor.encode(onward), answered), group)
        there = await response
        is_granted = not isinstance(there, Exception) and there["granted"]
        if not is_granted and forwarded in self._queues:
            self._queues[forwarded].end_promise(fields["sender"])
        if isinstance(there, Exception):
            raise there
        return {
            "granted": there["granted"],
            "full": there["full"] or here["full"],
            "needed": max(there["needed"], here["needed"]),
        }

    def _memory_shortage(self, size: int) -> Busy | None:
        memory = self._context.buffers.requests
        promised = sum(queue.promised_bytes for queue in self._queues.values())
        # An empty memory takes one request of any size, but not any number of them.
        # A few promised bytes do not count: senders that wait at a full queue always have some,
        # and would hold up the largest writes for ever.
        is_modest = promised <= SMALL_REQUEST_BYTES or promised + size <= memory.limit // 2
        return None if is_modest and memory.has_room(promised + size) else memory.shortage()

    # --- The admission queues -------------------------------------------------------------------

    def _forwarded_to(self, group: GroupId) -> ForwardedWrites:
        if group not in self._forwarded:
            context = self._context
            self._forwarded[group] = ForwardedWrites(context.config.name, group, context.now, self._advance_soon)
        return self._forwarded[group]

    def _queue_of(self, destination: WriteDestination) -> AdmissionQueue:
        if destination not in self._queues:
            queue = AdmissionQueue(destination, self._context.now, self._memory_shortage)
            self._queues[destination] = queue
        if self._timer is None:
            self._timer = self._context.loop.call_later(_RECHECK_SECONDS, self._recheck)
        return self._queues[destination]

    def _advance_soon(self, destination: WriteDestination) -> None:
        if destination in self._queues and destination not in self._advancing:
            self._advancing[destination] = None
            self._context.loop.call_soon(self._advance, destination)

    def _advance(self, destination: WriteDestination) -> None:
        self._advancing.pop(destination, None)
        if isinstance(destination, Group) and destination.stopped:
            self._deposed(destination)
        elif (queue := self._queues.get(destination)) is not None:
            queue.advance()
            if queue.is_empty:
                self._queues.pop(destination, None)

    def _recheck(self) -> None:
        self._timer = None
        if self._queues:
            self._timer = self._context.loop.call_later(_RECHECK_SECONDS, self._recheck)
        for destination in list(self._queues):
            self._advance(destination)

    def _deposed(self, group: Group) -> None:
        """Let a deposed leader's waiters go on, so that they are redirected to the new leader."""
        if (queue := self._queues.pop(group, None)) is not None:
            queue.let_all_through()

    def _stop(self) -> None:
        """Drop the waiters without a response; their connections are closing."""
        self._queues.clear()
        if self._timer is not None:
            self._timer.cancel()


def _set_timeout(request: Request, timeout_ms: int) -> None:
    publish = requests.decode_publish(request.body)._replace(timeout_ms=timeout_ms)
    request.body = memoryview(b"".join(requests.encode_publish(publish)))
