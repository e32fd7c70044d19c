"""Sends the changes of one connection so that none can arrive after the client has given it up.

Rules:

1. An attempt without a response fails only once its time has passed. It could otherwise arrive behind its retry.
2. The connection's age is counted from when the node's last word on it was received, so it is never too high.
3. A change that was too late is sent again, with more time. A slow link would otherwise never pass one.
4. Its time allows for the client's own upload. If it queued behind that twice, it could miss the call's timeout.
"""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any, Final

from raftq.base.limits import MAX_ANSWER_BYTES, SECOND
from raftq.base.wire import arrival_deadline, cbor
from raftq.base.wire.frames import Frame
from raftq.client.transport.adaptive_timeouts import FACTOR, AdaptiveTimeouts
from raftq.errors import ConnectionFailed, Timeout

_TRAVEL_SECONDS_MIN: Final = 0.5
"""A client gives up a silent node no sooner, so rule 1 does not prolong a failover."""
_TRUSTED_SECONDS: Final = 600.0
"""How long the two clocks are taken to run at the same rate."""


class TimelyChanges:
    """Make it when the WELCOME has arrived."""

    def __init__(self, timeouts: AdaptiveTimeouts) -> None:
        self._loop = asyncio.get_running_loop()
        self._timeouts = timeouts
        self._age = 0
        """The connection's age in microseconds, as the node last gave it."""
        self._heard_at = self._loop.time()

    async def run(
        self,
        request: dict[str, Any],
        seconds: float,
        send: Callable[[bytes, float], Awaitable[Frame]],
        *,
        queued_seconds: float,
    ) -> dict[str, Any]:
        """Return the reply to a change. `send` takes an encoded request and its timeout, and its errors are raised."""
        ends_at = self._loop.time() + seconds
        travel = self._timeouts.for_network(self._loop.time(), _TRAVEL_SECONDS_MIN)
        travel = min(travel, seconds / 2)  # The wait of rule 1 must leave time for a retry.
        travel += FACTOR * queued_seconds  # Rule 4.
        while True:
            sent_at = self._loop.time()
            due_at = min(sent_at + travel, ends_at)
            try:
                frame = await send(arrival_deadline.with_time(request, self._age_at(due_at)), max(ends_at - sent_at, 0))
            except (ConnectionFailed, Timeout) as error:
                if error.outcome == "unknown":
                    await asyncio.sleep(max(due_at - self._loop.time(), 0))  # Rule 1.
                raise
            reply = cbor.decode(frame.body, max_bytes=MAX_ANSWER_BYTES)
            if arrival_deadline.ARRIVED_AT not in reply:
                return reply
            self._age = reply[arrival_deadline.ARRIVED_AT]
            self._heard_at = self._loop.time()
            travel = max(travel, FACTOR * (self._heard_at - sent_at))  # Rule 3.
            if self._heard_at >= ends_at:
                raise Timeout("the request did not reach the node in time", outcome="not_applied")

    def _age_at(self, time: float) -> int:
        """Return the connection's age at that time. If it is in doubt, return 0, which makes the node give it."""
        if self._loop.time() - self._heard_at > _TRUSTED_SECONDS:
            return 0
        return self._age + int((time - self._heard_at) * SECOND)
