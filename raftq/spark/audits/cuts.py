"""Divides the logs of a group's replicas into intervals, and checks one on all of them.

One replica is decoded. The others only recompute their hashes, and share its summary if those are equal.
A replica that differs, by damage or by compaction, is decoded too.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator, Sequence
from itertools import pairwise
from typing import Final, NamedTuple

from raftq.errors import Corrupted
from raftq.limits import MIB
from raftq.past.directory import start_of
from raftq.past.record import Start
from raftq.raft.entry import is_whole, replaced
from raftq.spark.audits import replicas
from raftq.spark.audits.buckets import send_batches
from raftq.spark.audits.integrity import ReadEntry
from raftq.spark.audits.stored import StoredCheck, StoredSummary
from raftq.spark.logs.copies import Choice
from raftq.spark.logs.events import earliest_start
from raftq.spark.logs.plan import Chunk, Planned, SegmentChunk, distinct_chunks, pack, within
from raftq.spark.logs.rows import entry_rows, publishes
from raftq.spark.shuffle import Output

INTERVAL_BYTES: Final = 64 * MIB
INTERVAL_ENTRIES: Final = 50_000
_INTERVALS_MIN: Final = 8
"""A short log gets smaller intervals, down to this fraction, so that it too runs in parallel."""


class ReplicaInterval(NamedTuple):
    """A range of indexes that no replica's start, end or commit mark divides; or some kept batches."""

    group: int
    chunks: dict[str, Sequence[Chunk]]
    """By node. Nodes on which it is committed come first."""
    bases: Sequence[int] = ()


class Compared(NamedTuple):
    """The summary of each node's copy of an interval, and their differences."""

    copies: dict[str, StoredSummary]
    comparison: replicas.Comparison


class ReplaySpan(NamedTuple):
    """The entries from the last of `starts` up to `last`; or why a group cannot be replayed."""

    starts: Sequence[tuple[Planned, Start]] = ()
    chunks: Sequence[SegmentChunk] = ()
    last: int = 0
    mark: int = 0
    is_last: bool = True
    problem: str = ""

    @property
    def after(self) -> int:
        return self.starts[-1][1].index

    def task_end(self, index: int) -> int:
        """Two intervals after `index`, so that a span of about one is not divided."""
        end = self.after if index < self.after else self.last
        return next(_cuts(within(self.chunks, index, end), 2), end)


class GroupCuts(NamedTuple):
    """The tasks of one group, in log order."""

    stored: list[list[ReplicaInterval]]
    replays: list[ReplaySpan]


def cut_group(members: Sequence[Planned], *, with_replays: bool) -> GroupCuts:
    group, chunks = members[0].group, list(distinct_chunks(members))
    cuts = sorted(set(_cuts(chunks)))
    ranked = sorted(members, key=lambda one: -one.marked_through)
    own = {one.node: list(one.chunks()) for one in ranked}
    bases = [one.replica.base.index for one in members]
    ends = (index for one in members for index in (one.marked_through, one.replica.last_index))
    tasks: dict[int, list[ReplicaInterval]] = {}
    for after, last in pairwise(sorted({0, *cuts, *bases, *ends})):
        parts: dict[str, Sequence[Chunk]] = {
            node: part for node, each in own.items() if (part := within(each, after, last))
        }
        tasks.setdefault(bisect_right(cuts, after), []).append(ReplicaInterval(group, parts, bases))
    kept = [
        [ReplicaInterval(group, {one.node: portion})]
        for one in members
        for portion in pack(map(one.kept_chunk, one.kept.ranges))
    ]
    return GroupCuts(
        [*kept, *tasks.values()], _replays(members, chunks, cuts) if with_replays else []
    )


def _cuts(chunks: Sequence[SegmentChunk], intervals: int = 0) -> Iterator[int]:
    """The indexes that end intervals of about equal cost, or each run of this many full ones."""
    costs = [
        (each.only, max(each.size / each.rows / INTERVAL_BYTES, 1 / INTERVAL_ENTRIES))
        for each in chunks
        if each.only
    ]
    total = sum(len(indexes) * cost for indexes, cost in costs)
    room = limit = intervals or min(max(total, 1) / _INTERVALS_MIN, 1)
    for indexes, cost in costs:
        index = indexes.start - 1
        while (following := index + max(round(room / cost), 1)) < indexes.stop:
            index, room = following, limit
            yield index
        room -= (indexes.stop - 1 - index) * cost


def _replays(
    members: Sequence[Planned], chunks: Sequence[SegmentChunk], cuts: Iterable[int]
) -> list[ReplaySpan]:
    """A replay begins at the first snapshot from each cut on."""
    try:
        first = earliest_start(members)
    except Corrupted as error:
        return [ReplaySpan(problem=str(error))]
    offered = {
        each.index: (one, start_of(each.meta))
        for one in members
        for each in one.replica.snapshots
        if each.meta and first[1].index < each.index < one.marked_through
    }
    indexes = sorted(offered)
    chosen = sorted({bisect_left(indexes, cut) for cut in cuts} - {len(indexes)})
    starts = [first, *(offered[indexes[at]] for at in chosen)]
    lasts = [*(start.index for _, start in starts[1:]), max(m.replica.last_index for m in members)]
    mark = max(one.marked_through for one in members)
    return [
        ReplaySpan(starts[:count], chunks, last, mark, count == len(starts))
        for count, last in enumerate(lasts, 1)
    ]


def read_chunks(chunks: Iterable[Chunk]) -> Iterator[ReadEntry]:
    for chunk in chunks:
        for row in entry_rows(chunk):
            if row.found is None:
                yield ReadEntry(row.index, None, row.chain_ok, row.error, publishes(row))
            else:
                yield ReadEntry(row.index, row.found.entry, row.chain_ok)


def check_copies(
    interval: ReplicaInterval, choice: Choice, output: Output | None, *, has_moves: bool
) -> Compared:
    """With `output`, the batches are also sent to meet a ledger."""
    group, copies, committed = interval.group, {}, {}
    decoded: list[tuple[replicas.Hashes, StoredSummary]] = []
    for node, chunks in interval.chunks.items():
        mark = chunks[0].marked_through
        hashes: replicas.Hashes = {}
        errors = [read.error for read in _hashed(chunks, hashes) if read.error] if decoded else []
        same = None if errors else next((each for each in decoded if each[0] == hashes), None)
        if same is None:
            check = StoredCheck(group, choice, has_moves=has_moves)
            for read in _hashed(chunks, hashes):
                if (batches := check.add(read)) and output:
                    send_batches(output, group, read, batches, choice, is_marked=read.index <= mark)
            same = hashes, check.finish()
            # Equal chain values prove equal bytes only where they verify.
            if not same[1].tally.violations and all(each[1] for each in hashes.values()):
                decoded.append(same)
        copies[node] = same[1]
        if hashes and next(iter(hashes)) <= mark:
            committed[node] = same[0]
    return Compared(copies, replicas.compare(committed, interval.bases))


def _hashed(chunks: Iterable[Chunk], hashes: replicas.Hashes) -> Iterator[ReadEntry]:
    for read in read_chunks(chunks):
        if (entry := read.entry) is not None:
            hashes[read.index] = entry.chain, read.chain_ok, is_whole(entry) or replaced(entry)
        yield read
