"""Opens a backup as a `Recording`, the input of `raftq export` and `raftq replay`.

Each partition is one input split, which reads the backup's files of batches (pieces) in order.
"""

import asyncio
from collections.abc import AsyncGenerator, Mapping, Sequence
from typing import NamedTuple

from raftq.base.ids import Micros, PartitionNumber
from raftq.client.partitions import PartitionClient, StoredBatch
from raftq.copies.backup.manifest import SavedPiece
from raftq.errors import Corrupted
from raftq.spark.backups import shares
from raftq.spark.backups.location import BackupLocation
from raftq.spark.pipeline import blocks
from raftq.spark.pipeline.recordings.recording import QueuePartition, RecordedQueue, Recording, Window, select
from raftq.spark.view.states import kinds_in_backup, saved_offsets


class _BackupSplit(NamedTuple):
    location: BackupLocation
    place: shares.BackupPartition
    pieces: Sequence[SavedPiece]
    start: int
    """No message below this offset is read, even if it is saved; see `AbsentOffsets.known_from`."""

    @property
    def key(self) -> QueuePartition:
        return self.place.queue_name, self.place.partition

    @property
    def offsets(self) -> dict[QueuePartition, range | None]:
        if not self.pieces:
            return {self.key: None}
        first_saved, _ = self.pieces[0].ranges[0]
        start = max(first_saved, self.start)
        return {self.key: range(start, max(start, self.pieces[-1].stop))}

    @property
    def weight(self) -> int:
        return sum(each.size for each in self.pieces)

    async def read(
        self, _client: PartitionClient | None, resume: Mapping[QueuePartition, int]
    ) -> AsyncGenerator[Window]:
        repository, number = self.location.open(), PartitionNumber(self.place.partition)
        for piece in self.pieces:
            if piece.stop <= resume.get(self.key, 0):
                continue
            try:
                # A slow store must not delay the other partitions of a timed replay.
                found = await asyncio.to_thread(shares.read_piece, repository, self.place, piece)
            except Corrupted as error:
                raise shares.damaged(str(self.location.name), self.place, error) from error
            stored = (StoredBatch(number, offset, Micros(time), memoryview(data)) for (offset, time, data), _ in found)
            for block in blocks.decode(stored):
                yield {self.key: [block]}


def open_backup(location: BackupLocation, wanted: Sequence[str]) -> Recording:
    """Open the wanted queues of a backup, or all.

    Raises: InvalidArgument, QueueNotFound, Corrupted, UnsupportedVersion, OSError.
    """
    repository = location.open()
    manifest = repository.manifest(location.name)
    location = location._replace(name=manifest.name)
    where = f"backup {manifest.name} in {repository.store}"
    shares.refuse_incomplete(manifest, wanted)
    by_name = {each.name: each for each in manifest.queues}
    queues, splits = {}, []
    for name in select(by_name, wanted, where):
        queue, absent, kinds = by_name[name], {}, {}
        for place, saved in shares.partitions_of([queue]):
            try:
                state = shares.read_state(repository, place, saved.state)
                own = shares.absent_offsets(repository, place, state, saved.pieces)
            except Corrupted as error:
                raise shares.damaged(manifest.name, place, error) from error
            absent[place.partition] = own
            kinds[place.partition] = kinds_in_backup(state, saved_offsets(saved.pieces), own.skipped)
            splits.append(_BackupSplit(location, place, saved.pieces, start=own.known_from))
        queues[name] = RecordedQueue(
            f"{manifest.cluster}/{queue.id}",
            len(queue.partitions),
            queue.config,
            absent=absent,
            kinds=kinds,
        )
    return Recording(where, queues, splits, has_deliveries=False, is_secured=manifest.is_secured)
