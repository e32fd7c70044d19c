"""Keeps the flows that a worker has received in flight, or requeues them for other workers.

A flow's message stays in flight while its jobs run, so that its next step begins at once. This module extends the
visibility timeouts, and limits how many flows a worker has. The client's own consumer is not used: it keeps at most
10,000 messages in flight, and further flows would wait for those.

A flow that a worker leaves to others stays in its queue for a while.

Rules:

1. A flow passes several workers in quick succession, or each wrong one would cost a whole pause.
2. A worker spreads out the returns of the flows that it leaves. Requeued messages are delivered first, so
   thousands of flows whose workers are absent would otherwise keep every new flow from starting.
3. A flow's first few deliveries wait only briefly for that. Its own workers are probably there, and the
   spreading would limit how many flows per second they get.
"""

import asyncio
import math
from collections.abc import Coroutine, Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import Any, Final, TypeVar

from raftq.base.backoff import Backoff
from raftq.base.env import ambient
from raftq.base.limits import MIB
from raftq.base.task_groups import cancel_all, shielded, start_task
from raftq.client.internal.control_requests import BaseClient
from raftq.client.internal.message_copies import BaseMessage
from raftq.errors import RaftqError, StaleReceipt
from raftq.jobs.calls.flows.members import FlowMember

Result = TypeVar("Result")

_BUSY_MAX: Final = 128
"""More flows that are not just waiting for their jobs would only hold up the worker's jobs, which share its client."""
_CAPACITY_WAIT_SECONDS: Final = 1.0
"""Flows that are busy for longer wait for something, such as a full queue, and must not keep others out."""

_IN_FLIGHT_MAX: Final = 50_000
_IN_FLIGHT_BYTES_MAX: Final = 128 * MIB
"""Beyond these, a flow waits in its queue and not in the worker's memory."""

_EXTENSIONS_PER_TIMEOUT: Final = 3
_EXTENDED_TOGETHER: Final = 5_000

_PAUSE_SECONDS: Final = Backoff(first=0.1, limit=120.0)
_DELIVERIES_PER_ROUND: Final = 8
_RETURNS_PER_SECOND: Final = 50
_SPREAD_SECONDS_MAX: Final = Backoff(first=0.5, limit=math.inf, factor=8)


class WorkerFull(Exception):
    """The flow must wait in its queue, because the worker has too many."""


class FlowLease:
    """One delivery of a flow's message, and the asyncio task that runs the flow."""

    def __init__(self, leases: "FlowLeases", message: BaseMessage, confirmed_at: float) -> None:
        self.message = message
        self.is_first_delivery = message.delivery_count <= 1
        self.confirmed_at = confirmed_at
        self.awaited: FlowMember | None = None
        self.unrecorded: FlowMember | None = None
        """The acknowledged member for whose outcome the flow waits."""
        self.full_queues: Sequence[str] = ()
        """The queues in which the flow waits for space."""
        self.task: asyncio.Task[None] | None = None
        self._leases = leases

    async def confirm(self, *, is_in_doubt: bool = False) -> None:
        """Check that the delivery is still valid. Only doubt or a possible process pause costs a request.

        Raises: StaleReceipt, or another RaftqError.
        """
        await self._leases.confirm(self, is_in_doubt=is_in_doubt)

    @contextmanager
    def idle(
        self,
        awaited: FlowMember | None = None,
        *,
        unrecorded: FlowMember | None = None,
        full_queues: Sequence[str] = (),
    ) -> Iterator[None]:
        """Count the flow as idle, so that others can be received. Raises: WorkerFull."""
        self._leases.begin_wait()
        self.awaited = awaited
        self.unrecorded = unrecorded
        self.full_queues = full_queues
        try:
            yield
        finally:
            self.awaited = None
            self.unrecorded = None
            self.full_queues = ()
            self._leases.end_wait()

    async def to_the_end(self, work: Coroutine[Any, Any, Result]) -> Result:
        """Run `work` shielded from cancellation, so that a stopping worker lets it finish."""
        return await self._leases.to_the_end(work)


class FlowLeases:
    """The flows that one worker has in flight. Each extension lasts for `seconds`."""

    def __init__(self, client: BaseClient[Any]) -> None:
        self.seconds = 30.0
        self._client = client
        self._loop = asyncio.get_running_loop()
        self._in_flight: dict[FlowLease, None] = {}
        self._bytes = 0
        self._idle = 0
        self._has_capacity = asyncio.Event()
        self._has_any = asyncio.Event()
        self._unfinished: dict[asyncio.Future[Any], None] = {}

    @property
    def busy(self) -> int:
        return len(self._in_flight) - self._idle

    def awaited(self) -> list[FlowMember]:
        return [lease.awaited for lease in self._in_flight if lease.awaited is not None]

    def unrecorded(self) -> list[FlowMember]:
        return [lease.unrecorded for lease in self._in_flight if lease.unrecorded is not None]

    def full_queues(self) -> list[str]:
        return sorted({queue for lease in self._in_flight for queue in lease.full_queues})

    async def wait_for_capacity(self) -> int:
        """Wait until the worker can take more flows, and return how many."""
        with suppress(TimeoutError):
            async with asyncio.timeout(_CAPACITY_WAIT_SECONDS):
                while self.busy > _BUSY_MAX // 2:
                    self._has_capacity.clear()
                    await self._has_capacity.wait()
        return max(_BUSY_MAX - self.busy, _BUSY_MAX // 2)

    def add(self, message: BaseMessage, *, asked_at: float) -> FlowLease:
        lease = FlowLease(self, message, asked_at)
        self._in_flight[lease] = None
        self._bytes += len(message.body)
        self._has_any.set()
        return lease

    def remove(self, lease: FlowLease) -> None:
        del self._in_flight[lease]
        self._bytes -= len(lease.message.body)
        self._has_capacity.set()

    def begin_wait(self) -> None:
        if len(self._in_flight) > _IN_FLIGHT_MAX or self._bytes > _IN_FLIGHT_BYTES_MAX:
            raise WorkerFull
        self._idle += 1
        self._has_capacity.set()

    def end_wait(self) -> None:
        self._idle -= 1

    async def to_the_end(self, work: Coroutine[Any, Any, Result]) -> Result:
        task = start_task(work)
        self._unfinished[task] = None
        task.add_done_callback(self._unfinished.pop)
        return await shielded(task)

    async def confirm(self, lease: FlowLease, *, is_in_doubt: bool) -> None:
        now = self._loop.time()
        if is_in_doubt or now - lease.confirmed_at > self.seconds / 2:
            await self._client.extend([lease.message], self.seconds)
            lease.confirmed_at = now

    async def keep_alive(self) -> None:
        """Extend every delivery until it is cancelled, and stop the work on those that have ended."""
        while True:
            self._has_any.clear()
            if not self._in_flight:
                await self._has_any.wait()
            await asyncio.sleep(self.seconds / _EXTENSIONS_PER_TIMEOUT)
            leases = list(self._in_flight)
            for start in range(0, len(leases), _EXTENDED_TOGETHER):
                await self._extend(leases[start : start + _EXTENDED_TOGETHER])

    async def _extend(self, leases: list[FlowLease]) -> None:
        asked_at = self._loop.time()
        lost = set()
        try:
            await self._client.extend([lease.message for lease in leases], self.seconds)
        except StaleReceipt as error:
            lost = set(error.failed)
        except RaftqError:
            return  # Whoever needs a delivery confirms it first.
        for lease in leases:
            if not lost or lease.message.receipt not in lost:
                lease.confirmed_at = asked_at
            elif lease.task is not None:
                lease.task.cancel()

    async def stop(self, seconds: float) -> list[BaseMessage]:
        """Stop every flow, and return their messages once the sends in progress are durably recorded."""
        leases = list(self._in_flight)
        await cancel_all(lease.task for lease in leases if lease.task is not None)
        if self._unfinished:
            await asyncio.wait(list(self._unfinished), timeout=seconds)
        await cancel_all(list(self._unfinished))
        return [lease.message for lease in leases]


class LeaveToOthers(Exception):
    """This worker cannot go on with the flow. The text becomes the flow's last error."""

    def __init__(self, problem: str, blocked_seconds: float | None = None) -> None:
        super().__init__(problem)
        self.blocked_seconds = blocked_seconds
        """For how long no worker could send the flow's calls, if its journal tells."""


class RequeueDelays:
    """The delays of the flows that one worker leaves to others."""

    def __init__(self) -> None:
        self._booked_until = -math.inf

    def next(self, deliveries: int, blocked_seconds: float | None) -> float:
        """Return the seconds of delay for a flow with this many deliveries."""
        now = ambient.monotonic_seconds()
        spread = max(self._booked_until - now, 0.0)
        spread_max = _SPREAD_SECONDS_MAX.pause(deliveries - 1)
        if spread <= spread_max:
            self._booked_until = now + spread + 1 / _RETURNS_PER_SECOND
        return max(_pause(deliveries, blocked_seconds), min(spread, spread_max))


def _pause(deliveries: int, blocked_seconds: float | None) -> float:
    """Return a flow's own pause, which backs off after each round of deliveries (rule 1)."""
    rounds, turn = divmod(deliveries, _DELIVERIES_PER_ROUND)
    if turn:
        return _PAUSE_SECONDS.first
    if blocked_seconds is None:
        seconds = _PAUSE_SECONDS.pause(2 * rounds)
    else:
        seconds = _PAUSE_SECONDS.after(blocked_seconds / 4)
    # In step with the workers' long polls, the flow would always reach the same ones.
    return seconds * ambient.uniform(0.5, 1.0)
