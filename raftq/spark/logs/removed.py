"""Finds the offsets that `keep_last` and `delete_key` have removed, by replaying logs. It does not import Spark.

The files cannot show whether an absent message was removed or lost. The last state of its group can: a log
remembers each removal until its retention has passed that offset. Only queues with `index_keys` have removals.

The files can outlast that memory. An export must then leave out the older messages, or it would report the
removed ones among them as a gap, or bring back those that are still stored.
"""

from collections.abc import Collection, Sequence
from functools import partial
from typing import NamedTuple

from raftq.ids import Partition, QueueId
from raftq.past.catalog import Catalog
from raftq.past.moves import state_of
from raftq.queue.administration.withholding import skip_withheld
from raftq.queue.state.partition import Partition as PartitionState
from raftq.queue.structures.ranges import RangeSet
from raftq.spark.logs.plan import Planned, by_group
from raftq.spark.logs.skipped import last_state
from raftq.spark.tasks import IN_PROCESS, Tasks


class Removals(NamedTuple):
    """What the state of a partition says about its removed messages."""

    offsets: RangeSet
    known_from: int
    """Nothing below this offset is retained, and the state cannot tell what was deleted there."""

    @classmethod
    def of(cls, partition: PartitionState) -> "Removals":
        if not partition.is_opted_in or not partition.config.index_keys:
            return cls(offsets=partition.line.removed, known_from=0)
        beyond_audit_retention = min(partition.line.floor, partition.line.audit_from)
        known_from = skip_withheld(partition, max(partition.line.released, beyond_audit_retention))
        return cls(offsets=partition.line.removed, known_from=known_from)


RemovedInLogs = dict[tuple[int, int], Removals]
"""By queue id and partition. One that cannot have removed a message is left out."""


def find_removed(
    planned: Sequence[Planned], catalog: Catalog, queues: Collection[int], tasks: Tasks = IN_PROCESS
) -> RemovedInLogs:
    """The removals of these queues. A group that cannot be replayed has none. Raises: Busy."""
    partitions_by_group: dict[int, list[tuple[int, int]]] = {}
    for queue_id in queues:
        queue = catalog.queues.get(queue_id)
        if queue is None or not queue.config.get("index_keys"):
            continue
        # During a move, the metadata may already name the target while only the source has the state.
        for group in catalog.groups_of(queue_id):
            partitions = partitions_by_group.setdefault(group, [])
            partitions += [(queue_id, number) for number in range(len(queue.groups))]
    work = [
        partial(_removed_in_group, replicas, partitions_by_group[group])
        for group, replicas in by_group(planned).items()
        if group in partitions_by_group
    ]
    removed: RemovedInLogs = {}
    for of_group in tasks.stream(work):
        removed |= of_group
    return removed


def _removed_in_group(
    replicas: Sequence[Planned], partitions: Sequence[tuple[int, int]]
) -> RemovedInLogs:
    machine = last_state(replicas)
    if machine is None:
        return {}
    removed: RemovedInLogs = {}
    for queue, number in partitions:
        state = state_of(machine, QueueId(queue), Partition(number))
        if state is not None and state.is_opted_in:
            removed[queue, number] = Removals.of(state)
    return removed
