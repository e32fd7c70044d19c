"""AsyncClient: the public face of the library.

Rules:

1. Everything is opened when it is first needed; entering the block only checks that a node answers.
2. Every call ends within `timeout` seconds, besides what it was asked to wait for.
3. The same names, in `blocking`, without await.
"""

import weakref
from collections.abc import Iterable, Mapping, Sequence
from functools import cached_property, partial
from pathlib import Path
from ssl import SSLContext
from types import TracebackType
from typing import Any, Final, Generic, Self, Unpack

from raftq.batch import Headers
from raftq.client.admin import Administration
from raftq.client.answers import DEFAULT_SUBSCRIPTION
from raftq.client.consumer import Consumer
from raftq.client.credentials import Credentials
from raftq.client.encryption import Keys
from raftq.client.hybrid_clock import HybridClock
from raftq.client.leases import Leasing
from raftq.client.ledger import LedgerWriter
from raftq.client.lifetime import Finalizer, Resources
from raftq.client.message import AnyMessage, BaseMessage, Message, Settler
from raftq.client.options import ManyOptions, MessageOptions, Start, visibility_us
from raftq.client.ports import Outside, real_outside
from raftq.client.prefetch import DEFAULT_PREFETCH_BYTES
from raftq.client.producer import DEFAULT_WINDOW, Producer
from raftq.client.queue_info import QueueInfo
from raftq.client.reader import Reader
from raftq.client.receipts import Receipt, Receipts
from raftq.client.receive import Receiver, Receivers, check_receive
from raftq.client.retry import Patience
from raftq.client.routing import Router
from raftq.client.session import Sessions
from raftq.client.settle import AtOnce, Settling, is_failure
from raftq.client.tls import Trust, network_for
from raftq.client.transaction import Transaction
from raftq.client.url import parse_url
from raftq.client.users import UserAdministration
from raftq.env.process import after_fork, never_finalize
from raftq.errors import InvalidArgument, QueueNotFound, RaftqError
from raftq.parsing import Duration, Size, parse_duration
from raftq.wire.control import check_subscription

DEFAULT_TIMEOUT: Final = 30.0

_NAME: Final = "raftq-python"

_clients: "weakref.WeakSet[BaseClient[Any]]" = weakref.WeakSet()


def _reset_clients() -> None:
    for client in list(_clients):
        client._reset_after_fork()  # noqa: SLF001


after_fork(_reset_clients)


class BaseClient(Administration, AtOnce, Leasing, UserAdministration, Generic[AnyMessage]):
    """The client, for either kind of message."""

    def __init__(
        self,
        url: str | None,
        kind: type[AnyMessage],
        *,
        timeout: Duration,
        outside: Outside | None,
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
            raise InvalidArgument(
                f"timeout must be above 0 seconds and at most a day, not {timeout!r:.100}"
            )
        self.timeout = timeout
        self._outside = outside or real_outside()
        self._kind = kind
        self._is_closed = False
        self._dead_letter_queue = dead_letter_queue
        if tls_ca is not None and ssl_context is not None:
            raise InvalidArgument("give either tls_ca or ssl_context, not both")
        servers = parse_url(url).with_login(
            user, password, token, act_as, credentials=credentials, token_file=token_file
        )
        network = network_for(self._outside.network, servers, ssl_context or tls_ca)
        self._new_router = partial(
            Router,
            self._outside,
            servers,
            _NAME,
            encryption_keys,
            network=network,
            ledger=None if ledger is None else LedgerWriter(ledger),
        )
        self._times = HybridClock(self._outside.clock)
        super().__init__(self._new_router(), timeout)
        self._create_resources()
        _clients.add(self)

    def _create_resources(self) -> None:
        self._sessions = Sessions(self._router)
        self._settling = Settling(self._sessions, self._outside, self.timeout)
        self._resources = Resources(self._router, self._sessions)
        self._producers = self._resources.shared_producers
        self._finalizer = Finalizer(self._resources)
        self._close_when_dropped()

    def _close_when_dropped(self) -> None:
        # The loop refers to the router, so a strong reference would keep the finalizer for ever.
        finalizer = weakref.proxy(self._finalizer)
        self._router.on_first_use = partial(Finalizer.start, finalizer)

    def _reset_after_fork(self) -> None:
        """Start again with new connections, sessions and producer ids, in the same cluster."""
        inherited = self._router
        if inherited.is_used and not self._is_closed:
            never_finalize(dict(vars(self)))
            self._resources.release_after_fork()
            vars(self).pop("_receivers", None)
            self._router = self._new_router()
            self._router.cluster = inherited.cluster
            self._create_resources()

    @cached_property
    def _receivers(self) -> Receivers[AnyMessage]:
        # Lazy, because it is a reference cycle: a dropped client that only sent is released at once.
        return Receivers[AnyMessage](self._router, self._receiver, self)

    # --- Life --------------------------------------------------------------------------------

    async def connect(self) -> Self:
        """Connect to a node and return the client. Entering the block does this.

        Raises:
            ConnectionFailed: No node is reachable.
            TlsError: The TLS handshake failed.
            AuthenticationFailed: The credentials are missing or wrong.
            UnsupportedVersion: The client and the node share no protocol version.
        """
        patience = Patience(self._outside, self.timeout)
        while True:
            try:
                await self._router.to_any(patience.attempt())
            except RaftqError as error:
                await patience.after(error)
            else:
                return self

    async def close(self, *, flush: bool = True, goodbye: bool = True) -> None:
        """Flush pending sends, requeue unacknowledged messages and disconnect.

        Args:
            flush: False does not wait for pending sends, which may then be lost.
            goodbye: False disconnects as if the program had crashed, which counts a failed delivery
                for the oldest message of each received batch.
        """
        await self._resources.close(flush=flush, goodbye=goodbye)
        self._is_closed = True
        await self._finalizer.stop()

    async def __aenter__(self) -> Self:
        return await self.connect()

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        # Who is interrupted or cancelled does not wait for what may take long.
        flush = error is None or isinstance(error, Exception)
        await self.close(flush=flush, goodbye=not is_failure(error))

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
        try:
            producer = self._producers.get(queue) or await self._producer(queue)
            try:
                return await producer.send(body, key=key, headers=headers, **options)
            except QueueNotFound as error:
                producer = await self._producer_anew(queue, producer, error)
            return await producer.send(body, key=key, headers=headers, **options)
        except QueueNotFound as error:
            other = self._queue_instead(queue, error)
        headers = _stray(queue, headers)
        kept: MessageOptions = {"timestamp": options.get("timestamp")}
        return await self.send(other, body, key=key, headers=headers, **kept)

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
                positions of all unacknowledged messages.
        """
        try:
            producer = self._producers.get(queue) or await self._producer(queue)
            try:
                return await producer.send_many(bodies, keys=keys, headers=headers, **options)
            except QueueNotFound as error:
                if _were_some_sent(error, bodies):
                    raise
                producer = await self._producer_anew(queue, producer, error)
            return await producer.send_many(bodies, keys=keys, headers=headers, **options)
        except QueueNotFound as error:
            if _were_some_sent(error, bodies):
                raise
            other = self._queue_instead(queue, error)
        if headers is None or isinstance(headers, Mapping):
            headers = _stray(queue, headers)
        else:
            headers = [_stray(queue, each) for each in headers]
        kept: ManyOptions = {"timestamp": options.get("timestamp")}
        return await self.send_many(other, bodies, keys=keys, headers=headers, **kept)

    def _queue_instead(self, queue: str, missing: QueueNotFound) -> str:
        """Where messages go whose queue is missing.

        Raises: QueueNotFound where they have no other place, or none where they would be sealed as well.
        """
        other, keyring = self._dead_letter_queue, self._router.keyring
        if missing.outcome != "not_applied":
            raise missing  # It may be in the queue that is gone, or in the one that takes what that held.
        if other is None or other == queue or (keyring.has(queue) and not keyring.has(other)):
            raise missing
        return other

    def producer(
        self,
        queue: str,
        *,
        name: str | None = None,
        linger: Duration | None = None,
        window: int = DEFAULT_WINDOW,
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
            self._router,
            self._times,
            queue,
            name=name,
            linger=linger,
            window=window,
            seconds=self.timeout,
        )
        producer.keep_open = self._finalizer
        self._resources.producers = [each for each in self._resources.producers if not each.is_done]
        self._resources.producers.append(producer)
        return producer

    async def _producer(self, queue: str) -> Producer:
        """The producer that all sends to a queue share."""
        producer = await Producer(self._router, self._times, queue, seconds=self.timeout).open()
        # Another send may have come first while this one was opening.
        return self._producers.setdefault(queue, producer)

    async def _producer_anew(self, queue: str, old: Producer, missing: QueueNotFound) -> Producer:
        """One for the queue that was made anew since the old one was opened; what the old queue may have
        got is gone with it.

        Raises: QueueNotFound if there is no such queue.
        """
        self._router.forget(queue)
        self._receivers.forget(queue)
        if self._producers.get(queue) is old:
            del self._producers[queue]
            old.stop(QueueNotFound(f"queue {queue!r} was deleted"))
        if (await self._router.queue(queue, self.timeout)).id == old.queue_id:
            raise missing
        return await self._producer(queue)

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
            subscription: The subscription to consume; it is created if missing.
            visibility_timeout: Seconds until unsettled messages are redelivered. None uses the
                queue's setting.

        Raises:
            InvalidArgument: An argument is invalid.
            QueueNotFound: The queue does not exist.
        """
        wait = check_receive(max_messages, wait)
        held_us = visibility_us(visibility_timeout)
        return await self._receivers.receive(
            queue,
            subscription,
            lambda _: None,
            max_messages=max_messages,
            wait=wait,
            seconds=self.timeout,
            visibility_us=held_us,
        )

    async def _receiver(
        self, queue: str, subscription: str, settler: Settler, *, refresh: bool = False
    ) -> tuple[Receiver[AnyMessage], QueueInfo]:
        check_subscription(subscription)
        info = await self._router.queue(queue, self.timeout, refresh=refresh)
        settler = self._as_settler(settler)
        receiver = Receiver(
            self._router, self._sessions, self._times, info, subscription, settler, self._kind
        )
        return receiver, info

    def _as_settler(self, settler: Settler) -> Settler:
        """How messages reach who settles them: the blocking client puts its bridge between."""
        return settler

    def consumer(
        self,
        queue: str,
        *,
        subscription: str = DEFAULT_SUBSCRIPTION,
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
            subscription: The subscription to consume; it is created if missing.
            prefetch: The most unacknowledged messages, 0 to 10,000. None fetches about a quarter
                second of work ahead, up to 1,000 messages.
            prefetch_bytes: Stop fetching ahead when about this many bytes are unacknowledged.
            visibility_timeout: Seconds until the messages of an unresponsive consumer are
                redelivered. None uses the queue's setting.
            max_handling_time: Seconds after which a message still being handled is nacked. None
                uses the queue's setting.
            auto_ack: Acknowledge each message before yielding it (at most once).
            reconnect: Wait through an outage of any length instead of raising after the client's
                timeout. Warnings go to the logger `raftq.consumer`.

        Raises:
            InvalidArgument: An option is out of range.
        """
        consumer = Consumer(
            self._outside,
            self._settling,
            lambda settler: self._receiver(queue, subscription, settler, refresh=True),
            queue=queue,
            prefetch=prefetch,
            prefetch_bytes=prefetch_bytes,
            visibility_timeout=visibility_timeout,
            max_handling_time=max_handling_time,
            auto_ack=auto_ack,
            reconnect=reconnect,
            seconds=self.timeout,
        )
        self._resources.consumers = [each for each in self._resources.consumers if each.is_open]
        self._resources.consumers.append(consumer)
        return consumer

    def reader(
        self,
        queue: str,
        *,
        partition: int = 0,
        start: Start = "earliest",
        cursor: str | None = None,
        follow: bool = True,
    ) -> Reader[AnyMessage]:
        """Read one partition without consuming: `async for message in client.reader("orders")`.

        Args:
            queue: The name of the queue.
            partition: The number of the partition.
            start: "earliest", "latest", an offset (int), or a time (an aware `datetime`, or seconds
                since 1970 as a float).
            cursor: Resume from the last `commit` under this name; `start` applies if there is none.
            follow: Wait for new messages at the end of the partition. False stops there.

        Raises:
            InvalidArgument: An argument is invalid.
        """
        return Reader(
            self._router,
            self._times,
            queue,
            partition,
            start,
            self._kind,
            self._as_settler(self),
            cursor=cursor,
            follow=follow,
            seconds=self.timeout,
        )

    def transaction(self) -> Transaction[AnyMessage]:
        """Commit acks and sends atomically: `async with client.transaction() as tx`.

        Leaving the block commits. An exception aborts, and requeues the messages received in it.
        """
        return Transaction(
            self._router,
            self._sessions,
            self._times,
            self._settling,
            self._receiver,
            self.timeout,
        )

    async def ack(self, messages: Iterable[BaseMessage] | BaseMessage) -> None:
        """Acknowledge messages, so that they are not delivered again.

        Args:
            messages: One received message, or several.

        Raises:
            StaleReceipt: Some deliveries had ended. `failed` lists them; the others succeeded.
        """
        await self._settling.ack(_many(messages))

    async def nack(
        self,
        messages: Iterable[BaseMessage] | BaseMessage,
        *,
        delay: Duration = 0.0,
        reason: str = "",
        count: bool = True,
        reject: bool = False,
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
        await self._settling.nack(
            _many(messages), delay=delay, reason=reason, count=count, reject=reject
        )

    async def extend(
        self, messages: Iterable[BaseMessage] | BaseMessage, seconds: Duration
    ) -> None:
        """Extend the visibility timeout of messages. This never shortens it.

        Args:
            messages: One received message, or several.
            seconds: Hold them for at least this long from now; at most a day.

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


def _stray(queue: str, headers: Headers | None) -> Headers:
    """The headers of a message whose queue is missing."""
    origin = {"raftq-dead-queue": queue, "raftq-dead-reason": "queue_missing"}
    return {**(headers or {}), **origin}


def _many(messages: Iterable[BaseMessage] | BaseMessage) -> Iterable[BaseMessage]:
    return (messages,) if isinstance(messages, BaseMessage) else messages


def _were_some_sent(error: QueueNotFound, bodies: Sequence[bytes]) -> bool:
    """Whether the queue went while the list was on its way: to send all of it again would double some."""
    return 0 < len(error.failed) < len(bodies)
