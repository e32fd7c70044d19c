"""Declares and deletes queues for kombu. The cluster deletes a temporary one (exclusive, auto-delete or `x-expires`).

A declaration can lengthen a queue's life, but never shorten it. Otherwise one process with other settings
would have a queue deleted with its backlog.

A connection keeps a temporary queue in use only if it owns or has consumed it. Celery declares each thread's
reply queue on a pooled connection, which outlives the thread.
"""

import asyncio
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Any, Final

from amqp.exceptions import PreconditionFailed, ResourceLocked

from raftq import AsyncClient, QueueDescription
from raftq.base.env.clock import monotonic_seconds
from raftq.base.limits import MIB
from raftq.base.redaction import printable
from raftq.client.options import QueueOptions
from raftq.contrib.kombu import celery_worker, legacy, mapping
from raftq.contrib.kombu.declarations import MIN_EXPIRY_SECONDS, QueueDeclaration, QueueSettings
from raftq.contrib.kombu.last_release import LeasedLifetimes
from raftq.contrib.kombu.logger import log
from raftq.contrib.kombu.topology import DeferringTopology, Topology
from raftq.errors import AccessDenied, QueueExists, QueueNotFound, RaftqError, UnsupportedVersion

MAINTAIN_SECONDS: Final = 60.0
SETTINGS_SECONDS: Final = 2.0
"""How long a queue's settings are cached."""


def has_consumers(found: QueueDescription) -> bool:
    return bool(found.in_flight or found.outlook.waiting_consumers)


class DeclaredQueues:
    """One connection's queues, by their kombu names. `forget_declarations` empties kombu's cache of them."""

    def __init__(self, client: AsyncClient, prefix: str, forget_declarations: Callable[[], None]) -> None:
        self._client = client
        self._prefix = prefix
        self._forget_declarations = forget_declarations
        self._declared: dict[str, QueueDeclaration] = {}
        self._consumed: set[str] = set()
        """The temporary queues that this connection has consumed."""
        self._owned: dict[str, int] = {}
        """The ids of this connection's exclusive queues. A later queue of the same name is not its own."""
        self._ownerless: dict[str, int] = {}
        """The ids of the exclusive queues that this connection has opened after their owners had gone."""
        self._settings: dict[str, tuple[float, QueueSettings]] = {}
        self.relay_queue = self.stored_name("kombu.dead-letters")
        """The queue in which dead letters wait to be routed to their exchange."""
        topology = DeferringTopology if celery_worker.main() else Topology
        self.topology = topology(client, self.stored_name, self._declared)
        self._lifetimes = LeasedLifetimes(client, self.stored_name, self.topology, self.delete)

    def stored_name(self, queue: str) -> str:
        return mapping.queue_name(self._prefix + queue)

    async def describe(self, queue: str) -> QueueDescription:
        found = await self._client.describe_queue(self.stored_name(queue))
        self._settings[queue] = monotonic_seconds() + SETTINGS_SECONDS, QueueSettings.of(queue, found.config)
        return found

    async def settings(self, queue: str) -> QueueSettings:
        """Return the queue's settings, which are cached briefly. Raises: QueueNotFound."""
        if queue not in self._settings or self._settings[queue][0] < monotonic_seconds():
            await self.describe(queue)
        return self._settings[queue][1]

    async def consumer_count(self, found: QueueDescription) -> int:
        """Count the connections that wait for messages or hold some. A full prefetch ends a consumer's waiting."""
        if found.in_flight:
            with suppress(UnsupportedVersion, AccessDenied):
                listed = await self._client.consumers(found.name)
                return sum(1 for each in listed if each.is_waiting or each.in_flight)
        return found.outlook.waiting_consumers or int(has_consumers(found))

    async def declare(self, declaration: QueueDeclaration) -> QueueDescription:
        """Create the queue if it is missing, and return its state."""
        queue = declaration.name
        try:
            found = await self.describe(queue)
            if self._owned.get(queue) != found.id:
                found = await self._claim(declaration, found)
            await self._prolong(declaration, found)
        except QueueNotFound:  # It may also have expired just now.
            found = await self._create(declaration)
        await self._update(declaration, found.config)
        self._declared[queue] = declaration
        return found

    async def restore(self, queue: str) -> bool:
        """Create a deleted queue again if this connection declared it. Return whether it did."""
        self._settings.pop(queue, None)
        if declaration := self._declared.get(queue):
            await self.declare(declaration)
        return declaration is not None

    async def _create(self, declaration: QueueDeclaration) -> QueueDescription:
        queue, options = declaration.name, declaration.new_options(self.relay_queue)
        await self._prepare_relay_queue(options)
        # The cluster knows no bindings, so those of an expired queue of this name are still there.
        is_new = declaration.expiry_seconds is not None and queue not in self._declared
        stale = (await self.topology.read()).bindings_of(queue) if is_new else []
        try:
            await self._lifetimes.create(queue, options, declaration.expiry_seconds)
        except QueueExists:
            return await self._claim(declaration, await self.describe(queue))
        for exchange, key in stale:
            await self.topology.write("unbind", exchange, key, queue)
        found = await self.describe(queue)
        if declaration.lifetime == "exclusive":
            await self._lifetimes.lock(queue)
            self._owned[queue] = found.id
        return found

    async def _claim(self, declaration: QueueDeclaration, found: QueueDescription) -> QueueDescription:
        """Refuse another connection's exclusive queue, or replace one whose owner has gone. Raises: ResourceLocked."""
        queue = declaration.name
        lifetime = QueueSettings.of(queue, found.config).lifetime
        was_exclusive = lifetime in ("exclusive", legacy.UNKNOWN_LIFETIME)
        was_exclusive = was_exclusive and await self._lifetimes.expiry_of(queue, found) is not None
        # Celery consumes a reply queue on one connection, and declares it on others.
        may_be_reply_queue = lifetime != "exclusive" and mapping.is_generated(queue)
        if was_exclusive and not may_be_reply_queue and await self._lifetimes.is_locked(queue):
            raise ResourceLocked(f"queue {queue!r} is exclusive to another connection")
        if declaration.lifetime != "exclusive":
            return found
        if not was_exclusive:
            kind = "permanent" if await self._lifetimes.expiry_of(queue, found) is None else "shared"
            raise ResourceLocked(
                f"queue {queue!r} is {kind}, so it cannot be exclusive; delete it, or use another name"
            )
        if found.outlook.waiting_consumers:
            raise ResourceLocked(f"queue {queue!r} is used by another connection")
        await self.delete(queue)
        return await self._create(declaration)

    async def _prolong(self, declaration: QueueDeclaration, found: QueueDescription) -> None:
        queue, wanted = declaration.name, declaration.expiry_seconds
        if (seconds := await self._lifetimes.expiry_of(queue, found)) is None:
            if wanted is not None and queue not in self._declared:
                log.warning("queue %r is permanent, and stays so although it is declared to expire", queue)
            return
        # Celery declares a reply queue with each task. That must not undo what consuming it has shortened.
        is_reply_queue = declaration.lifetime == "auto-delete" and mapping.is_generated(queue)
        is_longer = wanted is None or (wanted > seconds and not is_reply_queue)
        if is_longer and QueueSettings.of(queue, found.config).may_expire:  # Otherwise an operator has set it.
            await self._lifetimes.set_expiry(queue, wanted)
        else:
            await self._lifetimes.use(queue, seconds)

    async def _update(self, declaration: QueueDeclaration, config: Mapping[str, Any]) -> None:
        queue = declaration.name
        if conflicts := declaration.conflicts(config):
            problem = f"queue {queue!r} exists with another {' and '.join(conflicts)}"
            if QueueSettings.of(queue, config).lifetime and declaration.lifetime == "permanent":
                raise PreconditionFailed(f"{problem}; delete it, or use another name")
            if queue not in self._declared:
                log.warning("%s, which it keeps", problem)
        if options := declaration.changed_options(config, self.relay_queue):
            await self._prepare_relay_queue(options)
            await self._client.update_queue(self.stored_name(queue), **options)
            await self.describe(queue)

    async def _prepare_relay_queue(self, options: QueueOptions) -> None:
        if options.get("dead_letter_queue") == self.relay_queue:
            with suppress(QueueExists):
                await self._client.create_queue(
                    self.relay_queue, delivery_limit=None, max_message_bytes=16 * MIB, protected=True
                )

    async def open(self, queue: str, *, is_consumer: bool) -> QueueSettings:
        """Note that this connection takes messages from the queue, and return its settings. Raises: ResourceLocked."""
        settings = await self.settings(queue)
        if settings.lifetime == "exclusive" and queue not in self._owned:
            await self.refuse_if_locked(queue)
        if not settings.may_expire or queue in self._consumed:
            return settings
        if not is_consumer:
            await self._lifetimes.note_get(queue)
            return settings
        if settings.lifetime == "auto-delete":
            seconds = await self._lifetimes.expiry_of(queue, await self.describe(queue))
            if seconds is not None and seconds > MIN_EXPIRY_SECONDS:
                with suppress(AccessDenied):  # It then expires later.
                    await self._lifetimes.set_expiry(queue, MIN_EXPIRY_SECONDS)
        self._consumed.add(queue)
        return settings

    async def refuse_if_locked(self, queue: str) -> None:
        """Keep this connection from emptying or changing another's exclusive queue. Raises: ResourceLocked.

        A queue whose owner has gone stays open, because this may be the owner's new connection after an outage.
        """
        try:
            found = await self.describe(queue)
        except QueueNotFound:
            return
        if QueueSettings.of(queue, found.config).lifetime != "exclusive":
            return
        # This connection's own receives would look like another's.
        if found.id in (self._owned.get(queue), self._ownerless.get(queue)):
            return
        if await self._lifetimes.is_locked(queue):
            raise ResourceLocked(f"queue {queue!r} is exclusive to another connection")
        self._ownerless[queue] = found.id

    async def purge(self, queue: str) -> int:
        return await self._client.purge_queue(self.stored_name(queue))

    async def delete(self, queue: str, *, if_unused: bool = False, if_empty: bool = False) -> int:
        """Delete the queue and its bindings, and return how many messages were ready. Raises: PreconditionFailed."""
        ready = 0
        with suppress(QueueNotFound):
            found = await self.describe(queue)
            ready = found.ready
            if if_unused and has_consumers(found):
                raise PreconditionFailed(f"queue {queue!r} is in use")
            # Otherwise raftq would dead-letter the remaining messages. A protected queue is not deleted.
            is_relayed = found.config.get("dead_letter_queue") == self.relay_queue
            if is_relayed and not (if_empty or found.config.get("protected")):
                await self._client.update_queue(found.name, dead_letter_queue=None)
            await self._client.delete_queue(found.name, force=not if_empty)
        await self._lifetimes.unlock(queue)
        self._forget(queue)
        if await self.topology.unbind_deleted(queue):
            await self._lifetimes.end_lease(queue)
        return ready

    def _forget(self, queue: str) -> None:
        self._consumed.discard(queue)
        for table in (self._declared, self._owned, self._ownerless, self._settings):
            table.pop(queue, None)

    async def maintain(self) -> None:
        """Keep this connection's temporary queues in use, until cancelled."""
        while True:
            await asyncio.sleep(MAINTAIN_SECONDS)
            await self.maintain_once()

    async def maintain_once(self) -> None:
        # With its cache, kombu would publish to an expired queue without declaring it again.
        self._forget_declarations()
        self._settings.clear()
        kept = {*self._consumed, *self._owned}
        for queue, declaration in list(self._declared.items()):
            if declaration.lifetime != "permanent" and queue not in kept:
                del self._declared[queue]
        try:
            for queue in kept:
                await self._keep(queue)
            await self.topology.read()  # That records the bindings again if the log has lost them.
            await self._lifetimes.sweep()
        except RaftqError as error:
            log.info("cannot maintain temporary queues: %s", printable(error))

    async def _keep(self, queue: str) -> None:
        try:
            if seconds := await self._lifetimes.expiry_of(queue, await self.describe(queue)):
                await self._lifetimes.use(queue, seconds)
        except QueueNotFound, AccessDenied:
            self._consumed.discard(queue)

    async def delete_exclusive(self) -> None:
        for queue, own_id in list(self._owned.items()):
            with suppress(QueueNotFound):
                if (await self.describe(queue)).id != own_id:
                    continue
            await self.delete(queue)
