"""Reads which messages the source of `raftq replay` has discarded as duplicates, according to its own records.

Applying `dedup_window` to the recorded times cannot tell, because the window may have changed, and the first
use of an id may be gone. A replay guesses in that way only for the offsets that are not `known` here.

`client/reading/duplicate_records.py` collects the records, from a cluster, from a replica's files or from a
backup. This module reduces them to a `DuplicateRecord`, which is sent to Spark tasks and stored in exports.
"""

from bisect import bisect_right
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

from raftq.base import levels
from raftq.base.ids import Partition, QueueId
from raftq.base.task_groups import together
from raftq.base.wire import operations as ops
from raftq.broker.queue.administration.unsettled import unsettled
from raftq.broker.queue.machine import QueueMachine
from raftq.broker.queue.state.group import QueueGroupState
from raftq.broker.queue.state.partition import Partition as PartitionState
from raftq.broker.queue.structures.ranges import union
from raftq.client.partitions import PartitionClient
from raftq.client.reading.duplicate_records import DuplicateRecords
from raftq.errors import AccessDenied, Corrupted
from raftq.spark.logs import machine_replay
from raftq.spark.logs.plan import PlannedReplica

Ranges = list[tuple[int, int]]
"""Half-open (start, stop) pairs of offsets, which ascend and do not overlap."""


class DuplicateRecord(NamedTuple):
    """Among the `known` offsets of a partition, exactly the `repeated` ones were duplicates."""

    known: Ranges
    repeated: Ranges

    def is_repeat(self, offset: int) -> bool | None:
        """Return whether the message was a duplicate, or None if that is not known."""
        if not _contains(self.known, offset):
            return None
        return _contains(self.repeated, offset)

    def merged(self, other: "DuplicateRecord") -> "DuplicateRecord":
        return DuplicateRecord(
            known=list(union([*self.known, *other.known])), repeated=list(union([*self.repeated, *other.repeated]))
        )


def _contains(ranges: Ranges, offset: int) -> bool:
    index = bisect_right(ranges, offset, key=_stop_of)
    if index == len(ranges):
        return False
    start, _ = ranges[index]
    return start <= offset


def _stop_of(pair: tuple[int, int]) -> int:
    _, stop = pair
    return stop


def _record_of(records: DuplicateRecords, truncated_below: int) -> DuplicateRecord:
    """Reduce the records of a whole partition. It has forgotten those below `truncated_below`."""
    end = records.pages[0]["end"]  # The pages are responses to the operation `unsettled`.
    repeated = list(records.repeated.covered(0, end))
    complete = (max(truncated_below, records.recorded_from), end)
    # A message that is still needed is no duplicate, even where the records around it are gone. If it were
    # left to a guess, the replay could take an earlier duplicate for the first use of its id, and drop it.
    known = [complete, *records.needed.covered(0, end)]
    return DuplicateRecord(known=list(union(known)), repeated=list(union(repeated)))


async def read_cluster(client: PartitionClient, name: str, partitions: int) -> dict[int, DuplicateRecord]:
    """Return the records by partition, except where the user may not read them."""

    async def records_of(partition: int) -> DuplicateRecords | None:
        async def page_at(start: int) -> ops.Unsettled:
            return await client.call(ops.UNSETTLED(name=name, partition=partition, start=start))

        records = DuplicateRecords()
        try:
            await records.fetch(page_at)
            await records.fetch_needed(page_at, records.recorded_from)
        except AccessDenied:
            return None
        return records

    fetched = dict(enumerate(await together(map(records_of, range(partitions)))))
    # This request must follow the pages, so that it covers whatever the partitions forgot meanwhile.
    described = await client.call(ops.DESCRIBE_QUEUE(name=name))
    by_partition = {}
    for description in described["partitions"]:
        records = fetched.get(description["partition"])
        if records is not None:
            # `released` is the offset below which the partition is truncated.
            by_partition[description["partition"]] = _record_of(records, description["released"])
    return by_partition


def read_replica(planned: PlannedReplica) -> dict[tuple[int, int], DuplicateRecord]:
    """Return the records by queue id and partition, from a replica's last snapshot and the entries after it."""
    try:
        # The indexes from which a replay can begin.
        starts = machine_replay.starts(planned.directory, planned.replica)
        if not starts:
            return {}
        states = machine_replay.states(
            planned.directory, planned.replica, start=starts[-1], stop=planned.replica.last_index
        )
        _, machine = deque(states, maxlen=1).pop()  # Only the last state is wanted.
    except Corrupted, FileNotFoundError:
        return {}  # A running node may replace a snapshot while it is read.
    return {(queue, partition): read_machine(machine, queue, partition) for queue, partition, _ in machine.partitions()}


def read_partition(partition: PartitionState) -> DuplicateRecord:
    """Return the record of a partition whose state a backup has saved."""
    # A backup does not hold the group's state. Only its feature level matters here, and a group that was
    # backed up had at least the level of backups.
    shared = QueueGroupState().shared
    shared.level = levels.BACKUPS.level
    return _read_pages(lambda start: unsettled(partition, start, shared), partition.bounds.released)


def read_machine(machine: QueueMachine, queue: QueueId, partition: Partition) -> DuplicateRecord:
    """Return the record of a partition that is in service."""
    [state] = (state for state in machine.partitions_of(queue) if state.number == partition)
    return _read_pages(partial(machine.unsettled, queue, partition), state.bounds.released)


def _read_pages(page_at: Callable[[int], Any], truncated_below: int) -> DuplicateRecord:
    records = DuplicateRecords()
    records.read(page_at)
    records.read_needed(page_at, records.recorded_from)
    return _record_of(records, truncated_below)
