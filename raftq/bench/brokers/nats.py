"""The benchmark driver for NATS JetStream: file streams with three replicas, and a durable pull consumer.

Streams keep acknowledged messages, as Kafka's and raftq's logs do. Work-queue retention would be
slower, and does not allow cumulative acks.
"""

import asyncio
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Any, ClassVar, Final, TypeVar

from raftq.bench.brokers.driver import SHAPES, ProcessDriver, QueueCatalogLink, program, queue_name
from raftq.bench.brokers.links import HOST
from raftq.bench.brokers.nats_client import CONSUMER, NatsAppender, NatsConsumer, NatsLink, NatsPublisher, NatsReader
from raftq.bench.brokers.processes import BrokerProcesses, free_ports
from raftq.errors import ConnectionFailed

_NAMES: Final = ("nats1", "nats2", "nats3")
_POLL_SECONDS: Final = 2.0
_CREATE_ATTEMPTS: Final = 15
_IN_FLIGHT_BYTES: Final = 32_000_000
_BATCHES_SINCE: Final = (2, 14)

AnyLink = TypeVar("AnyLink", bound=NatsLink)


def _stream(queue: int) -> dict[str, Any]:
    name = queue_name(queue)
    return {"name": name, "subjects": [name], "storage": "file", "num_replicas": len(_NAMES)}


class NatsCatalog(NatsLink):
    """Creates and finds streams."""

    async def create(self, queue: int) -> None:
        _accepted(await self.request(f"STREAM.CREATE.{queue_name(queue)}", _stream(queue)))

    async def look_up(self, queue: int) -> None:
        _accepted(await self.request(f"STREAM.INFO.{queue_name(queue)}", {}))

    async def first_page(self) -> int:
        return len(_accepted(await self.request("STREAM.LIST", {}))["streams"] or ())


class Nats(ProcessDriver):
    """JetStream, as it is configured by default."""

    nodes: ClassVar[tuple[str, ...]] = _NAMES
    name: ClassVar[str] = "nats"
    durability: ClassVar[str] = "held by a majority, not synced"
    package: ClassVar[str | None] = "nats-server"
    programs: ClassVar[tuple[str, ...]] = ("nats-server",)
    libraries: ClassVar[tuple[str, ...]] = ("nats.aio.client",)
    drained_per_second: ClassVar[int] = 100_000
    singles_shape: ClassVar[tuple[int, int]] = (1, 1_000)
    settings: ClassVar[str] = ""
    """Additional JetStream settings."""

    def __init__(self) -> None:
        self._ports: dict[str, int] = {}
        self._leaders: list[str] = []
        """The node that leads each stream."""
        self._has_batches = False

    @classmethod
    def server(cls) -> str:
        """The program. Raises: InvalidArgument when it is not installed."""
        return program("nats-server")

    async def start(self, directory: Path) -> None:
        ports = await free_ports(2 * len(_NAMES))
        self._ports = dict(zip(_NAMES, ports, strict=False))
        peers = ports[len(_NAMES) :]
        routes = ", ".join(f'"nats://{HOST}:{port}"' for port in peers)
        self.children = children = BrokerProcesses(directory)
        for name, port, peer in zip(_NAMES, ports, peers, strict=False):
            path = directory / f"{name}.conf"
            path.write_text(
                f"server_name: {name}\n"
                f'listen: "{HOST}:{port}"\n'
                f'jetstream {{ store_dir: "{directory / name}"{self.settings} }}\n'
                f'cluster {{ name: bench, listen: "{HOST}:{peer}", routes: [{routes}] }}\n'
            )
            children.start(name, [self.server(), "-c", str(path)], {})
        await children.until(self._serves)

    async def _connect(self, node: str, link: AnyLink) -> AnyLink:
        await link.connect(self._ports[node])
        self.version = ".".join(map(str, link.version))
        self._has_batches = link.version >= _BATCHES_SINCE
        return link

    async def _call(self, subject: str, fields: dict[str, Any]) -> dict[str, Any]:
        """Call JetStream's API through a running node."""
        async with await self._connect(self.nodes[self.first_running()], NatsLink()) as link:
            return await link.request(subject, fields)

    async def _serves(self) -> bool:
        """Whether a stream with three replicas can be created, which needs an elected leader."""
        async with asyncio.timeout(_POLL_SECONDS):
            return "error" not in await self._create(0)

    async def _create(self, queue: int, **options: Any) -> dict[str, Any]:
        stream = _stream(queue) | ({"allow_batched": True} if self._has_batches else {})
        return await self._call(f"STREAM.CREATE.{queue_name(queue)}", stream | options)

    async def prepare(self, queues: int = 1) -> None:
        for queue in range(max(len(self._leaders), 1)):
            await self._call(f"STREAM.DELETE.{queue_name(queue)}", {})
        created = await asyncio.gather(*(self._create(queue) for queue in range(queues)))
        self._leaders = [_leader(each) for each in created]

    def shapes(self, message_bytes: int) -> Sequence[tuple[int, int]]:
        shapes = (*SHAPES, (1, 16_000))
        return [(n, each) for n, each in shapes if n * each * message_bytes <= _IN_FLIGHT_BYTES]

    async def connect(self, message_bytes: int, queue: int = 0) -> NatsPublisher:
        if not self.children.is_running(self._leaders[queue]):
            self._leaders[queue] = _leader(await self._call(f"STREAM.INFO.{queue_name(queue)}", {}))
        link = NatsPublisher(queue_name(queue), message_bytes, batched=self._has_batches)
        return await self._connect(self._leaders[queue], link)

    async def prepare_log(self) -> None:
        await self.prepare(0)
        self._leaders = [_leader(await self._create(0, subjects=[f"{queue_name(0)}.*"]))]

    async def appender(self, message_bytes: int, prefix: str) -> NatsAppender:
        link = NatsAppender(f"{queue_name(0)}.{prefix}", message_bytes)
        return await self._connect(self._leaders[0], link)

    async def consume(self) -> NatsConsumer:
        leader = await self._create_consumer("all")
        return await self._connect(leader, NatsConsumer(queue_name(0), cumulative=True))

    async def shared_consumer(self) -> NatsConsumer:
        """Connect a consumer with explicit acks. A cumulative ack would cover the other consumers' messages."""
        leader = await self._create_consumer("explicit")
        return await self._connect(leader, NatsConsumer(queue_name(0), cumulative=False))

    async def prepare_singles(self) -> None:
        await self.prepare()

    async def rewind(self) -> None:
        await self._call(f"CONSUMER.DELETE.{queue_name(0)}.{CONSUMER}", {})

    async def reader(self) -> NatsReader:
        """Connect a reader like an ordered consumer: no acks, and its state in one node's memory."""
        await self.rewind()
        leader = await self._create_consumer("none", num_replicas=1, mem_storage=True)
        return await self._connect(leader, NatsReader(queue_name(0), cumulative=True))

    async def _create_consumer(self, ack_policy: str, **options: Any) -> str:
        """Create the durable consumer, and return the node that leads it."""
        # The default limit of 1,000 pending acks would be what is measured.
        config = {"durable_name": CONSUMER, "ack_policy": ack_policy, "max_ack_pending": -1}
        config |= options
        subject = f"CONSUMER.DURABLE.CREATE.{queue_name(0)}.{CONSUMER}"
        fields = {"stream_name": queue_name(0), "config": config}
        for _ in range(_CREATE_ATTEMPTS):  # JetStream drops requests while it elects its leader.
            with suppress(TimeoutError):
                async with asyncio.timeout(_POLL_SECONDS):
                    return _leader(await self._call(subject, fields))
        raise ConnectionFailed("JetStream did not create the consumer")

    @asynccontextmanager
    async def catalog(self, number: int) -> AsyncIterator[QueueCatalogLink]:
        async with await self._connect(_NAMES[number % len(_NAMES)], NatsCatalog()) as link:
            yield link

    async def kill_leader(self) -> None:
        await asyncio.to_thread(self.children.kill, self._leaders[0])


def _accepted(reply: dict[str, Any]) -> dict[str, Any]:
    """Return JetStream's reply. Raises: ConnectionFailed if it is an error."""
    if "error" in reply:
        raise ConnectionFailed(f"JetStream refused: {reply['error'].get('description')}")
    return reply


def _leader(created: dict[str, Any]) -> str:
    """The leader in JetStream's description of a stream or consumer. Raises: ConnectionFailed."""
    if "leader" not in _accepted(created)["cluster"]:
        raise ConnectionFailed("the stream has no leader")
    return str(created["cluster"]["leader"])
