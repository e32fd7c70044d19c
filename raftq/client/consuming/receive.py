"""Receives messages from the Raft groups that host a queue's partitions, for `receive` and for consumers.

`take` polls each group in turn, without waiting, for the messages still wanted; every call starts with
a different group. It begins a `receive` or a consumer, and recovers from failures. Long polling is left to
a `ReceiveFlow` (`flow.py`). A watch is a request that waits until a message is ready, and delivers nothing.

Rules:

1. At most `max_messages` are in flight, because `take` polls one group at a time.
2. An unavailable group is skipped for a while, and one without a quorum for as long as there are others.
   The call fails only if no group responds before the deadline.
3. A delivered message that this client cannot return, because its batch is missing from the
   response or its codec is not installed, is requeued without counting a failure. A message that no
   client could decode is rejected.
4. No request creates a missing subscription. A deleted or expired one would deliver its messages again, and a
   mistyped one would keep them for ever.
5. Each request states its `placement`, the version of the assignment of partitions to groups. If a partition
   has moved since, the request gets Moved, and the receiver looks the groups up again. Until the client knows
   of a first move, the old group relays its requests.
6. If the queue is fair (it shares deliveries among keys), each group gets a share of a `take`. Those that
   filled theirs supply the rest.
7. A foreign message, a dead letter that was returned to another subscription (`foreign.py`), is acknowledged
   outside any transaction, and never passed to the caller. The rest of its delivery is passed on even if that
   ack fails, because requeuing it would raise its delivery count.
8. A `take` that found only foreign messages polls again, for up to half its timeout. Otherwise a queue
   would look empty while messages wait behind them. A consumer leaves that to its flow.
9. At most `WAITING_CALLS_MAX` calls wait on the leaders, and further ones queue behind them in the client.
   Otherwise each would keep a watch in every group, and a burst of messages would wake them all.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any, Final, Generic

from raftq.base.ids import DEFAULT_SUBSCRIPTION, GroupId, Offset, PartitionNumber, SessionId
from raftq.base.limits import MAX_RECEIVE_BYTES, MAX_RECEIVE_MESSAGES, MAX_WAIT_US
from raftq.base.text.parsing import Duration, parse_duration
from raftq.base.wire import operations as ops
from raftq.base.wire import requests
from raftq.base.wire.errors import Moved, WireError
from raftq.base.wire.requests import Receive, SettleItem
from raftq.client.consuming.expected_filter import ExpectedFilter
from raftq.client.consuming.first_deadline import check_first_deadline
from raftq.client.consuming.flow import ConsumerDemand, PreferredGroup, ReceiveFlow
from raftq.client.consuming.foreign import existing_addressees, take_markers
from raftq.client.consuming.group_turns import FairGroupOrder
from raftq.client.consuming.pace import is_fair
from raftq.client.consuming.policy_cache import PolicyCache
from raftq.client.consuming.settle import requeue, runs_of
from raftq.client.consuming.watches import ReadinessWatches
from raftq.client.encryption import MARK, Open, open_message
from raftq.client.hybrid_clock import HybridClock
from raftq.client.message import AnyMessage, Settler, Target, delivered_messages
from raftq.client.ports import SECOND_US
from raftq.client.reading.requests import QueueReads
from raftq.client.transport.credit import ReceiveCredit
from raftq.client.transport.queue_info import QueueInfo
from raftq.client.transport.retry import RetryDeadline, pause_before
from raftq.client.transport.routing import QUEUE_CACHE_US, Router
from raftq.client.transport.session import CommandHeader, Sessions
from raftq.client.transport.wait_queue import TimedSemaphore
from raftq.errors import AccessDenied, InvalidArgument, NotInstalled, ProtocolError, QueueNotFound, RaftqError

WATCH_SECONDS_MAX: Final = 20.0
"""A watch is renewed this often, which bounds the delay if one is lost."""

MISSING_KEY_DELAY_US: Final = 1 * SECOND_US

GROUP_RETRY_SECONDS: Final = 1.0
"""How long one of several groups is retried before it is skipped. An election takes less."""

SKIP_US: Final = 2 * SECOND_US
"""How long it is then skipped."""

WATCH_GRACE_SECONDS: Final = 2.0
"""How late a watch's response may be before the watch is abandoned."""

RENEWAL_SECONDS_MIN: Final = 0.5

PASS_OVER_SECONDS_MAX: Final = 5.0
"""How long a delivery waits for each request about its foreign messages, if its visibility timeout is long."""

_FOREIGN_ACK_SECONDS: Final = 30.0

WAITING_CALLS_MAX: Final = 256

RECEIVERS_MAX: Final = 64
"""The most receivers that are cached for each queue. A new one needs no request."""


class Receiver(Generic[AnyMessage]):
    """Receives from one subscription of one queue."""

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
        self._policy = PolicyCache(router, subscription)
        self._settler = settler
        self._kind = kind
        self._groups = list(info.by_group())
        self._turn = router.outside.entropy.below(len(self._groups))
        self._home = PreferredGroup(self._groups[self._turn], router.outside.clock.monotonic())
        self.turns = FairGroupOrder(router.outside.clock)
        self._is_fair = is_fair(info)
        self._skipped_until: dict[GroupId, int] = {}
        """Unavailable groups, and until when each is skipped."""
        self.expected_filter: ExpectedFilter | None = None
        self._is_pinned = False
        self._relayed: tuple[PartitionNumber, ...] = ()
        """Partitions that have left the pinned group. Requests name them and no placement, so it relays."""
        self._tries = 0
        """How many watches in a row ended with an error."""
        self._waiting_calls = TimedSemaphore(WAITING_CALLS_MAX)
        self._passed_over = 0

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
        """Return up to `max_messages`, waiting up to `wait` seconds for the first.

        With `one_group`, all messages come from the same group.

        Raises: RaftqError.
        """
        clock = self._router.outside.clock
        until = clock.monotonic() + int(wait * SECOND_US)
        has_place = False
        try:
            while True:
                found = await self.take(
                    max_messages,
                    seconds=seconds,
                    visibility_us=visibility_us,
                    max_bytes=max_bytes,
                    one_group=one_group,
                )
                left = until - clock.monotonic()
                if found or left <= 0:
                    return found
                if not has_place:
                    must_queue = self._waiting_calls.is_full
                    has_place = await self._waiting_calls.acquire(left / SECOND_US)
                    if must_queue:
                        continue  # Messages may have arrived meanwhile.
                found = await self._wait(
                    left / SECOND_US,
                    max_messages=max_messages,
                    max_bytes=max_bytes,
                    seconds=seconds,
                    visibility_us=visibility_us,
                )
                if found:
                    return found
        finally:
            if has_place:
                self._waiting_calls.release()

    async def _wait(
        self, wait: float, /, *, max_messages: int, max_bytes: int, seconds: float, visibility_us: int
    ) -> list[AnyMessage]:
        """Wait for one delivery. It returns nothing if the groups are to be polled again."""
        found: list[AnyMessage] = []

        def accept(messages: list[AnyMessage], _took_us: int) -> None:
            found.extend(messages)
            flow.end()

        demand = ConsumerDemand(
            room=lambda: max_messages,
            wanted=lambda: max_messages,
            wanted_bytes=lambda: max_bytes,
            is_idle=lambda: True,
            accept=accept,
        )
        flow = self.flow(demand, seconds=seconds, visibility_us=visibility_us, prefetch=False)
        try:
            await self.run(flow, wait)
        except RaftqError, Moved:
            if not found:
                raise
        except asyncio.CancelledError:
            requeue(self._sessions, runs_of(found))
            raise
        return found

    def flow(
        self, demand: ConsumerDemand[AnyMessage], *, seconds: float, visibility_us: int, prefetch: bool
    ) -> ReceiveFlow[AnyMessage]:
        """Return a flow over the groups that are available now, to be passed to `run`."""
        info, groups = self._info, self._groups_to_poll()

        async def fetch(
            group: GroupId, wanted: int, max_bytes: int, credit: ReceiveCredit | None
        ) -> list[AnyMessage] | None:
            if credit is None:  # A group with a backlog has no watch that would report growth.
                await self._follow_queue(min(seconds / 2, GROUP_RETRY_SECONDS))
            if self._info is not info:
                return None
            deadline = self._router.deadline(seconds, is_patient=prefetch)
            try:
                return await self._take_from(
                    group,
                    wanted,
                    visibility_us,
                    max_bytes,
                    deadline if len(groups) == 1 else deadline.part(GROUP_RETRY_SECONDS),
                    prefetch=prefetch,
                    credit=credit,
                )
            except Moved:
                await self._follow_move(info, seconds)
                return None
            except RaftqError as error:
                if not error.retriable or len(self._groups) == 1:
                    raise
                self._skipped_until[group] = self._router.outside.clock.monotonic() + SKIP_US
                return None

        return ReceiveFlow(
            *(self._router, self._sessions, info, self._subscription),
            groups=groups,
            home=self._home,
            turns=self._fair_turns,
            fetch=fetch,
            demand=demand,
            one_group=not prefetch,
            placement=self._placement,
            partitions=self._relayed,
        )

    async def run(self, flow: ReceiveFlow[AnyMessage], seconds: float | None = None) -> None:
        """Run the flow until it ends, or a skipped group is due again. Raises: RaftqError."""
        begun, info = self._router.outside.clock.monotonic(), self._info
        await flow.run(self._until_skip_ends(seconds))
        if self._router.outside.clock.monotonic() - begun >= SECOND_US:
            self._tries = 0
        await self._back_off(flow.problem, info, begun, seconds)

    @property
    def info(self) -> QueueInfo:
        return self._info

    @property
    def subscription(self) -> str:
        return self._subscription

    def reads(self) -> QueueReads:
        """Return the requests for reading the queue's log without receiving."""
        router = self._router
        return QueueReads(router, router.latest(self._info), router.allow(GROUP_RETRY_SECONDS))

    def _fair_turns(self) -> FairGroupOrder | None:
        return self.turns if self._is_fair and len(self._groups) > 1 else None

    @contextmanager
    def observing(self, changed: Callable[[QueueInfo], None]) -> Iterator[None]:
        """Report the queue's metadata as it applies to the subscription, now and whenever other options are learnt."""

        def observe(info: QueueInfo) -> None:
            if (info.name, info.id) == (self._info.name, self._info.id):
                self._is_fair = is_fair(info)
                changed(self._policy.applied_to(info))

        def observe_known() -> None:
            observe(self._router.known(self._info.name) or self._info)

        observe_known()
        self._policy.changed = observe_known
        self._router.queue_observers[observe] = None
        try:
            yield
        finally:
            del self._router.queue_observers[observe]
            self._policy.changed = None

    def check_options(self) -> None:
        """Look the queue and the subscription's policy up in the background, unless that was done recently."""
        self._router.suspect_move(self._info.name, QUEUE_CACHE_US)
        self._policy.refresh_soon(self._info)

    async def with_policy(self, info: QueueInfo) -> QueueInfo:
        """Read the subscription's policy, and return the queue's metadata with that applied."""
        await self._policy.refresh(info)
        return self._policy.applied_to(info)

    async def renew_while(self, is_due: Callable[[], bool]) -> None:
        """Keep the subscription and its queue from expiring whenever `is_due`. Returns if neither has an expiry."""
        name = self._subscription
        of_queue = self._info.config.get("expires_after_us", 0)
        is_known = name == DEFAULT_SUBSCRIPTION  # A queue begins with one that has no expiry.
        expires_us = of_queue if is_known else 0
        while expires_us or not is_known:
            await asyncio.sleep(max(expires_us / SECOND_US / 4, RENEWAL_SECONDS_MIN))
            if not is_due():
                continue
            with suppress(RaftqError):  # The next receive reports what is wrong.
                _, problem = await self._watch(0.001, connect_seconds=GROUP_RETRY_SECONDS)
                if isinstance(problem, Moved):
                    await self._follow_move(self._info, GROUP_RETRY_SECONDS)
                if not is_known:
                    request = ops.DESCRIBE_QUEUE(name=self._info.name, after=-1)
                    reply = await self._router.call(request, GROUP_RETRY_SECONDS)
                    status = reply["outlooks"].get(name)
                    own = status["expires_after_us"] if status else 0
                    expires_us = min(filter(None, (own, of_queue)), default=0)
                    is_known = True

    @property
    def _placement(self) -> int:
        return 0 if self._relayed else self._info.placement

    def pin_to(self, group: GroupId, *, relayed_to: GroupId | None = None) -> None:
        """Receive only through this group from now on.

        With `relayed_to`, it relays the receives to the partitions of that group. Otherwise a move
        makes `receive` raise Moved.
        """
        self._info = self._router.latest(self._info)
        self._groups, self._turn = [group], 0
        self._is_pinned = True
        self._relayed = () if relayed_to is None else self._info.by_group().get(relayed_to, ())

    async def wait_ready(self, seconds: float, *, workers: int = 0) -> None:
        """Wait up to `seconds` until a message may be ready. For `workers`, see `ReadinessWatches.send`."""
        begun, info = self._router.outside.clock.monotonic(), self._info
        ready, problem = await self._watch(self._until_skip_ends(seconds) or seconds, workers=workers)
        if ready in self._groups:
            self._turn = self._groups.index(ready)
        await self._back_off(problem, info, begun, seconds)

    async def _back_off(self, problem: WireError | None, info: QueueInfo, begun: int, seconds: float | None) -> None:
        """Pause after a failed watch, at most until `seconds` after it had `begun` with `info`."""
        if isinstance(problem, Moved):
            await self._follow_move(info, seconds or GROUP_RETRY_SECONDS)
        if problem is None or self._info is not info or self._router.is_closed:
            self._tries = 0
            return
        pause = pause_before(self._router.outside, self._tries, problem)
        self._tries += 1
        if seconds is not None:
            pause = min(pause, begun + int(seconds * SECOND_US) - self._router.outside.clock.monotonic())
        await asyncio.sleep(max(pause, 0) / SECOND_US)

    def _until_skip_ends(self, seconds: float | None) -> float | None:
        """Shorten a wait to the time at which a group that is left out is to be tried again."""
        if len(self._groups_to_poll()) == len(self._groups):
            return seconds
        now = self._router.outside.clock.monotonic()
        left = (min(self._skipped_until.values(), default=now + SKIP_US) - now) / SECOND_US
        return left if seconds is None else min(seconds, left)

    async def take(
        self,
        max_messages: int,
        *,
        seconds: float,
        visibility_us: int = 0,
        max_bytes: int = MAX_RECEIVE_BYTES,
        one_group: bool = False,
        prefetch: bool = False,
    ) -> list[AnyMessage]:
        """Return up to `max_messages` without waiting.

        Raises: RaftqError.
        """
        clock = self._router.outside.clock
        deadline = self._router.deadline(seconds, is_patient=prefetch)
        await self._follow_queue(min(seconds / 2, GROUP_RETRY_SECONDS))
        found: list[AnyMessage] = []
        has_response = False
        while True:
            problem: RaftqError | None = None
            has_moved = False
            passed_before = self._passed_over
            order, info = self._groups_to_poll(), self._info
            self._turn = (self._turn + 1) % len(self._groups)
            for group, wanted in self._shares(order, found, max_messages, one_group=one_group):
                if wanted <= 0 or max_bytes <= 0 or (found and one_group):
                    break
                if self._info is not info:
                    break  # Another call has followed a move.
                tried = deadline if len(order) == 1 else deadline.part(GROUP_RETRY_SECONDS)
                tried.holds_messages = bool(found)
                try:
                    some = await self._take_from(group, wanted, visibility_us, max_bytes, tried, prefetch=prefetch)
                except Moved as error:
                    if found:
                        return found
                    await self._follow_move(info, deadline.left())
                    if self._info is info:
                        await deadline.after(error)
                    has_moved = True
                    break
                except RaftqError as error:
                    if not error.retriable and not found:
                        raise
                    problem = error
                    self._skipped_until[group] = clock.monotonic() + SKIP_US
                    continue
                except asyncio.CancelledError:
                    requeue(self._sessions, runs_of(found))
                    raise
                has_response = True
                found += some
                max_bytes -= sum(len(message.body) for message in some) if len(order) > 1 else 0
            if not found and (has_moved or self._info is not info):
                continue
            found_only_foreign = not found and self._passed_over > passed_before
            if found_only_foreign and not prefetch and deadline.left() > seconds / 2:
                continue
            if has_response or problem is None:
                return found
            if deadline.left() <= GROUP_RETRY_SECONDS:
                raise problem

    def _shares(
        self, groups: list[GroupId], found: list[AnyMessage], messages: int, *, one_group: bool
    ) -> Iterator[tuple[GroupId, int]]:
        """Yield which group to poll next, and for how many messages, while the caller adds to `found`."""
        if turns := self._fair_turns():
            groups = sorted(groups, key=turns.rank)
        if turns and not one_group:
            sharing, groups = groups, []
            for position, group in enumerate(sharing):
                before = len(found)
                share = -((before - messages) // (len(sharing) - position))
                yield group, share
                if len(found) - before == share:
                    groups.append(group)
        for group in groups:
            yield group, messages - len(found)

    async def current_info(self, seconds: float) -> QueueInfo | None:
        """Return the queue's latest metadata as it applies to the subscription; None if it is unavailable or gone."""
        with suppress(RaftqError):
            info = await self._router.queue(self._info.name, seconds, refresh=True)
            if info.id == self._info.id:
                return await self.with_policy(info)
        return None

    async def _follow_queue(self, seconds: float) -> None:
        """Follow partitions that were added to the queue, or have moved."""
        with suppress(RaftqError):  # The receive that follows reports what is wrong.
            self._adopt(await self._router.queue(self._info.name, seconds))

    async def _follow_move(self, outdated: QueueInfo, seconds: float) -> None:
        """Look the groups up after Moved, unless that has happened since `outdated` was current."""
        if self._info is outdated:
            await self._follow_queue(min(seconds / 2, GROUP_RETRY_SECONDS))
        if self._info is outdated:  # The node that responded lags.
            await self._router.locate(outdated.name, seconds / 2)
            self._adopt(self._router.latest(outdated))

    def _adopt(self, info: QueueInfo) -> None:
        """Switch to newer metadata of the same queue.

        Raises: Moved if the receiver is pinned to a group that may no longer be the right one.
        """
        known = self._info
        if info.id == known.id:
            self._is_fair = is_fair(info)
        is_newer = (info.placement, len(info.groups)) > (known.placement, len(known.groups))
        if not (is_newer and info.continues(known)):
            return
        self._info = info
        if not self._is_pinned:
            self._groups = list(info.by_group())
            self._skipped_until = {}
        elif info.placement != known.placement and not self._relayed:
            raise Moved

    def _groups_to_poll(self) -> list[GroupId]:
        """Return the groups in round-robin order, without dead and skipped ones unless no others remain."""
        order = self._groups[self._turn :] + self._groups[: self._turn]
        if dead := self._router.dead_groups:
            order = [group for group in order if group not in dead] or order
        if self._skipped_until:
            now = self._router.outside.clock.monotonic()
            self._skipped_until = {group: end for group, end in self._skipped_until.items() if end > now}
        return [group for group in order if group not in self._skipped_until] or order

    async def _take_from(
        self,
        group: GroupId,
        wanted: int,
        visibility_us: int,
        max_bytes: int,
        deadline: RetryDeadline,
        *,
        prefetch: bool,
        credit: ReceiveCredit | None = None,
    ) -> list[AnyMessage]:
        placement = self._placement

        def request(header: CommandHeader) -> Receive:
            return Receive(
                group, header.session, header.attachment, header.number, header.wanted, self._info.id,
                self._subscription, wanted, max_bytes, visibility_us, 0,
                existing=True, prefetch=prefetch, placement=placement, partitions=self._relayed,
                failures=True,
            )  # fmt: skip

        deadline.before_retry = None if self._relayed else partial(self._check_placement, self._info)
        requested_at = self._router.outside.clock.monotonic()
        try:
            session, reply = await self._fetch(group, request, deadline, credit)
        finally:
            deadline.before_retry = None
        info = self._info
        target = Target(info.name, info.id, self._subscription, group, session, info.is_by_key)
        unread: dict[str, list[SettleItem]] = {}
        try:
            found = delivered_messages(
                reply,
                target,
                self._settler,
                self._kind,
                self._times,
                unread,
                owner=self._sessions.of(group).owner if session else None,  # A lease has none.
                visibility_us=self._timeout_us(visibility_us),
            )
            if not found and unread.keys() == {""}:
                raise ProtocolError("messages were delivered without a batch")
            if found and session and not prefetch:
                await self._check_deadline(found, reply, requested_at, visibility_us=visibility_us)
            if addressees := take_markers(found):
                found = await self._without_foreign(found, addressees, visibility_us, deadline)
            if self._info.is_encrypted or (
                self._router.keyring.may_decrypt(self._info) and any(each.body.startswith(MARK) for each in found)
            ):
                self._note_error_key(found, target)
                found = self._opened(found, await self._opener(found, deadline), unread)
        except NotInstalled:
            # The messages are fine, and others can read them: this must not count as a failure.
            requeue(self._sessions, {target: reply.items()})
            raise
        for reason, items in unread.items():
            requeue(self._sessions, {target: items}, reason)
        if self.expected_filter:
            found = await self._checked(found, self.expected_filter)
        if found and self._is_fair:
            self.turns.served(group)
        return found

    async def _check_deadline(
        self, found: list[AnyMessage], reply: requests.Delivered, requested_at: int, *, visibility_us: int
    ) -> None:
        try:
            await check_first_deadline(
                self._router,
                self._sessions,
                found,
                requested_at=requested_at,
                log_deadline_us=reply.deliveries[0].deadline,
                timeout_us=self._timeout_us(visibility_us),
                look_up=None if visibility_us else self._current_timeout_us,
            )
        except asyncio.CancelledError:
            requeue(self._sessions, {found[0].source.target: reply.items()})
            raise

    async def _checked(self, found: list[AnyMessage], expected: ExpectedFilter) -> list[AnyMessage]:
        """Return the messages, or requeue them if the cluster cannot confirm a changed filter now.

        The check is short, because nobody extends the delivery meanwhile. Its timeout must not end a
        consumer, which would then not outlast an election. The next receive reports a longer outage.
        """
        try:
            await expected.check(found, self._router.allow(GROUP_RETRY_SECONDS))
        except (RaftqError, asyncio.CancelledError) as error:
            requeue(self._sessions, runs_of(found))
            if isinstance(error, RaftqError) and error.retriable:
                return []
            raise
        return found

    async def _without_foreign(
        self,
        delivered: list[AnyMessage],
        addressees: dict[AnyMessage, str],
        visibility_us: int,
        deadline: RetryDeadline,
    ) -> list[AnyMessage]:
        """Acknowledge a delivery's foreign messages, and return the others (rule 7).

        Nobody extends the delivery meanwhile, so each wait is only a part of its timeout.
        """
        seconds = min(self._timeout_us(visibility_us) / SECOND_US / 4, PASS_OVER_SECONDS_MAX)
        seconds = max(seconds, self._router.allow(GROUP_RETRY_SECONDS))
        wanted = delivered
        try:
            existing = await existing_addressees(self._router, self._info, addressees.values(), seconds)
            foreign = [each for each, addressee in addressees.items() if addressee in existing]
            if foreign:
                wanted = [each for each in delivered if addressees.get(each) not in existing]
                await self._pass_over(foreign, wait=min(seconds, deadline.left()))
        except asyncio.CancelledError:
            requeue(self._sessions, runs_of(wanted))
            raise
        return wanted

    def _timeout_us(self, visibility_us: int, /) -> int:
        """Return the visibility timeout that a delivery gets if this one was requested."""
        if visibility_us:
            return visibility_us
        return self._policy.applied_to(self._router.known(self._info.name) or self._info).visibility_us

    async def _current_timeout_us(self, seconds: float) -> int:
        """Look up the subscription's visibility timeout. Raises: RaftqError."""
        info = await self._router.queue(self._info.name, seconds, refresh=True)
        return (await self.with_policy(info)).visibility_us

    async def _pass_over(self, letters: list[AnyMessage], *, wait: float) -> None:
        """Acknowledge foreign messages, which unblocks their keys. After `wait`, that goes on in the background.

        If the ack fails, the messages time out, and are acknowledged on their next delivery.
        """
        self._passed_over += len(letters)
        acking = self._router.in_background(self._ack_foreign(letters, _FOREIGN_ACK_SECONDS))
        ended = asyncio.Event()
        acking.add_done_callback(lambda _: ended.set())
        with suppress(TimeoutError):
            async with asyncio.timeout(wait):
                await ended.wait()

    async def _ack_foreign(self, letters: list[AnyMessage], seconds: float) -> None:
        for target, items in runs_of(letters).items():
            await self._sessions.of(target.group).settle(
                self._router.deadline(seconds),
                session=target.session,
                queue=target.queue_id,
                name=target.queue,
                subscription=target.subscription,
                action=requests.ACK,
                items=items,
            )

    def _check_placement(self, planned_with: QueueInfo) -> None:
        """Stop retrying if partitions have moved, which an unavailable group cannot report. Raises: Moved."""
        self._router.suspect_move(planned_with.name, QUEUE_CACHE_US)
        if self._router.latest(planned_with) is not planned_with:
            raise Moved

    async def _fetch(
        self,
        group: GroupId,
        request: Callable[[CommandHeader], Receive],
        deadline: RetryDeadline,
        credit: ReceiveCredit | None,
        /,
    ) -> tuple[SessionId, requests.Delivered]:
        timeout_us = self._policy.applied_to(self._info).visibility_us
        session = self._sessions.of(group)
        return await session.receive(request, deadline, credit, queue=self._info, visibility_us=timeout_us)

    def _note_error_key(self, sealed: list[AnyMessage], target: Target) -> None:
        """Make the nacks of these messages encrypt their reasons, whichever client settles them."""
        key_id = self._router.keyring.error_key(self._info, (message.body for message in sealed))
        target = target._replace(error_key=key_id)
        for message in sealed:
            message.source.target = target

    async def _opener(self, sealed: list[AnyMessage], deadline: RetryDeadline) -> Open:
        def call(request: ops.Call[ops.Sources]) -> Awaitable[ops.Sources]:
            return self._router.call(request, deadline.left())

        bodies = (message.body for message in sealed)
        try:
            return await self._router.keyring.opener(self._info, call, bodies)
        except RaftqError, asyncio.CancelledError:
            requeue(self._sessions, runs_of(sealed))
            raise

    def _opened(
        self, sealed: list[AnyMessage], open_body: Open, unread: dict[str, list[SettleItem]]
    ) -> list[AnyMessage]:
        """Decrypt the messages, and add corrupt ones to `unread`.

        Those whose key this client lacks are requeued with a delay, so that later messages come
        first. In a queue ordered by key, the later messages of their key stay behind them.

        Raises: AccessDenied when there is no key for any.
        """
        found, denied = [], []
        problem: AccessDenied | None = None
        blocked: set[bytes] = set()
        for message in sealed:
            if blocked and message.key in blocked:
                denied.append(message)
                continue
            try:
                open_message(message, open_body)
            except ProtocolError as error:
                partition, delivery = message.source.partition, message.source.delivery
                item = SettleItem(partition, delivery, message.offset, Offset(message.offset + 1))
                unread.setdefault(str(error), []).append(item)
            except AccessDenied as error:
                problem = error
                denied.append(message)
                if self._info.is_by_key and message.key:
                    blocked.add(message.key)
            else:
                found.append(message)
        requeue(self._sessions, runs_of(denied), delay_us=MISSING_KEY_DELAY_US)
        if problem is not None and not found:
            raise problem
        return found

    # --- Watches -----------------------------------------------------------------------------

    async def _watch(
        self, seconds: float, *, connect_seconds: float = 0, workers: int = 0
    ) -> tuple[GroupId | None, WireError | None]:
        """Wait until a group has a message ready. Returns that group, or the error that ended the wait."""
        groups, loop = self._groups_to_poll(), asyncio.get_running_loop()
        future: asyncio.Future[tuple[GroupId | None, WireError | None]] = loop.create_future()

        def on_ready(group: GroupId) -> None:
            if future.done():
                watches.pass_on(group)
            else:
                future.set_result((group, None))

        def on_end(_group: GroupId, error: WireError | None) -> None:
            if not future.done() and (error is not None or not watches.standing):
                future.set_result((None, error))

        watches = ReadinessWatches(
            self._router,
            self._info,
            self._subscription,
            on_ready=on_ready,
            on_end=on_end,
            placement=self._placement,
            partitions=self._relayed,
        )
        try:
            await watches.connect(groups, connect_seconds or seconds or GROUP_RETRY_SECONDS)
            for group in groups:
                watches.send(group, int(seconds * SECOND_US), workers=workers)
            async with asyncio.timeout(seconds + self._router.allow(WATCH_GRACE_SECONDS)):
                ready, problem = await future
        except RaftqError as error:
            ready, problem = None, error
        except TimeoutError:
            return None, None
        finally:
            future.cancel()
            watches.cancel()
        if isinstance(problem, RaftqError) and not problem.retriable:
            raise problem
        return ready, problem


FindReceiver = Callable[[str, str, Settler], Awaitable[tuple[Receiver[AnyMessage], QueueInfo]]]


class Receivers(Generic[AnyMessage]):
    """The cached receivers of one client or transaction. A recreated queue gets a new one."""

    def __init__(self, router: Router, find: FindReceiver[AnyMessage], settler: Settler) -> None:
        self._router = router
        self._find = find
        self._settler = settler
        self._known: dict[str, dict[str, Receiver[AnyMessage]]] = {}

    def __bool__(self) -> bool:
        return bool(self._known)

    def forget(self, queue: str) -> None:
        self._known.pop(queue, None)

    async def receive(
        self,
        queue: str,
        subscription: str,
        check: Callable[[Receiver[AnyMessage]], Awaitable[None]] | None = None,
        **how: Any,
    ) -> list[AnyMessage]:
        """Receive through the cached receiver. `check` may refuse it; `how` is passed to its
        `receive`.

        Raises: RaftqError.
        """
        is_new = False
        while True:
            receiver = self._known.get(queue, {}).get(subscription)
            if receiver is None:
                is_new = self._router.known(queue) is None
                receiver, _ = await self._find(queue, subscription, self._settler)
                known = self._known.setdefault(queue, {})
                if subscription in known and known[subscription].info.continues(receiver.info):
                    receiver = known[subscription]  # A concurrent call was first.
                known[subscription] = receiver
                if len(known) > RECEIVERS_MAX:
                    del known[next(iter(known))]
            if check is not None:
                await check(receiver)
            try:
                return await receiver.receive(**how)
            except Moved:
                continue  # It is pinned, and `check` pins it again.
            except QueueNotFound:
                # The cache may be stale: the queue may have been recreated.
                self.forget(queue)
                self._router.forget(queue)
                if is_new:
                    raise


def check_receive(max_messages: int, wait: Duration) -> float:
    """Return `wait` in seconds. Raises: InvalidArgument."""
    if not isinstance(max_messages, int) or not 1 <= max_messages <= MAX_RECEIVE_MESSAGES:
        raise InvalidArgument(f"max_messages must be 1 to {MAX_RECEIVE_MESSAGES}, not {max_messages!r:.100}")
    longest = MAX_WAIT_US // SECOND_US
    wait = parse_duration(wait, "wait")
    if not 0 <= wait <= longest:
        raise InvalidArgument(f"wait must be 0 to {longest} seconds, not {wait!r:.100}")
    return wait
