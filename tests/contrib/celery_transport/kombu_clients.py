"""A process with one kombu connection to each broker, which a test drives step by step and can kill."""

import itertools
import os
import pickle
import subprocess
import sys
import time
from contextlib import suppress
from datetime import datetime
from pathlib import Path
from typing import NamedTuple

from celery_pools import PYTHONPATH
from kombu import Connection, Producer, Queue
from support.contrib_processes import kill, running

import raftq.contrib.kombu  # noqa: F401

_ENVIRONMENT = {"PYTHONPATH": f"{PYTHONPATH}{os.pathsep}{Path(__file__).parents[2]}"}
PROPERTIES = ("expiration", "correlation_id", "reply_to", "message_id", "app_id")


class Raised(NamedTuple):
    """An error, in place of a result. Two brokers may word it differently."""

    kind: str
    text: str

    def __eq__(self, other):
        return isinstance(other, Raised) and self.kind == other.kind

    def __ne__(self, other):
        return not self == other

    __hash__ = None


def ignore(*_):
    """A callback that can be sent to the process."""


def seen(message):
    """What a consumer can tell about a message, apart from times."""
    headers = dict(message.headers)
    if "x-death" in headers:
        deaths = headers["x-death"]
        headers["x-death"] = [death | {"time": isinstance(death["time"], datetime)} for death in deaths]
    route = {name: message.delivery_info[name] for name in ("exchange", "routing_key", "redelivered")}
    properties = {name: message.properties[name] for name in PROPERTIES if message.properties.get(name)}
    return {"body": message.payload, **route, **properties, "headers": headers}


class Client:
    """One connection. Each queue has a channel of its own, because an error closes a channel of RabbitMQ."""

    def __init__(self, hostname, **options):
        self._connection = Connection(hostname, **options)
        self._channel = self._connection.default_channel
        self._channels = {}
        self._consumers = {}
        self._held = {}
        self._cancelled = []
        self._tags = itertools.count()

    def close(self):
        self._connection.release()

    def call(self, method, *arguments, **options):
        getattr(self._channel, method)(*arguments, **options)

    def declare(self, queue, **options):
        return Queue(queue, **options)(self._channel).queue_declare().queue

    def counts(self, queue):
        found = self._channel.queue_declare(queue, passive=True)
        return {"messages": found.message_count, "consumers": found.consumer_count}

    def purge(self, queue):
        return self._channel.queue_purge(queue)

    def publish(self, body, **options):
        Producer(self._channel).publish(body, **options)

    def create_producer(self, on_return):
        Producer(self._channel, on_return=on_return)

    def is_routed(self, body, **options):
        with self._connection.channel() as channel:
            try:
                Producer(channel).publish(body, **options)
            except self._connection.channel_errors as error:
                if "NO_ROUTE" not in str(error):
                    raise
                return False
        return True

    def _channel_of(self, queue):
        if queue not in self._channels:
            self._channels[queue] = self._connection.channel()
            self._held[queue] = []
        return self._channels[queue]

    def get(self, queue, no_ack=False):
        message = Queue(queue)(self._channel_of(queue)).get(no_ack=no_ack)
        if message is not None and not no_ack:
            self._held[queue].append(message)
        return message and seen(message)

    def consume(self, queue, prefetch_count=0, no_ack=False, on_cancel=False, **options):
        channel = self._channel_of(queue)
        channel.basic_qos(0, prefetch_count, False)
        if on_cancel:
            options["on_cancel"] = self._cancelled.append

        def hold(message):
            self._held[queue].append(channel.message_to_python(message))

        tag = f"{queue}.{next(self._tags)}"
        channel.basic_consume(queue=queue, no_ack=no_ack, callback=hold, consumer_tag=tag, **options)
        self._consumers[queue] = tag

    def cancel(self, queue):
        self._channels[queue].basic_cancel(self._consumers.pop(queue))

    def close_channel(self, queue):
        self._channels.pop(queue).close()
        self._consumers.pop(queue, None)
        del self._held[queue]

    def settle(self, queue, index, outcome):
        held = self._held[queue]
        if outcome == "ack_multiple":
            held[index].ack(multiple=True)
            del held[: index + 1]
        else:
            getattr(held.pop(index), outcome)()
        self._wait_for(queue)

    def recover(self, queue):
        self._held[queue].clear()
        self._channels[queue].basic_recover(requeue=True)
        self._wait_for(queue)

    def _wait_for(self, queue):
        """Nothing confirms an ack, but a channel's requests are served in order."""
        self._channels[queue].queue_declare(queue, passive=True)

    def held(self):
        """The messages that were delivered and not settled, by queue and in order of arrival."""
        with suppress(TimeoutError):
            while self._consumers:
                self._connection.drain_events(timeout=0.001)
        return {queue: [*map(seen, messages)] for queue, messages in self._held.items() if messages}

    def wait_for_cancellation(self, seconds):
        """How the application learns that the broker has ended a consumer."""
        deadline = time.monotonic() + seconds
        try:
            while not self._cancelled and time.monotonic() < deadline:
                with suppress(TimeoutError):
                    self._connection.drain_events(timeout=0.05)
        except self._connection.recoverable_connection_errors:
            return "a recoverable error"
        return "on_cancel" if self._cancelled else "not at all"


def serve():
    clients = {}
    while sys.stdin.buffer.peek(1):
        broker, method, arguments, options = pickle.load(sys.stdin.buffer)
        try:
            if method == "connect":
                clients[broker], result = Client(*arguments, **options), None
            else:
                result = getattr(clients[broker], method)(*arguments, **options)
        except Exception as error:
            result = {"raised": (type(error).__name__, str(error))}
        pickle.dump(result, sys.stdout.buffer)
        sys.stdout.buffer.flush()


class ClientProcess:
    """Calls the methods of a `Client` in a process, which starts when it is first needed."""

    def __init__(self, stack):
        self._stack = stack
        self._process = None

    def call(self, broker, method, *arguments, **options):
        if self._process is None:
            pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
            self._process = self._stack.enter_context(running(__name__, env=_ENVIRONMENT, **pipes))
            self._stack.callback(self._process.stdin.close)
            self._stack.callback(self._process.stdout.close)
        pickle.dump((broker, method, arguments, options), self._process.stdin)
        self._process.stdin.flush()
        result = pickle.load(self._process.stdout)
        return Raised(*result["raised"]) if isinstance(result, dict) and "raised" in result else result

    def kill(self):
        if self._process is not None:
            kill(self._process)
            self._process = None


if __name__ == "__main__":
    serve()
