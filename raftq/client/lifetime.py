"""Closes a client: on request, when it is garbage collected or its event loop ends, and in a forked child.

`AsyncClient` and the federated client both inherit this from `ManagedClient`.
"""

import asyncio
import logging
import sys
import weakref
from abc import ABC, abstractmethod
from collections.abc import AsyncGenerator, Awaitable, Sequence
from contextlib import AbstractContextManager, nullcontext, suppress
from functools import partial
from types import TracebackType
from typing import Final, Protocol, Self

from raftq.base.env.process import after_fork, never_finalize
from raftq.base.redaction import printable
from raftq.base.task_groups import finish_all
from raftq.client.consuming.settle import is_failure
from raftq.client.open_objects import OpenObjects
from raftq.client.producing.submit_failures import OpenProducers, is_success
from raftq.client.transport.group_session import Sessions
from raftq.client.transport.misuse import ended_loop_error, forked_error
from raftq.client.transport.routing import Router
from raftq.errors import ConnectionFailed, NoQuorum, RaftqError

_log = logging.getLogger("raftq.client")

LAST_FLUSH_SECONDS: Final = 10.0
"""How long an unclosed client may delay the end of a program."""


class _FlushableProducer(Protocol):
    async def drain(self) -> None: ...
    def log_failures(self) -> None: ...
    def stop(self, error: RaftqError) -> None: ...
    def ended(self, error: RaftqError) -> None: ...


class _ClosableConsumer(Protocol):
    async def flush(self) -> None: ...
    async def close(self) -> None: ...


class _MemberClusters(Protocol):
    async def close(self, *, flush: bool, goodbye: bool) -> None: ...


class ClientResources:
    """The connections, sessions, producers and consumers of one client in one process."""

    def __init__(self, router: Router, sessions: Sessions) -> None:
        self.router = router
        self._sessions = sessions
        self.producers = OpenProducers[_FlushableProducer]()
        self.consumers = OpenObjects[_ClosableConsumer]()
        self.members: _MemberClusters | None = None
        """A federated client's connections to its member clusters."""
        self.timeout = LAST_FLUSH_SECONDS
        """The client's timeout, in seconds."""
        self._has_given_up = False
        """Several exit handlers may flush, and only the first waits for a cluster that is down."""

    async def close(self, *, flush: bool, goodbye: bool) -> None:
        """See `ManagedClient.close`."""
        if self.router.is_closed:
            return
        self.router.check_loop()
        self._refuse_more()
        # Each takes up to the client's timeout if the cluster is down.
        closes = [consumer.close() for consumer in self.consumers]
        try:
            await _finish_all([*closes, self._flush_producers()] if flush else closes)
        finally:
            self._stop_producers()  # Even a cancelled close says what it has not stored.
        await self._disconnect(flush=flush, goodbye=goodbye)

    async def flush_unclosed(self) -> None:
        """Send buffered messages and acks. Failures are logged, since no caller is left."""
        if not self._has_given_up:
            await self._flush_briefly()
            for producer in self.producers:
                producer.log_failures()

    async def _flush_briefly(self) -> None:
        if self._has_given_up:
            return
        seconds = min(self.timeout + 1, LAST_FLUSH_SECONDS)
        try:
            async with asyncio.timeout(seconds):
                flushes = [consumer.flush() for consumer in self.consumers]
                await _finish_all([self._flush_producers(), *flushes])
        except (TimeoutError, RaftqError, ExceptionGroup) as error:
            self._has_given_up = isinstance(error, (TimeoutError, ConnectionFailed, NoQuorum))
            _log.warning(
                "an unclosed client could not send its last messages or acks: %s",
                printable(error) or f"no response within {seconds:g} s",
            )

    async def close_unclosed(self) -> None:
        """Flush and disconnect. The program may have crashed, so unsettled messages count as failed."""
        if not self.router.is_closed:
            try:
                await self._flush_briefly()
            finally:
                self.router.closed_error = ended_loop_error
                self._refuse_more()
                self._stop_producers()
                await self._disconnect(flush=False, goodbye=False)

    def drop_after_fork(self) -> None:
        """In a forked child: leave the connections and the buffered messages to the parent."""
        self.router.drop_after_fork()
        for producer in self.producers:
            producer.ended(forked_error())

    async def _flush_producers(self) -> None:
        await _finish_all([producer.drain() for producer in self.producers])

    def _refuse_more(self) -> None:
        """Refuse what comes after the last flush has begun. It would be accepted, and then dropped."""
        self.producers.is_closing = True
        self.consumers.is_closing = True
        for producer in self.producers:
            producer.ended(self.router.closed_error())

    def _stop_producers(self) -> None:
        for producer in self.producers:
            producer.stop(ConnectionFailed("the client was closed"))
            producer.log_failures()

    async def _disconnect(self, *, flush: bool, goodbye: bool) -> None:
        if self.members is not None:
            await self.members.close(flush=flush, goodbye=goodbye)
        await self._sessions.close()
        await self.router.close(goodbye=goodbye)


async def _finish_all(works: Sequence[Awaitable[None]]) -> None:
    """Like `finish_all`, but await a single item without a task, so that an idle client closes at once."""
    if len(works) == 1:
        await works[0]
    else:
        await finish_all(works)


class Finalizer:
    """Closes resources when it is garbage collected, or when `asyncio.run` ends.

    It holds a suspended async generator: the only object for which asyncio runs asynchronous
    cleanup in both cases. Whatever must keep a client open holds a reference to its finalizer.
    """

    def __init__(self, resources: ClientResources) -> None:
        self._generator = _close_finally(resources)
        # The loop refers to the router, so a strong reference would prevent garbage collection.
        resources.router.on_first_use = partial(Finalizer.start, weakref.proxy(self))

    def start(self) -> None:
        """Register with the running loop."""
        if sys.get_asyncgen_hooks().finalizer is not None:
            with suppress(StopIteration):
                self._generator.asend(None).send(None)

    async def stop(self) -> None:
        """Unregister, after the resources were closed."""
        if not self._generator.ag_running:  # type: ignore[attr-defined]
            await self._generator.aclose()


async def _close_finally(resources: ClientResources) -> AsyncGenerator[None]:
    try:
        yield
    finally:
        await resources.close_unclosed()


class ManagedClient(ABC):
    """The base of the asynchronous clients. A subclass passes its resources to `_manage`."""

    timeout: float
    _is_closed = False

    def _manage(self, resources: ClientResources) -> None:
        self._resources, resources.timeout = resources, self.timeout
        self._finalizer = Finalizer(resources)
        _clients.add(self)

    @abstractmethod
    def _reopen(self) -> None:
        """In a forked child: create new resources for the same cluster and `_manage` them."""

    @abstractmethod
    async def connect(self) -> Self: ...

    async def close(self, *, flush: bool = True, goodbye: bool = True) -> None:
        """Flush pending sends, requeue unacknowledged messages and disconnect.

        Leaving the client's block does this. If an exception other than `sys.exit(0)` leaves the block, it
        propagates, and failed messages are only logged.

        Args:
            flush: False does not wait for pending sends, which may then be lost, and only logs failures.
            goodbye: False disconnects as if the program had crashed, which counts a failed delivery
                for the oldest message of each received batch.

        Raises:
            ExceptionGroup: The errors of submitted messages that neither a `flush` nor their receipts
                have raised. The client is closed all the same.
        """
        await self._resources.close(flush=flush, goodbye=goodbye)
        self._is_closed = True
        await self._finalizer.stop()
        error = self._resources.producers.take_error()
        if error is not None and flush:
            raise error

    async def __aenter__(self) -> Self:
        return await self.connect()

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        with keeping(error):
            await self.close(**close_options(error))

    def _reset_after_fork(self) -> None:
        if self._resources.router.is_used and not self._is_closed:
            never_finalize(dict(vars(self)))
            self._resources.drop_after_fork()
            announces = self._resources.router.outage.is_enabled
            self._reopen()
            self._resources.router.outage.is_enabled = announces


def close_options(error: BaseException | None) -> dict[str, bool]:
    """Return the arguments of `close` for when a block ends. An interrupt or cancellation skips the flush."""
    return {"flush": error is None or isinstance(error, (Exception, SystemExit)), "goodbye": not is_failure(error)}


def keeping(error: BaseException | None) -> AbstractContextManager[None]:
    """Return a block for `close` in which failed messages do not hide the `error` that ends the client's block."""
    return nullcontext() if is_success(error) else suppress(ExceptionGroup)


def announce_outages(client: ManagedClient) -> None:
    """Make a client log a warning as soon as it has to wait for its cluster."""
    client._resources.router.outage.is_enabled = True  # noqa: SLF001


def take_over(client: ManagedClient) -> ClientResources:
    """Make the caller responsible for closing a client that has not connected in this process."""
    client._reset_after_fork()  # noqa: SLF001 - servers that fork in C may skip Python's hooks.
    resources = client._resources  # noqa: SLF001
    resources.router.on_first_use = lambda: None
    return resources


_clients: weakref.WeakSet[ManagedClient] = weakref.WeakSet()


def _reset_clients() -> None:
    for client in list(_clients):
        client._reset_after_fork()  # noqa: SLF001


after_fork(_reset_clients)
