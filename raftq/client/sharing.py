"""Lets concurrent calls share a request, which costs little more than a request for one of them.

A call gives a *lane*, such as a partition, and an *item*, such as the messages to append. Only calls in
one lane share. A `Kind` says which items fit together and sends them. The calls in a request are its
*members*.

    call 1  ----- sent alone ----->
    call 2    ----- request A ----->
    call 3       waits for A        ----- request B ----->
    call 4           waits for A    ----- request B ----->

Rules:

1. A call that is alone in its lane is sent at once, by its own task unless calls come `in_bursts`.
2. Any other call waits for the lane's last request, but at most `LINGER_SECONDS`. Without that limit, one
   request that is retried for long would hold up the lane.
3. A lane's requests start in the order of their calls. An item that does not fit therefore sends the
   waiting request off, and never overtakes it.
4. Each member gets its own result or error. After a refusal that may be one member's fault, the kind has
   the others sent again.
5. A cancelled call is left out of every request that starts later. A request that has started is
   cancelled only with its last member, because the others need its response.
"""

import asyncio
from collections.abc import Hashable, Sequence
from copy import copy
from enum import Enum, auto
from functools import partial
from typing import Final, Generic, Protocol, TypeVar

from raftq.env import Clock
from raftq.errors import RaftqError

Item = TypeVar("Item")
Item_contra = TypeVar("Item_contra", contravariant=True)
Result = TypeVar("Result")

LINGER_SECONDS: Final = 0.05
MEMBERS_MAX: Final = 256


class Resend(Enum):
    """How to send the members that a request has left without a result or an error."""

    TOGETHER = auto()
    """They share a new request. The kind must have answered or lost a member, or this would never end."""
    ALONE = auto()
    """Each is sent by itself, and all at once."""


class Member(Generic[Item, Result]):
    """One call in a shared request. Only its first result or error counts."""

    __slots__ = ("began_us", "future", "item")

    def __init__(self, item: Item, began_us: int) -> None:
        self.item = item
        self.began_us = began_us
        """When the call began, on the monotonic clock. Its timeout runs from then."""
        self.future: asyncio.Future[Result | Resend] = asyncio.get_running_loop().create_future()

    @property
    def is_waiting(self) -> bool:
        """False once it is answered or cancelled."""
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


class Room(Protocol[Item_contra]):
    """Decides which items fit into one request."""

    def take(self, item: Item_contra, /) -> bool:
        """Count the item in if it fits with those taken so far.

        An item that an empty room refuses is sent without waiting, in a request of its own.
        """


class Kind(Protocol[Item, Result]):
    """One kind of request."""

    def new_room(self) -> Room[Item]: ...

    async def send_alone(self, item: Item, waited_us: int, /) -> Result:
        """Send one item, whose call has already used `waited_us` of its timeout."""

    async def send_together(self, members: Sequence[Member[Item, Result]], /) -> Resend | None:
        """Send two or more members, oldest first, and answer each with a method of `Member`.

        Returns None if all are answered. If it raises, every member that still waits gets the error.
        """


class _Request(Generic[Item, Result]):
    __slots__ = ("members", "room", "task", "timer")

    def __init__(self, room: Room[Item]) -> None:
        self.room = room
        self.members: list[Member[Item, Result]] = []
        self.timer: asyncio.Handle | None = None
        self.task: asyncio.Task[None] | None = None

    def takes(self, item: Item) -> bool:
        return len(self.members) < MEMBERS_MAX and self.room.take(item)

    def cancel_if_deserted(self) -> None:
        if self.task is not None and not any(member.is_waiting for member in self.members):
            self.task.cancel()


class _Lane(Generic[Item, Result]):
    __slots__ = ("calls", "in_flight", "waiting")

    def __init__(self) -> None:
        self.calls = 0
        self.waiting: _Request[Item, Result] | None = None
        """The request that new calls join."""
        self.in_flight: _Request[Item, Result] | None = None
        """The request that started last, until it ends."""


class Sharing(Generic[Item, Result]):
    """The calls of one kind, on one event loop. It keeps nothing for a lane without calls.

    With `in_bursts`, even a lone call lets the other calls of its iteration of the loop join it. That costs
    it a task, and saves a request for each burst, as when a server has read from many sockets at once.
    """

    def __init__(self, kind: Kind[Item, Result], clock: Clock, *, in_bursts: bool = False) -> None:
        self._in_bursts = in_bursts
        self._kind = kind
        self._clock = clock
        self._lanes: dict[Hashable, _Lane[Item, Result]] = {}

    async def call(self, lane_key: Hashable, item: Item) -> Result:
        """Send the item, with others of its lane if there are any. Returns or raises its own outcome."""
        lane = self._lanes.get(lane_key)
        if lane is None:
            lane = self._lanes[lane_key] = _Lane()
        lane.calls += 1
        try:
            if lane.calls == 1 and not self._in_bursts:
                return await self._kind.send_alone(item, 0)
            member: Member[Item, Result] = Member(item, self._clock.monotonic())
            request = self._join(lane, member)
            try:
                result = await member.future
            except asyncio.CancelledError:
                request.cancel_if_deserted()
                raise
            if isinstance(result, Resend):
                return await self._send_alone(member)
            return result
        finally:
            lane.calls -= 1
            if not lane.calls:
                del self._lanes[lane_key]

    def _join(
        self, lane: _Lane[Item, Result], member: Member[Item, Result]
    ) -> _Request[Item, Result]:
        request = lane.waiting
        if request is not None and request.takes(member.item):
            request.members.append(member)
            return request
        self._start_waiting(lane)
        request = lane.waiting = _Request(self._kind.new_room())
        can_share = request.takes(member.item)
        request.members.append(member)
        loop = asyncio.get_running_loop()
        if not can_share:
            self._start_waiting(lane)
        elif lane.in_flight is None:
            # The other calls of this iteration of the loop can still join.
            request.timer = loop.call_soon(self._start_waiting, lane)
        else:
            request.timer = loop.call_later(LINGER_SECONDS, self._start_waiting, lane)
        return request

    def _start_waiting(self, lane: _Lane[Item, Result]) -> None:
        request = lane.waiting
        if request is None:
            return
        if request.timer is not None:
            request.timer.cancel()
        lane.waiting = None
        lane.in_flight = request
        request.task = asyncio.get_running_loop().create_task(self._send(request.members))
        request.task.add_done_callback(partial(self._on_end, lane, request))

    def _on_end(
        self, lane: _Lane[Item, Result], request: _Request[Item, Result], _: asyncio.Task[None]
    ) -> None:
        """The answered members have run by now, so their next calls are in the waiting request."""
        request.task = None
        for member in request.members:
            member.future.cancel()  # It still waits only if someone else has cancelled the task.
        if lane.in_flight is request:
            lane.in_flight = None
            self._start_waiting(lane)

    async def _send(self, members: list[Member[Item, Result]]) -> None:
        try:
            while members := [member for member in members if member.is_waiting]:
                if len(members) == 1:
                    members[0].succeed(await self._send_alone(members[0]))
                    return
                resend = await self._kind.send_together(members)
                unanswered = [member for member in members if member.is_waiting]
                assert resend is not None or not unanswered, "the kind has forgotten a member"
                if resend is Resend.ALONE:
                    for member in unanswered:
                        member.send_alone()
        except Exception as error:
            for member in members:
                member.fail(error if len(members) == 1 else own_copy(error))

    async def _send_alone(self, member: Member[Item, Result]) -> Result:
        return await self._kind.send_alone(member.item, self._clock.monotonic() - member.began_us)


def own_copy(error: Exception) -> Exception:
    """The error for one of several members. Callers change errors, and each needs its own traceback."""
    if not isinstance(error, RaftqError):
        return error  # It may be impossible to copy.
    copied = copy(error)
    copied.__cause__ = error.__cause__
    return copied
