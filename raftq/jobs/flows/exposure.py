"""Tells a worker which results of a flow are secret, so that a plain journal or result log gets them encrypted.

A flow's message lists the encrypted queues that its sender knew, but a queue may be created after the flow was stored.
So the real queues decide.
"""

from contextlib import suppress
from typing import Any, NamedTuple

from raftq.base.env import ambient
from raftq.client.internal.requests import BaseClient
from raftq.errors import QueueNotFound
from raftq.jobs.calls.flows.plan import FlowPlan
from raftq.jobs.core.log_access import CachedPermission
from raftq.jobs.core.queues import REFRESH_SECONDS
from raftq.jobs.core.settings import Settings
from raftq.jobs.outcomes import JobOutcome


class _SeenQueue(NamedTuple):
    is_encrypted: bool
    seen_at: float


class ExposureCheck:
    """Looks up the encryption of the queues of a flow's jobs. Its methods raise `RaftqError`."""

    def __init__(self, client: BaseClient[Any], settings: Settings) -> None:
        self._client = client
        self._settings = settings
        self._grants: dict[str, CachedPermission] = {}
        self._seen: dict[str, _SeenQueue] = {}

    async def secret_of(self, plan: FlowPlan, member: int, outcome: JobOutcome) -> str | None:
        """Return the encrypted queue whose data the member's outcome has, or None if it is not secret."""
        name = plan.calls[member].queue
        is_secret = name in plan.encrypted_queues or await self._is_encrypted(name, outcome)
        return self._settings.queue_prefix + name if is_secret else None

    async def may_send(self, name: str) -> bool:
        """Return whether this worker may send to the queue, and so see its options."""
        grant = CachedPermission(self._client, "send", self._settings.queue(name))
        return await self._grants.setdefault(name, grant).is_given()

    async def _is_encrypted(self, name: str, outcome: JobOutcome) -> bool:
        """Ask the queue if it can be seen. An outcome also says yes where its worker was in doubt."""
        seen = self._seen.get(name)
        if seen is not None and ambient.monotonic_seconds() - seen.seen_at < REFRESH_SECONDS:
            return seen.is_encrypted
        if await self.may_send(name):
            with suppress(QueueNotFound):
                queue = await self._client.get_queue(self._settings.queue(name))
                self._seen[name] = _SeenQueue(bool(queue.config.get("encrypted")), ambient.monotonic_seconds())
                return self._seen[name].is_encrypted
        return bool(outcome.is_encrypted)
