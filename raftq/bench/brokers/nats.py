"""The benchmark driver for NATS JetStream: file streams with three replicas, and a durable pull consumer.

Streams keep acknowledged messages, as Kafka's and raftq's logs do. Work-queue retention would be
slower, and does not allow cumulative acks.

The core API of nats-py is used directly: its JetStream layer creates a future per message and has no batch publishing.
Debian's server is years old, so `NewNats` and `SyncedNats` run a recent one, built with Go from the official module.
"""

import asyncio
import itertools
import json
import shlex
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Sequence
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Any, ClassVar, Final, TypeVar

from raftq.bench.brokers.broker_processes import BrokerProcesses, free_ports
from raftq.bench.brokers.driver import (
    HOST,
    SHAPES,
    TIMEOUT_SECONDS,
    NodeLink,
    NotMeasured,
    ProcessDriver,
    QueueCatalogLink,
    find_program,
    install_path,
    program,
    queue_name,
)
from raftq.bench.brokers.load_generation import reported_rate
from raftq.bench.optional_packages import library
from raftq.errors import ConnectionFailed

CONSUMER: Final = "drain"
_PULL_MESSAGES: Final = 1_000
_PULLS: Final = 4
_FLOW_MAX: Final = 500
"""The most messages that the server covers with one acknowledgement."""
_START, _APPEND, _END = 0, 1, 3
"""Operations of a batch, as written in its reply subjects."""

_NAMES: Final = ("nats1", "nats2", "nats3")
_POLL_SECONDS: Final = 2.0
_CREATE_ATTEMPTS: Final = 15
_IN_FLIGHT_BYTES: Final = 32_000_000
_BATCHES_SINCE: Final = (2, 14)

_VERSION: Final = "2.15.3"
_MODULE: Final = f"github.com/nats-io/nats-server/v2@v{_VERSION}"
_TOOL_MODULE: Final = "github.com/nats-io/natscli/nats@v0.5.0"


async def _checked(work: Awaitable[Any]) -> Any:
    try:
        return await work
    except library("nats.errors").Error as error:
        raise ConnectionFailed(str(error)) from error


class NatsLink(NodeLink):
    """One connection. Messages in `_outgoing` are published in order by a task."""

    def __init__(self) -> None:
        super().__init__()
        self._client = library("nats.aio.client").Client()
        self._outgoing: deque[tuple[Any, ...]] = deque()
        """Subject, body, reply subject, and optionally headers."""
        self._has_output = asyncio.Event()
        self._inbox: str = self._client.new_inbox()

    async def _open(self, port: int) -> None:
        async def failed(error: object = "NATS closed the connection") -> None:
            self.fail(error)

        options = {"allow_reconnect": False, "max_reconnect_attempts": 1, "reconnect_time_wait": 0}
        url = f"nats://{HOST}:{port}"
        await _checked(self._client.connect(url, error_cb=failed, closed_cb=failed, **options))
        await _checked(self._client.subscribe(f"{self._inbox}.>", cb=self._on_message))
        self._spawn(self._write())

    @property
    def version(self) -> tuple[int, int, int]:
        version = self._client.connected_server_version
        return version.major, version.minor, version.patch

    async def request(self, subject: str, fields: dict[str, Any]) -> dict[str, Any]:
        """Call JetStream's API. Errors that it reports are part of the result."""
        body = json.dumps(fields).encode()
        reply = await _checked(self._client.request(f"$JS.API.{subject}", body, TIMEOUT_SECONDS))
        return dict(json.loads(reply.data))

    async def _on_message(self, message: Any) -> None:
        """Handle a message to the inbox."""

    async def _write(self) -> None:
        outgoing, publish = self._outgoing, self._client.publish
        while await self._has_output.wait():
            self._has_output.clear()
            while outgoing:
                await publish(*outgoing.popleft())

    async def close(self) -> None:
        await super().close()
        if self._client.is_connected:
            with suppress(OSError):
                await self._client.close()


class NatsPublisher(NatsLink):
    """Publishes to one stream. With `batched`, bulk messages form one long fast-ingest batch."""

    def __init__(self, stream: str, message_bytes: int, *, batched: bool) -> None:
        super().__init__()
        self._stream = stream
        self._body = b"x" * message_bytes
        self._is_batched = batched
        self._batch = ""
        """The start of the batch's reply subjects, once it has begun."""
        self._sent = self._stored = 0
        self._is_ended = False

    def send(self, bodies: Sequence[bytes]) -> None:
        reply = f"{self._inbox}.ack"
        self._outgoing += [(self._stream, body, reply) for body in bodies]
        self._has_output.set()

    def publish(self, count: int) -> None:
        if self._is_batched and count > 1 and not self._batch:
            # The first call fills the window; ask for at least two acknowledgements within it.
            self._batch = f"{self._inbox}.{min(count // 2, _FLOW_MAX)}.fail"
            self._add(1, self._body, _START)
            count -= 1
        if self._batch:
            self._add(count, self._body, _APPEND)
        else:
            self.send([self._body] * count)

    def _add(self, count: int, body: bytes, operation: int) -> None:
        stream, batch, first = self._stream, self._batch, self._sent + 1
        self._sent += count
        self._outgoing += [(stream, body, f"{batch}.{n}.{operation}.$FI") for n in range(first, first + count)]
        self._has_output.set()

    async def _on_message(self, message: Any) -> None:
        data = message.data
        if not data.startswith((b'{"stream"', b'{"type":"ack"')):
            self.fail(f"JetStream refused: {data.decode(errors='replace') or message.headers}")
        elif not self._batch:
            self.acknowledged(1)
        else:
            reply = json.loads(data)
            self._batch_stored(reply["seq" if "type" in reply else "count"])

    def _batch_stored(self, total: int) -> None:
        count, self._stored, sent = total - self._stored, total, self._sent
        if count:
            self.acknowledged(count)
            if self._sent == sent and not self._is_ended:
                # The load has stopped. Only the end of the batch acknowledges its last messages.
                self._is_ended = True
                self._add(1, b"", _END)


class NatsAppender(NatsPublisher):
    """Appends conditionally. Each message in flight has its own subject, and expects its last sequence."""

    def __init__(self, prefix: str, message_bytes: int) -> None:
        super().__init__(prefix, message_bytes, batched=False)
        self._new_subjects = (f"{prefix}-{number}" for number in itertools.count())
        self._idle: dict[str, int] = {}

    def send(self, bodies: Sequence[bytes]) -> None:
        for body in bodies:
            subject, last = self._idle.popitem() if self._idle else (next(self._new_subjects), 0)
            headers = {"Nats-Expected-Last-Subject-Sequence": str(last)}
            self._outgoing.append((subject, body, f"{self._inbox}.{subject}", headers))
        self._has_output.set()

    async def _on_message(self, message: Any) -> None:
        subject = message.subject.removeprefix(f"{self._inbox}.")
        self._idle[subject] = json.loads(message.data or b"{}").get("seq", 0)
        await super()._on_message(message)


class NatsConsumer(NatsLink):
    """Pulls from the stream's durable consumer. With `cumulative`, an ack covers all before it."""

    def __init__(self, stream: str, *, cumulative: bool) -> None:
        super().__init__()
        subject = f"$JS.API.CONSUMER.MSG.NEXT.{stream}.{CONSUMER}"
        self._pull = (subject, b"%d" % _PULL_MESSAGES, f"{self._inbox}.messages")
        self._is_cumulative = cumulative
        self._unsettled: list[str] = []
        self._last = ""
        self._settled = 0

    async def start(self) -> None:
        self._outgoing += [self._pull] * _PULLS
        self._has_output.set()

    async def _on_message(self, message: Any) -> None:
        if not message.reply:
            self.fail(f"JetStream ended a pull: {message.headers}")
            return
        if not self._arrived:
            self._loop.call_soon(self._pass_arrived)
        self._arrived.append(message.data)
        self._unsettled.append(message.reply)

    def settle(self, count: int) -> None:
        subjects = self._unsettled[count - 1 if self._is_cumulative else 0 : count]
        del self._unsettled[:count]
        self._last = subjects[-1]
        self._outgoing += [(subject, b"", "") for subject in subjects]
        self._pull_more(count)

    def _pull_more(self, count: int) -> None:
        before, self._settled = self._settled, self._settled + count
        self._outgoing += [self._pull] * (self._settled // _PULL_MESSAGES - before // _PULL_MESSAGES)
        self._has_output.set()

    async def settled(self) -> None:
        """Repeat the last ack and ask for a confirmation, which then covers the earlier ones."""
        if self._last:
            await _checked(self._client.request(self._last, b"", TIMEOUT_SECONDS))


class NatsReader(NatsConsumer):
    """Pulls from a consumer that takes no acks."""

    def settle(self, count: int) -> None:
        del self._unsettled[:count]
        self._pull_more(count)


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


class NewNats(Nats):
    """JetStream of a new version, as it is configured by default."""

    name: ClassVar[str] = "nats-new"
    package: ClassVar[str | None] = None

    @classmethod
    def server(cls) -> str:
        return str(install_path(f"nats-{_VERSION}") / "nats-server")

    @classmethod
    def missing(cls) -> list[str]:
        return [] if find_program(cls.server()) else [f"nats-server {_VERSION}"]

    @classmethod
    def install_command(cls) -> tuple[str, ...]:
        install = f"go install {_MODULE} && go install {_TOOL_MODULE}"
        return ("env", f"GOBIN={install_path(f'nats-{_VERSION}')}", "sh", "-c", install)

    async def generate_load(self, message_bytes: int, seconds: float) -> tuple[int, float, float]:
        tool = Path(self.server()).with_name("nats")
        if not tool.exists():
            raise NotMeasured(f"the nats command is missing; run: {shlex.join(self.install_command())}")
        messages, stream = int(2 * seconds * self.drained_per_second), queue_name(0)

        async def bench(node: str, options: str) -> float:
            where = f"--no-context --server {HOST}:{self._ports[node]}"
            words = f"{where} bench js {options} --stream {stream} --msgs {messages} --no-progress"
            return await reported_rate([str(tool), *words.split()], r"stats: ([\d,]+) msgs/sec")

        publish = f"pub fast {stream} --size {message_bytes} --max-outstanding-acks 16"
        published = await bench(self._leaders[0], publish)
        fetch = f"fetch --consumer {CONSUMER} --acks all --batch 10000"
        return messages, published, await bench(await self._create_consumer("all"), fetch)


class SyncedNats(NewNats):
    """The same, configured to sync before it acknowledges."""

    name: ClassVar[str] = "nats-synced"
    durability: ClassVar[str] = "synced on a majority"
    settings: ClassVar[str] = ", sync_interval: always"
