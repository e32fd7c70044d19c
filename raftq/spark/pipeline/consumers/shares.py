"""Divides the input of `raftq replay --consumers` among Spark tasks, so that each queue is in one task.

That task both publishes the queue and simulates its consumers. A portion of a recorded log can contain several
queues, so each task reads it and keeps only its own.
"""

from collections.abc import AsyncGenerator, Mapping
from contextlib import aclosing
from dataclasses import replace
from typing import NamedTuple

from raftq.client.partitions import PartitionClient
from raftq.spark.pipeline.recordings.recording import InputSplit, QueuePartition, Recording, Window


class _QueuesOfSplit(NamedTuple):
    split: InputSplit
    queues: frozenset[str]

    @property
    def offsets(self) -> Mapping[QueuePartition, range | None]:
        return {
            (queue, partition): offsets
            for (queue, partition), offsets in self.split.offsets.items()
            if queue in self.queues
        }

    @property
    def weight(self) -> int:
        return self.split.weight

    async def read(
        self, client: PartitionClient | None, resume: Mapping[QueuePartition, int], /
    ) -> AsyncGenerator[Window]:
        async with aclosing(self.split.read(client, resume)) as windows:
            async for window in windows:
                own = {
                    (queue, partition): found for (queue, partition), found in window.items() if queue in self.queues
                }
                if own:
                    yield own


def split_by_queue(recording: Recording, weights: Mapping[str, int], tasks: int) -> list[Recording]:
    """At most `tasks` parts of similar weight. Each queue is in exactly one."""
    shares: list[list[str]] = [[] for _ in range(min(tasks, len(recording.queues)))]
    loads = [0] * len(shares)
    for queue in sorted(recording.queues, key=lambda name: -weights.get(name, 0)):
        lightest = loads.index(min(loads))
        shares[lightest].append(queue)
        loads[lightest] += weights.get(queue, 0) + 1
    return [_only(recording, queues) for queues in shares]


def _only(recording: Recording, queues: list[str]) -> Recording:
    parts = (_QueuesOfSplit(split, frozenset(queues)) for split in recording.splits)
    return replace(
        recording,
        queues={name: recording.queues[name] for name in queues},
        splits=[part for part in parts if part.offsets],
    )
