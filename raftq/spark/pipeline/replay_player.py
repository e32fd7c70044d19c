"""Runs the Spark tasks of `raftq replay`: publishes recorded messages on schedule, and reads the target back.

Each source partition has a named producer of its own. A recording is always read in the same order, so
a repeated task skips as many messages as that producer has stored. The producer id in each stored
batch also lets verification tell replayed messages from the target's other traffic.

What the source's consumers saw depends on when messages arrived, and a replay changes that. `TargetIds` and
`TimeOrder` keep the target from deciding otherwise.

The simulated consumers run in the same task, and must know which recorded message each published one copies. They
implement `PublishListener`, which the publisher calls.

`TargetIds` chooses the dedup ids, so that the target takes no message for a duplicate. The source has delivered each
message, even one that reused an id after its window. The target's `dedup_window` runs by the time of the replay, in
which that window may not have passed.
"""

import asyncio
import time
from collections import Counter, OrderedDict
from collections.abc import Iterable, Iterator, Mapping
from contextlib import aclosing
from dataclasses import dataclass, field
from functools import partial
from typing import Final, NamedTuple, Protocol

import numpy as np
import pyarrow as pa
from xxhash import xxh3_128

from raftq.base.batch import NO_DEDUP, decode_headers, read_header
from raftq.base.filters import Matcher
from raftq.base.limits import MIB, SECOND
from raftq.base.task_groups import at_most, together
from raftq.base.text.quantities import counted
from raftq.client.partitions import Columns, PartitionClient, PartitionWriter, StoredBatch
from raftq.client.reading.absent_offsets import NOTHING_ABSENT
from raftq.client.transport.router_cache import QueueInfo
from raftq.errors import OffsetOutOfRange, ProtocolError
from raftq.spark.cluster_connection import Connection, PipelineClient
from raftq.spark.pipeline import blocks, replay_checks
from raftq.spark.pipeline.recordings.recording import (
    InputSplit,
    QueuePartition,
    RecordedQueue,
    Recording,
    RecordingCursor,
)
from raftq.spark.pipeline.recordings.unfiltered import DuplicateGuesser, Unfiltered
from raftq.spark.pipeline.replay_report import Measurements

_IN_FLIGHT_SECONDS: Final = 30.0
"""Allowed for the time between sending a batch and the target appending it."""

_SMALL_BYTES: Final = 4 * MIB

_UNPACED_SPLITS: Final = 4
"""At full speed, one task publishes this many input splits at a time. A timed replay publishes all together."""


class TargetIds:
    """The ids that one producer has sent to a target partition. Times are monotonic seconds."""

    def __init__(self, window_us: int) -> None:
        self._window = window_us / SECOND
        self._sent: OrderedDict[bytes, float] = OrderedDict()

    def assign(self, rows: pa.RecordBatch, now: float) -> pa.RecordBatch:
        """Give rows the ids to send. An id that the target may still know is not reused."""
        if rows["dedup_hash"].null_count == len(rows):
            return rows
        sent = self._sent
        while sent and next(iter(sent.values())) < now - self._window - _IN_FLIGHT_SECONDS:
            sent.popitem(last=False)
        ids = blocks.to_list(rows["dedup_hash"])
        for at, dedup in enumerate(ids):
            if dedup in sent:
                ids[at] = None
            elif dedup is not None and dedup != NO_DEDUP:
                sent[dedup] = now
        column = rows.schema.get_field_index("dedup_hash")
        return rows.set_column(column, "dedup_hash", pa.array(ids, pa.binary()))


class TimeOrder:
    """Buffers each message until no earlier one can follow. The order does not depend on the blocks' boundaries.

    `raftq replay` publishes in that order, because the target would take the old timestamps for late messages.
    """

    def __init__(self, window_us: int) -> None:
        self._window_us = window_us
        self._buffered: list[pa.Table] = []
        self._times: list[np.ndarray] = []
        self._schema = blocks.BLOCK
        self._bytes = self._sorted_bytes = 0

    def add(self, block: pa.RecordBatch) -> None:
        # The queue caps a timestamp from the future. A late message goes where it arrived.
        arrived, window = blocks.micros(block["log_time"]), self._window_us
        times = blocks.micros(block["timestamp"])
        self._times.append(np.clip(times, arrived - window, arrived + window))
        # A long window can hold more than the 2 GiB of a binary array.
        self._schema = block.schema
        large = [each.with_type(pa.large_binary()) if each.type == pa.binary() else each for each in block.schema]
        self._buffered.append(pa.Table.from_batches([block]).cast(pa.schema(large)))
        self._bytes += block.nbytes

    def let_through(self, log_time: int | None) -> Iterator[pa.RecordBatch]:
        """Yield the rows whose order is final once the log has reached `log_time`; with None, all rows."""
        # Sorting a large backlog again for every block would take quadratic time.
        is_early = self._sorted_bytes > _SMALL_BYTES and self._bytes < 2 * self._sorted_bytes
        if not self._buffered or (is_early and log_time is not None):
            return
        buffered = pa.concat_tables(self._buffered).combine_chunks()
        times = np.concatenate(self._times)
        order = np.argsort(times, kind="stable")
        count = len(order)
        if log_time is not None:
            count = int(np.searchsorted(times[order], log_time - self._window_us))
        kept = buffered.take(order[count:])
        self._buffered, self._times = ([kept], [times[order[count:]]]) if len(kept) else ([], [])
        self._bytes = self._sorted_bytes = kept.nbytes
        step = max(len(buffered) * _SMALL_BYTES // buffered.nbytes, 1)
        for at in range(0, count, step):
            yield from (buffered.take(order[at : min(at + step, count)]).cast(self._schema).to_batches())


class SubscriptionFilters:
    """The filters of one queue, from their canonical texts by subscription.

    A message that a subscription filters out is no loss when the replay verifies the target.
    """

    def __init__(self, texts: Mapping[str, str]) -> None:
        self._names = [name for name, text in texts.items() if text]
        self._matcher = Matcher(texts[name] for name in self._names)

    def uninterested(self, rows: pa.RecordBatch) -> list[frozenset[str]]:
        """For each row, the subscriptions that do not want it."""
        if not self._names:
            return [frozenset()] * len(rows)
        headers = blocks.to_list(rows["raw_headers"])
        by_headers = {encoded: self._uninterested_in(encoded) for encoded in set(headers)}
        return [by_headers[encoded] for encoded in headers]

    def count_filtered(self, rows: pa.RecordBatch) -> Counter[str]:
        """How many rows each subscription filters out."""
        return Counter(name for names in self.uninterested(rows) for name in names)

    def _uninterested_in(self, encoded: bytes | None) -> frozenset[str]:
        try:
            mask = self._matcher.match(decode_headers(encoded or b""))
        except ProtocolError:  # The state machine takes such headers for none.
            mask = 0
        return frozenset(name for bit, name in enumerate(self._names) if not mask >> bit & 1)


class ReplayFlow(NamedTuple):
    """The messages that go from one source partition to one target partition. `queue` is the source's."""

    queue: str
    source_partition: int
    target_partition: int


class NumberedMessage(NamedTuple):
    """A message by the sequence number that the producer of its flow gave it."""

    flow: ReplayFlow
    sequence: int


class PublishListener(Protocol):
    """Is told of each batch that a replay publishes. `first` is the first of some consecutive messages of a flow."""

    def divide(self, queue: str, partition: int, rows: pa.RecordBatch) -> tuple[pa.RecordBatch, pa.RecordBatch]:
        """Of the rows of a source partition, those to publish ahead of the schedule, and those on it."""

    def sending(self, first: NumberedMessage, rows: pa.RecordBatch, *, is_stored: bool) -> list[int] | None:
        """The rows are about to be sent, unless an earlier attempt of the task has stored them.

        Returns their delays or due times as the column `due` of a batch, or None if none has one.
        """

    def stored(self, first: NumberedMessage, offsets: range) -> None:
        """The target has stored the messages at these offsets."""


class ReplaySchedule(NamedTuple):
    """The message whose `column` is `origin_us` is due at `start`, in seconds since 1970."""

    column: str
    origin_us: int
    start: float
    speed: float

    def due(self, rows: pa.RecordBatch) -> np.ndarray:
        """When each row is due; never before the row that precedes it."""
        elapsed = np.maximum.accumulate(blocks.micros(rows[self.column])) - self.origin_us
        due: np.ndarray = self.start + np.maximum(elapsed, 0) / SECOND / self.speed
        return due


class ReplayTarget(NamedTuple):
    """`queues` are by their name in the source; `run` is unique to one replay."""

    connection: Connection
    queues: dict[str, QueueInfo]
    run: str
    filters: Mapping[str, Mapping[str, str]] = {}
    """The texts of the filters that the queues had before the replay, by subscription."""

    def producer_name(self, source_partition: int) -> str:
        return f"replay/{self.run}/{source_partition}"


class Fingerprint(NamedTuple):
    """The count and digest of a sequence of messages."""

    messages: int
    digest: bytes


class _MessageHasher:
    """Hashes keys, bodies, headers, timestamps and their order, whatever the batch boundaries."""

    def __init__(self) -> None:
        self.messages = 0
        self._hashes = [xxh3_128() for _ in range(2 * len(blocks.CONTENT) + 1)]

    def update(self, rows: pa.RecordBatch) -> None:
        self.messages += len(rows)
        parts = [blocks.micros(rows["timestamp"]).data]
        for name in blocks.CONTENT:
            ends, data = blocks.boundaries(rows[name]), memoryview(rows[name].buffers()[2] or b"")
            parts += [np.diff(ends).data, data[ends[0] : ends[-1]]]
        for hasher, part in zip(self._hashes, parts, strict=True):
            hasher.update(part)

    def fingerprint(self) -> Fingerprint:
        return Fingerprint(self.messages, b"".join(each.digest() for each in self._hashes))


@dataclass
class PublishResults:
    """What one task did. `expected` is by source queue and target partition, then by producer.

    `doubts` lists the partitions of an earlier release's export whose duplicates could not be told from reused ids.
    """

    measurements: Measurements = field(default_factory=Measurements)
    expected: dict[QueuePartition, dict[int, Fingerprint]] = field(default_factory=dict)
    bytes: int = 0
    skipped: int = 0
    cpu_seconds: float = 0.0
    doubts: list[QueuePartition] = field(default_factory=list)
    filtered: dict[QueuePartition, Counter[str]] = field(default_factory=dict)
    """With the keys of `expected`, the messages that each subscription of the target is to filter out."""


class _PartitionFeed:
    """Turns the blocks of one source partition into the rows to publish."""

    def __init__(self, source: RecordedQueue, partition: int, target: QueueInfo) -> None:
        jumps = source.absent.get(partition, NOTHING_ABSENT).jumps
        self.guesser = DuplicateGuesser(source.unfiltered or Unfiltered(), partition, jumps)
        self._order = None
        if source.config.get("ordering") == "timestamp" != target.config.get("ordering"):
            # The target does not sort by timestamp, so this does.
            self._order = TimeOrder(source.config["reorder_window_us"])

    def rows(self, found: Iterable[pa.RecordBatch], log_time: int | None) -> Iterator[pa.RecordBatch]:
        """Yield the rows that are ready. `log_time` is how far the split has been read, or None at its end."""
        # Each message that is left out ends a block, and each block would otherwise become a batch.
        if parts := [part for part in map(self.guesser.originals, found) if len(part)]:
            rows = parts[0] if len(parts) == 1 else pa.concat_batches(parts)
            if self._order is None:
                yield rows
            else:
                self._order.add(rows)
        if self._order is not None:
            yield from self._order.let_through(log_time)


class _FlowPublisher:
    """Publishes the messages from one source partition to one target partition."""

    def __init__(
        self,
        flow: ReplayFlow,
        writer: PartitionWriter,
        queue: QueueInfo,
        measurements: Measurements,
        listener: PublishListener | None,
    ) -> None:
        self.writer = writer
        self.hasher = _MessageHasher()
        self._queue = queue
        self._ids = TargetIds(queue.config.get("dedup_window_us", 0))
        """Chooses the dedup ids to send."""
        self._measurements = measurements
        self._last_due = 0.0
        self._flow = flow
        self._listener = listener  # The simulated consumers, if there are any.
        self._sequence = 0

    @property
    def already_stored(self) -> int:
        """How many of the next rows an earlier attempt has published."""
        return max(self.writer.first_sequence - self.hasher.messages, 0)

    async def play(self, rows: pa.RecordBatch, schedule: ReplaySchedule | None) -> None:
        if stored := self.already_stored:
            self._ids.assign(rows[:stored], time.monotonic())
            if self._listener is not None:
                self._listener.sending(self._number(rows[:stored]), rows[:stored], is_stored=True)
        self.hasher.update(rows)
        for piece in blocks.cut(rows[stored:], self._queue):
            if schedule is None:
                await self.writer.ready()
                self._send(piece)
            else:
                await self._pace(piece, np.maximum(schedule.due(piece), self._last_due))

    async def _pace(self, rows: pa.RecordBatch, due: np.ndarray) -> None:
        self._last_due, start = due[-1], 0
        while start < len(rows):
            if (early := due[start] - time.time()) > 0:
                await asyncio.sleep(max(early, 0.001))
            await self.writer.ready()
            now = time.time()
            stop = int(np.searchsorted(due, now, "right"))
            if stop > start:
                self._send(rows[start:stop])
                self._measurements.record_lag(now, now - due[start:stop])
                start = stop

    def _send(self, rows: pa.RecordBatch) -> None:
        if self._queue.config.get("dedup_window_us"):
            rows = self._ids.assign(rows, time.monotonic())
        columns = _columns(rows, self._queue)
        on_stored = None
        if self._listener is not None:
            first = self._number(rows)
            columns = columns._replace(due=self._listener.sending(first, rows, is_stored=False))
            on_stored = partial(self._listener.stored, first)
        count = len(rows)
        sent = time.time()
        self.writer.write(columns, lambda: self._measurements.record_ack(sent, time.time(), count), on_stored=on_stored)

    def _number(self, rows: pa.RecordBatch) -> NumberedMessage:
        """Count the rows as the producer does, and return the first."""
        first = NumberedMessage(self._flow, self._sequence)
        self._sequence += len(rows)
        return first


def _columns(rows: pa.RecordBatch, queue: QueueInfo) -> Columns:
    """Convert rows for publishing. Deduplication ids are kept if the queue accepts them."""
    times = blocks.micros(rows["timestamp"])
    deduplicates = queue.config.get("dedup_window_us")
    return blocks.columns_of(rows)._replace(
        times=int(times[0]) if (times == times[0]).all() else times.tolist(),
        dedup_hashes=blocks.to_list(rows["dedup_hash"]) if deduplicates else None,
    )


class _ReplayPublisher:
    def __init__(
        self,
        client: PartitionClient,
        target: ReplayTarget,
        schedule: ReplaySchedule | None,
        recording: Recording,
        cursor: RecordingCursor,
        listener: PublishListener | None,
    ) -> None:
        self._listener = listener
        self._client = client
        self._target = target
        self._schedule = schedule
        self._recording = recording
        self._cursor = cursor
        self._flows: dict[tuple[QueuePartition, int], _FlowPublisher] = {}
        self._played = PublishResults()
        self._filters = {name: SubscriptionFilters(texts) for name, texts in target.filters.items()}

    async def run(self) -> PublishResults:
        splits = self._recording.splits
        most = len(splits) if self._schedule else _UNPACED_SPLITS
        await at_most(most, map(self._play_split, splits))
        for ((name, _), partition), flow in self._flows.items():
            await flow.writer.flush()
            expected = self._played.expected.setdefault((name, partition), {})
            expected[flow.writer.producer] = flow.hasher.fingerprint()
        self._played.skipped = self._cursor.skipped
        return self._played

    async def _play_split(self, split: InputSplit) -> None:
        feeds = {
            (name, at): _PartitionFeed(self._recording.queues[name], at, self._target.queues[name])
            for name, at in split.offsets
        }
        begun: dict[QueuePartition, _PartitionFeed] = {}
        async with aclosing(self._cursor.read(split)) as windows:
            async for window in windows:  # By partition, the Arrow blocks of one period of time.
                begun |= {key: feeds[key] for key in window}
                last = (found[-1]["log_time"] for found in window.values() if found)
                log_time = max((int(blocks.micros(times)[-1]) for times in last), default=0)
                await together(self._play(key, feed.rows(window.get(key, ()), log_time)) for key, feed in begun.items())
        await together(self._play(key, feed.rows((), None)) for key, feed in begun.items())
        self._played.doubts += [key for key, feed in begun.items() if feed.guesser.is_doubtful]

    async def _play(self, source: QueuePartition, found: Iterable[pa.RecordBatch]) -> None:
        for block in found:
            timed = block
            if self._listener is not None:
                # The backlog from before the replayed time is sent at once.
                ahead, timed = self._listener.divide(*source, block)
                await self._route(source, ahead, None)
            await self._route(source, timed, self._schedule)

    async def _route(self, source: QueuePartition, block: pa.RecordBatch, schedule: ReplaySchedule | None) -> None:
        if not len(block):
            return
        name, partition = source
        partitions = len(self._target.queues[name].groups)
        config, recorded = self._target.queues[name].config, self._recording.queues[name]
        block = replay_checks.for_target(block, recorded, self._target.queues[name], now_us=self._client.wall_us())
        # An unordered source that has gained partitions has a key in two of them.
        gains_order = config.get("ordering") == "key" and "ordering" not in recorded.config
        self._played.bytes += int(np.ptp(blocks.boundaries(block["body"])))
        if partitions == recorded.partitions and not config.get("index_keys") and not gains_order:
            await self._publish(source, partition, block, schedule)
        else:
            routed = blocks.route(block, partitions, partition)
            await together(self._publish(source, *each, schedule) for each in routed)

    async def _publish(
        self, source: QueuePartition, partition: int, rows: pa.RecordBatch, schedule: ReplaySchedule | None
    ) -> None:
        name, source_partition = source
        if name in self._filters:
            filtered = self._played.filtered.setdefault((name, partition), Counter())
            filtered.update(self._filters[name].count_filtered(rows))
        if (source, partition) not in self._flows:
            queue = self._target.queues[name]
            producer = self._target.producer_name(source_partition)
            self._flows[source, partition] = _FlowPublisher(
                ReplayFlow(name, source_partition=source_partition, target_partition=partition),
                await self._client.writer(queue, partition, producer),
                queue,
                self._played.measurements,
                self._listener,
            )
        flow = self._flows[source, partition]
        if flow.already_stored and source in self._cursor.overtaken:
            raise OffsetOutOfRange(
                f"a task failed, and retention has since removed messages of queue {source[0]!r}, "
                f"partition {source[1]}, so it cannot tell where to continue; replay an export instead"
            )
        await flow.play(rows, schedule)


async def warm_up(_: object) -> None:
    """Load what Arrow imports on first use, so that it does not delay the first messages."""
    blocks.to_list(pa.array([b""]))


async def first_time(column: str, recording: Recording) -> int | None:
    """The time of the earliest message that starts a split, in microseconds since 1970."""
    times: list[int] = []
    async with recording.client() as client:
        for split in recording.splits:
            async with aclosing(RecordingCursor(recording, client).read(split)) as windows:
                async for window in windows:
                    times += [int(blocks.micros(each[0][column])[0]) for each in window.values() if each]
                    if any(window.values()):
                        break
    return min(times, default=None)


async def read_until(log_time_us: int, recording: Recording) -> None:
    """Read each split up to this time, and do nothing with the messages."""
    async with recording.client() as client:
        for split in recording.splits:
            async with aclosing(RecordingCursor(recording, client).read(split)) as windows:
                async for window in windows:
                    times = (found[-1]["log_time"] for found in window.values() if found)
                    if any(blocks.micros(each)[-1] >= log_time_us for each in times):
                        break


async def play(
    target: ReplayTarget, schedule: ReplaySchedule | None, recording: Recording, listener: PublishListener | None = None
) -> PublishResults:
    """Publish a part of a recording; without a schedule, as fast as possible."""
    await warm_up(None)
    cpu_before = time.process_time()
    async with recording.client() as source, target.connection.client() as client:
        cursor = RecordingCursor(recording, source)
        played = await _ReplayPublisher(client, target, schedule, recording, cursor, listener).run()
    played.cpu_seconds = time.process_time() - cpu_before
    return played


class TargetCheck(NamedTuple):
    """What each producer should have stored within a range of a target partition."""

    queue: QueueInfo
    partition: int
    offsets: range
    expected: dict[int, Fingerprint]
    outcomes: replay_checks.SubscriptionOutcomes | None
    """None if consumers were simulated, which have then counted the messages that they got."""


async def verify(connection: Connection, checks: list[TargetCheck]) -> list[str]:
    """Read the target back and describe each difference, and what consumers cannot get."""
    async with connection.client() as client:
        return [problem for check in checks if (problem := await _compare(client, check))]


async def _compare(client: PipelineClient, check: TargetCheck) -> str | None:
    hashers = {producer: _MessageHasher() for producer in check.expected}
    replayed: list[range] = []
    async for response in client.raw_batches(check.queue, check.partition, check.offsets):
        by_producer: dict[int, list[StoredBatch]] = {}
        for stored in response:
            header, start = read_header(stored.data), int(stored.base_offset)
            by_producer.setdefault(header.producer, []).append(stored)
            if header.producer in hashers:
                if replayed and replayed[-1].stop == start:
                    start = replayed.pop().start
                replayed.append(range(start, stored.base_offset + header.count))
        for producer in by_producer.keys() & hashers.keys():
            for block in blocks.decode(by_producer[producer]):
                hashers[producer].update(block)
    where = f"queue {check.queue.name!r}, partition {check.partition}"
    if {producer: each.fingerprint() for producer, each in hashers.items()} == check.expected:
        if check.outcomes is None:
            return None
        problem = await replay_checks.find_problem(client, check.queue, check.partition, replayed, check.outcomes)
        return problem and f"{where}: {problem}"
    found = sum(each.messages for each in hashers.values())
    wanted = sum(each.messages for each in check.expected.values())
    if found == wanted:
        return f"{where}: the content or order of its {counted(found, 'message', grouped=True)} differs from the source"
    first = (await client.bounds(check.queue))[check.partition].start
    cause = f"; retention removed the offsets below {first}" if first > check.offsets.start else ""
    return f"{where} holds {found:,} replayed messages instead of {wanted:,}{cause}"
