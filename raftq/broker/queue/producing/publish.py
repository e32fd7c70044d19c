"""Applies PUBLISH, which appends a batch to a partition and enqueues it in each subscription.

It reads the batch's header and columns, but never its bodies. It reads the messages' headers only for
filters, and if the stamp says that it has returned dead letters. The command's own header is its stamp: the
partition and offsets that admission assigned.

A `PublishRun` gives batches their offsets and replies, and stores them. `publish` makes a run of any one batch,
`publish_plain` one of many simple batches, and `predict_publish` one that it never stores.

`check_batch` runs at admission. A batch with an option that its queue does not support (priorities, dedup ids)
is rejected there, never stored without it.
"""

from collections.abc import Sequence
from itertools import islice
from typing import Final

import msgspec

from raftq.base import levels
from raftq.base.batch import (
    DUE,
    HEADER_BYTES,
    HEADERS,
    Buffer,
    Header,
    column,
    columns_bytes,
    encode_stamp,
    header_struct,
    read_header,
    read_stamp,
)
from raftq.base.ids import Offset, PartitionNumber, ProducerId, QueueId
from raftq.broker.queue.config import REJECT, QueueConfig
from raftq.broker.queue.consuming import eviction, fairness
from raftq.broker.queue.effects import Effect, Result
from raftq.broker.queue.producing import delivery_options, filtering, header_options, overflow
from raftq.broker.queue.replies import Published
from raftq.broker.queue.state.group import QueueGroupState
from raftq.broker.queue.state.key_scans import continue_scans
from raftq.broker.queue.state.partition import Partition
from raftq.broker.queue.structures.message_bytes import THINNED_MARKS
from raftq.errors import MessageTooLarge, RaftqError
from raftq.log.machine import Applied, Commands, Meta

_LENGTHS = ("body_length", "key_length", "header_length")


class _ShortHeader(msgspec.Struct, gc=False):
    """The fields of `Header` that a run needs. With all of them, a run would cost a third more."""

    codec: int
    flags: int
    count: int
    payload_bytes: int
    queue: QueueId
    partition: PartitionNumber
    producer: ProducerId
    epoch: int
    sequence: int
    max_time: int
    delay: int
    ttl: int
    priority: int
    checksum: int


_SHORT_HEADER: Final = header_struct(*_ShortHeader.__struct_fields__)


class PublishRun:
    """Consecutive batches for the end of one partition. Only `store` changes any state."""

    __slots__ = ("batches", "partition", "start", "stop")

    def __init__(self, partition: Partition) -> None:
        self.partition = partition
        self.start = self.stop = Offset(partition.sizes.end_offset)
        self.batches: list[Header | _ShortHeader] = []

    def is_next(self, batch: Header | _ShortHeader, stamp_header: bytes) -> bool:
        """Whether the batch has the usual stamp for the run's end. Encoding that is cheaper than decoding it."""
        partition = self.partition
        if batch.queue != partition.queue or batch.partition != partition.number:
            return False
        return stamp_header == encode_stamp(batch.queue, batch.partition, self.stop, batch.count, partition.arrival)

    def add(self, batch: Header | _ShortHeader) -> Published:
        """Give the batch the next offsets, and return its reply."""
        offset = self.stop
        self.stop += batch.count  # type: ignore[assignment]  # `Offset(...)` would be a call.
        self.batches.append(batch)
        return tuple.__new__(Published, (offset, batch.count, False, ()))  # Saves a Python call.

    @property
    def messages(self) -> int:
        return self.stop - self.start

    @property
    def size_bound(self) -> int:
        """A bound on the size that `MessageBytes` will record for each of the messages."""
        return max([batch.payload_bytes // batch.count + 1 for batch in self.batches])

    def store(self, state: QueueGroupState, meta: Meta, counts: Sequence[int], sizes: Sequence[int]) -> None:
        """Add the messages to the backlog, and each batch to its producer. The caller has called `state.touch`."""
        partition, producers = self.partition, self.partition.producers
        index, now = meta.index, meta.log_time
        if partition.backlog.publish(counts, sizes):
            _thin(state, partition, [batch.count for batch in self.batches])
        offset: int = self.start
        for batch in self.batches:
            if batch.producer:
                producer = producers.get(batch.producer)
                if producer is None:
                    producer = state.open_producer(partition, batch.producer, batch.epoch, now, unnamed=not batch.epoch)
                if producers.captures:  # A snapshot or a digest is reading them.
                    producers.touch(producer)
                assigned = [batch.sequence, batch.count, offset, index, batch.checksum]
                producer.published(assigned, batch.epoch, now, batch.max_time)
            offset += batch.count


def check_batch(header: Header, body: Buffer, config: QueueConfig) -> RaftqError | None:
    """The error if the queue's configuration rules out this batch."""
    if delivery_options.has_options(header):
        contradiction = delivery_options.check_options(header, config)
        if contradiction is not None:
            return contradiction
    longest = header.body_bytes
    if longest > config.max_message_bytes:
        lengths = column(body, header, "body_length")
        longest = max(lengths) if lengths else longest
        if longest > config.max_message_bytes:
            return MessageTooLarge(
                f"a message of {longest} bytes is over the {config.max_message_bytes} of queue "
                f"{header.queue}; store it elsewhere and send a reference"
            )
    return None


def message_sizes(header: Header, body: Buffer, config: QueueConfig) -> tuple[Sequence[int], Sequence[int]]:
    """The message counts and sizes (bodies, keys and headers) to pass to `Backlog.publish`.

    The batch is one group, unless the queue has max_bytes and the sizes differ: then each message is one.
    """
    size = header.body_bytes + header.key_bytes
    if header.flags & HEADERS:
        size += sum(column(body, header, "header_length") or ())
    if config.max_bytes:
        lengths = _unequal_lengths(header, body)
        if lengths is not None:
            return [1] * header.count, lengths
    return [header.count], [size]


def _unequal_lengths(header: Header, body: Buffer) -> Sequence[int] | None:
    found = [column(body, header, name) for name in _LENGTHS]
    columns = [lengths for lengths in found if lengths is not None]
    if all(bytes(lengths[1:]) == bytes(lengths[:-1]) for lengths in columns):
        return None
    return [sum(lengths) for lengths in zip(*columns, strict=True)]


def publish(state: QueueGroupState, meta: Meta, stamp_header: bytes, body: Buffer) -> Result[Published]:
    """Apply an admitted publish. It is never rejected, because its offsets are already in the log.

    Raises: RaftqError for a malformed batch, which admission would not have accepted.
    """
    header = read_header(body)
    partition = state.partitions.get((header.queue, header.partition))
    if partition is None:
        stamp = read_stamp(stamp_header)
        raise AssertionError(f"{stamp} was admitted to an unknown partition")
    run = PublishRun(partition)
    base_offset, count = run.start, header.count
    has_markers = False
    if not run.is_next(header, stamp_header):
        stamp = read_stamp(stamp_header)
        assert stamp.base_offset == base_offset, f"{stamp} does not continue {base_offset}"
        assert stamp[:4] == (header.queue, header.partition, base_offset, count), f"{stamp} is of another batch"
        has_markers = stamp.has_markers
    reply = run.add(header)
    state.touch(partition)  # Precedes every change, for snapshots in progress.
    config, now = partition.config, meta.log_time
    if not partition.is_plain:  # Its options affect the order or the time of deliveries.
        _choose_ready_queues(partition, header, body)
    excess = eviction.excess(partition) if config.overflow != REJECT else eviction.NO_EXCESS
    run.store(state, meta, *message_sizes(header, body, config))
    effects: tuple[Effect, ...] = partition.available  # These wake waiting receives.
    repeated: tuple[tuple[int, int], ...] = ()
    is_filtered = partition.filters.matcher is not None
    is_plain = partition.is_plain and not (has_markers or delivery_options.has_options(header))
    if is_plain and not is_filtered:
        for subscription in partition.subscriptions.values():
            subscription.ready_queue.publish(base_offset, base_offset + count)
    elif is_plain and count == 1:
        effects = filtering.enqueue_single(partition, header, body, base_offset, now)
    else:
        repeated, effects = delivery_options.apply_options(
            state, partition, header, body, base_offset, now, has_markers=has_markers
        )
    # `versions` is the key index of `index_keys`.
    if partition.versions is not None and (hashes := column(body, header, "key_hash")):
        partition.versions.publish(hashes, base_offset, dict(repeated))
        state.apply_cost += count // 4
    if config.overflow != REJECT and eviction.is_over(partition):
        effects = (*effects, *overflow.make_room(state, partition, now, excess))
    if is_filtered:
        filtering.tidy(partition, base_offset)
    if partition.traits.scan_budget is not None:  # A scan sorts new messages into per-key FIFOs.
        continue_scans(partition)  # So that a small send needs no tick.
    return Applied(reply._replace(repeated=repeated) if repeated else reply, effects)


def predict_publish(
    state: QueueGroupState, stamp_header: bytes, body: Buffer, arrivals: dict[Partition, PublishRun]
) -> Published | None:
    """The reply of `publish` after `arrivals`, to which it adds the batch; None unless it is certain.

    Of the delivery options, the batch may have only one priority for all its messages. Each of the others
    can keep a message from becoming ready.
    """
    batch = _ShortHeader(*_SHORT_HEADER.unpack_from(body))
    partition = state.partitions.get((batch.queue, batch.partition))
    if partition is None or not (partition.takes_runs and partition.config.is_predictable):
        return None
    run = arrivals.get(partition) or PublishRun(partition)
    if batch.codec or batch.flags >= DUE or batch.delay or batch.ttl or not run.is_next(batch, stamp_header):
        return None
    arrivals[partition] = run
    return run.add(batch)


def _choose_ready_queues(partition: Partition, header: Header, body: Buffer) -> None:
    if partition.is_fair:
        fairness.revert_if_unused(partition)
    elif partition.config.is_sqs_standard and any(column(body, header, "key_hash") or ()):
        fairness.make_fair(partition, partition.next_offset)


def _thin(state: QueueGroupState, partition: Partition, batches: Sequence[int]) -> None:
    """Coarsen the record of old messages' sizes. Millions of entries can be due at once.

    So from feature level 3, each batch does a bounded share.
    """
    most = len(batches) + sum([count // THINNED_MARKS for count in batches])
    partition.thin(most if state.has(levels.CLEANUP_IN_STEPS) else None)


def publish_plain(
    state: QueueGroupState, meta: Meta, commands: Commands, start: int
) -> tuple[list[Published], tuple[Effect, ...]]:
    """Apply the run of plain publishes to one partition that begins at `start`; return replies and effects.

    A plain publish is uncompressed, and any delivery options are in its header, not in columns. This is
    equivalent to `publish` for each, at a third of the cost. There are no replies if the first does not
    qualify.
    """
    run: PublishRun | None = None
    replies: list[Published] = []
    counts: list[int] = []
    sizes: list[int] = []
    options: list[header_options.BatchOptions] = []
    options_max = 0
    for stamp_header, body in islice(commands, start, None):
        if len(body) < HEADER_BYTES:
            break
        batch = _ShortHeader(*_SHORT_HEADER.unpack_from(body))
        if run is None:
            partition = state.partitions.get((batch.queue, batch.partition))
            if partition is None or not partition.takes_runs:
                break
            run = PublishRun(partition)
        partition = run.partition
        if batch.codec or batch.flags >= DUE or batch.producer not in partition.producers:
            break
        if not run.is_next(batch, stamp_header):
            break
        if batch.delay or batch.ttl or batch.priority or not partition.is_plain:
            if not options:
                options_max = header_options.batches_before_cleanup(state, partition)
            if len(options) == options_max:
                break
            options.append((run.stop, batch.count, batch.delay, batch.ttl, batch.priority))
        replies.append(run.add(batch))
        counts.append(batch.count)
        sizes.append(batch.payload_bytes - columns_bytes(batch.flags, batch.count))
    if run is None or not replies:
        return [], ()
    partition = run.partition
    state.touch(partition)
    run.store(state, meta, counts, sizes)
    if options:
        header_options.apply_together(state, partition, options, meta.log_time)
    for subscription in partition.subscriptions.values():
        if options:
            partition.enqueue(subscription, run.start, run.stop)
        else:
            subscription.ready_queue.publish(run.start, run.stop)
    return replies, partition.available
