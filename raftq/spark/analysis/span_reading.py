"""Reads the logs for an analysis: `read_periods` runs the reads on Spark, and pairs deliveries with outcomes.

`read_plans` plans two rounds of reads. The first covers the span, the range of time that the user chose. The
second fetches the past of messages that were sent before it. Each read gives `EventTables` and a summary for
the driver. It also lists the state at its start, which is dropped at a seam, where another read ends.

Saved tables and replays give the same rows, and nothing here knows which it has got. The queues and the
span are chosen afterwards, so the saved tables of an archive serve every analysis.
"""

from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field
from functools import partial
from itertools import chain
from typing import Final, NamedTuple

import numpy as np
import pyarrow as pa
from pyspark.sql import SparkSession

from raftq.archive.repository import find_archive
from raftq.base.limits import MIB
from raftq.copies.stores.directory_store import DirectoryStore
from raftq.copies.stores.s3_store import S3Store
from raftq.errors import Busy, Corrupted
from raftq.past.accounting.balance import Balance
from raftq.past.log_events import BEGAN, ENDED
from raftq.spark.analysis import look_back, pairing, read_summaries, scans
from raftq.spark.analysis.array_columns import integers, is_among, is_within
from raftq.spark.analysis.event_tables import EVENTS, LEADERLESS, EventTables
from raftq.spark.analysis.look_back import LookBackSelector, Messages, ReadPurpose
from raftq.spark.analysis.read_plans import ArchiveReadPlan, LogReadPlan, Place, Read, ReadRound
from raftq.spark.analysis.read_summaries import LogMark, ReadSummary
from raftq.spark.datasets import Dataset, Keyed, dataset_of
from raftq.spark.files.file_options import FILE_OPTIONS, parse_options
from raftq.spark.source_options import DataSourceOptions
from raftq.spark.task_runner import TaskRunner
from raftq.spark.time_span import TimeSpan

_TABLES: Final = 0
_SUMMARY: Final = 1
"""The keys of what a read gives."""
_IN_PROCESS_BYTES_MAX: Final = 32 * MIB
"""Replaying this many bytes of single jobs takes about the CPU time of starting Spark."""
_IN_PROCESS_ROWS_MAX: Final = 2_000_000
"""This process keeps all periods in memory. Few bytes can give many, as with hundreds of subscriptions."""
_GAPS_MAX: Final = 1_000
_BEFORE_THE_SPAN: Final = "older messages may have waited longer, because of damage before the span"


@dataclass(frozen=True, kw_only=True)
class SpanReading:
    """The result of reading a span from a source. Times are in microseconds."""

    periods: Dataset  # A period is one wait of a message, with the delivery that ended it, if any.
    """A table of `pairing.PERIODS` for each pairing task."""
    buckets: int
    """The number of pairing tasks."""
    names: Mapping[int, str]
    marks: Sequence[LogMark]
    """The events that concern no single message. Some precede the span, and give the queues' options then."""
    gaps: Sequence[str]
    since: int
    until: int
    archive_end: int | None
    """The time that all groups of an archive have reached."""
    intervals_replayed: int
    served_queues: Collection[tuple[int, int]] = ()
    """The group and the queue of each delivery in the span."""
    discarded_at_send: Sequence[Balance] = ()
    """The parts of the balances that no period has."""
    idle_logs: Collection[int] = ()
    """The `retain="log"` queues whose default subscription has had no ack ever, and no delivery in the span."""
    event_tables: Dataset = field(default_factory=lambda: dataset_of(None, []))
    """What the periods were paired from, without the events of the reads that look back."""
    commit_marks: Mapping[int, int] = field(default_factory=dict)
    """By group, the last index that is known to be committed. An archive has only such entries."""


class _ReadFilter(NamedTuple):
    """What a task keeps of a read, and what it notes. None stands for all."""

    span: TimeSpan
    queues: Collection[int] | None
    partitions: Collection[int] | None
    messages: Messages | None = None
    interest: LookBackSelector | None = None
    """If there is one, it notes in the summary the messages whose past the second round may need."""


class _TablesWithPasts(NamedTuple):
    """The event tables of a span, and what a second round has added."""

    event_tables: Dataset
    """It has the earlier messages, but not their events."""
    to_pair: Dataset
    earlier: list[ReadSummary]
    bridged: set[Place]
    """The starts of reads that an earlier read leads to, so that their snapshots tell nothing new."""


def read_periods(
    spark: SparkSession | None,
    options: Mapping[str, str],
    span: TimeSpan,
    lifetime: ExitStack,
    *,
    tables: DirectoryStore | S3Store | None = None,
    purpose: ReadPurpose = ReadPurpose.REPORT,
    in_full: bool = False,
    allow_gaps: bool = True,
    log_leases: ExitStack | None = None,
    start_spark: Callable[[], SparkSession] | None = None,
) -> SpanReading:
    """Read the source that `scans.reader_options` has named.

    Without a session this process does the work, until a step is so large that it calls `start_spark`.
    Caches last until `lifetime` closes, because Spark may repeat any read. So do the leases that keep a cluster
    from compacting its logs, unless `log_leases` closes earlier. `in_full` is that of `event_tables_of`.

    Raises: Corrupted for a gap, unless gaps are allowed.
    """
    options = scans.within(options, span)
    parsed = parse_options({**options, "table": "events"})
    plan = _plan(options, tables, log_leases or lifetime, allow_gaps=allow_gaps, in_full=in_full)
    _check_gaps(plan.gaps, allow_gaps)
    choice = _ReadFilter(span, plan.queues, parsed.partitions)
    interest = LookBackSelector(purpose, until=_earliest(span.until, plan.latest_time))

    first_choice = choice._replace(interest=interest if plan.looks_back else None)
    first_round = plan.first_round()
    if spark is None and start_spark and _is_large(first_round):
        spark = start_spark()
    event_tables, in_span = _run(spark, first_round, first_choice, lifetime)
    gaps = [*plan.gaps, *(gap for each in in_span for gap in each.gaps)]
    _check_gaps(gaps, allow_gaps)
    seams = read_summaries.seams_of(in_span)
    event_tables = event_tables.map(partial(_new_events, seams, span.until))
    marks = _new_marks(in_span, seams, span)
    idle_logs = _idle_logs(marks, in_span)

    candidates = chain.from_iterable(each.candidates for each in in_span)
    second_round = plan.second_round(spark, in_span, interest.messages(candidates, idle_logs))
    if spark is None and start_spark and _is_large(second_round):
        spark = start_spark()
        event_tables = _moved_to(spark, event_tables)
    read = _with_pasts(spark, event_tables, second_round, choice, lifetime)
    plan.finish()
    gaps = _with_earlier_gaps(gaps, read.earlier, plan, purpose)
    _check_gaps(gaps, allow_gaps)

    everything = [*read.earlier, *in_span]
    rows = sum(each.new_rows(seams) for each in everything)
    if spark is None and start_spark and rows > _IN_PROCESS_ROWS_MAX:
        spark = start_spark()
        read = read._replace(to_pair=_moved_to(spark, read.to_pair))
    buckets = pairing.bucket_count(TaskRunner(spark), rows)
    periods = pairing.paired(
        read.to_pair,
        buckets=buckets,
        names=plan.names,
        restatements=read_summaries.restatements_of(_new_marks(everything, seams | read.bridged, span)),
        since=span.since or 0,
    )
    since, until = _covered(span, in_span, plan.archive_end)
    return SpanReading(
        periods=periods.cached(lifetime),
        buckets=buckets,
        names=plan.names,
        marks=marks,
        gaps=sorted(set(gaps))[:_GAPS_MAX],
        since=since,
        until=until,
        archive_end=plan.archive_end,
        intervals_replayed=sum(each.intervals_replayed for each in everything),
        served_queues={pair for each in in_span for pair in each.served_queues},
        discarded_at_send=[part for each in in_span for part in each.discarded_at_send],
        idle_logs=idle_logs,
        event_tables=read.event_tables,
        commit_marks=plan.commit_marks,
    )


def _plan(
    options: Mapping[str, str],
    tables: DirectoryStore | S3Store | None,
    log_leases: ExitStack,
    *,
    allow_gaps: bool,
    in_full: bool,
) -> ArchiveReadPlan | LogReadPlan:
    parsed = parse_options({**options, "table": "events"})
    if (archive := find_archive(parsed.paths)) is None:
        from_start = {name: value for name, value in options.items() if name != "since"}
        return LogReadPlan(from_start, log_leases, allow_gaps=allow_gaps, in_full=in_full)
    DataSourceOptions(options).refuse_unknown(FILE_OPTIONS)
    return ArchiveReadPlan(archive, parsed, tables, in_full=in_full)


def _with_earlier_gaps(
    gaps: list[str], earlier: Sequence[ReadSummary], plan: ArchiveReadPlan | LogReadPlan, purpose: ReadPurpose
) -> list[str]:
    earlier_gaps = [gap for each in earlier for gap in each.gaps]
    if isinstance(plan, LogReadPlan):
        # Both rounds read the same files, and would list their damage twice with different wording.
        return gaps or earlier_gaps
    if earlier_gaps and purpose is ReadPurpose.REPORT:
        return [*gaps, f"{_BEFORE_THE_SPAN}: {min(earlier_gaps)}"]
    return gaps


def _covered(span: TimeSpan, in_span: Sequence[ReadSummary], archive_end: int | None) -> tuple[int, int]:
    """The start and the end of the part of the span that the source has."""
    first_time = _earliest(*(each.first_time or None for each in in_span))
    last_time = max([archive_end or 0, *(each.last_time for each in in_span)])
    until = _earliest(last_time, span.until)
    return min(max(first_time, span.since or 0), until), until


def _is_large(work: ReadRound) -> bool:
    return bool(work.reads) and (work.size is None or work.size > _IN_PROCESS_BYTES_MAX)


def _moved_to(spark: SparkSession, tables: Dataset) -> Dataset:
    return dataset_of(spark, tables.collect(), tasks=TaskRunner(spark).slots)


def _with_pasts(
    spark: SparkSession | None, event_tables: Dataset, second_round: ReadRound, choice: _ReadFilter, lifetime: ExitStack
) -> _TablesWithPasts:
    if not second_round.reads:
        return _TablesWithPasts(event_tables=event_tables, to_pair=event_tables, earlier=[], bridged=set())
    pasts, earlier = _run(spark, second_round, choice._replace(messages=second_round.messages), lifetime)
    ends = {place for each in earlier for place in each.places(ENDED)}
    bridged = {start for end, start in second_round.bridges if end in ends}
    pasts = pasts.map(partial(_new_events, bridged, choice.span.until))
    in_span = event_tables.map(partial(_without_restated, bridged, second_round.messages or {}))
    return _TablesWithPasts(
        event_tables=event_tables.union(pasts.map(_only_messages)),
        to_pair=in_span.union(pasts),
        earlier=earlier,
        bridged=bridged,
    )


def _idle_logs(marks: Sequence[LogMark], in_span: Sequence[ReadSummary]) -> set[int]:
    delivered = (each.tried_queues for each in in_span)
    return read_summaries.unconsumed_logs(marks).difference(*delivered)


def _earliest(*times: int | None) -> int:
    return min((time for time in times if time is not None), default=0)


def _check_gaps(gaps: Sequence[str], allow_gaps: bool) -> None:
    if gaps and not allow_gaps:
        raise Corrupted(f"{gaps[0]} ({scans.GAP_ADVICE})")


def _run(
    spark: SparkSession | None, work: ReadRound, choice: _ReadFilter, lifetime: ExitStack
) -> tuple[Dataset, list[ReadSummary]]:
    """Run a round of reads. Returns their event tables, and the summary of each."""
    reads = dataset_of(spark, work.reads, tasks=work.tasks(TaskRunner(spark)))
    results = reads.map(partial(_run_read, choice)).cached(lifetime)
    found = results.with_key(_SUMMARY).collect()
    known_gaps = {gap for summary in found for gap in summary.gaps}
    return results.map(partial(_checked_tables, known_gaps)), found


def _run_read(choice: _ReadFilter, read: Read) -> Keyed:
    def selected(table: pa.Table) -> pa.Table:
        for name, chosen in (("queue", choice.queues), ("partition", choice.partitions)):
            if chosen is not None:
                is_of_group = integers(table["queue"]) == 0
                table = table.filter(is_of_group | is_among(table[name], chosen))
        return table

    summary = ReadSummary()
    for whole in read(summary):
        recorded = EventTables(*map(selected, whole))
        if choice.messages is not None:
            recorded = _pasts_in(recorded, choice.messages)
        summary.add(recorded)
        summary.add_deliveries(recorded.events, choice.span)
        if choice.interest is not None:
            summary.candidates += choice.interest.candidates_in(recorded.events)
        yield _TABLES, recorded
    yield _SUMMARY, summary


def _pasts_in(recorded: EventTables, messages: Messages) -> EventTables:
    """Keep only the marks and the rows of these messages. Other messages' histories would have unread holes."""
    has_subscription = recorded.events["subscription"].is_valid()
    marks = recorded.events.filter(recorded.events["subscription"].is_null())
    ranges = look_back.rows_of(recorded.events.filter(has_subscription), messages)
    return EventTables(
        events=pa.concat_tables([marks, ranges]), messages=look_back.rows_of(recorded.messages, messages)
    )


def _checked_tables(known_gaps: Collection[str], result: EventTables | ReadSummary) -> Keyed:
    """Pass the tables on, and raise Busy if a read that Spark has repeated finds a new gap.

    The driver never sees the summary of a repeated read, so the gap would lose events unnoticed.
    """
    if isinstance(result, EventTables):
        yield _TABLES, result
    elif new_gaps := [gap for gap in result.gaps if gap not in known_gaps]:
        raise Busy(f"{scans.SOURCE_CHANGED}: {new_gaps[0]}")


def _new_marks(found: Sequence[ReadSummary], seams: set[Place], span: TimeSpan) -> list[LogMark]:
    def matters(mark: LogMark) -> bool:
        # Such a mark's `due_at` is when a new leader ended the outage.
        is_past_outage = mark.event == LEADERLESS and mark.due_at < (span.since or 0)
        return TimeSpan(until=span.until).includes(mark.log_time) and not is_past_outage

    marks = []
    for summary in found:
        restated = summary.places(BEGAN) & seams
        marks += [mark for mark in summary.marks if (mark.group, mark.index) not in restated]
    return list(filter(matters, marks))


def _is_restated(events: pa.Table, seams: set[Place]) -> np.ndarray:
    """Whether each event gives the state at the start of a read, if that is one of the seams."""
    for mark in read_summaries.marks_in(events[:1]):
        if mark.event == BEGAN and (mark.group, mark.index) in seams:
            return np.asarray(integers(events["index"]) == mark.index)
    return np.zeros(len(events), bool)


def _new_events(seams: set[Place], until: int | None, recorded: EventTables) -> Keyed:
    """Leave out what follows `until`, and the state at the start if another read leads to it."""
    events = recorded.events
    is_kept = is_within(events["log_time"], TimeSpan(until=until)) & ~_is_restated(events, seams)
    yield _TABLES, recorded._replace(events=events.filter(is_kept))


def _without_restated(seams: set[Place], messages: Messages, recorded: EventTables) -> Keyed:
    """Leave out the state at the start only for the messages whose past has been read."""
    events = recorded.events
    is_restated = _is_restated(events, seams)
    others = look_back.rows_without(events.filter(is_restated), messages)
    yield _TABLES, recorded._replace(events=pa.concat_tables([others, events.filter(~is_restated)]))


def _only_messages(recorded: EventTables) -> Keyed:
    yield _TABLES, recorded._replace(events=EVENTS.empty_table())
