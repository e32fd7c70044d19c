"""Admits sends and transactions only as fast as their group commits them. Acks and deliveries never wait here.

A write that has entered a log or a link cannot be taken back, so its sender's timeout has an unknown
outcome. A write therefore waits before that, where it can still be refused as "not_applied". The handlers of PUBLISH
and COMMIT call this module before they propose or forward.

A *destination* is a group that this node leads, or the link to its leader. It has capacity while the bytes that it has
in progress are below its commit window, which follows its measured rate of commits
(`raftq.log.host.leadership`). A link has a window of its own, which follows the rate of responses. If the link is
slower than the group, the leader always has capacity, and the writes would otherwise time out in the link.

A client that was refused requests capacity with the operation `wait_for_room` before it sends a body again. That call
queues like a write, and ends with a *promise*: the sender's next write is admitted at once. It also tells the client if
a limit would refuse its write (`check_limits`).

A destination has an `AdmissionQueue` only while writes wait for it or capacity is promised to a client. So an
unloaded write pays for one comparison with the commit window.

Rules:

1. A write or call is refused as soon as too little of its timeout is left for a commit. Otherwise an
   overloaded group would spend its capacity on writes whose senders give up before the response.
2. A promise counts as bytes in progress, or all waiting clients would be told to send at once. It lapses
   after `PROMISE_US`, because its client may be gone.
3. Large writes leave half of `PENDING_BYTES_MAX` free. Small writes overtake them and their promises, and
   may exceed the window.
4. One sender's writes keep their order, and its batches are refused together. A batch that overtook or
   outlived an earlier one would only meet a sequence gap.
5. A transaction carries no timeout, so it waits only briefly. Transactions and the other large writes are
   served in round robin. In a single FIFO, the transactions of clients that are too old to call
   `wait_for_room` would never get to the front.
"""

from asyncio import Handle
from collections import Counter, deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple, Protocol

from raftq.base.ids import NEVER, GroupId, Micros, PartitionNumber
from raftq.base.limits import HOLD_BYTES, IN_LOG_BYTES_MAX, MIB, PENDING_BYTES_MAX, SECOND, SMALL_WRITE_BYTES
from raftq.base.wire import cbor, errors, requests
from raftq.base.wire import operations as ops
from raftq.base.wire.frames import FrameKind
from raftq.base.wire.planned_batches import PlannedBatch, decode_planned
from raftq.broker.queue.producing.admit import foreseen_refusal
from raftq.broker.server.buffer_budget import SMALL_REQUEST_BYTES
from raftq.broker.server.context import NodeContext, machine_of
from raftq.broker.server.routing.dispatcher import serves
from raftq.broker.server.routing.eager_tasks import EagerSignal
from raftq.broker.server.routing.request import Request
from raftq.broker.server.routing.router import Router
from raftq.broker.server.routing.server_call import ServerCall
from raftq.errors import Busy, QueueNotFound, StorageFull
from raftq.log.host import CommitWindow, Group
from raftq.log.host.replica_health import full_text
from raftq.log.machine import Buffer

PROMISE_US: Final = 1 * SECOND
TRANSACTION_WAIT_US: Final = 250_000

_LARGE_PENDING_BYTES_MAX: Final = PENDING_BYTES_MAX // 2
_SMALL_RESERVE_BYTES: Final = 1 * MIB
"""The last large write may end beyond the window, and small writes must still fit."""

_WAITERS_MAX: Final = 10_000

_RECHECK_SECONDS: Final = 0.02
"""Commits advance the admission queues. A timer notices timeouts, lapsed promises and freed memory."""


class WriteDestination(Protocol):
    """What writes are admitted to. `Group` documents these members."""

    window: CommitWindow

    @property
    def pending_bytes(self) -> int: ...

    @property
    def backlog_bytes(self) -> int: ...

    def overloaded(self) -> Busy: ...


def needed_us(destination: WriteDestination) -> int:
    """The time that a write should have left when it is admitted. An idle destination tries any write."""
    return destination.window.commit_us * 3 // 2 if destination.backlog_bytes else 0


def has_room(destination: WriteDestination, size: int, promised_bytes: int = 0) -> bool:
    backlog = destination.backlog_bytes + promised_bytes
    window = destination.window.size
    if size <= SMALL_WRITE_BYTES:
        return backlog < window + min(window, _SMALL_RESERVE_BYTES)
    pending = destination.pending_bytes + promised_bytes
    # A busy group always has a few bytes pending, so a very large write cannot wait for none.
    fits = pending < HOLD_BYTES or pending + size <= _LARGE_PENDING_BYTES_MAX
    return backlog < window and fits


@dataclass(slots=True, eq=False, kw_only=True)
class WaitingWrite:
    """A write, or a call of `wait_for_room`."""

    sender: int
    """The id of its producer or session."""
    size: int
    has_body: bool
    deadline: int
    """When its sender stops waiting for the commit, on the monotonic clock."""
    end: Callable[[Busy | None], None]
    """Called once, with None when it may go on, or else with its refusal."""
    is_transaction: bool = False
    leave_at: int = NEVER
    """When it is refused, however fast the commits are."""


class _CapacityPromise(NamedTuple):
    sender: int
    size: int
    lapses_at: int


class _WaiterFifo:
    """Waiters in the order of their arrival."""

    def __init__(self) -> None:
        self.waiters: deque[WaitingWrite] = deque()
        self.body_bytes = 0
        self.bodies = Counter[int]()
        """The number of waiting writes of each sender that has any."""

    def add(self, waiter: WaitingWrite) -> None:
        self.waiters.append(waiter)
        if waiter.has_body:
            self.body_bytes += waiter.size
            self.bodies[waiter.sender] += 1

    def remove(self, waiter: WaitingWrite) -> None:
        self.waiters.remove(waiter)
        if waiter.has_body:
            self.body_bytes -= waiter.size
            self.bodies[waiter.sender] -= 1
            if not self.bodies[waiter.sender]:
                del self.bodies[waiter.sender]


class AdmissionQueue:
    """The writes that wait for one destination: small ones, large ones and transactions each in a FIFO.

    `memory_shortage` returns an error if the node could not read a further body of the given size.
    """

    def __init__(
        self, destination: WriteDestination, now: Callable[[], int], memory_shortage: Callable[[int], Busy | None]
    ) -> None:
        self.promised_bytes = 0
        self._promised_small_bytes = 0
        self._destination = destination
        self._now = now
        self._memory_shortage = memory_shortage
        self._small = _WaiterFifo()
        self._large = _WaiterFifo()
        self._transactions = _WaiterFifo()
        self._fifos = (self._small, self._large, self._transactions)
        self._turns = deque((self._large, self._transactions))
        self._promises: deque[_CapacityPromise] = deque()

    @property
    def is_empty(self) -> bool:
        return not self._promises and not any(fifo.waiters for fifo in self._fifos)

    def enter(self, waiter: WaitingWrite) -> None:
        """Let the waiter through now, or when there is capacity."""
        fifo: _WaiterFifo | None = None
        if waiter.has_body:
            is_promised = self.end_promise(waiter.sender)
            fifo = next((fifo for fifo in self._fifos if waiter.sender in fifo.bodies), None)
            if is_promised and fifo is None:
                waiter.end(None)
                return
        if fifo is None and waiter.size <= SMALL_WRITE_BYTES:
            fifo = self._small
        elif fifo is None:
            fifo = self._transactions if waiter.is_transaction else self._large
        is_overfull = waiter.has_body and fifo.body_bytes >= IN_LOG_BYTES_MAX
        is_late = waiter.deadline <= self._now() + needed_us(self._destination)
        if is_overfull or is_late or len(fifo.waiters) >= _WAITERS_MAX:
            waiter.end(self.shortage(waiter))
            return
        if waiter.is_transaction:
            waiter.leave_at = self._now() + TRANSACTION_WAIT_US
        fifo.add(waiter)
        self._admit()

    def end_promise(self, sender: int) -> bool:
        """End the sender's oldest promise. Returns whether it had one."""
        promise = next((promise for promise in self._promises if promise.sender == sender), None)
        if promise is not None:
            self._remove_promise(promise)
        return promise is not None

    def _add_promise(self, waiter: WaitingWrite) -> None:
        lapses_at = self._now() + PROMISE_US
        self._promises.append(_CapacityPromise(waiter.sender, size=waiter.size, lapses_at=lapses_at))
        self.promised_bytes += waiter.size
        if waiter.size <= SMALL_WRITE_BYTES:
            self._promised_small_bytes += waiter.size

    def _remove_promise(self, promise: _CapacityPromise) -> None:
        self._promises.remove(promise)
        self.promised_bytes -= promise.size
        if promise.size <= SMALL_WRITE_BYTES:
            self._promised_small_bytes -= promise.size

    def shortage(self, waiter: WaitingWrite) -> Busy:
        """The error that names what the waiter lacks."""
        lacks_memory = None if waiter.has_body else self._memory_shortage(waiter.size)
        return lacks_memory or self._destination.overloaded()

    def advance(self) -> None:
        """Refuse the waiters that are out of time, and let others through while there is capacity."""
        now = self._now()
        while self._promises and self._promises[0].lapses_at <= now:
            self._remove_promise(self._promises[0])
        for fifo in self._fifos:
            self._refuse_late(fifo, now)
        self._admit()

    def let_all_through(self) -> None:
        for fifo in self._fifos:
            while fifo.waiters:
                waiter = fifo.waiters[0]
                fifo.remove(waiter)
                waiter.end(None)

    def _refuse_late(self, fifo: _WaiterFifo, now: int) -> None:
        commit_at = now + needed_us(self._destination)
        refused_producers: set[int] = set()
        late: list[WaitingWrite] = []
        for waiter in fifo.waiters:
            is_numbered = waiter.has_body and waiter.sender and not waiter.is_transaction
            follows_refused = is_numbered and waiter.sender in refused_producers
            if follows_refused or waiter.leave_at <= now or waiter.deadline <= commit_at:
                late.append(waiter)
                if is_numbered:
                    refused_producers.add(waiter.sender)
        for waiter in late:
            fifo.remove(waiter)
        for waiter in late:
            waiter.end(self.shortage(waiter))

    def _admit(self) -> None:
        while (waiter := self._next_of(self._small)) is not None:
            if not self._admit_if_room(self._small, waiter):
                break
        idle_turns = 0
        while idle_turns < len(self._turns):
            fifo = self._turns[0]
            waiter = self._next_of(fifo)
            if waiter is None:
                idle_turns += 1
            elif self._admit_if_room(fifo, waiter):
                idle_turns = 0
            else:
                return
            self._turns.rotate()

    def _next_of(self, fifo: _WaiterFifo) -> WaitingWrite | None:
        """Return the next waiter to consider.

        Writes overtake a call that lacks memory, because only their commit frees the memory that they take.
        """
        if not fifo.waiters:
            return None
        first = fifo.waiters[0]
        if first.has_body or self._memory_shortage(first.size) is None:
            return first
        if not fifo.body_bytes:
            return None
        return next(waiter for waiter in fifo.waiters if waiter.has_body)

    def _admit_if_room(self, fifo: _WaiterFifo, waiter: WaitingWrite) -> bool:
        is_small = waiter.size <= SMALL_WRITE_BYTES
        promised_bytes = self._promised_small_bytes if is_small else self.promised_bytes
        if not has_room(self._destination, waiter.size, promised_bytes):
            return False
        fifo.remove(waiter)
        if not waiter.has_body:
            self._add_promise(waiter)
        waiter.end(None)
        return True


class ForwardedWrites:
    """The writes in flight to one leader, as a `WriteDestination`. `on_response` is called as each one ends."""

    pending_bytes = 0

    def __init__(
        self, node: str, group: GroupId, now: Callable[[], Micros], on_response: Callable[["ForwardedWrites"], None]
    ) -> None:
        self.window = CommitWindow()
        self.backlog_bytes = 0
        self.requests: set[Request] = set()
        self._node = node
        self._group = group
        self._now = now
        self._on_response = on_response

    def overloaded(self) -> Busy:
        return Busy(
            f"the link from node {self._node} to the leader of group {self._group} is full, or that "
            "leader is; slow down, or let clients reach the leader directly",
            retry_after=0.02,
        )

    def add(self, request: Request) -> None:
        """Count the request until its response."""
        size = len(request.body)
        sent = self.window.appended(self._now(), bytes_before=self.backlog_bytes, bytes_after=self.backlog_bytes + size)
        self.backlog_bytes += size
        self.requests.add(request)

        def answered(kind: int) -> None:
            self.backlog_bytes -= size
            self.requests.remove(request)
            if kind != FrameKind.ERROR:
                self.window.committed(sent, self._now() - sent.at)
            self._on_response(self)

        request.before_answer(answered)


def check_limits(context: NodeContext, group: Group, batches: Sequence[PlannedBatch]) -> None:
    """Check the batches against the limits. Raises: the RaftqError with which this leader would refuse them.

    The handler of `wait_for_room` runs this precheck. It may miss a refusal, which the write itself then gets. It
    must never invent one, because the client would hold back a write that fits. Quotas are checked earlier, by
    the connection's guard.
    """
    if batches and group.log.is_full:
        raise StorageFull(full_text(context.config.name))
    for batch in batches:
        if batch.queue in context.metadata.closed:
            raise context.metadata.closed_error(batch.queue)
        for partition in machine_of(group).partitions_of(batch.queue):
            if partition.number == batch.partition:
                refusal = foreseen_refusal(partition, count=batch.messages, size=batch.body_bytes)
                if refusal is not None:
                    raise refusal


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
