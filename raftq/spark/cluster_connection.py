"""Defines `Connection`, the picklable settings with which Spark's driver and executors reach a raftq cluster.

The environment and the CA file are read once, on the driver, and are sent with the task, so executors
need no configuration. A connection prints as its addresses, without credentials or keys.

`Connection.client` creates a `PipelineClient`, which adds the requests that only the sink, export and replay make.
They inspect and fence named producers, whose sequence numbers make retried tasks idempotent, and list the messages
that are unsettled or dead.
"""

import os
import tempfile
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, asynccontextmanager
from dataclasses import dataclass, field
from operator import itemgetter
from pathlib import Path
from typing import Any, Final, NamedTuple, Self, TypeVar

from xxhash import xxh3_64_intdigest

from raftq.base.connection_variables import URL_VARIABLE, read_keys
from raftq.base.ids import ProducerId
from raftq.base.text.parsing import Duration, parse_duration, parse_path
from raftq.base.wire import operations as ops
from raftq.client.client import DEFAULT_TIMEOUT
from raftq.client.encryption import Keyring, Keys, Open, QueueFacts
from raftq.client.partitions import PartitionClient
from raftq.client.thread_bridge import Bridge, loop_thread, on_thread
from raftq.client.transport.credentials import Credentials, get_credentials
from raftq.client.transport.router_cache import QueueInfo
from raftq.client.transport.url import default_tls_ca, parse_url
from raftq.errors import InvalidArgument
from raftq.federation.mirrors.source_records import PagedRanges
from raftq.spark.source_options import DataSourceOptions

_COUNTER_OPENER: Final = 1
_PAGE_DEAD_LETTERS: Final = 500

Result = TypeVar("Result")


class ProducerPosition(NamedTuple):
    """How far a named producer has come in one partition."""

    producer: int
    next_sequence: int
    last_offset: int


def producer_id(name: str) -> int:
    """The id in the batches of the producer `name`."""
    return xxh3_64_intdigest(name.encode()) or 1


class _NoDecryption(Keyring):
    def unscoped_opener(self, queue: QueueFacts) -> Open:  # noqa: ARG002
        return lambda body: body


class PipelineClient(PartitionClient):
    """The client of drivers and executors."""

    def leave_bodies_encrypted(self) -> None:
        """From now on, receive messages as they are stored, so that no key is needed."""
        self._router.keyring = _NoDecryption(None, self._outside.entropy)

    async def counter(self, queue: QueueInfo, partition: int, name: str, minimum: int = 0) -> int:
        """Atomically raise a counter to at least `minimum`, and return its value.

        A counter is the sequence number of a producer that never publishes. Everyone opens it with the
        same instance id (`opener`), so nobody is fenced. It starts at 0, and again after 7 idle days.
        """
        reply = await self._open(queue, partition, producer_id(name), _COUNTER_OPENER, minimum=minimum)
        return int(reply["last_sequence"]) + 1

    async def producer_state(self, queue: QueueInfo, partition: int, name: str) -> ProducerPosition | None:
        """Read a named producer's position without fencing it. Returns None if it does not exist."""
        # With its id as the opener, a producer that this request creates counts as unnamed, and can be evicted.
        producer = producer_id(name)
        reply = await self._open(queue, partition, producer, producer)
        if reply["opened"]:
            return None
        return ProducerPosition(producer, reply["last_sequence"] + 1, reply["last_offset"])

    async def open_producer(
        self, queue: QueueInfo, partition: int, name: str, *, opener: int, epoch: int
    ) -> ops.ProducerState:
        """Fence a named producer's earlier instances if its epoch is still `epoch`. No real epoch is 0."""
        return await self._open(queue, partition, producer_id(name), opener, epoch=epoch)

    async def _open(
        self, queue: QueueInfo, partition: int, producer: int, opener: int, *, minimum: int = 0, epoch: int = 0
    ) -> ops.ProducerState:
        group = self._router.latest(queue).groups[partition]
        request = ops.OPEN_PRODUCER(
            queue=queue.id,
            partition=partition,
            min_sequence=minimum or None,
            producer=ProducerId(producer),
            opener=opener,
            epoch=epoch,
        ).without_nulls()
        return await self._router.call(request, self.timeout, group=group)

    async def unsettled(self, queue: QueueInfo, partition: int, start: int) -> list[range]:
        """The offsets from `start` on that a subscription still needs, dead letters included."""
        request = ops.UNSETTLED(name=queue.name, partition=partition, start=start)
        return (await PagedRanges(itemgetter("ranges"), start).fetch(self, request)).ranges

    async def dead_offsets(
        self, queue: QueueInfo, partition: int, subscription: str, start: int
    ) -> AsyncIterator[tuple[int, int, str]]:
        """The offset, delivery count and reason of dead letters from `start` on. Needs no key."""
        page = ops.ListLetters(
            name=queue.name, subscription=subscription, partition=partition, limit=_PAGE_DEAD_LETTERS
        )
        after = start - 1
        while letters := (await self._call(ops.DEAD_LETTERS(**page | {"after_offset": after})))["letters"]:
            for letter in letters:
                yield letter["offset"], letter["delivery_count"], letter["reason"]
            after = letters[-1]["offset"]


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
