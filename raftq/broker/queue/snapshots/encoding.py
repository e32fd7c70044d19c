"""Encodes the queue state machine's state as a Raft snapshot, and decodes it.

    +---------+---------+   +------+--------+----------------+        +----------+-------+
    | "rqqs"  | level   |   | kind | length | cbor array     |  ...   | kind = 0 | items |
    | 4 bytes | u8      |   | u8   | u32    | length bytes   |        | u8       | u32   |
    +---------+---------+   +------+--------+----------------+        +----------+-------+

The first item is the group-wide `SharedState` (kind 1), followed by partitions (2), sessions (3) and the records of
moving partitions (5), each in creation order. The bytes may be divided into slices anywhere. `level` is the active
feature level; `extensions` has the fields added after feature level 1.
From feature level 3 on, frames have checksums and large structures follow their item: see `chunks`.

Rules:
1. Apart from chunk boundaries, the bytes depend only on the state, so they can be digested: heaps are sorted,
   derived values are omitted, and dicts keep log order.
2. Arrays of integers are written in their memory layout, little-endian.
3. A partition's item refers to no other item, except by the session and delivery ids of its deliveries.
4. Storage checksums protect a snapshot, but a malformed one still raises `Corrupted`.
"""

from collections.abc import Generator, Iterable, Iterator
from functools import cache
from typing import Any, Final

from raftq.base import last_release, levels
from raftq.base.ids import Index, PartitionNumber, QueueId, SessionId
from raftq.base.limits import FEATURE_LEVEL
from raftq.base.queue_options import SubscriptionSpec
from raftq.broker.queue.commands.forward import DeadLetterShipment
from raftq.broker.queue.config import QueueConfig, shared_config
from raftq.broker.queue.ordering.fair import FairQueue
from raftq.broker.queue.replies import decode_stored, encode_stored
from raftq.broker.queue.snapshots import extensions, legacy
from raftq.broker.queue.snapshots.chunks import FRAME, CapturedItem, read_item
from raftq.broker.queue.snapshots.reader import SliceReader
from raftq.broker.queue.state import empties, portable
from raftq.broker.queue.state.backlog import Backlog
from raftq.broker.queue.state.cursors import Cursors
from raftq.broker.queue.state.export import DetachedPartition
from raftq.broker.queue.state.filters import PartitionFilters
from raftq.broker.queue.state.group import QueueGroupState, SharedState, StateItem
from raftq.broker.queue.state.offset_bounds import OffsetBounds
from raftq.broker.queue.state.origins import PublishOrigins
from raftq.broker.queue.state.partition import Partition
from raftq.broker.queue.state.producers import EvictedProducers, Producer
from raftq.broker.queue.state.sessions import Session
from raftq.broker.queue.state.standby import StandbyGeneration, StandbyState
from raftq.broker.queue.state.subscription import Subscription
from raftq.broker.queue.state.timers import PartitionTimers
from raftq.broker.queue.state.transit import ReplacedSettings, TransitRecord
from raftq.broker.queue.structures.chunks import SnapshotChunks, Steps, batches, run
from raftq.broker.queue.structures.ranges import RangeSet
from raftq.broker.queue.structures.spans import ROWS_PER_SPAN
from raftq.errors import Corrupted, RaftqError, UnsupportedVersion
from raftq.log.machine import finish

_MAGIC: Final = b"rqqs"
_BYTES_PER_SPAN: Final = 4_096
_ROW_BYTES: Final = 24
_SAVED_BYTES_MAX: Final = 1_024
_END, _SHARED, _PARTITION, _SESSION = range(4)
_TRANSIT: Final = 5
_TRANSIT_NUMBERS: Final = ("since", "audit_us", "destination", "copied", "stream", "size", "shift", "loaded_at")

_CONFIG: Final = 3
_PARTITION_EMPTIES: Final = slice(14, 18)
_SUBSCRIPTIONS: Final = 20
_SUBSCRIPTION_EMPTIES: Final = slice(11, 16)
"""Positions in the rows of `_partition` and `_subscription`. The slices have what `empties` can share."""

DERIVED: Final[dict[type, set[str]]] = {
    SharedState: {"digest"},
    Session: {"digest", "held", "stored"},
    Partition: {
        "available",
        "digest",
        "in_flight_limited",
        "is_plain",
        "is_untouched",
        "journal",
        "limits",
        "saved",
        "strongest_codec",
    },
    Subscription: {"available", "config", "delayed_messages", "in_flight_messages", "slot"},
    OffsetBounds: {"_sizes"},
    Backlog: {"_laggards", "_sizes", "_subscriptions", "unevictable"},
    PartitionTimers: set(),
    PartitionFilters: {"matcher", "unmatched_at"},
    Producer: set(),
    EvictedProducers: set(),
    PublishOrigins: set(),
    TransitRecord: {"digest", "loaded", "loading"},
    StandbyState: set(),
    StandbyGeneration: {"loaded", "loading"},
}
"""The slots that are not stored, because loading rebuilds them. A test checks that all others are."""


def head(level: int) -> bytes:
    return _MAGIC + bytes((level,))


def tail(items: int) -> bytes:
    return FRAME.pack(_END, items)


def capture(item: StateItem, level: int) -> CapturedItem:
    """Freeze the item as it is now, in the format of this feature level."""
    if isinstance(item, Partition):
        return CapturedItem(_PARTITION, _partition(item, extensions.PARTITION, item.subscriptions.values()), level)
    if isinstance(item, Session):
        return CapturedItem(_SESSION, _session(item), level)
    if isinstance(item, TransitRecord):
        return CapturedItem(_TRANSIT, _transit(item), level)
    return CapturedItem(_SHARED, _shared(item), level)


def frames(item: StateItem, level: int) -> bytes | Iterator[bytes]:
    """Encode the item as it is now: at once if its bytes are cached from the last snapshot, or else in pieces."""
    if not isinstance(item, Partition) or not levels.CHUNKED_SNAPSHOTS.at(level):
        return capture(item, level).stream()
    if item.saved:
        return bytes(item.saved)
    item.saved = marker = bytearray()
    return _saving(item, marker, capture(item, level).stream())


def _saving(partition: Partition, marker: bytearray, pieces: Iterator[bytes]) -> Iterator[bytes]:
    """Keep a small partition's frames, unless a change has removed the marker meanwhile."""
    whole = b""
    for piece in pieces:
        if len(whole) <= _SAVED_BYTES_MAX:
            whole += piece[: _SAVED_BYTES_MAX + 1]
        yield piece
    if partition.saved is marker:
        partition.saved = whole if len(whole) <= _SAVED_BYTES_MAX else b""


def cost(partition: Partition) -> int:
    """Estimate the work of encoding the partition, in units of one run of messages."""
    rows = sum(map(len, partition.timers.schedules))
    spans = sum(each.ready_queue.encoding_cost for each in partition.subscriptions.values())
    size = partition.traits.size + _ROW_BYTES * (len(partition.dedup) + len(partition.sizes))
    size += partition.versions.stored_bytes if partition.versions else 0
    return spans + len(partition.producers) + rows // ROWS_PER_SPAN + size // _BYTES_PER_SPAN


def _shared(shared: SharedState) -> list[Any]:
    rotation = [[queue, name, turn] for (queue, name), turn in shared.rotation.items()]
    added = extensions.encode(extensions.SHARED, shared)
    return [shared.next_delivery, rotation, shared.dropped.chunks(), shared.released, *added]


def _session(session: Session) -> list[Any]:
    replies = [[number, kind, encode_stored(reply)] for number, (kind, reply) in session.replies.items()]
    numbers = (session.id, session.attachment, session.wanted, session.used, session.check_at)
    return [*numbers, replies, *extensions.encode(extensions.SESSION, session)]


def _partition(
    partition: Partition, added: dict[str, extensions.SnapshotField], subscriptions: Iterable[Subscription]
) -> list[Any]:
    return [
        partition.queue,
        partition.number,
        partition.version,
        partition.config.to_map(),
        partition.bounds.needed_from,
        partition.bounds.log_start,
        partition.bounds.floor,  # A log's retention has expired what is below.
        partition.bounds.released,  # The truncation point.
        partition.backlog.messages,
        partition.backlog.message_bytes,
        partition.epoch,
        partition.sealed,
        partition.sizes.encoded(),
        partition.traits.encoded(),  # Each message's key, priority or timestamp.
        partition.timers.scheduled.encoded(),
        partition.timers.lifetimes.encoded(),
        partition.bounds.annulled.chunks(),  # Messages that must not be delivered.
        partition.dedup.encoded(),
        list(partition.cursors.items()),
        partition.producers.encoded(),
        [_subscription(subscription) for subscription in subscriptions],
        *extensions.encode(added, partition),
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
        [[reason, *gone.chunks()] for reason, gone in subscription.discarded_ranges.items()],
        list(subscription.released.items()),
        subscription.finished.chunks(),
        subscription.ready_queue.encoded(),
        subscription.delayed.encoded(),
        subscription.in_flight.encoded(),
        subscription.dead.encoded(),
        subscription.dead.forwarding.encoded(),
        subscription.dead.shipment,  # The batch that is being forwarded.
        *extensions.encode(extensions.SUBSCRIPTION, subscription),
    ]


def export_values(export: DetachedPartition, *, is_external: bool = False) -> list[Any]:
    # A partition that is frozen for a move, with the proxy sessions (guests) that move along.
    partition, guests, holders, next_delivery, lease_key, deleted, *times = export
    added = extensions.EXPORTED_PARTITION if is_external else extensions.MOVED_PARTITION
    subscriptions = portable.exported_subscriptions(partition)
    if is_external:
        subscriptions = list(map(portable.without_empty_policy, subscriptions))
        subscriptions = list(map(portable.without_requests, subscriptions))
        subscriptions = list(map(portable.without_past_seek, subscriptions))
        subscriptions = list(map(portable.without_reports, subscriptions))
    values = _partition(partition, added, subscriptions)
    if is_external:
        # Another cluster may run the last release, and replaces the configuration with that of its own queue.
        values[_CONFIG] = last_release.without_newer_options(values[_CONFIG])
    items = [values, list(map(_session, guests))]
    return [*items, list(holders.items()), next_delivery, lease_key, list(deleted.items()), *times]


def _transit(transit: TransitRecord) -> list[Any]:
    replaced = transit.replaced  # The settings of the empty partition that an import replaces.
    return [
        [transit.queue, transit.number, transit.move, transit.phase, transit.arrival],
        [getattr(transit, name) for name in _TRANSIT_NUMBERS],
        transit.export and export_values(transit.export),
        transit.offsets.chunks(),
        SnapshotChunks(transit.parts.copy()),
        replaced and [replaced.version, replaced.config.to_map()],
        *([_standby(transit.standby)] if transit.standby else []),
        *extensions.encode(extensions.TRANSIT, transit),
    ]


def _standby(standby: StandbyState) -> list[Any]:
    def generation(each: StandbyGeneration) -> list[Any]:
        return [each.number, each.shift, each.arrived, SnapshotChunks(each.parts.copy())]

    return [
        standby.source_queue,
        [spec.row() for spec in standby.subscriptions],
        standby.committed,
        standby.last_batch,
        list(map(generation, standby.saved)),
        standby.incoming and generation(standby.incoming),
    ]


def load(slices: Iterable[bytes]) -> Generator[None, None, QueueGroupState]:
    """Decode a snapshot in steps. Raises: Corrupted, UnsupportedVersion."""
    state, is_complete = QueueGroupState(), False
    try:
        yield from _read_state(state, SliceReader(slices))
        is_complete = True
    except RaftqError:
        raise
    except Exception as error:
        raise Corrupted(f"a snapshot of a queue machine cannot be read: {error!r}") from error
    finally:
        if not is_complete:
            run(state.dismantle())
    return state


def _read_state(state: QueueGroupState, reader: SliceReader) -> Steps:
    if reader.read(len(_MAGIC)) != _MAGIC:
        raise Corrupted(f"a snapshot of a queue machine begins with {_MAGIC!r}")
    (level,) = reader.read(1)
    if not levels.BASE.level <= level <= FEATURE_LEVEL:
        raise UnsupportedVersion(f"a snapshot needs feature level {level}; upgrade raftq")
    count = 0
    while True:
        kind, length = FRAME.unpack(reader.read(FRAME.size))
        if kind == _END:
            break
        count += 1
        if levels.CHUNKED_SNAPSHOTS.at(level):
            values = yield from read_item(reader, kind, length)
        else:
            values = yield from legacy.read_item(reader, length)
        if kind == _SHARED:
            state.shared = yield from _read_shared(values)
        elif kind == _PARTITION:
            state.open_partition((yield from _read_partition(values)))
        elif kind == _SESSION:
            session = yield from _read_session(values)
            state.sessions[session.id] = session
        elif kind == _TRANSIT:
            state.put_transit((yield from _read_transit(values)))
        else:
            raise Corrupted(f"a snapshot has an item of unknown kind {kind}")
        yield
    if length != count or not reader.at_end():
        raise Corrupted(f"a snapshot declares {length} items and has {count}, or has trailing bytes")
    yield from state.restored()


def read_export(values: Any) -> Generator[None, None, DetachedPartition]:
    encoded, sessions, holders, next_delivery, lease_key, deleted, *times = values
    partition = yield from _read_partition(encoded)
    partition.unshare()  # An import changes it before it is part of the state.
    partition.traits.is_stepped = True
    guests = []
    for some in batches(sessions):
        for each in some:
            guests.append((yield from _read_session(each)))
        yield
    return DetachedPartition(partition, guests, dict(holders), next_delivery, lease_key, dict(deleted), *times)


def _read_transit(values: Any) -> Generator[None, None, TransitRecord]:
    added = extensions.take(values)
    head, numbers, export, offsets, stream, replaced, *standby = values
    transit = TransitRecord(*head)
    for name, value in zip(_TRANSIT_NUMBERS, numbers, strict=True):
        setattr(transit, name, value)
    if export:
        transit.export = yield from read_export(export)
    yield from transit.offsets.restore(*offsets)
    transit.parts = list(stream.parts)
    if replaced:
        version, config = replaced
        transit.replaced = ReplacedSettings(version, QueueConfig.from_map(config))
    transit.standby = _read_standby(*standby) if standby else None
    yield from extensions.restore(extensions.TRANSIT, transit, added)
    return transit


def _read_standby(values: Any) -> StandbyState:
    def generation(row: Any) -> StandbyGeneration:
        found = StandbyGeneration(row[0])
        found.shift, found.arrived, found.parts = row[1], list(row[2]), list(row[3].parts)
        return found

    source_queue, subscriptions, committed, last_batch, saved, incoming = values
    standby = StandbyState(source_queue, [SubscriptionSpec.of_row(row) for row in subscriptions])
    standby.committed, standby.last_batch = committed, tuple(last_batch)
    standby.saved = list(map(generation, saved))
    standby.incoming = incoming and generation(incoming)
    return standby


def _read_shared(values: Any) -> Generator[None, None, SharedState]:
    added = extensions.take(values)
    shared = SharedState()
    shared.next_delivery, rotation, dropped, (through, chain) = values
    shared.released = (Index(through), chain)
    shared.rotation = {(QueueId(queue), name): turn for queue, name, turn in rotation}
    yield from shared.dropped.restore(*dropped)
    yield from extensions.restore(extensions.SHARED, shared, added)
    return shared


def _read_session(values: Any) -> Generator[None, None, Session]:
    added = extensions.take(values)
    number, attachment, wanted, used, check_at, replies = values
    session = Session(SessionId(number), used, check_at)
    session.attachment = attachment
    session.wanted = wanted
    session.replies = {number: (kind, decode_stored(reply)) for number, kind, reply in replies}
    yield from extensions.restore(extensions.SESSION, session, added)
    return session


@cache
def _empty_values() -> tuple[list[Any], list[Any]]:
    """Return how the empty structures of a partition and a subscription decode, so that a restore can share them."""
    partition = Partition(QueueId(0), PartitionNumber(0), 0, QueueConfig())
    partition.begin(Subscription(partition.queue, "", 0), sorts_later=False)
    reader = SliceReader(capture(partition, levels.CHUNKED_SNAPSHOTS.level).stream())
    values = finish(read_item(reader, *FRAME.unpack(reader.read(FRAME.size))))
    return values[_PARTITION_EMPTIES], values[_SUBSCRIPTIONS][0][_SUBSCRIPTION_EMPTIES]


def _read_partition(values: Any) -> Generator[None, None, Partition]:
    added = extensions.take(values)
    queue, number, version, config, needed_from, log_start, floor, *rest = values
    released, messages, message_bytes, epoch, *rest = rest
    sealed, sizes, traits, scheduled, lifetimes, annulled, *rest = rest
    dedup, cursors, producers, subscriptions = rest
    # To save memory, idle partitions share one empty instance of each structure (`empties`).
    is_empty = values[_PARTITION_EMPTIES] == _empty_values()[0]
    shares = is_empty and added.keys().isdisjoint(("arrivals", "evicted", "origins"))
    partition = Partition(QueueId(queue), PartitionNumber(number), version, shared_config(config), shares=shares)
    partition.is_untouched = True  # Its subscriptions may share, even if it does not.
    # Restore these first, because restoring a ready queue reads them.
    partition.set_fair(is_fair=bool(added.get("fair")))
    yield from partition.sizes.restore(*sizes)
    yield from partition.traits.restore(traits)
    if not shares:
        yield from partition.timers.scheduled.restore(*scheduled)
        yield from partition.timers.lifetimes.restore(*lifetimes)
        partition.bounds.annulled = RangeSet()
        yield from partition.bounds.annulled.restore(*annulled)
        yield from partition.dedup.restore(dedup)
    partition.cursors = Cursors(cursors)
    for encoded in subscriptions:
        partition.add((yield from _read_subscription(partition, encoded)))
    partition.bounds.needed_from = needed_from
    partition.bounds.log_start = log_start
    partition.bounds.floor = floor
    partition.bounds.released = released
    partition.backlog.count(messages, message_bytes)
    partition.epoch = epoch
    partition.sealed = sealed
    yield from partition.producers.restore(producers)
    yield from extensions.restore(extensions.PARTITION, partition, added)
    return partition


def _read_subscription(partition: Partition, values: Any) -> Generator[None, None, Subscription]:
    added = extensions.take(values)
    name, start, expires_us, used, check_at, settled, discarded, ranges, released, *rest = values
    finished, ready_queue, delayed, in_flight, dead, forwarding, shipment = rest
    has_own = not added.keys().isdisjoint(("lease_requests", "reported", "announced"))
    shares = values[_SUBSCRIPTION_EMPTIES] == _empty_values()[1] and not has_own
    subscription = Subscription.of(partition.queue, SubscriptionSpec(name, expires_us), start, shares=shares)
    subscription.used = used
    subscription.check_at = check_at
    subscription.settled = settled
    subscription.discarded = dict(discarded)
    for reason, *gone in ranges:
        yield from subscription.discarded_ranges.setdefault(reason, RangeSet()).restore(*gone)
    subscription.released = dict(released)
    yield from subscription.finished.restore(*finished)
    if not shares:
        yield from subscription.delayed.restore(delayed)
        subscription.delayed_messages = subscription.delayed.messages
        yield from subscription.in_flight.restore(in_flight)
        subscription.in_flight_messages = sum(subscription.in_flight.holders().values())
        yield from subscription.dead.restore(dead)
        subscription.dead.forwarding = RangeSet(*forwarding)
        subscription.dead.shipment = DeadLetterShipment(*shipment) if shipment else None
    subscription.ready_queue = partition.new_ready_queue(subscription)
    if subscription.ready_queue is not empties.READY:
        yield from subscription.ready_queue.restore(ready_queue, subscription.outstanding()) or ()
    if isinstance(subscription.ready_queue, FairQueue):
        retries = subscription.delayed.ranges(0, partition.next_offset)
        yield from subscription.ready_queue.count_retries(retries)
    for scheduled in batches(partition.timers.scheduled.waiting.covered(start, partition.next_offset)):
        for low, high in scheduled:
            for part in subscription.finished.missing(low, high):
                subscription.delayed_messages += part[1] - part[0]
        yield
    yield from extensions.restore(extensions.SUBSCRIPTION, subscription, added)
    subscription.watch_overtaken()
    return subscription
