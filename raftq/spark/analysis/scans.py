"""Plans the reads of a source in this process, and runs them as Spark tasks.

They are the data source's reads. Planning them here lets a wrong source or option raise its own error,
which Spark would turn into text. It also reads `messages` from a cluster's log files, whereas the data
source would use the live source, which has no deleted queues and needs the keys of encrypted ones.
"""

import json
import os
import pickle
import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

import pyarrow as pa
from pyspark.sql import DataFrame, SparkSession
from pyspark.sql.types import StructType

from raftq.archive.repository import find_archive
from raftq.errors import ConnectionFailed, Corrupted, InvalidArgument
from raftq.ids import METADATA_GROUP
from raftq.past.catalog import Catalog
from raftq.past.inventory import NodeFiles
from raftq.spark.archived_logs.selection import ArchivedLogs
from raftq.spark.files.options import parse_options
from raftq.spark.files.reader import RaftqReader
from raftq.spark.files.remote import renewing_log_leases
from raftq.spark.logs.plan import Planned, by_group
from raftq.spark.options import Options
from raftq.spark.tables import EVENTS, MESSAGES, WAITS, arrow_schema, schema_of
from raftq.spark.tasks import task_errors
from raftq.spark.time_span import TimeSpan

Source = str | Path | Iterable[str | Path]
"""A log archive, data directories, or the URL of a cluster."""

Task = Callable[[], Iterable[pa.RecordBatch]]

GAP_ADVICE: Final = "allow gaps to read what is left, or choose another source or span"
SOURCE_CHANGED: Final = "an executor was lost, and what it had read has changed since; try again"
_ADVICE: Final = re.compile(r" \([^()]*onError=row[^()]*\)$")
"""The data source's advice, which names an option that does not apply here."""
_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)
_MESSAGES: Final = schema_of(
    MESSAGES, ["queue", "queue_name", "partition", "offset", "key", "log_time", "error"]
)
_FIXED_OPTIONS: Final = (
    *("path", "paths", "servers", "table", "queue", "onError"),
    *("ranges", "replicas", "copies", "payload"),
)
"""The options that the arguments set, and those that would change what a row stands for."""


class GroupLogs(NamedTuple):
    """The replicas of each queue group in data directories or a cluster, and the chosen queues."""

    groups: Sequence[Sequence[Planned]]
    names: Mapping[int, str]
    queues: frozenset[int] | None


class Scan(NamedTuple):
    """The planned read of one table. Its tasks report damage in the column `error`."""

    schema: StructType
    tasks: list[Task]
    gaps: list[str]
    """What the planning has found missing, and went on without."""
    logs: GroupLogs | None
    """None for an archive."""

    def rows(self, spark: SparkSession) -> DataFrame:
        """The rows of each task are one partition, in the order in which the task made them."""
        if not self.tasks:
            return spark.createDataFrame([], self.schema)
        # Each task is pickled by itself, so that an executor builds only the one that it runs.
        pickled = [pickle.dumps(task) for task in self.tasks]
        numbers = spark.range(len(pickled), numPartitions=len(pickled))
        run = partial(_run_tasks, pickled, arrow_schema(self.schema))
        return numbers.mapInArrow(run, self.schema)


def _run_tasks(
    pickled: list[bytes], schema: pa.Schema, numbers: Iterable[pa.RecordBatch]
) -> Iterator[pa.RecordBatch]:
    for batch in numbers:
        for number in batch.column(0).to_pylist():
            try:
                with task_errors():
                    yield from pickle.loads(pickled[number])()  # noqa: S301 - the driver made it.
            except Corrupted as error:
                yield pa.RecordBatch.from_pylist([{"error": str(error)}], schema)


def reader_options(
    source: Source, queues: str | Iterable[str] | None, options: Mapping[str, object]
) -> dict[str, str]:
    """The options of the data source for the arguments of `read_history`. Raises: InvalidArgument."""
    result = {name: _text(value) for name, value in options.items() if value is not None}
    given = Options(result)
    for name in _FIXED_OPTIONS:
        if given.text(name) is not None:
            raise InvalidArgument(
                f"the option {name} does not apply here; use the arguments source, queues and allow_gaps"
            )
    places = [source] if isinstance(source, str | os.PathLike) else list(source)
    if not places or not all(map(str, places)):
        raise InvalidArgument("give a source: a log archive, data directories or a cluster's URL")
    is_cluster = str(places[0]).lower().startswith(("raftq://", "raftqs://"))
    if is_cluster and len(places) > 1:
        raise InvalidArgument("a cluster is read by itself; give its URL and no other source")
    if is_cluster:
        result["servers"] = str(places[0])
    else:
        result["paths"] = json.dumps(list(map(str, places)))
    if queues is not None:
        result["queue"] = queues if isinstance(queues, str) else json.dumps(list(map(str, queues)))
    return result


def _text(value: object) -> str:
    return json.dumps(list(value)) if isinstance(value, list | tuple) else str(value)


def within(options: Mapping[str, str], span: TimeSpan) -> dict[str, str]:
    """The options with the bounds of a span."""
    bounds = {"since": span.since, "until": span.until}
    texts = {name: moment(at).isoformat() for name, at in bounds.items() if at is not None}
    return {**options, **texts}


def moment(micros: int) -> datetime:
    return _EPOCH + timedelta(microseconds=micros)


def archive_end(options: Mapping[str, str]) -> int | None:
    """The log time up to which a log archive is complete, or None if the source is no archive."""
    archive = find_archive(parse_options({**options, "table": EVENTS}).paths)
    return None if archive is None else ArchivedLogs(archive).contents.until


def plan_events(options: Mapping[str, str], log_leases: ExitStack, *, allow_gaps: bool) -> Scan:
    """The ranges of `events`, with the schema `WAITS`. Closing `log_leases` ends those on a cluster."""
    options = {**options, "table": EVENTS, "ranges": "true"}
    return _plan(options, WAITS, log_leases, allow_gaps=allow_gaps)


def plan_messages(
    options: Mapping[str, str],
    log_leases: ExitStack,
    *,
    allow_gaps: bool,
    with_bodies: bool = False,
) -> Scan:
    options = {**options, "table": MESSAGES, "replicas": "one"}
    schema = schema_of(MESSAGES, [*_MESSAGES.names, "body"]) if with_bodies else _MESSAGES
    return _plan(options, schema, log_leases, allow_gaps=allow_gaps)


def _plan(
    options: Mapping[str, str], schema: StructType, log_leases: ExitStack, *, allow_gaps: bool
) -> Scan:
    # A strict plan comes first even if gaps are allowed, because a lenient one passes over a missing
    # group or node without a word.
    try:
        return _Reader(options, schema, log_leases).scan()
    except (Corrupted, ConnectionFailed) as error:
        problem = _ADVICE.sub("", str(error))
        if problem == str(error) and not allow_gaps:
            raise
        if not allow_gaps:
            raise type(error)(f"{problem} ({GAP_ADVICE})") from None
        lenient = _Reader({**options, "onError": "row"}, schema, log_leases).scan()
        # The tasks of an archive report each of its gaps, of which the error names only the first.
        is_archive = archive_end(options) is not None
        return lenient if is_archive else lenient._replace(gaps=[problem])


class _Reader(RaftqReader):
    """The data source's reader, with any schema, and with log leases that end when the read does.

    The data source leaves its log leases to time out. A few analyses in a row would use up a user's share.
    """

    def __init__(
        self, options: Mapping[str, str], schema: StructType, log_leases: ExitStack
    ) -> None:
        super().__init__(options, schema_of(options["table"]))
        self.schema = schema
        self._log_leases = log_leases
        self._logs: GroupLogs | None = None

    def scan(self) -> Scan:
        tasks = [partition.value for partition in self.partitions()]
        return Scan(self.schema, tasks, gaps=[], logs=self._logs)

    def _plan(
        self, nodes: Sequence[NodeFiles], catalog: Catalog, queues: frozenset[int] | None
    ) -> list[Planned]:
        planned = super()._plan(nodes, catalog, queues)
        groups = by_group(one for one in planned if one.group != METADATA_GROUP)
        self._logs = GroupLogs(list(groups.values()), catalog.names, queues)
        return planned

    def _nodes(self) -> list[NodeFiles]:
        nodes = super()._nodes()
        self._log_leases.enter_context(renewing_log_leases(nodes))
        return nodes
