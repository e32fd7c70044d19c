"""One kombu connection's raftq client, on a private thread."""

import asyncio
import time
from collections.abc import Coroutine, Mapping
from contextlib import suppress
from typing import Any, Final, TypeVar

from amqp.exceptions import ChannelError, NotFound, RecoverableConnectionError

from raftq.client.blocking.bridge import Bridge
from raftq.client.client import AsyncClient
from raftq.contrib.kombu.deliveries import Deliveries, Inbox
from raftq.contrib.kombu.queues import Queues
from raftq.errors import ClusterMismatch, InvalidArgument, QueueNotFound, RaftqError
from raftq.parsing import parse_duration

Result = TypeVar("Result")

CLOSE_SECONDS: Final = 10.0
_CLIENT_OPTIONS: Final = (
    *("timeout", "tls_ca", "ssl_context"),
    *("user", "password", "token", "token_file", "credentials"),
)


class _BridgedClient(AsyncClient):
    """A client that its bridge closes when the connection is dropped."""

    def _close_when_dropped(self) -> None:
        """Nothing to do here."""


class Broker:
    """Connects when it is made. `options` are kombu's transport options."""

    def __init__(self, url: str, options: Mapping[str, Any], connect_seconds: float | None) -> None:
        visibility = parse_duration(options.get("visibility_timeout", 30), "visibility_timeout")
        if visibility <= 0:
            raise InvalidArgument("visibility_timeout must be more than 0 seconds")
        self._visibility = min(visibility, 86_400)
        given = {name: options[name] for name in _CLIENT_OPTIONS if name in options}
        self._client = _BridgedClient(url, **given)
        self.queues = Queues(
            self._client, options.get("queue_name_prefix", ""), options.get("queue_options", {})
        )
        self.inbox = Inbox()
        self.is_in_event_loop = False
        self._bridge = Bridge()
        self._bridge.resources = self._client._resources  # noqa: SLF001 - flushes acks at exit.
        try:
            self.run(self._connect(connect_seconds))
        except BaseException:
            self._stop()
            raise

    async def _connect(self, seconds: float | None) -> None:
        client = self._client
        usual, client.timeout = client.timeout, seconds or client.timeout
        try:
            await client.connect()
        except BaseException:
            await client.close(flush=False)
            raise
        client.timeout = usual
        self.deliveries = Deliveries(client, self.inbox, self._visibility)
        works = self.deliveries.keep_alive(), self.queues.maintain()
        self._tasks = [asyncio.create_task(work) for work in works]

    @property
    def is_open(self) -> bool:
        """False after `close`, and in a forked child."""
        return self._bridge.is_running

    def run(self, work: Coroutine[Any, Any, Result]) -> Result:
        """Run `work` on the private thread, and raise its errors as kombu expects them."""
        try:
            return self._bridge.run(work)
        except QueueNotFound as error:
            raise NotFound(f"NOT_FOUND - {error}") from error
        except RaftqError as error:
            recovers = error.retriable or isinstance(error, ClusterMismatch)
            kind = RecoverableConnectionError if recovers else ChannelError
            raise kind(f"{type(error).__name__}: {error}") from error

    def deliver_one(self, seconds: float | None) -> bool:
        """Pass one message to its callback. Return False if none arrives in time."""
        deadline = None if seconds is None else time.monotonic() + seconds
        while True:
            while subscription := self.inbox.take():
                if subscription.waiting:
                    subscription.deliver(subscription.waiting.popleft())
                    return True
                if error := subscription.error:  # Reconnecting declares a deleted queue again.
                    raise RecoverableConnectionError(f"consumer stopped: {error}") from error
            left = None if deadline is None else deadline - time.monotonic()
            if left is not None and left <= 0:
                return False
            self.inbox.wait(left)

    def close(self) -> None:
        try:
            if self.is_open:
                self.run(self._close())
        finally:
            self._stop()

    async def _close(self) -> None:
        with suppress(RaftqError, TimeoutError):  # Leases and visibility timeouts do the rest.
            async with asyncio.timeout(CLOSE_SECONDS):
                await self.deliveries.flush()
                await self.queues.delete_exclusive()
        await self._client.close(flush=False)

    def _stop(self) -> None:
        self._bridge.stop()
        self.inbox.close()
