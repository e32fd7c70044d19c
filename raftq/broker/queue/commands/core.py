"""The basic commands of the queue state machine, and the encoders with which the server proposes them.

The docstring of `raftq.broker.queue` describes the commands, and `layout` their bytes. An encoder raises
InvalidArgument for a value that does not fit its field; `reader` does all other validation.
"""

from collections.abc import Iterable, Sequence
from operator import itemgetter
from typing import Final, NamedTuple

import msgspec

from raftq.base.ids import PartitionNumber, ProducerId, QueueId, SessionId
from raftq.base.limits import FORMAT_VERSION, MAX_REASON_BYTES, MAX_RECEIVE_BYTES
from raftq.base.queue_options import NO_POLICY, SubscriptionPolicy, SubscriptionSpec
from raftq.broker.queue.commands import layout
from raftq.broker.queue.commands.origin import CommandSender, encode_named, session_prefix
from raftq.broker.queue.commands.packing import NameTable, packed, packed_items, packed_names, packed_ranges
from raftq.broker.queue.commands.tenant import Tenant
from raftq.broker.queue.config import DEFAULT_SUBSCRIPTION, QueueConfig
from raftq.errors import InvalidArgument

EARLIEST: Final = "earliest"
LATEST: Final = "latest"


class DeliveryItem(NamedTuple):
    """The offsets [start, stop) of one delivery, as an ack, nack, extend or start names them."""

    queue: int
    partition: int
    subscription: str
    delivery: int
    start: int
    stop: int


ItemFields = tuple[int, int, str, int, int, int]
"""An item as a plain tuple, which is cheaper to create. Encoders accept either."""
DeliveryKey = tuple[int, int, str, int]
"""An item without its offsets. The id alone is ambiguous: a moved partition brings another group's ids."""
DELIVERY_OF: Final = itemgetter(slice(DeliveryItem._fields.index("start")))
"""The `DeliveryKey` of an item."""
SUBSCRIPTION_OF: Final = itemgetter(slice(DeliveryItem._fields.index("delivery")))
"""The queue, partition and subscription of an item."""


class Tick(NamedTuple):
    """Fire the timers that are due."""


class Configure(NamedTuple):
    """Create or reconfigure a partition. `sealed` requires it to be empty, and rejects publishes from then on."""

    queue: QueueId
    partition: PartitionNumber
    version: int
    config: QueueConfig
    sealed: bool = False
    subscriptions: tuple[SubscriptionSpec, ...] = (SubscriptionSpec(DEFAULT_SUBSCRIPTION),)
    """The subscriptions that a new partition starts with."""
    floor: int = 0
    """A new partition begins with a jump to this offset."""


class Drop(NamedTuple):
    """Delete a partition permanently. Without `force`, it must be empty.

    With `forward`, its messages go to the dead-letter queue first; repeat the command until none is left.
    """

    queue: QueueId
    partition: PartitionNumber
    force: bool
    forward: bool = False


class OpenSession(NamedTuple):
    """Create a session, whose id derives from this command's log position."""

    tenant: Tenant | None = None


class Attach(NamedTuple):
    """Move a session to a client's new connection."""

    session: SessionId
    attachment: int
    """The number of the new connection. It fences all lower ones."""
    last_delivery: int
    """The last delivery that the client has seen. The reply repeats later ones."""


class Release(NamedTuple):
    """Requeue a disconnected session's deliveries. `goodbye` means that the client closed cleanly."""

    session: SessionId
    attachment: int
    goodbye: bool


class OpenProducer(NamedTuple):
    """Start a new epoch and fence older ones; see `raftq.broker.queue.state.producers`."""

    queue: QueueId
    partition: PartitionNumber
    producer: ProducerId
    epoch: int
    """The epoch that the caller expects. If it is wrong, the reply only reports the current one."""
    opener: int
    """A random number that distinguishes a retry from another client's open."""
    min_sequence: int = 0
    """The producer's next sequence number skips ahead to this, if it is lower."""
    tenant: Tenant | None = None


class DeliverRequest(NamedTuple):
    """One receive request. `visibility_us` 0 means the queue's default, and empty `partitions` means all."""

    session: SessionId
    attachment: int
    number: int
    wanted: int
    """These four fields identify the request for deduplication, as in `CommandSender`."""
    queue: QueueId
    subscription: str
    max_messages: int
    max_bytes: int = MAX_RECEIVE_BYTES
    visibility_us: int = 0
    partitions: tuple[PartitionNumber, ...] = ()
    prefetch: bool = False
    """Whether the consumer fetches ahead of its handler; see `state/suspects.py`. Needs feature level 2."""

    @property
    def by(self) -> CommandSender:
        return tuple.__new__(CommandSender, self[:4])  # Saves a Python call.


class Deliver(NamedTuple):
    """Serve receive requests, the longest waiting first."""

    takers: tuple[DeliverRequest, ...]


class Ack(NamedTuple):
    """Settle delivered messages."""

    by: CommandSender
    items: Sequence[DeliveryItem]


class Nack(NamedTuple):
    """Requeue delivered messages, at once or after a delay, or dead-letter them."""

    by: CommandSender
    items: Sequence[DeliveryItem]
    delay: int
    counts: bool
    reject: bool
    reason: str


class Extend(NamedTuple):
    """Postpone the deadlines of deliveries."""

    by: CommandSender
    items: Sequence[DeliveryItem]
    visibility: int


class Start(NamedTuple):
    """Record that prefetched messages are about to reach a handler, so that a crash counts against them."""

    by: CommandSender
    items: Sequence[DeliveryItem]


class MatchCount(NamedTuple):
    """How many messages below the offset `counted_to` a filter matches at most, from a subscription's start on."""

    counted_to: int
    messages: int
    message_bytes: int


UNCOUNTED: Final = MatchCount(0, 0, 0)


class Subscribe(NamedTuple):
    """Create a subscription, unless it exists."""

    by: CommandSender
    queue: QueueId
    partition: PartitionNumber
    subscription: str
    start: str | int
    expires_us: int = 0
    filter: str = ""
    policy: SubscriptionPolicy = NO_POLICY
    matches: MatchCount | None = None
    """Only a SUBSCRIBE_STORED has this."""

    @property
    def spec(self) -> SubscriptionSpec:
        return SubscriptionSpec(self.subscription, self.expires_us, self.filter, policy=self.policy)


class Unsubscribe(NamedTuple):
    """Delete a subscription with its deliveries and dead letters."""

    by: CommandSender
    queue: QueueId
    partition: PartitionNumber
    subscription: str
    has_expired: bool = False


class RenewSubscription(NamedTuple):
    """Record that a subscription is in use."""

    queue: QueueId
    subscription: str


class Purge(NamedTuple):
    """Discard a subscription's ready and delayed messages."""

    by: CommandSender
    queue: QueueId
    partition: PartitionNumber
    subscription: str


class PurgeDead(NamedTuple):
    """Discard a subscription's dead letters."""

    by: CommandSender
    queue: QueueId
    partition: PartitionNumber
    subscription: str


class Redrive(NamedTuple):
    """Make dead letters ready again, selected by `reason` and `ranges`. An empty filter matches all."""

    by: CommandSender
    queue: QueueId
    partition: PartitionNumber
    subscription: str
    reason: str
    ranges: tuple[tuple[int, int], ...]
    limit: int
    dry_run: bool


def encode_tick() -> bytes:
    return layout.SHORT_STRUCT.pack(layout.TICK, FORMAT_VERSION)


def encode_configure(
    queue: QueueId, partition: PartitionNumber, version: int, config: QueueConfig, *, sealed: bool = False
) -> bytes:
    head = packed(layout.CONFIGURE_STRUCT, layout.CONFIGURE, FORMAT_VERSION, sealed, queue, partition, version)
    return head + msgspec.json.encode(config.to_map())


def encode_add_partition(
    queue: QueueId,
    partition: PartitionNumber,
    version: int,
    config: QueueConfig,
    subscriptions: Iterable[SubscriptionSpec],
) -> bytes:
    head = packed(layout.CONFIGURE_STRUCT, layout.ADD_PARTITION, FORMAT_VERSION, 0, queue, partition, version)
    settings = {
        spec.name: spec.row()[1:] if spec.filter or spec.policy.revision else spec.expires_us for spec in subscriptions
    }
    return head + msgspec.json.encode([config.to_map(), settings])


def encode_drop(queue: QueueId, partition: PartitionNumber, *, force: bool, forward: bool = False) -> bytes:
    how = force | forward << 1
    return packed(layout.DROP_STRUCT, layout.DROP, FORMAT_VERSION, how, queue, partition)


def encode_open_session() -> bytes:
    return layout.SHORT_STRUCT.pack(layout.OPEN_SESSION, FORMAT_VERSION)


def encode_attach(session: SessionId, attachment: int, last_delivery: int) -> bytes:
    return packed(layout.ATTACH_STRUCT, layout.ATTACH, FORMAT_VERSION, attachment, session, last_delivery)


def encode_release(session: SessionId, attachment: int, *, goodbye: bool) -> bytes:
    return packed(layout.RELEASE_STRUCT, layout.RELEASE, FORMAT_VERSION, goodbye, attachment, session)


def encode_open_producer(
    queue: QueueId, partition: PartitionNumber, producer: ProducerId, *, epoch: int, opener: int, min_sequence: int = 0
) -> bytes:
    values = (queue, partition, epoch, producer, opener)
    if min_sequence:
        kind = layout.OPEN_PRODUCER_AT
        return packed(layout.OPEN_PRODUCER_AT_STRUCT, kind, FORMAT_VERSION, *values, min_sequence)
    return packed(layout.OPEN_PRODUCER_STRUCT, layout.OPEN_PRODUCER, FORMAT_VERSION, *values)


def encode_deliver(takers: Iterable[DeliverRequest]) -> bytes:
    names = NameTable()
    rows, partitions = [], []
    for taker in takers:
        rows.append(
            packed(
                layout.TAKER_STRUCT,
                taker.session,
                taker.attachment,
                names.number(taker.subscription),
                taker.number,
                taker.wanted,
                taker.queue,
                taker.max_messages,
                taker.max_bytes,
                taker.visibility_us,
                len(taker.partitions),
                taker.prefetch,
            )
        )
        partitions += [partition.to_bytes(4, "little") for partition in taker.partitions]
    head = packed(layout.DELIVER_STRUCT, layout.DELIVER, FORMAT_VERSION, len(names), len(rows))
    return b"".join((head, *rows, *partitions, names.encoded()))


def _ranges(kind: int, by: CommandSender, extra: bytes, items: Iterable[ItemFields], reason: bytes = b"") -> bytes:
    names = NameTable()
    rows = packed_items(layout.ITEM_STRUCT, names, items)
    head = session_prefix(kind, by, len(names), len(rows))
    return b"".join((head, extra, *rows, names.encoded(), reason))


def encode_ack(by: CommandSender, items: Iterable[ItemFields]) -> bytes:
    return _ranges(layout.ACK, by, b"", items)


def encode_start(by: CommandSender, items: Iterable[ItemFields]) -> bytes:
    return _ranges(layout.START, by, b"", items)


def encode_nack(
    by: CommandSender,
    items: Iterable[ItemFields],
    *,
    delay_us: int = 0,
    reason: str = "",
    count: bool = True,
    reject: bool = False,
) -> bytes:
    """Encode a NACK. With `count=False` it is not a failure; `reject` dead-letters the messages at once."""
    text = reason.encode(errors="replace")[:MAX_REASON_BYTES]
    extra = packed(layout.NACK_STRUCT, delay_us, count | reject << 1, len(text))
    return _ranges(layout.NACK, by, extra, items, text)


def encode_extend(by: CommandSender, items: Iterable[ItemFields], *, visibility_us: int) -> bytes:
    extra = packed(layout.EXTEND_STRUCT, visibility_us)
    return _ranges(layout.EXTEND, by, extra, items)


def encode_subscribe(
    by: CommandSender,
    *,
    queue: QueueId,
    partition: PartitionNumber,
    subscription: str,
    start: str | int = EARLIEST,
    expires_us: int = 0,
    filter: str = "",  # noqa: A002
    matches: MatchCount = UNCOUNTED,
) -> bytes:
    """Encode a SUBSCRIBE. `start` is "earliest", "latest" or an offset. `filter` is canonical text."""
    origins = {EARLIEST: 0, LATEST: 1}
    if isinstance(start, str) and start not in origins:
        raise InvalidArgument(f"a subscription starts at earliest, latest or an offset: {start!r}")
    origin, offset = (origins[start], 0) if isinstance(start, str) else (2, start)
    body = packed(layout.SUBSCRIBE_STRUCT, queue, partition, origin, offset, expires_us)
    if filter and start != LATEST:
        count = packed(layout.MATCH_COUNT_STRUCT, *matches)
        return encode_named(layout.SUBSCRIBE_STORED, by, body, subscription) + count + filter.encode()
    kind = layout.SUBSCRIBE_FILTERED if filter else layout.SUBSCRIBE
    return encode_named(kind, by, body, subscription) + filter.encode()


def encode_unsubscribe(
    by: CommandSender, *, queue: QueueId, partition: PartitionNumber, subscription: str, has_expired: bool = False
) -> bytes:
    body = packed(layout.WHERE_STRUCT, queue, partition)
    kind = layout.EXPIRE_SUBSCRIPTION if has_expired else layout.UNSUBSCRIBE
    return encode_named(kind, by, body, subscription)


def encode_renew_subscription(queue: QueueId, subscription: str) -> bytes:
    head = packed(layout.RENEW_STRUCT, layout.RENEW_SUBSCRIPTION, FORMAT_VERSION, queue)
    return head + packed_names(subscription)


def encode_purge(
    by: CommandSender,
    *,
    queue: QueueId,
    partition: PartitionNumber,
    subscription: str = DEFAULT_SUBSCRIPTION,
    dead: bool = False,
) -> bytes:
    """Discard the ready and delayed messages or, with `dead`, the dead letters."""
    kind = layout.PURGE_DEAD if dead else layout.PURGE
    body = packed(layout.WHERE_STRUCT, queue, partition)
    return encode_named(kind, by, body, subscription)


def encode_redrive(
    by: CommandSender,
    *,
    queue: QueueId,
    partition: PartitionNumber,
    subscription: str = DEFAULT_SUBSCRIPTION,
    reason: str = "",
    ranges: Iterable[tuple[int, int]] = (),
    limit: int = 0,
    dry_run: bool = False,
) -> bytes:
    """Encode a REDRIVE of up to `limit` (0: all) dead letters with this reason ("": any) in `ranges` (none: all)."""
    body = packed(layout.REDRIVE_STRUCT, queue, partition, dry_run, limit)
    head = encode_named(layout.REDRIVE, by, body, subscription, reason)
    return head + packed_ranges(ranges)
