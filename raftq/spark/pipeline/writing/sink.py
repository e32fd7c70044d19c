"""Implements Spark's `write` and `writeStream` to a queue, without duplicates when Spark repeats work.

Each task opens a named producer on every partition, which fences earlier attempts of the task. Spark
repeats neither the order of rows nor their division into tasks, so a repeated task reads back what
was stored (`write_history`), and skips one equal row for each message. No row is skipped otherwise.
The tasks of an earlier run are stopped by `write_fencing`. A version is a micro-batch's id or a `writeVersion`.

Several tasks may match their rows with the same message. Each reports its matches, and when the
driver commits it publishes the rows for which no other equal message is stored.

To tell a repeated micro-batch from a new one, the sink finds out which streaming query a write belongs to, from what
Spark tells a driver and a task.
"""

import os
import secrets
import time
import warnings
from collections.abc import AsyncGenerator, Iterator, Mapping, Sequence
from contextlib import aclosing
from dataclasses import dataclass, field
from itertools import chain
from pathlib import Path
from typing import Any, Final, NamedTuple

import numpy as np
import pyarrow as pa
from pyspark import TaskContext
from pyspark.sql import SparkSession, types
from pyspark.sql.datasource import DataSourceArrowWriter, WriterCommitMessage

from raftq.base.filters.near_misses import NearMiss
from raftq.base.limits import SECOND
from raftq.base.task_groups import together
from raftq.base.text.quantities import counted
from raftq.client.partitions import PartitionWriter
from raftq.client.transport.router_cache import QueueInfo
from raftq.errors import InvalidArgument, OffsetOutOfRange
from raftq.spark.cluster_connection import Connection, PipelineClient, ProducerPosition
from raftq.spark.pipeline import blocks
from raftq.spark.pipeline.writing import input_rows, legacy, write_history
from raftq.spark.pipeline.writing.filter_check import FilterCheck, filters_of, warn_of_near_misses
from raftq.spark.pipeline.writing.write_fencing import DRIVER, take_token
from raftq.spark.pipeline.writing.write_history import (
    QUERY_ID_ADVICE,
    ROWS_PER_VERSION,
    Runs,
    StoredRows,
    WriteHistory,
    WriteRun,
)
from raftq.spark.source_options import LIVE, DataSourceOptions
from raftq.spark.versions import DataSourceStreamArrowWriter

_STREAM_SETTINGS: Final = ("spark.sql.cbo.enabled", "spark.sql.requireAllClusterKeysForDistribution")
"""Spark sets these to false in the session of a stream. Tasks see only settings that were set."""

_CONNECT_JOB_TAG: Final = "SparkConnect_OperationTag"
"""Spark tags every job that a request through Spark Connect starts."""

_PROGRAM_TAG: Final = "raftq-outside-foreach-batch"

_VERSIONS: Final = 1 << 30
_UNFIT_ADVICE: Final = "write to a queue like the source, or drop the column priority or deliver_at"


class MicroBatch(NamedTuple):
    """Identifies a micro-batch. The query's id comes from its checkpoint, and the numbers start at 0 in a new one."""

    query_id: str
    number: int


def micro_batch(task: TaskContext) -> MicroBatch | None:
    """The micro-batch of a task that the stream's own thread has started, also in `foreachBatch`."""
    query_id = task.getLocalProperty("sql.streaming.queryId")
    number = task.getLocalProperty("streaming.sql.batchId")
    return None if query_id is None or number is None else MicroBatch(query_id, int(number))


def tag_requests(spark: SparkSession) -> None:
    """Let tasks see that a request through Spark Connect comes from the program itself.

    The server runs a `foreachBatch` function in a process of its own, with another client. If that
    function writes through the program's session, only the missing tag tells it from a batch job.
    """
    is_connect = not hasattr(spark, "sparkContext")
    is_started_by_server = "SPARK_CONNECT_LOCAL_URL" in os.environ
    if not is_connect or is_started_by_server:
        return
    # `addTag` would tag the requests of this thread only, and only until `clearTags`.
    client: Any = spark.client
    own_tags = client.get_tags
    if _PROGRAM_TAG not in own_tags():
        client.get_tags = lambda: own_tags() | {_PROGRAM_TAG}


def may_be_in_stream(task: TaskContext) -> bool:
    """Whether a task without a `micro_batch` may still belong to a `foreachBatch`.

    Spark Connect runs such a write on another thread than the stream's, and so does a thread pool.
    """
    job_tags = task.getLocalProperty("spark.job.tags") or ""
    if _CONNECT_JOB_TAG in job_tags:
        return _PROGRAM_TAG not in job_tags
    return all(task.getLocalProperty(name) == "false" for name in _STREAM_SETTINGS)


def checkpoint_name(location: str) -> str:
    """Normalize a checkpoint's location. Call it on the driver, after Spark has created the checkpoint."""
    path = location.removeprefix("file://").removeprefix("file:")
    if not path or "://" in path:
        return path.rstrip("/")
    local = Path(path).resolve()
    if Path(path).is_absolute() or (local / "metadata").exists():
        return str(local)
    # The checkpoint is in another file system, like HDFS, where the driver's working directory has no
    # meaning. That directory changes with each attempt of a YARN application, for example.
    return str(Path(path))


@dataclass
class WriteResult(WriterCommitMessage):
    """Rows that a task published, and rows that an earlier attempt had stored.

    `matched` has the messages for which it skipped a row; `own` has those of its task number.
    """

    published: int = 0
    skipped: int = 0
    write: WriteRun | None = field(default=None, compare=False)
    matched: Runs = field(default_factory=list, compare=False)
    own: Runs = field(default_factory=list, compare=False)
    """Both are ranges of positions. A position packs a message's partition and offset into one number."""
    near_misses: dict[str, NearMiss] = field(default_factory=dict, compare=False)
    """By subscription, a header that its filter rejects only for its type. The driver warns of it."""


class _TaskAttempt:
    """One attempt of one task."""

    def __init__(self, client: PipelineClient, queue: QueueInfo, write: WriteRun, task: int) -> None:
        self._client = client
        self._queue = queue
        self._task = task
        self._base = write.version * ROWS_PER_VERSION
        self._keyless = task + write.version
        self._seal = client.keyring.sealer(queue.name, is_encrypted=queue.is_encrypted, wants_marked=queue.wants_marked)
        """Encrypts a body; None if the bodies stay plain."""
        self._history = WriteHistory(client, queue, write, task)
        self._fence = write.fence(client, queue)
        self._writers: list[PartitionWriter] = []
        self._own = StoredRows()
        self._others: StoredRows | None = None
        self._written = WriteResult(write=write)

    async def open(self, is_idempotent: bool) -> None:
        name, base = None, 0
        if is_idempotent:
            await self._history.locate()
            await self._fence.register(self._task)
            name, base = self._history.producer_name, self._base
        self._writers = await together(
            self._client.writer(self._queue, partition, name, min_sequence=base, sends_copies=False)
            for partition in range(len(self._queue.groups))
        )
        await self._fence.check()
        self._own = await self._history.own_rows(
            [ProducerPosition(each.producer, each.first_sequence, each.previous_offset) for each in self._writers]
        )

    async def _other_rows(self) -> StoredRows:
        """Read on first use: a task that gets the same rows again finds them all in `_own`."""
        if self._others is None:
            self._others = await self._history.other_rows(self._own)
        return self._others

    async def exclude(self, positions: np.ndarray) -> None:
        """Match no row with these messages."""
        (await self._other_rows()).exclude(positions)
        self._own.exclude(positions)

    async def write(self, rows: pa.RecordBatch) -> None:
        given = len(rows)
        if len(rows := self._own.unmatched(rows)):
            rows = (await self._other_rows()).unmatched(rows)
        self._written.published += len(rows)
        self._written.skipped += given - len(rows)
        if self._written.published + self._written.skipped >= ROWS_PER_VERSION:
            raise InvalidArgument("a task writes fewer than 2**32 rows; repartition the DataFrame")
        if len(rows):
            await self._history.check_unmatched_rows_are_new()
        if self._seal is not None:
            rows = blocks.map_bodies(rows, self._seal)
        # Rows without a key take turns among the partitions that are open to them.
        keyless = self._keyless % self._queue.open_partitions
        self._keyless += 1
        for partition, routed in blocks.route(rows, len(self._writers), keyless):
            for piece in blocks.cut(routed, self._queue):
                await self._writers[partition].ready()
                self._writers[partition].write(blocks.columns_of(piece))

    async def finish(self) -> WriteResult:
        await together(writer.flush() for writer in self._writers)
        matched = [each.matched() for each in (self._own, self._others) if each is not None]
        self._written.matched = write_history.to_runs(np.concatenate(matched))
        self._written.own = write_history.to_runs(self._own.positions())
        return self._written


async def _stored_blocks(
    client: PipelineClient, queue: QueueInfo, partition: int, offsets: range
) -> AsyncGenerator[pa.RecordBatch]:
    """Read stored messages, including removed ones that are still stored, because rows are matched with those too."""
    async with aclosing(client.raw_batches(queue, partition, offsets)) as responses:
        async for response in responses:
            for block in blocks.decode(response):
                yield block


async def _publish_surplus(
    client: PipelineClient, queue: QueueInfo, write: WriteRun, matched: np.ndarray
) -> WriteResult:
    """Write one row for each match of a message beyond the first. The message has the row's content."""
    positions, counts = np.unique(matched, return_counts=True)
    shared, surplus = positions[counts > 1], counts[counts > 1] - 1
    attempt = _TaskAttempt(client, queue, write, DRIVER)
    await attempt.open(is_idempotent=True)
    await attempt.exclude(positions)
    for partition, offsets in write_history.spans(shared):
        async with aclosing(_stored_blocks(client, queue, partition, offsets)) as fetched:
            async for block in fetched:
                first = write_history.position(partition, blocks.offsets_of(block).start)
                low, high = np.searchsorted(shared, [first, first + len(block)])
                wanted = np.repeat(shared[low:high] - first, surplus[low:high])
                for at in range(0, len(wanted), len(block)):
                    rows = block.take(wanted[at : at + len(block)])
                    await attempt.write(blocks.decrypt(rows, client.keyring, queue))
    written = await attempt.finish()
    if written.published + written.skipped < surplus.sum():
        raise OffsetOutOfRange(
            f"retention removed messages of queue {queue.name!r} while they were matched with rows; run the write again"
        )
    return written


class _SinkBase:
    """What batch and streaming writes share. It is pickled for the executors."""

    def __init__(self, options: DataSourceOptions, schema: types.StructType, *, can_rerun: bool) -> None:
        self._columns = input_rows.input_columns(schema)
        self._connection = Connection.of(options)
        self._is_idempotent = options.flag("idempotent")
        self._has_text_headers = options.choice("headersAsText", "false", "true") == "true"
        name, *others = options.queues()
        if others:
            raise InvalidArgument("option queue must name one queue in a write")

        self._ends: tuple[int, ...] | None = None
        self._token: int | None = None  # The run's fencing token.
        self._filters: dict[str, str] = {}

        async def begin_run(client: PipelineClient) -> QueueInfo:
            queue = await client.queue_info(name)
            if "headers" in self._columns:
                self._filters = await filters_of(client, name)
            if not (can_rerun and self._is_idempotent):
                return queue
            self._token = await take_token(client, queue)
            # Unlike a read, this needs no permission to receive.
            partitions = (await client.describe_queue(name)).partitions
            ends = {each.partition: each.next_offset for each in partitions}
            self._ends = tuple(ends.get(partition, 0) for partition in range(len(queue.groups)))
            return queue

        self._queue = self._connection.call(begin_run)

    def _content(self, rows: pa.RecordBatch) -> pa.RecordBatch:
        messages = input_rows.messages_of(rows, self._columns, has_text_headers=self._has_text_headers)
        return blocks.fitted(messages, self._queue, now_us=int(time.time() * SECOND), advice=_UNFIT_ADVICE)

    def write_task(
        self,
        batches: Iterator[pa.RecordBatch],
        write_id: str,
        version: int,
        task: int,
        stream: str | None = None,
        *,
        former_stream: str | None = None,
        is_query_unknown: bool = False,
    ) -> WriteResult:
        """Publish the rows that no earlier attempt of this version has stored.

        The version is complete once `finish_write` has had the results of all its tasks.
        """
        if version >= _VERSIONS:
            raise InvalidArgument(f"a micro-batch id or writeVersion must be below {_VERSIONS}")
        contents = (self._content(rows) for rows in batches if len(rows))
        first = next(contents, None)
        if first is None:
            return WriteResult()
        write = WriteRun(write_id, version, stream, self._ends, self._token, former_stream, is_query_unknown)
        check = FilterCheck(self._queue.name, self._filters, allows_text=self._has_text_headers)
        with self._connection.on_thread() as (thread, client):
            attempt = _TaskAttempt(client, self._queue, write, task)
            thread.run(attempt.open(self._is_idempotent))
            for rows in chain([first], contents):
                check.examine(rows["raw_headers"])
                thread.run(attempt.write(rows))
            written = thread.run(attempt.finish())
        written.near_misses = check.near_misses
        return written

    def finish_write(self, messages: Sequence[WriterCommitMessage | None]) -> None:
        """On the driver: publish the rows that were skipped for a message that another row took."""
        results = [each for each in messages if isinstance(each, WriteResult) and each.write]
        # Spark commits a micro-batch with a new writer, whose `_ends` and `_token` are not the run's.
        write = results[0].write if results else None
        if write is None:
            return
        matched = write_history.from_runs([run for each in results for run in each.matched])
        if len(np.unique(matched)) < len(matched):
            assert write.ends is not None, "tasks share only the messages of earlier runs"
            queue = self._queue._replace(groups=self._queue.groups[: len(write.ends)])
            surplus = self._connection.call(lambda client: _publish_surplus(client, queue, write, matched))
            matched = np.concatenate([matched, write_history.from_runs(surplus.matched)])
        if write.token is not None:
            self._connection.call(lambda client: write.fence(client, self._queue).commit())
        near_misses = {name: miss for each in results for name, miss in each.near_misses.items()}
        warn_of_near_misses(self._queue.name, near_misses)
        own = write_history.from_runs([run for each in results for run in each.own])
        if unmatched := len(np.setdiff1d(own, matched)):
            warnings.warn(
                f"an earlier attempt stored {counted(unmatched, 'message')} in queue {self._queue.name!r} that "
                "match no row of this one: the input changed or the query is not deterministic, and "
                "the queue holds the rows of both attempts",
                stacklevel=1,
            )
        if write.is_query_unknown and write.ends is not None:
            warnings.warn(
                f"Spark does not tell which streaming query writeId {write.id!r} belongs to, so a "
                f"repeat of this write will be refused; {QUERY_ID_ADVICE}",
                stacklevel=1,
            )


def _task() -> TaskContext:
    context = TaskContext.get()
    assert context is not None, "Spark calls writers inside a task"
    return context


class QueueWriter(_SinkBase, DataSourceArrowWriter):
    """`DataFrame.write`. Messages are visible as they are published; a failed job removes none."""

    def __init__(self, options: Mapping[str, str], schema: types.StructType, overwrite: bool = False) -> None:
        if overwrite:
            raise InvalidArgument('a queue cannot be overwritten; use .mode("append")')
        parsed = DataSourceOptions(options)
        parsed.refuse_unknown(
            (*LIVE, "idempotent", "headersAsText", "writeId", "writeVersion", "queryId", "trustWriteId")
        )
        self._id = parsed.text("writeId") or secrets.token_hex(16)
        self._version = parsed.number("writeVersion", minimum=0)
        if parsed.text("writeVersion") and not parsed.text("writeId"):
            raise InvalidArgument("option writeVersion needs the option writeId")
        self._query_id = parsed.text("queryId")
        if self._query_id == "":
            raise InvalidArgument(f"option queryId is empty; {QUERY_ID_ADVICE}")
        if self._query_id and self._version is None:
            raise InvalidArgument("option queryId needs the options writeId and writeVersion")
        self._trusts_id = parsed.choice("trustWriteId", "false", "true") == "true"
        super().__init__(parsed, schema, can_rerun=bool(parsed.text("writeId")))

    def write(self, iterator: Iterator[pa.RecordBatch]) -> WriteResult:
        task = _task()
        stream = self._stream(task)
        is_query_unknown = stream is None and not self._trusts_id and may_be_in_stream(task)
        return self.write_task(
            iterator, self._id, self._version or 0, task.partitionId(), stream, is_query_unknown=is_query_unknown
        )

    def _stream(self, task: TaskContext) -> str | None:
        """Name the stream that a write belongs to, if any.

        A new checkpoint starts the versions again. Without `writeVersion`, each micro-batch is a new write.
        """
        if self._query_id is not None:
            return self._query_id
        batch = micro_batch(task)
        if batch is None:
            return None
        return f"{batch.query_id}/{batch.number}" if self._version is None else batch.query_id

    def commit(self, messages: list[WriterCommitMessage | None]) -> None:
        self.finish_write(messages)


class QueueStreamWriter(_SinkBase, DataSourceStreamArrowWriter):
    """`DataFrame.writeStream`. The query's id and its checkpoint's location name the producers.

    A copy of a checkpoint has the id of its original, but the rows of another query.
    """

    def __init__(self, options: Mapping[str, str], schema: types.StructType) -> None:
        parsed = DataSourceOptions(options)
        parsed.refuse_unknown((*LIVE, "idempotent", "headersAsText"))
        self._checkpoint = checkpoint_name(parsed.text("checkpointLocation") or "")
        self._former_checkpoint = legacy.former_checkpoint_name(self._checkpoint)
        super().__init__(parsed, schema, can_rerun=True)

    def write(self, iterator: Iterator[pa.RecordBatch]) -> WriteResult:
        task = _task()
        batch = micro_batch(task)
        if batch is None:
            raise InvalidArgument("the raftq sink needs a micro-batch trigger")
        return self.write_task(
            iterator,
            batch.query_id,
            batch.number,
            task.partitionId(),
            self._checkpoint,
            former_stream=self._former_checkpoint,
        )

    def commit(self, messages: list[WriterCommitMessage | None], batchId: int) -> None:  # noqa: N803, ARG002
        self.finish_write(messages)
