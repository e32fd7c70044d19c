"""Keeps the tasks of an earlier run of a write from publishing.

Spark gives up a task that it cannot end, as on a paused machine, and runs the write again. Opening
the task's producer does not fence such a task if it has yet to open its own, or if the new run has no
task of that number. So the driver takes a fencing token for each run, tasks raise a counter of their
write to that token, and a task that finds a higher one stops.
"""

import time
from collections.abc import Collection
from typing import Final

from raftq.client.compat import older_nodes
from raftq.client.transport.queue_info import QueueInfo
from raftq.errors import ProducerFenced, ProtocolError, UnsupportedVersion
from raftq.spark.pipeline.client import PipelineClient
from raftq.tasks import together

_PER_VERSION: Final = 1 << 32
"""The counters `first` and `tasks` hold a version, times this, plus their value for that version."""


async def take_token(client: PipelineClient, queue: QueueInfo) -> int | None:
    """A token above those of this user's earlier runs on the queue; None at feature level 1."""
    try:
        user = await client.whoami()
    except ProtocolError as error:
        if not older_nodes.lacks_operation(error):
            raise
        return None
    # A counter belongs to the user who opens it first, so a shared one would lock out all others.
    name = f"spark:tokens/{user.name or ''}"
    # The cluster forgets an idle counter, so tokens follow the time. The counter keeps them rising
    # when one driver's clock is behind another's.
    now_micros = time.time_ns() // 1000
    latest = await client.counter(queue, 0, name)
    try:
        return await client.counter(queue, 0, name, max(now_micros, latest + 1))
    except UnsupportedVersion:
        return None


class RunFence:
    """The fence of the write `name`, as the run with `token` sees it. Without a token it is open."""

    def __init__(
        self, client: PipelineClient, queue: QueueInfo, name: str, version: int, token: int | None
    ) -> None:
        self._client = client
        self._queue = queue
        self._name = name
        self._base = version * _PER_VERSION
        self._token = token

    async def check(self) -> None:
        """Fence earlier runs. Raises: ProducerFenced if a later run has begun."""
        if self._token is None:
            return
        if await self._counter(f"{self._name}/run", self._token) > self._token:
            raise ProducerFenced(
                f"a later run of this write to queue {self._queue.name!r} has begun, so this one "
                "must stop; give writes that run at the same time different writeIds"
            )

    async def enter(self, prefix: str, task: int) -> bool:
        """Record that a task opens the producer `<prefix>/<task>`.

        Returns whether another run of this version came first.
        """
        if self._token is None:
            return False
        await self._counter(f"{prefix}/tasks", self._base + task + 1)
        own = self._base + self._token % (_PER_VERSION - 1) + 1
        first = await self._counter(f"{prefix}/first")
        if first <= self._base:
            first = await self._counter(f"{prefix}/first", own)
        return first != own

    async def fence_other_tasks(self, prefix: str, own_tasks: Collection[int]) -> None:
        """Fence the producers that an earlier run of this version may hold, and this run did not open.

        A task that stalled between `check` and its publish would otherwise store those rows again.
        """
        task_count = await self._counter(f"{prefix}/tasks") - self._base
        # If a later version has raised the counter, its run has raised the fence before.
        await self.check()
        for task in range(task_count):
            if task not in own_tasks:
                await together(
                    self._client.writer(self._queue, partition, f"{prefix}/{task}")
                    for partition in range(len(self._queue.groups))
                )

    async def _counter(self, name: str, minimum: int = 0) -> int:
        return await self._client.counter(self._queue, 0, name, minimum)
