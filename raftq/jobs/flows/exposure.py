"""Tells a worker whether a flow would keep an encrypted task's data in a plain queue or log.

A flow's arguments are in the queue of flows, and its results go to the result log and the journal. Its message
lists the encrypted queues that its sender knew, but a sender may see none. So the real queues decide.
"""

from collections.abc import Iterable
from contextlib import suppress
from typing import Any, NamedTuple

from raftq import QueueSummary
from raftq.base.env import ambient
from raftq.client.internal.requests import BaseClient
from raftq.errors import QueueNotFound
from raftq.jobs.calls.flows.plan import FlowPlan, PlannedCall
from raftq.jobs.calls.log_names import FLOWS_QUEUE, JOURNAL_LOG, RESULTS_LOG
from raftq.jobs.core.log_access import CachedPermission
from raftq.jobs.core.queues import REFRESH_SECONDS
from raftq.jobs.core.settings import Settings
from raftq.jobs.definitions import TaskRegistry
from raftq.jobs.flows.queues import unencrypted


class _SeenQueue(NamedTuple):
    is_encrypted: bool
    seen_at: float


class ExposureCheck:
    """Compares the encryption of a flow's queues with that of the logs. Its methods raise `RaftqError`."""

    def __init__(self, client: BaseClient[Any], settings: Settings, tasks: TaskRegistry) -> None:
        self._client = client
        self._settings = settings
        self._tasks = tasks
        self._grants: dict[str, CachedPermission] = {}
        self._seen: dict[str, _SeenQueue] = {}

    async def of_flow(self, plan: FlowPlan, journal: QueueSummary) -> str | None:
        """Return why the flow must not go on, or None."""
        calls = [*plan.calls, *filter(None, [plan.on_failure])]
        return await self.of_calls(calls, plan, journal)

    async def of_calls(self, calls: Iterable[PlannedCall], plan: FlowPlan, journal: QueueSummary) -> str | None:
        """Return why one of these calls of the plan must not be sent, nor its result recorded, or None."""
        declared = self._tasks.declared_queues()
        for name in dict.fromkeys(call.queue for call in calls):
            is_usable = name in declared and await self.may_send(name)
            if name in plan.encrypted_queues or (is_usable and await self._is_encrypted(name)):
                holder = await self._plain_holder(journal)
                prefix = self._settings.queue_prefix
                return holder and str(unencrypted(prefix + holder, prefix + name))
        return None

    async def _plain_holder(self, journal: QueueSummary) -> str | None:
        """Return one that is not encrypted among the queue of flows, the journal and the result log."""
        for name in FLOWS_QUEUE, RESULTS_LOG:
            if not await self._is_encrypted(name):
                self._seen.pop(name, None)  # An operator may replace it.
                return name
        return None if journal.config.get("encrypted") else JOURNAL_LOG

    async def may_send(self, name: str) -> bool:
        """Return whether this worker may send to the queue. Otherwise the one that may will check its calls."""
        grant = CachedPermission(self._client, "send", self._settings.queue(name))
        return await self._grants.setdefault(name, grant).is_given()

    async def _is_encrypted(self, name: str) -> bool:
        """Return whether the queue is encrypted, or would be if this worker created it."""
        seen = self._seen.get(name)
        if seen is not None and ambient.monotonic_seconds() - seen.seen_at < REFRESH_SECONDS:
            return seen.is_encrypted
        with suppress(QueueNotFound):
            queue = await self._client.get_queue(self._settings.queue(name))
            self._seen[name] = _SeenQueue(bool(queue.config.get("encrypted")), ambient.monotonic_seconds())
            return self._seen[name].is_encrypted
        if name in (FLOWS_QUEUE, RESULTS_LOG):  # It will be as encrypted as its siblings.
            return True
        return bool(self._settings.new_queue(name).get("encrypted"))
