"""`AsyncClient`, the asyncio client of one cluster. Its methods hand the work to the subpackages.

Connections open on first use; entering the block only checks that a node responds. Every call ends
within `timeout` seconds, plus any `wait`.
"""

from collections.abc import Iterable, Mapping, Sequence
from functools import cached_property, partial
from pathlib import Path
from ssl import SSLContext
from typing import Final, Generic, Literal, Self, Unpack

from raftq.base.batch import Headers, decode_headers, encode_headers
from raftq.base.call_errors import combined_error
from raftq.base.filters import Filter, copy_filter, encode_filter
from raftq.base.ids import DEFAULT_SUBSCRIPTION, QueueId
from raftq.base.placement.partitioner import partition_for
from raftq.base.reserved_names import DEAD_QUEUE_HEADER, DEAD_REASON_HEADER
from raftq.base.text.parsing import Duration, Size, parse_duration
from raftq.base.wire.handshake import check_client_name
from raftq.base.wire.names import check_subscription
from raftq.client import tracing
from raftq.client.administration.queue_admin import Administration
from raftq.client.administration.subscription_changes import changed_filter
from raftq.client.administration.user_admin import UserAdministration
from raftq.client.api import Messages
from raftq.client.consuming.consumer import Consumer
from raftq.client.consuming.delivery_leases import Leasing
from raftq.client.consuming.prefetch import DEFAULT_PREFETCH_BYTES
from raftq.client.consuming.receive import Receiver, Receivers, check_receive
from raftq.client.consuming.settle import DirectSettler, Settling
from raftq.client.consuming.subscription_cache import ExpectedFilter
from raftq.client.encryption import Keys
from raftq.client.environment import Outside, default_outside
from raftq.client.hybrid_clock import HybridClock
from raftq.client.ledger import LedgerWriter
from raftq.client.lifetime import ClientResources, ManagedClient
from raftq.client.message import AnyMessage, BaseMessage, Message, Settler, WrapSettler
from raftq.client.options import ManyOptions, MessageExtras, MessageOptions, Start, visibility_us
from raftq.client.producing.direct_sends import DirectProducer
from raftq.client.producing.outgoing import Envelope, MessageColumns, as_bytes, checked_key, encode_many, envelope_of
from raftq.client.producing.producer import DEFAULT_WINDOW, Producer
from raftq.client.producing.receipts import Receipt, Receipts
from raftq.client.reading.by_key import KeyHistory, KeyPages, KeyRead
from raftq.client.reading.partition_reader import UnpackSettings
from raftq.client.reading.reader import Reader
from raftq.client.transactions.append import AppendArguments, PreparedAppend
from raftq.client.transactions.commit import ClientParts
from raftq.client.transactions.shared_commits import Appender, Committer
from raftq.client.transactions.transaction import Transaction
from raftq.client.transport.client_tls import Trust, network_for
from raftq.client.transport.credentials import Credentials
from raftq.client.transport.group_session import Sessions
from raftq.client.transport.router_cache import CacheSweeper, QueueInfo
from raftq.client.transport.routing import Router
from raftq.client.transport.url import parse_url
from raftq.errors import AccessDenied, InvalidArgument, QueueNotFound, RaftqError

DEFAULT_TIMEOUT: Final = 30.0

_NAME: Final = "raftq-python"


class BaseClient(Administration, DirectSettler, Leasing, UserAdministration, ManagedClient, Generic[AnyMessage]):
    """Implements `AsyncClient` and the core of the blocking `Client`.

    Received messages have the class `kind`. A `Settler` sends their acks and nacks, and `wrap_settler` lets the
    blocking client route those through its thread.
    """

    def __init__(
        self,
        url: str | None,
        kind: type[AnyMessage],
        wrap_settler: WrapSettler = lambda settler: settler,
        *,
        name: str | None = None,
        timeout: Duration = DEFAULT_TIMEOUT,
        outside: Outside | None = None,
        dead_letter_queue: str | None = None,
        encryption_keys: Keys | None = None,
        tls_ca: Trust | None = None,
        ssl_context: SSLContext | None = None,
        user: str | None = None,
        password: str | None = None,
        token: str | None = None,
        credentials: Credentials | None = None,
        token_file: str | Path | None = None,
        act_as: str | None = None,
        ledger: str | Path | None = None,
    ) -> None:
        timeout = parse_duration(timeout, "timeout")
        if not 0 < timeout <= 86_400:
            raise InvalidArgument(f"timeout must be above 0 seconds and at most a day, not {timeout!r:.100}")
        self.timeout = timeout
        self._outside = outside or default_outside()
        self._kind = kind
        self._wrap_settler = wrap_settler
        self._dead_letter_queue = dead_letter_queue
        if tls_ca is not None and ssl_context is not None:
            raise InvalidArgument("give either tls_ca or ssl_context, not both")
        servers = parse_url(url).with_login(
            user, password, token, act_as, credentials=credentials, token_file=token_file
        )
        network = network_for(self._outside.network, servers, ssl_context or tls_ca)
        # A router has the connections, the cached metadata and the encryption keys.
        self._new_router = partial(
            Router,
            self._outside,
            servers,
            _NAME,
            encryption_keys,
            network=network,
            ledger=None if ledger is None else LedgerWriter(ledger),
            client_name=None if name is None else check_client_name(name),
        )
        # Issues the messages' increasing timestamps.
        self._times = HybridClock(self._outside.clock)
        super().__init__(self._new_router(), timeout)
        self._create_resources()

    @property
    def name(self) -> str:
        """The name by which `consumers` and `why` show this client."""
        return self._router.client_name

    def _create_resources(self) -> None:
        # One for each Raft group; they make receives and acks safe to retry.
        self._sessions = Sessions(self._router)
        self._settling = Settling(self._sessions, self._outside, self.timeout, self._router.hurry)
        self._parts = ClientParts(self._router, self._sessions, self._settling, self._times)
        self._appender = Appender(self._parts)
        self._committer = Committer(self._parts)
        # Lets concurrent `read_key` calls share requests.
        self._key_pages = KeyPages(self._outside.clock)
        self._manage(ClientResources(self._router, self._sessions))
        self._producers: dict[str, Producer] = {}
        """By queue, for `send` and `send_many`."""
        self._router.on_new_queue = CacheSweeper(self._drop_if_gone, self._router.in_background).add

    async def _drop_if_gone(self, key: tuple[str, QueueId]) -> bool:
        """Free what is kept for a queue that was deleted, or that the user may no longer see."""
        name, queue = key
        try:
            if await self._router.exists(name, queue, self.timeout):
                return False
            return await self._free_deleted(name, queue)
        except AccessDenied:
            # A failed batch could still be stored, after those of a new producer.
            if not any(each.may_store_more for each in self._producers_of(name, queue)):
                self._free_queue(name, queue)
            return True  # Each further check would add a denial to the audit trail.

    async def _free_deleted(self, name: str, queue: QueueId) -> bool:
        if is_idle := all(each.is_idle for each in self._producers_of(name, queue)):
            self._free_queue(name, queue)
        return is_idle

    def _producers_of(self, name: str, queue: QueueId) -> Sequence[Producer]:
        producer = self._producers.get(name)
        return [producer] if producer and producer.queue_id == queue else []

    def _free_queue(self, name: str, queue: QueueId) -> None:
        self._router.free_queue(name, queue)
        if name in self._producers and self._producers[name].queue_id == queue:
            self._producers.pop(name).discard()
        if "_receivers" in vars(self):
            self._receivers.forget(name)

    def _reopen(self) -> None:
        vars(self).pop("_receivers", None)
        cluster, self._router = self._router.cluster, self._new_router()
        self._router.cluster = cluster
        self._create_resources()

    @cached_property
    def _receivers(self) -> Receivers[AnyMessage]:
        # Lazy, because it is a reference cycle: a dropped client that only sent is freed at once.
        return Receivers[AnyMessage](self._router, self._receiver, self)

    async def connect(self) -> Self:
        """Connect to a node and return the client. Entering the block does this.

        Raises:
            ConnectionFailed: No node is reachable.
            TlsError: The TLS handshake failed.
            AuthenticationFailed: The credentials are missing or wrong.
            UnsupportedVersion: The client and the node share no protocol version.
        """
        deadline = self._router.deadline(self.timeout)
        while True:
            try:
                await self._router.to_any(deadline.left())
            except RaftqError as error:
                await deadline.after(error)
            else:
                return self

    # --- Publishing --------------------------------------------------------------------------

    async def send(
        self,
        queue: str,
        body: bytes,
        *,
        key: bytes | None = None,
        headers: Headers | None = None,
        **options: Unpack[MessageOptions],
    ) -> Receipt:
        """Publish one message and wait until it is acknowledged. Concurrent sends share batches.

        Args:
            queue: The name of the queue.
            body: The message body.
            key: Messages with the same key go to the same partition. An empty key means none.
            headers: Names and values delivered with the message.
            **options: See `MessageOptions`.

        Raises:
            QueueNotFound: The queue does not exist.
            MessageTooLarge: The body exceeds the queue's `max_message_bytes`.
            QueueFull: The queue stayed full for the client's timeout.
            StorageFull: The cluster is out of disk space.
            InvalidArgument: An argument is invalid.
        """
        if tracing.is_enabled and tracing.is_outermost():
            work = partial(self.send, queue, body, key=key, **options)
            return await tracing.SendSpan(queue, self._router.server, headers).send(work)
        body = as_bytes(body)
        envelope = envelope_of(key, headers, options, self._outside.clock)
        producer = self._producers.get(queue) or await self._producer_or_fallback(queue)
        earlier: RaftqError | None = None
        while True:
            if producer.queue != queue:
                marked = _fallback_headers(queue, envelope.headers)
                envelope = Envelope(envelope.key, marked, MessageExtras(time=envelope.extras.time))
            try:
                return await producer.send_encoded(body, envelope)
            except RaftqError as error:
                if earlier is None and not isinstance(error, QueueNotFound):
                    raise
                producer = await self._next_producer(producer, error, earlier, count=1)
                earlier = error

    async def send_many(
        self,
        queue: str,
        bodies: Sequence[bytes],
        *,
        keys: Sequence[bytes | None] | bytes | None = None,
        headers: Sequence[Headers | None] | Headers | None = None,
        **options: Unpack[ManyOptions],
    ) -> Receipts:
        """Publish messages in batches, and return one receipt for each, in order.

        Args:
            queue: The name of the queue.
            bodies: The message bodies.
            keys: One key for all messages, or a list with one per message.
            headers: One mapping for all messages, or a list with one per message.
            **options: See `ManyOptions`.

        Raises:
            RaftqError: The first error of any batch, as for `send`. Its `failed` lists the
                positions of all unacknowledged messages. Its `outcome` is unknown if that of any of them is.
        """
        if tracing.is_enabled and tracing.is_outermost():
            work = partial(self.send_many, queue, bodies, keys=keys, **options)
            return await tracing.batch_span(queue, self._router.server, headers, bodies).send(work)
        messages = encode_many(bodies, keys, headers, options, self._outside.clock)
        count = len(messages.bodies)
        producer = self._producers.get(queue) or await self._producer_or_fallback(queue)
        earlier: RaftqError | None = None
        while True:
            if producer.queue != queue:
                marked = [_fallback_headers(queue, each) for each in messages.headers or [b""] * count]
                messages = MessageColumns(messages.bodies, messages.keys, marked, messages.times)
            try:
                return await producer.send_columns(messages)
            except RaftqError as error:
                if earlier is None and not isinstance(error, QueueNotFound):
                    raise
                producer = await self._next_producer(producer, error, earlier, count=count)
                earlier = error

    async def append(
        self,
        log: str,
        bodies: Sequence[bytes],
        *,
        keys: Sequence[bytes | None] | bytes | None = None,
        headers: Sequence[Headers | None] | Headers | None = None,
        partition: int | None = None,
        expected_offset: int | None = None,
        expected_versions: Mapping[bytes, int | None] | None = None,
        expected_queue_id: int | None = None,
    ) -> Receipts:
        """Store all messages at consecutive offsets of one partition, or none. Returns their receipts.

        Args:
            log: The name of the queue.
            bodies: The message bodies.
            keys: One key for all messages, or a list with one per message.
            headers: One mapping for all messages, or a list with one per message.
            partition: By default that of the keys, or 0 if there are none.
            expected_offset: The offset that must be the partition's next. With several, give `partition` or a key.
            expected_versions: The versions that keys must have, from `read_key`, a receipt or a
                `Conflict`. None stands for a key that was never written. The queue needs `index_keys`.
            expected_queue_id: The `id` that the queue must have, such as a receipt's `queue_id`.

        Raises:
            InvalidArgument: An argument is invalid, or the keys are in several partitions.
            QueueNotFound: The queue does not exist, or does not have the expected id.
            Conflict: A condition failed. The error has the current values.
            MessageTooLarge: A body is too large for the queue, or all of them for a transaction.
        """
        if tracing.is_enabled and tracing.is_outermost():
            work = partial(
                self.append, log, bodies, keys=keys, partition=partition,
                expected_offset=expected_offset, expected_versions=expected_versions,
                expected_queue_id=expected_queue_id,
            )  # fmt: skip
            return await tracing.batch_span(log, self._router.server, headers, bodies).send(work)
        messages = encode_many(bodies, keys, headers, {}, self._outside.clock)
        arguments = AppendArguments(log, messages, partition, expected_offset, expected_versions, expected_queue_id)
        append = await arguments.prepare(self._router, self.timeout)
        try:
            return await self._commit_append(append)
        except RaftqError as error:
            is_outdated = isinstance(error, QueueNotFound) or error.reason == "not_encrypted"
            if not is_outdated or error.outcome != "not_applied":
                raise
        await self._router.current_queue(log, self.timeout)  # It may have been created again, or be encrypted now.
        return await self._commit_append(await arguments.prepare(self._router, self.timeout))

    async def _commit_append(self, append: PreparedAppend) -> Receipts:
        receipts = await self._appender.append(append, self.timeout)
        if append.queue.indexes_keys:
            receipts.set_versions(append.keys)
        return receipts

    def _fallback_queue(self, queue: str, missing: QueueNotFound) -> str:
        """Return the queue that takes the messages for a missing `queue`.

        Raises: QueueNotFound if there is none, or if it would store encrypted messages as plain text.
        """
        other, keyring = self._dead_letter_queue, self._router.keyring
        if missing.outcome != "not_applied":
            raise missing  # The deleted queue may have stored the message and dead-lettered it.
        if missing.reason == "moved":
            raise missing  # The queue exists, in another cluster.
        if other is None or other == queue or (keyring.has(queue) and not keyring.has(other)):
            raise missing
        return other

    def producer(
        self, queue: str, *, name: str | None = None, linger: Duration | None = None, window: int = DEFAULT_WINDOW
    ) -> Producer:
        """Create a producer: `async with client.producer("orders") as producer`.

        Args:
            queue: The name of the queue.
            name: Continue the sequence of the last producer with this name, and fence that one.
            linger: Seconds that a batch waits for more messages. None sends immediately if nothing
                is in flight.
            window: The most batches in flight per partition, 1 to 32.

        Raises:
            InvalidArgument: An argument is invalid.
        """
        producer = Producer(
            self._router, self._times, queue, name=name, linger=linger, window=window, seconds=self.timeout
        )
        producer.keep_open = self._finalizer
        producer.open_producers = self._resources.producers
        return producer

    async def _producer(self, queue: str) -> Producer:
        """Open the producer that all sends to a queue share."""
        if queue in self._producers:
            return self._producers[queue]
        info = await self._router.queue(queue, self.timeout, refresh=True)
        if queue not in self._producers:  # Of concurrent first sends, only one builds it.
            producer = Producer(self._router, self._times, queue, seconds=self.timeout)
            producer.open_producers = self._resources.producers
            producer.start(info)
            self._producers[queue] = producer
        return self._producers[queue]

    def _lend_producer(self, queue: str) -> DirectProducer | None:
        """Let the blocking client's calling thread borrow the shared producer and its connection, if it is safe.

        That saves a switch of threads, but nothing watches a borrowed connection. So the client must be doing
        nothing but send: sessions, and requests on other connections, must learn at once that a node has gone.
        """
        self._router.recall_borrowed()
        producer = self._producers.get(queue)
        if producer is None or self._sessions.by_group or not self._router.is_idle:
            return None
        return producer.lend()

    async def _producer_or_fallback(self, queue: str) -> Producer:
        try:
            return await self._producer(queue)
        except QueueNotFound as error:
            return await self._producer(self._fallback_queue(queue, error))

    async def _next_producer(
        self, old: Producer, error: RaftqError, earlier: RaftqError | None, *, count: int
    ) -> Producer:
        """Return the producer with which to repeat a failed send of `count` messages, or raise its error.

        `earlier` is the error of the call's previous attempt.
        """
        if earlier is not None:
            error.outcome = combined_error([earlier, error]).outcome
        were_some_stored = 0 < len(error.failed) < count
        if were_some_stored or not isinstance(error, QueueNotFound):
            raise error
        try:
            return await self._replace_producer(old, error)
        except RaftqError as lookup_error:
            lookup_error.outcome = error.outcome
            raise

    async def _replace_producer(self, old: Producer, missing: QueueNotFound) -> Producer:
        """Return the shared producer to use after that of a deleted queue. Raises: QueueNotFound if there is none."""
        queue = old.queue
        if self._producers.get(queue) is old:
            del self._producers[queue]
            self._router.forget(queue)
            self._receivers.forget(queue)
            old.discard()
        try:
            if not old.sends_to(await self._router.current_queue(queue, self.timeout)):
                return await self._producer(queue)
        except QueueNotFound as error:
            missing = error
        return await self._producer(self._fallback_queue(queue, missing))

    # --- Receiving ---------------------------------------------------------------------------

    async def receive(
        self,
        queue: str,
        *,
        max_messages: int = 1,
        wait: Duration = 0.0,
        subscription: str = DEFAULT_SUBSCRIPTION,
        visibility_timeout: Duration | None = None,
    ) -> list[AnyMessage]:
        """Return ready messages, or an empty list if none arrives within `wait`.

        Args:
            queue: The name of the queue.
            max_messages: The most messages to return.
            wait: Seconds to wait for the first message.
            subscription: The subscription to consume, which must exist.
            visibility_timeout: Seconds until unsettled messages are redelivered. None uses the
                subscription's setting.

        Raises:
            InvalidArgument: An argument is invalid, or the subscription does not exist.
            QueueNotFound: The queue does not exist.
        """
        if tracing.is_enabled and tracing.is_outermost():
            work = partial(
                self.receive,
                queue,
                max_messages=max_messages,
                wait=wait,
                subscription=subscription,
                visibility_timeout=visibility_timeout,
            )
            return await tracing.receive(work, queue, subscription, self._router.server)
        wait = check_receive(max_messages, wait)
        timeout_us = visibility_us(visibility_timeout)
        return await self._receivers.receive(
            queue, subscription, max_messages=max_messages, wait=wait, seconds=self.timeout, visibility_us=timeout_us
        )

    async def _receiver(
        self, queue: str, subscription: str, settler: Settler, *, refresh: bool = False
    ) -> tuple[Receiver[AnyMessage], QueueInfo]:
        check_subscription(subscription)
        info = await self._router.queue(queue, self.timeout, refresh=refresh)
        settler = self._wrap_settler(settler)
        receiver = Receiver(self._router, self._sessions, self._times, info, subscription, settler, self._kind)
        await self._before_receiving(queue, info.id)
        return receiver, info

    async def _before_receiving(self, queue: str, queue_id: QueueId, /) -> None:
        """A hook for subclasses, called once a queue is found and before a new receiver asks it for messages."""

    def consumer(
        self,
        queue: str,
        *,
        subscription: str = DEFAULT_SUBSCRIPTION,
        filter: Filter | None = None,  # noqa: A002
        prefetch: int | None = None,
        prefetch_bytes: Size = DEFAULT_PREFETCH_BYTES,
        visibility_timeout: Duration | None = None,
        max_handling_time: Duration | None = None,
        auto_ack: bool = False,
        reconnect: bool = False,
    ) -> Consumer[AnyMessage]:
        """Iterate over messages: `async with client.consumer("orders") as consumer`.

        Args:
            queue: The name of the queue.
            subscription: The subscription to consume, which must exist unless `filter` is given. If it is
                missing or ends, the iteration raises `InvalidArgument`.
            filter: The filter to create it with, as in `subscribe`. Opening the consumer raises
                `InvalidArgument` if the subscription exists and has never had this filter.
            prefetch: The most unacknowledged messages, 0 to 10,000. None fetches about a quarter
                second of work ahead, up to 1,000 messages. On a queue that is fair or has delivery
                limits, next to nothing is fetched ahead, whatever this allows.
            prefetch_bytes: Stop fetching ahead when about this many bytes are unacknowledged.
            visibility_timeout: Seconds until the messages of an unresponsive consumer are
                redelivered. None follows the subscription's setting.
            max_handling_time: Seconds after which a message still being handled is nacked. None
                uses the queue's setting.
            auto_ack: Acknowledge each message before yielding it (at most once).
            reconnect: Wait through an outage of any length instead of raising after the client's
                timeout. Warnings go to the logger `raftq.consumer`.

        Raises:
            InvalidArgument: An option is out of range.
        """
        wanted = None if filter is None else copy_filter(filter)

        async def open_receiver(settler: Settler) -> tuple[Receiver[AnyMessage], QueueInfo]:
            # The receiver comes first. It keeps the queue's id, so it cannot reach a later queue of
            # this name, which would lack the filter.
            receiver, info = await self._receiver(queue, subscription, settler, refresh=True)
            if wanted is not None:
                await self.subscribe(queue, subscription, filter=wanted)
                ask = partial(changed_filter, self._router, queue, subscription)
                receiver.expected_filter = ExpectedFilter(encode_filter(wanted), ask)
            return receiver, info

        return Consumer(
            self._outside,
            self._settling,
            open_receiver,
            open_consumers=self._resources.consumers,
            queue=queue,
            prefetch=prefetch,
            prefetch_bytes=prefetch_bytes,
            visibility_timeout=visibility_timeout,
            max_handling_time=max_handling_time,
            auto_ack=auto_ack,
            reconnect=reconnect,
            seconds=self.timeout,
        )

    def reader(
        self,
        queue: str,
        *,
        partition: int | Literal["all"] | None = None,
        start: Start | None = None,
        cursor: str | None = None,
        follow: bool = True,
        skip_duplicates: bool = True,
        reconnect: bool = False,
    ) -> Reader[AnyMessage]:
        """Read messages without consuming: `async for message in client.reader("orders")`.

        Args:
            queue: The name of the queue.
            partition: The number of the only partition to read. By default, and with "all", it reads
                every partition, including those added later.
            start: "earliest" (the first message that is still stored), "latest", an offset (int), or a
                time (an aware `datetime`, or seconds since 1970 as a float). An offset needs `partition`
                if the queue has several. "latest" is the end when the reader is opened: by this call of a
                blocking client, otherwise by `Reader.open`, `async with` or the first read.
                By default, a log is read from "earliest". Another queue is read from its first message
                ever, so iteration raises `OffsetOutOfRange` if settled messages are gone.
            cursor: Resume from the last `commit` under this name; `start` applies if there is none.
            follow: Wait for new messages at the end. With False, each loop over the reader stops
                at the end that it saw when it began, or reads on for keys that are overwritten meanwhile.
            skip_duplicates: Leave out what deduplication has dropped. With False, it has `duplicate` set.
            reconnect: Wait through an outage of any length instead of raising after the client's
                timeout. Warnings go to the logger `raftq.consumer`.

        Raises:
            InvalidArgument: An argument is invalid.
        """
        return Reader(
            self._router,
            queue,
            UnpackSettings(self._kind, self._wrap_settler(self), self._times, skip_duplicates),
            partition=partition,
            start=start,
            cursor=cursor,
            follow=follow,
            reconnect=reconnect,
            seconds=self.timeout,
        )

    async def read_key(
        self, log: str, key: bytes, after: int | None = None, limit: int | None = None, reverse: bool = False
    ) -> KeyHistory[AnyMessage]:
        """Return a key's retained messages and its version, without a scan and without consuming.

        The result has every message that was acknowledged before the call, except dropped
        duplicates. Only a queue with `retain="log"` retains settled messages. Concurrent calls share requests.

        Args:
            log: The name of a queue with `index_keys=True`.
            key: A key, as for `send`.
            after: Start after this offset, in the order of reading: with `reverse`, below it.
                For the next page, pass the offset of the last message.
            limit: The most messages to return. With 0, only the version is read.
            reverse: Return the newest message first.

        Raises:
            InvalidArgument: An argument is invalid, or the queue does not index its keys.
            OffsetOutOfRange: `after` is in history that a restore, a promotion or a recovery has lost.
            QueueNotFound: The queue does not exist.
        """
        unpacking = UnpackSettings(self._kind, self._wrap_settler(self), self._times, True)
        read = KeyRead(key, after, limit, reverse, unpacking, self._key_pages)
        return await read.run(self._router, log, self.timeout)

    async def partition_of(self, queue: str, key: bytes) -> int:
        """Return the partition for messages with this key. Adding partitions moves some keys.

        Args:
            queue: The name of the queue.
            key: A key, as for `send`.

        Raises:
            InvalidArgument: The key is empty, too long or not bytes.
            QueueNotFound: The queue does not exist.
        """
        if not checked_key(key):
            raise InvalidArgument("a message without a key may go to any partition; give a key")
        info = await self._router.recent_queue(queue, self.timeout)
        return partition_for(key, len(info.groups))

    def transaction(self) -> Transaction[AnyMessage]:
        """Commit acks and sends atomically: `async with client.transaction() as tx`.

        Leaving the block commits. An exception aborts, and requeues the messages received in it.
        Concurrent transactions share commits, and succeed or fail separately.
        """
        return Transaction(self._parts, self._committer, self._receiver, self.timeout)

    async def ack(self, messages: Messages) -> None:
        """Acknowledge messages, so that they are not delivered again.

        Args:
            messages: One received message, or several.

        Raises:
            StaleReceipt: Some deliveries had ended. `failed` lists them; the others succeeded.
        """
        if tracing.is_enabled and tracing.is_outermost():
            await tracing.settle(self.ack, "ack", messages, self._router.server)
            return
        await self._settling.ack(_many(messages))

    async def nack(
        self, messages: Messages, *, delay: Duration = 0.0, reason: str = "", count: bool = True, reject: bool = False
    ) -> None:
        """Report a failure, so that the messages are delivered again.

        Args:
            messages: One received message, or several.
            delay: Seconds before the next delivery; 0 uses the queue's `backoff`.
            reason: Text stored in each message's history and shown with its dead letter.
            count: Whether this counts against the queue's `delivery_limit`.
            reject: Dead-letter the messages at once. Cannot be combined with `delay`.

        Raises:
            StaleReceipt: Some deliveries had ended. `failed` lists them; the others succeeded.
        """
        if tracing.is_enabled and tracing.is_outermost():
            work = partial(self.nack, delay=delay, reason=reason, count=count, reject=reject)
            await tracing.settle(work, "nack", messages, self._router.server)
            return
        await self._settling.nack(_many(messages), delay=delay, reason=reason, count=count, reject=reject)

    async def extend(self, messages: Messages, seconds: Duration) -> None:
        """Extend the visibility timeout of messages. This never shortens it.

        Args:
            messages: One received message, or several.
            seconds: Keep them in flight for at least this long from now; at most a day.

        Raises:
            StaleReceipt: Some deliveries had ended. `failed` lists them; the others succeeded.
        """
        await self._settling.extend(_many(messages), seconds)


class AsyncClient(BaseClient[Message]):
    """An asyncio client: `async with raftq.AsyncClient("raftq://host:7400") as client`.

    Calls retry for `timeout` where that is safe, and then raise `ConnectionFailed`, `NoQuorum` or
    `Timeout`. On a secured cluster they can also raise `AuthenticationFailed`, `AccessDenied` and
    `Throttled`. An open cluster ignores credentials.

    Args:
        url: `raftq://HOST:PORT[,HOST:PORT...]`, or `raftqs://` for TLS; by default RAFTQ_URL.
        name: How operators see this client, in up to 128 printable characters; by default its program, host and pid.
        timeout: Seconds that a call may take, in addition to any `wait`.
        outside: Replaces the clock, network and randomness, for the simulator.
        dead_letter_queue: Where `send` and `send_many` put messages for a queue that does not
            exist, with that queue's name in the header `raftq-dead-queue`.
        encryption_keys: By queue name, a key of 32 random bytes or a list of keys, newest first.
        tls_ca: The path of the CA file; by default RAFTQ_TLS_CA, or else the system's authorities.
        ssl_context: Replaces the default TLS settings, which verify host names.
        user: The user to log in as; by default from the URL (`raftqs://user:password@host`) or
            RAFTQ_USER.
        password: That user's password; by default from the URL or RAFTQ_PASSWORD.
        token: A token in place of `user` and `password`; by default RAFTQ_TOKEN.
        credentials: A function, plain or async, that returns a token or `(user, password)`. It is
            called at each login, a plain one on another thread. A path stands for `token_file`.
        token_file: A file that holds a token and is read at each login; by default
            RAFTQ_TOKEN_FILE.
        act_as: For an administrator, take on the permissions and quotas of this user.
        ledger: A file to which every acknowledged publish is appended, for `raftq audit --ledger`.

    Raises:
        InvalidArgument: An argument is invalid.
    """

    def __init__(
        self,
        url: str | None = None,
        *,
        name: str | None = None,
        timeout: Duration = DEFAULT_TIMEOUT,
        outside: Outside | None = None,
        dead_letter_queue: str | None = None,
        encryption_keys: Keys | None = None,
        tls_ca: Trust | None = None,
        ssl_context: SSLContext | None = None,
        user: str | None = None,
        password: str | None = None,
        token: str | None = None,
        credentials: Credentials | None = None,
        token_file: str | Path | None = None,
        act_as: str | None = None,
        ledger: str | Path | None = None,
    ) -> None:
        super().__init__(
            url,
            Message,
            name=name,
            timeout=timeout,
            outside=outside,
            dead_letter_queue=dead_letter_queue,
            encryption_keys=encryption_keys,
            tls_ca=tls_ca,
            ssl_context=ssl_context,
            user=user,
            password=password,
            token=token,
            credentials=credentials,
            token_file=token_file,
            act_as=act_as,
            ledger=ledger,
        )


def _fallback_headers(queue: str, encoded: bytes) -> bytes:
    """Add the headers that tell the fallback queue's consumers which queue was missing."""
    origin = {DEAD_QUEUE_HEADER: queue, DEAD_REASON_HEADER: "queue_missing"}
    return encode_headers({**decode_headers(encoded), **origin})


def _many(messages: Messages) -> Iterable[BaseMessage]:
    return (messages,) if isinstance(messages, BaseMessage) else messages
