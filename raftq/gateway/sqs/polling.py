"""Serves concurrent SQS ReceiveMessage calls (polls) for one subscription with shared requests to the cluster.

One poller serves them all. A *fetch* is one request that leases messages without waiting, for several polls at
once: its members. Between fetches the poller keeps one watch open, which tells it of new messages. A poll is *due*
once its wait time is over, and a short poll is due from the start.

    poll 1  -- fetch --> nothing ....... watch ....... -- fetch for 1, 2 and 3 --> a message
    poll 2                   joins, without a request                              a message
    poll 3                           joins                                         ... watch ...

Rules:

1. A fetch asks only for what its members want. The gateway buffers no message, so no visibility timeout
   runs while a message waits for a poll.
2. Polls share a poller only if they have the same user, subscription and visibility timeout, because a
   fetch has one of each.
3. A poll of a FIFO queue has a poller of its own: a fetch may return several messages of a group, and two
   workers would handle them out of order. A poll with a visibility timeout of 0 has its own too: each
   such poll must see the same messages, and a shared fetch would divide them.
4. A due poll ends empty only after a fetch of its own has returned nothing at all. A fetch that returns
   fewer messages than were wanted may have been cut short by their size.
5. A fetch is never cancelled for a poll that has gone, because its messages would stay hidden. They go to
   the other members, or are requeued without counting a receive. But the messages of a poll with an
   attempt id stay leased: its retry may already have got them, through any gateway.
6. A poll waits for another's fetch at most `LINGER_SECONDS`, and gets only the errors of its own.
7. Fetches and watches tell the cluster how many polls they stand for. It would otherwise count all of the
   workers as one consumer.
8. A fetch first waits for as much memory as the queue's last one needed. If it returns more, and that does
   not fit, its messages are requeued as in rule 5. A due poll that gets no memory fails.
9. A fetch with a visibility timeout of 0 cannot be undone, and its receives count towards dead-lettering.
   So it waits for as much memory as it may need, and its messages are always delivered.
"""

import asyncio
from collections.abc import Callable, Coroutine, Hashable
from contextlib import suppress
from itertools import chain
from math import ceil
from typing import Any, Final, NamedTuple

from raftq import Lease
from raftq.base.call_errors import own_copy
from raftq.base.coalescing import LINGER_SECONDS
from raftq.base.limits import DEFAULT_MESSAGE_BYTES, MAX_RECEIVE_BYTES, MIB
from raftq.base.observability.logs import logger
from raftq.base.task_groups import cancel_all
from raftq.errors import RaftqError
from raftq.gateway.clients import GatewayClient, GatewayLeaseSource, lease_source
from raftq.gateway.memory import SMALL_BYTES, MemoryClaim, MemoryOwner, overloaded
from raftq.gateway.sqs.sqs_queue import SqsSubscription

_FETCH_MESSAGES_MAX: Final = 200
"""Bounds the work that one message causes while thousands of polls wait."""
_RECOUNT_SECONDS: Final = 0.5
"""A watch is replaced at most this often to correct its number of polls."""
_CLOSING_SECONDS: Final = 1.0
_MEMORY_WAIT_SECONDS: Final = 5.0
_UNKNOWN_FETCH_BYTES: Final = 2 * MIB
_ESCAPED: Final = bytes(set(range(32)) - set(b"\t\n")) + b"&<>"
_ESCAPE_BYTES: Final = 5
"""What JSON or XML adds, at most, to each of those characters."""
_REMEMBERED_QUEUES_MAX: Final = 1_000

_Spawn = Callable[[Coroutine[Any, Any, None]], asyncio.Task[None]]

_log = logger("raftq.gateway")


class Poll(NamedTuple):
    """What a ReceiveMessage asks for. Times are in seconds."""

    max_messages: int
    wait: int
    visibility_timeout: int | None
    """None uses the queue's."""
    request_id: str | None
    """From the attempt id of a FIFO receive."""


class _FetchSizes:
    """The bytes that the last fetch returned, for the queues that were polled most recently."""

    def __init__(self) -> None:
        self._sizes: dict[MemoryOwner, int] = {}

    def expected(self, owner: MemoryOwner) -> int:
        """Return the bytes to reserve. A queue's first fetch reserves none, or a quiet queue could wait forever."""
        if owner not in self._sizes:
            self.record(owner, _UNKNOWN_FETCH_BYTES)
            return 0
        return self._sizes[owner]

    def record(self, owner: MemoryOwner, size: int) -> None:
        self._sizes.pop(owner, None)
        self._sizes[owner] = size
        if len(self._sizes) > _REMEMBERED_QUEUES_MAX:
            del self._sizes[next(iter(self._sizes))]


def _size_of(leases: list[Lease]) -> int:
    """Estimate the size of a response with these messages."""
    size = 0
    for lease in leases:
        body = lease.message.body
        size += len(body)
        if len(body) > SMALL_BYTES:  # Smaller ones cannot add much, and counting takes time.
            size += _ESCAPE_BYTES * (len(body) - len(body.translate(None, _ESCAPED)))
        for value in lease.message.headers.values():
            if isinstance(value, (str, bytes)):
                size += len(value)
    return size


class _WaitingPoll:
    """A poll that has no result yet."""

    __slots__ = ("claim", "is_due", "is_in_fetch", "poll", "result")

    def __init__(self, poll: Poll, claim: MemoryClaim) -> None:
        self.claim = claim
        self.poll = poll
        self.is_due = not poll.wait
        self.is_in_fetch = False
        self.result: asyncio.Future[list[Lease]] = asyncio.get_running_loop().create_future()

    @property
    def is_waiting(self) -> bool:
        return not self.result.done()

    @property
    def needs_fetch(self) -> bool:
        return self.is_waiting and not self.is_in_fetch

    def respond(self, leases: list[Lease]) -> None:
        if self.is_waiting:
            self.claim.resize(_size_of(leases))
            self.result.set_result(leases)

    def fail(self, error: Exception) -> None:
        if self.is_waiting:
            self.result.set_exception(own_copy(error))


class _Poller:
    """Fetches and watches for polls that differ only in their wait times and counts."""

    def __init__(self, source: GatewayLeaseSource, first_poll: Poll, spawn: _Spawn, sizes: _FetchSizes) -> None:
        self._sizes = sizes
        self._source = source
        self._visibility_timeout = first_poll.visibility_timeout
        self._request_id = first_poll.request_id
        self._spawn = spawn
        self.waiters: dict[_WaitingPoll, None] = {}
        """Oldest first."""
        self._due: dict[_WaitingPoll, None] = {}
        self._may_have_messages = True
        """Whether a fetch is worth its cost for polls that are not due."""
        self._linger: asyncio.TimerHandle | None = None
        """Set while a fetch is running and the next must wait. Its timer ends that wait (rule 6)."""
        self._watching: asyncio.Task[None] | None = None
        self._watched_polls = 0
        self._recount_timer: asyncio.TimerHandle | None = None

    def add(self, waiter: _WaitingPoll) -> None:
        self.waiters[waiter] = None
        if waiter.is_due:
            self._due[waiter] = None
        self._recount_later()
        self._advance()

    def make_due(self, waiter: _WaitingPoll) -> None:
        waiter.is_due = True
        self._due[waiter] = None
        self._advance()

    def remove(self, waiter: _WaitingPoll) -> None:
        del self.waiters[waiter]
        self._due.pop(waiter, None)
        if self.waiters:
            self._recount_later()
            return
        # The leader tells one watch of each message, so an unused one would delay other gateways.
        self._cancel_watch()
        if self._recount_timer is not None:
            self._recount_timer.cancel()

    def _cancel_watch(self) -> None:
        if self._watching is not None:
            self._watching.cancel()
            self._watching = None

    def _recount_later(self) -> None:
        if self._watching is not None and self._recount_timer is None:
            loop = asyncio.get_running_loop()
            self._recount_timer = loop.call_later(_RECOUNT_SECONDS, self._recount)

    def _recount(self) -> None:
        self._recount_timer = None
        if self._watched_polls != len(self.waiters):
            self._cancel_watch()
            self._advance()

    def _advance(self) -> None:
        """Start the fetch or the watch that the polls need next."""
        if self._linger is not None:
            return
        candidates = self.waiters if self._may_have_messages else self._due
        if any(waiter.needs_fetch for waiter in candidates):
            self._linger = asyncio.get_running_loop().call_later(LINGER_SECONDS, self._end_linger)
            self._spawn(self._fetch(self._linger))
        elif self._watching is None and any(waiter.needs_fetch for waiter in self.waiters):
            self._watching = self._spawn(self._watch())

    def _end_linger(self) -> None:
        self._linger = None
        self._advance()

    async def _watch(self) -> None:
        self._watched_polls = len(self.waiters)
        try:
            await self._source.wait_ready(self._watched_polls)
        except Exception as error:
            for waiter in self.waiters:
                if not waiter.is_in_fetch:
                    waiter.fail(error)
        self._watching = None
        self._may_have_messages = True
        self._advance()

    async def _fetch(self, linger: asyncio.TimerHandle) -> None:
        # The members are chosen only now, so that all polls of this iteration of the loop are among them.
        members = self._choose_members()
        try:
            if members:
                await self._serve_with_memory(members)
        except Exception as error:
            for member in members:
                member.fail(error)
        finally:
            linger.cancel()
        for member in members:
            member.is_in_fetch = False
        if self._linger is linger:
            self._linger = None
        self._advance()

    def _choose_members(self) -> list[_WaitingPoll]:
        """Choose the polls of the next fetch. Due ones go first, or a trickle of messages could keep them waiting."""
        members: list[_WaitingPoll] = []
        wanted = 0
        for waiter in chain(self._due, self.waiters if self._may_have_messages else ()):
            if wanted >= _FETCH_MESSAGES_MAX:
                break
            if waiter.needs_fetch:
                waiter.is_in_fetch = True
                members.append(waiter)
                wanted += waiter.poll.max_messages
        return members

    async def _serve_with_memory(self, members: list[_WaitingPoll]) -> None:
        """Serve the members once there is memory for their messages (rule 8)."""
        budget, owner = members[0].claim.budget, members[0].claim.owner
        claim = MemoryClaim(budget, owner)
        expected = self._expected_bytes(members)
        try:
            is_reserved = await budget.reserve(claim, expected, seconds=_MEMORY_WAIT_SECONDS)
            # Another fetch may have found meanwhile that the queue needs no memory.
            if not (is_reserved or claim.try_resize(self._expected_bytes(members))):
                self._may_have_messages = True
                for member in members:
                    if member.is_due:
                        member.fail(overloaded())
            elif remaining := [member for member in members if member.is_waiting]:
                await self._serve(remaining, claim)
        finally:
            claim.release()

    def _expected_bytes(self, members: list[_WaitingPoll]) -> int:
        first = members[0]
        if self._visibility_timeout == 0:  # Rule 9.
            return min(first.poll.max_messages * DEFAULT_MESSAGE_BYTES, MAX_RECEIVE_BYTES)
        return self._sizes.expected(first.claim.owner)

    async def _serve(self, members: list[_WaitingPoll], claim: MemoryClaim) -> None:
        wanted = sum(member.poll.max_messages for member in members)
        request_id = self._request_id
        if len(members) > 1:
            request_id = self._source.shared_request_id(share=ceil(wanted / len(members)))
        # This is cleared before the fetch, so that a notice that arrives during it is not lost.
        self._may_have_messages = False
        leases = await self._source.lease(
            max_messages=wanted, visibility_timeout=self._visibility_timeout, request_id=request_id
        )
        size = _size_of(leases)
        self._sizes.record(claim.owner, size)
        if self._visibility_timeout != 0 and not claim.try_resize(size):
            requeuing = self.requeue(leases)
            del leases
            if requeuing is not None:
                await requeuing  # Otherwise the next fetch could find the queue empty.
            self._may_have_messages = True
            return
        if len(leases) == wanted:
            self._may_have_messages = True
        if leases:
            self.requeue(_distribute(leases, members))
            return
        for member in members:
            if member.is_due:
                member.respond([])

    def requeue(self, leases: list[Lease]) -> asyncio.Task[None] | None:
        """Requeue, in the background, messages that no poll has got (rule 5)."""
        are_hidden = self._visibility_timeout != 0
        has_attempt_id = self._request_id is not None
        if leases and are_hidden and not has_attempt_id:
            return self._spawn(self._requeue([lease.handle for lease in leases]))
        return None

    async def _requeue(self, handles: list[str]) -> None:
        try:
            await self._source.requeue(handles)
        except RaftqError as error:
            _log.warning("cannot requeue the messages of an abandoned receive", error=str(error))


def _distribute(leases: list[Lease], members: list[_WaitingPoll]) -> list[Lease]:
    """Fill one member after another, as their own fetches would have. Returns the leases that are left."""
    # Polls of a FIFO queue share a fetch if the cache still describes a standard queue of the same name.
    # Only one of them may get messages (rule 3).
    is_fifo = leases[0].message.source.target.is_by_key
    for member in members:
        if leases and member.is_waiting:
            member.respond(leases[: member.poll.max_messages])
            leases = leases[member.poll.max_messages :]
            if is_fifo:
                break
    return leases


class Pollers:
    """The pollers of one gateway worker. A subscription without polls has none."""

    def __init__(self) -> None:
        self._by_group: dict[Hashable, _Poller] = {}
        self._tasks: dict[asyncio.Task[None], None] = {}
        self._sizes = _FetchSizes()
        self._is_stopping = False

    async def receive(
        self,
        client: GatewayClient,
        subscription: SqsSubscription,
        poll: Poll,
        abandoned: Callable[[], Coroutine[Any, Any, None]],
        claim: MemoryClaim,
    ) -> list[Lease]:
        """The poll's messages, or none as soon as `abandoned` returns. Raises: RaftqError.

        `claim` gets their size, and the caller must release it.
        """
        if self._is_stopping and poll.wait:
            return []
        batching_group = _batching_group_of(client, subscription, poll)
        poller = self._by_group.get(batching_group)
        if poller is None:
            source = lease_source(client, subscription.queue.name, subscription.name)
            poller = self._by_group[batching_group] = _Poller(source, poll, self._spawn, self._sizes)
        waiter = _WaitingPoll(poll, claim)
        leaving = asyncio.create_task(abandoned())
        leaving.add_done_callback(lambda _: waiter.respond([]))
        timer = None
        if poll.wait:
            timer = asyncio.get_running_loop().call_later(poll.wait, poller.make_due, waiter)
        poller.add(waiter)
        try:
            leases = await waiter.result
            if leaving.done():
                poller.requeue(leases)
                return []
            return leases
        except asyncio.CancelledError:
            if not waiter.result.cancelled() and waiter.result.exception() is None:
                poller.requeue(waiter.result.result())
            raise
        finally:
            leaving.cancel()
            if timer is not None:
                timer.cancel()
            poller.remove(waiter)
            if not poller.waiters:
                del self._by_group[batching_group]

    def _spawn(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        task = asyncio.create_task(work)
        self._tasks[task] = None
        task.add_done_callback(self._tasks.pop)
        return task

    def end_long_polls(self) -> None:
        """End all long polls without messages, now and from now on."""
        self._is_stopping = True
        for poller in self._by_group.values():
            for waiter in poller.waiters:
                if waiter.poll.wait:
                    waiter.respond([])

    async def close(self) -> None:
        """Let the fetches of ended polls briefly requeue their messages, and then cancel them."""
        with suppress(TimeoutError):
            async with asyncio.timeout(_CLOSING_SECONDS):
                while self._tasks:
                    await asyncio.gather(*self._tasks, return_exceptions=True)
        await cancel_all(self._tasks)


def _batching_group_of(client: GatewayClient, subscription: SqsSubscription, poll: Poll) -> Hashable:
    """Return a key that is equal for polls which share a poller (rules 2 and 3)."""
    queue = subscription.queue
    if queue.is_fifo or poll.visibility_timeout == 0:
        return object()
    return client, queue.name, queue.id, subscription.name, poll.visibility_timeout
