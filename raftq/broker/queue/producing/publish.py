"""Applies PUBLISH, which appends a batch to a partition and enqueues it in each subscription.

It reads the batch's header and columns, but never its bodies. It reads the messages' headers only for
filters, and if the stamp says that it has returned dead letters. The command's own header is its stamp: the
partition and offsets that admission assigned.

`check_batch` runs at admission. A batch with an option that its queue does not support (priorities, dedup ids)
is rejected there, never stored without it.
"""

from collections.abc import Sequence
from itertools import islice, repeat
from struct import Struct
from typing import Final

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
    read_header,
    read_stamp,
)
from raftq.base.ids import Offset
from raftq.broker.queue.config import REJECT, QueueConfig
from raftq.broker.queue.consuming import eviction, fairness
from raftq.broker.queue.consuming.predictions import Arrivals
from raftq.broker.queue.effects import Effect, Result
from raftq.broker.queue.producing import delivery_options, filtering, header_options, overflow
from raftq.broker.queue.replies import Published
from raftq.broker.queue.state.group import QueueGroupState
from raftq.broker.queue.state.key_scans import continue_scans
from raftq.broker.queue.state.partition import Partition
from raftq.broker.queue.state.producers import Producer
from raftq.broker.queue.structures.message_bytes import THINNED_MARKS
from raftq.errors import MessageTooLarge, RaftqError
from raftq.log.machine import Applied, Commands, Meta

_LENGTHS = ("body_length", "key_length", "header_length")

_FIELDS: Final = Struct("<5xBHIIIIQI4xQ8xqqq36xB3xQ")
"""The batch header fields that `publish_plain` reads."""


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
    queue, number, count = header.queue, header.partition, header.count
    partition = state.partitions.get((queue, number))
    base_offset = Offset(partition.sizes.end_offset if partition else 0)
    has_markers = False
    # The state determines the usual stamp, and encoding it is cheaper than decoding it.
    if partition is None or stamp_header != encode_stamp(queue, number, base_offset, count, partition.arrival):
        stamp = read_stamp(stamp_header)
        assert partition is not None, f"{stamp} was admitted to an unknown partition"
        assert stamp.base_offset == base_offset, f"{stamp} does not continue {base_offset}"
        assert stamp[:4] == (queue, number, base_offset, count), f"{stamp} is of another batch"
        has_markers = stamp.has_markers
    state.touch(partition)  # Precedes every change, for snapshots in progress.
    config, now = partition.config, meta.log_time
    if not partition.is_plain:  # Its options affect the order or the time of deliveries.
        _choose_ready_queues(partition, header, body)
    excess = eviction.excess(partition) if config.overflow != REJECT else eviction.NO_EXCESS
    if partition.backlog.publish(*message_sizes(header, body, config)):
        _thin(state, partition, (count,))
    if header.producer:
        producer = partition.producers.get(header.producer)
        if producer is None:
            producer = state.open_producer(partition, header.producer, header.epoch, now, unnamed=not header.epoch)
        batch = (header.sequence, count, base_offset, meta.index, header.checksum)
        partition.producers.touch(producer)
        producer.published(batch, header.epoch, now, header.max_time)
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
    return Applied(Published(base_offset, count, False, repeated), effects)


def predict_publish(state: QueueGroupState, stamp_header: bytes, body: Buffer, arrivals: Arrivals) -> Published | None:
    """The reply of `publish` after `arrivals`, to which it adds the batch; None unless it is certain.

    Of the delivery options, the batch may have only one priority for all its messages. Each of the others
    can keep a message from becoming ready.
    """
    (
        codec, flags, count, payload_bytes, queue, number, _, _, _, _, delay, ttl, _, _,
    ) = _FIELDS.unpack_from(body)  # fmt: skip
    partition = state.partitions.get((queue, number))
    if partition is None or not (partition.takes_runs and partition.config.is_predictable):
        return None
    arrived, size_bound = arrivals.get(partition, (0, 0))
    offset = Offset(partition.next_offset + arrived)
    if (
        codec or flags >= DUE or delay or ttl
        or stamp_header != encode_stamp(queue, number, offset, count, partition.arrival)
    ):  # fmt: skip
        return None
    arrivals[partition] = (arrived + count, max(size_bound, payload_bytes // count + 1))
    return Published(offset, count, False)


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
    partition = None
    first = offset = 0
    found: list[tuple[Producer, int, int, tuple[int, int, int, int, int]]] = []
    sizes: list[int] = []
    options: list[header_options.BatchOptions] = []
    options_max = 0
    for header, body in islice(commands, start, None):
        if len(body) < HEADER_BYTES:
            break
        (
            codec, flags, count, payload_bytes, queue, number, producer_id, epoch, sequence, max_time,
            delay, ttl, priority, checksum,
        ) = _FIELDS.unpack_from(body)  # fmt: skip
        if partition is None:
            partition = state.partitions.get((queue, number))
            if partition is None or not partition.takes_runs:
                break
            first = offset = partition.next_offset
        producer = partition.producers.get(producer_id)
        if (
            producer is None or codec or flags >= DUE
            or queue != partition.queue or number != partition.number
            or header != encode_stamp(queue, number, Offset(offset), count, partition.arrival)
        ):  # fmt: skip
            break
        if delay or ttl or priority or not partition.is_plain:
            if not options:
                options_max = header_options.batches_before_cleanup(state, partition)
            if len(options) == options_max:
                break
            options.append((offset, count, delay, ttl, priority))
        found.append((producer, epoch, max_time, (sequence, count, offset, meta.index, checksum)))
        sizes.append(payload_bytes - columns_bytes(flags, count))
        offset += count
    if partition is None or not found:
        return [], ()
    state.touch(partition)
    if partition.producers.captures:  # A snapshot or a digest is reading them.
        for producer, *_ in found:
            partition.producers.touch(producer)
    for producer, epoch, max_time, batch in found:
        producer.published(batch, epoch, meta.log_time, max_time)
    counts = [batch[1] for _, _, _, batch in found]
    if partition.backlog.publish(counts, sizes):
        _thin(state, partition, counts)
    if options:
        header_options.apply_together(state, partition, options, meta.log_time)
    for subscription in partition.subscriptions.values():
        if options:
            partition.enqueue(subscription, first, offset)
        else:
            subscription.ready_queue.publish(first, offset)
    # Build the replies without a Python call for each.
    rows = [(batch[2], batch[1], False, ()) for _, _, _, batch in found]
    return list(map(tuple.__new__, repeat(Published), rows)), partition.available
