"""Summarizes each read of an analysis for Spark's driver, which never sees the event tables themselves.

A `ReadSummary` has the row counts by which `span_reading` sizes the next step, the gaps that the read found, and its
marks: the few events that concern no single message, such as a pause, a leader election, or the read's start
and end. A seam is a log index at which one read ends and the next begins.
"""

import json
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from heapq import nlargest
from itertools import chain
from operator import attrgetter
from typing import Final, NamedTuple

import pyarrow as pa

from raftq.base.endings import COUNTED_AS_ACKED, FILTERED, FOREIGN, FORMER_DEAD_LETTERS, REPEATED
from raftq.base.limits import SECOND
from raftq.broker.queue.config import DEFAULT_SUBSCRIPTION
from raftq.broker.queue.effects import DEPARTED
from raftq.past.accounting.balance import Balance, totals
from raftq.past.log_events import BEGAN, ENDED, FILTER, HELD
from raftq.spark.analysis.aggregates import SUBSCRIPTIONS_MAX, LimitsChange, QueueLimits, Silence, Stretch
from raftq.spark.analysis.array_columns import integers, is_among, is_within
from raftq.spark.analysis.event_tables import (
    BLOCKED,
    CONSUMED,
    LEADERLESS,
    LIMITS,
    LOG,
    NOTES,
    PAUSED,
    RESUMED,
    EventTables,
)
from raftq.spark.analysis.look_back import LookBackCandidates
from raftq.spark.analysis.pairing import Restatement
from raftq.spark.datasets import Dataset, Keyed
from raftq.spark.time_span import TimeSpan

_AT_SEND: Final = (FILTERED, FOREIGN, REPEATED)
_TERMS: Final = {
    **dict.fromkeys(("acked", *COUNTED_AS_ACKED), "acknowledged"),
    **dict.fromkeys(("dead", *FORMER_DEAD_LETTERS), "dead"),
    "waiting": "waiting",
    "unchecked": "unchecked",
}
"""The field of `Balance` for each fate. Any other fate is the reason of a discard."""

_MARKS: Final = (BEGAN, ENDED, DEPARTED, *NOTES)
_OUTAGES_MAX: Final = 1_000
_SILENCES_MAX: Final = 20
"""A queue keeps this many, of which a report examines a few."""


def discarded_at_send(events: pa.Table, span: TimeSpan) -> Iterator[Balance]:
    """Yield the parts of the balances that no period has."""
    is_discard = is_among(events["event"], ["discarded"]) & is_among(events["reason"], _AT_SEND)
    is_counted = is_discard | is_among(events["event"], [FILTERED])
    counted = events.filter(is_counted & is_within(events["log_time"], span))
    groups = counted.group_by(["queue", "subscription", "reason"], use_threads=False)
    sums: Counter[tuple[int, str, str]] = Counter()
    for row in groups.aggregate([("count", "sum")]).to_pylist():
        if row["subscription"] is not None:
            sums[row["queue"], row["subscription"], row["reason"]] += row["count_sum"]
            continue
        for subscription in json.loads(row["reason"]):
            sums[row["queue"], subscription, FILTERED] += row["count_sum"]
    for (queue, subscription, reason), count in sums.items():
        yield Balance(queue, subscription, stored=count, discarded={reason: count})


def balances_of(periods: Dataset, at_send: Iterable[Balance], names: Mapping[int, str]) -> list[Balance]:
    """The balances of the subscriptions with the most messages, by name.

    A message counts once, by the column `fate` of `pairing.PERIODS`. One that a filter or a dedup id discarded at its
    send has no period, and is counted while the log is read. Unlike an audit, this believes the state machine.
    """
    of_periods = periods.map(_parts).reduce(_largest, tasks=1).collect()
    parts = chain(*of_periods, at_send)
    return totals(replace(part, queue_name=names.get(part.queue)) for part in parts)


def _parts(periods: pa.Table) -> Keyed:
    keys = ["queue", "subscription", "fate", "is_stored"]
    messages = periods.select(keys).filter(~is_among(periods["fate"], [None, *_AT_SEND]))
    parts = []
    for row in messages.group_by(keys, use_threads=False).aggregate([([], "count_all")]).to_pylist():
        count = row["count_all"]
        fate = row["fate"]
        ending = {_TERMS[fate]: count} if fate in _TERMS else {"discarded": {fate: count}}
        origin = {"stored" if row["is_stored"] else "waiting_at_start": count}
        parts.append(Balance(row["queue"], row["subscription"], **origin, **ending))
    yield 0, parts


def _largest(parts: Iterable[list[Balance]]) -> list[Balance]:
    sums = totals(chain.from_iterable(parts))
    return sorted(sums, key=lambda each: -each.stored - each.waiting_at_start)[:SUBSCRIPTIONS_MAX]


class LogMark(NamedTuple):
    """An event that concerns no single message. Marks sort by time."""

    log_time: int
    index: int  # type: ignore[assignment]  # Shadows tuple.index.
    position: int
    event: str
    group: int
    queue: int
    partition: int
    move: int
    due_at: int
    reason: str = ""


@dataclass(kw_only=True)
class ReadSummary:
    """The summary of one read. Times are in microseconds, and 0 if there is none."""

    events: int = 0
    restated_events: int = 0
    """The events that only list the state at the read's start."""
    messages: int = 0
    first_time: int = 0
    last_time: int = 0
    candidates: list[LookBackCandidates] = field(default_factory=list)
    """The older messages whose past a second round of reads may have to fetch."""
    tried_queues: set[int] = field(default_factory=set)
    """Those whose default subscription has had a delivery in the span."""
    served_queues: set[tuple[int, int]] = field(default_factory=set)
    """The Raft group and the queue of each delivery in the span."""
    discarded_at_send: list[Balance] = field(default_factory=list)
    marks: list[LogMark] = field(default_factory=list)
    gaps: list[str] = field(default_factory=list)
    intervals_replayed: int = 0

    def add(self, tables: EventTables) -> None:
        events = tables.events
        self.messages += len(tables.messages)
        self.marks += marks_in(events)
        counts = integers(events["count"])
        self.events += int(counts.sum())
        for _, index in self.places(BEGAN):
            self.restated_events += int(counts[integers(events["index"]) == index].sum())
        times = integers(events["log_time"].cast(pa.int64()))
        self.last_time = int(times.max(initial=self.last_time))
        # A delivery that is open at the start has a time from before the log, and an empty log has 0.
        is_aside = is_among(events["event"], ["delivered", HELD, FILTER, *NOTES])
        covered = times[~is_aside & (times > 0)]
        if len(covered) and not self.first_time:
            self.first_time = int(covered.min())

    def add_deliveries(self, events: pa.Table, span: TimeSpan) -> None:
        self.discarded_at_send = totals([*self.discarded_at_send, *discarded_at_send(events, span)])
        events = events.filter(events["delivery"].is_valid())
        events = events.filter(is_within(events["log_time"], span))
        served = events.group_by(["group", "queue"], use_threads=False).aggregate([])
        self.served_queues |= {(row["group"], row["queue"]) for row in served.to_pylist()}
        is_default = is_among(events["subscription"], [DEFAULT_SUBSCRIPTION])
        tries = events.filter(is_default & is_among(events["event"], ["delivered"]))
        self.tried_queues.update(tries["queue"].unique().to_pylist())

    def new_rows(self, seams: set[tuple[int, int]]) -> int:
        """The number of messages, and of events that no other read has."""
        repeated = self.restated_events if self.places(BEGAN) & seams else 0
        return self.messages + self.events - repeated

    def places(self, kind: str) -> set[tuple[int, int]]:
        """The group and log index of each mark of this kind."""
        return {(mark.group, mark.index) for mark in self.marks if mark.event == kind}


def marks_in(events: pa.Table) -> list[LogMark]:
    rows = events.filter(is_among(events["event"], _MARKS))
    fields = [
        rows[name].fill_null("").to_pylist()
        if name in {"event", "reason"}
        else integers(rows[name].cast("int64")).tolist()
        for name in LogMark._fields
    ]
    return list(map(LogMark, *fields))


def seams_of(summaries: Iterable[ReadSummary]) -> set[tuple[int, int]]:
    """The group and index at which each undamaged read of entries ends. A snapshot there tells nothing new."""
    return {place for each in summaries for place in each.places(ENDED) - each.places(BEGAN)}


def restatements_of(marks: Iterable[LogMark]) -> list[Restatement]:
    """The points at which the log lists each unfinished message: a read's start, or a partition's move."""
    found = []
    for mark in marks:
        if mark.event == BEGAN:
            found.append(Restatement(mark.log_time, {"group": mark.group}, "index", mark.index))
        elif mark.event == DEPARTED:
            partition = {"queue": mark.queue, "partition": mark.partition}
            found.append(Restatement(mark.log_time, partition, "move", mark.move))
    return found


def unconsumed_logs(marks: Sequence[LogMark]) -> set[int]:
    """The queues with `retain="log"` whose default subscription has never had an acknowledgement."""
    logs = {mark.queue for mark in marks if mark.event == LOG}
    return logs - {mark.queue for mark in marks if mark.event == CONSUMED}


def pauses_of(marks: Sequence[LogMark], until: int, *, since: int = 0) -> dict[int, list[Stretch]]:
    """By queue, when it was paused in the span."""
    begun: dict[int, LogMark] = {}
    pauses = defaultdict(list)

    def end(queue: int, log_time: int) -> None:
        start = max(begun.pop(queue).log_time, since)
        if log_time >= since:
            pauses[queue].append(Stretch(start / SECOND, log_time / SECOND))

    for mark in sorted(marks):
        if mark.event == PAUSED:
            begun.setdefault(mark.queue, mark)
        elif mark.event == RESUMED and mark.queue in begun:
            end(mark.queue, mark.log_time)
        elif mark.event == BEGAN:
            # A gap may hide the end of a pause. One that still lasts is restated next.
            for pause in [each for each in begun.values() if each.group == mark.group]:
                end(pause.queue, mark.log_time)
    for queue in list(begun):
        end(queue, until)
    return pauses


def limits_of(marks: Iterable[LogMark], names: Mapping[int, str]) -> dict[str, list[LimitsChange]]:
    """By queue name, each change of its limits, in the order of time."""
    changes: dict[str, list[LimitsChange]] = {}
    newest: dict[str, int] = {}
    for queue, change in _stated_limits(marks):
        name = names.get(queue, f"#{queue}")
        if queue < newest.get(name, queue):  # It is deleted, and a newer queue has its name.
            continue
        newest[name] = queue
        known = changes.setdefault(name, [])
        if known and known[-1].since == change.since:
            known.pop()
        if change.limits != (known[-1].limits if known else QueueLimits()):
            known.append(change)
    return changes


def _stated_limits(marks: Iterable[LogMark]) -> Iterator[tuple[int, LimitsChange]]:
    """Yield a queue and its limits whenever the log states or implies them."""
    witnesses: dict[int, set[int]] = defaultdict(set)  # The groups that would show a change.
    for mark in sorted(marks):
        since = mark.log_time / SECOND
        if mark.event == LIMITS:
            witnesses[mark.queue].add(mark.group)
            yield mark.queue, LimitsChange(since, QueueLimits.from_json(mark.reason))
        elif mark.event == DEPARTED:
            witnesses[mark.queue].discard(mark.group)
        elif mark.event == BEGAN:
            # A gap may hide a return to the defaults. Any other limits are restated next.
            for queue, groups in witnesses.items():
                if groups == {mark.group}:
                    yield queue, LimitsChange(since, QueueLimits())
                groups.discard(mark.group)


def silences_by_queue(
    marks: Iterable[LogMark], served: Iterable[tuple[int, int]], span: Stretch
) -> dict[int, list[Silence]]:
    """By queue, the longest silences of its groups in the span. `served` has pairs of a group and a queue."""
    elections = defaultdict(list)
    blocked = []
    for mark in marks:
        if mark.event not in {LEADERLESS, BLOCKED}:
            continue
        start = max(mark.log_time / SECOND, span.start)
        stretch = Stretch(start, min(mark.due_at / SECOND, span.stop))
        if stretch.seconds > 0 and mark.event == LEADERLESS:
            elections[mark.group].append(stretch)
        elif stretch.seconds > 0:
            blocked.append((mark, stretch))
    found = defaultdict(list)
    for mark, stretch in blocked:
        has_election = any(map(stretch.overlap, elections[mark.group]))
        blocked_seconds = min(stretch.stop - (mark.due_at - int(mark.reason)) / SECOND, stretch.seconds)
        found[mark.queue].append(Silence(stretch, max(blocked_seconds, 0), has_election))
    for group, queue in served:
        longest = nlargest(_SILENCES_MAX, elections[group], key=attrgetter("seconds"))
        found[queue] += [Silence(each, blocked_seconds=0, has_election=True) for each in longest]
    return {queue: _distinct(own) for queue, own in found.items()}


def _distinct(silences: Iterable[Silence]) -> list[Silence]:
    """Keep one silence for an outage that several groups have had. The proven and long ones come first."""
    kept: list[Silence] = []
    for each in sorted(silences, key=lambda own: (-own.blocked_seconds, -own.stretch.seconds, own)):
        if len(kept) < _SILENCES_MAX and not any(each.stretch.overlap(own.stretch) for own in kept):
            kept.append(each)
    return kept


def outages_of(marks: Iterable[LogMark]) -> list[Stretch]:
    """The longest silences that ended with a new leader, in the order of time."""
    silences = sorted(
        Stretch(mark.log_time / SECOND, mark.due_at / SECOND) for mark in marks if mark.event == LEADERLESS
    )
    silences.sort(key=lambda silence: silence.start - silence.stop)
    return sorted(silences[:_OUTAGES_MAX])
