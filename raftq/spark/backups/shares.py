"""Divides a backup among Spark tasks, and reads its batches and its partitions' saved states.

A backup stores each partition's batches in files called pieces. A share is the consecutive pieces that one task
reads. The audit of a backup, its tables, and exports and replays from it all read through this module.
"""

from bisect import bisect_right
from collections.abc import Collection, Iterable, Iterator, Sequence
from functools import lru_cache
from typing import Final, NamedTuple

from raftq.base.batch import Header
from raftq.base.ids import PartitionNumber
from raftq.base.limits import MIB
from raftq.broker.queue.administration.skipped import revealed_by_batches
from raftq.broker.queue.moving import pieces, state_stream
from raftq.broker.queue.state.partition import Partition
from raftq.client.reading.absent import AbsentOffsets, OffsetSet
from raftq.copies.backup.manifest import Manifest, SavedPartition, SavedPiece, SavedQueue
from raftq.copies.backup.repository import BackupRepository
from raftq.errors import Corrupted, QueueNotFound
from raftq.log.machine import finish
from raftq.spark.logs.absent import absent_from

TASK_BYTES: Final = 64 * MIB
_FILE_BYTES: Final = MIB // 8
"""Opening a file costs about as much as reading this many bytes."""

Batches = list[tuple[pieces.CopiedBatch, Header]]


class BackupPartition(NamedTuple):
    """A partition, and the Raft group that had it at the time of the backup."""

    queue: int
    queue_name: str
    partition: int
    group: int | None


class BackupShare(NamedTuple):
    """Consecutive pieces of one partition."""

    place: BackupPartition
    pieces: Sequence[SavedPiece]

    @property
    def weight(self) -> int:
        return _FILE_BYTES + sum(each.size + _FILE_BYTES for each in self.pieces)


def partitions_of(queues: Iterable[SavedQueue]) -> Iterator[tuple[BackupPartition, SavedPartition]]:
    for queue in queues:
        for number, saved in enumerate(queue.partitions):
            group = queue.groups[number] if queue.groups else None
            yield BackupPartition(queue.id, queue.name, number, group), saved


def select_queues(manifest: Manifest, wanted: Collection[str] | None) -> list[SavedQueue]:
    """Select queues by name or, where that matches none, by id. None selects all. Raises: QueueNotFound."""
    if wanted is None:
        return manifest.queues
    refuse_incomplete(manifest, wanted)
    known = {str(each.id): each for each in manifest.queues}
    known |= {each.name: each for each in manifest.queues}
    if unknown := sorted(set(wanted) - known.keys()):
        names = ", ".join(sorted(each.name for each in manifest.queues)[:20]) or "none"
        raise QueueNotFound(f"backup {manifest.name} has no queue {unknown[0]!r}; it has: {names}")
    ids = {known[name].id for name in wanted}
    return [each for each in manifest.queues if each.id in ids]


def refuse_incomplete(manifest: Manifest, wanted: Collection[str]) -> None:
    """Raise QueueNotFound for a wanted queue that was being imported, so that the backup lacks its messages."""
    for name in manifest.incomplete:
        if name in wanted:
            raise QueueNotFound(lacking(manifest, name))


def lacking(manifest: Manifest, queue: str) -> str:
    return f"backup {manifest.name} lacks the messages of queue {queue!r}, which was being imported"


def split(place: BackupPartition, saved: SavedPartition) -> Iterator[BackupShare]:
    """Divide a partition into shares that each fit a task. A partition without pieces gets one."""
    first = size = 0
    for at, piece in enumerate(saved.pieces):
        if size >= TASK_BYTES:
            yield BackupShare(place, saved.pieces[first:at])
            first, size = at, 0
        size += piece.size + _FILE_BYTES
    yield BackupShare(place, saved.pieces[first:])


def pack(weights: Iterable[int]) -> list[slice]:
    """Group consecutive items into tasks by their weights, and return each task's slice."""
    tasks: list[slice] = []
    size = 0
    for at, weight in enumerate(weights):
        if tasks and size + weight <= TASK_BYTES:
            tasks[-1], size = slice(tasks[-1].start, at + 1), size + weight
        else:
            tasks.append(slice(at, at + 1))
            size = weight
    return tasks


def read_piece(repository: BackupRepository, place: BackupPartition, piece: SavedPiece) -> Batches:
    """Read a piece, and verify it and each batch. Raises: Corrupted, UnsupportedVersion, OSError."""
    data = repository.get(piece.digest)
    try:
        found = pieces.decode(data, PartitionNumber(place.partition))
    except Corrupted as error:
        raise Corrupted(f"objects/{piece.digest}: {error}") from error
    offsets: list[tuple[int, int]] = []
    for each, header in found:
        if header.queue != place.queue:
            raise Corrupted(f"objects/{piece.digest} has a batch of queue {header.queue}")
        start = offsets.pop()[0] if offsets and offsets[-1][1] == each.base_offset else None
        offsets.append((each.base_offset if start is None else start, each.base_offset + header.count))
    if offsets != piece.ranges:
        raise Corrupted(f"objects/{piece.digest} has other offsets than the manifest says")
    return found


def read_state(repository: BackupRepository, place: BackupPartition, parts: Sequence[str]) -> Partition:
    """Decode a partition's saved state. Raises: Corrupted, UnsupportedVersion, OSError."""
    partition = finish(state_stream.decode([repository.get(digest) for digest in parts])).partition
    if (partition.queue, partition.number) != (place.queue, place.partition):
        raise Corrupted("the saved state belongs to another partition")
    return partition


def absent_offsets(
    repository: BackupRepository, place: BackupPartition, state: Partition, saved: Sequence[SavedPiece]
) -> AbsentOffsets:
    """The offsets that readers leave out: those removed by key, and those skipped when a standby queue was promoted.

    The batches reveal skipped offsets even if an older node had lost its record of them before the backup.

    `saved` are all pieces of the partition. Raises: Corrupted, UnsupportedVersion, OSError.
    """

    @lru_cache(maxsize=1)
    def batches_of(number: int) -> Batches:
        return read_piece(repository, place, saved[number])

    def batch_at(offset: int) -> tuple[int, Header] | None:
        number = bisect_right(saved, offset, key=lambda piece: piece.stop)
        if number == len(saved):
            return None
        for batch, header in batches_of(number):
            if batch.base_offset <= offset < batch.base_offset + header.count:
                return batch.base_offset, header
        return None

    return absent_from(state) | AbsentOffsets(skipped=OffsetSet(revealed_by_batches(state, batch_at)))


def damaged(backup: str, place: BackupPartition, error: Exception) -> Corrupted:
    return Corrupted(
        f"backup {backup} is damaged in partition {place.partition} of queue {place.queue_name!r}: {error}"
    )
