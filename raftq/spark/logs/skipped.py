"""Finds the offsets that promotions have skipped, by replaying the end of each log. It does not import Spark."""

from collections.abc import Sequence
from contextlib import suppress

from raftq.client.reading.skipped import Skipped
from raftq.errors import Busy, Corrupted
from raftq.queue.administration.skipped import skipped
from raftq.queue.machine import QueueMachine
from raftq.spark.logs import machine_replay
from raftq.spark.logs.copies import Choice
from raftq.spark.logs.plan import Planned, by_group

SkippedInLogs = dict[tuple[int, int], Skipped]
"""By queue id and partition. One that has skipped nothing is left out."""


def find_skipped(planned: Sequence[Planned], choice: Choice) -> SkippedInLogs:
    """Only the groups into which a partition was imported are replayed. Raises: Busy."""
    importing = {series.group for series in choice.offsets if series.arrival}
    found: SkippedInLogs = {}
    for group, replicas in by_group(planned).items():
        machine = _last_state(replicas) if group in importing else None
        if machine is None:
            continue
        for queue in machine.queues():
            for partition in machine.partitions_of(queue):
                if ranges := list(skipped(partition)):
                    found[queue, partition.number] = Skipped(ranges)
    return found


def _last_state(replicas: Sequence[Planned]) -> QueueMachine | None:
    """As far as a replica can be replayed. The read that follows reports any damage."""
    ranked = sorted(replicas, key=lambda one: (one.marked_through, one.replica.last_index))
    is_changing = False
    for one in reversed(ranked):
        try:
            machine = _replay(one)
        except (Busy, FileNotFoundError):  # A running node replaces its snapshots.
            is_changing = True
            continue
        if machine is not None:
            return machine
    if is_changing:
        raise Busy(f"the files of group {replicas[0].group} changed while they were read; retry")
    return None


def _replay(one: Planned) -> QueueMachine | None:
    directory, replica, machine = one.directory, one.replica, None
    with suppress(Corrupted):
        if starts := machine_replay.starts(directory, replica):
            bounds = {"start": starts[-1], "stop": replica.last_index}
            for _, state in machine_replay.states(directory, replica, **bounds):
                machine = state
    return machine
