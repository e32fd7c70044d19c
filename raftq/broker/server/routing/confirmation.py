"""Confirms that a node's copy of the metadata is current, for permissions, listings and lookups.

The node gets the metadata version by a linearizable read, and waits until it has applied that version.
"""

import asyncio
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Final

from raftq.base.ids import METADATA_GROUP
from raftq.base.wire import operations as ops
from raftq.base.wire.errors import WireError
from raftq.broker.server.context import NodeContext
from raftq.broker.server.routing.calls import NodeCalls
from raftq.log.host.delays.monitor import AdaptiveTimer

CONFIRMED_US: Final = 1_700_000
_RENEW_US: Final = 400_000
_TIMEOUT_SECONDS: Final = 0.8

OnConfirmed = Callable[[bool], None]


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
