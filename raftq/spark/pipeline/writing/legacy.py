"""Finds the producers and counters that earlier releases stored for a Spark write under other names.

Without them, the first run after an upgrade would publish an interrupted micro-batch or `writeVersion` again.

- Release 0.2.0 named a producer after the write and the task, and kept no counters (see `write_fencing`).
- Releases up to 0.5.0 resolved every checkpoint's path in the driver's directory, also one in HDFS.
"""

from pathlib import Path

from raftq.base.task_groups import together
from raftq.client.transport.router_cache import QueueInfo
from raftq.spark.cluster_connection import PipelineClient, ProducerPosition


class OldProducers:
    """The producers that release 0.2.0 would have used for one task of a write."""

    def __init__(self, client: PipelineClient, queue: QueueInfo, write_id: str, task: int) -> None:
        self.prefix = f"spark/{write_id}"
        self._client = client
        self._queue = queue
        self._task = task

    async def last_sequence(self) -> int:
        """A sequence number of the last version (micro-batch) that it began, or -1. It opened every partition."""
        states = await together(self._state(0, task) for task in {0, self._task})
        return max((each.next_sequence for each in states if each), default=-1)

    async def states(self, partitions: int) -> list[tuple[int, ProducerPosition]]:
        """The task's producer in each partition that has it."""
        found = [await self._state(partition, self._task) for partition in range(partitions)]
        return [(partition, state) for partition, state in enumerate(found) if state]

    async def _state(self, partition: int, task: int) -> ProducerPosition | None:
        return await self._client.producer_state(self._queue, partition, f"{self.prefix}/{task}")


def former_checkpoint_name(name: str) -> str | None:
    """What releases up to 0.5.0 had in place of this `sink.checkpoint_name`, if that differs."""
    if not name or "://" in name or Path(name).is_absolute():
        return None
    return str(Path(name).resolve())


async def former_mark(client: PipelineClient, queue: QueueInfo, *, root: str, former_root: str) -> int | None:
    """The mark of the last version that a stream began under its former name, unless it has begun one since."""
    if await _last_mark(client, queue, root):
        return None
    return await _last_mark(client, queue, former_root) or None


async def _last_mark(client: PipelineClient, queue: QueueInfo, root: str) -> int:
    """The first partition's mark, or 0. A task marks every partition before it publishes."""
    generation = await client.counter(queue, 0, f"{root}/generation")
    return await client.counter(queue, 0, f"{root}/{generation}/start")
