"""Flow control for one consumer: it divides the consumer's demand among the Raft groups that host its queue.

The flow has three kinds of requests:

- *Credit* is a long-poll receive that an idle consumer leaves with a leader. The leader serves it in the same
  log entry that publishes a message.
- A *watch*, kept in every group, delivers nothing. It is notified of messages that no credit covers.
- A *take* is a receive that does not wait. The flow takes from a group that has notified it, until that group
  has no more.

Rules:

1. The receives in flight never request more than the consumer can accept. To move credit, it is
   revoked, and used again only after the leader has responded.
2. A busy consumer gives no credit, so idle ones are served first. If its handler is quick, credit and
   watches stay in place for `GRACE_US`, which saves renewing them for each message.
3. Credit is spread over all groups. If there is too little for that, it stays where messages last
   came from, and moves at random now and then, so that busy groups do not keep the same workers.
   Right after a large delivery none is given, because dividing it would split the next batches.
4. A notification that cannot be used at once is passed on to another consumer. The group still counts as ready.
5. One group is taken from at a time, in rotation among those that have notified. If the queue is fair
   (it shares deliveries among keys), its groups share the demand, in the order of `FairGroupOrder`.
6. The flow ends on any failure or after `FLOW_SECONDS`, once its receives have ended. The caller then polls,
   and starts another.
7. A large take from a backlog of merged batches is *urgent*: the consumer lets it be written before it hands out
   another message. Otherwise a quick handler would keep the event loop until its buffer is empty, and it and the
   leader would take turns. Other batches cost the leader so little that halving the takes would lose more.
"""

import asyncio
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import suppress
from dataclasses import dataclass
from operator import attrgetter
from typing import Any, Final, Generic

from raftq.base.ids import GroupId, PartitionNumber
from raftq.base.task_groups import shielded
from raftq.base.wire.errors import WireError
from raftq.client.consuming.group_turns import FairGroupOrder
from raftq.client.consuming.watches import ReadinessWatches
from raftq.client.message import AnyMessage
from raftq.client.ports import SECOND_US
from raftq.client.transport.credit import ReceiveCredit
from raftq.client.transport.queue_info import QueueInfo
from raftq.client.transport.routing import Router
from raftq.client.transport.session import GroupSession, Sessions
from raftq.errors import RaftqError

GRACE_US: Final = 5_000

CREDIT_US: Final = 20 * SECOND_US
"""How long credit waits on the leader. It bounds the time in which a frozen consumer can be sent a message."""

_AHEAD_CREDIT_US: Final = 250_000

FLOW_SECONDS: Final = 60.0
"""A flow ends after this long at most, which bounds the delay if a watch is lost."""

_CONNECT_SECONDS: Final = 20.0

_WATCH_US: Final = 2 * int(FLOW_SECONDS) * SECOND_US

STAY_US: Final = 2 * SECOND_US
"""How long credit keeps returning to one group by rule 3."""

_BULK_MESSAGES: Final = 32
"""A delivery of this many messages suggests that more will follow, and in batches."""
_BULK_US: Final = 250_000

_URGENT_MESSAGES: Final = 256
"""Handling fewer messages takes less time than the additional request would cost."""

_POLL_AFTER_US: Final = 100_000
"""After a handler this slow, a fair queue's unwatched groups are polled before one with a backlog."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ConsumerDemand(Generic[AnyMessage]):
    """The consumer, as its flow sees it. Its counts ignore the receives in flight."""

    room: Callable[[], int]
    """The most messages that may arrive."""
    wanted: Callable[[], int]
    """How many messages to request now; at most `room`."""
    wanted_bytes: Callable[[], int]
    is_idle: Callable[[], bool]
    """Whether the application waits for a message."""
    accept: Callable[[list[AnyMessage], int], None]
    """Takes messages, and the microseconds that their receive took; 0 if it had to wait for them.

    Their handler comes first: the flow does nothing more until the consumer calls `review` and `wake`.
    """
    is_ahead: Callable[[], bool] = lambda: False
    """Whether what is wanted will soon be out of date, so that credit must not wait for long."""
    is_watching: Callable[[], bool] = lambda: False
    """Whether to keep the watches while nothing is wanted."""
    report: Callable[[bool], None] = lambda _: None
    """Is told whether any group is ready, after each notification and receive, except during a take."""


@dataclass(slots=True)
class PreferredGroup:
    """The group that gets credit first, and since when."""

    group: GroupId
    since: int


Fetch = Callable[[GroupId, int, int, ReceiveCredit | None], Awaitable[list[AnyMessage] | None]]
"""Receives up to so many messages and bytes from a group. None means that the flow must end."""


class _GroupState:
    """The flow's state in one group."""

    __slots__ = ("asked", "credit", "has_backlog", "has_merged_backlog", "is_notified", "is_ready", "offer", "session")

    def __init__(self, session: GroupSession) -> None:
        self.session = session
        self.asked = 0
        """The messages that the receive in flight asks for; 0 if there is none."""
        self.credit: ReceiveCredit | None = None
        self.is_ready = False
        """Whether the group is thought to have messages."""
        self.has_backlog = False
        """Whether the last take found all that it requested."""
        self.has_merged_backlog = False
        self.is_notified = False
        """Whether a notification is neither used nor passed on."""
        self.offer: Callable[[], None] | None = None
        """Set while it waits for its session to allow more credit."""


_is_ready: Final = attrgetter("is_ready")
_has_merged_backlog: Final = attrgetter("has_merged_backlog")


class ReceiveFlow(Generic[AnyMessage]):
    """Keeps one consumer supplied while nothing fails. With `one_group`, credit is not divided."""

    def __init__(
        self,
        router: Router,
        sessions: Sessions,
        info: QueueInfo,
        subscription: str,
        *,
        groups: list[GroupId],
        home: PreferredGroup,
        turns: Callable[[], FairGroupOrder | None],
        fetch: Fetch[AnyMessage],
        demand: ConsumerDemand[AnyMessage],
        one_group: bool,
        placement: int,
        partitions: tuple[PartitionNumber, ...],
    ) -> None:
        self._loop = asyncio.get_running_loop()
        self._now = router.outside.clock.monotonic
        self._entropy = router.outside.entropy
        self._subscription = (info.id, subscription)
        self._home = home
        self._turns = turns
        """Returns None unless the queue is fair and has several groups."""
        self._fetch = fetch
        self._demand = demand
        self._one_group = one_group
        self._groups = {group: _GroupState(sessions.of(group)) for group in groups}
        """The state in each group, in the order of their next takes."""
        self._watches = ReadinessWatches(
            router,
            info,
            subscription,
            on_ready=self._notified,
            on_end=self._watch_ended,
            placement=placement,  # The version of the assignment of partitions to groups.
            partitions=partitions,
        )
        self._asked = 0
        self._is_taking = False
        self._is_planning = False
        self.has_urgent_take = False
        """Whether a take of rule 7 waits for the event loop."""
        self._is_running = False
        self.has_received = False
        """Whether a message has arrived since the last review."""
        self._busy_since: int | None = None
        self._is_slow = True
        """Whether the consumer was last busy for longer than the grace period."""
        self._grace: asyncio.TimerHandle | None = None
        self._bulk_until = 0
        self._jitter = 1 - self._entropy.below(250) / 1000
        """Shortens the timers, so that workers that started together do not renew together."""
        self._tasks: dict[asyncio.Task[None], None] = {}
        self._ended = asyncio.Event()
        self._error: Exception | None = None
        self.problem: WireError | None = None
        """The retriable error of a watch, if that ended the flow."""

    # --- Running and ending ------------------------------------------------------------------

    async def run(self, seconds: float | None) -> None:
        """Run until `end`, a failure, or for `seconds`. If cancelled, late messages are requeued.

        Raises: RaftqError.
        """
        timers = [] if seconds is None else [self._loop.call_later(seconds, self.end)]
        try:
            try:
                await self._watches.connect(list(self._groups), seconds or _CONNECT_SECONDS)
            except RaftqError as error:
                self._watch_failed(error)
            if not self._ended.is_set():
                self._is_running = True
                timers.append(self._loop.call_later(FLOW_SECONDS * self._jitter, self.end))
                self.wake()
            await self._ended.wait()
            await self.wait_for_receives(None)
        finally:
            self.end()
            for timer in timers:
                timer.cancel()
            for task in self._tasks:
                task.cancel()
            for state in self._groups.values():
                self._free_credit(state)
        if self._error is not None:
            raise self._error

    def end(self) -> None:
        """Request nothing more, revoke the credit and cancel the watches."""
        self._is_running = False
        self._ended.set()
        if self._grace is not None:
            self._grace.cancel()
        self._revoke()
        self._watches.cancel()
        self._pass_on(keep=None)
        for state in self._groups.values():
            self._dequeue(state)

    async def wait_for_receives(self, seconds: float | None) -> None:
        """After `end`: wait until the receives in flight have ended."""
        if self._asked:
            with suppress(TimeoutError):
                async with asyncio.timeout(seconds):
                    await shielded(asyncio.gather(*self._tasks, return_exceptions=True))

    # --- Events ------------------------------------------------------------------------------

    def wake(self) -> None:
        """Plan receives, because the consumer may want more. What it wants is read in the next loop iteration."""
        if not self._is_running or self._is_planning or self._is_taking:
            return
        wanted = self._demand.wanted()
        if wanted or (self._demand.is_watching() and self._unwatched()):
            self._is_planning = True
            self.has_urgent_take = wanted >= _URGENT_MESSAGES and any(map(_has_merged_backlog, self._groups.values()))
            self._start(self._plan())

    def assume_ready(self) -> None:
        """Before `run`: take from every group, without waiting for a notification."""
        for state in self._groups.values():
            state.is_ready = True

    def _unwatched(self) -> list[_GroupState]:
        standing = self._watches.standing  # The groups that have a watch.
        return [it for group, it in self._groups.items() if not (it.is_ready or group in standing)]

    def _report(self) -> None:
        if self._is_running and not self._is_taking:
            self._demand.report(any(map(_is_ready, self._groups.values())))

    def review(self) -> None:
        """Withdraw the requests that the consumer should no longer have, because it may want less."""
        if not self._is_running:
            return
        demand, now = self._demand, self._now()
        has_received, self.has_received, is_idle = self.has_received, False, demand.is_idle()
        wanted = demand.wanted() if is_idle or self._asked or not has_received else 0
        if self._asked and (self._asked > demand.room() or 0 < 2 * wanted < self._asked):
            self._revoke()
        if wanted and is_idle:
            if self._busy_since is not None:
                if now - self._busy_since > _POLL_AFTER_US and self._turns():
                    for group, state in self._groups.items():
                        state.is_ready |= group not in self._watches.standing
                self._is_slow, self._busy_since = now - self._busy_since > GRACE_US, None
        else:
            self._busy_since = now if self._busy_since is None else self._busy_since
            watches = has_received or not (wanted or demand.is_watching())
            self._withdraw(now - self._busy_since, watches=watches)
        is_served = has_received and self._busy_since is not None
        self._pass_on(keep=self._next_ready() if wanted and not is_served else None)

    def _withdraw(self, busy_us: int, *, watches: bool) -> None:
        """Withdraw a busy consumer's credit, and perhaps its watches, now or after the grace period (rule 2).

        A slow handler may block the event loop, so there may be no later chance.
        """
        if self._is_slow or busy_us >= GRACE_US:
            self._revoke()
            if watches:
                self._watches.cancel()
        elif self._grace is None and (self._asked or self._watches.standing):
            self._grace = self._loop.call_later((GRACE_US - busy_us) / SECOND_US, self._grace_ended)

    def _grace_ended(self) -> None:
        self._grace = None
        self.review()

    def _revoke(self) -> None:
        for state in self._groups.values():
            if state.credit is not None:
                state.credit.revoke()

    def _pass_on(self, *, keep: _GroupState | None) -> None:
        for group, state in self._groups.items():
            if state.is_notified and state is not keep:
                state.is_notified = False
                self._watches.pass_on(group)

    def _notified(self, group: GroupId) -> None:
        if not self._is_running:
            self._watches.pass_on(group)
            return
        state = self._groups[group]
        state.is_ready = state.is_notified = True
        self._dequeue(state)
        self._report()
        self.review()
        self.wake()

    def _watch_ended(self, group: GroupId, error: WireError | None) -> None:
        if error is None:
            self._groups[group].is_ready = True  # The node ended it early; a take finds out why.
            self._report()
            self.wake()
        else:
            self._watch_failed(error)

    def _watch_failed(self, error: WireError) -> None:
        if isinstance(error, RaftqError) and not error.retriable:
            self._error = self._error or error
        self.problem = error
        self.end()

    # --- Requesting --------------------------------------------------------------------------

    async def _plan(self) -> None:
        """Start the receives that are due. The first runs in this task, which saves an iteration."""
        self._is_planning = self.has_urgent_take = False
        self.review()
        if not self._is_running or self._is_taking:
            return
        wanted = self._demand.wanted()
        try:
            for state in self._unwatched() if wanted or self._demand.is_watching() else ():
                group, session = state.session.group, state.session.id
                self._watches.send(group, _WATCH_US, session=session, messages=wanted or 1)
        except RaftqError as error:
            self._watch_failed(error)
            return
        if not wanted:
            return
        if turns := self._turns():
            turns.update()
        ready = self._next_ready()
        states = self._take(ready, wanted) if ready else self._give_credit(wanted)
        for state in states[1:]:
            self._start(self._receive(state, wanted))
        if states:
            await self._receive(states[0], wanted)

    def _next_ready(self) -> _GroupState | None:
        if turns := self._turns():
            ready = [group for group, state in self._groups.items() if state.is_ready]
            return self._groups[min(ready, key=turns.rank)] if ready else None
        for state in self._groups.values():
            if state.is_ready:
                return state
        return None

    def _take(self, state: _GroupState, wanted: int) -> list[_GroupState]:
        """Take from the group, or revoke the credit that is in the way."""
        if state.credit is not None:
            state.credit.revoke()
            return []
        if self._asked and (self._asked >= wanted or state.has_backlog or self._one_group):
            self._revoke()
            return []
        self._is_taking = True
        is_shared = self._turns() and not self._one_group
        sharing = sum([each.is_ready for each in self._groups.values()]) if is_shared else 1
        state.is_ready = state.is_notified = False
        self._groups[state.session.group] = self._groups.pop(state.session.group)
        self._ask(state, -((self._asked - wanted) // sharing))
        return [state]

    def _give_credit(self, wanted: int) -> list[_GroupState]:
        if self._asked >= wanted or self._now() < self._bulk_until or not self._demand.is_idle():
            return []
        states = list(self._groups.values())
        first = states.index(self._groups.get(self._home.group, states[0]))
        states = (states[first:] + states[:first])[: 1 if self._one_group else wanted]
        share, extra = divmod(wanted, len(states))
        given = []
        for position, state in enumerate(states):
            messages = min(share + (position < extra), wanted - self._asked)
            if state.asked or state.offer or not messages:
                continue
            if self._add_credit(state):
                self._ask(state, messages)
                given.append(state)
        return given

    def _add_credit(self, state: _GroupState) -> bool:
        wait_us = int((_AHEAD_CREDIT_US if self._demand.is_ahead() else CREDIT_US) * self._jitter)
        state.credit = state.session.credits.add(self._subscription, wait_us)
        if state.credit is None:
            self._enqueue(state)
        return state.credit is not None

    def _enqueue(self, state: _GroupState) -> None:
        def offer() -> None:
            state.offer = None
            self.wake()

        state.offer = offer
        state.session.credits.enqueue(self._subscription, offer)

    def _dequeue(self, state: _GroupState) -> None:
        if state.offer is not None:
            state.session.credits.dequeue(self._subscription, state.offer)
            state.offer = None

    def _ask(self, state: _GroupState, messages: int) -> None:
        state.asked = messages
        self._asked += messages

    def _free_credit(self, state: _GroupState) -> None:
        self._asked -= state.asked
        credit, state.credit, state.asked = state.credit, None, 0
        if credit is not None:
            state.session.credits.remove(credit)
            if credit.is_displaced and self._is_running:  # Revoked in favor of busier consumers.
                self._enqueue(state)

    def _start(self, work: Coroutine[Any, Any, None]) -> None:
        task = self._loop.create_task(work)
        self._tasks[task] = None
        task.add_done_callback(self._tasks.pop)

    # --- Receiving ---------------------------------------------------------------------------

    async def _receive(self, state: _GroupState, wanted: int) -> None:
        try:
            await self._receive_and_accept(state, wanted)
        except Exception as error:  # `run` raises it.
            self._error = self._error or error
            self.end()

    async def _receive_and_accept(self, state: _GroupState, wanted: int) -> None:
        asked, credit, begun = state.asked, state.credit, self._now()
        max_bytes = max(self._demand.wanted_bytes() * asked // wanted, 1)
        try:
            messages = await self._fetch(state.session.group, asked, max_bytes, credit)
        finally:
            self._free_credit(state)
            self._is_taking &= credit is not None
        if messages is None:
            self.end()
            return
        if credit is None:
            state.has_backlog = len(messages) >= min(asked, _BULK_MESSAGES) or (
                2 * sum([len(message.body) for message in messages]) > max_bytes
            )
            state.has_merged_backlog = state.has_backlog and messages[0].source.is_merged
            state.is_ready |= state.has_backlog
        if messages:
            if len(messages) >= _BULK_MESSAGES and len(self._groups) > 1:
                self._bulk_until = self._now() + _BULK_US
            self._choose_home(state.session.group)
            self.has_received = True
            self._demand.accept(messages, 0 if credit else self._now() - begun)
            if turns := self._turns():
                turns.update()
        self._report()
        if not messages:
            self.review()
            self.wake()

    def _choose_home(self, group: GroupId) -> None:
        home, now = self._home, self._now()
        if group != home.group:
            home.group, home.since = group, now
        elif len(self._groups) > 1 and now - home.since >= STAY_US:
            home.group, home.since = list(self._groups)[self._entropy.below(len(self._groups))], now
