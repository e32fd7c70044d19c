"""Finds the offsets that have no message for a good reason, so that exports, replays and audits report no loss.

Either `keep_last` or `delete_key` has removed the message, or the promotion of a standby queue (a copy of
another cluster's) has skipped the offset. The files cannot show whether an absent message was removed or lost.
The last state of its Raft group can: it remembers each removal until the queue's retention has passed that
offset. Only queues with `index_keys` have removals. The offsets of a jump count as removed, and are never forgotten.

The files can outlast that memory. An export must then leave out the older messages, or it would report the
removed ones among them as a gap, or bring back those that are still stored. This module does not import Spark.

The last state records the skipped offsets too, unless the queue was deleted, or an older node has lost the record. Only
then is the group's whole log searched. From feature level 10, a promotion jumps instead, over batches that the log may
still store.
"""

from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from typing import TypeVar

from raftq.base.ids import PartitionNumber, QueueId
from raftq.base.jumps import Jumps
from raftq.broker.queue.administration.removal import skip_withheld
from raftq.broker.queue.administration.skipped_offsets import may_lack_record, skipped
from raftq.broker.queue.machine import QueueMachine
from raftq.broker.queue.state.partition import Partition
from raftq.client.reading.absent_offsets import NOTHING_ABSENT, AbsentOffsets, OffsetSet, united
from raftq.errors import Busy, Corrupted, RaftqError
from raftq.past.catalog import Catalog
from raftq.past.partition_routes import skip_markers_in, state_of
from raftq.spark.logs import machine_replay
from raftq.spark.logs.batch_copies import CopyChoice
from raftq.spark.logs.log_rows import entry_rows
from raftq.spark.logs.read_plan import PlannedReplica, by_group, portions
from raftq.spark.task_runner import IN_PROCESS, TaskRunner

AbsentInLogs = dict[tuple[int, int], AbsentOffsets]
"""By queue id and partition. One from which nothing is absent may be left out."""

_Key = tuple[QueueId, PartitionNumber]
_Found = set[tuple[_Key, tuple[int, int]]]
"""Pairs of a partition and one of its skipped ranges."""
_Result = TypeVar("_Result")


def find_skipped(planned: Sequence[PlannedReplica], choice: CopyChoice) -> AbsentInLogs:
    """Find the skipped offsets by replaying the groups into which a partition was imported. Raises: Busy."""
    imported: dict[int, set[_Key]] = {}
    for series in choice.offsets:
        if series.arrival:  # Above 0 once the partition was imported into this group.
            key = QueueId(series.queue), PartitionNumber(series.partition)
            imported.setdefault(series.group, set()).add(key)
    groups = {group: each for group, each in by_group(planned).items() if group in imported}
    found: _Found = set()
    recorded: set[_Key] = set()
    absent: AbsentInLogs = {}
    for replicas in groups.values():
        machine = last_state(replicas)
        if machine is None:
            continue
        for queue in machine.queues():
            for partition in machine.partitions_of(queue):
                key = queue, partition.number
                found.update((key, each) for each in skipped(partition))
                if partition.jumps:
                    absent[key] = of_jumps(partition.jumps)
                if not may_lack_record(partition):
                    recorded.add(key)
    for group, replicas in groups.items():
        if wanted := imported[group] - recorded:
            found |= _from_best(replicas, partial(_in_earlier_states, wanted)) or set()
            found.update(_in_marker_commands(wanted, replicas))
            absent = jumps_in_log(replicas, wanted) | absent
    by_partition: dict[_Key, list[tuple[int, int]]] = {}
    for key, offsets in found:
        by_partition.setdefault(key, []).append(offsets)
    for key, ranges in by_partition.items():
        absent[key] = AbsentOffsets(skipped=united(sorted(ranges))) | absent.get(key, NOTHING_ABSENT)
    return absent


def of_jumps(jumps: Jumps) -> AbsentOffsets:
    return AbsentOffsets(removed=united(jumps), jumps=jumps)


def jumps_in(states: Iterable[QueueMachine], partitions: Collection[tuple[int, int]]) -> AbsentInLogs:
    """The jumps of each partition in the last of the states that has it."""
    found: dict[tuple[int, int], Jumps] = {}
    for machine in states:
        for queue, number in partitions:
            state = state_of(machine, QueueId(queue), PartitionNumber(number))
            if state is not None and state.jumps:
                found[queue, number] = state.jumps
    return {key: of_jumps(jumps) for key, jumps in found.items()}


def jumps_in_log(replicas: Sequence[PlannedReplica], partitions: Collection[tuple[int, int]]) -> AbsentInLogs:
    """Replay a group's whole log for the jumps of partitions that its last state may lack. Raises: Busy."""
    return _from_best(replicas, lambda one: jumps_in(_states(one, from_oldest=True), partitions)) or {}


def last_state(replicas: Sequence[PlannedReplica]) -> QueueMachine | None:
    """The state at the end of a group's log, or None if no replica can be replayed. Raises: Busy."""
    return _from_best(replicas, _last_state)


def _from_best(
    replicas: Sequence[PlannedReplica], replay: Callable[[PlannedReplica], _Result | None]
) -> _Result | None:
    """The result of the furthest replica that can be replayed. The read that follows reports any damage."""
    # `marked_through` is how far a replica is known to be committed.
    ranked = sorted(replicas, key=lambda one: (one.marked_through, one.replica.last_index))
    is_changing = False
    for one in reversed(ranked):
        try:
            result = replay(one)
        except Busy, FileNotFoundError:  # A running node replaces its snapshots.
            is_changing = True
            continue
        if result is not None:
            return result
    if is_changing:
        raise Busy(f"the files of group {replicas[0].group} changed while they were read; retry")
    return None


def _states(one: PlannedReplica, *, from_oldest: bool) -> Iterator[QueueMachine]:
    """Yield each state from the newest or oldest snapshot on, as far as a replay gets. The object is reused."""
    directory, replica = one.directory, one.replica
    with suppress(Corrupted):
        if starts := machine_replay.starts(directory, replica):
            bounds = {"start": starts[0 if from_oldest else -1], "stop": replica.last_index}
            for _, machine in machine_replay.states(directory, replica, **bounds):
                yield machine


def _last_state(one: PlannedReplica) -> QueueMachine | None:
    last = None
    for machine in _states(one, from_oldest=False):
        last = machine
    return last


def _in_earlier_states(wanted: Collection[_Key], one: PlannedReplica) -> _Found | None:
    """Find skipped offsets in the states since the oldest snapshot.

    A partition skips nothing once it is in service, so its first state after arriving is enough.
    """
    found: _Found | None = None
    awaited = set(wanted)
    for machine in _states(one, from_oldest=True):
        found = found or set()
        for key in list(awaited):
            partition = machine.partition_state(*key)
            if partition is not None and partition.arrival:
                awaited.remove(key)
                found.update((key, each) for each in skipped(partition))
        if not awaited:
            break
    return found


def _in_marker_commands(wanted: Collection[_Key], replicas: Sequence[PlannedReplica]) -> _Found:
    """Find skipped offsets in the commands, since entries older than the oldest snapshot cannot be replayed."""
    found: _Found = set()
    for portion in portions(replicas, once=True):
        for row in (row for chunk in portion for row in entry_rows(chunk)):
            with suppress(RaftqError):  # The read that follows reports the damage.
                markers = skip_markers_in(row.found.entry) if row.found else ()
                found.update((key, offsets) for key, offsets in markers if key in wanted)
    return found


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
