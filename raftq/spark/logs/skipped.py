"""Finds the offsets that the promotion of a standby queue has skipped, so that readers report no loss there.

A standby queue copies one of another cluster. The last state of its Raft group records the skipped offsets,
unless the queue was deleted, or an older node has lost the record. Only then is the group's whole log searched.
From feature level 10, a promotion jumps instead, over batches that the log may still store.
This module does not import Spark.
"""

from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from typing import TypeVar

from raftq.base.ids import PartitionNumber, QueueId
from raftq.base.jumps import Jumps
from raftq.broker.queue.administration.skipped import may_lack_record, skipped
from raftq.broker.queue.machine import QueueMachine
from raftq.client.reading.absent import NOTHING_ABSENT, AbsentOffsets, united
from raftq.errors import Busy, Corrupted, RaftqError
from raftq.past.moves import skip_markers_in, state_of
from raftq.spark.logs import machine_replay
from raftq.spark.logs.copies import CopyChoice
from raftq.spark.logs.plan import PlannedReplica, by_group, portions
from raftq.spark.logs.rows import entry_rows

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
