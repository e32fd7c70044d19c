"""Defines `ReplaySpan`, the `Interval` of the nodes' logs: a snapshot of one replica, and entries from any."""

from bisect import bisect_left
from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

from raftq.broker.queue.machine import QueueMachine
from raftq.errors import Corrupted
from raftq.log.log_replay import AppliedCommand, Replay
from raftq.past import replica_directory as directories
from raftq.past.recorded_log import BEGINNING, Start
from raftq.spark.logs.event_scan import intact_entries, steps_of
from raftq.spark.logs.read_plan import PlannedReplica, SegmentChunk, distinct_chunks, most_recent, within


class ReplayStart(NamedTuple):
    """A state from which a replay can begin, and a replica that has it."""

    member: PlannedReplica
    start: Start

    def load(self) -> Replay[QueueMachine]:
        member = self.member
        return directories.begin(member.directory, member.replica, QueueMachine(), self.start)


class ReplaySpan(NamedTuple):
    """The entries after the last of `starts`, up to `last`; or the `problem` that prevents a group's replay."""

    group: int
    mark: int
    """The highest index that a replica knows to be committed."""
    starts: Sequence[ReplayStart] = ()
    """The earlier ones serve an audit if a running node has deleted the span's own snapshot."""
    chunks: Sequence[SegmentChunk] = ()
    last: int = 0
    is_last: bool = True
    problem: str = ""

    @property
    def after(self) -> int:
        return self.starts[-1].start.index

    def replay(self) -> tuple[Replay[QueueMachine], Iterator[AppliedCommand]]:
        if self.problem:
            raise Corrupted(self.problem)
        replay = self.starts[-1].load()
        entries = intact_entries(within(self.chunks, self.after, self.last))
        return replay, steps_of(replay, entries, self.mark if self.is_last else self.last)

    def as_gap(self, error: Corrupted) -> Corrupted:
        return error


def spans_of(members: Sequence[PlannedReplica], cuts: Iterable[int] = ()) -> list[ReplaySpan]:
    """A group's log from the earliest state on, divided at the first snapshot at or after each index in `cuts`."""
    group = members[0].group
    mark = max(member.marked_through for member in members)
    try:
        first = _earliest_start(members)
    except Corrupted as error:
        return [ReplaySpan(group, mark, problem=str(error))]
    snapshots = {
        snapshot.index: ReplayStart(member, directories.start_of(snapshot.meta))
        for member in members
        for snapshot in member.replica.snapshots
        if snapshot.meta and first.start.index < snapshot.index < member.marked_through
    }
    indexes = sorted(snapshots)
    positions = sorted({bisect_left(indexes, cut) for cut in cuts})
    later = [snapshots[indexes[position]] for position in positions if position < len(indexes)]
    starts = [first, *later]
    end = max(member.replica.last_index for member in members)
    lasts = [*(following.start.index for following in later), end]
    chunks = list(distinct_chunks(members))
    return [
        ReplaySpan(group, mark, starts[:number], chunks, last, is_last=number == len(starts))
        for number, last in enumerate(lasts, 1)
    ]


def newest_snapshots(members: Sequence[PlannedReplica]) -> Iterator[int]:
    """For each replica, the last index at which one of its snapshots can begin a span; or 0."""
    for member in members:
        indexes = (each.index for each in member.replica.snapshots if each.meta)
        yield max((index for index in indexes if index < member.marked_through), default=0)


def _earliest_start(members: Sequence[PlannedReplica]) -> ReplayStart:
    """The first state from which a replay can reach the end. Raises Corrupted if there is none."""
    best = most_recent(members)
    starts = [
        ReplayStart(one, start)
        for one in members
        # Its entries must reach those that the most recent replica has with their bodies.
        if one is best or one.marked_through >= best.replica.replayed_from
        for start in (directories.starts(one.directory, one.replica) if one.replica.replayed_from else [BEGINNING])
    ]
    if not starts:
        raise Corrupted("the log was compacted and has no valid snapshot to start from")
    return min(starts, key=lambda each: each.start.index)
