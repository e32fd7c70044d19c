"""Divides the logs of a Raft group's replicas into the tasks of an audit, and replays their spans.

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

Spans run in parallel. A long span takes several tasks, one after another: each saves the state machine, and the driver
passes that state on.
"""

from bisect import bisect_right
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from itertools import pairwise
from typing import Final, NamedTuple

from raftq.base.ids import Index, Micros
from raftq.base.limits import MIB
from raftq.broker.queue.machine import QueueMachine
from raftq.errors import Busy, Corrupted
from raftq.log.log_replay import Replay
from raftq.spark.audits.lifecycle import EventSummary
from raftq.spark.audits.move_replay import ReplayedMoves, Switches
from raftq.spark.logs.event_scan import intact_entries, steps_of
from raftq.spark.logs.node_spans import ReplaySpan, newest_snapshots, spans_of
from raftq.spark.logs.read_plan import Chunk, PlannedReplica, SegmentChunk, distinct_chunks, pack, within
from raftq.spark.task_runner import TaskRunner

INTERVAL_BYTES: Final = 64 * MIB
INTERVAL_ENTRIES: Final = 50_000
"""A full task has reached one of these limits. Costs are measured in full tasks."""
_TASKS_MIN: Final = 8
"""A short log is cut into this many tasks, so that it too runs in parallel; but into fewer if they would
each be below an eighth of a full task."""
_REPLAY_TASK_COST: Final = 2
"""A span costs about one full task, or somewhat more. This leaves a margin, so that it is rarely divided."""

SAVED_STATE_BYTES: Final = 64 * MIB
"""The limit for all saved states of one job together, because the driver holds them in memory.
A task whose state exceeds its share of this finishes its span instead."""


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


class _SavedMachineState(NamedTuple):
    applied: Index
    log_time: Micros
    slices: list[bytes]


class SpanReplay(NamedTuple):
    """What a span has shown so far. It has a `state` between two of its tasks, and none when it is done."""

    events: EventSummary
    moved: ReplayedMoves
    state: _SavedMachineState | None = None


def replay_spans(
    spans: Iterable[tuple[ReplaySpan, EventSummary]], switches: Switches, tasks: TaskRunner
) -> Iterator[SpanReplay]:
    """Fill each span's summary, and yield the results in order."""
    for window in tasks.windows(spans):
        window_spans = [span for span, _ in window]
        progress = [SpanReplay(events, ReplayedMoves()) for _, events in window]
        running = list(range(len(window)))
        while running:
            advance = partial(_advance, switches, SAVED_STATE_BYTES // len(running))
            work = [partial(advance, window_spans[number], progress[number]) for number in running]
            for number, result in zip(running, tasks.run(work), strict=True):
                progress[number] = result
            running = [number for number in running if progress[number].state is not None]
        yield from progress


def replay_again(span: ReplaySpan, tasks: TaskRunner, events: EventSummary) -> EventSummary:
    return next(replay_spans([(span, events)], {}, tasks)).events


def _advance(switches: Switches, state_bytes_max: int, span: ReplaySpan, progress: SpanReplay) -> SpanReplay:
    """Run one task of a span."""
    events = progress.events
    moved = progress.moved
    may_save_state = state_bytes_max > 0
    try:
        replay = _begin(span) if progress.state is None else _resume(progress.state)
        while _replay_part(span, replay, progress):
            state = _save(replay, state_bytes_max) if may_save_state else None
            if state is not None:
                return SpanReplay(events, moved, state)
            may_save_state = False  # The state is too large, and each try costs a snapshot.
        events.end(replay)
        if span.is_last:
            # `switches` are the moves that the metadata group has decided.
            moved.end(events.group, replay.machine, switches)
    except Corrupted as error:
        events.fail(error)
        moved.problem = str(error)
    return SpanReplay(events, moved)


def _replay_part(span: ReplaySpan, replay: Replay[QueueMachine], progress: SpanReplay) -> bool:
    """Replay one task's worth of entries. Returns whether more of the span is left."""
    stop = task_end(span, replay.index)
    entries = intact_entries(within(span.chunks, replay.index, stop))
    steps = steps_of(replay, entries, min(stop, span.mark))  # `mark` is the commit index.
    if replay.index < span.after:
        # The replay began at an earlier snapshot, and another span checks these entries.
        for _ in steps:
            pass
    else:
        events = progress.events
        events.follow(replay, progress.moved.watch(events.group, replay.machine, steps))
    # Past the recorded commit index, the entries may end before `stop`. That ends the span too.
    has_reached_stop = replay.index == stop
    return has_reached_stop and stop < span.last


def _begin(span: ReplaySpan) -> Replay[QueueMachine]:
    """Load the span's snapshot. If a running node has deleted it, an earlier one leads to the same state."""
    if span.problem:
        raise Corrupted(span.problem)
    earliest, *later = span.starts
    for source in reversed(later):
        with suppress(Busy, FileNotFoundError):
            return source.load()
    return earliest.load()


def _resume(state: _SavedMachineState) -> Replay[QueueMachine]:
    replay = Replay(QueueMachine(), state.applied, state.log_time)
    replay.machine.restore(iter(state.slices))
    return replay


def _save(replay: Replay[QueueMachine], bytes_max: int) -> _SavedMachineState | None:
    """Returns None if the state is larger than `bytes_max`."""
    slices = []
    size = 0
    for data in replay.machine.snapshot():
        size += len(data)
        if size > bytes_max:
            return None
        slices.append(data)
    return _SavedMachineState(applied=replay.index, log_time=replay.log_time, slices=slices)
