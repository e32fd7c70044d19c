"""Defines `Connection`, the picklable settings with which Spark's driver and executors reach a raftq cluster.

The environment and the CA file are read once, on the driver, and are sent with the task, so executors
need no configuration. A connection prints as its addresses, without credentials or keys.
"""

import os
import tempfile
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, asynccontextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Self, TypeVar

from raftq.base.connection_variables import URL_VARIABLE, read_keys
from raftq.base.text.parsing import Duration, parse_duration, parse_path
from raftq.client.blocking.bridge import Bridge, loop_thread, on_thread
from raftq.client.client import DEFAULT_TIMEOUT
from raftq.client.encryption import Keys
from raftq.client.transport.credentials import Credentials, get_credentials
from raftq.client.transport.url import default_tls_ca, parse_url
from raftq.errors import InvalidArgument
from raftq.spark.client import PipelineClient
from raftq.spark.options import DataSourceOptions

Result = TypeVar("Result")


@dataclass(frozen=True, repr=False)
class Connection:
    """Picklable client settings. `tls_ca` is the content of the CA file; `timeout` is in seconds."""

    url: str
    timeout: float = DEFAULT_TIMEOUT
    tls_ca: bytes | None = None
    encryption_keys: Keys = field(default_factory=dict)
    login: dict[str, str] = field(default_factory=dict)
    """The client's `user` and `password`, which may be a token."""

    @classmethod
    def resolve(
        cls,
        url: str | None = None,
        *,
        timeout: Duration = DEFAULT_TIMEOUT,
        tls_ca: str | Path | None = None,
        encryption_keys: Keys | None = None,
        user: str | None = None,
        password: str | None = None,
        token: str | None = None,
        credentials: Credentials | None = None,
        token_file: str | Path | None = None,
    ) -> Self:
        """Complete the arguments from the environment variables that the command line reads.

        Raises: InvalidArgument for a missing or malformed URL or an unreadable CA file.
        """
        url = url or os.environ.get(URL_VARIABLE)
        if not url:
            raise InvalidArgument(f'no cluster is named: set .option("servers", "raftq://HOST:7400") or {URL_VARIABLE}')
        servers = parse_url(url).with_login(user, password, token, credentials=credentials, token_file=token_file)
        if servers.provider is not None:  # Executors may not have the file.
            with loop_thread() as thread:
                user, secret = thread.run(get_credentials(servers.provider, servers.user))
            servers = servers._replace(user=user, secret=secret)
        if servers.tls and tls_ca is None:
            tls_ca = default_tls_ca()
        try:
            authority = parse_path(tls_ca).read_bytes() if tls_ca else None
        except OSError as error:
            raise InvalidArgument(f"cannot read the CA file on the driver: {error}") from error
        if encryption_keys is None:
            encryption_keys = read_keys(os.environ.get("RAFTQ_ENCRYPTION_KEYS", ""))
        login = {} if servers.secret is None else {"user": servers.user or "", "password": servers.secret}
        return cls(url, parse_duration(timeout, "timeout"), authority, encryption_keys, login)

    @classmethod
    def of(cls, options: DataSourceOptions) -> Self:
        """The connection that the options of a live read or write describe."""
        return cls.resolve(**options.connection(), encryption_keys=options.encryption_keys())

    def __repr__(self) -> str:
        return parse_url(self.url).public_url

    @asynccontextmanager
    async def client(self) -> AsyncIterator[PipelineClient]:
        """A connected client. Raises: ConnectionFailed, AuthenticationFailed."""
        settings: dict[str, Any] = {"encryption_keys": self.encryption_keys, **self.login}
        with ExitStack() as stack:
            if self.tls_ca is not None:
                file = stack.enter_context(tempfile.NamedTemporaryFile(suffix=".pem", buffering=0))
                file.write(self.tls_ca)
                settings["tls_ca"] = file.name
            async with PipelineClient(self.url, timeout=self.timeout, **settings) as client:
                yield client

    def call(self, work: Callable[[PipelineClient], Awaitable[Result]]) -> Result:
        """Run `work` with a new client and wait for its result."""
        with self.on_thread() as (thread, client):

            async def run() -> Result:
                return await work(client)

            return thread.run(run())

    def on_thread(self) -> AbstractContextManager[tuple[Bridge, PipelineClient]]:
        """A connected client for blocking code, and the thread that runs its coroutines."""
        return on_thread(self.client())


def iterate(items: AsyncGenerator[Result]) -> Iterator[Result]:
    """Consume an asynchronous generator, which never yields None, from blocking code."""

    async def following() -> Result | None:
        return await anext(items, None)

    async def close() -> None:
        await items.aclose()

    with loop_thread() as thread:
        while (item := thread.run(following())) is not None:
            try:
                yield item
            except GeneratorExit:
                thread.run(close())
                raise
