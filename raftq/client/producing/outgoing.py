"""Outgoing messages: their validation and encoding, and the batch that a producer fills with them and sends.

The messages of a call are encoded before the call first suspends. That is also where a send is warned of if its message
will expire before its delay ends.

Nothing that the caller can change is kept, so a reused dict or buffer cannot alter a message that is not yet
sent. A message's size is exact: that of its body, key and encoded headers, as a queue's `max_bytes` counts it.
The body stays apart from its `Envelope`, because only the queue's metadata says whether to encrypt it.

A batch has its message columns, its waiters and its result.

Producers, transactions and appends all fill batches by one rule: a message that does not fit begins the next.
A column is allocated, and backfilled, only when its first value arrives.
"""

import asyncio
import logging
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import lru_cache
from itertools import repeat
from operator import add
from typing import Any, Final, NamedTuple

from raftq.base.batch import (
    KEEPS_AGE,
    EncodedHeaders,
    Headers,
    dedup_hash,
    encode,
    encode_headers,
    encode_one,
    read_identity,
)
from raftq.base.call_errors import own_copy
from raftq.base.env import Clock
from raftq.base.ids import ClusterId, Offset, PartitionNumber, ProducerId, QueueId
from raftq.base.limits import DELAY_US_MAX, MAX_BATCH_MESSAGES, MAX_KEY_BYTES, MAX_MESSAGE_BYTES
from raftq.base.queue_options import FILTERS_KEY, filter_bits
from raftq.base.reserved_names import without_copied_sender
from raftq.base.text.parsing import shown
from raftq.base.wire.requests import Published, decode_published
from raftq.client.encryption import Seal, seal_dead_error
from raftq.client.options import (
    NOTHING,
    PLAIN,
    MessageExtras,
    SharedOptions,
    each,
    each_key,
    read_many_options,
    read_options,
)
from raftq.client.producing.submit_failures import UntoldFailures
from raftq.client.transport.router_cache import QueueInfo
from raftq.errors import InvalidArgument, MessageTooLarge, ProtocolError, RaftqError

_log: Final = logging.getLogger("raftq.client")

BATCH_BYTES: Final = 256 * 1024
"""The size that only a batch of one message exceeds. Every batch has a fixed cost on each node, but
other publishers may have to wait behind a whole window of them.
"""

BATCH_MESSAGES: Final = min(MAX_BATCH_MESSAGES, 16_384)

FILTERED_BATCH_MESSAGES: Final = 1_024
"""Smaller for a queue with subscription filters, because a node matches a whole batch without yielding."""

_MANY_FILTERS_BITS: Final = 640
"""About 120 names set this many bits in the Bloom filter that sums up a queue's subscription filters.

A queue with more gets batches of half the size."""

BATCH_SHARE: Final = 4
"""A batch takes at most a quarter of a partition's limit. It is admitted whole or not at all, so a
larger one would wait until the partition is nearly empty, or forever.
"""


class Envelope:
    """All of a message but its body. An empty key or empty headers mean none. It is never changed."""

    __slots__ = ("extras", "headers", "key", "shared", "size")

    def __init__(
        self, key: bytes = b"", headers: bytes = b"", extras: MessageExtras = PLAIN, shared: SharedOptions = NOTHING
    ) -> None:
        self.key = key
        self.headers = headers
        self.extras = extras
        self.shared = shared
        self.size = len(key) + len(headers)

    def sealed(self, seal: Seal) -> "Envelope":
        """Return the envelope for an encrypted body."""
        headers = seal_dead_error(self.headers, seal)
        return self if headers is self.headers else Envelope(self.key, headers, self.extras, self.shared)


BARE: Final = Envelope()


class MessageColumns(NamedTuple):
    """Messages in columns, with one item per message. An unused column is None."""

    bodies: list[bytes]
    keys: list[bytes] | None = None
    headers: list[bytes] | None = None
    times: list[int] | None = None
    due: list[int] | None = None
    expire: list[int] | None = None
    priorities: list[int] | None = None
    dedup: list[bytes | None] | None = None
    shared: SharedOptions = NOTHING

    def sizes(self) -> Iterable[int]:
        sizes: Iterable[int] = map(len, self.bodies)
        for column in (self.keys, self.headers):
            if column is not None:
                sizes = map(add, sizes, map(len, column))
        return sizes

    def sealed(self, seal: Seal) -> "MessageColumns":
        """Return the messages as an encrypted queue stores them."""
        headers = self.headers and [seal_dead_error(each, seal) for each in self.headers]
        return self._replace(bodies=list(map(seal, self.bodies)), headers=headers)

    def routes(self) -> Sequence[bytes | None] | None:
        """Return what selects each message's partition: its key, or else its dedup id."""
        if self.keys is None or self.dedup is None:
            return self.keys or self.dedup
        return [key or dedup for key, dedup in zip(self.keys, self.dedup, strict=True)]

    def between(self, start: int, stop: int) -> "MessageColumns":
        return self._chosen(lambda column: column[start:stop])

    def at(self, positions: Sequence[int]) -> "MessageColumns":
        return self._chosen(lambda column: [column[position] for position in positions])

    def _chosen(self, choose: Callable[[list[Any]], list[Any]]) -> "MessageColumns":
        fields: Iterator[Any] = (choose(field) if type(field) is list else field for field in self)
        return MessageColumns(*fields)


def as_bytes(body: object) -> bytes:
    """Return the body as bytes. Mutable buffers are copied. Raises: InvalidArgument, MessageTooLarge."""
    if isinstance(body, bytes):
        return body
    if isinstance(body, (bytearray, memoryview)):
        if (size := memoryview(body).nbytes) > MAX_MESSAGE_BYTES:  # Before it is copied.
            raise MessageTooLarge(f"a body has {size} bytes, and no max_message_bytes is above {MAX_MESSAGE_BYTES}")
        return bytes(body)
    raise InvalidArgument(f"a body must be bytes, not {type(body).__name__}; encode it first")


def checked_key(key: object) -> bytes:
    """Return the key, or empty bytes for none. Raises: InvalidArgument."""
    if key is None:
        return b""
    if type(key) is not bytes:
        raise InvalidArgument("a key must be bytes; encode it first")
    if len(key) > MAX_KEY_BYTES:
        raise InvalidArgument(f"a key must be at most {MAX_KEY_BYTES} bytes")
    return key


def envelope_of(key: bytes | None, headers: Headers | None, options: Mapping[str, Any], clock: Clock) -> Envelope:
    """Encode the arguments of one send. Raises: InvalidArgument."""
    extras, shared = read_options(options, clock.wall()) if options else (PLAIN, NOTHING)
    if key or headers:
        return Envelope(checked_key(key), checked_headers(headers), extras, shared)
    return Envelope(b"", b"", extras, shared) if options else BARE


def encode_many(
    bodies: Sequence[bytes], keys: object, headers: object, options: Mapping[str, Any], clock: Clock
) -> MessageColumns:
    """Encode the arguments of `send_many` or `append`. Raises: InvalidArgument."""
    if type(bodies) is not list and (
        not isinstance(bodies, Sequence) or isinstance(bodies, (str, bytes, bytearray, memoryview))
    ):
        raise InvalidArgument(f"bodies must be a list of bytes, not {shown(bodies)}")
    own_bodies = list(bodies)
    if not own_bodies:
        return MessageColumns([])
    if set(map(type, own_bodies)) != {bytes}:
        own_bodies = list(map(as_bytes, own_bodies))
    count = len(own_bodies)
    own_keys = None if keys is None else _key_column(keys, count)
    own_headers = None if headers is None else _header_column(headers, count)
    extras = read_many_options(options, count, clock.wall()) if options else ()
    return MessageColumns(own_bodies, own_keys, own_headers, *extras)


def _key_column(keys: object, count: int) -> list[bytes]:
    if type(keys) is bytes:
        return [checked_key(keys)] * count
    column: Any = each_key(keys, count)
    if set(map(type, column)) == {bytes} and max(map(len, column)) <= MAX_KEY_BYTES:
        return list(column)
    return list(map(checked_key, column))


def _header_column(headers: object, count: int) -> list[bytes]:
    given = each(headers, count, "headers")
    if given is None:
        return [checked_headers(headers)] * count
    column: list[bytes] = []
    previous, encoded = None, b""
    for item in given:
        if item is not previous:
            previous, encoded = item, checked_headers(item)
        column.append(encoded)
    return column


def checked_headers(headers: object) -> bytes:
    """Return the encoded headers, or empty bytes for none. Raises: InvalidArgument."""
    if headers is None:
        return b""
    if type(headers) is not dict and not isinstance(headers, Mapping):
        raise InvalidArgument(f"headers must map names to values, not {shown(headers)}")
    return encode_headers(without_copied_sender(headers))


def warn_if_never_due(queue: QueueInfo, *, due: int, ttl_us: int, now: int) -> None:
    """Log a warning, once for each queue and limit, if a message's delay exceeds its lifetime.

    `due` is a delay up to `DELAY_US_MAX` and a timestamp above it, or 0 for the queue's delay.
    """
    config = queue.config
    delay_us = due - now if due > DELAY_US_MAX else due or config.get("delay_us")
    if not delay_us:
        return
    if 0 < ttl_us < delay_us:
        _warn(queue.name, "its ttl")
    elif 0 < (config.get("message_ttl_us") or 0) < delay_us:
        _warn(queue.name, "the queue's message_ttl")


def warn_if_one_never_due(queue: QueueInfo, envelope: Envelope, clock: Clock) -> None:
    due, ttl_us = envelope.extras.due or envelope.shared.delay_us, envelope.shared.ttl_us
    if due or ttl_us:
        warn_if_never_due(queue, due=due, ttl_us=ttl_us, now=clock.wall())


def warn_if_any_never_due(queue: QueueInfo, messages: MessageColumns, now: int) -> None:
    shared = messages.shared
    if messages.expire is None and messages.due is None:
        warn_if_never_due(queue, due=shared.delay_us, ttl_us=shared.ttl_us, now=now)
        return
    dues = messages.due or repeat(shared.delay_us)
    ttls = messages.expire or repeat(shared.ttl_us)
    for due, ttl_us in zip(dues, ttls, strict=False):
        warn_if_never_due(queue, due=due, ttl_us=ttl_us, now=now)


@lru_cache(256)
def _warn(queue: str, limit: str) -> None:
    _log.warning(
        "a message to %r is delayed for longer than %s, so it can be removed before it is due; "
        "shorten the delay, or raise that limit",
        queue,
        limit,
    )


class BatchLimits(NamedTuple):
    """The limits of a batch's bytes and messages. A batch is sent when it reaches either."""

    size: int = BATCH_BYTES
    messages: int = BATCH_MESSAGES


DEFAULT_LIMITS: Final = BatchLimits()


def full_at(config: Mapping[str, Any], partitions: int, *, may_filter: bool = False) -> BatchLimits:
    """Return the batch limits for a queue with this configuration.

    `may_filter` says that the queue may have gained a filter since.
    """

    def bound(limit: int | None, usual: int) -> int:
        return min(max(limit // partitions // BATCH_SHARE, 1), usual) if limit else usual

    messages = DEFAULT_LIMITS.messages
    if FILTERS_KEY in config:
        # Each priority and each filter adds to the work of a message.
        divisor = config.get("priorities") or 1
        if filter_bits(config).bit_count() > _MANY_FILTERS_BITS:
            divisor *= 2
        messages = min(messages, FILTERED_BATCH_MESSAGES // divisor)
    elif may_filter:
        messages = min(messages, FILTERED_BATCH_MESSAGES)
    return BatchLimits(bound(config.get("max_bytes"), DEFAULT_LIMITS.size), bound(config.get("max_messages"), messages))


class SentBatch(NamedTuple):
    """Identifies a stored batch among all others. Receipts contain it, so pickles name this class and fields."""

    cluster: ClusterId
    queue: QueueId
    partition: PartitionNumber
    base_offset: Offset
    checksum: int
    # One message, split off as a batch of its own, has another checksum. The remaining fields identify it.
    messages: int
    producer: ProducerId
    epoch: int
    sequence: int
    base_time: int
    max_time: int


def sent_batch(cluster: ClusterId, data: bytes, published: Published) -> SentBatch:
    return stored_batch(cluster, data, published.partition, published.base_offset)


def stored_batch(cluster: ClusterId, data: bytes, partition: PartitionNumber, base_offset: Offset) -> SentBatch:
    count, queue, producer, epoch, sequence, base_time, max_time, checksum = read_identity(data)
    # This runs for every batch, so it avoids the Python-level call in the NamedTuple's constructor.
    fields = (
        cluster, queue, partition, base_offset, checksum,
        count, producer, epoch, sequence, base_time, max_time,
    )  # fmt: skip
    return tuple.__new__(SentBatch, fields)


class OutgoingBatch:
    """Messages for one partition whose `SharedOptions` differ at most in their durations."""

    __slots__ = (
        "_differing", "_locations", "_waiters", "_whole", "awaited", "bodies", "count", "data", "dedup",
        "due", "epoch", "error", "expire", "full", "gap", "headers", "is_bounded", "is_done", "is_plain",
        "is_shared", "is_unknown", "keys", "parts", "priorities", "producer", "published", "refusal",
        "refused_keys", "sent", "sent_us", "sequence", "shared", "size", "time", "times", "unanswered",
        "until", "untold",
    )  # fmt: skip

    def __init__(self, *, until: int, shared: SharedOptions = NOTHING, full: BatchLimits = DEFAULT_LIMITS) -> None:
        self.full = full
        self.bodies: list[bytes] = []
        self.keys: list[bytes] | None = None
        self.headers: list[bytes] | None = None
        self.times: list[int] | None = None
        self.due: list[int] | None = None
        self.expire: list[int] | None = None
        self.priorities: list[int] | None = None
        self.dedup: list[bytes | None] | None = None
        self.shared = shared
        self._differing: dict[int, SharedOptions] = {}
        """By position, the options of messages whose delay or time to live is not that of `shared`."""
        self.is_plain = shared == NOTHING
        """Whether it holds nothing but bodies."""
        self.size = 0
        self.count = 0
        """The number of messages; set when the batch is done and drops its bodies."""
        self.time = 0
        """The producer time of messages without their own; set when the batch is closed."""
        self.until = until
        """The deadline, on the monotonic clock."""
        self.is_bounded = False
        """Whether a call's timeout fixes the deadline. Otherwise progress postpones it."""
        self.producer = ProducerId(0)
        self.epoch = 0
        self.sequence = -1
        """The sequence number of the first message; -1 until the batch is first sent."""
        self.gap = 0
        """How many sequence numbers are left out before the first message."""
        self.data = b""
        self.sent_us = 0
        self.unanswered: list[int] = []
        """The send queue's generation (round of resends) for each attempt that has no response yet."""
        self.is_done = False
        self.is_unknown = False
        """Whether an attempt has ended with an unknown outcome."""
        self.published: Published | None = None
        self.sent: SentBatch | None = None
        self.error: RaftqError | None = None
        self.untold: UntoldFailures | None = None
        """After a failure, where its submitted messages are counted."""
        self.is_shared = False
        """Whether each message comes from a call of its own."""
        self.awaited: list[int] = []
        """In a shared batch, the positions of the messages whose calls wait for the result."""
        self.refusal: RaftqError | None = None
        """The error for which it must be split before it is sent again."""
        self.parts: Sequence[tuple[Sequence[int], OutgoingBatch]] = ()
        """After a split: the batches that have its messages, each with their positions in this one."""
        self.refused_keys: dict[bytes, RaftqError] | None = None
        """Shared by the batches of one `send_many`: the keys of its refused batches, with their errors."""
        self._locations: dict[int, tuple[OutgoingBatch, int]] | None = None
        self._whole: OutgoingBatch | None = None
        self._waiters: list[asyncio.Future[None]] = []

    @property
    def may_be_applied(self) -> bool:
        """Whether any attempt has an unknown outcome."""
        return self.is_unknown or bool(self.unanswered)

    @property
    def is_of_calls(self) -> bool:
        """Whether a `Producer` has made it. A `PartitionWriter`'s batch cannot be split or renumbered."""
        return self.is_shared or self.is_bounded

    @property
    def submitted(self) -> int:
        """The number of messages for which no call waits, so that `flush` must report their failure."""
        return (self.count or len(self.bodies)) - len(self.awaited) if self.is_shared else 0

    def unsent(self) -> None:
        """Record that no attempt was applied, or ever will be."""
        self.is_unknown = False
        self.refusal = None
        self.unanswered.clear()
        self.sent_us = 0

    def _accepts(self, other: SharedOptions) -> bool:
        """Whether a message with options other than `shared` may join."""
        shared = self.shared
        return (
            other.acks == shared.acks
            and other.refusable == shared.refusable
            # A queue that refuses delays takes one of 0, which must not fail with the others.
            and bool(other.delay_us) == bool(shared.delay_us)
            # KEEPS_AGE is a marker in place of a ttl, and works only in a batch's header.
            and KEEPS_AGE not in (other.ttl_us, shared.ttl_us)
        )

    def _move_durations_to_columns(self) -> None:
        """Store differing delays and ttls for each message. In the header, a ttl would cap the longer ones."""
        shared = self.shared
        options = [self._differing.get(position, shared) for position in range(len(self.bodies))]
        if any(each.delay_us != shared.delay_us for each in options):
            self.due = [each.delay_us for each in options]
            self.shared = self.shared._replace(delay_us=0)
        if any(each.ttl_us != shared.ttl_us for each in options):
            self.expire = [each.ttl_us for each in options]
            self.shared = self.shared._replace(ttl_us=0)
        self._differing.clear()

    def add(self, body: bytes, envelope: Envelope) -> int | None:
        """Add one message and return its position, or None if it must begin another batch."""
        position = len(self.bodies)
        size = self.size + len(body) + envelope.size
        full = self.full
        if position and (size > full.size or position >= full.messages):
            return None
        if envelope.shared is not self.shared and envelope.shared != self.shared:
            if not self._accepts(envelope.shared):
                return None
            self._differing[position] = envelope.shared
        if envelope is not BARE:
            self.is_plain = False
        if envelope.key or self.keys is not None:
            if self.keys is None:
                self.keys = [b""] * position
            self.keys.append(envelope.key)
        if envelope.headers or self.headers is not None:
            if self.headers is None:
                self.headers = [b""] * position
            self.headers.append(envelope.headers)
        if envelope.extras is not PLAIN or self.times is not None:
            self._add_extras(position, envelope.extras)
        self.bodies.append(body)
        self.size = size
        return position

    def note_awaited(self, position: int) -> None:
        """Record that a call waits for this message. Its timeout then fixes the deadline."""
        self.awaited.append(position)
        self.is_bounded = True

    def _add_extras(self, position: int, extras: MessageExtras) -> None:
        if self.times is None:
            # Allocate all extra columns together: one of them already rules out the fast path.
            self.times = [0] * position
            self.due = [0] * position
            self.priorities = [0] * position
            self.dedup = [None] * position
        assert self.due is not None
        assert self.priorities is not None
        assert self.dedup is not None
        self.times.append(extras.time)
        self.due.append(extras.due)
        self.priorities.append(extras.priority)
        self.dedup.append(extras.dedup)

    def fill(self, messages: MessageColumns, size: int) -> None:
        """Fill an empty batch with these messages. No others are added later."""
        assert not self.bodies
        (
            self.bodies, self.keys, self.headers,
            self.times, self.due, self.expire, self.priorities, self.dedup, self.shared,
        ) = messages  # fmt: skip
        self.is_plain = False
        self.size = size

    def columns(self) -> MessageColumns:
        return MessageColumns(
            self.bodies, self.keys, self.headers,
            self.times, self.due, self.expire, self.priorities, self.dedup, self.shared,
        )  # fmt: skip

    def encrypt(self, seal: Seal) -> None:
        """Encrypt a batch that is not in the log. It keeps its `size`, which the producer has counted."""
        sealed = self.columns().sealed(seal)
        self.bodies = sealed.bodies
        self.headers = sealed.headers

    def split(self, shares: Sequence[Sequence[int]]) -> list["OutgoingBatch"]:
        """Return a new batch for each list of positions. This one is done when all of them are."""
        awaited = set(self.awaited)
        self._locations = {}
        parts = []
        for positions in shares:
            messages = self.columns().at(positions)
            part = OutgoingBatch(until=self.until)
            part.fill(messages, sum(messages.sizes()))
            part.time = self.time
            part.is_shared = self.is_shared
            part.is_bounded = self.is_bounded
            part.refused_keys = self.refused_keys
            part.awaited = [new for new, old in enumerate(positions) if old in awaited]
            part._whole = self
            self._locations.update((old, (part, new)) for new, old in enumerate(positions))
            parts.append(part)
        self.parts = list(zip(shares, parts, strict=True))
        return parts

    def locate(self, position: int) -> tuple["OutgoingBatch", int]:
        """Return the batch that has a message's result, and the message's position in it."""
        if self._locations is None:
            return self, position
        part, within = self._locations[position]
        return part.locate(within)

    def number(self, producer: ProducerId, epoch: int, next_sequence: int) -> None:
        """Make this the producer's next batch."""
        self.producer = producer
        self.epoch = epoch
        self.sequence = next_sequence + self.gap  # A writer may skip numbers on purpose.

    def encode(self, queue: QueueId, partition: PartitionNumber, compression: str = "none") -> bytes:
        """Encode the batch with its current sequence number, and keep the bytes in `data` for
        retries.

        Raises: InvalidArgument, MessageTooLarge, NotInstalled.
        """
        if len(self.bodies) == 1 and compression == "none" and self._has_only_priority():
            self.data = encode_one(
                self.bodies[0],
                queue=queue,
                partition=partition,
                producer=self.producer,
                epoch=self.epoch,
                sequence=self.sequence,
                time=self.time,
                priority=self.priorities[0] if self.priorities else 0,
            )
            return self.data
        if self._differing:
            self._move_durations_to_columns()
        times, dedup = self.times, self.dedup
        self.data = encode(
            self.bodies,
            queue=queue,
            partition=partition,
            producer=self.producer,
            epoch=self.epoch,
            sequence=self.sequence,
            keys=self.keys,
            headers=EncodedHeaders(self.headers) if self.headers else None,
            times=self.time if times is None else [time or self.time for time in times],
            due=self.due,
            expire=self.expire,
            priorities=self.priorities,
            dedup_hashes=dedup and [identifier and dedup_hash(identifier) for identifier in dedup],
            delay_us=self.shared.delay_us,
            ttl_us=self.shared.ttl_us,
            compression=compression,
        )
        return self.data

    def _has_only_priority(self) -> bool:
        """Whether the batch's one message has nothing but a body and perhaps a priority, as a plain job does."""
        if self.is_plain:
            return True
        if self.keys or self.headers or self.expire or self.shared.delay_us or self.shared.ttl_us:
            return False
        for column in (self.times, self.due, self.dedup):
            if column and column[0]:
                return False
        return not self._differing

    def decode_response(self, body: memoryview) -> Published:
        """Decode the response to this batch. Raises: ProtocolError."""
        published = decode_published(body)
        if published.count != len(self.bodies):
            raise ProtocolError("the response to a batch has the wrong message count")
        return published

    def resolve(self, published: Published, cluster: ClusterId) -> None:
        self.published = published
        self.sent = sent_batch(cluster, self.data, published)
        self._end()

    def fail(self, error: RaftqError) -> None:
        self.error = error
        self._end()

    def _end(self) -> None:
        assert not self.is_done
        self.is_done = True
        self.count = len(self.bodies)
        self.bodies = []
        self.keys = self.headers = self.dedup = None
        self.times = self.due = self.expire = self.priorities = None
        self.data = b""
        waiters, self._waiters = self._waiters, []
        for waiter in waiters:
            if not waiter.done():
                waiter.set_result(None)
        whole, self._whole = self._whole, None
        if whole is not None and all(part.is_done for _, part in reversed(whole.parts)):
            whole._end()  # noqa: SLF001

    def wait(self, loop: asyncio.AbstractEventLoop) -> asyncio.Future[None]:
        """Return a future that completes when the batch succeeds or fails.

        Each waiter gets its own future, so that cancelling one does not cancel the others.
        """
        waiter: asyncio.Future[None] = loop.create_future()
        if self.is_done:
            waiter.set_result(None)
        else:
            self._waiters.append(waiter)
        return waiter

    def result(self) -> Published:
        """Return the response to a finished batch.

        Raises: the batch's error, as a new instance each time so that tracebacks stay separate.
        """
        assert self.is_done, "not done yet: await it"
        if self.published is None:
            assert self.error is not None
            raise own_copy(self.error)
        return self.published
