"""Which messages a source has discarded as duplicates, from its own records.

Applying `dedup_window` to the recorded times cannot tell, because the window may have changed.
"""

from bisect import bisect_right
from collections import deque
from functools import partial
from typing import NamedTuple

from raftq import levels
from raftq.client.partitions import PartitionClient
from raftq.errors import AccessDenied, Corrupted, UnsupportedVersion
from raftq.federation.copying.paging import PagedRanges
from raftq.ids import Partition, QueueId
from raftq.queue.administration.unsettled import unsettled
from raftq.queue.machine import QueueMachine
from raftq.queue.state.group import State
from raftq.queue.state.partition import Partition as PartitionState
from raftq.queue.structures.ranges import union
from raftq.spark.logs import machine_replay
from raftq.spark.logs.plan import Planned
from raftq.tasks import together
from raftq.wire import operations as ops

Ranges = list[tuple[int, int]]
"""Ascending (start, stop) offsets that do not overlap."""


class DuplicateRecord(NamedTuple):
    """Among the `known` offsets of a partition, exactly the `repeated` ones were duplicates."""

    known: Ranges
    repeated: Ranges

    def is_repeat(self, offset: int) -> bool | None:
        """None if that is not recorded."""
        return _contains(self.repeated, offset) if _contains(self.known, offset) else None

    def merged(self, other: "DuplicateRecord") -> "DuplicateRecord":
        return DuplicateRecord(
            list(union([*self.known, *other.known])), list(union([*self.repeated, *other.repeated]))
        )


def _contains(ranges: Ranges, offset: int) -> bool:
    at = bisect_right(ranges, offset, key=lambda each: each[1])
    return at < len(ranges) and ranges[at][0] <= offset


def _repeated() -> PagedRanges:
    return PagedRanges(lambda page: page.get("repeated", ()))


def _record_of(listed: PagedRanges, released: int) -> DuplicateRecord:
    """A partition forgets its records below `released`."""
    start = max(released, *(page["recorded_from"] for page in listed.pages))
    repeated = ((each.start, each.stop) for each in listed.ranges)
    return DuplicateRecord(list(union([(start, listed.pages[0]["end"])])), list(union(repeated)))


async def read_cluster(
    client: PartitionClient, name: str, partitions: int
) -> dict[int, DuplicateRecord]:
    """By partition, where the cluster reports them. Nodes of release 0.2.0 do not."""

    async def pages_of(partition: int) -> PagedRanges | None:
        request = ops.UNSETTLED(name=name, partition=partition, start=0)
        try:
            listed = await _repeated().fetch(client, request)
        except (UnsupportedVersion, AccessDenied):
            return None
        return listed if all("repeated" in page for page in listed.pages) else None

    found = dict(enumerate(await together(map(pages_of, range(partitions)))))
    described = await client.call(ops.DESCRIBE_QUEUE(name=name))
    return {
        each["partition"]: _record_of(pages, each["released"])
        for each in described["partitions"]
        if (pages := found.get(each["partition"]))
    }


def read_replica(one: Planned) -> dict[tuple[int, int], DuplicateRecord]:
    """By queue id and partition, from the replica's last snapshot and the entries after it."""
    try:
        starts = machine_replay.starts(one.directory, one.replica)
        if not starts:
            return {}
        stop = one.replica.last_index
        states = machine_replay.states(one.directory, one.replica, start=starts[-1], stop=stop)
        [(_, machine)] = deque(states, maxlen=1)
    except (Corrupted, FileNotFoundError):  # A running node replaces its snapshots.
        return {}
    return {(queue, at): _read_machine(machine, queue, at) for queue, at, _ in machine.partitions()}


def read_partition(partition: PartitionState) -> DuplicateRecord:
    """From the state that a backup has saved."""
    shared = State().shared
    shared.level = levels.BACKUPS.level
    listed = _repeated().read(lambda start: unsettled(partition, start, shared))
    return _record_of(listed, partition.released)


def _read_machine(machine: QueueMachine, queue: QueueId, partition: Partition) -> DuplicateRecord:
    listed = _repeated().read(partial(machine.unsettled, queue, partition))
    [state] = (each for each in machine.partitions_of(queue) if each.number == partition)
    return _record_of(listed, state.released)
