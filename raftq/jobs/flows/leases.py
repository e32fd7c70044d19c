"""Keeps a worker's flows in flight, and counts those that have work to do.

A flow stays with its worker while it waits, so that its next step begins at once. A consumer would
hold at most 10,000 of them, and the others would wait for those, however long they take.
"""

import asyncio
from collections.abc import Coroutine, Iterator
from contextlib import contextmanager, suppress
from typing import Any, Final, TypeVar

from raftq.calls.flows.members import Member
from raftq.client.client import BaseClient
from raftq.client.consuming.acks import receipts_in
from raftq.client.message import BaseMessage
from raftq.errors import RaftqError, StaleReceipt
from raftq.limits import MIB
from raftq.task_groups import cancel_all, start_task

Result = TypeVar("Result")

_BUSY_MAX: Final = 128
"""More flows at work would only hold up the worker's jobs, which share its client."""
_ROOM_SECONDS: Final = 1.0
"""Flows that are busy for longer wait for something, such as a full queue, and must not keep others out."""

_HELD_MAX: Final = 50_000
_HELD_BYTES_MAX: Final = 128 * MIB
"""Beyond these, a flow waits in its queue and not in the worker's memory."""
_PARKED_SECONDS: Final = 30.0

_EXTENSIONS_PER_TIMEOUT: Final = 3
_EXTENDED_TOGETHER: Final = 5_000


class Requeue(Exception):
    """The flow goes back to its queue for this many seconds. `reason` becomes its last error."""

    def __init__(self, seconds: float, reason: str = "") -> None:
        super().__init__(reason)
        self.seconds = seconds
        self.reason = reason


class Lease:
    """One delivery of a plan."""

    def __init__(self, leases: "Leases", message: BaseMessage, confirmed_at: float) -> None:
        self.message = message
        self.confirmed_at = confirmed_at
        self.awaited: Member | None = None
        self.task: asyncio.Task[None] | None = None
        self._leases = leases

    async def confirm(self, *, is_in_doubt: bool = False) -> None:
        """Make sure that the delivery still lasts. It asks only in doubt, or if the worker may have been paused.

        Raises: StaleReceipt, or another RaftqError.
        """
        await self._leases.confirm(self, is_in_doubt=is_in_doubt)

    @contextmanager
    def idle(self, awaited: Member | None = None) -> Iterator[None]:
        """Mark a wait, during which other flows take its place. Raises: Requeue if the worker is full."""
        self._leases.begin_wait()
        self.awaited = awaited
        try:
            yield
        finally:
            self.awaited = None
            self._leases.end_wait()

    async def to_the_end(self, work: Coroutine[Any, Any, Result]) -> Result:
        """Do work that a stopping worker finishes first."""
        return await self._leases.to_the_end(work)


class Leases:
    """The plans that one worker holds, each for `seconds` at a time."""

    def __init__(self, client: BaseClient[Any]) -> None:
        self.seconds = 30.0
        self._client = client
        self._loop = asyncio.get_running_loop()
        self._held: dict[Lease, None] = {}
        self._bytes = 0
        self._idle = 0
        self._has_room = asyncio.Event()
        self._has_any = asyncio.Event()
        self._unfinished: dict[asyncio.Future[Any], None] = {}

    @property
    def busy(self) -> int:
        return len(self._held) - self._idle

    def awaited(self) -> list[Member]:
        return [lease.awaited for lease in self._held if lease.awaited is not None]

    async def room(self) -> int:
        """Wait until the worker can take more flows, and return how many."""
        with suppress(TimeoutError):
            async with asyncio.timeout(_ROOM_SECONDS):
                while self.busy > _BUSY_MAX // 2:
                    self._has_room.clear()
                    await self._has_room.wait()
        return max(_BUSY_MAX - self.busy, _BUSY_MAX // 2)

    def add(self, message: BaseMessage, *, asked_at: float) -> Lease:
        lease = Lease(self, message, asked_at)
        self._held[lease] = None
        self._bytes += len(message.body)
        self._has_any.set()
        return lease

    def remove(self, lease: Lease) -> None:
        del self._held[lease]
        self._bytes -= len(lease.message.body)
        self._has_room.set()

    def begin_wait(self) -> None:
        if len(self._held) > _HELD_MAX or self._bytes > _HELD_BYTES_MAX:
            raise Requeue(_PARKED_SECONDS)
        self._idle += 1
        self._has_room.set()

    def end_wait(self) -> None:
        self._idle -= 1

    async def to_the_end(self, work: Coroutine[Any, Any, Result]) -> Result:
        task = start_task(work)
        self._unfinished[task] = None
        task.add_done_callback(self._unfinished.pop)
        return await asyncio.shield(task)

    async def confirm(self, lease: Lease, *, is_in_doubt: bool) -> None:
        now = self._loop.time()
        if is_in_doubt or now - lease.confirmed_at > self.seconds / 2:
            await self._client.extend([lease.message], self.seconds)
            lease.confirmed_at = now

    async def keep_alive(self) -> None:
        """Extend every delivery until it is cancelled, and stop the work on those that have ended."""
        while True:
            self._has_any.clear()
            if not self._held:
                await self._has_any.wait()
            await asyncio.sleep(self.seconds / _EXTENSIONS_PER_TIMEOUT)
            leases = list(self._held)
            for start in range(0, len(leases), _EXTENDED_TOGETHER):
                await self._extend(leases[start : start + _EXTENDED_TOGETHER])

    async def _extend(self, leases: list[Lease]) -> None:
        asked_at = self._loop.time()
        lost = set()
        try:
            await self._client.extend([lease.message for lease in leases], self.seconds)
        except StaleReceipt as error:
            lost = set(receipts_in(error))
        except RaftqError:
            return  # Whoever needs a delivery confirms it first.
        for lease in leases:
            if not lost or lease.message.receipt not in lost:
                lease.confirmed_at = asked_at
            elif lease.task is not None:
                lease.task.cancel()

    async def stop(self, seconds: float) -> list[BaseMessage]:
        """End every turn, and return the plans once the sends under way are in the journal."""
        leases = list(self._held)
        await cancel_all(lease.task for lease in leases if lease.task is not None)
        if self._unfinished:
            await asyncio.wait(list(self._unfinished), timeout=seconds)
        await cancel_all(list(self._unfinished))
        return [lease.message for lease in leases]
