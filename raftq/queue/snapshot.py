"""The state as bytes: items one after another, the same for equal states.

    +---------+---------+   +------+--------+----------------+        +----------+-------+
    | "rqqs"  | level   |   | kind | length | cbor array     |  ...   | kind = 0 | items |
    | 4 bytes | u8      |   | u8   | u32    | length bytes   |        | u8       | u32   |
    +---------+---------+   +------+--------+----------------+        +----------+-------+

Kind 1 is the shared numbers, once; then partitions (2) and sessions (3), each in the order in which
they were made. Slices of a snapshot may be cut anywhere. `level` is the active feature level; fields
added after level 1 are in `snapshot_extensions`.

Rules:

1. The bytes depend on the state alone: heaps are sorted, derived values are left out, dicts keep the
   order of the log. So they can be digested.
2. Arrays of plain numbers are written as they lie in memory, little-endian.
3. What is read back is our own, under the storage's checksum; still, damage raises `Corrupted`.
"""

from collections.abc import Iterable, Iterator
from struct import Struct
from typing import Any, Final

import cbor2

from raftq.errors import Corrupted, RaftqError, UnsupportedVersion
from raftq.ids import Index, QueueId, SessionId
from raftq.ids import Partition as PartitionNumber
from raftq.limits import FEATURE_LEVEL
from raftq.queue import snapshot_extensions as extensions
from raftq.queue.config import QueueConfig
from raftq.queue.dead_letters import DeadLetters, DeadSpan, Shipment
from raftq.queue.message_bytes import MessageBytes
from raftq.queue.partition import Partition
from raftq.queue.producers import Producer
from raftq.queue.ranges import RangeSet
from raftq.queue.replies import decode_stored, encode_stored
from raftq.queue.sessions import Session
from raftq.queue.sorted_rows import ROWS_PER_SPAN, Encoded
from raftq.queue.spans import read_history, read_spans
from raftq.queue.state import Item, Shared, State
from raftq.queue.subscription import Subscription

_MAGIC: Final = b"rqqs"
_FRAME: Final = Struct("<BI")
_MANY: Final = 4_096
_LARGE_BYTES: Final = 1 << 16
_BYTES_PER_SPAN: Final = 1_024
_JOINED: Final = 32
"""Blocks of rows in one piece. Each piece takes an iteration of the event loop."""
_SHORT: Final = 24
"""CBOR writes the length of such a list into its first byte."""
_LIST: Final = 0x80
_BYTES: Final = Struct(">BI")
_BYTES_U32: Final = 0x5A
_END, _SHARED, _PARTITION, _SESSION = range(4)


def head(level: int) -> bytes:
    return _MAGIC + bytes((level,))


def tail(items: int) -> bytes:
    return _FRAME.pack(_END, items)


def encode_item(item: Item) -> list[bytes]:
    """Its bytes, in pieces."""
    if isinstance(item, Partition):
        kind, values = _PARTITION, _partition(item)
    elif isinstance(item, Session):
        kind, values = _SESSION, _session(item)
    else:
        kind, values = _SHARED, _shared(item)
    pieces = list(_pieces(values)) if _is_large(item) else [_dumps(values)]
    return [_FRAME.pack(kind, sum(map(len, pieces))), *pieces]


def _dumps(value: Any) -> bytes:
    return cbor2.dumps(value, default=_write_encoded)


def _write_encoded(encoder: cbor2.CBOREncoder, value: Encoded) -> None:
    encoder.write(b"".join(value.pieces))


def cost(partition: Partition) -> int:
    """Roughly the work of encoding it, in units of one span."""
    rows = len(partition.scheduled) + len(partition.lifetimes) + len(partition.known_ids)
    spans = sum(each.line.encoding_cost for each in partition.subscriptions.values())
    return spans + rows // ROWS_PER_SPAN + partition.traits.size // _BYTES_PER_SPAN


def _is_large(item: Item) -> bool:
    return isinstance(item, Partition) and (
        cost(item) >= _MANY
        or any(len(each.in_flight) >= _MANY for each in item.subscriptions.values())
    )


def _pieces(value: Any) -> Iterator[bytes]:
    """What `cbor2.dumps` gives, but nothing large is copied: fresh memory takes longer than all the rest."""
    if isinstance(value, list) and len(value) < _SHORT:
        yield bytes((_LIST | len(value),))
        for each in value:
            yield from _pieces(each)
    elif isinstance(value, bytes) and len(value) >= _LARGE_BYTES:
        yield _BYTES.pack(_BYTES_U32, len(value))
        yield value
    elif isinstance(value, Encoded):
        for at in range(0, len(value.pieces), _JOINED):
            yield b"".join(value.pieces[at : at + _JOINED])
    else:
        yield _dumps(value)


def _shared(shared: Shared) -> list[Any]:
    turns = [[queue, name, turn] for (queue, name), turn in shared.turns.items()]
    added = extensions.encode(extensions.SHARED, shared)
    return [shared.next_delivery, turns, shared.dropped.encoded(), shared.released, *added]


def _session(session: Session) -> list[Any]:
    replies = [
        [number, kind, encode_stored(reply)] for number, (kind, reply) in session.replies.items()
    ]
    numbers = (session.id, session.attachment, session.wanted, session.used, session.check_at)
    return [*numbers, replies, *extensions.encode(extensions.SESSION, session)]


def _partition(partition: Partition) -> list[Any]:
    return [
        partition.queue,
        partition.number,
        partition.version,
        partition.config.to_map(),
        partition.needed_from,
        partition.whole_from,
        partition.floor,
        partition.released,
        partition.messages,
        partition.message_bytes,
        partition.epoch,
        partition.sealed,
        partition.sizes.encoded(),
        partition.traits.encoded(),
        partition.scheduled.encoded(),
        partition.lifetimes.encoded(),
        partition.void.encoded(),
        partition.known_ids.encoded(),
        list(partition.cursors.items()),
        [_producer(number, producer) for number, producer in partition.producers.items()],
        [_subscription(subscription) for subscription in partition.subscriptions.values()],
        *extensions.encode(extensions.PARTITION, partition),
    ]


def _producer(number: int, producer: Producer) -> list[Any]:
    return [
        number,
        producer.epoch,
        producer.opener,
        producer.next_sequence,
        producer.last_offset,
        producer.used,
        producer.check_at,
        producer.window.tobytes(),
        *(() if producer.max_time is None else (producer.max_time,)),
    ]


def _subscription(subscription: Subscription) -> list[Any]:
    return [
        subscription.name,
        subscription.start,
        subscription.expires_us,
        subscription.used,
        subscription.check_at,
        subscription.settled,
        list(subscription.discarded.items()),
        [[reason, *gone.encoded()] for reason, gone in subscription.discarded_ranges.items()],
        list(subscription.released.items()),
        subscription.finished.encoded(),
        subscription.line.encoded(),
        sorted(subscription.delayed),
        subscription.in_flight.encoded(),
        list(subscription.dead),
        subscription.dead.away.encoded(),
        subscription.dead.shipment,
        *extensions.encode(extensions.SUBSCRIPTION, subscription),
    ]


def decode(slices: Iterable[bytes]) -> State:
    """Raises: Corrupted, UnsupportedVersion."""
    state = State()
    frames = _frames(slices)
    try:
        for kind, values in frames:
            if kind == _SHARED:
                state.shared = _read_shared(values)
            elif kind == _PARTITION:
                state.open_partition(_read_partition(values))
            elif kind == _SESSION:
                session = _read_session(values)
                state.sessions[session.id] = session
            else:
                raise Corrupted(f"a snapshot has an item of unknown kind {kind}")
        state.restored()
    except RaftqError:
        raise
    except Exception as error:
        raise Corrupted(f"a snapshot of a queue machine cannot be read: {error!r}") from error
    return state


def _frames(slices: Iterable[bytes]) -> Iterator[tuple[int, Any]]:
    reader = _Reader(iter(slices))
    if reader.read(len(_MAGIC)) != _MAGIC:
        raise Corrupted(f"a snapshot of a queue machine begins with {_MAGIC!r}")
    (level,) = reader.read(1)
    if not 1 <= level <= FEATURE_LEVEL:
        raise UnsupportedVersion(f"a snapshot needs feature level {level}; upgrade raftq")
    count = 0
    while True:
        kind, length = _FRAME.unpack(reader.read(_FRAME.size))
        if kind == _END:
            break
        count += 1
        yield kind, cbor2.loads(reader.read(length))
    if length != count or not reader.at_end():
        raise Corrupted(
            f"a snapshot says it has {length} items, {count} are there, or more follows"
        )


class _Reader:
    """Bytes across the borders of slices."""

    def __init__(self, slices: Iterator[bytes]) -> None:
        self._slices = slices
        self._buffer = bytearray()

    def read(self, size: int) -> bytes:
        while len(self._buffer) < size:
            more = next(self._slices, None)
            if more is None:
                raise Corrupted("a snapshot of a queue machine is cut short")
            self._buffer += more
        found = bytes(self._buffer[:size])
        del self._buffer[:size]
        return found

    def at_end(self) -> bool:
        return not self._buffer and not any(self._slices)


def _read_shared(values: Any) -> Shared:
    added = extensions.take(values)
    shared = Shared()
    shared.next_delivery, turns, dropped, (through, chain) = values
    shared.released = (Index(through), chain)
    shared.turns = {(QueueId(queue), name): turn for queue, name, turn in turns}
    shared.dropped = RangeSet(*dropped)
    extensions.restore(extensions.SHARED, shared, added)
    return shared


def _read_session(values: Any) -> Session:
    added = extensions.take(values)
    number, attachment, wanted, used, check_at, replies = values
    session = Session(SessionId(number), used, check_at)
    session.attachment = attachment
    session.wanted = wanted
    session.replies = {number: (kind, decode_stored(reply)) for number, kind, reply in replies}
    extensions.restore(extensions.SESSION, session, added)
    return session


def _read_partition(values: Any) -> Partition:
    added = extensions.take(values)
    queue, number, version, config, needed_from, whole_from, floor, *rest = values
    released, messages, message_bytes, epoch, *rest = rest
    sealed, sizes, traits, scheduled, lifetimes, void, *rest = rest
    known_ids, cursors, producers, subscriptions = rest
    partition = Partition(
        QueueId(queue), PartitionNumber(number), version, QueueConfig.from_map(config)
    )
    # Lines look at these while they are read.
    offsets, positions, (end_offset, end_position), thinned = sizes
    partition.sizes = MessageBytes(offsets, positions, (end_offset, end_position), thinned)
    partition.traits.restore(traits)
    partition.scheduled.restore(*scheduled)
    partition.lifetimes.restore(*lifetimes)
    partition.void = RangeSet(*void)
    partition.known_ids.restore(known_ids)
    partition.cursors = dict(cursors)
    for encoded in subscriptions:
        partition.add(_read_subscription(partition, encoded))
    partition.needed_from = needed_from
    partition.whole_from = whole_from
    partition.floor = floor
    partition.released = released
    partition.messages = messages
    partition.message_bytes = message_bytes
    partition.epoch = epoch
    partition.sealed = sealed
    partition.producers = {encoded[0]: _read_producer(encoded) for encoded in producers}
    extensions.restore(extensions.PARTITION, partition, added)
    return partition


def _read_producer(values: Any) -> Producer:
    _, epoch, opener, next_sequence, last_offset, used, check_at, window, *max_time = values
    producer = Producer(epoch, used, check_at)
    producer.max_time = max_time[0] if max_time else None
    producer.opener = opener
    producer.next_sequence = next_sequence
    producer.last_offset = last_offset
    producer.window.frombytes(window)
    return producer


def _read_subscription(partition: Partition, values: Any) -> Subscription:
    added = extensions.take(values)
    name, start, expires_us, used, check_at, settled, discarded, ranges, released, *rest = values
    finished, line, delayed, flights, dead, away, shipment = rest
    subscription = Subscription(partition.queue, name, start)
    subscription.expires_us = expires_us
    subscription.used = used
    subscription.check_at = check_at
    subscription.settled = settled
    subscription.discarded = dict(discarded)
    subscription.discarded_ranges = {reason: RangeSet(*gone) for reason, *gone in ranges}
    subscription.released = dict(released)
    subscription.finished = RangeSet(*finished)
    for due, span in delayed:
        subscription.delay(due, *read_spans([span]))
    subscription.in_flight.restore(flights)
    for flight in subscription.in_flight.values():
        subscription.in_flight_messages += sum(span.stop - span.start for span in flight.held)
    subscription.dead = DeadLetters(
        DeadSpan._make([*values[:-1], read_history(values[-1])]) for values in dead
    )
    subscription.dead.away = RangeSet(*away)
    subscription.dead.shipment = Shipment(*shipment) if shipment else None
    subscription.line = partition.new_line(subscription)
    subscription.line.restore(line, subscription.out())
    for low, high in partition.scheduled.waiting.covered(start, partition.next_offset):
        for part in subscription.finished.missing(low, high):
            subscription.delayed_messages += part[1] - part[0]
    extensions.restore(extensions.SUBSCRIPTION, subscription, added)
    return subscription
