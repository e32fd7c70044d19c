"""Declares and deletes queues for kombu, and expires temporary ones (exclusive, auto-delete or `x-expires`).

A temporary queue has an expiry time, stored as a "lease" record in the log that `topology.py` shares.
Connections that declared or consumed the queue keep postponing that time, and any connection deletes the queue
once it has passed.

A declaration can lengthen a queue's life, but never shorten it. Otherwise one process with other settings
would have a queue purged or deleted with its backlog. So a lease begins only with its queue, and a permanent
declaration ends it. A lease names no particular queue, so it counts only if the queue's own label says that
it was created as a temporary one.
"""

import asyncio
import math
import time
from collections import Counter
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Any, Final

from amqp.exceptions import PreconditionFailed, ResourceLocked

from raftq import AsyncClient, QueueDescription
from raftq.base.env.clock import monotonic_seconds
from raftq.base.limits import MIB
from raftq.base.redaction import printable
from raftq.client.options import QueueOptions
from raftq.contrib.kombu import arguments, mapping, worker
from raftq.contrib.kombu.arguments import Lifetime, QueueSettings
from raftq.contrib.kombu.full_disk import DeferringTopology
from raftq.contrib.kombu.locks import ExclusiveQueueLocks, is_private
from raftq.contrib.kombu.logs import log
from raftq.contrib.kombu.topology import Topology
from raftq.errors import AccessDenied, QueueExists, QueueNotFound, RaftqError

MIN_EXPIRY_SECONDS: Final = 300.0
UNCONSUMED_EXPIRY_SECONDS: Final = 86_400.0
MAINTAIN_SECONDS: Final = 60.0
EXPIRED_ROUNDS: Final = 8
"""In how many rounds of maintenance an expiry time must be past and unchanged before its queue is deleted.

A live owner changes it sooner. So neither a clock that is ahead nor the end of an outage costs an owner its queue.
"""
SETTINGS_SECONDS: Final = 2.0
"""How long a queue's settings are cached."""


@dataclass
class QueueDeclaration:
    """How a connection declared a queue."""

    arguments: Mapping[str, Any]
    auto_delete: bool
    exclusive: bool
    was_consumed: bool = False
    """Whether this connection has consumed a queue that was created with `auto_delete`."""

    @property
    def lifetime(self) -> Lifetime:
        if self.exclusive:
            return "exclusive"
        if self.auto_delete:
            return "auto-delete"
        return "permanent" if self.expiry_seconds is None else "expiring"

    @property
    def expiry_seconds(self) -> float | None:
        """How long the queue outlives its users; None for a permanent queue."""
        if self.exclusive or (self.auto_delete and self.was_consumed):
            return MIN_EXPIRY_SECONDS
        if expires := self.arguments.get("x-expires"):
            return max(float(expires) / 1000, MIN_EXPIRY_SECONDS)
        return UNCONSUMED_EXPIRY_SECONDS if self.auto_delete else None

    def supersedes(self, earlier: "QueueDeclaration") -> bool:
        """Whether this gives the queue a longer life than its connection's earlier declaration did."""
        earlier_seconds = replace(earlier, was_consumed=False).expiry_seconds
        return not earlier.exclusive and (self.expiry_seconds or math.inf) > (earlier_seconds or math.inf)


def has_consumers(found: QueueDescription) -> bool:
    return bool(found.in_flight or found.outlook.waiting_consumers)


class DeclaredQueues:
    """One connection's queues, by their kombu names. `options` apply to new permanent queues."""

    def __init__(self, client: AsyncClient, prefix: str, options: QueueOptions) -> None:
        self._client = client
        self._prefix = prefix
        self._options = options
        self._declared: dict[str, QueueDeclaration] = {}
        self._used: dict[str, QueueDeclaration] = {}
        """The temporary queues that this connection consumes without having declared them."""
        self._exclusive_ids: dict[str, int] = {}
        """The ids of this connection's exclusive queues. A later queue of the same name is not its own."""
        self._suspected = Counter[tuple[str, float]]()
        """For a queue and its expiry time, the successive rounds in which that time was past."""
        # Each lock ends with its owner's connection.
        self._locks = ExclusiveQueueLocks(client, self.stored_name)
        self._settings: dict[str, tuple[float, QueueSettings]] = {}
        self.relay_queue = self.stored_name("kombu.dead-letters")
        """The queue in which dead letters wait to be routed to their exchange."""
        is_workers = worker.current is not None and worker.current.is_main()
        topology = DeferringTopology if is_workers else Topology
        self.topology = topology(client, self.stored_name("kombu.topology"), self._declared)

    def stored_name(self, queue: str) -> str:
        return mapping.queue_name(self._prefix + queue)

    async def describe(self, queue: str) -> QueueDescription:
        found = await self._client.describe_queue(self.stored_name(queue))
        settings = QueueSettings.of(queue, found.config)
        self._settings[queue] = monotonic_seconds() + SETTINGS_SECONDS, settings
        return found

    async def settings(self, queue: str) -> QueueSettings:
        """Return the queue's settings, which are cached briefly. Raises: QueueNotFound."""
        if queue not in self._settings or self._settings[queue][0] < monotonic_seconds():
            await self.describe(queue)
        return self._settings[queue][1]

    async def declare(self, queue: str, declaration: QueueDeclaration) -> QueueDescription:
        """Create the queue if it is missing, and return its state."""
        known = self._declared.get(queue)
        arguments.checked(declaration.arguments)
        if known is None and declaration.arguments.get("x-single-active-consumer"):
            log.warning("queue %r: x-single-active-consumer is not supported", queue)
        if known is None and (declaration.exclusive or await self._has_lease(queue)):
            await self._locks.check(queue)
        is_claim = declaration.exclusive and known is None
        lasting = declaration if known is None or declaration.supersedes(known) else known
        if not is_claim:  # A claim that is refused again and again must not keep the queue from expiring.
            await self._renew(queue, lasting)
        try:
            found = await self.describe(queue)
        except QueueNotFound:
            # The expiry time comes first, so that a crash cannot leave a temporary queue without one.
            await self._renew(queue, lasting, may_begin=True)
            await self._create(queue, declaration)
            found = await self.describe(queue)
            if lasting.exclusive:
                self._exclusive_ids[queue] = found.id
        else:
            if known is None:
                await self._check_lifetime(queue, declaration, found)
            await self._update(queue, declaration, found.config)
            if is_claim:
                if found.outlook.waiting_consumers:
                    raise ResourceLocked(f"queue {queue!r} is used by another connection")
                await self._take_over(queue, declaration)
                found = await self.describe(queue)
        if is_claim:
            await self._locks.hold(queue)
            self._exclusive_ids[queue] = found.id
        self._declared[queue] = lasting
        return found

    async def _take_over(self, queue: str, declaration: QueueDeclaration) -> None:
        """Clear the exclusive queue of an owner that has crashed or lost its lock."""
        if is_private(queue):  # It is this process's own, from an earlier connection.
            await self._renew(queue, declaration)
            await self.purge(queue)
            return
        # A new queue has none of that owner's bindings, and outlasts that owner's connection.
        await self.delete(queue)
        await self._renew(queue, declaration, may_begin=True)
        await self._create(queue, declaration)

    async def _has_lease(self, queue: str) -> bool:
        return queue in (await self.topology.read()).leases

    async def _check_lifetime(self, queue: str, declaration: QueueDeclaration, found: QueueDescription) -> None:
        """Warn of a temporary declaration of a permanent queue. Raises: ResourceLocked if it cannot be exclusive."""
        if declaration.expiry_seconds is None:
            return
        if is_private(queue) and declaration.exclusive and arguments.was_created_as(found.config, "exclusive"):
            # A full disk may have refused the lease of this process's earlier connection.
            await self._renew(queue, declaration, may_begin=True)
        is_temporary = arguments.may_expire(found.config) and await self._has_lease(queue)
        if declaration.exclusive and not (is_temporary and arguments.may_be_created_as(found.config, "exclusive")):
            kind = "shared" if is_temporary else "permanent"
            raise ResourceLocked(
                f"queue {queue!r} is {kind}, so it cannot be exclusive; delete it, or use another name"
            )
        if not is_temporary:
            log.warning("queue %r is permanent, and stays so although it is declared to expire", queue)

    async def restore(self, queue: str) -> bool:
        """Create a deleted queue again if this connection declared it. Return whether it did."""
        self._settings.pop(queue, None)
        if declaration := self._declared.get(queue):
            await self.declare(queue, declaration)
        return declaration is not None

    def _overrides(self, declaration: QueueDeclaration) -> QueueOptions:
        return self._options if declaration.expiry_seconds is None else {}

    async def _create(self, queue: str, declaration: QueueDeclaration) -> None:
        options = arguments.new_options(
            queue, declaration.arguments, self._overrides(declaration), self.relay_queue, declaration.lifetime
        )
        await self._prepare_relay_queue(options)
        with suppress(QueueExists):
            await self._client.create_queue(self.stored_name(queue), **options)

    async def _update(self, queue: str, declaration: QueueDeclaration, config: Mapping[str, Any]) -> None:
        options, conflicts = arguments.changed_options(
            queue, declaration.arguments, self._overrides(declaration), self.relay_queue, config
        )
        if conflicts and declaration.expiry_seconds is None:
            problem = f"queue {queue!r} exists with another {' and '.join(conflicts)}"
            if arguments.was_declared(config):  # Its labels record the declared arguments.
                raise PreconditionFailed(f"{problem}; delete it, or use another name")
            log.warning("%s, which it keeps", problem)
        if options:
            try:
                await self._prepare_relay_queue(options)
                await self._client.update_queue(self.stored_name(queue), **options)
            except AccessDenied as error:
                log.warning("queue %r keeps its arguments: %s", queue, printable(error))
            await self.describe(queue)

    async def _prepare_relay_queue(self, options: QueueOptions) -> None:
        if options.get("dead_letter_queue") == self.relay_queue:
            with suppress(QueueExists):
                await self._client.create_queue(
                    self.relay_queue, delivery_limit=None, max_message_bytes=16 * MIB, protected=True
                )

    async def mark_used(self, queue: str, settings: QueueSettings) -> None:
        """Postpone the expiry of a queue that this connection takes messages from, as a declaration would."""
        if not settings.may_expire or queue in self._declared or queue in self._used:
            return
        expires = {"x-expires": 1000 * (settings.expires or MIN_EXPIRY_SECONDS)}
        use = QueueDeclaration(expires, auto_delete=False, exclusive=False)
        if settings.expires:  # The connection may close before its first round of maintenance.
            with suppress(AccessDenied):
                await self._renew(queue, use)
        self._used[queue] = use

    async def mark_consumed(self, queue: str) -> None:
        if (declaration := self._declared.get(queue)) and declaration.auto_delete:
            if not declaration.was_consumed:
                found = await self.describe(queue)
                declaration.was_consumed = arguments.may_be_created_as(found.config, "auto-delete")
            await self._renew(queue, declaration)

    async def purge(self, queue: str) -> int:
        return await self._client.purge_queue(self.stored_name(queue))

    async def delete(self, queue: str, *, force: bool = True) -> None:
        name = self.stored_name(queue)
        with suppress(QueueNotFound):
            if force:
                config = (await self.describe(queue)).config
                # Otherwise raftq would dead-letter the remaining messages. A protected queue is not deleted.
                if config.get("dead_letter_queue") == self.relay_queue and not config.get("protected"):
                    await self._client.update_queue(name, dead_letter_queue=None)
            await self._client.delete_queue(name, force=force)
        await self._locks.delete(queue)
        self._declared.pop(queue, None)
        self._used.pop(queue, None)
        self._exclusive_ids.pop(queue, None)
        self._settings.pop(queue, None)
        await self.topology.write("delete_queue", queue)

    async def is_in_use(self, queue: str) -> bool:
        with suppress(QueueNotFound):
            return has_consumers(await self.describe(queue))
        return False

    async def _renew(self, queue: str, declaration: QueueDeclaration, *, may_begin: bool = False) -> None:
        until = (await self.topology.read()).leases.get(queue)
        if until is None and not may_begin:
            return
        seconds, now = declaration.expiry_seconds, time.time()
        if seconds is None:
            await self.topology.write("lease", queue, None)
            return
        lease = "lease", queue, now + seconds + MIN_EXPIRY_SECONDS
        if until is None:
            await self.topology.write(*lease)
            return
        spare = until - now - seconds
        if spare <= 0 or (declaration.was_consumed and spare >= 2 * MIN_EXPIRY_SECONDS):
            # Nothing expires on a full disk, and waiting for space would keep consumers from freeing it.
            await self.topology.write_unless_full(*lease)

    async def maintain(self) -> None:
        """Postpone the expiry of this connection's queues and delete expired ones, until cancelled."""
        while True:
            await asyncio.sleep(MAINTAIN_SECONDS)
            await self.maintain_once()

    async def maintain_once(self) -> None:
        self._settings.clear()
        try:
            # Permanent queues too, which ends a stray lease.
            for queue, declaration in [*self._declared.items(), *self._used.items()]:
                await self._renew(queue, declaration)
            self._suspected = Counter({lease: self._suspected[lease] + 1 for lease in await self._expired()})
            for (queue, until), rounds in self._suspected.items():
                if rounds >= EXPIRED_ROUNDS:
                    await self._delete_if_abandoned(queue, until)
        except RaftqError as error:
            self._suspected = Counter()
            log.info("cannot maintain temporary queues: %s", printable(error))

    async def _delete_if_abandoned(self, queue: str, until: float) -> None:
        try:
            if (queue, until) in await self._expired():
                await self._expire(queue)
        except RaftqError as error:
            if error.retriable:
                raise
            # A lasting refusal must not keep the other queues from expiring.
            log.info("cannot delete the expired queue %r: %s", queue, printable(error))

    async def _expire(self, queue: str) -> None:
        with suppress(QueueNotFound):
            found = await self.describe(queue)
            if not arguments.may_expire(found.config):
                await self.topology.write("lease", queue, None)
                return
            if has_consumers(found):
                return
        await self.delete(queue)

    async def _expired(self) -> set[tuple[str, float]]:
        expiries = (await self.topology.read()).leases
        expired = {(queue, until) for queue, until in expiries.items() if until < time.time()}
        # On a full disk, their owners could not renew them.
        return set() if expired and await self.topology.is_disk_full() else expired

    async def delete_exclusive(self) -> None:
        for queue, own_id in list(self._exclusive_ids.items()):
            with suppress(QueueNotFound):
                if (await self.describe(queue)).id != own_id:
                    continue
            await self.delete(queue)
