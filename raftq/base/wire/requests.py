"""Encodes the client port's data path: PUBLISH, RECEIVE, SETTLE (ack, nack, extend), COMMIT and their replies.

All integers little-endian, times and durations in microseconds. `x` is a zero byte. Batches are
not copied: encoders return a list of vectors, and decoders return slices.

    PUBLISH    acks u8 | flags u8 (1 gap) | xx | timeout_ms u32 | gap u64, with flag 1 only | batch
    PUBLISHED  group u32 | partition u32 | base_offset u64 | count u32 | acks u8 | duplicate u8 | xx
               | term u64 | index u64 | chain 16 bytes
               | repeated u32 | repeated x { position u32 | offset u64 }
    RECEIVE    group u32 | session u64 | attachment u32 | number u64 | wanted u64 | queue u32
               | max_messages u32 | max_bytes u32 | visibility i64 | wait i64
               | flags u8 (1 notify only, 2 existing, 4 prefetch, 8 placement, 16 failures, 32 merges)
               | subscription_length u8
               | partitions u16 | subscription, UTF-8 | partitions x u32 | placement u32, with flag 8 only
    DELIVERED  deliveries u32 | batches u32
               | deliveries x { partition u32 | delivery u64 | deadline i64 | ranges u32
                                | ranges x { start u64 | stop u64 | delivery_count u32 }
                                | ranges x failures u32, if the top bit of `ranges` is set }
                 (for a prefetch, the top two bits of delivery_count are the suspicion)
               | batches x { partition u32 | base_offset u64 | log_time i64 | length u32 }
               | the batches
    SETTLE     group u32 | session u64 | attachment u32 | number u64 | wanted u64 | queue u32
               | action u8 (1 ack, 2 nack, 3 extend, 4 start) | flags u8 (nack: 1 counts, 2 rejects)
               | subscription_length u8 | x
               | reason_length u16 | xx | items u32 | time i64 (ack: deferral, nack: delay, extend: visibility)
               | subscription | reason | items x { partition u32 | delivery u64 | start u64 | stop u64 }
    SETTLED    items u32 | items as in SETTLE: the ranges that were stale

A session's requests are exactly-once: `attachment` identifies its current connection, and `number` the
request. `wanted` is the lowest number whose reply the client still needs. A message's *suspicion* rises when a
consumer crashes or hangs while it has the message. A START tells that a handler has begun a prefetched message.

READ, BATCHES and the batch rows of a DELIVERED are in `read_requests.py`.

Rules:

1. Lengths and counts are checked against the available bytes before use. Trailing bytes are
   refused.
2. Decoders raise only ProtocolError. The state machine validates ids and numbers, and the code that
   uses a batch verifies it.

COMMIT is a whole transaction in one request, and COMMITTED has its log position:

    COMMIT     group u32 | session u64 | attachment u32 | number u64 | wanted u64 | acks u32 | batches u32
               | acks x { queue u32 | items u32 | subscription_length u8 | subscription | items as in SETTLE }
               | batches x length u32 | the batches | any conditions (`base/batch/conditions.py`)
    COMMITTED  term u64 | index u64 | chain 16 bytes | batches u32
               | batches x { queue u32 | partition u32 | base_offset u64 | count u32 }
               | group u32, only if the entry is in another group than the one that the COMMIT named

All its batches and deliveries belong to one group. A transaction must fit in one log entry, so it has at most
MAX_TRANSACTION_BATCHES batches, MAX_ACK_RANGES items and MAX_TRANSACTION_BYTES bytes. Each batch, item and
subscription adds `PART_BYTES` to its size.
"""

from collections.abc import Sequence
from itertools import repeat, starmap
from struct import Struct
from struct import error as StructError  # noqa: N812 - it is a class, only named like a module.
from typing import Any, Final, NamedTuple

from raftq.base.batch.conditions import MAX_EXPECTED, AppendCondition, decode_conditions, encode_conditions
from raftq.base.ids import GroupId, Index, Micros, Offset, PartitionNumber, QueueId, SessionId, Term
from raftq.base.limits import (
    MAX_ACK_RANGES,
    MAX_PARTITIONS,
    MAX_QUEUE_NAME,
    MAX_REASON_BYTES,
    MAX_TRANSACTION_BATCHES,
    MAX_TRANSACTION_BYTES,
    OFFSET_MAX,
)
from raftq.base.wire.frames import HEADER, PROTOCOL_VERSION, FrameKind
from raftq.base.wire.read_requests import Buffer, StoredBatch, decode_rows, with_batches
from raftq.errors import MessageTooLarge, ProtocolError

ACKS_NONE: Final = 0
ACKS_LEADER: Final = 1
ACKS_QUORUM: Final = 2
ACKS_QUEUE: Final = 3
"""In a PUBLISH: use the queue's setting."""
ACKS_NAMES: Final = ("none", "leader", "quorum")
NO_OFFSET: Final = Offset((1 << 64) - 1)
"""In a PUBLISHED whose acks are weaker than a quorum: no offset is guaranteed."""

ACK: Final = 1
NACK: Final = 2
EXTEND: Final = 3
START: Final = 4

ISOLATE: Final = 2
"""The suspicion at which messages are handled one at a time. Any suspicion above 0 requires a START."""

_NOTIFY_ONLY: Final = 1
_EXISTING: Final = 2
_PREFETCH: Final = 4
_PLACEMENT: Final = 8
_FAILURES: Final = 16
_MERGES: Final = 32
_RECEIVE_FLAGS: Final = _NOTIFY_ONLY | _EXISTING | _PREFETCH | _PLACEMENT | _FAILURES | _MERGES
_HAS_FAILURES: Final = 1 << 31
_SUSPICION_SHIFT: Final = 30
_COUNT_MAX: Final = (1 << _SUSPICION_SHIFT) - 1
_COUNTS: Final = 1
_REJECTS: Final = 2
_PUBLISH: Final = Struct("<BBHI")
_GAP: Final = Struct("<Q")
_HAS_GAP: Final = 1
_IS_COPY: Final = 2
_PUBLISHED: Final = Struct("<IIQIBBHQQ16sI")
_PUBLISHED_FRAME: Final = Struct(HEADER.format + _PUBLISHED.format[1:])
_REPEATED: Final = Struct("<IQ")
_RECEIVE: Final = Struct("<IQIQQIIIqqBBH")
_DELIVERED: Final = Struct("<II")
_DELIVERY: Final = Struct("<IQqI")
_RANGE: Final = Struct("<QQI")
_SETTLE: Final = Struct("<IQIQQIBBBBHHIq")
_ITEM: Final = Struct("<IQQQ")
_COUNT: Final = Struct("<I")

PART_BYTES: Final = 100
"""An upper bound on one part's overhead in the log."""

_PROBE_BYTES_MAX: Final = 256
"""Room for one empty message. A larger probe would carry bytes past the quotas."""

_COMMIT: Final = Struct("<IQIQQII")
_ACKS: Final = Struct("<IIB")
_ITEM_BYTES: Final = 28
_COMMITTED: Final = Struct("<QQ16sI")
_PLACED: Final = Struct("<IIQI")
_GROUP: Final = Struct("<I")


class Publish(NamedTuple):
    """Append one batch to the queue and partition named in its header.

    The leader drops a request that has not entered the log within `timeout_ms`; 0 is no limit.
    `gap` is how many sequence numbers the producer leaves out before this batch.
    `is_copy` says that the bodies are as another queue has stored them, so that they may be plain text in any queue.
    """

    acks: int
    timeout_ms: int
    batch: Buffer
    gap: int = 0
    is_copy: bool = False


class Published(NamedTuple):
    """The batch is in the log as `acks` says; `chain` is the log's hash chain at `index`.

    `repeated` lists each message whose dedup id was already known, as (position in the batch,
    offset of the original), ascending. `duplicate` means that the whole batch was stored before.
    """

    group: GroupId
    partition: PartitionNumber
    base_offset: Offset
    count: int  # type: ignore[assignment]  # Shadows the unused tuple.count.
    acks: int
    duplicate: bool
    term: Term
    index: Index  # type: ignore[assignment]  # As above.
    chain: bytes
    repeated: tuple[tuple[int, Offset], ...] = ()


class Receive(NamedTuple):
    """Deliver messages of one queue and subscription from one group's partitions.

    With `notify_only` nothing is delivered, and the session is not checked. The reply is READY once
    a message is ready, or an empty DELIVERED after `wait_us` or a CANCEL. If `max_messages` and
    `wait_us` are also 0, it passes an unused READY on to the next such request. Its `number`, if not 0,
    is the number of workers that wait behind it, which is only for statistics.

    Empty `partitions` means all of the queue's partitions in this group. A missing subscription is
    an error. Only a client of 0.9.0 leaves out `existing`, or watches without a wait, to have it created.
    """

    group: GroupId
    session: SessionId
    attachment: int
    number: int
    wanted: int
    queue: QueueId
    subscription: str
    max_messages: int
    max_bytes: int
    visibility_us: int
    wait_us: int
    notify_only: bool = False
    partitions: tuple[PartitionNumber, ...] = ()
    existing: bool = False
    prefetch: bool = False
    """If the delivery expires or the client vanishes, only messages named by a START have failed."""
    placement: int = 0
    """The version of the queue's assignment to groups that the client knows. An outdated one gets Moved."""
    failures: bool = False
    """The reply may have `Delivery.failures`."""
    merges: bool = False
    """The reply may have merged batches. Only a node with the feature `release-0.10` accepts it."""


class DeliveredRange(NamedTuple):
    """Offsets [start, stop), each delivered `delivery_count` times so far."""

    start: Offset
    stop: Offset
    delivery_count: int


class Delivery(NamedTuple):
    """One delivery of ranges of one partition, which expires at `deadline` (log time)."""

    partition: PartitionNumber
    delivery: int
    deadline: Micros
    ranges: tuple[DeliveredRange, ...]
    suspicions: tuple[int, ...] = ()
    """One for each range; empty means all 0."""
    failures: tuple[int, ...] = ()
    """The failed attempts of each range; empty means that every earlier delivery has failed."""


class SettleItem(NamedTuple):
    """Offsets [start, stop) of one delivery."""

    partition: PartitionNumber
    delivery: int
    start: Offset
    stop: Offset


class Delivered(NamedTuple):
    """Deliveries, and each stored batch that their ranges touch, once.

    The last batches are omitted if the reply would otherwise be too large.
    """

    deliveries: tuple[Delivery, ...]
    batches: Sequence[StoredBatch]

    def items(self) -> list[SettleItem]:
        """The delivered ranges, as items for a SETTLE."""
        return [
            SettleItem(partition, delivery, start, stop)
            for partition, delivery, _, ranges, _, _ in self.deliveries
            for start, stop, _ in ranges
        ]


class Settle(NamedTuple):
    """Ack, nack or extend ranges of deliveries of one queue and subscription in one group.

    `time_us` is how long the leader may defer an ack to share a log entry,
    the delay of a nack (0 for the queue's backoff), or the new visibility timeout of an extend.
    `count` says whether a nack counts against the delivery limit. A nack with `reject`
    dead-letters the messages at once.
    """

    group: GroupId
    session: SessionId
    attachment: int
    number: int
    wanted: int
    queue: QueueId
    subscription: str
    action: int
    items: tuple[SettleItem, ...]
    time_us: int = 0
    count: bool = True  # type: ignore[assignment]  # As in Published.
    reason: str = ""
    reject: bool = False


class Settled(NamedTuple):
    """The ranges that were no longer part of their deliveries, and were left unchanged."""

    stale: tuple[SettleItem, ...]


# --- Publish -------------------------------------------------------------------------------------


def encode_publish(request: Publish) -> list[Buffer]:
    flags = _IS_COPY if request.is_copy else 0
    if request.gap:
        fixed = _PUBLISH.pack(request.acks, flags | _HAS_GAP, 0, request.timeout_ms)
        return [fixed + _GAP.pack(request.gap), request.batch]
    return [_PUBLISH.pack(request.acks, flags, 0, request.timeout_ms), request.batch]


def decode_publish(body: memoryview) -> Publish:
    if len(body) <= _PUBLISH.size:
        raise ProtocolError("a PUBLISH without a batch")
    acks, flags, zeros, timeout_ms = _PUBLISH.unpack_from(body)
    if acks > ACKS_QUEUE or flags > _HAS_GAP | _IS_COPY or zeros:
        raise ProtocolError(f"a PUBLISH asks for unknown acks {acks}, or has its reserved bytes set")
    is_copy = flags & _IS_COPY != 0
    if not flags & _HAS_GAP:
        return tuple.__new__(Publish, (acks, timeout_ms, body[_PUBLISH.size :], 0, is_copy))
    batch_start = _PUBLISH.size + _GAP.size
    if len(body) <= batch_start:
        raise ProtocolError("a PUBLISH without a batch")
    (gap,) = _GAP.unpack_from(body, _PUBLISH.size)
    if not gap:
        raise ProtocolError("a PUBLISH declares a gap of 0; clear the flag instead")
    return Publish(acks=acks, timeout_ms=timeout_ms, batch=body[batch_start:], gap=gap, is_copy=is_copy)


def encode_published(reply: Published) -> list[Buffer]:
    group, partition, base_offset, count, acks, duplicate, term, index, chain, repeated = reply
    fixed = _PUBLISHED.pack(group, partition, base_offset, count, acks, duplicate, 0, term, index, chain, len(repeated))
    return [b"".join([fixed, *(_REPEATED.pack(*each) for each in repeated)]) if repeated else fixed]


def encode_published_frame(
    stream: int,
    group: GroupId,
    partition: PartitionNumber,
    base_offset: Offset,
    count: int,
    entry: tuple[Index, Term, bytes],
) -> bytes:
    """A whole PUBLISHED frame for the common case: quorum acks, and no duplicates.

    `entry` is the (index, term, chain) of the batch's log entry.
    """
    index, term, chain = entry
    # A frame's length does not count its own four bytes.
    return _PUBLISHED_FRAME.pack(
        _PUBLISHED_FRAME.size - 4, PROTOCOL_VERSION, FrameKind.PUBLISHED, 0, stream,
        group, partition, base_offset, count, ACKS_QUORUM, False, 0, term, index, chain, 0,
    )  # fmt: skip


def decode_published(body: memoryview) -> Published:
    if len(body) < _PUBLISHED.size:
        raise ProtocolError(f"a PUBLISHED has at least {_PUBLISHED.size} bytes, not {len(body)}")
    group, partition, base_offset, count, acks, duplicate, zeros, term, index, chain, repeats = _PUBLISHED.unpack_from(
        body
    )
    if acks > ACKS_QUORUM or duplicate > 1 or zeros:
        raise ProtocolError("a PUBLISHED has invalid values")
    if len(body) != _PUBLISHED.size + repeats * _REPEATED.size:
        raise ProtocolError(f"a PUBLISHED of {len(body)} bytes claims {repeats} repeated messages")
    repeated = tuple(_REPEATED.iter_unpack(body[_PUBLISHED.size :])) if repeats else ()
    return Published(group, partition, base_offset, count, acks, bool(duplicate), term, index, chain, repeated)


# --- Receive -------------------------------------------------------------------------------------


def encode_receive(request: Receive) -> list[Buffer]:
    subscription = request.subscription.encode()
    partitions = request.partitions
    fixed = _RECEIVE.pack(
        request.group, request.session, request.attachment, request.number, request.wanted,
        request.queue, request.max_messages, request.max_bytes, request.visibility_us,
        request.wait_us,
        request.notify_only * _NOTIFY_ONLY | request.existing * _EXISTING | request.prefetch * _PREFETCH
        | (_PLACEMENT if request.placement else 0) | request.failures * _FAILURES | request.merges * _MERGES,
        len(subscription), len(partitions),
    )  # fmt: skip
    numbers = (*partitions, request.placement) if request.placement else partitions
    return [b"".join([fixed, subscription, Struct(f"<{len(numbers)}I").pack(*numbers)])]


def decode_receive(body: memoryview) -> Receive:
    if len(body) < _RECEIVE.size:
        raise ProtocolError("a RECEIVE is cut short")
    (
        group, session, attachment, number, wanted, queue, max_messages, max_bytes, visibility,
        wait, flags, subscription_length, count,
    ) = _RECEIVE.unpack_from(body)  # fmt: skip
    begin = _RECEIVE.size + subscription_length
    end = begin + 4 * count
    if len(body) != (end + 4 if flags & _PLACEMENT else end) or count > MAX_PARTITIONS:
        raise ProtocolError(f"a RECEIVE of {len(body)} bytes does not add up")
    if flags & ~_RECEIVE_FLAGS or visibility < 0 or wait < 0:
        raise ProtocolError("a RECEIVE has unknown flags or a negative time")
    placement = 0
    if flags & _PLACEMENT and not (placement := _COUNT.unpack_from(body, end)[0]):
        raise ProtocolError("a RECEIVE has the placement flag and placement 0")
    return Receive(
        group, session, attachment, number, wanted, queue,
        read_text(body[_RECEIVE.size : begin], MAX_QUEUE_NAME), max_messages, max_bytes, visibility,
        wait, bool(flags & _NOTIFY_ONLY), Struct(f"<{count}I").unpack_from(body, begin),
        bool(flags & _EXISTING), bool(flags & _PREFETCH), placement, bool(flags & _FAILURES), bool(flags & _MERGES),
    )  # fmt: skip


def encode_delivered(reply: Delivered, *, with_failures: bool = True) -> list[Buffer]:
    parts = [_DELIVERED.pack(len(reply.deliveries), len(reply.batches))]
    for partition, delivery, deadline, ranges, suspicions, failures in reply.deliveries:
        flag = _HAS_FAILURES if failures and with_failures else 0
        parts.append(_DELIVERY.pack(partition, delivery, deadline, len(ranges) | flag))
        parts += [
            _RANGE.pack(start, stop, count & _COUNT_MAX | suspicion << _SUSPICION_SHIFT)
            for (start, stop, count), suspicion in zip(ranges, suspicions or repeat(0), strict=False)
        ]
        if flag:
            parts += map(_COUNT.pack, failures)
    return with_batches(parts, reply.batches)


def decode_delivered(body: memoryview) -> Delivered:
    if len(body) < _DELIVERED.size:
        raise ProtocolError("a DELIVERED is cut short")
    count, batches = _DELIVERED.unpack_from(body)
    position = _DELIVERED.size
    if count * _DELIVERY.size > len(body) - position:
        raise ProtocolError(f"a DELIVERED claims {count} deliveries in {len(body)} bytes")
    deliveries = []
    for _ in range(count):
        if len(body) - position < _DELIVERY.size:
            raise ProtocolError("a DELIVERED is cut short")
        partition, delivery, deadline, ranges = _DELIVERY.unpack_from(body, position)
        position += _DELIVERY.size
        failure_bytes = 0
        if ranges > _HAS_FAILURES:
            ranges -= _HAS_FAILURES
            failure_bytes = ranges * _COUNT.size
        end = position + ranges * _RANGE.size
        if end + failure_bytes > len(body):
            raise ProtocolError(f"a delivery claims {ranges} ranges in {len(body)} bytes")
        delivered_ranges = tuple(map(tuple.__new__, repeat(DeliveredRange), _RANGE.iter_unpack(body[position:end])))
        has_suspect = False
        for start, stop, field in delivered_ranges:
            if start >= stop:
                raise ProtocolError(f"a delivery has the empty range {start} to {stop}")
            has_suspect |= field > _COUNT_MAX
        suspicions: tuple[int, ...] = ()
        if has_suspect:
            suspicions = tuple(each.delivery_count >> _SUSPICION_SHIFT for each in delivered_ranges)
            delivered_ranges = tuple(
                DeliveredRange(start, stop, field & _COUNT_MAX) for start, stop, field in delivered_ranges
            )
        failures = Struct(f"<{ranges}I").unpack_from(body, end) if failure_bytes else ()
        deliveries.append(Delivery(partition, delivery, deadline, delivered_ranges, suspicions, failures))
        position = end + failure_bytes
    return Delivered(tuple(deliveries), decode_rows(body, position, batches))


# --- Settle --------------------------------------------------------------------------------------


def encode_settle(request: Settle) -> list[Buffer]:
    assert len(request.items) <= MAX_ACK_RANGES
    subscription, reason = request.subscription.encode(), request.reason.encode()
    flags = (_COUNTS if request.count else 0) | (_REJECTS if request.reject else 0)
    fixed = _SETTLE.pack(
        request.group, request.session, request.attachment, request.number, request.wanted,
        request.queue, request.action, flags, len(subscription), 0, len(reason), 0,
        len(request.items), request.time_us,
    )  # fmt: skip
    return [b"".join([fixed, subscription, reason, pack_items(request.items)])]


def decode_settle(body: memoryview) -> Settle:
    if len(body) < _SETTLE.size:
        raise ProtocolError("a SETTLE is cut short")
    (
        group, session, attachment, number, wanted, queue, action, flags, subscription_length,
        zero, reason_length, zeros, items, time,
    ) = _SETTLE.unpack_from(body)  # fmt: skip
    reason = _SETTLE.size + subscription_length
    begin = reason + reason_length
    rejects = bool(flags & _REJECTS)
    known = ACK <= action <= START and flags <= _COUNTS | _REJECTS
    if not known or (rejects and action != NACK) or zero or zeros or time < 0:
        raise ProtocolError("a SETTLE has invalid values")
    return Settle(
        group, session, attachment, number, wanted, queue,
        read_text(body[_SETTLE.size : reason], MAX_QUEUE_NAME), action,
        unpack_items(body, begin, items), time, bool(flags & _COUNTS),
        read_text(body[reason:begin], MAX_REASON_BYTES), rejects,
    )  # fmt: skip


def item_of_receive(number: int) -> SettleItem:
    """Return the item that, alone in an EXTEND, stands for what the session's receive `number` delivered."""
    return SettleItem(PartitionNumber(0), 0, Offset(number), Offset(number + 1))


def encode_settled(reply: Settled) -> list[Buffer]:
    return [_COUNT.pack(len(reply.stale)) + pack_items(reply.stale)]


def decode_settled(body: memoryview) -> Settled:
    if len(body) < _COUNT.size:
        raise ProtocolError("a SETTLED is cut short")
    (count,) = _COUNT.unpack_from(body)
    return Settled(unpack_items(body, _COUNT.size, count))


def pack_items(items: Sequence[SettleItem]) -> bytes:
    return b"".join(starmap(_ITEM.pack, items))


def unpack_items(body: memoryview, begin: int, count: int) -> tuple[SettleItem, ...]:
    if len(body) != begin + count * _ITEM.size or count > MAX_ACK_RANGES:
        raise ProtocolError(f"{count} ranges do not fit a body of {len(body)} bytes")
    items = tuple(map(tuple.__new__, repeat(SettleItem), _ITEM.iter_unpack(body[begin:])))
    for item in items:
        if item.start >= item.stop:
            raise ProtocolError(f"an empty range, {item.start} to {item.stop}")
    return items


def read_text(view: memoryview, longest: int) -> str:
    if len(view) > longest:
        raise ProtocolError(f"a text of {len(view)} bytes; {longest} are allowed")
    try:
        return str(view, "utf-8")
    except UnicodeDecodeError as error:
        raise ProtocolError("a text is not UTF-8") from error


class SubscriptionAcks(NamedTuple):
    """The acknowledged ranges of one subscription."""

    queue: QueueId
    subscription: str
    items: tuple[SettleItem, ...]


class Commit(NamedTuple):
    """Acks and batches that take effect atomically."""

    group: GroupId
    session: SessionId
    attachment: int
    number: int
    wanted: int
    acks: tuple[SubscriptionAcks, ...]
    batches: tuple[Buffer, ...]
    conditions: tuple[AppendCondition, ...] = ()


class PlacedBatch(NamedTuple):
    """The offsets assigned to one batch of the transaction."""

    queue: QueueId
    partition: PartitionNumber
    base_offset: Offset
    count: int  # type: ignore[assignment]  # Shadows the unused tuple.count.


class Committed(NamedTuple):
    """The transaction is committed: `chain` is the log's hash chain at `index`."""

    term: Term
    index: Index  # type: ignore[assignment]  # As above.
    chain: bytes
    batches: tuple[PlacedBatch, ...]
    group: GroupId | None = None
    """The group whose log has the entry, if the partitions have moved there."""


def is_probe(request: Commit) -> bool:
    """Whether it only asks for an earlier attempt's result. It stores nothing, so no quota or full disk refuses it."""
    cannot_hold = any(condition.next_offset == OFFSET_MAX for condition in request.conditions)
    return cannot_hold and sum(map(len, request.batches)) <= _PROBE_BYTES_MAX


def transaction_too_large(request: Commit) -> str | None:
    """The reason why a transaction does not fit in one entry, or None."""
    items = sum([len(each.items) for each in request.acks])
    batches = len(request.batches)
    size = sum(map(len, request.batches)) + PART_BYTES * (batches + items + len(request.acks))
    keys = 0
    for condition in request.conditions:
        size += condition.size
        keys += len(condition.versions)
    if max(keys, len(request.conditions)) > MAX_EXPECTED:
        return f"a transaction expects at most {MAX_EXPECTED} versions, in as many appends"
    if batches <= MAX_TRANSACTION_BATCHES and items <= MAX_ACK_RANGES and size <= MAX_TRANSACTION_BYTES:
        return None
    return (
        f"a transaction of {size} bytes, in {batches} batches and {items} acknowledged ranges; at most "
        f"{MAX_TRANSACTION_BYTES}, {MAX_TRANSACTION_BATCHES} and {MAX_ACK_RANGES} are allowed"
    )


def encode_commit(request: Commit) -> list[Buffer]:
    """Encode a transaction. Raises: MessageTooLarge if it would not fit in one log entry."""
    problem = transaction_too_large(request)
    if problem is not None:
        raise MessageTooLarge(f"{problem}; split it into smaller transactions")
    *by, acks, batches, conditions = request
    parts = [_COMMIT.pack(*by, len(acks), len(batches))]
    for queue, subscription, items in acks:
        name = subscription.encode()
        parts += (_ACKS.pack(queue, len(items), len(name)), name, pack_items(items))
    parts += [len(batch).to_bytes(4, "little") for batch in batches]
    last = [encode_conditions(conditions)] if conditions else []
    return [b"".join(parts), *batches, *last]


def decode_commit(body: memoryview) -> Commit:
    group, session, attachment, number, wanted, ack_count, count = _unpack(_COMMIT, body, 0)
    position, left = _COMMIT.size, MAX_ACK_RANGES
    if ack_count > left or count > MAX_TRANSACTION_BATCHES:
        raise ProtocolError(f"a transaction of {ack_count} subscriptions and {count} batches")
    acks = []
    for _ in range(ack_count):
        queue, items, length = _unpack(_ACKS, body, position)
        left -= items
        if left < 0:
            raise ProtocolError(f"a transaction acknowledges at most {MAX_ACK_RANGES} ranges")
        begin = position + _ACKS.size + length
        subscription = read_text(body[position + _ACKS.size : begin], MAX_QUEUE_NAME)
        position = begin + items * _ITEM_BYTES
        acks.append(SubscriptionAcks(queue, subscription, unpack_items(body[:position], begin, items)))
    end = position + 4 * count
    if end > len(body):
        raise ProtocolError(f"a COMMIT claims {count} batches in {len(body)} bytes")
    batches = []
    for length in Struct(f"<{count}I").unpack_from(body, position):
        batches.append(body[end : end + length])
        end += length
    if end > len(body):
        raise ProtocolError("the batches of a COMMIT do not add up to its length")
    conditions = decode_conditions(body[end:])
    request = Commit(group, session, attachment, number, wanted, tuple(acks), tuple(batches), conditions)
    problem = transaction_too_large(request)
    if problem is not None:
        raise ProtocolError(problem)
    return request


def encode_committed(reply: Committed) -> list[Buffer]:
    head = _COMMITTED.pack(*reply[:3], len(reply.batches))
    tail = b"" if reply.group is None else _GROUP.pack(reply.group)
    return [b"".join([head, *[_PLACED.pack(*each) for each in reply.batches], tail])]


def decode_committed(body: memoryview) -> Committed:
    term, index, chain, count = _unpack(_COMMITTED, body, 0)
    end = _COMMITTED.size + count * _PLACED.size
    if len(body) not in {end, end + _GROUP.size}:
        raise ProtocolError(f"a COMMITTED claims {count} batches in {len(body)} bytes")
    rows = _PLACED.iter_unpack(body[_COMMITTED.size : end])
    group = _GROUP.unpack_from(body, end)[0] if len(body) > end else None
    return Committed(term, index, chain, tuple(map(PlacedBatch._make, rows)), group)


def _unpack(fields: Struct, body: memoryview, position: int) -> tuple[Any, ...]:
    try:
        return fields.unpack_from(body, position)
    except StructError as error:
        raise ProtocolError("a transaction is cut short") from error
