"""Plans the reads of a source in this process, and runs them as Spark tasks.

They are the data source's reads. Planning them here lets a wrong source or option raise its own error,
which Spark would turn into text. It also reads `messages` from a cluster's log files, whereas the data
source would use the live source, which has no deleted queues and needs the keys of encrypted ones.
"""

import json
import os
import pickle
from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

import pyarrow as pa
from pyspark.sql import DataFrame, SparkSession
from pyspark.sql.types import StructType

from raftq.errors import ConnectionFailed, Corrupted, InvalidArgument
from raftq.spark.files.reader import RaftqReader
from raftq.spark.options import Options
from raftq.spark.tables import EVENTS, MESSAGES, WAITS, arrow_schema, schema_of

Source = str | Path | Iterable[str | Path]
"""A log archive, data directories, or the URL of a cluster."""

Task = Callable[[], Iterable[pa.RecordBatch]]

_MESSAGES: Final = schema_of(
    MESSAGES, ["queue", "queue_name", "partition", "offset", "key", "log_time", "error"]
)
_FIXED_OPTIONS: Final = (
    *("path", "paths", "servers", "table", "queue", "onError"),
    *("ranges", "replicas", "copies", "payload"),
)
"""The options that the arguments set, and those that would change what a row stands for."""


class Scan(NamedTuple):
    """The planned read of one table. Its tasks report damage in the column `error`."""

    schema: StructType
    tasks: list[Task]
    gaps: list[str]
    """What the planning has found missing, and went on without."""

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


def plan_events(options: Mapping[str, str], *, allow_gaps: bool) -> Scan:
    """The ranges of `events`, with the schema `WAITS`."""
    return _plan({**options, "table": EVENTS, "ranges": "true"}, WAITS, allow_gaps=allow_gaps)


def plan_messages(options: Mapping[str, str], *, allow_gaps: bool) -> Scan:
    return _plan(
        {**options, "table": MESSAGES, "replicas": "one"}, _MESSAGES, allow_gaps=allow_gaps
    )


def _plan(options: Mapping[str, str], schema: StructType, *, allow_gaps: bool) -> Scan:
    # A strict plan comes first even if gaps are allowed, because a lenient one passes over a missing
    # group or node without a word.
    try:
        strict = _tasks(options, schema)
    except (Corrupted, ConnectionFailed) as error:
        if not allow_gaps:
            raise
        return Scan(schema, _tasks({**options, "onError": "row"}, schema), gaps=[str(error)])
    return Scan(schema, strict, gaps=[])


def _tasks(options: Mapping[str, str], schema: StructType) -> list[Task]:
    reader = RaftqReader(options, schema_of(options["table"]))
    reader.schema = schema  # Its constructor accepts only the public columns.
    return [partition.value for partition in reader.partitions()]
