"""What `Node` and `Cluster` share: `with` and `async with`, clients, and waiting for readiness."""

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Callable
from functools import wraps
from typing import TYPE_CHECKING, Any, ClassVar, Final, Generic, Self, TypeVar, cast

from raftq.base.env.process import is_exiting
from raftq.base.text.parsing import Duration, parse_duration
from raftq.embedded.thread import blocking
from raftq.errors import NoQuorum

if TYPE_CHECKING:
    from raftq.client.client import AsyncClient

READY_SECONDS: Final = 30.0
LEAVE_SECONDS: Final = 300.0
_POLL_SECONDS: Final = 0.02

Blocking = TypeVar("Blocking")


class Lifecycle(ABC, Generic[Blocking]):
    """An asynchronous object whose methods block once it is entered with `with`."""

    _BLOCKING_METHODS: ClassVar[tuple[str, ...]]
    """`open` overrides these on the instance with blocking versions, so internal callers use the class's."""
    _admin_password: str | None = None
    _is_blocking = False

    @property
    @abstractmethod
    def url(self) -> str: ...

    @abstractmethod
    async def start(self) -> None: ...

    @abstractmethod
    async def stop(self) -> None: ...

    @abstractmethod
    def _client_options(self) -> dict[str, Any]: ...

    def client(self, **options: Any) -> "AsyncClient":
        """Return a new client: a `raftq.Client` inside `with`, otherwise a `raftq.AsyncClient`.

        `options` are passed to its constructor.
        """
        # Imported here, because `raftq node` has no use for a client.
        from raftq.client.blocking import Client  # noqa: PLC0415
        from raftq.client.client import AsyncClient  # noqa: PLC0415

        login = ("user", "password", "token", "credentials", "token_file")
        if self._admin_password and options.keys().isdisjoint(login):
            options |= {"user": "admin", "password": self._admin_password}
        kind = Client if self._is_blocking else AsyncClient
        return cast("AsyncClient", kind(self.url, **self._client_options() | options))

    def open(self) -> Blocking:
        """Start as `with` does, for a program that has no enclosing block. End with `stop()`."""
        self._make_blocking()
        blocking(self.start)()
        return cast("Blocking", self)

    def _make_blocking(self) -> None:
        if not self._is_blocking:
            self._is_blocking = True
            for name in self._BLOCKING_METHODS:
                setattr(self, name, blocking(getattr(self, name)))
            vars(self)["stop"] = _after_clients(self.stop)

    def __enter__(self) -> Blocking:
        return self.open()

    def __exit__(self, *_: object) -> None:
        _after_clients(blocking(type(self).stop))(self)

    async def __aenter__(self) -> Self:
        await self.start()
        return self

    async def __aexit__(self, *_: object) -> None:
        await type(self).stop(self)


def _after_clients(stop: Callable[..., object]) -> Callable[..., None]:
    """Wrap `stop`, so that it flushes unclosed clients first if the interpreter is exiting.

    As an exit handler, `stop` runs before the handler that would flush them.
    """
    from raftq.client.thread_bridge import flush_unclosed_clients  # noqa: PLC0415 - see `client`.

    @wraps(stop)
    def call(*arguments: object) -> None:
        if is_exiting():
            flush_unclosed_clients()
        stop(*arguments)

    return call


async def wait_until_ready(subject: str, not_ready: Callable[[], list[str]], seconds: Duration | None) -> None:
    """Poll until `not_ready` gives no reason. Raises NoQuorum with the last reasons."""
    limit = None if seconds is None else parse_duration(seconds, "seconds")
    reasons: list[str] = []
    try:
        async with asyncio.timeout(limit):
            while reasons := not_ready():  # noqa: ASYNC110 - no single event signals readiness.
                await asyncio.sleep(_POLL_SECONDS)
    except TimeoutError:
        raise NoQuorum(
            f"{subject} was not ready within {limit:g} s: {'; '.join(reasons)}", outcome="not_applied"
        ) from None
