"""Data directories as a recording, with one shard for each Raft group."""

import asyncio
from collections.abc import AsyncGenerator, Iterator, Mapping, Sequence
from functools import cache, partial
from pathlib import Path
from typing import Final, NamedTuple

from raftq.batch import unpacked_bytes
from raftq.client.partitions import PartitionClient, StoredBatch
from raftq.errors import Corrupted, InvalidArgument
from raftq.limits import MIB
from raftq.past.inventory import NodeFiles, local_nodes
from raftq.spark.pipeline import blocks, repeat_records
from raftq.spark.pipeline.recording import QueuePartition, RecordedQueue, Recording, Window, select
from raftq.spark.plan import (
    Chunk,
    Planned,
    catalog_of,
    data_directories,
    distinct_chunks,
    most_recent,
    plan_nodes,
)
from raftq.spark.rows import batch_rows, entry_rows

_WINDOW_BYTES: Final = MIB
_WINDOW_BATCHES: Final = 500
"""Reading a window blocks the event loop, and so delays a timed replay."""


class _GroupLog(NamedTuple):
    chunks: list[Chunk]
    names: dict[int, str]
    offsets: dict[QueuePartition, None]

    @property
    def weight(self) -> int:
        return sum(chunk.live.stop - chunk.live.start for chunk in self.chunks)

    def _batches(
        self, resume: Mapping[QueuePartition, int]
    ) -> Iterator[tuple[QueuePartition, StoredBatch]]:
        queues = frozenset(self.names)
        for chunk in self.chunks:
            for entry in entry_rows(chunk):
                if entry.found is None or entry.chain_ok is False:
                    raise _corrupted(
                        chunk.directory, entry.error or f"entry {entry.index} breaks the hash chain"
                    )
                for row in batch_rows(entry, check=False, queues=queues):
                    if row.error:
                        raise _corrupted(chunk.directory, row.error)
                    queue, partition, offset, count = row.stamp[:4]
                    key = (self.names[queue], partition)
                    if not row.body_released and offset + count > resume.get(key, 0):
                        yield (
                            key,
                            StoredBatch(partition, offset, entry.found.entry.log_time, row.data),
                        )

    async def read(
        self, _client: PartitionClient | None, resume: Mapping[QueuePartition, int]
    ) -> AsyncGenerator[Window, None]:
        batches = self._batches(resume)
        while True:
            window: dict[QueuePartition, list[StoredBatch]] = {}
            size = 0
            for count, (key, stored) in enumerate(batches, 1):
                window.setdefault(key, []).append(stored)
                size += unpacked_bytes(stored.data)
                if size >= _WINDOW_BYTES or count >= _WINDOW_BATCHES:
                    break
            if not window:
                return
            yield {key: list(blocks.decode(stored)) for key, stored in window.items()}
            await asyncio.sleep(0)


def _corrupted(directory: object, problem: str) -> Corrupted:
    return Corrupted(
        f"{directory} is corrupt ({problem}); name only the data directories of the other nodes"
    )


def _replicas(nodes: Sequence[NodeFiles], group: int) -> list[Planned]:
    planned = plan_nodes(nodes, frozenset([group]))
    if not planned:
        raise InvalidArgument(f"no replica of group {group} was found; name every data directory")
    for one in planned:
        if one.replica.problems or one.lost_after:
            raise _corrupted(
                one.directory, "; ".join(one.replica.problems) or "a segment is missing"
            )
    return planned


def open_directories(paths: Sequence[Path], wanted: Sequence[str]) -> Recording:
    """A name stands for the newest queue that had it, even if that queue was deleted since.

    Raises: InvalidArgument, QueueNotFound, Corrupted.
    """
    where = ", ".join(map(str, paths))
    try:
        nodes = local_nodes(data_directories(paths))
    except InvalidArgument as error:
        raise InvalidArgument(f"{error}, or one export, or a raftq:// URL") from error
    catalog = catalog_of(nodes)
    if not catalog.groups:
        raise InvalidArgument(f"{where} must hold readable metadata of exactly one cluster")
    cluster = next(node.identity.cluster for node in nodes if node.identity)
    queues, shards = {}, dict[int, _GroupLog]()
    replicas = cache(partial(_replicas, nodes))
    records = cache(lambda group: repeat_records.read_replica(most_recent(replicas(group))))
    for name in select(set(catalog.names.values()), wanted, where):
        info = catalog.queues[catalog.queue_id(name)]
        has_one_window, repeats = info.version == 1, {}
        for partition, group in enumerate(info.groups):
            if group not in shards:
                shards[group] = _GroupLog(list(distinct_chunks(replicas(group))), {}, {})
            shards[group].names[info.queue] = name
            shards[group].offsets[name, partition] = None
            if not has_one_window and (record := records(group).get((info.queue, partition))):
                repeats[partition] = record
        queues[name] = RecordedQueue(
            f"{cluster:032x}/{info.queue}",
            len(info.groups),
            info.config,
            {},
            repeats,
            has_one_window,
        )
    return Recording(where, queues, list(shards.values()))
