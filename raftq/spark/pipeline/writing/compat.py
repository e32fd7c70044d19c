"""Compatibility: finds the producers of a Spark write that release 0.2.0 began.

That release named them differently, and kept no counters in the cluster (see `fencing`). This can go when its
checkpoints and write ids no longer have to continue without duplicates.
"""

from raftq.base.task_groups import together
from raftq.client.transport.queue_info import QueueInfo
from raftq.spark.client import PipelineClient, ProducerPosition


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
