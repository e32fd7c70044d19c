"""Reads the stored batch of one message that a replica must still have, such as a dead letter."""

from raftq.base.ids import Offset, PartitionNumber, QueueId
from raftq.errors import Corrupted, ReplicaDamaged
from raftq.log.host import Group
from raftq.log.storage.reading import StoredBatch


def batch_at(group: Group, queue: QueueId, partition: PartitionNumber, offset: Offset) -> StoredBatch:
    """Return the batch that has `offset`. Raises: ReplicaDamaged, which clients retry on the next leader."""
    problem = f"offset {offset} of partition {partition} cannot be read here"
    try:
        found = group.log.batches(queue, partition, offset, Offset(offset + 1), 1)
    except (Corrupted, OSError) as error:
        raise ReplicaDamaged(f"{problem}: {error}") from error
    if not found:
        raise ReplicaDamaged(problem)
    return found[0]
