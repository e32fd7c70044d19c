"""Finds the offsets that have no message for a good reason, so that exports, replays and audits report no loss.

Either `keep_last` or `delete_key` has removed the message, or the promotion of a standby queue (a copy of
another cluster's) has skipped the offset. The files cannot show whether an absent message was removed or lost.
The last state of its Raft group can: it remembers each removal until the queue's retention has passed that
offset. Only queues with `index_keys` have removals. The offsets of a jump count as removed, and are never forgotten.

The files can outlast that memory. An export must then leave out the older messages, or it would report the
removed ones among them as a gap, or bring back those that are still stored. This module does not import Spark.
"""

from collections.abc import Collection, Sequence
from functools import partial

from raftq.base.ids import PartitionNumber, QueueId
from raftq.broker.queue.administration.skipped import skipped
from raftq.broker.queue.administration.withholding import skip_withheld
from raftq.broker.queue.state.partition import Partition
from raftq.client.reading.absent import AbsentOffsets, OffsetSet, united
from raftq.past.catalog import Catalog
from raftq.past.moves import state_of
from raftq.spark.logs.plan import PlannedReplica, by_group
from raftq.spark.logs.skipped import AbsentInLogs, jumps_in_log, last_state, of_jumps
from raftq.spark.tasks import IN_PROCESS, TaskRunner


def absent_from(partition: Partition) -> AbsentOffsets:
    """What a partition's state has on record as absent."""
    line = partition.bounds
    # A partition opts in when it first removes or forgets keys, or uses erasure.
    may_have_deleted = partition.is_opted_in and partition.config.index_keys
    return AbsentOffsets(
        skipped=OffsetSet(list(skipped(partition))),
        removed=OffsetSet(list(line.removed)) | united(partition.jumps),
        jumps=partition.jumps,
        # Below this offset, the state may have forgotten removals, or hides messages from readers.
        known_from=skip_withheld(partition, line.removals_known_from) if may_have_deleted else 0,
    )


def of_queue(found: AbsentInLogs, queue_id: int) -> dict[int, AbsentOffsets]:
    """The absent offsets of one queue, by partition."""
    return {number: absent for (queue, number), absent in found.items() if queue == queue_id}


def find_absent(
    planned: Sequence[PlannedReplica], catalog: Catalog, queues: Collection[int], tasks: TaskRunner = IN_PROCESS
) -> AbsentInLogs:
    """The removals and jumps of these queues. A group that cannot be replayed has none. Raises: Busy."""
    partitions_by_group: dict[int, list[tuple[int, int]]] = {}
    for queue_id in queues:
        # While a partition moves, the metadata may name its new group though only the old one has the state.
        for group in catalog.groups_of(queue_id):
            partitions = partitions_by_group.setdefault(group, [])
            partitions += [(queue_id, number) for number in range(len(catalog.queues[queue_id].groups))]
    deleted = catalog.deleted_at.keys() & queues
    work = [
        partial(_absent_in_group, replicas, partitions_by_group[group], deleted)
        for group, replicas in by_group(planned).items()
        if group in partitions_by_group
    ]
    absent: AbsentInLogs = {}
    for of_group in tasks.stream(work):
        absent |= of_group
    return absent


def _absent_in_group(
    replicas: Sequence[PlannedReplica], partitions: Sequence[tuple[int, int]], deleted: Collection[int]
) -> AbsentInLogs:
    gone = [(queue, number) for queue, number in partitions if queue in deleted]
    absent = jumps_in_log(replicas, gone) if gone else {}
    machine = last_state(replicas)
    if machine is None:
        return absent
    for queue, number in partitions:
        state = state_of(machine, QueueId(queue), PartitionNumber(number))
        if state is None:
            continue
        if state.is_opted_in and state.config.index_keys:
            absent[queue, number] = absent_from(state)
        elif state.jumps:
            absent[queue, number] = of_jumps(state.jumps)
    return absent
