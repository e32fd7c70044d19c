"""Finds the partition of a bare offset, one that a caller has given without its partition.

Each partition counts its own offsets, so a guess among several would read, skip or delete the wrong messages.
"""

from raftq.base.ids import PartitionNumber
from raftq.errors import InvalidArgument


def only_partition(
    queue: str, partitions: int, remedy: str = "name the offset's partition (partition=N, or --partition N)"
) -> PartitionNumber:
    """Return the partition of a bare offset in a queue with this many. Raises: InvalidArgument if it has several."""
    if partitions > 1:
        raise InvalidArgument(f"queue {queue!r} has {partitions} partitions, each with its own offsets; {remedy}")
    return PartitionNumber(0)
