"""Checks a backup without a cluster."""

from collections.abc import Iterator, Sequence

from raftq.backup.cluster import Progress, no_progress
from raftq.backup.manifest import Manifest, SavedPartition, SavedQueue
from raftq.backup.repository import Repository
from raftq.errors import Corrupted
from raftq.ids import Partition
from raftq.queue.moving import backups, pieces
from raftq.queue.structures.ranges import RangeSet


def verify(
    repository: Repository,
    manifest: Manifest,
    queues: Sequence[SavedQueue] | None = None,
    progress: Progress = no_progress,
) -> None:
    """Read everything that a restore of the queues, by default of all, would read.

    Raises: Corrupted, UnsupportedVersion, OSError.
    """
    queues = manifest.queues if queues is None else queues
    done, total, where = 0, sum(each.size for each in queues), "its users"
    try:
        repository.get(manifest.users)
        for queue in queues:
            for number in range(len(queue.partitions)):
                where = f"partition {number} of queue {queue.name!r}"
                for size in _verify_partition(repository, queue, Partition(number)):
                    done += size
                    progress("verifying", done, total)
    except Corrupted as error:
        raise Corrupted(
            f"backup {manifest.name} is damaged in {where}: {error}; restore an earlier one with "
            "--backup, or make a new one with `raftq backup create --full`"
        ) from error


def _verify_partition(
    repository: Repository, queue: SavedQueue, number: Partition
) -> Iterator[int]:
    """Yields the size of each part that it has checked."""
    saved, stop = queue.partitions[number], 0
    for piece in saved.pieces:
        if ranges_of(repository.get(piece.digest), number) != piece.ranges:
            raise Corrupted(f"objects/{piece.digest} has other offsets than the manifest says")
        if piece.ranges[0][0] < stop:
            raise Corrupted(f"objects/{piece.digest} is out of order")
        stop = piece.stop
        yield piece.size
    importable(repository, (queue.id, number), saved)
    yield saved.state_bytes


def ranges_of(piece: bytes, number: Partition) -> list[tuple[int, int]]:
    """Verify a piece, and return the offsets of its batches. Raises: Corrupted."""
    offsets = RangeSet()
    for each, header in pieces.decode(piece, number):
        offsets.add(each.base_offset, each.base_offset + header.count)
    return list(offsets)


def importable(
    repository: Repository, key: tuple[int, int], saved: SavedPartition
) -> Iterator[bytes]:
    """The state to import. Raises: Corrupted, also if it needs a message that the pieces lack."""
    offsets = RangeSet()
    for piece in saved.pieces:
        for start, stop in piece.ranges:
            offsets.add(start, stop)
    parts = [repository.get(digest) for digest in saved.state]
    return backups.importable(key, parts, offsets, saved.arrived)
