"""Plans the reads that give an analysis its `EventTables`, from a log archive, data directories or a cluster.

A plan has two rounds, which `span_reading` runs. The first reads the span, the range of time that the user chose.
The second reads what the first shows to be missing: the past of older messages, which has their keys, their
jobs' names and the start of their waits. An archive stores each Raft group's log as intervals: a snapshot
and the entries after it.

The plans are made in the driver's process, so that a wrong source raises its own error, which Spark would turn
into text.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack
from functools import partial
from itertools import pairwise
from typing import Final, NamedTuple

import pyarrow as pa
from pyspark.sql import SparkSession

from raftq.archive.repository import ArchiveRepository
from raftq.base.limits import MIB
from raftq.copies.stores.directory_store import DirectoryStore
from raftq.copies.stores.s3_store import S3Store
from raftq.errors import Corrupted, RaftqError
from raftq.past.log_events import BEGAN
from raftq.spark.analysis import array_columns, event_tables, look_back, scans
from raftq.spark.analysis.event_tables import EventTables, event_tables_of
from raftq.spark.analysis.look_back import Messages
from raftq.spark.analysis.read_summaries import ReadSummary
from raftq.spark.analysis.saved_tables import SavedTables
from raftq.spark.archived_logs.interval_parts import IntervalPart
from raftq.spark.archived_logs.part_selection import names_for_tasks
from raftq.spark.backups.backup_location import find_backup
from raftq.spark.datasets import Keyed, dataset_of
from raftq.spark.files.file_options import FILE_OPTIONS, FileOptions, parse_options, select_archive, select_nodes
from raftq.spark.files.table_reader import check_backup_table, log_tasks
from raftq.spark.logs.log_source import Interval, TableTask
from raftq.spark.source_options import DataSourceOptions
from raftq.spark.table_schemas import EVENTS, MESSAGES, arrow_schema, schema_of
from raftq.spark.task_runner import TaskRunner
from raftq.spark.time_span import TimeSpan

Read = Callable[[ReadSummary], Iterator[EventTables]]
"""Runs in a Spark task, and notes in the summary the damage that it finds and the intervals that it replays."""

Place = tuple[int, int]
"""A group, and an index in its log."""

_TASK_BYTES_MIN: Final = 2 * MIB
_TASK_BYTES_MAX: Final = 32 * MIB
"""Small intervals share a task, because starting one costs more than reading them."""

_MESSAGES: Final = schema_of(
    MESSAGES, ["queue", "queue_name", "partition", "offset", "key", "log_time", "body", "error"]
)


class ReadRound(NamedTuple):
    """Some reads, and how many bytes of entries they cover if that is known."""

    reads: Sequence[Read] = ()
    size: int | None = None
    messages: Messages | None = None
    """If the reads are only for the past of some messages, those."""
    bridges: Sequence[tuple[Place, Place]] = ()
    """The end of a read and the start of the next, between which nothing happened to `messages`."""

    def tasks(self, runner: TaskRunner) -> int:
        if self.size is None:
            return len(self.reads)
        return runner.task_count(self.size, size_min=_TASK_BYTES_MIN, size_max=_TASK_BYTES_MAX)


class ArchiveReadPlan:
    """The reads of a log archive, one for each interval. Making it deletes outdated files of the cache `tables`."""

    def __init__(
        self,
        repository: ArchiveRepository,
        options: FileOptions,
        tables: DirectoryStore | S3Store | None,
        *,
        in_full: bool,
    ) -> None:
        assert tables is None or not in_full, "saved tables lack what a full excerpt adds"
        self._in_full = in_full  # Whether the tables also get what only `read_history` needs.
        source = select_archive(repository, options)
        self._logs = logs = source.logs
        self._since = options.span.since
        self._saved = None if tables is None else SavedTables(tables, logs.contents.origin)
        if self._saved is not None:
            self._saved.prepare(part for parts in logs.parts.values() for part in parts)
        self.names: Mapping[int, str] = logs.catalog.names
        self.queues = source.queues
        self.archive_end: int | None = logs.contents.until
        self.gaps = [gap.text for gap in source.gaps]
        self._in_span: dict[int, list[IntervalPart]] = {}
        self._earlier: dict[int, list[IntervalPart]] = {}
        for group, selected in source.intervals().items():
            self._divide(group, selected)
        ends = [parts[-1].interval.end.log_time for parts in self._in_span.values() if parts]
        self.latest_time: int | None = max([logs.contents.until, *ends])
        self.commit_marks: Mapping[int, int] = {}
        """By group, the last index that is known to be committed. An archive has only such entries."""

    def _divide(self, group: int, selected: Sequence[IntervalPart]) -> None:
        parts = self._logs.parts.get(group, [])
        since = self._since
        begun = [part for part in parts if since is not None and part.start.log_time <= since]
        # Messages can wait in a group that has no entry in the span, as when all consumers are gone.
        keys = {part.key for part in (*begun[-1:], *selected)}
        earlier = [part for part in begun if part.key not in keys]
        self._earlier[group] = [part for part in earlier if part.last > part.start.index]
        self._in_span[group] = []
        reached = None
        for part in parts:
            if part.key in keys and not part.start.index == part.last == reached:
                self._in_span[group].append(part)
                reached = part.last

    @property
    def looks_back(self) -> bool:
        return any(self._earlier.values())

    def first_round(self) -> ReadRound:
        parts = [part for parts in self._in_span.values() for part in parts]
        return self._round(parts, in_full=self._in_full)

    def second_round(
        self, spark: SparkSession | None, _summaries: Sequence[ReadSummary], messages: Messages
    ) -> ReadRound:
        """The earlier intervals in which something happened to the messages. Tasks search for them."""
        if not messages:
            return ReadRound()
        chosen: list[IntervalPart] = []
        searches: list[look_back.LookBackSearch] = []
        for group, earlier in self._earlier.items():
            if earlier:
                storing, others = look_back.divide(earlier, self._in_span[group][0], messages)
                chosen += storing
                searches += others
        if searches:
            work = dataset_of(spark, searches, tasks=TaskRunner(spark).slots)
            keys = set(work.map(partial(_changed_parts, messages)).collect())
            chosen += [part for search in searches for part in search.parts if part.key in keys]
        chosen.sort(key=lambda part: part.key)
        reads = self._round(chosen, in_full=False)
        return reads._replace(messages=messages, bridges=list(self._bridges(chosen)))

    def _bridges(self, chosen: Sequence[IntervalPart]) -> Iterator[tuple[Place, Place]]:
        keys = {part.key for part in chosen}
        for group, earlier in self._earlier.items():
            last_read = None
            for previous, part in pairwise([*earlier, *self._in_span[group][:1]]):
                if previous.key in keys:
                    last_read = previous
                if last_read is not None and look_back.continues(previous, part):
                    yield (group, last_read.last), (group, part.start.index)

    def _round(self, parts: Sequence[IntervalPart], *, in_full: bool) -> ReadRound:
        names = names_for_tasks(self._logs.repository, self.names, None)
        reads = [partial(_read_part, part, self._saved, names, in_full) for part in parts]
        return ReadRound(reads, size=sum(part.interval.entry_bytes for part in parts))

    def finish(self) -> None:
        """Call it after the reads."""
        if self._saved is not None:
            self._saved.delete_shorter_versions()


def _changed_parts(messages: Messages, search: look_back.LookBackSearch) -> Keyed:
    for part in search.changes(messages):
        yield 0, part.key


def _replay(interval: Interval, in_full: bool, summary: ReadSummary) -> Iterator[EventTables]:
    try:
        yield from event_tables_of(interval.group, *interval.replay(), in_full=in_full)
    except Corrupted as error:
        summary.gaps.append(f"group {interval.group}: {interval.as_gap(error)}")


def _read_part(
    part: IntervalPart, saved: SavedTables | None, names: Mapping[int, str], in_full: bool, summary: ReadSummary
) -> Iterator[EventTables]:
    recorded = saved.load(part) if saved else None
    if recorded is not None:
        yield recorded
        return
    summary.intervals_replayed += 1
    found = list(_replay(part, in_full, summary))
    recorded = event_tables.joined(found or [event_tables.EMPTY])
    if saved and not summary.gaps:
        saved.save(part, recorded, names)
    yield recorded


class LogReadPlan:
    """The reads of data directories or a cluster, one for each group. They begin where the logs do.

    A cluster's messages come from its log files too. A client sees no deleted queues, and needs the keys of
    encrypted ones. Its log leases end with `log_leases`, or a few analyses in a row would use up a user's quota.
    """

    archive_end: int | None = None
    latest_time: int | None = None
    looks_back = False

    def __init__(self, options: Mapping[str, str], log_leases: ExitStack, *, allow_gaps: bool, in_full: bool) -> None:
        DataSourceOptions(options).refuse_unknown(FILE_OPTIONS)
        self._options = parse_options({**options, "table": EVENTS})
        if find_backup(self._options.paths, self._options.backup):
            check_backup_table(EVENTS)
        self._in_full = in_full
        self._log_leases = log_leases
        self.gaps: list[str] = []

        def on_gap(error: RaftqError, _rest: str) -> None:
            if not allow_gaps:
                raise type(error)(f"{error} ({scans.GAP_ADVICE})")
            self.gaps = self.gaps or [str(error)]

        source = select_nodes(self._options, on_gap, log_leases)
        self._spans = [span for spans in source.intervals().values() for span in spans]
        self.names = source.names()
        self.queues = source.queues
        self.commit_marks: Mapping[int, int] = {span.group: span.mark for span in self._spans}

    def first_round(self) -> ReadRound:
        reads = [partial(_replay, span, self._in_full) for span in self._spans]
        return ReadRound(reads, size=sum(each.size for span in self._spans for each in span.chunks))

    def second_round(
        self, _spark: SparkSession | None, summaries: Sequence[ReadSummary], _messages: Messages
    ) -> ReadRound:
        """Plan to read the older messages, whose batches a compacted log still has if they are unfinished."""
        # The time at which each group's read began. It is 0 for a log that has its first entries.
        starts = [mark.log_time for each in summaries for mark in each.marks if mark.event == BEGAN]
        if not any(starts):
            return ReadRound()
        options = self._options._replace(table=MESSAGES, span=TimeSpan(until=max(starts) + 1))
        gaps: list[RaftqError] = []
        # The files are scanned again, because a running node may have compacted them during the first round.
        source = select_nodes(
            options,
            lambda error, _rest: gaps.append(error),
            self._log_leases,
            queues=self.queues,  # At that earlier time, a name may have belonged to another queue.
        )
        tasks = log_tasks(source, options._replace(fails=not gaps), arrow_schema(_MESSAGES))
        return ReadRound([partial(_read_messages, task) for task in tasks])

    def finish(self) -> None:
        """Do nothing, because no tables were saved."""


def _read_messages(task: TableTask, summary: ReadSummary) -> Iterator[EventTables]:
    try:
        for batch in task():
            summary.gaps += batch["error"].drop_null().unique().to_pylist()
            intact = batch.filter(batch["error"].is_null())
            rows = array_columns.with_columns(
                pa.table(intact), sent_at=intact["log_time"], task=event_tables.task_names(intact["body"])
            )
            yield event_tables.of_messages(rows)
    except Corrupted as error:
        summary.gaps.append(str(error))
