"""Connects a federation's worker to the abort log of each cluster that has a part of its queues.

Tools connect to one cluster, and write an abort to the log there.

Rules:

1. No call waits for a cluster that is down. That would stall the jobs of the others.
2. An abort in any cluster counts, and the job is cancelled wherever it is. Its queue may have moved since the
   delivery. A record names the call, so it does not affect another job at the same position.
"""

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from contextlib import suppress
from typing import Any, Final, TypeVar

from raftq import BlockingFederatedMessage, FederatedMessage
from raftq.base.task_groups import together
from raftq.client.internal.messages import BaseMessage
from raftq.errors import RaftqError
from raftq.federation.internal.workers import MemberClient, WorkerClient
from raftq.jobs.core.monitor import ApplicationMonitor
from raftq.jobs.core.note_writers import show_prefix
from raftq.jobs.core.settings import Settings
from raftq.worker.monitoring import AbortNack
from raftq.worker.progress import ProgressStore

_FOLLOW_SECONDS: Final = 0.5

_Result = TypeVar("_Result")


class FederatedMonitor:
    """A `JobMonitor` with one `ApplicationMonitor` for each cluster."""

    def __init__(self, client: WorkerClient, settings: Settings, queue_names: Sequence[str]) -> None:
        self._client = client
        self._settings = settings
        self._queue_names = queue_names
        self._members_by_queue: dict[str, list[MemberClient]] = {}
        self._monitors: dict[MemberClient, ApplicationMonitor] = {}
        self._has_started = asyncio.Event()

    async def run(self, on_abort: Callable[[], None]) -> None:
        """Start and stop the clusters' monitors as the queues move."""
        tasks: dict[MemberClient, list[asyncio.Task[None]]] = {}
        async with asyncio.TaskGroup() as group:
            while True:
                queues_by_member = await self._locate_queues()
                for member in [each for each in tasks if each not in queues_by_member]:
                    for task in tasks.pop(member):
                        task.cancel()
                    del self._monitors[member]
                for member, queues in queues_by_member.items():
                    if member not in tasks:
                        monitor = ApplicationMonitor(member, self._settings, self._queue_names)
                        self._monitors[member] = monitor
                        tasks[member] = [
                            group.create_task(monitor.run(on_abort)),
                            group.create_task(show_prefix(member, self._settings, queues)),
                        ]
                self._has_started.set()
                await asyncio.sleep(_FOLLOW_SECONDS)

    async def _locate_queues(self) -> dict[MemberClient, list[str]]:
        """Return the queues of each cluster. One that cannot be looked up stays where it was last seen."""
        found: dict[MemberClient, list[str]] = {}
        for queue in map(self._settings.queue, self._queue_names):
            with suppress(RaftqError):
                self._members_by_queue[queue] = await self._client.members_with(queue)
            for member in self._members_by_queue.get(queue, ()):
                found.setdefault(member, []).append(queue)
        return found

    async def wait_until_ready(self) -> None:
        await self._has_started.wait()
        await self._on_all(lambda monitor: monitor.wait_until_ready())

    def is_aborted(self, message: BaseMessage) -> bool:
        return any(monitor.is_aborted(message) for monitor in self._monitors.values())

    async def look_up(self, message: BaseMessage) -> bool:
        return await self._on_own(message, lambda monitor: monitor.look_up(message)) or False

    async def choose_nack(self, message: BaseMessage) -> AbortNack:
        chosen = await self._on_own(message, lambda monitor: monitor.choose_nack(message))
        return chosen or AbortNack()

    async def cancel(self, message: BaseMessage) -> None:
        await self._on_all(lambda monitor: monitor.cancel(message))

    def progress_store(self, message: BaseMessage, is_held: Callable[[], Awaitable[bool]]) -> ProgressStore:
        del message, is_held
        raise AssertionError("only Django's tasks run in a federation, and they have no progress")

    async def _on_own(
        self, message: BaseMessage, work: Callable[[ApplicationMonitor], Coroutine[Any, Any, _Result]]
    ) -> _Result | None:
        """Ask the cluster that has delivered the message. Return None if it is down or has no part."""
        assert isinstance(message, (FederatedMessage, BlockingFederatedMessage))
        for member, monitor in self._monitors.items():
            if member.name == message.cluster:
                return await _unless_down(member, work(monitor))
        return None

    async def _on_all(self, work: Callable[[ApplicationMonitor], Coroutine[Any, Any, None]]) -> None:
        monitors = list(self._monitors.items())
        await together(_unless_down(member, work(monitor)) for member, monitor in monitors)


async def _unless_down(member: MemberClient, work: Coroutine[Any, Any, _Result]) -> _Result | None:
    with suppress(RaftqError):
        return await member.run(work)
    return None
