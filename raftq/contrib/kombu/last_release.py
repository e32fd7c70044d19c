"""Temporary and exclusive queues at the feature level of 0.9.0, whose cluster deletes no queue by itself.

The next release deletes this module, apart from `_adopt`, which moves to `legacy.py` because leases are stored.

- A temporary queue has a *lease*: an expiry time in the log that `topology.py` shares. Its users postpone that time.
  A lease names no particular queue, so it counts only if the queue's label says that it was created as a temporary one.
- Every connection *sweeps*: it deletes the queues whose leases have run out.
- The owner of an exclusive queue holds a *lock*: it keeps a receive waiting on a second, empty queue.

Once the level has risen, any connection replaces the leases with `expires_after`.
"""

import asyncio
import time
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Final

from raftq import AsyncClient, QueueDescription
from raftq.base import levels
from raftq.base.env.clock import monotonic_seconds
from raftq.base.redaction import printable
from raftq.client.internal.control_requests import ControlRequests
from raftq.client.options import QueueOptions
from raftq.contrib.kombu.declarations import MIN_EXPIRY_SECONDS, UNCONSUMED_EXPIRY_SECONDS, QueueSettings
from raftq.contrib.kombu.lifetimes import Lifetimes
from raftq.contrib.kombu.logger import log
from raftq.contrib.kombu.mapping import is_generated
from raftq.contrib.kombu.topology import Topology
from raftq.errors import AccessDenied, QueueExists, QueueNotFound, RaftqError

EXPIRED_ROUNDS: Final = 8
"""In how many sweeps a lease must have run out, and be unchanged, before its queue is deleted.

A live owner changes it sooner. So neither a clock that is ahead nor the end of an outage costs an owner its queue.
"""
LEVEL_SECONDS: Final = 2.0
"""How long the old level is cached."""
_SPARE_SECONDS: Final = MIN_EXPIRY_SECONDS
"""A lease lasts this much longer than the expiry, so that most uses write nothing."""
_WAIT_SECONDS: Final = 20.0
_POLL_SECONDS: Final = 0.05
_RETRY_SECONDS: Final = 1.0


class LeasedLifetimes(Lifetimes):
    """`Lifetimes` on either side of the rise. `delete` deletes a queue with its bindings."""

    def __init__(
        self,
        client: AsyncClient,
        stored_name: Callable[[str], str],
        topology: Topology,
        delete: Callable[[str], Awaitable[object]],
    ) -> None:
        super().__init__(client, stored_name)
        self._topology = topology
        self._delete = delete
        self._is_old_until = 0.0
        self._adopting: asyncio.Task[None] | None = None
        """Starts when this connection learns of the rise."""
        self._locks: dict[str, asyncio.Task[None]] = {}
        self._suspected = Counter[tuple[str, float]]()
        """For a queue and its lease, the successive sweeps in which that had run out."""

    async def _has_risen(self) -> bool:
        if self._adopting is None and self._is_old_until <= monotonic_seconds():
            if await ControlRequests(self._client).applies(levels.QUEUE_EXPIRY):
                self._adopting = self._adopting or asyncio.create_task(self._adopt_all())
            self._is_old_until = monotonic_seconds() + LEVEL_SECONDS
        return self._adopting is not None

    # --- Leases ----------------------------------------------------------------------------------

    async def create(self, queue: str, options: QueueOptions, expiry: float | None) -> None:
        if not await self._has_risen() and expiry is not None:
            await self.set_expiry(queue, expiry)  # First, so that a crash cannot leave the queue without a lease.
            expiry = None
        await super().create(queue, options, expiry)

    async def expiry_of(self, queue: str, found: QueueDescription) -> float | None:
        has_risen = await self._has_risen()
        if expiry := await super().expiry_of(queue, found):
            return expiry
        if not QueueSettings.of(queue, found.config).may_expire:
            return None
        if has_risen:
            return await self._adopt(queue)
        return await self._leased_expiry(queue, found)

    async def _leased_expiry(self, queue: str, found: QueueDescription) -> float | None:
        """A lease has only its end, so this infers the expiry from that and from the queue's labels."""
        settings = QueueSettings.of(queue, found.config)
        if (until := (await self._topology.read()).leases.get(queue)) is None or not settings.may_expire:
            return None
        left = until - time.time() - _SPARE_SECONDS
        declared = 0.0
        if settings.lifetime == "expiring":
            declared = settings.expires or 0.0
        elif settings.lifetime == "auto-delete" and left > 2 * MIN_EXPIRY_SECONDS:  # Consuming shortens the lease.
            declared = settings.expires or UNCONSUMED_EXPIRY_SECONDS
        return max(round(left), declared, MIN_EXPIRY_SECONDS)

    async def set_expiry(self, queue: str, expiry: float | None) -> None:
        if await self._has_risen():
            await super().set_expiry(queue, expiry)
        else:
            await self._topology.write("lease", queue, expiry and time.time() + expiry + _SPARE_SECONDS)

    async def use(self, queue: str, expiry: float) -> None:
        if await self._has_risen():
            await super().use(queue, expiry)
            return
        until = (await self._topology.read()).leases.get(queue)
        if until is not None and until <= time.time() + expiry:
            # Nothing expires on a full disk, and waiting for space would keep consumers from freeing it.
            await self._topology.write_unless_full("lease", queue, time.time() + expiry + _SPARE_SECONDS)

    async def end_lease(self, queue: str) -> None:
        await self._topology.write("lease", queue, None)

    async def note_get(self, queue: str) -> None:
        """Count a single get as a use, which the cluster does by itself after the rise."""
        if not await self._has_risen():
            with suppress(AccessDenied):
                found = await self._client.describe_queue(self._stored_name(queue))
                if expiry := await self._leased_expiry(queue, found):
                    await self.use(queue, expiry)

    # --- The rise --------------------------------------------------------------------------------

    async def _adopt_all(self) -> None:
        with suppress(RaftqError):  # The next sweep tries again.
            for queue in list((await self._topology.read()).leases):
                with suppress(AccessDenied):
                    await self._adopt(queue)

    async def _adopt(self, queue: str) -> float | None:
        """Replace the queue's lease, if it has one, with `expires_after`. Return the queue's expiry."""
        try:
            found = await self._client.describe_queue(self._stored_name(queue))
        except QueueNotFound:
            await self._topology.write_unless_full("lease", queue, None)
            return None
        expiry = await super().expiry_of(queue, found)
        if expiry is None and not found.config.get("protected") and (expiry := await self._leased_expiry(queue, found)):
            await super().set_expiry(queue, expiry)
            with suppress(QueueNotFound, AccessDenied):
                await self._client.update_queue(self._lock_name(queue), expires_after=MIN_EXPIRY_SECONDS)
        await self._topology.write_unless_full("lease", queue, None)
        if expiry is None:  # Another connection may have adopted it meanwhile.
            expiry = await super().expiry_of(queue, await self._client.describe_queue(found.name))
        return expiry

    # --- Sweeps ----------------------------------------------------------------------------------

    async def sweep(self) -> None:
        if await self._has_risen():
            await self._adopt_all()
            return
        earlier, self._suspected = self._suspected, Counter()  # An error begins the count again.
        suspected = Counter({lease: earlier[lease] + 1 for lease in await self._expired()})
        for (queue, until), rounds in suspected.items():
            try:
                if rounds >= EXPIRED_ROUNDS and (queue, until) in await self._expired():
                    await self._expire(queue)
            except RaftqError as error:
                if error.retriable:
                    raise
                # A lasting refusal must not keep the other queues from expiring.
                log.info("cannot delete the expired queue %r: %s", queue, printable(error))
        self._suspected = suspected

    async def _expired(self) -> set[tuple[str, float]]:
        leases = (await self._topology.read()).leases
        expired = {(queue, until) for queue, until in leases.items() if until < time.time()}
        # On a full disk, their owners could not renew them.
        return set() if expired and await self._topology.is_disk_full() else expired

    async def _expire(self, queue: str) -> None:
        with suppress(QueueNotFound):
            found = await self._client.describe_queue(self._stored_name(queue))
            if not QueueSettings.of(queue, found.config).may_expire:
                await self._topology.write("lease", queue, None)
                return
            if found.in_flight or found.outlook.waiting_consumers:
                return
        await self._delete(queue)

    # --- Locks -----------------------------------------------------------------------------------

    def _lock_name(self, queue: str) -> str:
        return self._stored_name(f"kombu.lock.{queue}")

    async def _is_lock_held(self, queue: str) -> bool:
        with suppress(QueueNotFound, AccessDenied):
            found = await self._client.describe_queue(self._lock_name(queue))
            return found.outlook.waiting_consumers > 0
        return False

    async def is_locked(self, queue: str) -> bool:
        if not is_generated(queue) and await self._is_lock_held(queue):
            return True
        return await self._has_risen() and await super().is_locked(queue)

    async def lock(self, queue: str) -> None:
        if is_generated(queue) or await self._has_risen():
            await super().lock(queue)
            return
        try:
            await self._client.create_queue(self._lock_name(queue))
        except QueueExists:
            pass
        except AccessDenied:  # Grants that name single queues do not cover locks.
            return
        if queue not in self._locks or self._locks[queue].done():
            self._locks[queue] = asyncio.create_task(self._hold(self._lock_name(queue)))
        waiting = self._locks[queue]
        while not (waiting.done() or await self._is_lock_held(queue)):  # noqa: ASYNC110 - remote state.
            await asyncio.sleep(_POLL_SECONDS)

    async def _hold(self, name: str) -> None:
        while True:
            try:
                await self._client.receive(name, wait=_WAIT_SECONDS)
            except RaftqError as error:
                if not error.retriable:
                    return
                await asyncio.sleep(_RETRY_SECONDS)

    async def unlock(self, queue: str) -> None:
        """Delete the lock of a deleted queue, whoever held it."""
        if waiting := self._locks.pop(queue, None):
            waiting.cancel()
        if not is_generated(queue):
            with suppress(QueueNotFound, AccessDenied):
                await self._client.delete_queue(self._lock_name(queue), force=True)
