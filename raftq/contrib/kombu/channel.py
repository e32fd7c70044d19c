"""Implements kombu's channel on raftq: AMQP's methods to declare, bind, publish, consume and acknowledge.

kombu's virtual channel is not used: it polls, keeps bindings per process, and requeues by publishing
a copy.
"""

import itertools
import math
import re
import sys
import uuid
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import partial
from typing import Any, Final, NamedTuple

from amqp.exceptions import AMQPNotImplementedError, NotFound, PreconditionFailed, RecoverableConnectionError
from amqp.protocol import queue_declare_ok_t
from kombu.transport import base

from raftq import Message
from raftq.base.env.clock import monotonic_seconds
from raftq.base.limits import MAX_RECEIVE_MESSAGES
from raftq.base.redaction import printable
from raftq.contrib.kombu import deadlines, mapping, revocations, worker
from raftq.contrib.kombu.arguments import QueueSettings
from raftq.contrib.kombu.broker import CLOSE_SECONDS, Broker
from raftq.contrib.kombu.deliveries import Outcome
from raftq.contrib.kombu.logs import log
from raftq.contrib.kombu.queues import QueueDeclaration
from raftq.contrib.kombu.subscription import BasicConsumer
from raftq.contrib.kombu.topology import RoutingTables, alternate_of

EXCHANGE_TYPES: Final = frozenset({"direct", "topic", "fanout"})
_BUILT_IN: Final = {f"amq.{kind}": kind for kind in EXCHANGE_TYPES}
_NO_ACK_PREFETCH: Final = 100
_WORKER_MAILBOX: Final = re.compile(r"(?![0-9a-f-]{36}\.reply\.).*\.pidbox", re.DOTALL)
_EARLY_ACK_SECONDS: Final = 86_400.0
_ids = itertools.count(1)


class _UnackedMessage(NamedTuple):
    """A message that was delivered to the application, and when."""

    stored: Message
    settings: QueueSettings
    headers: Mapping[str, Any]
    since: float

    @property
    def must_run_again(self) -> bool:
        """Whether this is a task that could not publish during an outage."""
        # `worker.current` is this process's Celery worker, if it is one.
        return worker.current is not None and worker.current.failed_to_publish(str(self.headers.get("id")), self.since)


class Channel(base.StdChannel):
    """One AMQP channel, with its consumers and unacknowledged messages. kombu requires `connection`."""

    def __init__(
        self,
        connection: object,
        broker: Callable[[], Broker],
        on_close: Callable[[Any], None],
        before_publish: Callable[[], None],
    ) -> None:
        self.connection = connection
        self.channel_id = next(_ids)
        self.closed = False
        self.no_ack_consumers: set[str] = set()
        self._get_broker = broker  # The connection's raftq client; `run` waits for its coroutines.
        self._on_close = on_close
        self._before_publish = before_publish
        self._prefetch = MAX_RECEIVE_MESSAGES
        self._subscriptions: dict[str, BasicConsumer] = {}
        self._unacked: dict[int, _UnackedMessage] = {}
        self._is_delivering = False
        self._mailboxes: dict[str, str] = {}
        """The name of a Celery worker's control queue (pidbox) -> the queue that this channel uses for it."""
        self._durable: set[str] = set()
        self._warned: set[tuple[str, str]] = set()

    @property
    def _broker(self) -> Broker:
        if self.closed:
            raise RecoverableConnectionError("the channel is closed")
        return self._get_broker()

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
        arguments: Mapping[str, Any] | None = None,
        **_: Any,
    ) -> None:
        known = self._tables().exchanges.get(exchange) if exchange else type
        if passive:
            if known is None:
                raise NotFound(f"NOT_FOUND - no exchange {exchange!r}")
            return
        if type not in EXCHANGE_TYPES:
            raise AMQPNotImplementedError(f"use a direct, topic or fanout exchange, not {type!r}")
        if known is None:
            self._write("exchange", exchange, type)
            known = self._tables().exchanges.get(exchange)
        if known != type:
            raise PreconditionFailed(f"exchange {exchange!r} exists with type {known!r}")
        if (alternate := (arguments or {}).get("alternate-exchange")) is not None:
            self._write("bind", alternate_of(exchange), alternate, "")

    def exchange_delete(self, exchange: str, if_unused: bool = False, **_: Any) -> None:
        if if_unused and self._tables().bindings.get(exchange):
            raise PreconditionFailed(f"exchange {exchange!r} has bindings")
        self._write("delete_exchange", exchange)

    def exchange_bind(self, *_: Any, **__: Any) -> None:
        raise AMQPNotImplementedError("raftq cannot bind an exchange to another exchange")

    exchange_unbind = exchange_bind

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
            elif not auto_delete and queue.endswith(".pidbox"):
                self._durable.add(queue)
            declaration = QueueDeclaration(arguments or {}, auto_delete, exclusive)
            found = broker.run(broker.queues.declare(self._own(queue), declaration))
        waiting = found.ready + found.delayed
        return queue_declare_ok_t(queue, waiting, found.outlook.waiting_consumers)

    def _own(self, queue: str) -> str:
        return self._mailboxes.get(queue, queue)

    def queue_bind(self, queue: str, exchange: str = "", routing_key: str = "", **_: Any) -> None:
        queue = self._own(queue)
        if exchange in _BUILT_IN:
            self.exchange_declare(exchange, _BUILT_IN[exchange])
        if exchange and not self._tables().is_bound(exchange, routing_key or "", queue):
            self._write("bind", exchange, routing_key or "", queue)

    def queue_unbind(self, queue: str, exchange: str = "", routing_key: str = "", **_: Any) -> None:
        self._write("unbind", exchange, routing_key or "", self._own(queue))

    def queue_purge(self, queue: str, **_: Any) -> int:
        self._broker.run(self._broker.deliveries.flush())
        return self._broker.run(self._broker.queues.purge(self._own(queue)))

    def queue_delete(self, queue: str, if_unused: bool = False, if_empty: bool = False, **_: Any) -> None:
        broker, queue = self._broker, self._own(queue)
        broker.run(broker.deliveries.flush())
        if if_unused and broker.run(broker.queues.is_in_use(queue)):
            raise PreconditionFailed(f"queue {queue!r} is in use")
        broker.run(broker.queues.delete(queue, force=not if_empty))

    def after_reply_message_received(self, queue: str) -> None:
        if queue not in self._durable:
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
        # kombu consults its cache of declarations next. With a stale one, a message to a missing queue is dropped.
        self._before_publish()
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
        timeout: float | None = None,
        confirm_timeout: float | None = None,
        **_: Any,
    ) -> None:
        """Return once a majority has synced the message, in every queue that it is routed to."""
        exchange, routing_key = exchange or "", routing_key or ""
        if timeout or confirm_timeout:
            with deadlines.limit(total=min(timeout or math.inf, confirm_timeout or math.inf)):
                self.basic_publish(message, exchange, routing_key, mandatory)
            return
        broker = self._broker
        if worker.current is not None and worker.current.is_event(exchange):
            broker.publisher.publish_event(message, exchange, routing_key)
            return
        if exchange.endswith(".pidbox") and (ids := revocations.revoked_by(message)):
            broker.run(broker.revocations.add(ids))
        if not broker.run(broker.publisher.publish(message, exchange, routing_key)):
            problem = f"no queue for exchange {exchange!r} and routing key {routing_key!r}"
            if mandatory:
                raise NotFound(f"NO_ROUTE - {problem}")
            if not exchange or "task" in message["headers"]:
                log.warning("message dropped: %s", problem)

    def basic_qos(
        self,
        prefetch_size: int = 0,  # noqa: ARG002 - RabbitMQ has no such limit either.
        prefetch_count: int = 0,
        *_: Any,
        **__: Any,
    ) -> None:
        broker = self._broker
        self._prefetch = min(prefetch_count or MAX_RECEIVE_MESSAGES, MAX_RECEIVE_MESSAGES)
        for subscription in self._subscriptions.values():
            if not subscription.no_ack:
                broker.run_local(broker.deliveries.set_prefetch(subscription, self._prefetch))

    def basic_consume(
        self, queue: str, no_ack: bool, callback: Callable[[Any], object], consumer_tag: str, **_: Any
    ) -> str:
        broker = self._broker
        consumer_tag = consumer_tag or f"raftq-{next(_ids)}"
        if consumer_tag in self._subscriptions:
            raise PreconditionFailed(f"consumer tag {consumer_tag!r} is in use")
        queue = self._own(queue)
        settings = broker.run(broker.queues.settings(queue))
        deliver = partial(self._deliver, callback, consumer_tag, no_ack, settings)
        pool = worker.current if worker.current and worker.current.runs_tasks_of(queue) else None
        subscription = BasicConsumer(deliver, no_ack, pool)
        name = broker.queues.stored_name(queue)
        prefetch = _NO_ACK_PREFETCH if no_ack else self._prefetch
        broker.run(broker.queues.mark_used(queue, settings))
        broker.run(broker.queues.mark_consumed(queue))
        if not queue.endswith(".pidbox"):
            broker.run(broker.relay.start())
            if worker.current is not None:
                broker.run(broker.revocations.follow())
        broker.run(broker.deliveries.consume(name, settings, subscription, prefetch))
        self._subscriptions[consumer_tag] = subscription
        if no_ack:
            self.no_ack_consumers.add(consumer_tag)
        return consumer_tag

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
                if settings.limits_in_flight:
                    self._check_acks(settings.name, message.headers.get("task"))
                self._is_delivering = True
                callback(message)
        finally:
            self._is_delivering = False
            deliveries.passed_on(stored, {} if message is None else message.headers)

    def _check_acks(self, queue: str, task: Any) -> None:
        if worker.current and worker.current.acks_early(task) and (queue, task) not in self._warned:
            self._warned.add((queue, task))
            log.warning(
                "queue %r limits the tasks in flight, but %s is acknowledged when it starts, so "
                "any number can run at once; set acks_late",
                queue,
                printable(task),
            )

    def _accept(self, stored: Message, no_ack: bool, settings: QueueSettings) -> Any:
        try:
            fields = mapping.decode(stored.body)
        except ValueError as error:
            log.warning("offset %d became a dead letter: %s", stored.offset, printable(error))
            self._broker.deliveries.settle_soon([stored], "reject", str(error))
            return None
        fields["delivery_info"]["redelivered"] = stored.delivery_count > 1
        headers = fields["headers"]
        if settings.counts_requeues and stored.delivery_count > 1:
            headers["x-delivery-count"] = stored.delivery_count - 1
        if worker.current and self._broker.revocations.covers(str(headers.get("id")), stored):
            worker.current.revoke(str(headers.get("id")))
        tag = next(_ids)
        self._unacked[tag] = _UnackedMessage(stored, settings, headers, monotonic_seconds())
        if no_ack:
            self.basic_ack(tag)
        return base.Message(channel=self, delivery_tag=tag, **fields)

    def message_to_python(self, message: Any) -> Any:
        return message

    def basic_get(self, queue: str, no_ack: bool = False, **_: Any) -> Any:
        broker, queue = self._broker, self._own(queue)
        name, settings = broker.queues.stored_name(queue), broker.run(broker.queues.settings(queue))
        broker.run(broker.queues.mark_used(queue, settings))
        broker.run(broker.relay.start())
        while (stored := broker.run(broker.deliveries.get(name))) is not None:
            if (message := self._accept(stored, no_ack, settings)) is not None:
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
                broker.deliveries.settle_soon(subscription.waiting, "requeue")
                subscription.waiting.clear()

    def basic_ack(self, delivery_tag: int, multiple: bool = False) -> None:
        broker = self._broker
        earlier = [tag for tag in list(self._unacked) if tag < delivery_tag] if multiple else []
        for tag in (*earlier, delivery_tag):
            if (unacked := self._unacked.get(tag)) is None:
                continue
            if unacked.must_run_again:
                self.basic_reject(tag, requeue=True)
                continue
            self._unacked.pop(tag, None)
            # Without an event loop (gevent), the task's own greenlet acks just before it starts.
            is_own = not broker.is_in_event_loop
            if is_own and worker.current and worker.current.acks_early(unacked.headers.get("task")):
                with suppress(RecoverableConnectionError, deadlines.Unavailable):
                    broker.run(broker.deliveries.ack_and_wait(unacked.stored), _EARLY_ACK_SECONDS)
            else:
                broker.deliveries.ack(unacked.stored)

    def basic_reject(self, delivery_tag: int, requeue: bool = False) -> None:
        deliveries = self._broker.deliveries
        if unacked := self._unacked.pop(delivery_tag, None):
            if unacked.must_run_again:
                task_id = printable(unacked.headers.get("id"))
                log.warning("task %s could not publish during an outage, and is requeued", task_id)
                # The task is not at fault. If this counted, a full disk would turn the backlog into dead letters.
                deliveries.settle_soon([unacked.stored], "requeue")
                return
            # Unlike "requeue", "retry" counts against the queue's delivery limit.
            again: Outcome = "retry" if unacked.settings.counts_requeues else "requeue"
            deliveries.settle_soon([unacked.stored], again if requeue else "reject")

    def basic_recover(self, requeue: bool = False) -> None:  # noqa: ARG002
        deliveries = self._broker.deliveries
        unacked, self._unacked = self._unacked, {}
        deliveries.settle_soon([each.stored for each in unacked.values()], "requeue")

    def forget_deliveries(self) -> None:
        """Drop the consumers and unacknowledged messages, which after a fork stay with the parent."""
        self._subscriptions.clear()
        self._unacked.clear()
        self._mailboxes.clear()

    def close(self) -> None:
        """Stop the consumers and requeue unacknowledged messages."""
        try:
            for consumer_tag in list(self._subscriptions):
                self._cancel(consumer_tag, requeue=True)
            if self._unacked:
                self.basic_recover()
            for mailbox in self._mailboxes.values():
                with suppress(RecoverableConnectionError, deadlines.Unavailable):  # It expires.
                    self._broker.run(self._broker.queues.delete(mailbox), CLOSE_SECONDS)
        finally:
            self.forget_deliveries()
            self.closed, self.connection = True, None
            self._on_close(self)
