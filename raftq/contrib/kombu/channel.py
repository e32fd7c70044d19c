"""Implements kombu's channel on raftq: AMQP's methods to declare, bind, publish, consume and acknowledge.

kombu's virtual channel is not used: it polls, keeps bindings per process, and requeues by publishing
a copy.
"""

import itertools
import math
import re
import sys
import uuid
import weakref
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import partial
from typing import Any, Final, NamedTuple

from amqp.exceptions import NotFound, PreconditionFailed, RecoverableConnectionError
from amqp.protocol import queue_declare_ok_t
from kombu.transport import base

from raftq import Message
from raftq.base.limits import MAX_RECEIVE_MESSAGES
from raftq.base.redaction import printable
from raftq.contrib.kombu import broker as deadlines
from raftq.contrib.kombu import celery_worker, declarations, mapping, revocations
from raftq.contrib.kombu.broker import CLOSE_SECONDS, Broker
from raftq.contrib.kombu.consuming import BasicConsumer, requeue_pause
from raftq.contrib.kombu.declarations import QueueDeclaration, QueueSettings
from raftq.contrib.kombu.logger import log
from raftq.contrib.kombu.topology import BUILT_IN, RoutingTables, alternate_of
from raftq.errors import QueueNotFound

_NO_ACK_PREFETCH: Final = 100
_WORKER_MAILBOX: Final = re.compile(r"(?![0-9a-f-]{36}\.reply\.).*\.pidbox", re.DOTALL)
_EARLY_ACK_SECONDS: Final = 86_400.0
_TRANSIENT: Final = 1
"""The `delivery_mode` of Celery's events."""
_ids = itertools.count(1)


class _UnackedMessage(NamedTuple):
    """A message that was delivered to the application."""

    stored: Message
    counts_requeues: bool
    is_polled_reply: bool
    """Whether it was got from a temporary queue. `rpc://` requeues a task's state each time it reads it."""
    is_limited: bool
    """Whether its queue limits the messages in flight."""


class Channel(base.StdChannel):
    """One AMQP channel, with its consumers and unacknowledged messages. kombu requires `connection`."""

    def __init__(self, connection: object, broker: Callable[[], Broker], on_close: Callable[[Any], None]) -> None:
        self.connection = connection
        self.channel_id = next(_ids)
        self.closed = False
        self.no_ack_consumers: set[str] = set()
        self._get_broker = broker  # The connection's raftq client; `run` waits for its coroutines.
        self._on_close = on_close
        self._prefetch = MAX_RECEIVE_MESSAGES
        self._subscriptions: dict[str, BasicConsumer] = {}
        self._callbacks: dict[str, tuple[object, ...]] = {}
        """By consumer tag, the functions to which its subscription refers weakly."""
        self._unacked: dict[int, _UnackedMessage] = {}
        self._is_delivering = False
        self._mailboxes: dict[str, str] = {}
        """The name of a Celery worker's control queue (pidbox) -> the queue that this channel uses for it."""

    @property
    def _broker(self) -> Broker:
        if self.closed:
            raise RecoverableConnectionError("the channel is closed")
        return self._get_broker()

    @property
    def events(self) -> Any:
        """Kombu adds a producer's `on_return` here."""
        raise declarations.Unsupported(declarations.unsupported_text("option", "on_return"))

    def _tables(self) -> RoutingTables:
        # The topology is a shared log of the exchanges and bindings.
        return self._broker.run(self._broker.queues.topology.read())

    def _write(self, *record: object) -> None:
        self._broker.run(self._broker.queues.topology.write(*record))

    def exchange_declare(
        self,
        exchange: str,
        type: str = "direct",  # noqa: A002 - kombu's keyword.
        passive: bool = False,
        *,
        auto_delete: bool = False,
        arguments: Mapping[str, Any] | None = None,
        **_: Any,
    ) -> None:
        if passive or not exchange:
            self._require_exchange(exchange)
            return
        declarations.check_supported("exchange type", [type], declarations.EXCHANGE_TYPES)
        declarations.check_supported("exchange argument", arguments, declarations.EXCHANGE_ARGUMENTS)
        declarations.refuse_unsupported("exchange option", auto_delete=auto_delete)
        if exchange not in (tables := self._tables()).exchanges:
            self._write("exchange", exchange, BUILT_IN.get(exchange, type))
            tables = self._tables()
        if (known := tables.exchanges.get(exchange)) != type:
            raise PreconditionFailed(f"exchange {exchange!r} exists with type {known!r}")
        if (alternate := (arguments or {}).get("alternate-exchange")) is not None:
            if tables.alternate(exchange) not in (None, alternate):
                raise PreconditionFailed(f"exchange {exchange!r} exists with another alternate-exchange")
            self._write("bind", alternate_of(exchange), alternate, "")

    def _require_exchange(self, exchange: str) -> RoutingTables:
        if not (tables := self._tables()).has_exchange(exchange):
            raise NotFound(f"NOT_FOUND - no exchange {exchange!r}; declare it first")
        return tables

    def exchange_delete(self, exchange: str, if_unused: bool = False, **_: Any) -> None:
        if if_unused and self._tables().bindings.get(exchange):
            raise PreconditionFailed(f"exchange {exchange!r} has bindings")
        self._write("delete_exchange", exchange)

    def exchange_bind(self, *_: Any, **__: Any) -> None:
        declarations.refuse_unsupported("method", exchange_bind=True)

    exchange_unbind = exchange_bind

    def flow(self, *_: Any) -> None:
        declarations.refuse_unsupported("method", flow=True)

    def prepare_queue_arguments(self, arguments: Mapping[str, Any], **options: Any) -> Any:
        return base.to_rabbitmq_queue_arguments(arguments, **options)

    def queue_declare(
        self,
        queue: str = "",
        passive: bool = False,
        *,
        exclusive: bool = False,
        auto_delete: bool = False,
        arguments: Mapping[str, Any] | None = None,
        **_: Any,
    ) -> Any:
        broker = self._broker
        broker.run(broker.deliveries.flush())
        queue = queue or ("" if passive else f"amq.gen-{uuid.uuid4()}")
        if passive:
            broker.run(broker.relay.start())  # It routes dead letters to their exchanges.
            found = broker.run(broker.queues.describe(self._own(queue)))
        else:
            if auto_delete and _WORKER_MAILBOX.fullmatch(queue):
                # Workers of one name must each get every command, and none sent to a predecessor.
                self._mailboxes.setdefault(queue, f"{uuid.uuid4().hex[:12]}.{queue}")
                exclusive = True
            declaration = QueueDeclaration(
                self._own(queue), arguments or {}, broker.queue_options, auto_delete=auto_delete, exclusive=exclusive
            )
            found = broker.run(broker.queues.declare(declaration))
        return queue_declare_ok_t(queue, found.ready, broker.run(broker.queues.consumer_count(found)))

    def _own(self, queue: str) -> str:
        if queue == "amq.rabbitmq.reply-to":
            raise declarations.Unsupported(declarations.unsupported_text("queue", queue))
        return self._mailboxes.get(queue, queue)

    def queue_bind(
        self,
        queue: str,
        exchange: str = "",
        routing_key: str = "",
        arguments: Mapping[str, Any] | None = None,
        **_: Any,
    ) -> None:
        declarations.check_supported("binding argument", arguments, ())
        queue, key = self._own(queue), routing_key or ""
        if exchange and not self._require_exchange(exchange).is_bound(exchange, key, queue):
            self._broker.run(self._broker.queues.settings(queue))  # It must exist.
            self._broker.run(self._broker.queues.refuse_if_locked(queue))
            if exchange in BUILT_IN:
                self._write("exchange", exchange, BUILT_IN[exchange])
            self._write("bind", exchange, key, queue)

    def queue_unbind(
        self,
        queue: str,
        exchange: str = "",
        routing_key: str = "",
        arguments: Mapping[str, Any] | None = None,
        **_: Any,
    ) -> None:
        declarations.check_supported("binding argument", arguments, ())
        self._broker.run(self._broker.queues.refuse_if_locked(self._own(queue)))
        self._write("unbind", exchange, routing_key or "", self._own(queue))

    def queue_purge(self, queue: str, **_: Any) -> int:
        self._broker.run(self._broker.deliveries.flush())
        self._broker.run(self._broker.queues.refuse_if_locked(self._own(queue)))
        return self._broker.run(self._broker.queues.purge(self._own(queue)))

    def queue_delete(self, queue: str, if_unused: bool = False, if_empty: bool = False, **_: Any) -> int:
        broker = self._broker
        broker.run(broker.deliveries.flush())
        broker.run(broker.queues.refuse_if_locked(self._own(queue)))
        return broker.run(broker.queues.delete(self._own(queue), if_unused=if_unused, if_empty=if_empty))

    def after_reply_message_received(self, queue: str) -> None:
        self._broker.forget_declarations()  # kombu caches that of a durable reply queue.
        self.queue_delete(queue)

    def prepare_message(
        self,
        body: bytes | str,
        priority: int | None = None,
        content_type: str | None = None,
        content_encoding: str | None = None,
        headers: Mapping[str, Any] | None = None,
        properties: Mapping[str, Any] | None = None,
    ) -> dict[str, Any]:
        return {
            "body": body,
            "content_type": content_type,
            "content_encoding": content_encoding,
            "headers": headers or {},
            "properties": {"priority": priority or 0, **(properties or {})},
        }

    def basic_publish(
        self,
        message: Mapping[str, Any],
        exchange: str = "",
        routing_key: str = "",
        mandatory: bool = False,
        *,
        immediate: bool = False,
        timeout: float | None = None,
        confirm_timeout: float | None = None,
        **_: Any,
    ) -> None:
        """Return once a majority has synced the message, in every queue that it is routed to."""
        broker, headers = self._broker, message["headers"]
        exchange, routing_key = exchange or "", routing_key or ""
        declarations.refuse_unsupported(
            "option or header", immediate=immediate, CC=headers.get("CC"), BCC=headers.get("BCC")
        )
        if (own := celery_worker.main()) and exchange == own.event_exchange:
            broker.publisher.publish_event(message, exchange, routing_key)
            return
        is_control = exchange.endswith(".pidbox")
        with deadlines.limit_wait(total=min(timeout or math.inf, confirm_timeout or math.inf)):
            if is_control and (ids := revocations.revoked_by(message)):
                broker.run(broker.revocations.add(ids))
            if broker.run(broker.publisher.publish(message, exchange, routing_key)):
                return
        problem = f"no queue for exchange {exchange!r} and routing key {routing_key!r}"
        if mandatory:
            raise NotFound(f"NO_ROUTE - {problem}")
        # Often nobody listens to events or remote control.
        is_optional = is_control or (exchange and message["properties"].get("delivery_mode") == _TRANSIENT)
        if "task" in headers or not is_optional:
            log.warning("message dropped: %s", problem)

    def basic_qos(self, prefetch_size: int = 0, prefetch_count: int = 0, a_global: bool = False) -> None:
        declarations.refuse_unsupported("option", prefetch_size=prefetch_size, apply_global=a_global)
        broker = self._broker
        self._prefetch = min(prefetch_count or MAX_RECEIVE_MESSAGES, MAX_RECEIVE_MESSAGES)
        for subscription in self._subscriptions.values():
            if not subscription.no_ack:
                broker.run_local(broker.deliveries.set_prefetch(subscription, self._prefetch))

    def basic_consume(
        self,
        queue: str,
        no_ack: bool,
        callback: Callable[[Any], object],
        consumer_tag: str,
        *,
        arguments: Mapping[str, Any] | None = None,
        on_cancel: Callable[[str], object] | None = None,
        **options: Any,
    ) -> str:
        declarations.check_supported("consumer argument", arguments, ())
        declarations.refuse_unsupported("consumer option", **options | {"nowait": False})
        broker, queue = self._broker, self._own(queue)
        consumer_tag = consumer_tag or f"raftq-{next(_ids)}"
        if consumer_tag in self._subscriptions:
            raise PreconditionFailed(f"consumer tag {consumer_tag!r} is in use")
        settings = broker.run(broker.open_queue(queue, is_consumer=True))
        own = celery_worker.main()
        deliver = partial(self._deliver, callback, consumer_tag, no_ack, settings)
        stop = partial(self._stop, on_cancel, consumer_tag)
        self._callbacks[consumer_tag] = deliver, stop
        subscription = BasicConsumer(
            deliver=weakref.proxy(deliver),
            stop=weakref.proxy(stop),
            no_ack=no_ack,
            pool=own if own and own.runs_tasks_of(queue) else None,
        )
        prefetch = _NO_ACK_PREFETCH if no_ack else self._prefetch
        broker.run(broker.deliveries.consume(broker.queues.stored_name(queue), settings, subscription, prefetch))
        self._subscriptions[consumer_tag] = subscription
        if no_ack:
            self.no_ack_consumers.add(consumer_tag)
        return consumer_tag

    def _stop(self, on_cancel: Callable[[str], object] | None, consumer_tag: str, error: Exception) -> None:
        if on_cancel is None or not isinstance(error, QueueNotFound):  # Reconnecting declares a deleted queue again.
            raise RecoverableConnectionError(f"consumer stopped: {error}") from error
        self._cancel(consumer_tag, requeue=True)
        on_cancel(consumer_tag)

    def _deliver(
        self,
        callback: Callable[[Any], object],
        consumer_tag: str,
        no_ack: bool,
        settings: QueueSettings,
        stored: Message,
    ) -> None:
        deliveries, message = self._broker.deliveries, None
        try:
            if (message := self._accept(stored, no_ack, settings)) is not None:
                message.delivery_info["consumer_tag"] = consumer_tag
                self._is_delivering = True
                callback(message)
        finally:
            self._is_delivering = False
            deliveries.passed_on(stored, {} if message is None else message.headers)

    def _accept(self, stored: Message, no_ack: bool, settings: QueueSettings, *, is_get: bool = False) -> Any:
        try:
            fields = mapping.decode(stored.body)
        except ValueError as error:
            log.warning("offset %d became a dead letter: %s", stored.offset, printable(error))
            self._broker.deliveries.nack(stored, reject=True, reason=str(error))
            return None
        fields["delivery_info"]["redelivered"] = stored.delivery_count > 1
        headers = fields["headers"]
        if settings.counts_requeues and stored.delivery_count > 1:
            headers["x-delivery-count"] = stored.delivery_count - 1
        if (own := celery_worker.main()) and self._broker.revocations.covers(str(headers.get("id")), stored):
            own.revoke(str(headers.get("id")))
        tag = next(_ids)
        self._unacked[tag] = _UnackedMessage(
            stored,
            counts_requeues=settings.counts_requeues,
            is_polled_reply=is_get and settings.may_expire,
            is_limited=settings.limits_in_flight,
        )
        if no_ack:
            self.basic_ack(tag)
        return base.Message(channel=self, delivery_tag=tag, **fields)

    def message_to_python(self, message: Any) -> Any:
        return message

    def basic_get(self, queue: str, no_ack: bool = False, **_: Any) -> Any:
        broker, queue = self._broker, self._own(queue)
        settings = broker.run(broker.open_queue(queue, is_consumer=False))
        while (stored := broker.run(broker.deliveries.get(broker.queues.stored_name(queue)))) is not None:
            if (message := self._accept(stored, no_ack, settings, is_get=True)) is not None:
                return message
        return None

    def basic_cancel(self, consumer_tag: str, **_: Any) -> None:
        """Stop a consumer. As with py-amqp, messages that have arrived still reach its callback.

        They are requeued instead in a Celery worker, during an exception, or without acks.
        """
        if not self.closed and consumer_tag in self._subscriptions:
            is_busy = self._broker.is_in_event_loop or self._is_delivering
            self._cancel(consumer_tag, requeue=is_busy or sys.exception() is not None)

    def _cancel(self, consumer_tag: str, *, requeue: bool) -> None:
        broker = self._broker
        self.no_ack_consumers.discard(consumer_tag)
        if subscription := self._subscriptions.pop(consumer_tag, None):
            broker.run_local(broker.deliveries.cancel(subscription))
            try:
                while subscription.waiting and not (requeue or subscription.no_ack):
                    subscription.deliver(subscription.waiting.popleft())
            finally:
                broker.deliveries.requeue(subscription.waiting)
                subscription.waiting.clear()
                self._callbacks.pop(consumer_tag, None)

    def basic_ack(self, delivery_tag: int, multiple: bool = False) -> None:
        deliveries = self._broker.deliveries
        earlier = [tag for tag in list(self._unacked) if tag < delivery_tag] if multiple else []
        for tag in (*earlier, delivery_tag):
            if unacked := self._unacked.pop(tag, None):
                deliveries.ack(unacked.stored)

    def is_limited(self, delivery_tag: int) -> bool:
        """Return whether the message counts against a limit of its queue until it is settled."""
        unacked = self._unacked.get(delivery_tag)
        return unacked is not None and unacked.is_limited

    def ack_and_wait(self, delivery_tag: int) -> None:
        """Acknowledge, and wait for the commit through an outage, unless the worker is stopping."""
        if unacked := self._unacked.pop(delivery_tag, None):
            with suppress(RecoverableConnectionError, deadlines.Unavailable):
                self._broker.run(self._broker.deliveries.ack_and_wait(unacked.stored), _EARLY_ACK_SECONDS)

    def basic_reject(self, delivery_tag: int, requeue: bool = False) -> None:
        deliveries = self._broker.deliveries
        if (unacked := self._unacked.pop(delivery_tag, None)) is None:
            return
        if not requeue or unacked.counts_requeues:
            deliveries.nack(unacked.stored, reject=not requeue)
        else:
            pause = 0 if unacked.is_polled_reply else requeue_pause(unacked.stored)
            deliveries.nack(unacked.stored, count=False, delay=pause)

    def requeue_later(self, delivery_tag: int) -> None:
        """Requeue a task that is not at fault. If that counted, a full disk would turn a backlog into dead letters."""
        if unacked := self._unacked.pop(delivery_tag, None):
            self._broker.deliveries.nack(unacked.stored, count=False, delay=requeue_pause(unacked.stored, immediate=0))

    def basic_recover(self, requeue: bool = False) -> None:
        if not requeue:
            raise declarations.Unsupported("raftq does not support recover with requeue=False; pass requeue=True")
        deliveries = self._broker.deliveries
        unacked, self._unacked = self._unacked, {}
        deliveries.requeue(each.stored for each in unacked.values())

    def forget_deliveries(self) -> None:
        """Drop the consumers and unacknowledged messages, which after a fork stay with the parent."""
        self._subscriptions.clear()
        self._callbacks.clear()
        self._unacked.clear()
        self._mailboxes.clear()

    def close(self) -> None:
        """Stop the consumers and requeue unacknowledged messages."""
        try:
            for consumer_tag in list(self._subscriptions):
                self._cancel(consumer_tag, requeue=True)
            if self._unacked:
                self.basic_recover(requeue=True)
            for mailbox in self._mailboxes.values():
                with suppress(RecoverableConnectionError, deadlines.Unavailable):  # It expires.
                    self._broker.run(self._broker.queues.delete(mailbox), CLOSE_SECONDS)
        finally:
            self.forget_deliveries()
            self.closed, self.connection = True, None
            self._on_close(self)
