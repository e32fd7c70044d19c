"""Receiving from the groups of a queue in fair turns.

Theory of operation. Each group is asked for what is still wanted, without waiting, beginning with
another one each time. If all are empty, a watch is left at each of them: a request that hands out
nothing and is answered when something is ready. The first answer withdraws the other watches, and
the groups are asked again, that one first.

Rules:

1. Never more than `max_messages` are on their way: only one group at a time is asked for messages,
   for what is still wanted, and watches take nothing.
2. A group that cannot be asked now, for want of a leader perhaps, is left out for a while: the others are
   served. A dead group is not asked while there are others. Only if none can be asked for all of the time that there is, the call fails.
3. What was delivered and cannot be handed out here, because its batch did not fit the answer or no
   library unpacks it, goes back uncounted. What nobody can unpack is rejected.
4. A subscription is made where it is missing. But if somebody ends it, who has received from it hears so.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import Any, Final, Generic

from raftq.client.connection import Connection
from raftq.client.encryption import Open
from raftq.client.hybrid_clock import HybridClock
from raftq.client.message import AnyMessage, Settler, Target, messages_of, sources_of
from raftq.client.ports import SECOND_US
from raftq.client.queue_info import QueueInfo
from raftq.client.retry import Patience, pause_before
from raftq.client.routing import Router
from raftq.client.session import By, Sessions
from raftq.client.settle import give_back, runs_of
from raftq.errors import (
    AccessDenied,
    InvalidArgument,
    NotInstalled,
    ProtocolError,
    QueueNotFound,
    RaftqError,
)
from raftq.ids import GroupId, Offset, SessionId
from raftq.limits import MAX_RECEIVE_BYTES, MAX_RECEIVE_MESSAGES, MAX_WAIT_MICROS
from raftq.parsing import Duration, parse_duration
from raftq.wire import requests
from raftq.wire.errors import WireError
from raftq.wire.frames import Frame, FrameKind
from raftq.wire.handshake import PREFETCH
from raftq.wire.requests import Item, Receive

WATCH_SECONDS_MAX: Final = 20.0
"""A watch is renewed after this: should it be lost, nothing is missed for longer."""

LOCKED_PAUSE_US: Final = 1 * SECOND_US

TRIED_SECONDS: Final = 1.0
"""How long one of several groups is tried that refuses, or cannot be reached. An election takes less."""

LEFT_OUT_US: Final = 2 * SECOND_US
"""How long it is left out then."""

WATCH_GRACE_SECONDS: Final = 2.0
"""How much later than asked for a watch may be answered before its connection is not trusted."""


class Receiver(Generic[AnyMessage]):
    """Takes from one subscription of one queue."""

    def __init__(
        self,
        router: Router,
        sessions: Sessions,
        times: HybridClock,
        info: QueueInfo,
        subscription: str,
        settler: Settler,
        kind: type[AnyMessage],
    ) -> None:
        self._router = router
        self._times = times
        self._sessions = sessions
        self._info = info
        self._subscription = subscription
        self._settler = settler
        self._kind = kind
        self._groups = list(info.by_group())
        self._turn = router.outside.entropy.below(len(self._groups))
        self._left_out: dict[GroupId, int] = {}
        """Groups that could not be asked, and until when the others are asked without them."""
        self._is_pinned = False
        self._tries = 0
        """Watches that ended early, one after the other."""

    async def receive(
        self,
        *,
        max_messages: int,
        wait: float,
        seconds: float,
        visibility_us: int = 0,
        max_bytes: int = MAX_RECEIVE_BYTES,
        one_group: bool = False,
    ) -> list[AnyMessage]:
        """What is ready, at most `max_messages`; if nothing is, wait for the first of it. All of
        `one_group`, if that is said.

        Raises: RaftqError.
        """
        clock = self._router.outside.clock
        until = clock.monotonic() + int(wait * SECOND_US)
        is_first = True
        while True:
            found = await self.take(
                max_messages,
                seconds=seconds,
                visibility_us=visibility_us,
                max_bytes=max_bytes,
                one_group=one_group,
                goes_on=not is_first,
            )
            is_first = False
            left = until - clock.monotonic()
            if found or left <= 0:
                return found
            await self.news(min(left / SECOND_US, WATCH_SECONDS_MAX))

    def stay_in(self, group: GroupId) -> bool:
        """Take from this group alone from now on; False where it has nothing of the queue."""
        if group in self._groups:
            self._groups, self._turn = [group], 0
            self._is_pinned = True
        return self._groups == [group]

    async def news(self, seconds: float) -> None:
        """Wait until something may be ready, at most so long. This takes nothing."""
        until = self._router.outside.clock.monotonic() + int(seconds * SECOND_US)
        ready, problem = await self._watch(seconds)
        if ready is not None:
            self._turn = self._groups.index(ready)
        if problem is None:
            self._tries = 0
            return
        # Watches cost nothing to leave again, but not in a hurry.
        pause = pause_before(self._router.outside, self._tries, problem)
        self._tries += 1
        left = until - self._router.outside.clock.monotonic()
        await asyncio.sleep(max(min(pause, left), 0) / SECOND_US)

    async def take(
        self,
        max_messages: int,
        *,
        seconds: float,
        visibility_us: int = 0,
        max_bytes: int = MAX_RECEIVE_BYTES,
        one_group: bool = False,
        goes_on: bool = False,
        prefetch: bool = False,
    ) -> list[AnyMessage]:
        """What is ready now, at most `max_messages`. Who `goes_on` makes no subscription that was ended.

        Raises: RaftqError.
        """
        clock = self._router.outside.clock
        patience = Patience(self._router.outside, seconds)
        await self._follow_growth(min(seconds / 2, TRIED_SECONDS))
        found: list[AnyMessage] = []
        is_any_asked = False
        while True:
            problem: RaftqError | None = None
            order = self._to_ask()
            self._turn = (self._turn + 1) % len(self._groups)
            for group in order:
                wanted = max_messages - len(found)
                if wanted <= 0 or max_bytes <= 0 or (found and one_group):
                    break
                tried = patience if len(order) == 1 else patience.part(TRIED_SECONDS)
                try:
                    some = await self._take_from(
                        group,
                        wanted,
                        visibility_us,
                        max_bytes,
                        tried,
                        goes_on=goes_on,
                        prefetch=prefetch,
                    )
                except RaftqError as error:
                    if not error.retriable and not found:
                        raise
                    problem = error
                    self._left_out[group] = clock.monotonic() + LEFT_OUT_US
                    continue
                except asyncio.CancelledError:
                    give_back(self._sessions, runs_of(found))
                    raise
                is_any_asked = True
                found += some
                max_bytes -= sum(len(message.body) for message in some) if len(order) > 1 else 0
            if is_any_asked or problem is None:
                return found
            if patience.left() <= TRIED_SECONDS:
                raise problem

    async def _follow_growth(self, seconds: float) -> None:
        """Include partitions that were added to the queue."""
        with suppress(RaftqError):  # The receive that follows reports what is wrong.
            info = await self._router.queue(self._info.name, seconds)
            if info.id == self._info.id and len(info.groups) > len(self._info.groups):
                self._info = info
                if not self._is_pinned:
                    self._groups = list(info.by_group())

    def _to_ask(self) -> list[GroupId]:
        """The groups, beginning with the one whose turn it is, without those left out unless all are."""
        order = self._groups[self._turn :] + self._groups[: self._turn]
        if dead := self._router.dead_groups:
            order = [group for group in order if group not in dead] or order
        if self._left_out:
            now = self._router.outside.clock.monotonic()
            self._left_out = {group: end for group, end in self._left_out.items() if end > now}
        return [group for group in order if group not in self._left_out] or order

    async def _take_from(
        self,
        group: GroupId,
        wanted: int,
        visibility_us: int,
        max_bytes: int,
        patience: Patience,
        *,
        goes_on: bool,
        prefetch: bool,
    ) -> list[AnyMessage]:
        def request(by: By) -> Receive:
            return Receive(
                group, by.session, by.attachment, by.number, by.wanted, self._info.id,
                self._subscription, wanted, max_bytes, visibility_us, 0,
                existing=goes_on, prefetch=prefetch,
            )  # fmt: skip

        session, reply = await self._fetch(group, request, patience)
        target = Target(self._info.name, self._info.id, self._subscription, group, session)
        found: list[AnyMessage] = []
        unread: dict[str, list[Item]] = {}
        try:
            for source in sources_of(reply, target, self._settler, unread):
                self._times.saw(source.latest_us)
                found += messages_of(source, self._kind)
            if self._info.is_encrypted:
                found = self._opened(found, await self._opener(found, patience), unread)
        except NotInstalled:
            # The messages are fine, and others can read them: this must not count as a failure.
            give_back(self._sessions, {target: reply.items()})
            raise
        if not found and unread.keys() == {""}:
            raise ProtocolError("messages were delivered without a batch")
        for reason, items in unread.items():
            give_back(self._sessions, {target: items}, reason)
        return found

    async def _fetch(
        self, group: GroupId, request: Callable[[By], Receive], patience: Patience
    ) -> tuple[SessionId, requests.Delivered]:
        return await self._sessions.of(group).receive(request, patience)

    async def _opener(self, sealed: list[AnyMessage], patience: Patience) -> Open:
        def call(request: dict[str, Any]) -> Awaitable[dict[str, Any]]:
            return self._router.call(request, patience.attempt())

        bodies = (message.body for message in sealed)
        try:
            return await self._router.keyring.opener(self._info.name, call, bodies)
        except RaftqError:
            give_back(self._sessions, runs_of(sealed))
            raise

    def _opened(
        self, sealed: list[AnyMessage], open_body: Open, unread: dict[str, list[Item]]
    ) -> list[AnyMessage]:
        """The messages with their bodies as they were sent; what cannot be opened is `unread`. What others may
        have the key for goes back, and waits a moment, so that the messages behind it come first.

        Raises: AccessDenied when there is no key for any.
        """
        found, denied = [], []
        problem: AccessDenied | None = None
        for message in sealed:
            try:
                message.body = open_body(message.body)
            except ProtocolError as error:
                partition, delivery = message.source.partition, message.source.delivery
                item = Item(partition, delivery, message.offset, Offset(message.offset + 1))
                unread.setdefault(str(error), []).append(item)
            except AccessDenied as error:
                problem = error
                denied.append(message)
            else:
                found.append(message)
        give_back(self._sessions, runs_of(denied), delay_us=LOCKED_PAUSE_US)
        if problem is not None and not found:
            raise problem
        return found

    # --- Watches -----------------------------------------------------------------------------

    async def _watch(self, seconds: float) -> tuple[GroupId | None, WireError | None]:
        """Wait until a group has something ready; which one, or why the waiting ended early."""
        connections = {}
        groups = self._to_ask()
        if len(groups) < len(self._groups):
            now = self._router.outside.clock.monotonic()
            left_out = min(self._left_out.values(), default=now + LEFT_OUT_US) - now
            seconds = min(seconds, left_out / SECOND_US)
        for group in groups:
            try:
                connections[group] = await self._router.to_leader(group, seconds)
            except RaftqError as error:
                if not error.retriable:
                    raise
                return None, error
        loop = asyncio.get_running_loop()
        future: asyncio.Future[tuple[GroupId | None, WireError | None]] = loop.create_future()
        streams: list[tuple[Connection, int]] = []
        waiting = len(connections)

        def answered(group: GroupId, reply: Frame | WireError) -> None:
            nonlocal waiting
            waiting -= 1
            if future.done():
                return
            if not isinstance(reply, Frame):
                self._router.heard(group, reply)
                future.set_result((None, reply))
            elif reply.kind == FrameKind.READY:
                future.set_result((group, None))
            elif not waiting:
                future.set_result((None, None))

        try:
            for group, connection in connections.items():
                watch = self._watch_request(group, seconds)
                if PREFETCH in connection.features:
                    # The node responds with Moved once the queue has more partitions than this.
                    watch = watch._replace(prefetch=True, wanted=len(self._info.groups))
                parts = requests.encode_receive(watch)
                stream = connection.send(FrameKind.RECEIVE, parts, partial(answered, group))
                streams.append((connection, stream))
            async with asyncio.timeout(seconds + WATCH_GRACE_SECONDS):
                ready, problem = await future
        except TimeoutError:
            return None, None
        except RaftqError as error:
            return None, error
        finally:
            if not future.done():
                future.cancel()
            for connection, stream in streams:
                connection.cancel(stream)
        if isinstance(problem, RaftqError) and not problem.retriable:
            raise problem
        return ready, problem

    def _watch_request(self, group: GroupId, seconds: float) -> Receive:
        return Receive(
            group, SessionId(0), 0, 0, 0, self._info.id, self._subscription, 1, 1, 0,
            int(seconds * SECOND_US), notify_only=True, existing=True,
        )  # fmt: skip


FindReceiver = Callable[[str, str, Settler], Awaitable[tuple[Receiver[AnyMessage], QueueInfo]]]


class Receivers(Generic[AnyMessage]):
    """Of one client, or one transaction: made when they are needed, and anew for a queue that was made anew."""

    def __init__(self, router: Router, find: FindReceiver[AnyMessage], settler: Settler) -> None:
        self._router = router
        self._find = find
        self._settler = settler
        self._known: dict[tuple[str, str], Receiver[AnyMessage]] = {}

    def __bool__(self) -> bool:
        return bool(self._known)

    def forget(self, queue: str) -> None:
        for place in [place for place in self._known if place[0] == queue]:
            del self._known[place]

    async def receive(
        self,
        queue: str,
        subscription: str,
        check: Callable[[Receiver[AnyMessage]], None],
        **how: Any,
    ) -> list[AnyMessage]:
        """`check` may refuse the receiver; `how` is what its `receive` takes.

        Raises: RaftqError.
        """
        place, is_new = (queue, subscription), False
        while True:
            receiver = self._known.get(place)
            if receiver is None:
                is_new = self._router.known(queue) is None
                receiver, _ = await self._find(queue, subscription, self._settler)
                self._known[place] = receiver
            check(receiver)
            try:
                return await receiver.receive(**how)
            except QueueNotFound:
                # What was known of it may be old: another queue may have its name by now.
                self._known.pop(place, None)
                self._router.forget(queue)
                if is_new:
                    raise


def check_receive(max_messages: int, wait: Duration) -> float:
    """Return `wait` in seconds.

    Raises: InvalidArgument.
    """
    if not isinstance(max_messages, int) or not 1 <= max_messages <= MAX_RECEIVE_MESSAGES:
        raise InvalidArgument(
            f"max_messages must be 1 to {MAX_RECEIVE_MESSAGES}, not {max_messages!r:.100}"
        )
    longest = MAX_WAIT_MICROS // SECOND_US
    wait = parse_duration(wait, "wait")
    if not 0 <= wait <= longest:
        raise InvalidArgument(f"wait must be 0 to {longest} seconds, not {wait!r:.100}")
    return wait
