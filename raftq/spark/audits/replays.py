"""Replays the nodes' Raft logs in Spark tasks of bounded length, for the audits on deliveries and partition moves.

`runner` calls it. A span runs from one snapshot to a later one, and spans run in parallel. A long span
takes several tasks, one after another: each saves the state machine, and the driver passes that state on.
"""

from collections.abc import Iterable, Iterator
from contextlib import suppress
from functools import partial
from typing import Final, NamedTuple

from raftq.base.ids import Index, Micros
from raftq.base.limits import MIB
from raftq.broker.queue.machine import QueueMachine
from raftq.errors import Busy, Corrupted
from raftq.log.log_replay import Replay
from raftq.spark.audits.cuts import task_end
from raftq.spark.audits.lifecycle import EventSummary
from raftq.spark.audits.move_replay import ReplayedMoves, Switches
from raftq.spark.logs.events import intact_entries, steps_of
from raftq.spark.logs.plan import within
from raftq.spark.logs.spans import ReplaySpan
from raftq.spark.tasks import TaskRunner

SAVED_STATE_BYTES: Final = 64 * MIB
"""The limit for all saved states of one job together, because the driver holds them in memory.
A task whose state exceeds its share of this finishes its span instead."""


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
