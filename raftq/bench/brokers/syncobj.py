"""The benchmark driver for a queue built on pysyncobj, a Python library that replicates objects with Raft.

The library has no server, client or consumer acks. `syncobj_node` adds a server and this module a
client. A message is removed when it is delivered.
"""

import asyncio
import sys
from collections.abc import Sequence
from functools import partial
from importlib.metadata import version
from pathlib import Path
from typing import Any, ClassVar, Final

import msgspec

from raftq.bench.brokers.broker_processes import BrokerProcesses, free_ports
from raftq.bench.brokers.driver import HOST
from raftq.bench.brokers.ordered import OrderedDriver, OrderedLink, PullingConsumer
from raftq.errors import ConnectionFailed

_NODE: Final = Path(__file__).with_name("syncobj_node.py")
_COMMAND_BYTES: Final = 100_000
"""The library keeps thousands of commands in memory."""


def request(*words: object) -> bytes:
    data = msgspec.msgpack.encode(words)
    return len(data).to_bytes(4) + data


class SyncObjLink(OrderedLink[Any]):
    """One connection to a node. Each reply follows its size (i32)."""

    def __init__(self, queue: str = "", message_bytes: int = 0) -> None:
        super().__init__()
        self._queue = queue
        self._body = b"x" * message_bytes
        self._most = max(_COMMAND_BYTES // max(message_bytes, 1), 1)
        self._data = bytearray()

    def data_received(self, data: bytes) -> None:
        self._data += data
        while len(self._data) >= (end := 4 + int.from_bytes(self._data[:4])):
            reply = msgspec.msgpack.decode(bytes(self._data[4:end]))
            del self._data[:end]
            self.replied(reply)

    def publish(self, count: int) -> None:
        self.store([self._body] * count)

    def store(self, bodies: Sequence[bytes]) -> None:
        for begin in range(0, len(bodies), self._most):
            part = bodies[begin : begin + self._most]
            self.write(request("put", self._queue, part), partial(self._stored, len(part)))

    def _stored(self, count: int, _reply: None) -> None:
        self.acknowledged(count)


class SyncObjConsumer(PullingConsumer[Any]):
    """Receives batches as they were published. There is nothing to acknowledge."""

    def __init__(self, link: SyncObjLink, queue: str) -> None:
        super().__init__(link, link)
        self._take = request("take", queue)

    def pull(self) -> bytes:
        return self._take

    def take(self, reply: Any) -> list[bytes]:
        bodies: list[bytes] = reply
        return bodies

    def acknowledgement(self, _count: int) -> bytes:
        return b""

    async def settled(self) -> None: ...


class PySyncObj(OrderedDriver):
    """Batches of messages in replicated queues, with a journal on disk."""

    nodes: ClassVar[tuple[str, ...]] = ("syncobj1", "syncobj2", "syncobj3")
    name: ClassVar[str] = "pysyncobj"
    durability: ClassVar[str] = "held by a majority, not synced"
    drained_per_second: ClassVar[int] = 100_000

    def __init__(self) -> None:
        self.version = version("pysyncobj")
        self._ports: dict[str, int] = {}
        """Each node's client port, by its address in the cluster."""

    async def start(self, directory: Path) -> None:
        ports = await free_ports(2 * len(self.nodes))
        addresses = [f"{HOST}:{port}" for port in ports[: len(self.nodes)]]
        self._ports = dict(zip(addresses, ports[len(self.nodes) :], strict=True))
        self.children = children = BrokerProcesses(directory)
        for name, (own, port) in zip(self.nodes, self._ports.items(), strict=True):
            (directory / name).mkdir()
            others = [address for address in addresses if address != own]
            node = [sys.executable, "-P", str(_NODE), str(directory / name), str(port)]
            children.start(name, [*node, own, *others], {})
        await children.until(self._serves)

    async def _serves(self) -> bool:
        for address in self._ports:
            await self._leader(address)
        return True

    async def _leader(self, address: str | None = None) -> str:
        """The leader's address, from this node or a running one. Raises: ConnectionFailed."""
        port = self._ports[address or list(self._ports)[self.first_running()]]
        async with await SyncObjLink().connect(port) as link:
            leader: str | None = await link.call(request("leader"))
        if leader is None:
            raise ConnectionFailed("the nodes have no leader")
        return leader

    async def prepare(self, queues: int = 1) -> None:  # noqa: ARG002 - queues exist implicitly.
        async with await self.connect(0) as link:
            await link.call(request("clear"))

    async def connect(self, message_bytes: int, queue: int = 0) -> SyncObjLink:
        return await SyncObjLink(str(queue), message_bytes).connect(self._ports[await self._leader()])

    async def consume(self) -> SyncObjConsumer:
        return SyncObjConsumer(await self.connect(0), "0")

    async def kill_leader(self) -> None:
        leader = list(self._ports).index(await self._leader())
        await asyncio.to_thread(self.children.kill, self.nodes[leader])
