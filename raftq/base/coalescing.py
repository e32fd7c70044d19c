"""Coalesces concurrent calls into one request, which costs little more than a request for one of them.

`SingleFlight` serves calls that all want the same result, such as one lookup or opening.

Appends, transactions, reads by key and the gateway's sends all use `RequestCoalescer`. A call gives an item,
such as the messages to append, and the key of a batching group, such as a partition. Only calls in one group
share a request, whose *members* they then are. A `RequestKind` says which items fit together, and sends them.

    call 1  ----- sent alone ----->
    call 2    ----- request A ----->
    call 3       waits for A        ----- request B ----->
    call 4           waits for A    ----- request B ----->

Rules:

1. A call that is alone in its group is sent at once, by its own task unless `in_bursts` is set.
2. Any other call waits for the group's last request, but at most `LINGER_SECONDS`. Without that limit, one
   request that is retried for long would hold up the group.
3. A group's requests start in the order of their calls. An item that does not fit therefore sends the
   waiting request off, and never overtakes it.
4. Each member gets its own result or error. After a refusal that may be one member's fault, the
   `RequestKind` has the others sent again.
5. A cancelled call is left out of every request that starts later. A request that has started is
   cancelled only with its last member, because the others need its response.
"""

import asyncio
from collections.abc import Awaitable, Callable, Hashable, Sequence
from enum import Enum, auto
from functools import partial
from typing import Final, Generic, Protocol, TypeVar

from raftq.base.call_errors import own_copy
from raftq.base.env import Clock
from raftq.errors import RaftqError, Timeout

Item = TypeVar("Item")
Item_contra = TypeVar("Item_contra", contravariant=True)
Result = TypeVar("Result")

LINGER_SECONDS: Final = 0.05
MEMBERS_MAX: Final = 256


class Resend(Enum):
    """How to send the members that a request has left without a result or an error."""

    TOGETHER = auto()
    """They share a new request. At least one member must have finished or left, or this would never end."""
    ALONE = auto()
    """Each is sent by itself, and all at once."""


class SharedCall(Generic[Item, Result]):
    """One call in a shared request. Only its first result or error counts."""

    __slots__ = ("began_us", "future", "item")

    def __init__(self, item: Item, began_us: int) -> None:
        self.item = item
        self.began_us = began_us
        """When the call began, on the monotonic clock. Its timeout runs from then."""
        self.future: asyncio.Future[Result | Resend] = asyncio.get_running_loop().create_future()

    @property
    def is_waiting(self) -> bool:
        """False once the call has its outcome, or is cancelled."""
        return not self.future.done()

    def succeed(self, result: Result) -> None:
        if self.is_waiting:
            self.future.set_result(result)

    def fail(self, error: Exception) -> None:
        if self.is_waiting:
            self.future.set_exception(error)

    def send_alone(self) -> None:
        """Leave the request. The call's own task then sends the item."""
        if self.is_waiting:
            self.future.set_result(Resend.ALONE)


class RequestCapacity(Protocol[Item_contra]):
    """Decides which items fit into one request."""

    def take(self, item: Item_contra, /) -> bool:
        """Count the item in if it fits with those taken so far.

        An item that is refused as the first is sent without waiting, in a request of its own.
        """


class RequestKind(Protocol[Item, Result]):
    """Says how the items of one kind of request are combined and sent."""

    def new_capacity(self) -> RequestCapacity[Item]: ...

    async def send_alone(self, item: Item, waited_us: int, /) -> Result:
        """Send one item, whose call has already used `waited_us` of its timeout."""

    async def send_together(self, members: Sequence[SharedCall[Item, Result]], /) -> Resend | None:
        """Send two or more members, oldest first, and give each its outcome with a method of `SharedCall`.

        Returns None if all have an outcome. If it raises, every member that still waits gets the error.
        """


class _SharedRequest(Generic[Item, Result]):
    __slots__ = ("capacity", "members", "task", "timer")

    def __init__(self, capacity: RequestCapacity[Item]) -> None:
        self.capacity = capacity
        self.members: list[SharedCall[Item, Result]] = []
        self.timer: asyncio.Handle | None = None
        self.task: asyncio.Task[None] | None = None

    def takes(self, item: Item) -> bool:
        return len(self.members) < MEMBERS_MAX and self.capacity.take(item)

    def cancel_if_deserted(self) -> None:
        if self.task is not None and not any(member.is_waiting for member in self.members):
            self.task.cancel()


class _BatchingGroup(Generic[Item, Result]):
    __slots__ = ("calls", "in_flight", "waiting")

    def __init__(self) -> None:
        self.calls = 0
        self.waiting: _SharedRequest[Item, Result] | None = None
        """The request that new calls join."""
        self.in_flight: _SharedRequest[Item, Result] | None = None
        """The request that started last, until it ends."""


class RequestCoalescer(Generic[Item, Result]):
    """Coalesces the calls of one kind, on one event loop. It keeps nothing for a group without calls.

    With `in_bursts`, even a lone call lets the other calls of its iteration of the loop join it. That costs
    it a task, and saves a request for each burst, as when a server has read from many sockets at once.
    """

    def __init__(self, kind: RequestKind[Item, Result], clock: Clock, *, in_bursts: bool = False) -> None:
        self._in_bursts = in_bursts
        self._kind = kind
        self._clock = clock
        self._lanes: dict[Hashable, _BatchingGroup[Item, Result]] = {}

    async def call(self, group_key: Hashable, item: Item) -> Result:
        """Send the item, with others of its group if there are any. Returns or raises its own outcome."""
        group = self._lanes.get(group_key)
        if group is None:
            group = self._lanes[group_key] = _BatchingGroup()
        group.calls += 1
        try:
            if group.calls == 1 and not self._in_bursts:
                return await self._kind.send_alone(item, 0)
            member: SharedCall[Item, Result] = SharedCall(item, self._clock.monotonic())
            request = self._join(group, member)
            try:
                result = await member.future
            except asyncio.CancelledError:
                request.cancel_if_deserted()
                raise
            if isinstance(result, Resend):
                return await self._send_alone(member)
            return result
        finally:
            group.calls -= 1
            if not group.calls:
                del self._lanes[group_key]

    def _join(
        self, group: _BatchingGroup[Item, Result], member: SharedCall[Item, Result]
    ) -> _SharedRequest[Item, Result]:
        request = group.waiting
        if request is not None and request.takes(member.item):
            request.members.append(member)
            return request
        self._start_waiting(group)
        request = group.waiting = _SharedRequest(self._kind.new_capacity())
        can_share = request.takes(member.item)
        request.members.append(member)
        loop = asyncio.get_running_loop()
        if not can_share:
            self._start_waiting(group)
        elif group.in_flight is None:
            # The other calls of this iteration of the loop can still join.
            request.timer = loop.call_soon(self._start_waiting, group)
        else:
            request.timer = loop.call_later(LINGER_SECONDS, self._start_waiting, group)
        return request

    def _start_waiting(self, group: _BatchingGroup[Item, Result]) -> None:
        request = group.waiting
        if request is None:
            return
        if request.timer is not None:
            request.timer.cancel()
        group.waiting = None
        group.in_flight = request
        request.task = asyncio.get_running_loop().create_task(self._send(request.members))
        request.task.add_done_callback(partial(self._on_end, group, request))

    def _on_end(
        self, group: _BatchingGroup[Item, Result], request: _SharedRequest[Item, Result], _: asyncio.Task[None]
    ) -> None:
        """Start the group's next request. Finished members have run by now, so their next calls are in it."""
        request.task = None
        for member in request.members:
            member.future.cancel()  # It still waits only if someone else has cancelled the task.
        if group.in_flight is request:
            group.in_flight = None
            self._start_waiting(group)

    async def _send(self, members: list[SharedCall[Item, Result]]) -> None:
        try:
            while members := [member for member in members if member.is_waiting]:
                if len(members) == 1:
                    members[0].succeed(await self._send_alone(members[0]))
                    return
                resend = await self._kind.send_together(members)
                remaining = [member for member in members if member.is_waiting]
                assert resend is not None or not remaining, "the kind has forgotten a member"
                if resend is Resend.ALONE:
                    for member in remaining:
                        member.send_alone()
        except Exception as error:
            for member in members:
                member.fail(error if len(members) == 1 else own_copy(error))

    async def _send_alone(self, member: SharedCall[Item, Result]) -> Result:
        return await self._kind.send_alone(member.item, self._clock.monotonic() - member.began_us)


class _SharedWork(Generic[Result]):
    """One run of the work, and the callers that wait for it."""

    def __init__(self, work: Callable[[], Awaitable[Result]]) -> None:
        self.has_begun = False
        self.waiters: dict[asyncio.Future[Result], None] = {}
        self.task = asyncio.create_task(self._run(work))

    async def _run(self, work: Callable[[], Awaitable[Result]]) -> None:
        self.has_begun = True
        try:
            result = await work()
        except Exception as error:
            for waiter in self.waiters:
                if not waiter.done():
                    waiter.set_exception(own_copy(error))
        else:
            for waiter in self.waiters:
                if not waiter.done():
                    waiter.set_result(result)

    async def wait(self) -> Result:
        waiter: asyncio.Future[Result] = self.task.get_loop().create_future()
        self.waiters[waiter] = None
        try:
            return await waiter
        except asyncio.CancelledError:
            if len(self.waiters) == 1:
                self.task.cancel()
            raise
        finally:
            del self.waiters[waiter]
            del waiter  # Its error refers to this frame; a cycle would keep the client open.


class SingleFlight(Generic[Result]):
    """Runs idempotent work once for all concurrent callers with one key. It caches nothing.

    Rules:

    1. The work runs in a task of its own, which is cancelled with its last waiter. So a cancelled caller
       fails no other, and nothing is left running for nobody.
    2. A caller that joined after the work began tries once more after an error, for the rest of its own
       timeout. The error may be older than its call, such as that a queue does not exist.
    3. Waiters wake in the order of their calls, so that their messages keep that order.
    4. Only callers on one event loop share work. A forked child would wait for its parent's for ever.
    """

    def __init__(self) -> None:
        self._running: dict[Hashable, _SharedWork[Result]] = {}

    async def run(
        self, key: Hashable, work: Callable[[], Awaitable[Result]], *, seconds: float, accepts_older: bool = True
    ) -> Result:
        """Return the result of `work`, or of the key's work in progress. `seconds` is the caller's timeout.

        Without `accepts_older`, only work that begins after this call counts, so it sees every earlier change.
        """
        loop = asyncio.get_running_loop()
        deadline = loop.time() + seconds
        shared = self._join((loop, key), work)
        if shared.has_begun and not accepts_older:
            shared = self._start((loop, key), work)
        if not shared.has_begun:
            return await shared.wait()
        try:
            return await shared.wait()
        except RaftqError as older_error:
            limit = asyncio.timeout_at(deadline)
            try:
                async with limit:
                    return await self._join((loop, key), work).wait()
            except TimeoutError:
                if not limit.expired():
                    raise
            if older_error.retriable:
                raise
            raise Timeout(f"no response within {seconds:g} s", outcome="not_applied") from None

    def _join(self, key: Hashable, work: Callable[[], Awaitable[Result]]) -> _SharedWork[Result]:
        shared = self._running.get(key)
        if shared is None or shared.task.done() or shared.task.cancelling():
            return self._start(key, work)
        return shared

    def _start(self, key: Hashable, work: Callable[[], Awaitable[Result]]) -> _SharedWork[Result]:
        shared = self._running[key] = _SharedWork(work)
        shared.task.add_done_callback(partial(self._on_end, key, shared))
        return shared

    def _on_end(self, key: Hashable, shared: _SharedWork[Result], _: object) -> None:
        if self._running.get(key) is shared:
            del self._running[key]
        for waiter in shared.waiters:
            waiter.cancel()  # It still waits only if someone else has cancelled the task.
