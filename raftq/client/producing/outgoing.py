"""Defines the batch that a producer fills and sends: its message columns, its waiters and its result.

Producers, transactions and appends all fill batches by one rule: a message that does not fit begins the next.
A column is allocated, and backfilled, only when its first value arrives.
"""

import asyncio
from collections.abc import Mapping, Sequence
from typing import Any, Final, NamedTuple

from raftq.base.batch import KEEPS_AGE, EncodedHeaders, dedup_hash, encode, encode_one, read_identity
from raftq.base.ids import ClusterId, Offset, PartitionNumber, ProducerId, QueueId
from raftq.base.limits import MAX_BATCH_MESSAGES
from raftq.base.outcomes import own_copy
from raftq.base.queue_options import FILTERS_KEY, filter_bits
from raftq.base.wire.requests import Published, decode_published
from raftq.client.options import NOTHING, PLAIN, MessageExtras, SharedOptions
from raftq.client.producing.encoding import BARE, Envelope, MessageColumns
from raftq.client.producing.failures import UntoldFailures
from raftq.errors import ProtocolError, RaftqError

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
