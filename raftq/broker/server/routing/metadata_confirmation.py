"""Confirms that a node's copy of the metadata is current, for permissions, listings and lookups.

The node gets the metadata version by a linearizable read, and waits until it has applied that version.
"""

import asyncio
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Final

from raftq.base.ids import METADATA_GROUP, Micros
from raftq.base.limits import SECOND
from raftq.base.wire import operations as ops
from raftq.base.wire.errors import WireError
from raftq.broker.server.context import NodeContext
from raftq.broker.server.routing.eager_tasks import EagerSignal
from raftq.broker.server.routing.node_calls import NodeCalls
from raftq.broker.server.routing.request import Request
from raftq.broker.server.routing.router import Router
from raftq.log.host.delays import AdaptiveTimer

CONFIRMED_US: Final = 1_700_000
_RENEW_US: Final = 400_000
_TIMEOUT_SECONDS: Final = 0.8

OnConfirmed = Callable[[bool], None]

LISTING_SECONDS: Final = 0.8
"""Most elections are over by then, and a client with a timeout of 1 s still gets its list."""

LOOKUP_SECONDS: Final = 0.25
"""The wait of a lookup that has found its queue. It is short because sends and receives wait for it."""

_STARTING_US: Final = 2 * SECOND
_RETRY_SECONDS: Final = 0.05


@dataclass(slots=True)
class _ConfirmationRound:
    """One read of the metadata version, and the callbacks that wait for its outcome."""

    began: int
    waiters: list[OnConfirmed]
    timer: AdaptiveTimer
    version: int | None = None


class MetadataConfirmation:
    """Runs one confirmation at a time; callers that arrive during one share the next."""

    def __init__(self, context: NodeContext, calls: NodeCalls) -> None:
        self._context = context
        self._calls = calls
        self._waiting: list[OnConfirmed] = []
        self._round: _ConfirmationRound | None = None
        self.confirmed_until = 0
        """Until when permissions may be checked against the copy; 0 before the first confirmation."""
        self.leader_version = 0
        """The version that the metadata leader reported last."""
        context.events.closing.listen(self._end_round)

    def confirm(self, done: OnConfirmed) -> None:
        """Call `done` later with whether the local copy has all that was committed before this call."""
        if not self._waiting:
            self._context.loop.call_soon(self._begin)
        self._waiting.append(done)

    async def confirmed(self) -> bool:
        outcome: asyncio.Queue[bool] = asyncio.Queue()
        self.confirm(outcome.put_nowait)
        return await outcome.get()

    def renew(self, now: int) -> None:
        if self._round is None and now > self.confirmed_until - CONFIRMED_US + _RENEW_US:
            self.confirm(lambda _: None)

    def _begin(self) -> None:
        if self._round is not None or not self._waiting or self._context.stopped:
            return
        delays, needed = self._context.host.delays, partial(self._calls.needed_by, METADATA_GROUP)
        timer = delays.call_after(_TIMEOUT_SECONDS, lambda: self._finish(False), needed)
        current = self._round = _ConfirmationRound(self._context.now(), self._waiting, timer)
        self._waiting = []

        def arrived(reply: ops.Version | WireError) -> None:
            # Waiters make proposals, so leave the group's Ready loop first.
            self._context.loop.call_soon(self._answered, current, reply)

        self._calls.send(ops.METADATA_VERSION(), arrived)

    def _answered(self, asked: _ConfirmationRound, reply: ops.Version | WireError) -> None:
        if isinstance(reply, WireError):
            if self._round is asked:
                self._finish(False)
            return
        self.leader_version = reply["version"]
        if self._round is asked:
            asked.version = reply["version"]
            self.metadata_changed()
        else:  # Too late, so let the next round wait longer.
            delays = self._context.host.delays
            delays.record(delays.commits, self._context.now() - asked.began)

    def metadata_changed(self) -> None:
        """End the round if its version is applied. Access control calls this once it has the new grants."""
        current, machine = self._round, self._context.metadata.machine
        if current and machine and current.version and machine.version >= current.version:
            self.confirmed_until = current.began + CONFIRMED_US
            self._finish(True)

    def _finish(self, is_confirmed: bool) -> None:
        assert self._round is not None
        waiters = self._round.waiters
        self._end_round()
        self._context.loop.call_soon(self._begin)
        for waiter in waiters:
            waiter(is_confirmed)

    def _end_round(self) -> None:
        if self._round is not None:
            self._round.timer.cancel()
            self._round = None


class MetadataFreshness:
    """Repeats confirmations for the reads of one node, within their time limits.

    A read waits through an election or a reconnection, so that it does not miss acknowledged changes. The time
    that the node has already been without a metadata leader counts, so that reads are prompt in a long outage.
    A client whose timeout is shorter than the wait ends it with CANCEL.
    """

    def __init__(self, context: NodeContext, router: Router, confirmation: MetadataConfirmation) -> None:
        self._context = context
        self._router = router
        self._confirmation = confirmation
        self._started_at: int | None = None
        self._leaderless_since: int | None = None
        context.events.tick.listen(self._tick)

    def _tick(self, now: Micros) -> None:
        if self._started_at is None:
            self._started_at = now
        if self._router.is_reachable(METADATA_GROUP):
            self._leaderless_since = None
        elif self._leaderless_since is None:
            self._leaderless_since = now

    @property
    def is_starting(self) -> bool:
        """Whether the node has just started, and has not confirmed the copy from its disk."""
        if self._confirmation.confirmed_until:
            return False
        return self._started_at is None or self._context.now() < self._started_at + _STARTING_US

    @property
    def is_behind(self) -> bool:
        """Whether the metadata leader can be reached, and has reported changes that this node lacks."""
        lacks_changes = self._router.metadata().version < self._confirmation.leader_version
        return lacks_changes and self._router.is_reachable(METADATA_GROUP)

    async def confirm(self, request: Request, seconds: float) -> bool:
        """Return within about `seconds` whether the copy has all that was committed before this call."""
        if self.is_starting:
            # It refuses after the wait, so a client with little time must be able to cancel before.
            seconds = LISTING_SECONDS
        context = self._context
        outcome = EagerSignal[bool](loop=context.loop)
        self._attempt(request, seconds, outcome)
        timer = context.host.delays.call_after(
            seconds, lambda: outcome.set(False), lambda: self._router.needed_by(METADATA_GROUP)
        )
        request.on_cancel = lambda: outcome.set(False)
        try:
            return await outcome
        finally:
            request.on_cancel = None
            timer.cancel()

    def _attempt(self, request: Request, seconds: float, outcome: EagerSignal[bool]) -> None:
        """Confirm until there is an outcome. A callback that named itself would keep the request in a cycle."""
        context = self._context

        def attempt_ended(is_confirmed: bool) -> None:
            since = self._leaderless_since
            is_outage = since is not None and context.now() - since > seconds * SECOND
            if is_confirmed or request.is_cancelled or (is_outage and not self.is_starting):
                outcome.set(is_confirmed)
            elif not outcome.done():
                context.loop.call_later(_RETRY_SECONDS, self._attempt, request, seconds, outcome)

        self._confirmation.confirm(attempt_ended)
