"""The producer: collects messages into batches, passes them to a send queue per partition, and returns receipts.

A batch is open while messages are added. Sealing it closes it and puts it into the send queue.

Rules:

1. A partition's batch is sent when it is full or its linger ends. Without a linger, it is sent in
   the next loop iteration if nothing is in flight, and otherwise when a response arrives. So a
   single message never waits, and concurrent messages share batches.
2. The key selects the partition, or else the dedup id. Other batches go round-robin over the partitions that
   are open for them, which an autoscaling queue changes. They skip *dead* Raft groups, which cannot elect a
   leader. A batch moves away from such a group only if it is certainly not stored there.
3. A message that any node would refuse is refused before it joins a batch. Options that depend on
   the queue (`SharedOptions`) are batched only with messages that have the same ones. Their delays and
   times to live may differ.
4. A named producer opens every partition, continues its sequence numbers, and fences older
   producers of that name. An unnamed one has a random id for each partition.
"""

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import partial
from types import TracebackType
from typing import Any, Final, NamedTuple, Self, Unpack

from raftq.base.batch import Headers
from raftq.base.env.process import thread_id
from raftq.base.ids import GroupId, PartitionNumber, QueueId
from raftq.base.limits import PRODUCER_WINDOW
from raftq.base.placement.partitioner import partition_for
from raftq.base.text.parsing import Duration, parse_duration, text_bytes
from raftq.client import tracing
from raftq.client.encryption import MARKED_OVERHEAD_BYTES, Seal
from raftq.client.environment import SECOND_US
from raftq.client.hybrid_clock import HybridClock
from raftq.client.options import ManyOptions, MessageOptions, SharedOptions
from raftq.client.producing.batch_splitting import PartitionChoice, collect, divide
from raftq.client.producing.direct_sends import DirectProducer
from raftq.client.producing.outgoing import (
    BARE,
    DEFAULT_LIMITS,
    BatchLimits,
    Envelope,
    MessageColumns,
    OutgoingBatch,
    as_bytes,
    encode_many,
    envelope_of,
    full_at,
    warn_if_any_never_due,
    warn_if_one_never_due,
)
from raftq.client.producing.producer_identity import ProducerIdentity, take_name
from raftq.client.producing.receipts import PendingReceipt, Receipt, Receipts, receipt_in
from raftq.client.producing.send_queue import SendQueue
from raftq.client.producing.submit_failures import OpenProducers, SubmitFailures, is_success
from raftq.client.transport.router_cache import QueueInfo
from raftq.client.transport.routing import Router
from raftq.errors import AccessDenied, InvalidArgument, MessageTooLarge, ProducerFenced, QueueNotFound, RaftqError

DEFAULT_WINDOW: Final = 16
WINDOW_MAX: Final = PRODUCER_WINDOW // 2
"""The server must remember one window from before an epoch change and one from after it."""

LINGER_SECONDS: Final = 0.002
"""Without `linger`, the longest that a batch waits behind batches in flight."""

LINGER_SECONDS_MAX: Final = 60.0
BUFFER_BYTES: Final = 32 * 1024 * 1024
"""`submit` waits while this many bytes are buffered."""

REFRESH_US: Final = 2 * SECOND_US
"""How often a sending producer refreshes the open partitions: any queue may start to autoscale."""


BatchPosition = tuple[OutgoingBatch, int]


class LimitLookups:
    """The calls of one producer that wait for a lookup, in the order in which they began.

    A message above the cached limit waits for the current one. A later message of its key must not overtake it.
    """

    def __init__(self) -> None:
        self.waiting = 0
        """The number of calls in `wait_turn`. While there is one, every later call must join them."""
        self._turn = asyncio.Lock()
        self._calls = 0
        self._answered_calls = 0
        """The calls up to this number began before the last lookup, and so need none of their own."""

    async def wait_turn(self, look_up: Callable[[], Awaitable[None]] | None) -> None:
        """Wait for the earlier calls, and with `look_up` for a current limit. Raises: as `look_up` does."""
        self._calls += 1
        number = self._calls
        self.waiting += 1
        try:
            async with self._turn:
                if look_up is not None and number > self._answered_calls:
                    begun_calls = self._calls
                    await look_up()
                    self._answered_calls = begun_calls
        finally:
            self.waiting -= 1


class _WaitingMessage(NamedTuple):
    """A message that waits for space in the buffer."""

    body: bytes
    envelope: Envelope
    is_awaited: bool
    began_us: int
    added: asyncio.Future[BatchPosition]


def check_batching(linger: Duration | None, window: int) -> float | None:
    """Validate a producer's arguments. Returns `linger` in seconds."""
    if not 1 <= window <= WINDOW_MAX:
        raise InvalidArgument(f"window must be 1 to {WINDOW_MAX} batches, not {window}")
    linger = None if linger is None else parse_duration(linger, "linger")
    if linger is not None and not 0 <= linger <= LINGER_SECONDS_MAX:
        raise InvalidArgument(f"linger must be 0 to {LINGER_SECONDS_MAX:g} seconds, not {linger}")
    return linger


class Producer:
    """Publishes to one queue. Create it with `AsyncClient.producer` and use it as a context manager.

    Leaving the block flushes, also by `sys.exit(0)`. After an exception, buffered messages are still sent in the
    background, and the client's `close` raises their failures.
    """

    def __init__(
        self,
        router: Router,
        times: HybridClock,
        queue: str,
        *,
        name: str | None = None,
        linger: Duration | None = None,
        window: int = DEFAULT_WINDOW,
        seconds: float,
    ) -> None:
        linger = check_batching(linger, window)
        if name is not None:
            text_bytes(name, "name")
        self.queue = queue
        self.name = name
        self._router = router
        self._clock = router.outside.clock
        self._times = times  # Issues the messages' increasing timestamps.
        self._linger = linger and min(linger, seconds / 2)
        """A batch's timeout runs while it lingers."""
        self._window = window
        self._seconds = seconds
        self._seconds_us = int(seconds * SECOND_US)
        self._send_queues: list[SendQueue] = []
        self.queue_id = QueueId(0)
        self._max_message_bytes = 0
        self._lookups = LimitLookups()
        self._seal_body: Seal | None = None
        """Encrypts a body; None unless the queue is encrypted."""
        self._has_wrong_keys = False
        """Whether an SQS client has switched encryption on or off, so that the client's keys no longer fit."""
        self._full = DEFAULT_LIMITS
        """The size and the number of messages at which a batch is full."""
        self._sticky = 0
        """The round-robin position in `_keyless`. It advances with each batch."""
        self._keyless = [PartitionNumber(0)]
        """The partitions that take messages without a key."""
        self._info: QueueInfo
        self._dead: frozenset[GroupId] | None = None
        """The dead groups from which, together with `_info`, `_keyless` was computed."""
        self._refresh_at = 0
        self._stale_until = 0
        """Until then `_info` may be much older than `REFRESH_US`, while a refresh is under way."""
        self._buffered = 0
        self._waiting: deque[_WaitingMessage] = deque()
        self._stored_at = 0
        """When a batch was last stored while messages waited for space. Their timeouts start again then."""
        self._failures = SubmitFailures(queue)
        self._has_unknown = False
        self._is_closed = True
        self._is_left = False
        """Whether the program has left its block, and so will not flush again."""
        self._opening = asyncio.Lock()
        self.open_producers = OpenProducers[Any]()
        """Internal: where it registers, so that its client closes it."""
        self._ended: RaftqError | None = None
        self.keep_open: object = None
        """Keeps the client's connections open while the program holds only this producer."""
        self.keyless_partition: PartitionNumber | None = None
        """Internal: if it is set before `start`, the only partition for messages without a key."""
        self._thread = 0
        self._loop: asyncio.AbstractEventLoop
        """Set on opening."""

    # --- Opening and closing -----------------------------------------------------------------

    async def open(self) -> Self:
        """Look up the queue and fence earlier producers of this name. Entering the block does this.

        Raises:
            QueueNotFound: The queue does not exist.
        """
        is_concurrent = self._opening.locked()
        async with self._opening:
            if is_concurrent and not self._is_closed:
                return self
            info = await self._router.queue(self.queue, self._seconds, refresh=True)
            if not self._is_closed and self.name is None and self.sends_to(info):
                return self
            self._is_closed = True
            await self.drain()  # Nothing would wait for the batches of replaced send queues.
            self._unregister_if_done()  # The opening may fail.
            if self.name is None:
                self.start(info)
                return self
            try:
                identities = await take_name(self._router, info, self.name, self._seconds)
            except ProducerFenced as error:
                self.ended(error)  # As if it had opened just before the winner.
            else:
                self.start(identities[-1].queue, identities)
            return self

    def sends_to(self, info: QueueInfo) -> bool:
        """Internal: whether this is the open producer's queue, as it is now."""
        return info.continues(self._info)

    def start(self, info: QueueInfo, named: Sequence[ProducerIdentity] = ()) -> None:
        """Internal: open for a queue that was looked up. A named producer has an identity in each partition."""
        self._loop, self._thread = asyncio.get_running_loop(), thread_id()
        self._seal_body = self._router.sealer(info)
        self._has_wrong_keys = False
        self.open_producers.add(self)
        self.queue_id = info.id
        self._sticky = self._router.outside.entropy.below(len(info.groups))
        self._info, self._dead = info, None
        self._refresh_at = self._clock.monotonic() + REFRESH_US
        self._send_queues = [
            self._send_queue(info, PartitionNumber(number), identity) for number, identity in enumerate(named)
        ]
        self._follow_metadata()
        self._is_closed = self._is_left = False
        self._ended = None

    def _send_queue(self, info: QueueInfo, partition: PartitionNumber, identity: ProducerIdentity) -> SendQueue:
        return SendQueue(
            self._router,
            self,
            identity,
            queue=info.id,
            partition=partition,
            compression=info.compression,
            window=self._window,
            seconds=self._seconds,
        )

    async def __aenter__(self) -> Self:
        return await self.open()

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        try:
            # A forked child that exits leaves the messages to its parent.
            if kind is None or (is_success(error) and not self._router.is_closed):
                await self.flush()
            else:
                self._seal_all()
        finally:
            self._is_closed = self._is_left = True
            self._unregister_if_done()

    def _unregister_if_done(self) -> None:
        """Unregister once it is closed, and the program knows the result of every message."""
        if self.is_done:
            if self._is_left:
                self._failures.log()
            if not self._failures.unreported:
                self.open_producers.discard(self)

    def log_failures(self) -> None:
        """Internal: warn of the submitted messages that are not known to be stored."""
        self._failures.log(sum(batch.submitted for batch in self._unfinished()))

    def _unfinished(self) -> list[OutgoingBatch]:
        return [batch for send_queue in self._send_queues for batch in send_queue.batches()]

    @property
    def is_done(self) -> bool:
        """Internal: whether it is closed, and has nothing in flight."""
        return self._is_closed and not self._buffered and self.is_idle

    @property
    def is_idle(self) -> bool:
        """Internal: whether every send has its result."""
        return not any(send_queue.batches() for send_queue in self._send_queues)

    @property
    def may_store_more(self) -> bool:
        """Internal: whether a send is pending, or has failed with an unknown outcome."""
        return self._has_unknown or not self.is_idle

    def discard(self) -> None:
        """Internal: end the producer of a deleted queue. Batches in flight get their own outcomes."""
        self.ended(QueueNotFound(f"queue {self.queue!r} was deleted"))
        if not self.is_idle:
            return
        while self._send_queues:  # This frees it without a garbage collection.
            self._send_queues.pop().close()
        self._unregister_if_done()

    def stop(self, error: RaftqError) -> None:
        """Internal: fail all pending sends with `error`."""
        self._is_closed = True
        for send_queue in self._send_queues:
            send_queue.close()
            send_queue.fail_all(error)
        self._unregister_if_done()

    def lend(self) -> DirectProducer | None:
        """Internal: let other threads send the next messages themselves (`direct_sends.py`). Return None if they
        cannot.
        """
        self._follow_metadata()
        info = self._info
        # Each partition could need another connection. Ciphers and compressors belong to one thread.
        is_simple = len(info.groups) == 1 and self._seal_body is None and info.compression == "none"
        if self._is_closed or self._has_wrong_keys or not is_simple or self._router.ledger is not None:
            return None
        send_queue = self._send_queues[0].lend(self._count_adopted)
        if send_queue is None:
            return None
        return DirectProducer(self._router, self._times, info, send_queue, self._batch)

    # --- Sending -----------------------------------------------------------------------------

    async def send(
        self,
        body: bytes,
        *,
        key: bytes | None = None,
        headers: Headers | None = None,
        **options: Unpack[MessageOptions],
    ) -> Receipt:
        """Publish one message and wait until it is acknowledged. Concurrent sends share batches.

        Args:
            body: The message body.
            key: Messages with the same key go to the same partition. An empty key means none.
            headers: Names and values delivered with the message.
            **options: See `MessageOptions`.

        Raises:
            ProducerFenced: A newer producer has opened under this name.
            MessageTooLarge: The body exceeds the queue's `max_message_bytes`.
            QueueFull: The queue stayed full for the client's timeout.
            StorageFull: The cluster is out of disk space.
            InvalidArgument: An argument is invalid.
        """
        if tracing.is_enabled and tracing.is_outermost():
            work = partial(self.send, body, key=key, **options)
            return await tracing.SendSpan(self.queue, self._router.server, headers).send(work)
        return await self.send_encoded(body, envelope_of(key, headers, options, self._clock))

    async def send_encoded(self, body: bytes, envelope: Envelope) -> Receipt:
        """Internal: `send`, for arguments that are encoded."""
        added = self._offer(body, envelope, is_awaited=True)
        batch, position = added if isinstance(added, tuple) else await added
        await batch.wait(self._loop)
        return receipt_in(batch, position)

    async def submit(
        self,
        body: bytes,
        *,
        key: bytes | None = None,
        headers: Headers | None = None,
        **options: Unpack[MessageOptions],
    ) -> PendingReceipt:
        """Publish one message, waiting only for buffer space.

        A later failure is raised by `flush` and by the returned receipt. The client's timeout starts
        again whenever the upload advances.

        Args:
            body: The message body.
            key: Messages with the same key go to the same partition. An empty key means none.
            headers: Names and values delivered with the message.
            **options: See `MessageOptions`.

        Raises:
            MessageTooLarge: The body exceeds the queue's `max_message_bytes`.
            InvalidArgument: An argument is invalid.
        """
        if tracing.is_enabled and tracing.is_outermost():
            span = tracing.SendSpan(self.queue, self._router.server, headers)
            pending = await span.begin(partial(self.submit, body, key=key, **options))
            pending.when_done(partial(span.end_with, pending.peek))
            return pending
        envelope = envelope_of(key, headers, options, self._clock) if key or headers or options else BARE
        added = self._offer(body, envelope, is_awaited=False)
        batch, position = added if isinstance(added, tuple) else await added
        return PendingReceipt(batch, position)

    async def send_many(
        self,
        bodies: Sequence[bytes],
        *,
        keys: Sequence[bytes | None] | bytes | None = None,
        headers: Sequence[Headers | None] | Headers | None = None,
        **options: Unpack[ManyOptions],
    ) -> Receipts:
        """Publish messages in batches, and return one receipt for each, in order.

        Args:
            bodies: The message bodies.
            keys: One key for all messages, or a list with one per message.
            headers: One mapping for all messages, or a list with one per message.
            **options: See `ManyOptions`.

        Raises:
            RaftqError: The first error of any batch, as for `send`. Its `failed` lists the
                positions of all unacknowledged messages. Its `outcome` is unknown if that of any of them is.
        """
        if tracing.is_enabled and tracing.is_outermost():
            work = partial(self.send_many, bodies, keys=keys, **options)
            return await tracing.batch_span(self.queue, self._router.server, headers, bodies).send(work)
        return await self.send_columns(encode_many(bodies, keys, headers, options, self._clock))

    async def send_columns(self, messages: MessageColumns) -> Receipts:
        """Internal: `send_many`, for arguments that are encoded."""
        put = None
        if not self._lookups.waiting and not self._has_wrong_keys:
            with suppress(MessageTooLarge):
                put = self._put_all(messages)
        if put is None:
            needs_lookup = self.seems_refused(messages.bodies)
            await self._lookups.wait_turn(self.confirm_limit if needs_lookup else None)
            put = self._put_all(messages)
        return await collect(*put)

    async def flush(self) -> None:
        """Send all buffered messages and wait for their results.

        Raises:
            ExceptionGroup: The errors of messages submitted since the last flush.
        """
        await self.drain()
        try:
            self._failures.raise_all()
        finally:
            self.open_producers.review(self._failures)
            self._unregister_if_done()

    async def drain(self) -> None:
        """Internal: as `flush`, but keep the failures."""
        self._router.check_loop()
        self._seal_all()
        for send_queue in self._send_queues:
            send_queue.resume()
        # Listed first, because a batch may move to another send queue meanwhile.
        for batch in self._unfinished():
            await batch.wait(self._loop)

    # --- Batching ----------------------------------------------------------------------------

    def _offer(self, body: bytes, envelope: Envelope, is_awaited: bool) -> BatchPosition | Awaitable[BatchPosition]:
        """Add a message now if possible, and otherwise return what does so later."""
        if self._is_closed or thread_id() != self._thread:
            self._check_open()
        if self._has_wrong_keys:
            return self._add_if_keys_fit(as_bytes(body), envelope, is_awaited)
        if self._seal_body is not None:
            body = self._seal_body(as_bytes(body))
            envelope = envelope.sealed(self._seal_body)
        elif type(body) is not bytes:
            body = as_bytes(body)
        size = len(body)
        if size > self._max_message_bytes or self._buffered >= BUFFER_BYTES or self._lookups.waiting:
            return self._add_later(body, envelope, is_awaited)
        if envelope is BARE:
            # Fast path: one more body in a batch that holds only bodies, and does not become full.
            batch = self._send_queues[self._keyless[self._sticky % len(self._keyless)]].open
            if batch is not None and batch.is_plain and batch.is_bounded is is_awaited:
                position = len(batch.bodies)
                if batch.size + size < batch.full.size and position + 1 < batch.full.messages:
                    batch.bodies.append(body)
                    batch.size += size
                    self._buffered += size
                    if is_awaited:
                        batch.awaited.append(position)
                    return batch, position
        return self._add(body, envelope, is_awaited)

    async def _add_later(self, body: bytes, envelope: Envelope, is_awaited: bool) -> BatchPosition:
        seems_too_large = len(body) > self._max_message_bytes
        if seems_too_large or self._lookups.waiting:
            await self._lookups.wait_turn(self.confirm_limit if seems_too_large else None)
            self._check_size(len(body))
        return await self._add_when_space(body, envelope, is_awaited)

    async def _add_if_keys_fit(self, body: bytes, envelope: Envelope, is_awaited: bool) -> BatchPosition:
        """Look the queue up before a refusal, because its encryption may have been switched back."""
        await self._lookups.wait_turn(self.confirm_limit)
        if seal := self._router.sealer(self._info):
            body = seal(body)
            envelope = envelope.sealed(seal)
        self._check_size(len(body))
        return await self._add_when_space(body, envelope, is_awaited)

    async def _add_when_space(self, body: bytes, envelope: Envelope, is_awaited: bool) -> BatchPosition:
        if not self._waiting and self._buffered >= BUFFER_BYTES:
            self._seal_all()
        added: asyncio.Future[BatchPosition] = self._loop.create_future()
        began_us = self._clock.monotonic()
        self._waiting.append(_WaitingMessage(body, envelope, is_awaited, began_us, added))
        self._add_waiting()
        return await added

    def _add_waiting(self, failure: RaftqError | None = None) -> None:
        """Add the waiting messages for which there is space, in order. Only their callers wake up.

        `failure` is the error of the batch that has freed the space.
        """
        while self._waiting and self._buffered < BUFFER_BYTES:
            message = self._waiting.popleft()
            if message.added.cancelled():
                continue
            try:
                message.added.set_result(self._add_waited(message, failure))
            except RaftqError as error:
                message.added.set_exception(error)
            if self._waiting and self._buffered >= BUFFER_BYTES:
                # The others would wait for the linger of batches that cannot grow.
                self._loop.call_soon(self._seal_all)

    def _add_waited(self, message: _WaitingMessage, failure: RaftqError | None) -> BatchPosition:
        """Add a message that has waited. A `send` gets only what is left of its timeout. Raises: RaftqError."""
        self._check_open()
        if not message.is_awaited:
            return self._add(message.body, message.envelope, is_awaited=False)
        until = max(message.began_us, self._stored_at) + self._seconds_us
        # Its deadline would become that of the later messages in its batch.
        is_late = until - self._clock.monotonic() < self._seconds_us // 2
        if is_late and failure is not None and failure.retriable:
            raise type(failure)(
                str(failure), outcome="not_applied", retry_after=failure.retry_after, reason=failure.reason
            )
        batch, position = self._add(message.body, message.envelope, is_awaited=True)
        batch.until = min(batch.until, until)
        return batch, position

    def _add(self, body: bytes, envelope: Envelope, is_awaited: bool) -> BatchPosition:
        """Add a message to its partition's open batch."""
        extras, shared = envelope.extras, envelope.shared
        if extras.due or shared.delay_us or shared.ttl_us:
            warn_if_one_never_due(self._info, envelope, self._clock)
        route = envelope.key or extras.dedup  # Duplicates must reach the same partition.
        while True:
            if route:
                self._follow_metadata()
                send_queue = self._send_queues[partition_for(route, len(self._send_queues))]
            else:
                send_queue = self._send_queues[self._keyless[self._sticky % len(self._keyless)]]
            batch = send_queue.open or self._open_batch(send_queue, envelope)
            position = batch.add(body, envelope)
            if position is not None:
                break
            self._seal(send_queue)
        self._buffered += len(body) + envelope.size
        if is_awaited:
            batch.note_awaited(position)
        full = batch.full
        if batch.size >= full.size or position + 1 >= full.messages:
            self._seal(send_queue)
        return batch, position

    def _open_batch(self, send_queue: SendQueue, first: Envelope) -> OutgoingBatch:
        batch = self._batch(first.shared, self._limits(has_headers=bool(first.headers)))
        batch.is_shared = True
        send_queue.open = batch
        self._schedule(send_queue)
        return batch

    def _put_all(self, messages: MessageColumns) -> tuple[list[OutgoingBatch], list[list[int]] | None]:
        """Send messages as whole batches, with no per-message work unless they have keys or extras."""
        self._check_open()
        if not messages.bodies:
            return [], None
        self._follow_metadata()
        seal = self._router.sealer(self._info) if self._has_wrong_keys else self._seal_body
        if seal is not None:
            messages = messages.sealed(seal)
        full = self._limits(has_headers=messages.headers is not None)
        self._check_size(max(map(len, messages.bodies)))
        warn_if_any_never_due(self._info, messages, self._clock.wall())
        batches: list[OutgoingBatch] = []
        positions: list[list[int]] = []
        refused_keys: dict[bytes, RaftqError] = {}
        partitions = PartitionChoice(len(self._send_queues), self._keyless, self._sticky)
        for plan in divide(messages, partitions, full):
            if plan.positions is not None:
                positions.append(plan.positions)
            else:
                self._sticky += 1
            batch = self._batch(messages.shared, full)
            batch.is_bounded = True
            batch.refused_keys = refused_keys
            batch.fill(plan.messages, plan.size)
            batch.time = self._times.now()
            self._buffered += batch.size
            send_queue = self._send_queues[plan.partition]
            self._seal(send_queue)
            send_queue.put(batch)
            batches.append(batch)
        return batches, positions or None

    def _batch(self, shared: SharedOptions, full: BatchLimits = DEFAULT_LIMITS) -> OutgoingBatch:
        """Return an empty batch. It must change nothing, because a direct send calls it on another thread."""
        until = self._clock.monotonic() + self._seconds_us
        return OutgoingBatch(until=until, shared=shared, full=full)

    def _limits(self, *, has_headers: bool) -> BatchLimits:
        """Follow the queue's metadata, and return the limits of the next batches."""
        self._router.check_loop()
        now = self._clock.monotonic()
        self._follow_metadata()
        if now >= self._refresh_at:
            self._refresh_metadata(now)
        if has_headers and now < self._stale_until:
            # A queue that has gained a filter meanwhile could refuse a batch of the usual size.
            return full_at(self._info.config, len(self._info.groups), may_filter=True)
        return self._full

    def _follow_metadata(self) -> None:
        """Apply changed options, use partitions that were added or opened, and skip those of dead groups.

        A named producer keeps its partitions: by opening another, it could fence its own successor.
        """
        known, dead = self._router.known(self.queue), self._router.dead_groups
        if known is None or not self.sends_to(known):
            known = self._info
        if known is self._info and dead is self._dead:
            return
        if known.wants_marked != self._info.wants_marked:
            self._follow_encryption(known)
        self._info, self._dead = known, dead
        while self.name is None and len(self._send_queues) < len(known.groups):
            partition = PartitionNumber(len(self._send_queues))
            identity = ProducerIdentity(self._router, known, partition, None)
            self._send_queues.append(self._send_queue(known, partition, identity))
        for send_queue in self._send_queues:
            send_queue.compression = known.compression
        self._max_message_bytes = known.max_message_bytes
        self._full = full_at(known.config, len(known.groups))
        only = self.keyless_partition
        self._keyless = known.keyless_partitions(dead, len(self._send_queues)) if only is None else [only]

    def _follow_encryption(self, info: QueueInfo) -> None:
        """Apply a switch of encryption. Otherwise an open producer would go on sending plain text."""
        try:
            self._seal_body = self._router.sealer(info)
        except AccessDenied:
            self._has_wrong_keys = True
        else:
            self._has_wrong_keys = False

    def _refresh_metadata(self, now: int) -> None:
        """Start a refresh. `_follow_metadata` applies its result."""
        was_idle = now >= self._refresh_at + REFRESH_US
        if was_idle:
            self._stale_until = now + REFRESH_US
        self._refresh_at = now + REFRESH_US
        self._router.refresh_soon(self.queue)

    # --- Sealing batches ---------------------------------------------------------------------

    def _schedule(self, send_queue: SendQueue) -> None:
        """Start the linger timer of the batch that was just opened."""
        usual = 0.0 if send_queue.is_idle else LINGER_SECONDS
        linger = usual if self._linger is None else self._linger
        if linger:
            send_queue.timer = self._loop.call_later(linger, self._seal, send_queue)
        else:
            send_queue.timer = self._loop.call_soon(self._seal, send_queue)

    def _seal(self, send_queue: SendQueue) -> None:
        """Send the open batch, if there is one."""
        batch, send_queue.open = send_queue.open, None
        if send_queue.timer is not None:
            send_queue.timer.cancel()
            send_queue.timer = None
        if batch is not None:
            self._sticky += 1
            batch.time = self._times.now()
            send_queue.put(batch)

    def _seal_all(self) -> None:
        for send_queue in self._send_queues:
            self._seal(send_queue)

    def other_send_queue(self, batch: OutgoingBatch) -> SendQueue | None:
        """Internal: return another send queue for a batch whose partition's group is dead, if it may move."""
        if any(batch.keys or ()) or any(batch.dedup or ()):
            return None
        self._follow_metadata()
        self._sticky += 1
        other = self._send_queues[self._keyless[self._sticky % len(self._keyless)]]
        if other.is_dead:
            return None
        batch.time = self._times.now()
        return other

    def ended(self, error: RaftqError) -> None:
        """Internal: the producer was fenced or its queue deleted, so later sends fail at once."""
        self._is_closed = True
        self._ended = error

    def _count_adopted(self, batch: OutgoingBatch) -> None:
        self._buffered += batch.size

    def batch_done(self, send_queue: SendQueue, batch: OutgoingBatch) -> None:
        """Internal: the send queue has the result of a batch."""
        self._buffered -= batch.size
        if batch.error is not None:
            self._has_unknown |= batch.error.outcome == "unknown"
            if batch.submitted:
                batch.untold = self._failures.add(batch.error, batch.submitted)
                self.open_producers.review(self._failures)
        if isinstance(batch.error, MessageTooLarge):  # It may have gained a filter.
            self._refresh_at = self._clock.monotonic()
            self._stale_until = self._refresh_at + REFRESH_US
        elif isinstance(batch.error, AccessDenied):  # Its encryption may have been switched on.
            self._follow_metadata()
        if self._waiting:
            if batch.error is None:
                self._stored_at = self._clock.monotonic()
            self._add_waiting(batch.error)
        if send_queue.open is not None and self._linger is None and not send_queue.is_backlogged:
            self._seal(send_queue)
        if self._is_closed:
            self._unregister_if_done()

    # --- Checks ------------------------------------------------------------------------------

    def _check_open(self) -> None:
        self._router.check_loop()
        if self._ended is not None:
            raise type(self._ended)(str(self._ended), outcome="not_applied", reason=self._ended.reason) from self._ended
        if not self._send_queues:
            raise InvalidArgument("the producer is not open; use `async with` or `with`")
        if self._is_closed:
            raise InvalidArgument(f"the producer for {self.queue!r} is closed; open another one")

    def seems_refused(self, bodies: Sequence[bytes]) -> bool:
        """Internal: whether the cached options refuse the client's keys, or a body's size once it is encrypted."""
        self._follow_metadata()
        if self._has_wrong_keys:
            return True
        added_bytes = 0 if self._seal_body is None else MARKED_OVERHEAD_BYTES
        return max(map(len, bodies), default=0) + added_bytes > self._max_message_bytes

    async def confirm_limit(self) -> None:
        """Internal: look `max_message_bytes` up. A refusal here reaches no node, which would reveal a higher one."""
        recent = await self._router.recent_queue(self.queue, self._seconds)
        self._check_open()
        self._follow_metadata()
        # If the queue was created again, the node's refusal must tell the caller so.
        self._max_message_bytes = recent.max_message_bytes

    def _check_size(self, length: int) -> None:
        if length > self._max_message_bytes:
            raise too_large_error(self.queue, length, self._max_message_bytes)


def too_large_error(queue: str, length: int, limit: int) -> MessageTooLarge:
    return MessageTooLarge(
        f"a message of {length} bytes is too large: {queue!r} allows {limit} "
        "(max_message_bytes); store it elsewhere and send a reference"
    )
