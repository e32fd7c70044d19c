"""Divides the logs of a Raft group's replicas into Spark tasks, for the audit's `runner`.

A cut is an index at which one task ends and the next begins. Cuts are placed so that tasks cost about the
same. Between two cuts, the log is divided further into intervals wherever a replica starts, ends or has its
commit mark (the commit index recorded in its files). So each replica has an interval either whole or not at
all, and either committed or not:

    cuts        |                 |                 |
    node a      |=================|==========m====  |      m is the commit mark
    node b      |        =========|==========m      |
    intervals   |   1   |    2    |     3    | 4 |

A replay can begin only at a snapshot, so it has its own division into spans, each from the first snapshot
at or after a cut to the next such snapshot. A span also begins at each replica's newest snapshot, so that even a
short log shows a snapshot that loads wrongly, or a node whose state has left the log's.
"""

from bisect import bisect_right
from collections.abc import Iterator, Sequence
from itertools import pairwise
from typing import Final, NamedTuple

from raftq.base.limits import MIB
from raftq.spark.logs.plan import Chunk, PlannedReplica, SegmentChunk, distinct_chunks, pack, within
from raftq.spark.logs.spans import ReplaySpan, newest_snapshots, spans_of

INTERVAL_BYTES: Final = 64 * MIB
INTERVAL_ENTRIES: Final = 50_000
"""A full task has reached one of these limits. Costs are measured in full tasks."""
_TASKS_MIN: Final = 8
"""A short log is cut into this many tasks, so that it too runs in parallel; but into fewer if they would
each be below an eighth of a full task."""
_REPLAY_TASK_COST: Final = 2
"""A span costs about one full task, or somewhat more. This leaves a margin, so that it is rarely divided."""


class ReplicaInterval(NamedTuple):
    """An interval on all replicas that have it; or some batches that one replica has kept from truncated entries."""

    group: int
    chunks: dict[str, Sequence[Chunk]]
    """By node. Nodes on which the interval is committed come first, so that their copy is the one decoded."""
    bases: Sequence[int] = ()
    """The index after which each replica's log starts."""


class GroupCuts(NamedTuple):
    """The tasks of one group, in log order."""

    stored: list[list[ReplicaInterval]]
    """The intervals of each task that checks what is stored."""
    replays: list[ReplaySpan]


def cut_group(members: Sequence[PlannedReplica], *, with_replays: bool) -> GroupCuts:
    group = members[0].group
    chunks = list(distinct_chunks(members))
    cuts = sorted(set(_cuts(chunks)))
    highest_mark_first = sorted(members, key=lambda member: -member.marked_through)
    chunks_by_node = {member.node: list(member.chunks()) for member in highest_mark_first}
    bases = [member.replica.base.index for member in members]
    marks = [member.marked_through for member in members]
    ends = [member.replica.last_index for member in members]
    tasks: dict[int, list[ReplicaInterval]] = {}
    for after, last in pairwise(sorted({0, *cuts, *bases, *marks, *ends})):
        by_node: dict[str, Sequence[Chunk]] = {}
        for node, node_chunks in chunks_by_node.items():
            part = within(node_chunks, after, last)
            if part:
                by_node[node] = part
        task_number = bisect_right(cuts, after)
        tasks.setdefault(task_number, []).append(ReplicaInterval(group, by_node, bases))
    # Kept batches come first, because they are older than the log.
    kept_tasks = [
        [ReplicaInterval(group, {member.node: portion})]
        for member in members
        for portion in pack(map(member.kept_chunk, member.kept.ranges))
    ]
    replays = spans_of(members, [*cuts, *newest_snapshots(members)]) if with_replays else []
    return GroupCuts(stored=[*kept_tasks, *tasks.values()], replays=replays)


def task_end(span: ReplaySpan, index: int) -> int:
    """The last entry of a task that continues a span after `index`. No task crosses the span's start."""
    end = span.after if index < span.after else span.last
    return next(_cuts(within(span.chunks, index, end), _REPLAY_TASK_COST), end)


def _entry_cost(chunk: SegmentChunk) -> float:
    return max(chunk.size / chunk.rows / INTERVAL_BYTES, 1 / INTERVAL_ENTRIES)


def _cuts(chunks: Sequence[SegmentChunk], task_cost: float | None = None) -> Iterator[int]:
    """The last index of each task but the final one. By default, their cost follows the log's length."""
    costs = [(chunk.only, _entry_cost(chunk)) for chunk in chunks if chunk.only]
    if task_cost is None:
        total = sum(len(indexes) * entry_cost for indexes, entry_cost in costs)
        task_cost = min(max(total, 1) / _TASKS_MIN, 1)
    budget = task_cost
    for indexes, entry_cost in costs:
        taken_through = indexes.start - 1
        while True:
            cut = taken_through + max(round(budget / entry_cost), 1)
            if cut >= indexes.stop:
                break
            yield cut
            taken_through = cut
            budget = task_cost
        budget -= (indexes.stop - 1 - taken_through) * entry_cost
