"""Checks that every replica stores each message that the simulator's queue model still needs.

Compaction and the check in `kept.py` rely on the state machine to say what may go. This check uses the model,
so it also finds a state machine that wrongly considers a live message gone.
"""

from collections.abc import Iterator, Mapping

from raftq.base.ids import Offset
from raftq.base.limits import MIB
from raftq.errors import Corrupted
from raftq.log.host import Group
from raftq.log.storage.damage import UnrecordedDamageError
from raftq.log.storage.kept.lookup import UnrecordedLossError
from raftq.sim.checks.partition_model import PartitionKey
from raftq.sim.checks.queue_model import QueueModel
from raftq.sim.checks.replication import ViolationError

UNREADABLE = (Corrupted, OSError, UnrecordedDamageError, UnrecordedLossError)
"""The errors of `stored_ranges` on a damaged replica."""


def check_stored(replicas: Mapping[str, Group], model: QueueModel) -> None:
    """Check every replica, once the group has healed and its replicas are equal. Raises: ViolationError."""
    for where, partition in model.partitions.items():
        needed = list(filter(partition.is_certainly_needed, range(partition.next_offset)))
        for node, replica in replicas.items() if needed else ():
            try:
                ranges = list(stored_ranges(replica, where, needed[0], needed[-1] + 1))
            except UNREADABLE as error:
                raise ViolationError(f"{node} cannot read {where}: {error}") from None
            if lacking := sorted(set(needed).difference(*ranges)):
                raise ViolationError(f"{node} lacks the live offsets {lacking[:10]} of {where}")


def stored_ranges(replica: Group, where: PartitionKey, start: int, stop: int) -> Iterator[range]:
    """Yield the offsets of each batch that the replica stores there. This does not start a repair."""
    while start < stop:
        batches = replica.log.batches(*where, Offset(start), Offset(stop), MIB, records_damage=False)
        if not batches:
            return
        for batch in batches:
            start = batch.base_offset + batch.count
            yield range(batch.base_offset, start)
