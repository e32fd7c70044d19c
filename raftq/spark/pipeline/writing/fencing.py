"""Keeps zombie tasks, those of earlier runs of a Spark write to a queue, from publishing.

Spark gives up a task that it cannot end, as on a paused machine, and runs the write again, perhaps
with the rows divided differently. The driver takes a fencing token for each run, and a task takes
these steps before it publishes:

1. `check` records the token. Tasks of earlier runs that have yet to reach step 4 will stop there.
2. `take_over` fences the producers of the tasks that are past step 4, so the nodes reject their
   batches in flight. What earlier runs have stored is final from here on.
3. `register` makes the task's number known to later runs, and the task opens its producer.
4. `check` again: a run that began before step 3 has not fenced that producer.

A version is a micro-batch or a `writeVersion`. The tasks share counters in the cluster, which only rise:

    run         the token of the latest run that has begun
    ready       the token of the latest run that has completed step 2
    fenced      the token of the latest run that had to fence producers in step 2
    committed   the token of the latest run whose tasks have all ended
    tasks       the highest task number of any run, plus one
    end         in each partition, the offset after the last message of a fenced producer
"""

import time
from collections.abc import Sequence
from itertools import product
from typing import Final

from raftq.base.task_groups import together
from raftq.client.transport.queue_info import QueueInfo
from raftq.errors import ProducerFenced
from raftq.spark.client import PipelineClient

DRIVER: Final = -1
"""The task number under which the driver publishes."""


async def take_token(client: PipelineClient, queue: QueueInfo) -> int:
    """A token above those of this user's earlier runs on the queue."""
    user = await client.whoami()
    # A counter belongs to the user who opens it first, so a shared one would lock out all others.
    name = f"spark:tokens/{user.name or ''}"
    # The cluster forgets an idle counter, so tokens follow the time. The counter keeps them rising
    # when one driver's clock is behind another's.
    now_us = time.time_ns() // 1000
    latest = await client.counter(queue, 0, name)
    return await client.counter(queue, 0, name, max(now_us, latest + 1))


def producer_name(prefix: str, task: int) -> str:
    return f"{prefix}/{task}"


class RunFence:
    """Fences the write `name` for the run with `token`. Without a token it stops nothing."""

    def __init__(self, client: PipelineClient, queue: QueueInfo, name: str, token: int | None) -> None:
        self._client = client
        self._queue = queue
        self._name = name
        self._token = token

    async def check(self) -> None:
        """Record that this run has begun. Raises: ProducerFenced if a later run has."""
        if self._token is not None and await self._counter("run", self._token) > self._token:
            raise ProducerFenced(
                f"a later run of this write to queue {self._queue.name!r} has begun, so this one "
                "must stop; give writes that run at the same time different writeIds"
            )

    async def take_over(
        self, prefixes: Sequence[str], planned_ends: Sequence[int], *, is_repeat: bool
    ) -> Sequence[int]:
        """Fence the producers of earlier runs, unless another task of this run has.

        Args:
            prefixes: Those of the producers that earlier runs of this version may have used. This
                run uses the last one.
            planned_ends: Where each partition ended when the driver planned this run.
            is_repeat: Whether any task has begun this version. Find that out after step 1.

        Returns:
            For each partition, an offset above all messages of earlier runs of this version, and
            not above any message of this run.
        """
        assert self._token is not None, "a write that can run again has a token"
        partitions = range(len(planned_ends))
        last_ready = await self._counter("ready")
        if last_ready < self._token:
            # A repeat cannot rely on a commit, which may have come after `planned_ends` was read.
            if is_repeat or await self._counter("committed") < last_ready:
                await together(self._fence_partition(each, prefixes) for each in partitions)
                await self._counter("fenced", self._token)
            await self._counter("ready", self._token)
        if await self._counter("fenced") != self._token:
            return planned_ends
        fenced_ends = await together(self._end(each, prefixes[-1]) for each in partitions)
        return list(map(max, planned_ends, fenced_ends))

    async def register(self, task: int) -> None:
        if self._token is not None:
            await self._counter("tasks", task + 1)

    async def tasks(self) -> range:
        """The task numbers under which any run may have published."""
        return range(DRIVER, await self._counter("tasks"))

    async def commit(self) -> None:
        """Record that all tasks have ended, which spares the next version the fencing."""
        assert self._token is not None
        await self._counter("committed", self._token)

    async def _fence_partition(self, partition: int, prefixes: Sequence[str]) -> None:
        """Fence the producer of every task number, and record where their messages end."""
        tasks = await self.tasks()
        end = 0
        for prefix, task in product(prefixes, tasks):
            last_offset = await self._fence_producer(partition, producer_name(prefix, task))
            if last_offset is None:
                return
            end = max(end, last_offset + 1)
        await self._end(partition, prefixes[-1], end)

    async def _fence_producer(self, partition: int, name: str) -> int | None:
        """The offset of the producer's last message, or None if another task has completed step 2.

        All tasks of a run use the token as their instance id (`opener`), so one of them is enough to fence it.
        """
        assert self._token is not None
        epoch = 0
        while True:
            state = await self._client.open_producer(self._queue, partition, name, opener=self._token, epoch=epoch)
            if state["opened"]:
                return state["last_offset"]
            # This run's tasks open the same producers once it is ready, and must not be fenced. An
            # epoch that was read before then is not theirs, and the node replaces only that epoch.
            epoch = state["epoch"]
            if await self._counter("ready") >= self._token:
                return None

    async def _end(self, partition: int, prefix: str, minimum: int = 0) -> int:
        return await self._client.counter(self._queue, partition, f"{prefix}/end", minimum)

    async def _counter(self, name: str, minimum: int = 0) -> int:
        return await self._client.counter(self._queue, 0, f"{self._name}/{name}", minimum)
