"""Finds the parts of a log archive, before an analyzed time span, in which something happened to some messages.

An analysis replays only those, to learn when older messages began to wait. An archive stores each Raft group's
log as intervals: a snapshot and the entries after it. An `IntervalPart` is the readable range of one.

Each interval has an index of the offsets that it stores, which finds the sends. Between those, a bisection
compares the messages' state in the snapshots with which the intervals begin:

    interval   1      2      3      4      5      6      7      | the span
    state      unsent ready  ready  ready  ready  dead   dead   | dead
    read       send                        change

If two snapshots agree, the intervals between them are skipped. A delivery always shows, because it raises a
count that never falls. What does not show is an operator's action that leaves a waiting message in
the same state, as when its subscription is deleted and made again.

`LookBackSelector` chooses the messages to look for. Sets of messages are represented as ranges of offsets.
"""

from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from enum import Enum, auto
from functools import cache
from itertools import pairwise
from typing import Final, NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from raftq.base.ids import PartitionNumber, QueueId
from raftq.broker.queue.administration.queries import DEAD, DELAYED, IN_FLIGHT, READY, standings
from raftq.broker.queue.config import DEFAULT_SUBSCRIPTION
from raftq.broker.queue.effects import WAITING
from raftq.broker.queue.state.partition import Partition
from raftq.errors import Corrupted
from raftq.past.log_events import BACKLOG, HELD
from raftq.past.partition_routes import state_of
from raftq.spark.analysis import array_columns
from raftq.spark.analysis.array_columns import integers, is_among, micros
from raftq.spark.archived_logs.interval_parts import IntervalPart, with_indexed_offsets
from raftq.spark.datasets import Keyed

PartitionId = tuple[int, int]
"""A queue's id and a partition's number."""
Ranges = np.ndarray
"""Rows of a start and a stop. They ascend, and do not touch."""
Messages = Mapping[PartitionId, Ranges]

_NO_RANGES: Final = np.zeros((0, 2), np.int64)
_OFFSET_MAX: Final = np.iinfo(np.int64).max

_DELIVERIES: Final = ("delivered", HELD)
_WAITS: Final = (WAITING, BACKLOG, "redriven")
_RANGES_OF_READ_MAX: Final = 64
_RANGES_MAX: Final = 1_024
"""These limits for each partition bound the driver's memory. Beyond them, more messages are looked up."""


def covering(starts: np.ndarray, stops: np.ndarray, *, limit: int) -> Ranges:
    """At most `limit` ranges that cover the given ones. The smallest holes between them are closed first."""
    order = np.argsort(starts, kind="stable")
    starts = starts[order]
    reached = np.maximum.accumulate(stops[order])
    holes = starts[1:] - reached[:-1]
    widest = np.argsort(-holes, kind="stable")[: limit - 1]
    before_holes = np.sort(widest[holes[widest] > 0])
    firsts = np.append(0, before_holes + 1)
    lasts = np.append(before_holes, len(starts) - 1)
    return np.column_stack([starts[firsts], reached[lasts]])


def overlaps(ranges: Ranges, start: int, stop: int) -> bool:
    return bool(((ranges[:, 0] < stop) & (start < ranges[:, 1])).any())


def by_partition(table: pa.Table) -> Iterator[tuple[PartitionId, pa.Table]]:
    for queue, of_queue in array_columns.split(table, integers(table["queue"])):
        for number, rows in array_columns.split(of_queue, integers(of_queue["partition"])):
            yield (queue, number), rows


def rows_of(table: pa.Table, messages: Messages) -> pa.Table:
    """The part of a table of events or of messages that concerns these messages."""
    parts = [_cut(rows, messages[key]) for key, rows in by_partition(table) if key in messages]
    return pa.concat_tables([table[:0], *parts])


def rows_without(table: pa.Table, messages: Messages) -> pa.Table:
    """The part that `rows_of` leaves out."""
    parts = [_cut(rows, _complement(messages.get(key, _NO_RANGES))) for key, rows in by_partition(table)]
    return pa.concat_tables([table[:0], *parts])


def _complement(ranges: Ranges) -> Ranges:
    return np.concatenate([[0], ranges.ravel(), [_OFFSET_MAX]]).reshape(-1, 2)


def _cut(rows: pa.Table, ranges: Ranges) -> pa.Table:
    """A row for each overlap of a row with a range. Without the column `count`, a row is one message."""
    has_counts = "count" in rows.column_names
    start = integers(rows["offset"])
    stop = start + (integers(rows["count"]) if has_counts else 1)
    first = np.searchsorted(ranges[:, 1], start, side="right")
    end = np.searchsorted(ranges[:, 0], stop)
    row, overlapping = array_columns.expand(first, np.maximum(end - first, 0))
    if not has_counts:
        return rows.take(row)
    start = np.maximum(start[row], ranges[overlapping, 0])
    stop = np.minimum(stop[row], ranges[overlapping, 1])
    return array_columns.with_columns(rows.take(row), offset=start, count=stop - start)


class LookBackSearch(NamedTuple):
    """A Spark task's work: consecutive parts of a group's log that have none of the messages' sends."""

    parts: Sequence[IntervalPart]
    following: IntervalPart
    begins_unknown: bool
    """Whether the archive lacks the entries just before the first part."""

    def changes(self, messages: Messages) -> list[IntervalPart]:
        """The parts that may tell something about the messages."""
        boundaries = [*self.parts, self.following]

        @cache
        def state_at(place: int) -> object:
            return _state_at_start(boundaries[place], messages)

        def changed(first: int, end: int) -> Iterator[int]:
            if state_at(first) == state_at(end):
                return
            if end - first == 1:
                yield first
                return
            middle = (first + end) // 2
            yield from changed(first, middle)
            yield from changed(middle, end)

        places = set(changed(0, len(self.parts)))
        # After a gap, only the snapshot tells that a message was waiting by then, or had finished.
        if self.begins_unknown and state_at(0):
            places.add(0)
        return [self.parts[place] for place in sorted(places)]


def continues(previous: IntervalPart, part: IntervalPart) -> bool:
    return previous.last == part.start.index


def divide(
    earlier: Sequence[IntervalPart], first_in_span: IntervalPart, messages: Messages
) -> tuple[list[IntervalPart], list[LookBackSearch]]:
    """Split a group's parts before a span into those that may store the messages, and searches of the others."""
    storing = {
        place
        for place, (_, stored) in enumerate(with_indexed_offsets(earlier))
        if stored is None
        or any(
            overlaps(messages[each.queue, each.partition], each.start, each.stop)
            for each in stored
            if (each.queue, each.partition) in messages
        )
    }
    parts = [*earlier, first_in_span]
    after_gaps = {0} | {place for place in range(1, len(earlier)) if not continues(parts[place - 1], parts[place])}
    cuts = {len(earlier), *after_gaps, *storing, *(place + 1 for place in storing)}
    searches = [
        LookBackSearch(parts[first:end], following=parts[end], begins_unknown=first in after_gaps)
        for first, end in pairwise(sorted(cuts))
        if first not in storing
    ]
    return [parts[place] for place in sorted(storing)], searches


def _state_at_start(part: IntervalPart, messages: Messages) -> object:
    """A value that differs if the messages' state does. It is false if the group has had none of them."""
    try:
        machine = part.begin_replay().machine
    except Corrupted:
        # This equals no other state, so the part before it is read, and shows the state at its end.
        return object()
    state: list[object] = []
    for (queue, number), ranges in messages.items():
        key = QueueId(queue), PartitionNumber(number)
        # A transit is the partition's unfinished move to or from another group.
        if (transit := machine.transit(*key)) is not None:
            state.append((key, transit.move, transit.phase))
        partition = state_of(machine, *key)
        if partition is None:
            continue
        for start, stop in ranges[ranges[:, 0] < partition.next_offset].tolist():
            sent_until = min(stop, partition.next_offset)
            state.append((key, sent_until, partition.last_move))
            state += _unfinished(partition, start, stop)
    return state


def _unfinished(partition: Partition, start: int, stop: int) -> Iterator[object]:
    for name, found in sorted(standings(partition, start, stop).items()):
        for each in found:
            if each.state not in {READY, DELAYED, IN_FLIGHT, DEAD}:
                continue
            # A message that has expired and been redriven differs only in having lost its time to live.
            lifetimes = partition.timers.lifetimes.overlapping(each.start, each.stop)
            expiry_times = {time for time, _, _ in lifetimes}
            yield name, partition.subscriptions[name].start, each, expiry_times


class ReadPurpose(Enum):
    """What a source is read for."""

    REPORT = auto()
    """It needs the past of all messages that wait or are in flight in the span, except the idle ones."""
    ATTEMPTS = auto()
    """It needs the past of those that are in flight."""
    HISTORY = auto()
    """It needs the past of all that have an event or are unfinished."""


class LookBackCandidates(NamedTuple):
    """Messages whose past is needed, unless they turn out to be idle."""

    partition: PartitionId
    ranges: Ranges
    is_default_backlog: bool
    """Whether they only wait, and in the default subscription."""


class LookBackSelector(NamedTuple):
    """Selects the messages whose past a purpose needs. `until` is no earlier than the end of the span.

    A snapshot lists the unfinished messages, but has neither their keys and tasks nor the start of their waits.
    Those are in earlier intervals (the archive's pieces of a log), which `look_back` searches. Replaying them is
    costly, so a report does without the past of two kinds of *idle* message:

    - those that have never been delivered, and are not due until after the span, such as reminders;
    - those that wait in the default subscription of a `retain="log"` queue that nobody consumes.

    Either kind can have messages in every interval of the archive, and neither can be a finding.
    """

    purpose: ReadPurpose
    until: int

    def candidates_in(self, events: pa.Table) -> Iterator[LookBackCandidates]:
        is_needed = self._is_needed(events) & (integers(events["count"]) > 0)
        needed = events.filter(is_needed & (micros(events["log_time"]) <= self.until))
        is_default = is_among(needed["subscription"], [DEFAULT_SUBSCRIPTION])
        is_default_backlog = is_default & is_among(needed["event"], _WAITS)
        places = needed.select(["queue", "partition", "offset", "count"])
        for flag, flagged in array_columns.split(places, is_default_backlog):
            for partition, rows in by_partition(flagged):
                starts = integers(rows["offset"])
                stops = starts + integers(rows["count"])
                ranges = covering(starts, stops, limit=_RANGES_OF_READ_MAX)
                yield LookBackCandidates(partition, ranges, is_default_backlog=bool(flag))

    def _is_needed(self, events: pa.Table) -> np.ndarray:
        if self.purpose is ReadPurpose.HISTORY:
            return np.asarray(events["subscription"].is_valid(), bool)
        is_delivery = is_among(events["event"], _DELIVERIES)
        if self.purpose is ReadPurpose.ATTEMPTS:
            return is_delivery
        is_untried = integers(events["delivery_count"]) == 0
        is_idle = is_untried & (micros(events["due_at"]) > self.until)
        return np.asarray(is_delivery | (is_among(events["event"], _WAITS) & ~is_idle))

    def messages(self, candidates: Iterable[LookBackCandidates], idle_logs: Collection[int]) -> Messages:
        """The messages to look up, from the candidates of all reads."""
        skipped_logs = idle_logs if self.purpose is ReadPurpose.REPORT else ()
        pieces = defaultdict(list)
        for each in candidates:
            queue, _ = each.partition
            if not (each.is_default_backlog and queue in skipped_logs):
                pieces[each.partition].append(each.ranges)
        return {
            partition: covering(*np.concatenate(ranges).T, limit=_RANGES_MAX) for partition, ranges in pieces.items()
        }


def without_idle_pasts(idle_logs: Collection[int], periods: pa.Table, *, since: int, until: int) -> Keyed:
    """Remove from some `pairing.PERIODS` what is known of idle messages from before the span.

    A read may have come across it. The report would then depend on where the intervals begin.
    """
    is_old_wait = np.isnan(micros(periods["delivered_at"])) & ~(micros(periods["sent_at"]) >= since)
    due = array_columns.coalesce(micros(periods["due_at"]), micros(periods["due_by"]))
    is_default = is_among(periods["subscription"], [DEFAULT_SUBSCRIPTION])
    is_in_idle_log = is_default & is_among(periods["queue"], idle_logs)
    is_not_due = is_among(periods["is_first"], [True]) & (due > until)
    is_idle = is_old_wait & (is_in_idle_log | is_not_due)
    if not is_idle.any():
        yield 0, periods
        return
    # At `since` itself, the whole backlog would seem to arrive in the span's first microsecond.
    wait_start = array_columns.timestamps(np.maximum(due, since - 1))
    substitutes = {
        **dict.fromkeys(("due_at", "first_due_at", "message_due_at", "began_at"), wait_start),
        **dict.fromkeys(("key", "task")),
        **dict.fromkeys(("is_retry", "is_foreign"), False),
    }
    changed = {name: pc.if_else(is_idle, substitute, periods[name]) for name, substitute in substitutes.items()}
    yield 0, array_columns.with_columns(periods, **changed)
