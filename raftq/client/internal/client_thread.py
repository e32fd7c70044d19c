"""Calls the asynchronous client from other threads, as the blocking client does.

`ClientThread` runs the coroutines of the code built on the client, for blocking and asynchronous callers alike.
It lives on a thread of its own, so any thread and any event loop can use it, also after a fork.
"""

from collections.abc import Callable, Coroutine
from functools import partial
from typing import Any, TypeVar

from raftq.base.env.threads import Promise
from raftq.client.blocking import BaseBlockingClient, BlockingMessage, DirectSendPolicy, Settlement, nack_async
from raftq.client.client import BaseClient
from raftq.client.lifetime import announce_outages
from raftq.client.producing.direct_sends import OneMessage
from raftq.client.producing.receipts import Receipt
from raftq.client.thread_bridge import Bridge
from raftq.errors import ConnectionFailed

__all__ = ["Bridge", "ClientThread", "Settlement", "nack_async"]

Result = TypeVar("Result")


class ClientThread(BaseBlockingClient[Any]):
    """Runs an async client on a background thread, and connects on first use.

    `federated` builds the client of a federation from the options, in place of a cluster's. Raises: InvalidArgument.
    """

    def __init__(self, url: str | None, options: dict[str, Any], federated: Callable[..., Any] | None = None) -> None:
        build = federated or partial(BaseClient, url, BlockingMessage)
        super().__init__(partial(build, **options))
        announce_outages(self._inner)  # It logs a warning as soon as it has to wait.
        self._lone_sends = DirectSendPolicy(self._inner) if federated is None else None

    @property
    def client(self) -> Any:
        """The asynchronous client. Only the coroutines that this object runs may use it."""
        return self._inner

    def run(self, work: Coroutine[Any, Any, Result]) -> Result:
        try:
            return self._bridge.run(work)  # The bridge is the background thread and its loop.
        except ConnectionFailed as error:
            # The text has each node's error. The frames of the retries would only hide it.
            raise error.with_traceback(None) from None

    def send_directly(self, queue: str, message: Callable[[], OneMessage]) -> Receipt | None:
        """Try to send one message from the calling thread, bypassing the client's. None if nothing was stored."""
        if self._lone_sends is None:
            return None
        try:
            return self._lone_sends.send(self._bridge, queue, message)
        except ConnectionFailed as error:
            raise error.with_traceback(None) from None

    async def run_async(self, work: Coroutine[Any, Any, Result]) -> Result:
        try:
            return await self._bridge.run_async(work)
        except ConnectionFailed as error:
            raise error.with_traceback(None) from None

    def start(self, work: Coroutine[Any, Any, Result]) -> Promise[Result]:
        return self._bridge.start(work)
