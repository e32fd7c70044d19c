"""Implements Spark's `read` and `readStream` for queues in a running cluster, much like its Kafka source.

The driver only plans ranges of offsets; each executor fetches its range from the partition's leader.
Spark plans a batch DataFrame once for all its queries, so the tasks resolve the starting and ending
options themselves, and the plan only divides each partition's offsets among them. Only tasks
are told the session's time zone, so a stream, whose driver resolves its start, needs a time with an offset.
`raftq.spark.view` says which of the fetched messages a read gives, and from which offset a partition is complete.
Below that offset, "earliest" gives what is left between the holes, such as dead letters and waiting messages.

A queue with `index_keys` can serve as a key-value table. A batch read to its end is a *pass*, which reads on
for keys that are overwritten meanwhile (`client/reading/partition_reader.py`). Where messages are removed, its tasks
divide a partition's keys instead of its offsets. Otherwise one task could finish before a key's new value
arrives, and another begin after the old value has gone. Each such task fetches the whole partition, so a queue
that only grows is divided by offsets.

A stream's offset is `{queue: {"id": ..., "origin": [...], "next": [...]}}`, one number per partition.
`id` tells a queue from a later one of the same name. `origin` is where the stream began: Spark does
not store the initial offset of a Python source, so a repeated first micro-batch takes it from here
instead of resolving "latest" again. `since` is the starting timestamp, if any, which may lie in the future.

A restore, a promotion or a recovery makes the partitions jump (`base/jumps.py`), and may give the queue another id.
`witness` has the partition, offset and digest of one message that the stream has read, which then shows that it is
the same queue. `former` is the id that it had. A stream stays before a jump until a message follows it, because a
second restore would make a position after the jump look lost.
"""

import json
import time
import warnings
import zlib
from collections.abc import AsyncGenerator, Callable, Container, Coroutine, Iterator, Mapping
from contextlib import ExitStack, aclosing, contextmanager, nullcontext
from dataclasses import dataclass, replace
from datetime import UTC, tzinfo
from functools import partial
from itertools import pairwise, starmap
from typing import Any, Final, NamedTuple, TypeVar

import numpy as np
import pyarrow as pa
from pyspark.sql import types
from pyspark.sql.datasource import DataSourceReader, DataSourceStreamReader, InputPartition
from xxhash import xxh3_64_hexdigest

from raftq.base.ids import Offset, PartitionNumber
from raftq.base.jumps import NO_JUMPS, Jumps
from raftq.base.task_groups import together
from raftq.client.thread_bridge import Bridge
from raftq.client.transport.router_cache import QueueInfo
from raftq.errors import InvalidArgument, OffsetOutOfRange, QueueNotFound
from raftq.spark.cluster_connection import Connection, PipelineClient, iterate
from raftq.spark.header_arrays import header_maps
from raftq.spark.pipeline import blocks
from raftq.spark.pipeline.stream_cursor import QueueProgress, StreamCursor
from raftq.spark.source_options import EARLIEST, LATEST, LIVE, DataSourceOptions, TimestampOption
from raftq.spark.table_schemas import arrow_schema
from raftq.spark.time_zones import parse_zone, zone_of_task
from raftq.spark.versions import ReadAllAvailable, ReadLimit, ReadMaxRows, SupportsTriggerAvailableNow
from raftq.spark.view.cluster_view import ClusterView, complete_from
from raftq.spark.view.message_kinds import Kind, PartitionKinds

_COLUMNS: Final = {
    "queue_name": types.StringType(),
    "partition": types.LongType(),
    "offset": types.LongType(),
    "key": types.BinaryType(),
    "body": types.BinaryType(),
    "headers": types.MapType(types.StringType(), types.StringType()),
    "timestamp": types.TimestampType(),
    "priority": types.IntegerType(),
    "deliver_at": types.TimestampType(),
    "raw_headers": types.BinaryType(),
}
_ON_REQUEST: Final = {
    "kind": types.StringType(),
    "log_time": types.TimestampType(),
}
SCHEMA: Final = types.StructType([types.StructField(*item) for item in _COLUMNS.items()])

_OPTIONS: Final = (
    "startingOffsets",
    "startingTimestamp",
    "endingOffsets",
    "endingTimestamp",
    "maxOffsetsPerTrigger",
    "minPartitions",
    "failOnDataLoss",
    "view",
    "skipDuplicates",
    "cursor",
    "table",
    "since",
    "until",
)
_ADVICE: Final = "set the option failOnDataLoss to false to read what is left"
_IDLE_SECONDS: Final = 0.1
"""Spark polls an idle source every 10 ms; this spares the cluster most of those requests."""
_STALE_LEADER_SECONDS: Final = 2.0
"""Longer than a deposed leader keeps serving reads."""
_NO_END: Final = (1 << 63) - 1
_KEY_SHARES_MAX: Final = 8
"""Each task of a pass fetches its whole partition, so more of them would only load the leader."""

StreamOffset = dict[str, Any]
_Result = TypeVar("_Result")


class KeyBucket(NamedTuple):
    """One of `total` parts of a partition's keys. Messages without a key are divided by their offsets."""

    number: int
    total: int

    def of(self, block: pa.RecordBatch) -> pa.RecordBatch:
        rows = zip(blocks.to_list(block["key"]), blocks.to_list(block["offset"]), strict=True)
        # The partitioner's hash would not do: the keys of a partition may all have one remainder.
        hashes = np.array([zlib.crc32(key) if key else offset for key, offset in rows], np.int64)
        return block.take(np.flatnonzero(hashes % self.total == self.number))


@dataclass
class LiveOffsetRange(InputPartition):
    """What one task reads."""

    queue: QueueInfo
    partition: int
    offsets: range
    from_earliest: bool = False
    """Retention may remove the first offsets until the task begins. Of a partition's tasks, only the first has this:
    another would leave a hole after the rows that the earlier ones have read."""
    since_us: int | None = None
    """Messages with an earlier log time are left out."""
    until_us: int | None = None
    """A pass leaves out messages with this log time or a later one."""
    is_pass: bool = False
    keys: KeyBucket | None = None
    is_cut_pass: bool = False
    """The task has some of the offsets of a pass, and another task has the end."""
    jumps: Jumps = NO_JUMPS
    complete_from: int = 0
    """Holes below this offset are no loss, because the read starts at "earliest" and they are older than it."""

    @property
    def messages(self) -> int:
        return self.jumps.messages_between(self.offsets.start, self.offsets.stop) if self.offsets else 0

    def pieces(self, size: int) -> "list[LiveOffsetRange]":
        """Divide the range into parts of `size` messages."""
        cuts = [self.jumps.advance(self.offsets.start, at) for at in range(0, self.messages, size)]
        pieces = [replace(self, offsets=range(*bounds)) for bounds in pairwise([*cuts, self.offsets.stop])]
        return pieces[:1] + [replace(each, from_earliest=False) for each in pieces[1:]]

    def wanted_in(self, block: pa.RecordBatch) -> pa.RecordBatch:
        if self.since_us is not None:
            is_early = blocks.micros(block["log_time"]) < self.since_us
            block = block[int(is_early.sum()) :]
        if self.is_pass and self.until_us is not None:
            is_planned = block["offset"].to_numpy() < self.offsets.stop
            is_in_time = blocks.micros(block["log_time"]) < self.until_us
            block = block[: int((is_planned | is_in_time).sum())]
        return block if self.keys is None else self.keys.of(block)


class _QueueBounds(NamedTuple):
    info: QueueInfo
    id: str
    held: list[range]
    """The retained offsets of each partition."""
    jumps: list[Jumps]


def _is_physical(options: DataSourceOptions) -> bool:
    is_physical = options.is_physical(("skipDuplicates", "false"))
    if options.flag("skipDuplicates") and is_physical and options.text("skipDuplicates") is not None:
        raise InvalidArgument("the physical log has the duplicates; leave out one of skipDuplicates and view")
    return is_physical


def default_schema(options: Mapping[str, str]) -> types.StructType:
    """The columns of a read that names none. The physical log says what each row is."""
    kind = [types.StructField("kind", _ON_REQUEST["kind"])] if _is_physical(DataSourceOptions(options)) else []
    return types.StructType([*SCHEMA.fields, *kind])


def _check_schema(schema: types.StructType) -> None:
    known = _COLUMNS | _ON_REQUEST
    for field in schema.fields:
        is_like_kafka = (field.name, field.dataType) == ("partition", types.IntegerType())
        if known.get(field.name) != field.dataType and not is_like_kafka:
            listed = ", ".join(f"{name} {kind.simpleString()}" for name, kind in known.items())
            raise InvalidArgument(
                f"the schema has the column `{field.name} {field.dataType.simpleString()}`, "
                f"but a queue has these: {listed}"
            )


class _LiveSourceBase:
    """What batch and streaming reads share. It is pickled for the executors.

    `registered_zone` is the id of the time zone that the session had when the source was registered.
    It serves only to divide the work.
    """

    def __init__(
        self, options: Mapping[str, str], schema: types.StructType, registered_zone: str | None = None
    ) -> None:
        _check_schema(schema)
        self._schema = arrow_schema(schema)
        self._options = DataSourceOptions(options)
        self._options.refuse_unknown((*LIVE, *_OPTIONS))
        self._connection = Connection.of(self._options)
        self._names = self._options.queues()
        self._fails = self._options.flag("failOnDataLoss")
        self._is_physical = _is_physical(self._options)
        self._times = {
            side: found
            for side in ("starting", "ending")
            if (found := self._options.timestamp(f"{side}Timestamp")) is not None
        }
        span = self._options.span()
        for side, bound in (("starting", span.since), ("ending", span.until)):
            if bound is not None:
                if side in self._times:
                    raise InvalidArgument(f"give either since and until, or {side}Timestamp")
                self._times[side] = TimestampOption(max(bound, 1))
        self._has_local_time = any(each.local_time for each in self._times.values())
        self._zone = parse_zone(registered_zone) or UTC
        self._min_tasks = self._options.number("minPartitions") or 1
        for path in ("path", "paths"):
            if self._options.text(path):
                raise InvalidArgument("give either a path or the option servers, not both")

    def _time_us(self, side: str) -> int | None:
        """The "starting" or "ending" timestamp option."""
        return self._times[side].micros(self._zone) if side in self._times else None

    def _use_zone(self, session_zone: tzinfo | None) -> None:
        """Read a time without an offset in the session's zone, or refuse it if that is not known."""
        if session_zone is not None:
            self._zone = session_zone
            return
        for side, given in self._times.items():
            if given.local_time is not None:
                example = given.local_time.replace(tzinfo=self._zone).isoformat()
                raise InvalidArgument(
                    f"option {side}Timestamp has no UTC offset, and Spark does not tell this read the "
                    f"session's time zone; give an offset, as in {example}"
                )

    def _data_loss(self, error: OffsetOutOfRange) -> None:
        if self._fails:
            raise error
        warnings.warn(str(error).removesuffix(f"; {_ADVICE}"), stacklevel=1)

    @contextmanager
    def _deletion_is_loss(self) -> Iterator[None]:
        try:
            yield
        except QueueNotFound as error:
            if self._fails or error.reason == "moved":
                raise
            warnings.warn(f"{error}; its unread messages are left out", stacklevel=1)

    async def _look_up(self, client: PipelineClient, known: Container[str] = ()) -> dict[str, _QueueBounds]:
        """Fetch each queue's id and retained offsets.

        Only a queue that is `known` to have existed may be missing: others may be misspelled.
        """
        cluster, found = await client.cluster_id(), {}
        for name in self._names:
            with self._deletion_is_loss() if name in known else nullcontext():
                info = await client.queue_info(name)
                extents = await client.extents(info)
                held = [extent.held for extent in extents]
                found[name] = _QueueBounds(info, f"{cluster}/{info.id}", held, [extent.jumps for extent in extents])
        return found

    def _wanted(self, name: str, partitions: int, side: str) -> list[int]:
        """The "starting" or "ending" offset option by partition, with EARLIEST and LATEST."""
        given = self._options.offsets(f"{side}Offsets", EARLIEST if side == "starting" else LATEST)
        if isinstance(given, int):
            return [given] * partitions
        if sorted(given[name]) != list(range(partitions)):
            raise InvalidArgument(
                f"option {side}Offsets must list the partitions 0 to {partitions - 1} of queue "
                f"{name!r}; use -2 for earliest and -1 for latest"
            )
        return [given[name][partition] for partition in range(partitions)]

    def _from_earliest(self, queue: QueueInfo) -> list[bool]:
        """By partition, whether the options ask for no particular first offset."""
        if "starting" in self._times:
            return [False] * len(queue.groups)
        return [at == EARLIEST for at in self._wanted(queue.name, len(queue.groups), "starting")]

    async def _resolve(
        self, client: PipelineClient, queue: QueueInfo, held: Mapping[int, range], side: str
    ) -> list[int]:
        """The "starting" or "ending" offset of each partition in `held`. A timestamp comes first."""
        self._options.offsets(f"{side}Offsets", LATEST)  # Refuses a malformed one, even if unused.
        time_us = self._time_us(side)
        if time_us is not None:
            found = await client.offsets_at(queue, time_us)
            for partition in held:
                offset, is_complete = found[partition]
                if side == "starting" and not is_complete:
                    advice = f"some may be newer than startingTimestamp; {_ADVICE}"
                    self._data_loss(blocks.missing(queue.name, partition, range(offset), advice))
            return [found[partition][0] for partition in held]
        wanted, offsets = self._wanted(queue.name, len(queue.groups), side), []
        for partition, readable in held.items():
            offset = wanted[partition]
            if offset > 0:
                self._check_survived(queue.name, partition, offset, await client.jumps(queue, partition))
            elif offset == EARLIEST:
                offset = readable.start
            elif offset == LATEST:
                offset = readable.stop
            offsets.append(self._within(queue.name, partition, offset, readable.stop))
        return offsets

    async def _complete_from(self, client: PipelineClient, *, queue: QueueInfo, partition: int, held: range) -> int:
        """Where the partition is complete, within `held`. A read that accepts losses warns of any hole."""
        if not (self._fails and held):
            return held.start
        return min(max(held.start, await complete_from(client.reads(queue), partition)), held.stop)

    def _check_survived(self, name: str, partition: int, position: int, jumps: Jumps) -> None:
        if jumps.has_lost(position):
            self._data_loss(
                OffsetOutOfRange(
                    f"offset {position} of queue {name!r}, partition {partition} is in lost history: a restore, a "
                    f"promotion or a recovery has taken the partition back to offset {jumps.skip_back(position)}, "
                    f"and new messages start at {jumps.skip(position)}; {_ADVICE}",
                    reason="lost_history",
                )
            )

    def _within(self, name: str, partition: int, offset: int, end: int) -> int:
        if offset > end:
            self._data_loss(
                OffsetOutOfRange(
                    f"offset {offset} of queue {name!r}, partition {partition} does not "
                    f"exist: the partition ends at {end}; {_ADVICE}"
                )
            )
        return min(offset, end)

    def _split(self, ranges: list[LiveOffsetRange]) -> list[list[LiveOffsetRange]]:
        """The pieces of each range, for `minPartitions`. An empty range has none."""
        if sum(bool(each.messages) for each in ranges) >= self._min_tasks:
            return [[each] if each.messages else [] for each in ranges]
        size = max(sum(each.messages for each in ranges) // self._min_tasks, 1)
        return [each.pieces(size) for each in ranges]

    def read(self, partition: InputPartition) -> Iterator[pa.RecordBatch]:
        # Spark substitutes a partition of its own when none was planned.
        return iterate(self._read(partition)) if isinstance(partition, LiveOffsetRange) else iter(())

    async def _ranges(self, _client: PipelineClient, task: LiveOffsetRange) -> list[LiveOffsetRange]:
        """What a task reads when it runs."""
        return [task]

    async def _read(self, task: LiveOffsetRange) -> AsyncGenerator[pa.RecordBatch]:
        async with self._connection.client() as client:
            with self._deletion_is_loss():
                for each in await self._ranges(client, task):
                    async with aclosing(self._read_range(client, each)) as batches:
                        async for rows in batches:
                            yield rows
                    if each.is_cut_pass and await _has_removed(client, each, each.offsets):
                        self._data_loss(
                            OffsetOutOfRange(
                                f"queue {each.queue.name!r} began to remove messages after this DataFrame was planned, "
                                "so it may lack a key that was overwritten during the query; load it again"
                            )
                        )

    async def _read_range(self, client: PipelineClient, task: LiveOffsetRange) -> AsyncGenerator[pa.RecordBatch]:
        planned, end = task.offsets, task.offsets.stop
        complete = max(task.complete_from, planned.start)
        if task.from_earliest:  # It moves on with retention until the read begins.
            complete = await self._complete_from(client, queue=task.queue, partition=task.partition, held=planned)
        position = None if task.from_earliest else complete
        has_reported = False

        async def check(offsets: range) -> None:
            """Report the first hole before or among these stored offsets."""
            nonlocal has_reported
            holes: list[range] = []
            if position is not None and position < offsets.start:
                # The promotion of a standby queue has left these offsets out, so they are no loss.
                skipped = await client.skipped(task.queue, task.partition)
                holes += skipped.around(range(position, offsets.start))
            if not self._is_physical and complete < offsets.stop:
                unknown = view.kinds.offsets(Kind.UNKNOWN)
                holes += starmap(range, unknown.covered(max(offsets.start, complete), offsets.stop))
            if holes and not has_reported:
                has_reported = True
                self._data_loss(blocks.missing(task.queue.name, task.partition, holes[0], _ADVICE))

        view = ClusterView(client.reads(task.queue), task.partition)
        await view.prepare(planned)
        runs = blocks.fetch_runs(client, task.queue, task.partition, planned, is_pass=task.is_pass, narrow=view.narrow)
        async with aclosing(runs):
            async for run in runs:
                # The options do not ask for what a pass reads beyond `end`, so a gap there is no loss.
                await check(range(min(run.offsets.start, end), min(run.offsets.stop, end)))
                if run.offsets.stop > complete:
                    position = run.offsets.stop
                for stored in map(task.wanted_in, run.blocks):
                    block = stored if self._is_physical else view.kinds.shown(stored)
                    if not len(block):
                        continue
                    if "body" in self._schema.names:
                        block = blocks.decrypt(block, client.keyring, task.queue)
                    block = view.kinds.with_queue_delay(block)
                    arrays = [_column(field, block, task, view.kinds) for field in self._schema]
                    yield pa.RecordBatch.from_arrays(arrays, schema=self._schema)
        await check(range(end, end))


def _column(field: pa.Field, block: pa.RecordBatch, task: LiveOffsetRange, kinds: PartitionKinds) -> pa.Array:
    constants = {"queue_name": task.queue.name, "partition": task.partition}
    if field.name in constants:
        return pa.repeat(pa.scalar(constants[field.name], field.type), len(block))
    if field.name == "headers":
        return header_maps(block["raw_headers"])
    return kinds.kinds(block) if field.name == "kind" else block[field.name]


class LiveReader(_LiveSourceBase, DataSourceReader):
    """`spark.read`: the messages of each partition that are committed when its task starts."""

    def partitions(self) -> list[InputPartition]:
        """Tasks that cover every offset a partition may ever have."""
        for name, empty in (("startingOffsets", "latest"), ("endingOffsets", "earliest")):
            if (self._options.text(name) or "").lower() == empty:
                raise InvalidArgument(f"option {name} cannot be {empty} in a batch read")
        ranges = self._connection.call(self._plan)
        tasks: list[InputPartition] = []
        for whole, pieces in zip(ranges, self._split(ranges), strict=True):
            tasks += _tasks_for(whole, pieces)
        return tasks

    async def _plan(self, client: PipelineClient) -> list[LiveOffsetRange]:
        ranges = []
        for name in self._names:
            queue = await client.queue_info(name)
            if self._has_local_time:
                ranges += await self._estimated(client, queue)
            else:
                ranges += await self._requested(client, queue, range(len(queue.groups)))
        if self._min_tasks > 1:
            for each in ranges:
                each.jumps = await client.jumps(each.queue, each.partition)
                each.is_pass = each.is_pass and await _removes_messages(client, each)
        return ranges

    async def _estimated(self, client: PipelineClient, queue: QueueInfo) -> list[LiveOffsetRange]:
        """Estimate ranges to divide the work by. The time zone may be wrong, so only tasks can report a loss."""
        held = await client.bounds(queue)
        bounds = {"starting": [each.start for each in held], "ending": [each.stop for each in held]}
        for side, given in self._times.items():
            found = await client.offsets_at(queue, given.micros(self._zone))
            bounds[side] = [found[partition][0] for partition in range(len(held))]
        if "starting" not in self._times:
            bounds["starting"] = await self._resolve(client, queue, dict(enumerate(held)), "starting")
        offsets = map(range, bounds["starting"], bounds["ending"])
        is_pass = bool(queue.config.get("index_keys"))
        return [LiveOffsetRange(queue, partition, each, is_pass=is_pass) for partition, each in enumerate(offsets)]

    def read(self, partition: InputPartition) -> Iterator[pa.RecordBatch]:
        if self._has_local_time:
            self._use_zone(zone_of_task())
        return super().read(partition)

    async def _ranges(self, client: PipelineClient, task: LiveOffsetRange) -> list[LiveOffsetRange]:
        queue = await client.queue_info(task.queue.name)
        if queue.id != task.queue.id and self._names_positions(task.queue):
            self._data_loss(
                OffsetOutOfRange(
                    f"queue {queue.name!r} was recreated, so messages that the options ask for are gone; {_ADVICE}"
                )
            )
        # Partitions that were added since the plan are shared among the planned ones.
        partitions = range(task.partition, len(queue.groups), len(task.queue.groups))
        low, high = task.offsets.start, task.offsets.stop
        requested = await self._requested(client, queue, partitions)
        for each in requested[:1] if queue.id == task.queue.id else ():
            if each.from_earliest and 0 < low < each.offsets.start:
                advice = f"they were there when this DataFrame was planned, so load it again, or {_ADVICE}"
                self._data_loss(blocks.missing(queue.name, each.partition, range(low, each.offsets.start), advice))
        return [
            replace(
                each,
                offsets=range(max(each.offsets.start, low), min(each.offsets.stop, high)),
                from_earliest=each.from_earliest and low == 0,
                is_pass=each.is_pass and high == _NO_END,
                is_cut_pass=each.is_pass and high != _NO_END,
                keys=task.keys,
            )
            for each in requested
        ]

    def _has_open_end(self, queue: QueueInfo, partition: int) -> bool:
        """Whether keys can be overwritten in the queue, and the options name no ending offset."""
        if not queue.config.get("index_keys"):
            return False
        if "ending" in self._times:
            return True
        return self._wanted(queue.name, len(queue.groups), "ending")[partition] == LATEST

    def _names_positions(self, queue: QueueInfo) -> bool:
        return "starting" in self._times or any(
            max(self._wanted(queue.name, len(queue.groups), side)) >= 0
            for side in ("starting", "ending")
            if side not in self._times
        )

    async def _requested(self, client: PipelineClient, queue: QueueInfo, partitions: range) -> list[LiveOffsetRange]:
        """What the options mean now for these partitions."""

        async def look() -> dict[int, range]:
            found = await together(client.held(queue, partition) for partition in partitions)
            return dict(zip(partitions, found, strict=True))

        held = await look()
        starts = await self._resolve(client, queue, held, "starting")
        # A timestamp may have resolved to an offset that was appended after the first look.
        later = await look()
        stops = await self._resolve(client, queue, later, "ending")
        ranges, from_earliest = [], self._from_earliest(queue)
        for partition, start, stop in zip(partitions, starts, stops, strict=True):
            if stop < start and (from_earliest[partition] or start == held[partition].start):
                self._data_loss(blocks.missing(queue.name, partition, range(start), _ADVICE))
            elif stop < start:
                raise InvalidArgument(
                    f"queue {queue.name!r}, partition {partition}: the starting offset {start} is "
                    f"after the ending offset {stop}"
                )
            complete = 0
            if from_earliest[partition]:
                complete = await self._complete_from(client, queue=queue, partition=partition, held=range(start, stop))
            ranges.append(
                LiveOffsetRange(
                    queue,
                    partition,
                    range(start, stop),
                    from_earliest[partition],
                    since_us=self._time_us("starting"),
                    until_us=self._time_us("ending"),
                    is_pass=self._has_open_end(queue, partition) and stop >= later[partition].stop,
                    complete_from=complete,
                )
            )
        return ranges


async def _removes_messages(client: PipelineClient, whole: LiveOffsetRange) -> bool:
    """Whether the queue has `keep_last`, or the partition has removed offsets."""
    if whole.queue.config.get("keep_last"):
        return True
    return await _has_removed(client, whole, range(whole.offsets.stop))


async def _has_removed(client: PipelineClient, task: LiveOffsetRange, offsets: range) -> bool:
    removed = await client.removed(task.queue, task.partition, offsets)
    if not removed:
        return False
    jumps = await client.jumps(task.queue, task.partition)
    return any(jumps.messages_between(*each) for each in removed.ranges)


def _tasks_for(whole: LiveOffsetRange, pieces: list[LiveOffsetRange]) -> list[LiveOffsetRange]:
    """The tasks of a batch read for one partition, which `minPartitions` has divided into `pieces`."""
    if whole.is_pass and len(pieces) > 1:
        total = min(len(pieces), _KEY_SHARES_MAX)
        shares = [KeyBucket(number, total) for number in range(total)]
        return [replace(whole, offsets=range(_NO_END), keys=share) for share in shares]
    cuts = [0, *(each.offsets.start for each in pieces[1:]), _NO_END]
    return [replace(whole, offsets=range(*bounds)) for bounds in pairwise(cuts)]


class LiveStreamReader(_LiveSourceBase, DataSourceStreamReader, SupportsTriggerAvailableNow):
    """`spark.readStream`. Progress is kept in Spark's checkpoint; nothing is consumed."""

    def __init__(
        self, options: Mapping[str, str], schema: types.StructType, registered_zone: str | None = None
    ) -> None:
        super().__init__(options, schema, registered_zone)
        for name in ("endingOffsets", "endingTimestamp", "until"):
            if self._options.text(name) is not None:
                raise InvalidArgument(f"option {name} is for batch reads; end a stream with trigger(availableNow=True)")
        self._limit = self._options.number("maxOffsetsPerTrigger")
        cursor = self._options.text("cursor")
        self._cursor = None if cursor is None else StreamCursor(cursor)
        self._followed: tuple[StreamOffset, StreamOffset] | None = None
        """The micro-batch at whose start the cursor is."""
        self._initial: StreamOffset | None = None
        self._from_backlog: set[tuple[str, int]] = set()
        """Partitions that start at "earliest" and had messages when the stream began."""
        self._queues: dict[str, _QueueBounds] = {}
        self._known: set[str] = set()
        self._is_bounded = False
        self._is_idle = False
        self._poller: tuple[Bridge, PipelineClient] | None = None
        """A client, and the thread that runs it."""
        self._resources = ExitStack()

    def __getstate__(self) -> dict[str, Any]:
        return self.__dict__ | {"_poller": None, "_resources": ExitStack()}

    def stop(self) -> None:
        self._resources.close()
        self._poller = None

    def initialOffset(self) -> StreamOffset:  # noqa: N802
        async def resolve(client: PipelineClient) -> StreamOffset:
            self._use_zone(None)
            found = {}
            for name, queue in (await self._look_up(client)).items():
                held, from_earliest = dict(enumerate(queue.held)), self._from_earliest(queue.info)
                starts = await self._resolve(client, queue.info, held, "starting")
                found[name] = _beginning(queue, list(map(Jumps.skip_back, queue.jumps, starts)))
                if "starting" in self._times:
                    found[name]["since"] = self._time_us("starting")
                self._from_backlog |= {(name, at) for at in held if held[at] and from_earliest[at]}
            if self._is_bounded:  # The end must not be older than the start.
                self._queues = await self._look_up(client)
            return found

        self._initial = self._initial or self._connection.call(resolve)
        return self._initial

    def getDefaultReadLimit(self) -> ReadLimit:  # noqa: N802
        return ReadAllAvailable() if self._limit is None else ReadMaxRows(self._limit)

    def prepareForTriggerAvailableNow(self) -> None:  # noqa: N802
        # The checkpoint is not known yet. A new stream finds a misspelled name in `initialOffset`.
        self._known.update(self._names)
        self._refresh()
        self._is_bounded = True

    def _refresh(self, after: float = 0.0) -> None:
        time.sleep(after)
        self._queues = self._poll(lambda client: self._look_up(client, self._known))

    def _poll(self, request: Callable[[PipelineClient], Coroutine[Any, Any, _Result]]) -> _Result:
        if self._poller is None:
            self._poller = self._resources.enter_context(self._connection.on_thread())
        thread, client = self._poller
        return thread.run(request(client))

    def latestOffset(self, start: StreamOffset, limit: ReadLimit) -> StreamOffset:  # noqa: N802
        self._known.update(start)
        if not self._is_bounded:
            self._refresh(_IDLE_SECONDS if self._is_idle else 0.0)
        if any(_is_behind(queue, start.get(name)) for name, queue in self._queues.items()):
            self._refresh(_STALE_LEADER_SECONDS)
        end: StreamOffset = {}
        waiting: list[LiveOffsetRange] = []
        for name, queue in self._queues.items():
            known = start.get(name)
            if known is None or not self._is_same(queue, known, start):
                known = _beginning(queue, [held.start for held in queue.held])
            end[name] = start.get(name, {}) | known | {"next": []}
            if known["id"] != queue.id:
                end[name] |= {"id": queue.id, "former": known["id"]}
            positions = _padded(known["next"], len(queue.held))
            for partition, (offset, held) in enumerate(zip(positions, queue.held, strict=False)):
                jumps = queue.jumps[partition]
                self._check_survived(name, partition, offset, jumps)
                first = max(self._within(name, partition, offset, held.stop), held.start)
                if self._is_at_earliest(start, name, partition):
                    # The first micro-batch takes all that is left between holes, or a later one would fail on them.
                    first = self._poll_complete_from(queue, partition, range(first, held.stop))
                waiting.append(LiveOffsetRange(queue.info, partition, range(first, held.stop), jumps=jumps))
        counts = [each.messages for each in waiting]
        if isinstance(limit, ReadMaxRows):
            counts = _shares(counts, limit.max_rows)
        witnesses: dict[str, tuple[QueueInfo, int, int]] = {}
        for each, count in zip(waiting, counts, strict=True):
            stop = each.jumps.skip_back(each.jumps.advance(each.offsets.start, count))
            end[each.queue.name]["next"].append(stop)
            if count:
                witnesses[each.queue.name] = each.queue, each.partition, stop - 1
        for name, (info, partition, offset) in witnesses.items():
            if digest := self._poll(partial(_digest_of, info, partition, offset)):
                end[name]["witness"] = [partition, offset, digest]
        for name, last in end.items():
            # A lagging node may not know the newest partitions yet; they keep their positions.
            if name in start and start[name]["id"] in {last["id"], last.get("former")}:
                last["next"] += start[name]["next"][len(last["next"]) :]
        end = {name: start[name] for name in self._names if name in start} | end  # Deleted ones.
        self._is_idle = end == start
        self._move_cursor(start, end)
        return end

    def _is_at_earliest(self, start: StreamOffset, name: str, partition: int) -> bool:
        """Whether the micro-batch that begins at `start` is the partition's first read, and from "earliest"."""
        return name not in start or (start == self._initial and (name, partition) in self._from_backlog)

    def _poll_complete_from(self, queue: _QueueBounds, partition: int, held: range) -> int:
        return self._poll(partial(self._complete_from, queue=queue.info, partition=partition, held=held))

    def _move_cursor(self, start: StreamOffset, end: StreamOffset) -> None:
        """Commit the option `cursor` where the micro-batch from `start` to `end` begins."""
        if self._cursor is None or self._followed == (start, end):
            return
        unread = _first_offsets(start, end)
        queues = [
            QueueProgress(queue.info, queue.held, queue.jumps, unread[name]["next"])
            for name, queue in self._queues.items()
            if name in end and end[name]["id"] == queue.id
        ]
        if self._poll(partial(self._cursor.follow, queues=queues, is_new=start == self._initial)):
            self._followed = start, end

    def reportLatestOffset(self) -> StreamOffset:  # noqa: N802
        return {
            name: {"next": [jumps.skip_back(held.stop) for held, jumps in zip(queue.held, queue.jumps, strict=True)]}
            for name, queue in self._queues.items()
        }

    def _is_successor(self, queue: _QueueBounds, known: dict[str, Any]) -> bool:
        """Whether a queue with another id is the one in the checkpoint, after its history went back."""
        positions = list(zip(queue.jumps, known["next"], strict=False))
        if not all(jumps and position < jumps[-1].stop for jumps, position in positions):
            return False
        if any(jumps.has_lost(position) for jumps, position in positions):
            return True  # Lost messages cannot be compared, but then the stream goes on only if the user accepts that.
        if "witness" not in known:
            return False
        partition, offset, digest = known["witness"]
        if partition >= len(queue.held):
            return False
        return bool(self._poll(partial(_digest_of, queue.info, partition, offset)) == digest)

    def _is_same(self, queue: _QueueBounds, known: dict[str, Any], unread: StreamOffset) -> bool:
        """Whether the queue is the one in the checkpoint. If not, report a data loss.

        `unread` has the first offsets that the stream may not have processed.
        """
        if known["id"] == queue.id or self._is_successor(queue, known):
            return True
        offsets = {
            name: dict(enumerate(_padded(unread.get(name, {}).get("next", []), len(each.held))))
            for name, each in self._queues.items()
        }
        self._data_loss(
            OffsetOutOfRange(
                f"queue {queue.info.name!r} is not the one in the checkpoint: it was recreated, or "
                "this is another cluster. If `raftq federation move` has kept its offsets, continue "
                "with a new checkpointLocation and the option startingOffsets set to "
                f"{json.dumps(offsets)}. Otherwise all its messages are new; {_ADVICE}"
            )
        )
        return False

    def partitions(self, start: StreamOffset, end: StreamOffset) -> list[InputPartition]:
        self._known.update(end)
        if not self._queues:
            self._refresh()
        ranges, unread = [], _first_offsets(start, end)
        for name, last in end.items():
            queue = self._queues.get(name)
            if queue is None or not self._is_same(queue, last, unread):
                continue
            starts = _padded(unread[name]["next"], len(last["next"]))
            for partition, bounds in enumerate(zip(starts, last["next"], strict=True)):
                # Until the first read of a partition, "earliest" moves on with retention.
                from_earliest = self._is_at_earliest(start, name, partition)
                jumps = queue.jumps[partition] if partition < len(queue.jumps) else NO_JUMPS
                for position in bounds:  # Spark repeats a micro-batch that had not finished, as it was planned.
                    self._check_survived(name, partition, position, jumps)
                since = last.get("since")
                whole = LiveOffsetRange(queue.info, partition, range(*bounds), from_earliest, since, jumps=jumps)
                if from_earliest and self._min_tasks > 1:  # Only the first of its tasks looks that up itself.
                    whole.complete_from = self._poll_complete_from(queue, partition, whole.offsets)
                ranges.append(whole)
        # A restart repeats an unfinished micro-batch without `latestOffset`. Spark also announces that
        # batch's end as an empty range, before it is processed.
        if start != end:
            self._move_cursor(start, end)
        return [piece for pieces in self._split(ranges) for piece in pieces]


async def _digest_of(queue: QueueInfo, partition: int, offset: int, client: PipelineClient) -> str | None:
    """A hash of what every copy of a message has, or None if it is not retained."""
    try:
        reply = await client.reads(queue).raw_read(PartitionNumber(partition), Offset(offset), max_bytes=1)
    except QueueNotFound:  # The next look-up reports it.
        return None
    for block in blocks.decode(reply.batches[:1]):
        if offset in blocks.offsets_of(block):
            message = blocks.trim(block, range(offset, offset + 1))
            content = [blocks.to_list(message[name]) for name in ("key", "body")]
            return xxh3_64_hexdigest(repr((content, blocks.micros(message["timestamp"]).tolist())).encode())
    return None


def _first_offsets(start: StreamOffset, end: StreamOffset) -> StreamOffset:
    """Where the micro-batch from `start` to `end` begins in each queue."""
    found = {}
    for name, last in end.items():
        first = start.get(name)
        continues = first and first["id"] in {last["id"], last.get("former")} and first["origin"] == last["origin"]
        found[name] = first if continues else {"next": last["origin"]}
    return found


def _padded(offsets: list[int], partitions: int) -> list[int]:
    """Add offset 0 for the partitions that were added after `offsets` was recorded."""
    return offsets + [0] * (partitions - len(offsets))


def _beginning(queue: _QueueBounds, offsets: list[int]) -> dict[str, Any]:
    return {"id": queue.id, "origin": offsets, "next": offsets}


def _is_behind(queue: _QueueBounds, known: dict[str, Any] | None) -> bool:
    if known is None or known["id"] != queue.id:
        return False
    return any(held.stop < offset for held, offset in zip(queue.held, known["next"], strict=False))


def _shares(backlogs: list[int], limit: int) -> list[int]:
    """Divide `limit` in proportion to the backlogs, rounding in favour of the small ones."""
    shares, total = [0] * len(backlogs), sum(backlogs)
    limit = min(limit, total)
    for at, backlog in sorted(enumerate(backlogs), key=lambda item: item[1]):
        if backlog:
            shares[at] = -(-limit * backlog // total)
            limit, total = limit - shares[at], total - backlog
    return shares
