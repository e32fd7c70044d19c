"""The benchmark driver for RabbitMQ: a quorum queue on three nodes, publisher confirms, and cumulative acks.

The nodes are started by the script behind the package's wrapper, which would switch to another user.
They have their own port mapper (epmd), cookie and directories, and do not read /etc. A queue's leader
is the node that declared it, so clients connect to that node while it runs.
"""

import asyncio
import os
import secrets
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path
from typing import ClassVar, Final

from raftq.bench.brokers.driver import (
    BlockingConsumer,
    NotMeasured,
    ProcessDriver,
    QueueCatalogLink,
    install_path,
    program,
    queue_name,
)
from raftq.bench.brokers.job_queue import JobQueue, QueueFeatures, RaftCounters
from raftq.bench.brokers.links import HOST
from raftq.bench.brokers.processes import READY_SECONDS, BrokerProcesses, free_ports, run_tool
from raftq.bench.brokers.rabbitmq_client import (
    QUORUM,
    STREAM,
    RabbitCatalog,
    RabbitLink,
    RabbitReader,
    consume_blocking,
)
from raftq.bench.brokers.rabbitmq_counters import ErlangNode
from raftq.bench.brokers.rabbitmq_jobs import RabbitQueue
from raftq.errors import ConnectionFailed

_NAMES: Final = ("rabbit1", "rabbit2", "rabbit3")
_DEBIAN: Final = Path("/usr/lib/rabbitmq/bin")
_DEBIAN_ERLANG: Final = Path("/usr/lib/erlang/bin")
_NEW_VERSION: Final = "4.2.5"
_LOOPBACK: Final = "-kernel inet_dist_use_interface {127,0,0,1}"
_MISSING: Final = {
    "key_order": "quorum queues do not order by key",
    "delays": "quorum queues have no delay per message",
    "dedup": "quorum queues do not deduplicate",
    "quota_bytes_per_second": "it has no rate quota",
}
"""Fields of `QueueFeatures`, and why they are not measured."""


class RabbitMQ(ProcessDriver):
    """Runs Debian's RabbitMQ, with quorum queues."""

    nodes: ClassVar[tuple[str, ...]] = _NAMES
    name: ClassVar[str] = "rabbitmq"
    durability: ClassVar[str] = "synced on a majority"
    package: ClassVar[str | None] = "rabbitmq-server"
    programs: ClassVar[tuple[str, ...]] = ("rabbitmq-server", "rabbitmqctl", "epmd")
    libraries: ClassVar[tuple[str, ...]] = ("pika",)
    deletes_acknowledged: ClassVar[bool] = True

    def __init__(self) -> None:
        self._ports: list[int] = []
        self._queues = 0
        self._job_queues: list[str] = []
        self._first: ErlangNode | None = None

    @classmethod
    def directories(cls) -> list[Path]:
        """Where its programs are looked for first. Debian's wrappers switch to another user."""
        return [_DEBIAN, _DEBIAN_ERLANG]

    @property
    def url(self) -> str:
        """The AMQP URL of the first node."""
        return f"amqp://guest:guest@{HOST}:{self._ports[0]}//"

    def _program(self, name: str) -> str:
        found = (str(each / name) for each in self.directories() if (each / name).exists())
        return next(found, None) or program(name)

    async def start(self, directory: Path) -> None:
        mapper, *ports = await free_ports(1 + 2 * len(self.nodes))
        self._ports = ports[: len(self.nodes)]
        peer_ports = ports[len(self.nodes) :]
        self.children = children = BrokerProcesses(directory)
        common = _common_environment(directory, mapper, self.nodes)
        common["PATH"] = os.pathsep.join([*map(str, self.directories()), *os.get_exec_path()])
        children.start("epmd", [self._program("epmd"), "-address", HOST, "-port", str(mapper)], common)
        for name, port, peers in zip(self.nodes, self._ports, peer_ports, strict=True):
            own = {
                "RABBITMQ_NODENAME": f"{name}@localhost",
                "RABBITMQ_NODE_IP_ADDRESS": HOST,
                "RABBITMQ_NODE_PORT": str(port),
                "RABBITMQ_DIST_PORT": str(peers),
            }
            children.start(name, [self._program("rabbitmq-server")], common | own)
        for port in self._ports:
            await children.until(partial(self._listens, port))
        if len(self.nodes) > 1:
            await _wait_for_all(self._program("rabbitmqctl"), common)
        call = [self._program("erl_call"), "-address", f"{HOST}:{peer_ports[0]}", "-R"]
        self._first = ErlangNode(call, common, directory / "data" / f"{_NAMES[0]}@localhost")
        self._queues, self._job_queues = 0, []

    async def _listens(self, port: int) -> bool:
        async with await RabbitLink("").connect(port) as link:
            self.version = link.version
        return True

    async def prepare(self, queues: int = 1) -> None:
        while self._job_queues:
            async with await RabbitLink(self._job_queues.pop()).connect(self._ports[0]) as link:
                await link.delete()
        for queue in range(max(queues, self._queues)):
            async with await self.connect(0, queue) as link:
                await link.delete()
                if queue < queues:
                    await link.declare(QUORUM)
        self._queues = queues

    async def connect(self, message_bytes: int, queue: int = 0) -> RabbitLink:
        """Connect to the node that declared the queue, or to the next one if that was killed."""
        node = queue % len(_NAMES)
        if not self.children.is_running(_NAMES[node]):
            node = (node + 1) % len(_NAMES)
        return await RabbitLink(queue_name(queue), message_bytes).connect(self._ports[node])

    async def consume(self) -> RabbitLink:
        return await self.connect(0)

    async def prepare_singles(self) -> None:
        """Replace the queues with one stream. It would store pipelined messages together, in chunks."""
        await self.prepare(0)
        self._queues = 1
        async with await self.connect(0) as link:
            await link.declare(STREAM)

    async def reader(self) -> RabbitReader:
        return await RabbitReader(queue_name(0)).connect(self._ports[0])

    def blocking_consumer(self) -> BlockingConsumer:
        return partial(consume_blocking, self._ports[0], queue_name(0))

    def require(self, features: QueueFeatures) -> None:
        for field, reason in _MISSING.items():
            if getattr(features, field):
                raise NotMeasured(reason)

    async def job_queue(self, name: str, features: QueueFeatures) -> JobQueue:
        """Declare a queue. Queues never share a Raft group; colocated ones share a leader and its log."""
        queue = RabbitQueue(self._ports, name, features)
        for port, declared, arguments in queue.declarations():
            async with await RabbitLink(declared).connect(port) as link:
                self._job_queues.append(declared)
                await link.declare(arguments)
        return queue

    @asynccontextmanager
    async def catalog(self, number: int) -> AsyncIterator[QueueCatalogLink]:
        async with await RabbitCatalog("").connect(self._ports[number % len(_NAMES)]) as link:
            yield link

    async def counters(self) -> RaftCounters:
        assert self._first is not None, "start() comes first"
        return await self._first.counters()

    async def snapshot(self, _quiet_queue: str) -> int | None:
        assert self._first is not None, "start() comes first"
        return await self._first.checkpoint()

    async def kill_leader(self) -> None:
        await asyncio.to_thread(self.children.kill, _NAMES[0])


class NewRabbitMQ(RabbitMQ):
    """A recent version, from conda-forge."""

    name: ClassVar[str] = "rabbitmq-new"
    package: ClassVar[str | None] = None

    @classmethod
    def directories(cls) -> list[Path]:
        return [_prefix() / "lib/rabbitmq/sbin", _prefix() / "bin", _prefix() / "lib/erlang/bin"]

    @classmethod
    def missing(cls) -> list[str]:
        is_here = (cls.directories()[0] / "rabbitmq-server").exists()
        return [] if is_here else [f"rabbitmq-server {_NEW_VERSION}"]

    @classmethod
    def install_command(cls) -> tuple[str, ...]:
        create = ("micromamba", "create", "--yes", "--prefix", str(_prefix()))
        return (*create, "--channel", "conda-forge", f"rabbitmq-server={_NEW_VERSION}")


def _prefix() -> Path:
    return install_path(f"rabbitmq-{_NEW_VERSION}")


def _common_environment(directory: Path, mapper: int, nodes: Sequence[str]) -> dict[str, str]:
    """What the nodes and their tool share. The cookie is in the home directory, readable by us."""
    cookie = directory / ".erlang.cookie"
    cookie.write_text(secrets.token_hex(16), "ascii")
    cookie.chmod(0o400)
    (directory / "enabled_plugins").write_text("[].\n", "ascii")
    lines = ["cluster_formation.peer_discovery_backend = classic_config"]
    lines += [
        f"cluster_formation.classic_config.nodes.{number} = {name}@localhost" for number, name in enumerate(nodes, 1)
    ]
    (directory / "rabbitmq.conf").write_text("\n".join(lines) + "\n", "ascii")
    return {
        "HOME": str(directory),
        "ERL_EPMD_ADDRESS": HOST,
        "ERL_EPMD_PORT": str(mapper),
        "RABBITMQ_ALLOW_INPUT": "1",  # The script then execs the node.
        "RABBITMQ_CONF_ENV_FILE": str(directory / "no-environment"),
        "RABBITMQ_CONFIG_FILE": str(directory / "rabbitmq.conf"),
        "RABBITMQ_ENABLED_PLUGINS_FILE": str(directory / "enabled_plugins"),
        "RABBITMQ_MNESIA_BASE": str(directory / "data"),
        "RABBITMQ_LOG_BASE": str(directory / "logs"),
        "RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS": f"{_LOOPBACK} -noinput",
    }


async def _wait_for_all(control: str, environment: dict[str, str]) -> None:
    """Wait until the three nodes know each other: a queue declared before has fewer replicas.

    Raises: ConnectionFailed.
    """
    wait = ["await_online_nodes", str(len(_NAMES)), "--timeout", str(int(READY_SECONDS))]
    own = environment | {"RABBITMQ_CTL_ERL_ARGS": _LOOPBACK}
    status, output = await run_tool([control, "-n", f"{_NAMES[0]}@localhost", *wait], own)
    if status:
        raise ConnectionFailed(f"the nodes did not form a cluster: {output}")
