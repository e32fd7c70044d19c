"""Reads and writes whole batches in single partitions, without building message objects.

Spark connectors, mirrors and other tools that copy logs use `PartitionClient`. Reads come as *stretches*: a
stretch is the part of a range of offsets that one response covers. Offsets are *absent* if readers must leave
them out: retention by key (`keep_last`) or `delete_key` has *removed* them, or a failover to a standby copy
of the queue (its promotion) has *skipped* them.
"""

import asyncio
from bisect import bisect_left
from collections import deque
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import aclosing
from functools import partial
from operator import attrgetter
from typing import Final, NamedTuple

from raftq.base.addresses import Address
from raftq.base.batch import EncodedHeaders, encode, read_header
from raftq.base.ids import Offset, PartitionNumber, QueueId
from raftq.base.jumps import Jumps
from raftq.base.limits import OFFSET_MAX, PRODUCER_WINDOW
from raftq.base.placement.partitioner import partition_for
from raftq.base.task_groups import cancel_all, together
from raftq.base.wire import operations as ops
from raftq.base.wire.read_requests import BatchFields, StoredBatch
from raftq.base.wire.requests import ACKS_QUORUM
from raftq.client.client import AsyncClient
from raftq.client.encryption import Keyring
from raftq.client.environment import SECOND_US
from raftq.client.options import SharedOptions
from raftq.client.producing.outgoing import OutgoingBatch
from raftq.client.producing.producer_identity import ProducerIdentity
from raftq.client.producing.send_queue import SendQueue
from raftq.client.reading.absent_offsets import NO_OFFSETS, AbsentOffsets, OffsetSet, may_remove
from raftq.client.reading.partition_reader import CatchUp
from raftq.client.reading.queue_reads import PartitionExtent, QueueReads, Stretch
from raftq.client.transport.retry import RetryDeadline
from raftq.client.transport.router_cache import QueueInfo
from raftq.client.transport.routing import Router
from raftq.errors import InvalidArgument, RaftqError, SequenceGap

__all__ = [
    "BatchFields",
    "Columns",
    "Narrow",
    "PartitionClient",
    "PartitionWriter",
    "StoredBatch",
    "Stretch",
    "partition_for",
]

WINDOW: Final = 8
"""Batches that one writer has in flight."""
SPARSE_WINDOW: Final = PRODUCER_WINDOW // 2
"""The same for a writer that leaves gaps in its sequence numbers. Each gap ends a batch, so its batches are small."""

Narrow = Callable[[Stretch], Awaitable[Stretch]]
"""Gets each stretch as soon as it is fetched, and returns it, perhaps with more offsets in `removed`."""


class Columns(NamedTuple):
    """The messages of one batch. `times` are microseconds since 1970; None means now."""

    bodies: list[bytes]
    keys: list[bytes | None] | None = None
    headers: EncodedHeaders | None = None
    times: list[int] | int | None = None
    priorities: list[int] | None = None
    dedup_hashes: list[bytes | None] | None = None
    due: list[int] | None = None
    expire: list[int] | None = None
    ttl_us: int = 0


class PartitionClient(AsyncClient):
    """A client that also reads and writes whole batches."""

    @property
    def keyring(self) -> Keyring:
        return self._router.keyring

    def wall_us(self) -> int:
        return self._outside.clock.wall()

    async def queue_info(self, name: str) -> QueueInfo:
        """Look a queue up on the metadata leader. Raises: QueueNotFound."""
        return await self._router.current_queue(name, self.timeout)

    async def call(self, request: ops.Call[ops.Reply]) -> ops.Reply:
        """Run a repeatable CONTROL operation."""
        return await self._call(request)

    async def call_node(self, address: Address, request: ops.Call[ops.Reply], seconds: float) -> ops.Reply:
        """Run a repeatable CONTROL operation on one node, retrying for `seconds`."""

        async def attempt(deadline: RetryDeadline) -> ops.Reply:
            connection = await self._router.to_address(address, deadline.left())
            return await connection.control(request, deadline.left())

        return await self._router.with_retries(attempt, seconds)

    async def cluster_id(self) -> str:
        if self._router.cluster:
            return f"{self._router.cluster:032x}"
        return str((await self.status())["cluster"])

    async def bounds(self, queue: QueueInfo) -> list[range]:
        """Return the readable offsets of each partition."""
        return await together(self.held(queue, at) for at in range(len(queue.groups)))

    async def held(self, queue: QueueInfo, partition: int) -> range:
        """Return the readable offsets of one partition."""
        return await self.reads(queue).held(PartitionNumber(partition))

    async def extents(self, queue: QueueInfo) -> list[PartitionExtent]:
        """Return the readable offsets of each partition, with its jumps."""
        return await together(self.extent(queue, at) for at in range(len(queue.groups)))

    async def extent(self, queue: QueueInfo, partition: int) -> PartitionExtent:
        return await self.reads(queue).extent(PartitionNumber(partition))

    async def absent(self, queue: QueueInfo, partition: int, offsets: range) -> AbsentOffsets:
        """Return the absent offsets among `offsets`. The result may have others too."""
        return await self.reads(queue).absent(PartitionNumber(partition), offsets)

    async def jumps(self, queue: QueueInfo, partition: int) -> Jumps:
        """Return the partition's jumps. Stretches pass over them, so a stored position needs `has_lost` first."""
        return await self.reads(queue).jumps(PartitionNumber(partition))

    async def skipped(self, queue: QueueInfo, partition: int) -> OffsetSet:
        """Return the offsets that promotions have skipped. Reads have no batch for them, which is no gap."""
        return await self.reads(queue).skipped(PartitionNumber(partition))

    async def removed(self, queue: QueueInfo, partition: int, offsets: range) -> OffsetSet:
        """Return the whole ranges that `keep_last` or `delete_key` has removed, if they have any of `offsets`."""
        return (await self.reads(queue).removed(PartitionNumber(partition), offsets)).removed

    def reads(self, queue: QueueInfo) -> QueueReads:
        """Return the object that sends a reader's requests for this queue."""
        return QueueReads(self._router, queue, self.timeout)

    async def offsets_at(self, queue: QueueInfo, time_us: int) -> list[tuple[int, bool]]:
        """For each partition, return the first offset appended at or after a time.

        Each comes with whether everything since that time is known to be retained.
        """
        rows = await self.reads(queue).offsets_at(time_us)
        return [(offset, is_complete) for _, offset, is_complete in rows]

    async def raw_batches(self, queue: QueueInfo, partition: int, offsets: range) -> AsyncGenerator[list[StoredBatch]]:
        """Yield the batches that `stretches` would, and also the removed messages that are still stored.

        This is for checking what was written. Whoever shows or copies these would bring deleted keys back.
        """
        stretches = self._stretches(queue, partition, offsets, skips_removed=False)
        async with aclosing(stretches):
            async for stretch in stretches:
                if stretch.batches:
                    yield list(stretch.batches)

    def stretches(
        self, queue: QueueInfo, partition: int, offsets: range, *, narrow: Narrow | None = None
    ) -> AsyncGenerator[Stretch]:
        """Read `offsets` without what is absent, one response at a time, with one request ahead.

        The stretches add up to `offsets`. The caller verifies checksums and detects gaps.
        """
        return self._stretches(queue, partition, offsets, skips_removed=True, narrow=narrow)

    async def stretches_of_pass(
        self, queue: QueueInfo, partition: int, offsets: range, *, narrow: Narrow | None = None
    ) -> AsyncGenerator[Stretch]:
        """Like `stretches`, but read on beyond `offsets` if keys were overwritten meanwhile.

        A key's message among `offsets` may be removed in favor of a later one, and the key would then be missed.
        """
        may_lack_keys = False
        async with aclosing(self.stretches(queue, partition, offsets, narrow=narrow)) as stretches:
            async for stretch in stretches:
                # Removed offsets are no longer listed once they have expired.
                is_compacted = (stretch.removed and may_remove(queue.config)) or queue.config.get("keep_last")
                if is_compacted and stretch.log_end > offsets.stop:
                    may_lack_keys = True
                yield stretch
        if may_lack_keys:
            rest = await self.catch_up(queue, partition, offsets.stop, narrow=narrow)
            async with aclosing(rest):
                async for stretch in rest:
                    yield stretch

    async def catch_up(
        self, queue: QueueInfo, partition: int, start: int, *, narrow: Narrow | None = None
    ) -> AsyncGenerator[Stretch]:
        """Buffer a partition from `start` to its moving end, and return the stretches."""
        reads = self.reads(queue)
        retained = await reads.held(PartitionNumber(partition))
        name = f"{queue.name!r}/{partition}"
        catch_up = CatchUp[None](name, range(start, retained.stop), reads.read_bytes)

        async def fetch(left: range, max_bytes: int) -> tuple[Stretch, None]:
            onward = range(left.start, OFFSET_MAX)
            stretch = await self._stretch(queue, partition, onward, max_bytes, skips_removed=True)
            stop = min(stretch.offsets.stop, max(left.stop, stretch.log_end))
            stretch = stretch._replace(offsets=range(left.start, stop))
            if narrow is not None:
                stretch = await narrow(stretch)
            return stretch, None

        async def spooled() -> AsyncGenerator[Stretch]:
            while not catch_up.is_done:
                stretch, _ = await catch_up.take(fetch)
                yield stretch

        await catch_up.fill(fetch)
        return spooled()

    async def _stretches(
        self, queue: QueueInfo, partition: int, offsets: range, *, skips_removed: bool, narrow: Narrow | None = None
    ) -> AsyncGenerator[Stretch]:
        if not offsets:
            return
        fetch = partial(self._stretch, queue, partition, skips_removed=skips_removed)
        ahead = asyncio.create_task(fetch(offsets))
        try:
            while offsets:
                stretch = await ahead
                if narrow is not None:
                    stretch = await narrow(stretch)
                offsets = range(stretch.offsets.stop, offsets.stop)
                if offsets:
                    ahead = asyncio.create_task(fetch(offsets))
                    await asyncio.sleep(0)  # Sends the request before the caller decodes.
                yield stretch
        finally:
            await cancel_all([ahead])

    async def _stretch(
        self, queue: QueueInfo, partition: int, offsets: range, max_bytes: int | None = None, *, skips_removed: bool
    ) -> Stretch:
        """Fetch the first stretch of `offsets`."""
        reply = await self.reads(queue).raw_read(
            PartitionNumber(partition), Offset(offsets.start), max_bytes=max_bytes, omits_removed=skips_removed
        )
        wanted = bisect_left(reply.batches, offsets.stop, key=attrgetter("base_offset"))
        batches = reply.batches[:wanted]
        stop = offsets.stop
        if batches and wanted == len(reply.batches):
            stop = batches[-1].base_offset + read_header(batches[-1].data).count
        skipped = await self.skipped(queue, partition) if batches else NO_OFFSETS
        absent = AbsentOffsets.of_reply(reply, skipped) if skips_removed else AbsentOffsets(skipped)
        stop = absent.removed.first_from(skipped.first_from(stop))
        spanned = range(offsets.start, min(stop, offsets.stop))
        removed = absent.removed.overlapping(spanned)
        return Stretch(spanned, absent.present_batches(batches), removed, reply.end_offset, reply.first_offset)

    async def writer(
        self,
        queue: QueueInfo,
        partition: int,
        name: str | None,
        *,
        min_sequence: int = 0,
        first: "PartitionWriter | None" = None,
        sends_copies: bool = True,
    ) -> "PartitionWriter":
        """Open a producer on one partition.

        A `name` fences earlier writers of that name and continues their sequence numbers, or
        skips ahead to `min_sequence`. With `first`, the writer of partition 0, it raises ProducerFenced instead of
        fencing a writer that has taken the name from that one. With `sends_copies`, its bodies are as another queue
        has stored them, so a queue whose encryption was switched on takes plain ones too.
        """
        # The producer's id, epoch and next sequence number.
        identity = ProducerIdentity(self._router, queue, PartitionNumber(partition), name, min_sequence)
        if name is not None:
            await identity.take_over(self.timeout, first.identity if first else None)
        return PartitionWriter(
            self._router, identity, queue, PartitionNumber(partition), self.timeout, sends_copies=sends_copies
        )


class _PinnedBatch(OutgoingBatch):
    """A batch that is valid under one sequence number only."""

    __slots__ = ("_columns", "_pinned", "on_ack", "on_stored")

    def __init__(self, columns: Columns, sequence: int, until: int, on_ack: Callable[[], None] | None) -> None:
        super().__init__(until=until, shared=SharedOptions(acks=ACKS_QUORUM))
        self.bodies = columns.bodies
        self.on_ack = on_ack
        self.on_stored: Callable[[range], None] | None = None
        self._columns = columns
        self._pinned = sequence

    def encode(self, queue: QueueId, partition: PartitionNumber, compression: str = "none") -> bytes:
        if self.sequence != self._pinned:
            raise SequenceGap(f"an earlier batch for partition {partition} was not stored")
        self.data = encode(
            queue=queue,
            partition=partition,
            producer=self.producer,
            epoch=self.epoch,
            sequence=self.sequence,
            compression=compression,
            **self._columns._asdict(),
        )
        return self.data


class PartitionWriter:
    """Publishes to one partition with quorum acknowledgement.

    Unlike a `Producer` it never continues past a failed batch, so the partition always holds a
    prefix of what was written, and `first_sequence` tells the next writer how long that prefix is.
    """

    def __init__(
        self,
        router: Router,
        identity: ProducerIdentity,
        queue: QueueInfo,
        partition: PartitionNumber,
        seconds: float,
        *,
        sends_copies: bool,
    ) -> None:
        self.producer = identity.producer
        self.first_sequence = self._sequence = identity.next_sequence
        self.previous_offset = identity.last_offset
        """The offset of the last message that an earlier writer of this name stored, or -1."""
        self._router = router
        self.identity = identity
        self._queue, self._partition = queue, partition
        self._clock = router.outside.clock
        self._timeout_us = int(seconds * SECOND_US)
        self._pending: deque[OutgoingBatch] = deque()
        self._error: RaftqError | None = None
        self._send_queue = SendQueue(
            router,
            self,
            identity,
            queue=queue.id,
            partition=partition,
            compression=queue.compression,
            window=SPARSE_WINDOW,
            seconds=seconds,
            sends_copies=sends_copies,
        )

    async def ready(self, *, is_sparse: bool = False) -> None:
        """Wait until another batch fits the in-flight window. Raises: the first error of any batch."""
        window = SPARSE_WINDOW if is_sparse else WINDOW
        await self._drain(window - 1)

    def write(
        self,
        columns: Columns,
        on_ack: Callable[[], None] | None = None,
        *,
        on_stored: Callable[[range], None] | None = None,
        gap: int = 0,
    ) -> None:
        """Send one batch; await `ready` first. `on_stored` gets its offsets.

        `gap` sequence numbers are left out before it. Unlike `skip_to`, that waits for no commit, but it
        needs a named writer.

        Raises: InvalidArgument.
        """
        count = len(self._queue.groups)  # `groups` has each partition's Raft group.
        keys = columns.keys if self._queue.config.get("index_keys") else None
        if keys and any(partition_for(key, count) != self._partition for key in keys if key):
            raise InvalidArgument(
                f"{self._queue.name!r} has index_keys, but a key from partition {self._partition} "
                "belongs to another one, as after adding partitions; send the messages by key instead"
            )
        now = self._clock.wall()
        if columns.times is None:
            columns = columns._replace(times=now)
        until = self._clock.monotonic() + self._timeout_us
        self._sequence += gap
        batch = _PinnedBatch(columns, self._sequence, until, on_ack)
        batch.gap = gap
        batch.time = now
        batch.on_stored = on_stored
        self._sequence += len(columns.bodies)
        self._pending.append(batch)
        self._send_queue.put(batch)

    async def flush(self) -> None:
        """Wait for every acknowledgement. Raises the first error of any batch."""
        await self._drain(0)

    async def skip_to(self, sequence: int) -> int:
        """Flush, and leave out the sequence numbers below `sequence`. Returns the next one.

        Raises: ProducerFenced if another writer has taken the name, and what `flush` raises.
        """
        # The skip would fence the batches in flight, and the next writer would take them for stored.
        await self.flush()
        await self._router.with_retries(
            lambda deadline: self.identity.skip_to(sequence, deadline.left()),
            self._timeout_us / SECOND_US,
            group=self.identity.group,
        )
        self._sequence = self.identity.next_sequence
        return self._sequence

    async def _drain(self, allowed: int) -> None:
        while self._error is None and len(self._pending) > allowed:
            await self._pending[0].wait(asyncio.get_running_loop())
        if self._error is not None:
            self._send_queue.close()
            raise self._error

    def batch_done(self, _send_queue: SendQueue, batch: OutgoingBatch) -> None:
        assert isinstance(batch, _PinnedBatch)
        self._pending.remove(batch)
        if batch.error is not None:
            self.ended(batch.error)
            return
        if batch.on_ack is not None:
            batch.on_ack()
        if batch.on_stored is not None and batch.published is not None:
            start = batch.published.base_offset
            batch.on_stored(range(start, start + batch.published.count))

    def other_send_queue(self, _batch: OutgoingBatch) -> None:
        """Return no other send queue for a refused batch, because a writer has only one partition."""

    def ended(self, error: RaftqError) -> None:
        self._error = self._error or error
