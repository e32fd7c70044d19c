"""Keeps each key of a queue with `index_keys` in its own partition.

`read_key` and conditions look for a key only there, so a message that is stored elsewhere could not be
found, and would not advance the key's version. Only admission checks this: a log that already has
such a message replays as before.
"""

from collections.abc import Iterable

from raftq.base.placement.partitioner import partition_of_hash
from raftq.broker.queue.state.partition import Partition
from raftq.errors import InvalidArgument


def misplaced_key(partition: Partition, key_hashes: Iterable[int]) -> InvalidArgument | None:
    """The error for the first key that belongs in another partition. Hash 0 is no key."""
    count = partition.config.partitions
    if count == 1:
        return None
    for key_hash in filter(None, key_hashes):
        home = partition_of_hash(key_hash, count)
        if home != partition.number:
            return InvalidArgument(
                f"queue {partition.queue} has index_keys, and a key for partition "
                f"{partition.number} belongs in partition {home}, where read_key looks for it; "
                "send the messages by key. A mirror needs a new target with as many partitions "
                "as its source, and without index_keys if the source has gained partitions"
            )
    return None
