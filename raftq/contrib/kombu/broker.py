"""Runs the raftq client of one kombu connection on a private thread, and makes blocking calls into it.

The transport and its channels call `Broker.run`, which applies deadlines and turns raftq's errors into kombu's.

A context variable bounds how long a call waits for the cluster.
kombu retries connection errors, in several places without a limit. A call that has run out of time
therefore ends with `Unavailable`, which kombu does not retry.
"""

import asyncio
import math
from collections.abc import Callable, Coroutine, Iterator, Mapping
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any, Final, TypeVar

from amqp.exceptions import ChannelError, NotFound, PreconditionFailed, RecoverableConnectionError
from kombu.exceptions import OperationalError

from raftq import AsyncClient
from raftq.base.env.clock import monotonic_seconds
from raftq.base.text.parsing import parse_duration
from raftq.client.internal.client_thread import Bridge
from raftq.client.internal.setting_checks import parse_url
from raftq.client.options import QueueOptions
from raftq.contrib.kombu import celery_worker, declarations
from raftq.contrib.kombu.consuming import ReadyConsumers, UnackedDeliveries
from raftq.contrib.kombu.declarations import QueueSettings
from raftq.contrib.kombu.declared_queues import DeclaredQueues
from raftq.contrib.kombu.exchanges import KombuRelay, Publisher
from raftq.contrib.kombu.revocations import Revocations
from raftq.errors import ClusterMismatch, InvalidArgument, QueueNotEmpty, QueueNotFound, RaftqError

Result = TypeVar("Result")

CLOSE_SECONDS: Final = 5.0
_SLACK_SECONDS: Final = 0.5
"""Lets the client raise its own error first, which says more than a timeout."""
_SHUTDOWN_POLL_SECONDS: Final = 0.5


class Unavailable(OperationalError):
    """The cluster did not respond in time. A message that was being sent may have been stored."""

    cluster = ""
    """Its URL, without a login."""


class Interrupted(RecoverableConnectionError, Unavailable):
    """The call has time left, so kombu retries this error, with a new connection."""


@dataclass
class _Deadline:
    """The time at which a block of calls gives up, and the limit on each of its requests."""

    until: float
    request_seconds: float


_current: ContextVar[_Deadline | None] = ContextVar("raftq.kombu.deadline", default=None)


@contextmanager
def limit_wait(*, total: float = math.inf, per_request: float = math.inf) -> Iterator[None]:
    """Limit the seconds that this thread or greenlet waits for the cluster in the block."""
    deadline = _Deadline(monotonic_seconds() + total, per_request)
    if outer := _current.get():
        deadline.until = min(deadline.until, outer.until)
        deadline.request_seconds = min(per_request, outer.request_seconds)
    token = _current.set(deadline)
    try:
        yield
    finally:
        _current.reset(token)


def seconds_left() -> float:
    """How long the next request may take."""
    if deadline := _current.get():
        return min(deadline.until - monotonic_seconds(), deadline.request_seconds)
    return math.inf


def expire_deadline() -> None:
    """Make the block's remaining requests, such as its cleanup, fail at once."""
    if deadline := _current.get():
        deadline.until = -math.inf


class Broker:
    """Owns a connection's client and its parts. It connects when it is made.

    `options` are transport options, and `forget_declarations` empties kombu's cache of declarations.
    """

    def __init__(
        self,
        url: str,
        options: Mapping[str, Any],
        connect_seconds: float | None,
        forget_declarations: Callable[[], None],
    ) -> None:
        visibility = parse_duration(options.get("visibility_timeout", 30), "visibility_timeout")
        if visibility <= 0:
            raise InvalidArgument("visibility_timeout must be more than 0 seconds")
        self._visibility = min(visibility, 86_400)
        given = {name: options[name] for name in declarations.CLIENT_OPTIONS if name in options}
        self._client = AsyncClient(url, **given)
        self._cluster = parse_url(url).public_url
        self.queue_options: QueueOptions = options.get("queue_options") or QueueOptions()
        self.forget_declarations = forget_declarations
        self.queues = DeclaredQueues(self._client, options.get("queue_name_prefix", ""), forget_declarations)
        # Celery's revoked task ids, kept in a log for workers that missed the broadcast.
        self.revocations = Revocations(self._client, self.queues.stored_name("kombu.revocations"))
        self.is_in_event_loop = False  # Whether kombu's own event loop drives the connection.
        self._timeouts: set[asyncio.Timeout] = set()
        self._bridge = Bridge(self._client)  # The private thread and its loop.
        self._tasks: list[asyncio.Task[None]] = []
        self.inbox = ReadyConsumers()  # The consumers that have a message or an error.
        try:
            self._bridge.run(self._start())
            seconds = min(connect_seconds or math.inf, self._client.timeout)
            self.run(self._connect(seconds), seconds)
        except BaseException:
            self._abort()
            raise

    async def _start(self) -> None:
        client = self._client
        self.deliveries = UnackedDeliveries(client, self.inbox, self._visibility)
        self.publisher = Publisher(client, self.queues)
        # Routes dead letters to their exchanges.
        self.relay = KombuRelay(client, self.queues, self.publisher)
        works = (self.deliveries.keep_alive(), self.queues.maintain(), _watch_shutdown(self._timeouts))
        self._tasks = [asyncio.create_task(work) for work in works]

    async def _connect(self, seconds: float) -> None:
        client = self._client
        usual, client.timeout = client.timeout, seconds
        await client.connect()
        client.timeout = usual

    @property
    def is_open(self) -> bool:
        """Whether the private thread runs. It does not after `close`, after some timeouts, and in a forked child."""
        return self._bridge.is_running

    def run(self, work: Coroutine[Any, Any, Result], seconds: float | None = None) -> Result:
        """Run requests on the private thread, and raise their errors as kombu expects them.

        They end after `seconds` (the client's timeout), or at the caller's deadline.
        """
        seconds = (seconds or self._client.timeout) + _SLACK_SECONDS
        allowed = seconds_left()
        try:
            if allowed <= 0:
                work.close()
                raise TimeoutError
            return self._bridge.run(self._within(min(seconds, allowed), work))
        except QueueNotFound as error:
            raise NotFound(f"NOT_FOUND - {error}") from error
        except QueueNotEmpty as error:
            raise PreconditionFailed(str(error)) from error
        except RaftqError as error:
            problem = f"{type(error).__name__}: {error}"
            if not (error.retriable or isinstance(error, ClusterMismatch)):
                raise ChannelError(problem) from error
            if isinstance(error, ClusterMismatch) and error.outcome == "not_applied":
                # The refusal came at once, so the call has time left for a new connection.
                self._abort_if_idle()
                raise self._failure(problem, is_final=False) from error
            raise self._failure(problem, is_final=allowed <= seconds) from error
        except TimeoutError:
            problem = "the cluster did not respond in time; check `raftq cluster status`"
            raise self._failure(problem, is_final=allowed <= seconds) from None

    def run_local(self, work: Coroutine[Any, Any, Result]) -> Result:
        """Run work that does not depend on the cluster."""
        return self._bridge.run(work)

    async def _within(self, seconds: float, work: Coroutine[Any, Any, Result]) -> Result:
        async with asyncio.timeout(min(seconds, _grace_seconds())) as timeout:
            self._timeouts.add(timeout)
            try:
                return await work
            finally:
                self._timeouts.discard(timeout)

    def _failure(self, problem: str, *, is_final: bool) -> Unavailable:
        if celery_worker.shutdown is not None and celery_worker.shutdown.grace_seconds() is not None:
            celery_worker.shutdown.note_outage()
            is_final = True
        error = Unavailable(problem) if is_final else Interrupted(problem)
        error.cluster = self._cluster
        if is_final:
            expire_deadline()
            self._abort_if_idle()  # Otherwise the client would send a failed message after the outage.
        return error

    def _abort_if_idle(self) -> None:
        """Have the next call connect again, unless this connection has consumers or unsettled messages."""
        if not (self.is_in_event_loop or self.deliveries.is_busy):
            self._abort()

    async def open_queue(self, queue: str, *, is_consumer: bool) -> QueueSettings:
        """Prepare to take messages from a queue, and return its settings."""
        settings = await self.queues.open(queue, is_consumer=is_consumer)
        if not queue.endswith(".pidbox"):
            await self.relay.start()
            if celery_worker.main():
                await self.revocations.follow()
        return settings

    def deliver_one(self, seconds: float | None) -> bool:
        """Pass one message to its callback. Return False if none arrives in time."""
        deadline = None if seconds is None else monotonic_seconds() + seconds
        while True:
            while subscription := self.inbox.take():
                if subscription.waiting:
                    subscription.deliver(subscription.waiting.popleft())
                    return True
                if subscription.error:
                    subscription.stop(subscription.error)
                    return True
            left = None if deadline is None else deadline - monotonic_seconds()
            if left is not None and left <= 0:
                return False
            self.inbox.wait(left)

    def close(self) -> None:
        try:
            if self.is_open:
                # The expiry of temporary queues and visibility timeouts do whatever is left.
                with suppress(ChannelError, NotFound, PreconditionFailed, RecoverableConnectionError, Unavailable):
                    self.run(self._finish(), CLOSE_SECONDS)
        finally:
            self._abort()

    async def _finish(self) -> None:
        await self.deliveries.flush()
        await self.publisher.flush()
        await self.relay.stop()
        await self.queues.delete_exclusive()

    def _abort(self) -> None:
        """Disconnect without waiting for the cluster."""
        try:
            if self.is_open:
                self._bridge.run(self._disconnect())
        finally:
            self._bridge.stop()
            self.inbox.close()
            self.forget_declarations()  # As kombu does when it reconnects.

    async def _disconnect(self) -> None:
        if self._tasks:  # An interrupted start has no publisher.
            self.publisher.log_unsent_events()
        # This ends: a consumer that is interrupted while it sends its acks stays closed.
        while True:
            with suppress(TimeoutError):
                async with asyncio.timeout(_SLACK_SECONDS):
                    return await self._client.close(flush=False)


async def _watch_shutdown(timeouts: set[asyncio.Timeout]) -> None:
    """Shorten the requests in flight when the worker begins to stop."""
    while celery_worker.shutdown is not None:
        await asyncio.sleep(_SHUTDOWN_POLL_SECONDS)
        latest = asyncio.get_running_loop().time() + _grace_seconds()
        for timeout in timeouts:
            if not timeout.expired() and latest < (timeout.when() or math.inf):
                timeout.reschedule(latest)


def _grace_seconds() -> float:
    return (celery_worker.shutdown and celery_worker.shutdown.grace_seconds()) or math.inf
