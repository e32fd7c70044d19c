"""Reads from the log the batches that contain a delivery's messages, for the responses to receives and leases.

A batch is normally sent whole, as it is stored, and the client picks out the delivered offsets. Where that
would waste bandwidth or memory, the messages are cut out into a re-encoded partial batch (an `excerpt`).
For a client that accepts it, consecutive batches of one message are then merged into one (`batch/singles.py`).

A filtered subscription's messages are scattered, and a batch for each would cost more CPU than the download. So one
excerpt spans several of them, with the messages between them left empty. A client reads only the offsets that are
delivered.

A user with a grant on only the subscription may not read the queue's other messages, and always gets its own cut out
(`cut_own`).
"""

from bisect import bisect_left
from collections.abc import Callable, Container, Iterator, Sequence
from contextlib import suppress
from functools import partial
from itertools import chain, pairwise
from typing import Final, NamedTuple, cast

from raftq.base import batch, levels
from raftq.base.batch import Buffer, LoggedBatch
from raftq.base.batch.returned import SOME_OTHER, addressee_of, marker_for, may_have_markers
from raftq.base.ids import Micros, Offset, PartitionNumber
from raftq.base.limits import KIB, MAX_RECEIVE_BYTES
from raftq.base.reserved_names import RETURNED_HEADER, WITHHELD_HEADER
from raftq.base.security.permissions import User, may_see
from raftq.base.wire import read_requests, requests
from raftq.broker.queue.replies import Delivery, Range
from raftq.broker.queue.structures.spans import START
from raftq.broker.server.context import NodeContext, machine_of
from raftq.broker.server.routing.request import Request
from raftq.errors import Busy, ProtocolError, RaftqError, ReplicaDamaged
from raftq.log.host import Group
from raftq.log.raft import Command
from raftq.log.storage.group_log import StoredBatch

Positions = tuple[int, int]
"""The positions [start, stop) in a batch."""

_GAP_BYTES_MAX: Final = 512
"""An empty message still takes bytes in each column. Where those add up to more, a new partial batch begins."""

_SAVING_MIN_PER_RANGE: Final = 2 * KIB
"""Cutting out a range costs a node about 20 microseconds, which a smaller saving is not worth."""

_NO_LIMIT: Final = 1 << 62
_AFTER_FLAGS: Final = 4

_EXCERPT_FROM_BYTES: Final = 32 * 1024
_EXCERPT_MESSAGES: Final = 128
"""Up to this many messages are cut out of a batch of at least that size."""

_LARGE_MESSAGE_BYTES: Final = 32 * 1024
"""Messages of this size are never sent unless delivered: on a slow link they would cross it twice."""

_WHOLE_BYTES_MAX: Final = MAX_RECEIVE_BYTES + MAX_RECEIVE_BYTES // 4
"""Uncompressed bytes per response, leaving room for the ranges. A larger batch is sent alone."""

_UNPACKED_BYTES_MAX: Final = _WHOLE_BYTES_MAX
"""A node unpacks this much for one response, while its other clients wait.

With less, a filter would end a response earlier than whole batches do, and raise more delivery counts.
"""

_OPEN_BATCHES_MAX: Final = 32
_OPEN_BYTES_MAX: Final = 512 * 1024

_Open = tuple[StoredBatch, batch.Batch]
_ByPartition = dict[PartitionNumber, list[LoggedBatch]]


def plan_excerpts(data: batch.Buffer, wanted: Sequence[Positions]) -> list[list[Positions]] | None:
    """Group the ascending `wanted` ranges by partial batch; None if the batch is better sent whole.

    It reads only columns, so a compressed batch is not unpacked unless that saves bytes.
    """
    saving_min = max(_SAVING_MIN_PER_RANGE * len(wanted), len(data) // 3)
    if saving_min >= len(data):
        return None
    header = batch.read_header(data)
    gap_max = _GAP_BYTES_MAX * header.count // batch.columns_bytes(header.flags, header.count)
    excerpts: list[list[Positions]] = []
    previous_stop = None
    for start, stop in wanted:
        if previous_stop is None or start - previous_stop > gap_max:
            excerpts.append([])
        excerpts[-1].append((start, stop))
        previous_stop = stop
    size = 0
    for ranges in excerpts:
        count = ranges[-1][1] - ranges[0][0]
        size += batch.HEADER_BYTES + batch.columns_bytes(header.flags, count)
    for name in ("body_length", "key_length", "header_length"):
        if (lengths := batch.column(data, header, name)) is not None:
            size += sum([sum(lengths[start:stop]) for start, stop in wanted])
    return excerpts if len(data) - size >= saving_min else None


def may_read_all(request: Request, queue: str | None) -> bool:
    """Whether the caller may see every message of the queue. `queue` is None if this node lacks its name."""
    return not request.user_id or request.principal.may("receive", queue)


def shown_name(context: NodeContext, user: User, queue: str | None, subscription: str) -> str:
    """Return the name by which the user knows a subscription.

    A client of 0.9.0 drops a withheld dead letter only if the queue's description lists its addressee. So both
    use this name, and change to the stand-in together, once no node of 0.9.0 is left.
    """
    if not levels.HIDDEN_NAMES.at(context.host.identity.level) or may_see(user, queue or "", subscription):
        return subscription
    return SOME_OTHER


def cut_own(
    whole: batch.Batch,
    start: int,
    stop: int,
    *,
    queue: str,
    is_other: Callable[[str], bool],
    shown: Callable[[str], str],
) -> bytes:
    """Encode the positions [start, stop) as a batch. `is_other` tells another subscription by its name.

    Rules:

    1. Every batch is encoded anew, even if all its messages are delivered. The stored one names its producer, and
       whoever knows that id and may send could take the producer over.
    2. A batch that cannot be unpacked fails the request. It never goes whole instead.
    3. A dead letter that was returned to another subscription keeps only its marker, with the `shown` name. The client
       still has to acknowledge it (`raftq.client.consuming.foreign_messages`).
    """
    data = whole.cut(start, stop)
    if not whole.header.flags & batch.HEADERS:
        return data
    part = batch.Batch(data, batch.read_header(data))
    if not may_have_markers(part):
        return data
    bodies, keys, headers, times = part.bodies(), part.keys(), part.encoded_headers(), list(part.times)
    for position, time_us in enumerate(times):
        with suppress(ProtocolError):  # Malformed headers have no marker.
            decoded = batch.decode_headers(headers[position])
            addressee = addressee_of(decoded, queue=queue, time_us=time_us)
            if addressee is not None and is_other(addressee):
                bodies[position] = b""
                keys[position] = None
                marker = marker_for(shown(addressee), queue=queue, time_us=time_us)
                headers[position] = batch.encode_headers({RETURNED_HEADER: marker, WITHHELD_HEADER: True})
    return batch.encode(
        bodies,
        queue=part.header.queue,
        partition=part.header.partition,
        keys=keys,
        headers=batch.EncodedHeaders(headers),
        times=times,
        priorities=list(part.priorities),
    )


class OpenBatches:
    """Caches the batch that messages were last cut out of, for each of a few partitions.

    A consumer with a small prefetch takes a large batch in thousands of deliveries. Without this,
    each would read the whole batch, verify it, and add up its lengths.
    """

    def __init__(self) -> None:
        self._open: dict[tuple[int, ...], _Open] = {}

    def find(self, group: Group, delivery: Delivery, start: int, stop: int) -> _Open | None:
        known = self._open.get(_key(group, delivery))
        return known if known is not None and _contains(known[0], start, stop) else None

    def keep(self, group: Group, delivery: Delivery, found: StoredBatch, whole: batch.Batch) -> None:
        if len(whole.data) <= _OPEN_BYTES_MAX:
            key = _key(group, delivery)
            self._open.pop(key, None)
            self._open[key] = (found, whole)
            if len(self._open) > _OPEN_BATCHES_MAX:
                del self._open[next(iter(self._open))]


def _key(group: Group, delivery: Delivery) -> tuple[int, ...]:
    return group.group, group.raft.term, delivery.queue, delivery.partition


class OwnEntry(NamedTuple):
    """The entry that holds a DELIVER command, whose publishes are still in memory."""

    commands: Sequence[Command]
    log_time: Micros


def just_published(entry: OwnEntry, deliveries: tuple[Delivery, ...]) -> requests.Delivered | None:
    """As `stored`, without reading the log; None unless exactly one batch of `entry` is delivered."""
    if len(deliveries) != 1 or len(deliveries[0].ranges) != 1:
        return None
    (delivery,) = deliveries
    ((start, stop, _),) = delivery.ranges
    # The header of the publish command that would have exactly these offsets.
    stamp = batch.encode_stamp(delivery.queue, delivery.partition, Offset(start), stop - start)
    for header, body in entry.commands:
        if header[0] == batch.PUBLISH and header[_AFTER_FLAGS:] == stamp[_AFTER_FLAGS:]:
            found = read_requests.StoredBatch(delivery.partition, Offset(start), entry.log_time, body)
            return requests.Delivered(_as_sent(deliveries), (found,))
    return None


def stored(
    group: Group,
    deliveries: tuple[Delivery, ...],
    recent: OpenBatches,
    room: int = _WHOLE_BYTES_MAX,
    *,
    merges: bool = False,
) -> requests.Delivered:
    """The deliveries with the batches that hold their messages, each batch once.

    A receive limits message bytes, but its messages may be spread thinly over many batches, for
    example after single nacks. If the whole batches would not fit in a response, or in the `room`
    that the node's memory has for it, the messages are cut out. Compressed batches then stay whole:
    a node sends as many as fit in a response, at least one, and the client requeues the rest. They count
    at their uncompressed size, which the client must hold.

    A subscription with a filter gets partial batches wherever that saves enough, also of compressed batches.

    Raises: ReplicaDamaged if this replica cannot read the batches.
    """
    is_filtered = bool(deliveries) and _is_filtered(group, deliveries[0])
    choose = _matching_batches if is_filtered else _whole_or_cut_batches
    batches = choose(group, deliveries, recent, min(room, _WHOLE_BYTES_MAX))
    return _delivered(deliveries, _excerpts(group, deliveries) if batches is None else batches, merges=merges)


def _delivered(deliveries: tuple[Delivery, ...], batches: _ByPartition, *, merges: bool) -> requests.Delivered:
    sent: list[read_requests.StoredBatch] = []
    for partition, found in batches.items():
        if merges:
            sent += read_requests.merged_batches(partition, found)
        else:
            sent += read_requests.named_batches(read_requests.batch_fields(partition, found))
    return requests.Delivered(_as_sent(deliveries), tuple(sent))


def only_delivered(
    group: Group,
    deliveries: tuple[Delivery, ...],
    recent: OpenBatches,
    queue: str | None,
    *,
    shown: Callable[[str], str],
    merges: bool = False,
) -> requests.Delivered:
    """As `stored`, but without a byte of any other message. `queue` is the queue's name.

    The batches end early once enough is unpacked, and the client then requeues the other messages.

    Raises: ReplicaDamaged; NotInstalled or ProtocolError for a batch that cannot be unpacked; Busy.
    """
    if deliveries and queue is None:
        raise Busy("this node does not know the queue's name yet; retry", outcome="unknown")
    batches: _ByPartition = {}
    size = unpacked_size = 0
    for delivery in deliveries:
        partition = machine_of(group).partition_state(delivery.queue, delivery.partition)
        subscriptions = partition.subscriptions if partition else {}
        is_other = partial(_is_other, subscriptions, delivery.subscription)
        for found, whole, (start, stop), unpacked in _opened_ranges(group, delivery, recent):
            data = cut_own(whole, start, stop, queue=queue or "", is_other=is_other, shown=shown)
            size += len(data)
            unpacked_size += unpacked
            if batches and (size > _WHOLE_BYTES_MAX or (unpacked and unpacked_size > _UNPACKED_BYTES_MAX)):
                return _delivered(deliveries, batches, merges=merges)
            row = read_requests.StoredBatch(delivery.partition, Offset(found.base_offset + start), found.log_time, data)
            batches.setdefault(delivery.partition, []).append(row)
    return _delivered(deliveries, batches, merges=merges)


def _is_other(subscriptions: Container[str], own: str, name: str) -> bool:
    return name != own and name in subscriptions


def _opened_ranges(
    group: Group, delivery: Delivery, recent: OpenBatches
) -> Iterator[tuple[StoredBatch, batch.Batch, Positions, int]]:
    """Yield each delivered range by batch: the batch, its reader, the positions, and the bytes unpacked for them."""
    last: _Open | None = None
    for start, stop, _ in delivery.ranges:
        if last is None or not _contains(last[0], start, stop):
            last = recent.find(group, delivery, start, stop)
        for found in [last[0]] if last else _read(group, delivery, start, stop):
            unpacked = 0
            if last is None or last[0] is not found:
                last = found, _opened(found)
                recent.keep(group, delivery, *last)
                unpacked = len(last[1].data) if found.data[batch.CODEC_AT] else 0
            base = found.base_offset
            yield found, last[1], (max(start - base, 0), min(stop - base, found.count)), unpacked


def _is_filtered(group: Group, delivery: Delivery) -> bool:
    partition = machine_of(group).partition_state(delivery.queue, delivery.partition)
    subscription = partition.subscriptions.get(delivery.subscription) if partition else None
    return subscription is not None and bool(subscription.filter)


def _by_partition(deliveries: tuple[Delivery, ...]) -> list[tuple[Delivery, list[Range]]]:
    """For each partition: its first delivery, and the ascending ranges of all its deliveries."""
    by_partition: dict[int, list[Delivery]] = {}
    for delivery in deliveries:
        by_partition.setdefault(delivery.partition, []).append(delivery)
    return [
        (same[0], sorted(chain.from_iterable(each.ranges for each in same), key=START))
        for same in by_partition.values()
    ]


def _matching_batches(
    group: Group, deliveries: tuple[Delivery, ...], recent: OpenBatches, room: int
) -> _ByPartition | None:
    """The batches for a filtered subscription; None if they do not fit in `room`.

    They end early once enough is unpacked, and the client then requeues the other messages. That keeps the
    lowest offsets, so it returns None instead if others come first, as those of a higher priority do.
    """
    batches: _ByPartition = {}
    size = unpacked_size = 0
    for delivery, ranges in _by_partition(deliveries):
        for found, whole, wanted in _batches_of(group, delivery, ranges, recent):
            rows: list[LoggedBatch] = [found]
            if (excerpts := plan_excerpts(found.data, wanted)) is not None:
                if whole is None and found.data[batch.CODEC_AT]:
                    unpacked_size += batch.unpacked_bytes(found.data)
                    if batches and unpacked_size > _UNPACKED_BYTES_MAX:
                        return batches if all(map(_is_ascending, deliveries)) else None
                with suppress(RaftqError):  # A batch that cannot be rebuilt can still go whole.
                    whole = whole or _opened(found)
                    rows = [_excerpt_row(delivery.partition, found, whole, each) for each in excerpts]
                    recent.keep(group, delivery, found, whole)
            size += _unpacked_bytes(rows)
            if size > room:
                return None
            batches.setdefault(delivery.partition, []).extend(rows)
    return batches


def _is_ascending(delivery: Delivery) -> bool:
    return all(before < after for before, after in pairwise(map(START, delivery.ranges)))


def _batches_of(
    group: Group, delivery: Delivery, ranges: list[Range], recent: OpenBatches
) -> Iterator[tuple[StoredBatch, batch.Batch | None, list[Positions]]]:
    """Yield each batch that has some of `ranges`, its reader if it is open, and their positions in it."""
    read_until = 0
    for at, (start, stop, _) in enumerate(ranges):
        if stop <= read_until:
            continue
        begin = max(start, read_until)
        known, whole = recent.find(group, delivery, begin, stop) or (None, None)
        for found in [known] if known else _read(group, delivery, begin, stop):
            base = found.base_offset
            read_until = base + found.count
            inside = ranges[at : bisect_left(ranges, read_until, at, key=START)]
            wanted = [(max(low, base) - base, min(high, read_until) - base) for low, high, _ in inside]
            yield found, whole, wanted


def _excerpt_row(
    partition: PartitionNumber, found: StoredBatch, whole: batch.Batch, ranges: list[Positions]
) -> read_requests.StoredBatch:
    first = Offset(found.base_offset + ranges[0][0])
    return read_requests.StoredBatch(partition, first, found.log_time, whole.excerpt(ranges))


def _opened(found: StoredBatch) -> batch.Batch:
    """Return a reader of the batch. Raises: NotInstalled or ProtocolError if it cannot be decompressed."""
    return batch.Batch(memoryview(found.data), batch.read_header(found.data))


def _whole_or_cut_batches(
    group: Group, deliveries: tuple[Delivery, ...], recent: OpenBatches, room: int
) -> _ByPartition | None:
    """The batches for a subscription without a filter; None if they do not fit in `room`."""
    batches: _ByPartition = {}
    size = 0
    for delivery, ranges in _by_partition(deliveries):
        at = read_until = 0
        while at < len(ranges):
            start, stop, _ = ranges[at]
            while (at := at + 1) < len(ranges) and ranges[at][0] == stop:
                stop = ranges[at][1]
            if stop <= read_until:
                continue
            begin = max(start, read_until)
            known, whole = recent.find(group, delivery, begin, stop) or (None, None)
            if not (read := [known] if known else _read(group, delivery, begin, stop)):
                continue
            read_until = read[-1].base_offset + read[-1].count
            at = max(at, last := bisect_left(ranges, (read_until,)) - 1)
            rows: list[LoggedBatch] = [*read]
            # Only the first and the last batch can have messages that are not delivered.
            for edge in (0, -1)[: len(read)]:
                found = read[edge]
                first, data = _excerpt(found, start, ranges[last][1], whole)
                if data is not found.data:
                    rows[edge] = read_requests.StoredBatch(delivery.partition, first, found.log_time, data)
                    if known is None and len(read) == 1:
                        recent.keep(group, delivery, found, _opened(found))
            size += _unpacked_bytes(rows)
            batches.setdefault(delivery.partition, []).extend(rows)
            if size > room:
                return None
    return batches


def _unpacked_bytes(rows: list[LoggedBatch]) -> int:
    """The rows' uncompressed size. Only a compressed batch costs a call."""
    unpacked, codec_at = batch.unpacked_bytes, batch.CODEC_AT
    return sum([unpacked(each.data) if each.data[codec_at] else len(each.data) for each in rows])


def _excerpt(found: StoredBatch, start: int, stop: int, whole: batch.Batch | None) -> tuple[Offset, Buffer]:
    """Cut out the messages if that is cheaper than sending the whole batch, as it is for a small prefetch."""
    count = min(stop, found.base_offset + found.count) - max(start, found.base_offset)
    are_large = len(found.data) >= _LARGE_MESSAGE_BYTES * found.count
    most = found.count - 1 if are_large else min(_EXCERPT_MESSAGES, found.count // 4)
    if len(found.data) >= _EXCERPT_FROM_BYTES and count <= most:
        with suppress(RaftqError):  # A batch that cannot be rebuilt can still go whole.
            return cut_out(found, start, stop, whole)
    return found.base_offset, found.data


def _excerpts(group: Group, deliveries: tuple[Delivery, ...]) -> _ByPartition:
    """Partial batches with only the delivered messages, as many as fit in a response."""
    batches: _ByPartition = {}
    included: set[tuple[PartitionNumber, Offset]] = set()
    size = 0
    for delivery in deliveries:
        read: list[tuple[StoredBatch, batch.Batch | None]] = []
        for start, stop, _ in delivery.ranges:
            read = [each for each in read[-1:] if _contains(each[0], start, stop)]
            read = read or [(each, _reader(each)) for each in _read(group, delivery, start, stop)]
            for found, whole in read:
                first, data = cut_out(found, start, stop, whole)
                key = (delivery.partition, first)
                if key in included:
                    continue
                included.add(key)
                size += batch.unpacked_bytes(data)
                if batches and size > _WHOLE_BYTES_MAX:
                    return batches
                row = read_requests.StoredBatch(delivery.partition, first, found.log_time, data)
                batches.setdefault(delivery.partition, []).append(row)
    return batches


def _reader(found: StoredBatch) -> batch.Batch | None:
    """A reader for all cuts of a batch, so that its lengths are added up once; None if it is never cut."""
    if found.count == 1:
        return None
    header = batch.read_header(found.data)
    return None if header.codec else batch.Batch(memoryview(found.data), header)


def _contains(found: StoredBatch, start: int, stop: int) -> bool:
    return found.base_offset <= start and stop <= found.base_offset + found.count


def cut_out(found: StoredBatch, start: int, stop: int, whole: batch.Batch | None = None) -> tuple[Offset, Buffer]:
    """Re-encode offsets [start, stop) as a batch; returns its first offset and its bytes.

    A compressed batch is returned whole. `whole` is the batch's reader, if there is one already.
    """
    base, end = found.base_offset, found.base_offset + found.count
    low, high = max(start, base), min(stop, end)
    header = whole.header if whole else batch.read_header(found.data)
    if header.codec or (low, high) == (base, end):
        return base, found.data
    whole = whole or batch.Batch(memoryview(found.data), header)
    return Offset(low), whole.cut(low - base, high - base)


def _as_sent(deliveries: tuple[Delivery, ...]) -> tuple[requests.Delivery, ...]:
    return tuple(
        requests.Delivery(d.partition, d.delivery, d.deadline, _ranges(d), d.suspicions, d.failures) for d in deliveries
    )


def _ranges(delivery: Delivery) -> tuple[requests.DeliveredRange, ...]:
    # Both kinds of range have the same fields, and there may be one per message.
    return cast("tuple[requests.DeliveredRange, ...]", delivery.ranges)


def _read(group: Group, delivery: Delivery, start: int, stop: int) -> list[StoredBatch]:
    try:
        return group.log.batches(delivery.queue, delivery.partition, Offset(start), Offset(stop), _NO_LIMIT)
    except (RaftqError, OSError) as error:
        raise ReplicaDamaged(
            f"offsets {start} to {stop} of partition {delivery.partition} cannot be read "
            f"here: {error}; they are redelivered after the visibility timeout"
        ) from error
