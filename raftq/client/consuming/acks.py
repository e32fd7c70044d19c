"""Buffers a consumer's acks briefly and sends them as ranges.

Rules:

1. A buffered ack is retried until its outcome is known or the consumer has failed.
2. Each Raft group has its own buffer, so that an unreachable group delays no other.
3. Cancelling a waiter does not cancel the request. An interrupted request would be sent again, and
   its acks reported as stale.
4. While no caller waits, the leader may defer a request to its next log entry. Later acks are sent without
   waiting for that, because an ack that has left the process survives its crash.
"""

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Final

from raftq.base.ids import GroupId
from raftq.base.task_groups import cancel_all, finish_all, shielded
from raftq.base.wire.requests import ACK
from raftq.client.consuming.confirmations import SettleAttempt, is_known_lost, receipts_in, warn_of_losses
from raftq.client.consuming.reconnect import Reconnector
from raftq.client.consuming.settle import (
    RangesByTarget,
    Settling,
    by_target,
    error_about,
    ranges_of,
    settle_error,
    stale_error,
)
from raftq.client.losses import SETTLING
from raftq.client.message import BaseMessage, DeliveryReceipt
from raftq.client.ports import SECOND_US
from raftq.errors import RaftqError, StaleReceipt

PAUSE_SECONDS: Final = 0.005
"""How long acks accumulate before they are sent."""

BUFFERED_MAX: Final = 10_000
"""With this many acks buffered for a group, `ack` waits until they are sent."""

REQUESTS_MAX: Final = 8
"""Requests in flight to one group. The last one asks the leader to commit them all at once."""

STALE_KEPT_MAX: Final = 10_000


class _StaleAcks:
    """The latest acks that came after their deliveries had ended, until a flush reports them."""

    def __init__(self) -> None:
        self.receipts: deque[DeliveryReceipt] = deque(maxlen=STALE_KEPT_MAX)
        self.is_in_doubt = False
        """Whether one may be stale only because an earlier attempt was applied."""

    def take_errors(self) -> list[RaftqError]:
        if not self.receipts:
            return []
        error = stale_error(list(self.receipts))
        if self.is_in_doubt:
            error.outcome = "unknown"
        self.receipts.clear()
        self.is_in_doubt = False
        return [error]


class AckBuffer:
    """One consumer's buffered acks. `failed` is called with an error that stops them being sent."""

    def __init__(self, settling: Settling, failed: Callable[[RaftqError], None], reconnect: Reconnector) -> None:
        self._reconnect = reconnect
        self._settling = settling
        self._failed = failed
        self._by_group: dict[GroupId, GroupAckBuffer] = {}
        self._stale = _StaleAcks()

    def note(self, message: BaseMessage) -> "GroupAckBuffer | None":
        """Buffer an ack. If its group's buffer is full, return it for the caller to `settle`."""
        source = message.source
        if (state := source.state) is not None:
            state.stages[message.offset - state.start] |= SETTLING
        group = source.target.group
        acks = self._by_group.get(group)
        if acks is None:
            acks = self._by_group[group] = GroupAckBuffer(self._settling, self._failed, self._stale, self._reconnect)
        acks.buffered.append(message)
        if acks.timer is None:
            acks.send_soon()
        return acks if len(acks.buffered) >= BUFFERED_MAX else None

    async def settle(self) -> None:
        """Send the buffered acks, and wait until all are committed.

        Raises: RaftqError, after every group has been tried. Its `failed` lists the unconfirmed acks.
        """
        errors: list[RaftqError] = []

        async def settle_one(acks: GroupAckBuffer) -> None:
            try:
                await acks.settle()
            except RaftqError as error:
                errors.append(error)

        await finish_all(map(settle_one, self._by_group.values()))
        if errors:
            whole = error_about(settle_error(errors), [each.receipt for each in self.unconfirmed()])
            whole.outcome = "unknown"  # They stay buffered, and the next request may apply them.
            raise whole

    async def flush(self) -> None:
        """As `settle`, but through an outage if the consumer reconnects. It reports stale acks too."""
        errors: list[RaftqError] = []
        try:
            await self._reconnect.run(self.settle)
        except RaftqError as error:
            errors.append(error)
        errors += self._stale.take_errors()
        if errors:
            raise settle_error(errors)

    def unconfirmed(self) -> list[BaseMessage]:
        """Return the messages whose acks are buffered or in flight."""
        return [message for acks in self._by_group.values() for message in acks.unconfirmed()]

    async def settle_group(self, group: GroupId) -> None:
        """As `settle`, for one group."""
        if group in self._by_group:
            await self._by_group[group].settle()

    def send_now(self) -> None:
        """Send the buffered acks without the usual pause: no more are expected soon."""
        for acks in self._by_group.values():
            acks.send_now()

    async def close(self) -> None:
        """Cancel the timers and the requests in flight."""
        for acks in self._by_group.values():
            await acks.close()


class GroupAckBuffer:
    """The buffered acks for one group."""

    def __init__(
        self, settling: Settling, failed: Callable[[RaftqError], None], stale: _StaleAcks, reconnect: Reconnector
    ) -> None:
        self._reconnect = reconnect
        self.buffered: list[BaseMessage] = []
        self._settling = settling
        self._failed = failed
        self._stale = stale
        self.timer: asyncio.TimerHandle | None = None
        self._requests: list[asyncio.Task[None]] = []
        """The requests in flight, oldest first."""
        self._sent: dict[asyncio.Task[None], list[BaseMessage]] = {}
        self._in_doubt: set[DeliveryReceipt] = set()
        """The unconfirmed acks that a failed request may have applied."""
        self._is_starting = False
        """Whether the newest request has yet to take the buffer."""
        self._is_due = False
        """Whether the buffer need not wait for its timer."""
        self._waiters = 0
        self._now = settling.clock.monotonic
        self._paused_until = 0

    def unconfirmed(self) -> list[BaseMessage]:
        return [message for acks in (*self._sent.values(), self.buffered) for message in acks]

    def send_soon(self) -> None:
        """Send the buffered acks after `PAUSE_SECONDS`."""
        self.timer = asyncio.get_running_loop().call_later(PAUSE_SECONDS, self._start)

    def send_now(self) -> None:
        """Skip the pause. If a request began less than a pause ago, wait only until it has ended."""
        if self.buffered:
            self._is_due = True
            if not self._requests or self._now() >= self._paused_until:
                self._start()

    async def settle(self) -> None:
        """Wait until the acks so far are committed. Raises: RaftqError."""
        if self._is_starting and self._requests[-1].cancelled():
            # The end of `asyncio.run` has cancelled the request before its first step, so it could not
            # clean up. Waiting for it would lose the buffered acks.
            self._requests.pop()
            self._is_starting = False
        self._waiters += 1
        try:
            if self._requests:
                self._settling.hurry()
            while len(self._requests) >= REQUESTS_MAX:
                await shielded(self._requests[0])
            self._start()
            for request in self._requests.copy():
                await shielded(request)
        finally:
            self._waiters -= 1

    def _start(self) -> None:
        self._stop_timer()
        if self.buffered and not self._is_starting and len(self._requests) < REQUESTS_MAX:
            self._is_starting = True
            self._paused_until = self._now() + int(PAUSE_SECONDS * SECOND_US)
            self._requests.append(asyncio.get_running_loop().create_task(self._send()))

    def _stop_timer(self) -> None:
        if self.timer is not None:
            self.timer.cancel()
            self.timer = None

    async def _send(self) -> None:
        self._stop_timer()
        acks, self.buffered = self.buffered, []
        self._is_starting = self._is_due = False
        own = self._requests[-1]
        self._sent[own] = acks
        try:
            await self._reconnect.run(partial(self._attempt, acks))
        except BaseException as error:
            # Their outcome is unknown, so the next request includes them again.
            self.buffered = acks + self.buffered
            if isinstance(error, RaftqError):
                self._failed(error)
                own.add_done_callback(asyncio.Task.exception)  # There may be no waiter.
            raise
        finally:
            self._requests.remove(own)
            del self._sent[own]
        if self.timer is None or self._is_due:
            self._start()

    async def _attempt(self, acks: list[BaseMessage]) -> None:
        """Send the acks. After an error the list has only the unconfirmed ones, since others would be stale."""
        ranges = ranges_of(acks)
        try:
            with SettleAttempt(ranges):
                await self._request(by_target(ranges))
        except StaleReceipt as error:
            stale = receipts_in(error)
            self._stale.receipts += stale
            self._stale.is_in_doubt |= not self._in_doubt.isdisjoint(stale)
            refused = set(stale) - self._in_doubt
            late = [each for each in acks if each.receipt in refused and is_known_lost(each)]
            warn_of_losses(late, "the ack came after the delivery had ended")
        except RaftqError as error:
            failed = set(receipts_in(error))
            acks[:] = [message for message in acks if message.receipt in failed]
            if error.outcome == "unknown":
                self._in_doubt |= failed
            raise
        if self._in_doubt:
            self._in_doubt -= {message.receipt for message in acks}

    def _request(self, runs: RangesByTarget) -> Awaitable[None]:
        if self._waiters or len(self._requests) >= REQUESTS_MAX:
            return self._settling.settle(runs, ACK, is_patient=True)
        return self._settling.ack_lazily(runs)

    async def close(self) -> None:
        self._stop_timer()
        await cancel_all(self._requests)
        self._requests.clear()
        self._is_starting = False
