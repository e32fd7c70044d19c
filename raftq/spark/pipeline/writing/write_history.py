"""Finds the messages that earlier attempts of a Spark write have stored, so that the sink can skip their rows.

A task publishes as the producer `<prefix>/<task>`, and the sequence numbers of version N (a
micro-batch id or `writeVersion`) start at N * 2**32. So a stored batch tells which write and version
it belongs to, and a stream needs the same few producers however long it runs.

The driver notes where each partition ends before a run's tasks start, and the first run of a version
records that offset in a counter, the partition's mark. A later run finds the messages of earlier ones
between the mark and its own offset, whichever task stored them; `write_fencing` extends that range to the
messages that a late task has stored since. For a first run the range is empty.

A stream that goes back to an earlier version has had its checkpoint put back, and plans other
micro-batches under the same ids. It starts a new generation of producers, which has no history.
A late task of an earlier run also has an earlier version, but `write_fencing` stops it.
"""

from collections.abc import AsyncIterator, Collection, Iterator
from contextlib import aclosing
from functools import lru_cache
from typing import Final, NamedTuple

import numpy as np
import pyarrow as pa
from xxhash import xxh3_128_digest, xxh3_128_hexdigest

from raftq.base.batch import read_header
from raftq.base.jumps import FIRST_FLOOR, NO_JUMPS
from raftq.base.limits import MAX_PRODUCERS
from raftq.base.task_groups import together
from raftq.base.text.quantities import counted
from raftq.client.reading.absent_offsets import united
from raftq.client.transport.router_cache import QueueInfo
from raftq.errors import InvalidArgument, OffsetOutOfRange
from raftq.spark.cluster_connection import PipelineClient, ProducerPosition, producer_id
from raftq.spark.pipeline import blocks
from raftq.spark.pipeline.writing import legacy
from raftq.spark.pipeline.writing.write_fencing import DRIVER, RunFence, producer_name

_OFFSET_BITS: Final = 53
"""No offset has more, and the other ten bits of a signed 64-bit number hold any partition."""

Runs = list[tuple[int, int]]
"""Positions as ranges, which keeps a task's result small."""

ROWS_PER_VERSION: Final = 1 << 32

_OFFSET_MODULUS: Final = 1 << 31
"""A mark holds the version, the offset without jumps modulo this, and a last bit of 1."""
_SEARCH_MESSAGES: Final = 10_000
_ADVICE: Final = "run once with the option idempotent set to false, which publishes them again"
QUERY_ID_ADVICE: Final = "set the option queryId to the id in the file `metadata` of the query's checkpoint"


def position(partition: int, offset: int) -> int:
    return partition << _OFFSET_BITS | offset


def to_runs(positions: np.ndarray) -> Runs:
    """Distinct positions as ascending ranges."""
    if not len(positions):
        return []
    positions = np.sort(positions)
    breaks = np.flatnonzero(np.diff(positions) != 1)
    starts, lasts = positions[np.r_[0, breaks + 1]], positions[np.r_[breaks, -1]]
    return list(zip(starts.tolist(), (lasts + 1).tolist(), strict=True))


def from_runs(runs: Runs) -> np.ndarray:
    return np.concatenate([np.zeros(0, np.int64), *(np.arange(*run) for run in runs)])


def spans(positions: np.ndarray) -> Iterator[tuple[int, range]]:
    """Each partition among the positions, and the offsets from its first to its last."""
    partitions, offsets = np.divmod(positions, 1 << _OFFSET_BITS)
    for partition in np.unique(partitions).tolist():
        found = offsets[partitions == partition]
        yield partition, range(int(found.min()), int(found.max()) + 1)


def _fingerprints(rows: pa.RecordBatch) -> np.ndarray:
    options = np.stack([rows["priority"].to_numpy(), blocks.due_us(rows)], axis=1).view("V16").ravel().tolist()
    digests = [
        xxh3_128_digest(b"".join([xxh3_128_digest(value or b"") for value in row]))
        for row in zip(options, *(blocks.to_list(rows[name]) for name in blocks.CONTENT), strict=True)
    ]
    return np.frombuffer(b"".join(digests), "S16")


class StoredRows:
    """The fingerprints and positions of stored messages, in 32 bytes each. Add every block before any other call.

    When Spark repeats a task, the sink uses this to skip the rows that an earlier attempt has published.

    A position is a partition and an offset in one integer.
    """

    def __init__(self) -> None:
        self._added: list[tuple[np.ndarray, np.ndarray]] = []
        self._fingerprints: np.ndarray = np.zeros(0, "S16")
        self._positions: np.ndarray = np.zeros(0, np.int64)
        self._taken: np.ndarray = np.zeros(0, np.int64)
        """At the first of equal fingerprints, how many of them were matched."""
        self._matched = [np.zeros(0, np.int64)]

    def add(self, partition: int, block: pa.RecordBatch) -> None:
        positions = block["offset"].to_numpy() + position(partition, 0)
        self._added.append((_fingerprints(block), positions))

    def _sort(self) -> None:
        if self._added:
            fingerprints, positions = map(np.concatenate, zip(*self._added, strict=True))
            order = np.argsort(fingerprints, kind="stable")
            self._fingerprints, self._positions = fingerprints[order], positions[order]
            self._taken, self._added = np.zeros(len(order), np.int64), []

    def exclude(self, positions: np.ndarray) -> None:
        """Forget these messages. Call it before `unmatched`."""
        self._sort()
        kept = ~np.isin(self._positions, positions)
        self._fingerprints, self._positions = self._fingerprints[kept], self._positions[kept]

    def positions(self) -> np.ndarray:
        self._sort()
        return self._positions

    def matched(self) -> np.ndarray:
        """The positions of the messages that rows were matched with."""
        return np.concatenate(self._matched)

    def unmatched(self, rows: pa.RecordBatch) -> pa.RecordBatch:
        """The rows for which no equal message is left. Of equal rows, the first are matched."""
        if not len(self.positions()) or not len(rows):
            return rows
        wanted = _fingerprints(rows)
        order = np.argsort(wanted, kind="stable")
        wanted = wanted[order]
        rank = np.arange(len(wanted)) - np.searchsorted(wanted, wanted)
        first = np.searchsorted(self._fingerprints, wanted)
        at = first + self._taken.take(first, mode="clip") + rank
        is_found = at < np.searchsorted(self._fingerprints, wanted, "right")
        np.add.at(self._taken, first[is_found], 1)
        self._matched.append(self._positions[at[is_found]])
        return rows.take(np.sort(order[~is_found]))


class WriteRun(NamedTuple):
    """One run of one version of a write.

    Attributes:
        id: The query id or `writeId`.
        stream: Tells streaming queries with the same `id` apart; None outside a stream.
        ends: Where each partition ended before the run; None if there can be no earlier run.
        token: The run's fencing token; None if there can be no other run.
        former_stream: See `legacy.former_checkpoint_name`.
        is_query_unknown: The write may belong to a stream that Spark does not name.
    """

    id: str
    version: int
    stream: str | None
    ends: tuple[int, ...] | None
    token: int | None = None
    former_stream: str | None = None
    is_query_unknown: bool = False

    def root(self, stream: str | None) -> str:
        """What the names of the write's producers and counters begin with."""
        return f"spark:{xxh3_128_hexdigest(repr((self.id, stream)).encode())}"

    def fence(self, client: PipelineClient, queue: QueueInfo) -> RunFence:
        return RunFence(client, queue, self.root(self.stream), self.token)


class WriteHistory:
    """What was stored before one attempt of one task. Call `locate` first."""

    def __init__(self, client: PipelineClient, queue: QueueInfo, write: WriteRun, task: int) -> None:
        self._client = client
        self._queue = queue
        self._write = write
        self._task = task
        self._fence = write.fence(client, queue)
        self._root = write.root(write.stream)
        self._prefix = f"{self._root}/0"
        self._old = legacy.OldProducers(client, queue, write.id, task)
        self._earlier_prefixes: list[str] = []
        self._earlier_offsets: list[range] = []
        self._is_superseded = False
        """Whether a later version of the write has begun."""
        self._is_truncated = False
        self._incomplete_partitions: set[int] = set()
        """Those in which some of the offsets that earlier runs may have used are no longer stored."""
        self._lacks_removed = False
        """Whether messages that earlier runs may have stored were removed by key, and are compacted."""

    @property
    def producer_name(self) -> str:
        return producer_name(self._prefix, self._task)

    @property
    def _removers(self) -> str:
        is_indexed = self._queue.config.get("index_keys")
        return "retention, keep_last or delete_key" if is_indexed else "retention"

    async def locate(self) -> None:
        """Choose the task's producer, fence earlier runs, and find out where they have written.

        Raises:
            ProducerFenced: A later run has begun.
            InvalidArgument: There was an earlier run, and it may have been another query's.
        """
        version, planned_ends = self._write.version, self._write.ends
        if planned_ends is None:
            return
        await self._fence.check()
        await self._continue_former_stream()
        marks, old_version = await self._choose_generation(len(planned_ends))
        self._earlier_prefixes = [self._prefix]
        if self._is_superseded:
            # The task's producer has passed this version, and sequence numbers only rise.
            self._prefix = f"{self._root}/again/{version}"
            self._earlier_prefixes.append(self._prefix)
        is_repeat = self._is_superseded or max(marks) > version * ROWS_PER_VERSION
        ends = await self._fence.take_over(self._earlier_prefixes, planned_ends, is_repeat=is_repeat)
        starts = [0] * len(ends)
        if not self._is_superseded:
            starts = await together(map(self._start, range(len(ends)), marks, ends))
        if old_version >= version:
            self._earlier_prefixes.append(self._old.prefix)
            starts = [0] * len(ends)
        self._earlier_offsets = list(map(range, starts, ends))
        if any(self._earlier_offsets):
            self._check_query_is_known()

    def _check_query_is_known(self) -> None:
        """Refuse to match rows with an earlier run's messages if that run may have been another query's."""
        if self._write.is_query_unknown:
            raise InvalidArgument(
                f"writeId {self._write.id!r} has already reached writeVersion "
                f"{self._write.version} in queue {self._queue.name!r}. Spark does not tell which "
                "streaming query this write belongs to, so its rows may be a repeat or those of a "
                "new checkpoint, and none was published. For a new checkpoint, set writeVersion to "
                f"the batch id and {QUERY_ID_ADVICE}. To repeat a write that had no queryId, set "
                "the option trustWriteId to true instead, and change writeId with every new "
                "checkpoint. In a batch job, call raftq.spark.source.register on the session that "
                "writes"
            )

    async def _choose_generation(self, partitions: int) -> tuple[list[int], int]:
        """Choose the producers' generation.

        Returns its mark in each partition, and the last version that `legacy.OldProducers` began or -1.
        """
        is_stream = self._write.stream is not None
        generation = await self._generation(0) if is_stream else 0
        old_version = -1 if generation else await self._old.last_sequence() // ROWS_PER_VERSION
        while True:
            self._prefix = f"{self._root}/{generation}"
            marks = await together(self._mark(partition, 0) for partition in range(partitions))
            last_version = max(old_version, max(marks) // ROWS_PER_VERSION)
            self._is_superseded = last_version > self._write.version
            if not (is_stream and self._is_superseded):
                return marks, old_version
            # A later run may have begun the later version since the first check. A new generation
            # would then hide that run's messages from its own retries.
            await self._fence.check()
            generation = await self._generation(generation + 1)
            old_version = -1

    async def _continue_former_stream(self) -> None:
        if self._write.former_stream is None:
            return
        former_root = self._write.root(self._write.former_stream)
        mark = await legacy.former_mark(self._client, self._queue, root=self._root, former_root=former_root)
        if mark is not None and mark // ROWS_PER_VERSION == self._write.version:
            self._root = former_root

    async def _generation(self, minimum: int) -> int:
        return await self._client.counter(self._queue, 0, f"{self._root}/generation", minimum)

    async def _mark(self, partition: int, minimum: int) -> int:
        """The last version that was begun, and where it starts in the partition; 0 if there is none."""
        return await self._client.counter(self._queue, partition, f"{self._prefix}/start", minimum)

    async def _start(self, partition: int, mark: int, end: int) -> int:
        """Where the partition ended before the first run of this version."""
        base = self._write.version * ROWS_PER_VERSION
        jumps = await self._client.jumps(self._queue, partition) if end >= FIRST_FLOOR else NO_JUMPS
        sent = jumps.messages_between(0, end)
        if mark <= base:
            mark = await self._mark(partition, base + sent % _OFFSET_MODULUS * 2 + 1)
        sent_before = max(sent - (sent - mark % ROWS_PER_VERSION // 2) % _OFFSET_MODULUS, 0)
        return min(jumps.skip(jumps.advance(0, sent_before)), end)

    async def own_rows(self, opened: list[ProducerPosition]) -> StoredRows:
        """What this task's number has stored. `opened` is its producer in each partition.

        Raises: OffsetOutOfRange if some of it is no longer stored.
        """
        states = list(enumerate(opened))
        if self._old.prefix in self._earlier_prefixes:
            states += await self._old.states(len(opened))
        found = StoredRows()
        for partition, state in states:
            await self._add_rows(found, partition, state)
        return found

    async def _add_rows(self, found: StoredRows, partition: int, state: ProducerPosition) -> None:
        """Add what one producer has stored in this version. Raises: OffsetOutOfRange."""
        producer, sequence, last_offset = state
        version, remaining = divmod(sequence, ROWS_PER_VERSION)
        if version != self._write.version or not remaining:
            return
        search = self._search(partition, range(last_offset + 1), {producer}, remaining)
        async for block in search:
            found.add(partition, block)
            remaining -= len(block)
        if remaining:
            raise OffsetOutOfRange(
                f"an earlier attempt stored {counted(remaining, 'message')} in queue {self._queue.name!r}, "
                f"partition {partition} that {self._removers} has removed, so they cannot be "
                f"matched with rows; {_ADVICE}"
            )

    async def other_rows(self, own: StoredRows) -> StoredRows:
        """What earlier runs have stored, apart from `own`."""
        found = StoredRows()
        if any(self._earlier_offsets):
            producers = _producers(tuple(self._earlier_prefixes))
            for partition, offsets in enumerate(self._earlier_offsets):
                async for block in self._search(partition, offsets, producers):
                    found.add(partition, block)
            found.exclude(own.positions())
        return found

    async def _check_other_tasks(self, partition: int) -> None:
        """Check that no task's messages are missing. The missing offsets may be those of other senders.

        Raises: OffsetOutOfRange.
        """
        for task in await self._fence.tasks():
            name = producer_name(self._prefix, task)
            if state := await self._client.producer_state(self._queue, partition, name):
                await self._add_rows(StoredRows(), partition, state)

    async def check_unmatched_rows_are_new(self) -> None:
        """Raise OffsetOutOfRange if unmatched rows may repeat messages that are no longer stored."""
        if self._lacks_removed:
            # Publishing such a row again would overwrite its key's newer value, or undo a deletion.
            raise OffsetOutOfRange(
                f"keep_last or delete_key has removed messages of queue {self._queue.name!r} that an "
                f"earlier run may have stored, so rows cannot be matched with them; {_ADVICE}"
            )
        if self._is_superseded and self._is_truncated:
            raise OffsetOutOfRange(
                f"writeId {self._write.id!r} is past writeVersion {self._write.version} in queue "
                f"{self._queue.name!r}, and retention has removed messages, so rows cannot be "
                f"matched with what it stored; use a new writeId for new rows, or {_ADVICE}"
            )
        while self._incomplete_partitions:
            await self._check_other_tasks(self._incomplete_partitions.pop())

    async def _search(
        self, partition: int, within: range, producers: Collection[int], count: int | None = None
    ) -> AsyncIterator[pa.RecordBatch]:
        """This version's messages, searched backwards until `count` or an earlier version is found."""
        if not within:
            return
        held, jumps = await self._client.extent(self._queue, partition)
        first = max(within.start, held.start)
        stop, step, found = within.stop, max(count or 0, _SEARCH_MESSAGES), 0
        while stop > first:
            start = jumps.advance(first, max(jumps.messages_between(first, stop) - step, 0))
            offsets, is_passed = range(start, stop), False
            stored: list[tuple[int, int]] = []
            async with aclosing(self._client.raw_batches(self._queue, partition, offsets)) as responses:
                async for response in responses:
                    ours = []
                    for each in response:
                        header = read_header(each.data)
                        stored.append((each.base_offset, each.base_offset + header.count))
                        if header.producer in producers:
                            version = header.sequence // ROWS_PER_VERSION
                            ours.append((version - self._write.version, each))
                    is_passed |= any(ahead < 0 for ahead, _ in ours)
                    # A block is an Arrow record batch of consecutive messages.
                    for block in blocks.decode(each for ahead, each in ours if not ahead):
                        if len(block := blocks.trim(block, offsets)):
                            found += len(block)
                            yield blocks.decrypt(block, self._client.keyring, self._queue)
            # With a count, the caller notices by itself that messages are missing.
            if count is None and (gaps := list((united(stored) | united(jumps)).around(offsets))):
                self._incomplete_partitions.add(partition)
                removed = await self._client.removed(self._queue, partition, offsets)
                self._lacks_removed |= any(map(removed.overlapping, gaps))
            if found == count or (is_passed and count is None):
                return
            stop, step = offsets.start, 2 * step
        if jumps.messages_between(within.start, first):
            self._is_truncated = True
            self._incomplete_partitions.add(partition)


@lru_cache(maxsize=1)
def _producers(prefixes: tuple[str, ...]) -> frozenset[int]:
    """The ids of all producers that the tasks of a write can have had."""
    tasks = range(DRIVER, MAX_PRODUCERS)  # The driver publishes as task -1.
    return frozenset(producer_id(producer_name(prefix, task)) for prefix in prefixes for task in tasks)
