"""The benchmark driver for Redis streams: a primary and two replicas. Each batch waits for one replica.

In RESP 2, a command is an array of strings, and a reply is a value or an array:

    *count, then its elements      $size, then so many bytes      :number      +text      -error
"""

from collections import deque
from collections.abc import Sequence
from pathlib import Path
from typing import ClassVar, Final

from raftq.bench.brokers.broker_processes import BrokerProcesses, free_ports
from raftq.bench.brokers.driver import HOST, NotMeasured, program, queue_name
from raftq.bench.brokers.ordered import OrderedDriver, OrderedLink, PullingConsumer

_GROUP: Final = "drain"
_READ_MESSAGES: Final = 1_000
_WAIT_MILLIS: Final = 100
_LINE_END: Final = b"\r\n"
_ARRAY, _BULK, _ERROR = b"*$-"
_SETTINGS: Final = {
    "bind": HOST,
    "appendonly": "yes",
    "appendfsync": "always",
    "repl-diskless-sync-delay": "0",  # A new replica need not wait for others.
}

Reply = list[bytes]


def command(*words: str | bytes) -> bytes:
    """One command, as a client sends it."""
    texts = [word.encode() if isinstance(word, str) else word for word in words]
    return b"*%d\r\n" % len(texts) + b"".join([b"$%d\r\n%b\r\n" % (len(t), t) for t in texts])


_WAIT: Final = command("WAIT", "1", "0")
"""Returns, without a timeout, when one replica has all that this connection has written."""


class RedisLink(OrderedLink[Reply]):
    """One connection."""

    def __init__(self, stream: str = "", body: bytes = b"") -> None:
        super().__init__()
        self._stream = stream
        self._message = self._encode(body)
        self._rest = b""
        self._reply: Reply = []
        """The texts and numbers of the reply that is being read, without its structure."""
        self._missing = 1
        """Values that it still lacks."""

    def _encode(self, body: bytes) -> bytes:
        return command("XADD", self._stream, "*", "body", body)

    def publish(self, count: int) -> None:
        self._store(self._message * count, count)

    def store(self, bodies: Sequence[bytes]) -> None:
        self._store(b"".join(map(self._encode, bodies)), len(bodies))

    def _store(self, commands: bytes, count: int) -> None:
        self.write(commands + _WAIT, lambda _: self.acknowledged(count), count=count + 1)

    def data_received(self, data: bytes) -> None:
        data = self._rest + data if self._rest else data
        position = 0
        while (end := data.find(_LINE_END, position)) >= 0:
            kind, text = data[position], data[position + 1 : end]
            end += 2
            if kind == _ARRAY:
                self._missing += int(text)
            elif kind == _BULK:
                begin, end = end, end + int(text) + 2
                if end > len(data):
                    break
                self._reply.append(data[begin : end - 2])
            elif kind == _ERROR:
                self.fail(f"Redis refused: {text.decode('utf-8', 'replace')}")
                return
            else:
                self._reply.append(text)
            position = end
            self._missing -= 1
            if not self._missing:
                reply, self._reply, self._missing = self._reply, [], 1
                self.replied(reply)
        self._rest = data[position:]


class RedisConsumer(PullingConsumer[Reply]):
    """A member of the group."""

    def __init__(self, reader: RedisLink, settler: RedisLink, stream: str, name: str) -> None:
        super().__init__(reader, settler)
        self._stream = stream
        member = ("XREADGROUP", "GROUP", _GROUP, name, "COUNT", str(_READ_MESSAGES), "BLOCK", "0")
        self._pull = command(*member, "STREAMS", stream, ">")
        self._ids: deque[bytes] = deque()

    def pull(self) -> bytes:
        return self._pull

    def take(self, reply: Reply) -> list[bytes]:
        """Return the bodies. A reply is the stream's name, then each message's id, field name and body."""
        self._ids += reply[1::3]
        return reply[3::3]

    def acknowledgement(self, count: int) -> bytes:
        ids = [self._ids.popleft() for _ in range(count)]
        return command("XACK", self._stream, _GROUP, *ids)

    async def settled(self) -> None:
        await self._settler.call(_WAIT)


class RedisReader(PullingConsumer[Reply]):
    """Reads the stream outside the group."""

    def __init__(self, link: RedisLink, stream: str) -> None:
        super().__init__(link, link)
        self._words = ("XREAD", "COUNT", str(_READ_MESSAGES), "BLOCK", "0", "STREAMS", stream)
        self._last = b"0"

    def pull(self) -> bytes:
        return command(*self._words, self._last)

    def take(self, reply: Reply) -> list[bytes]:
        self._last = reply[-3]
        return reply[3::3]

    def acknowledgement(self, _count: int) -> bytes:
        return b""

    async def settled(self) -> None: ...


class Redis(OrderedDriver):
    """Streams with a consumer group."""

    nodes: ClassVar[tuple[str, ...]] = ("redis1", "redis2", "redis3")
    name: ClassVar[str] = "redis"
    drained_per_second: ClassVar[int] = 50_000
    durability: ClassVar[str] = "synced on two of three, which elect nobody"
    package: ClassVar[str | None] = "redis-server"
    programs: ClassVar[tuple[str, ...]] = ("redis-server",)
    singles_shape: ClassVar[tuple[int, int]] = (1, 1_000)

    def __init__(self) -> None:
        self._port = 0
        self._consumers = 0

    async def start(self, directory: Path) -> None:
        ports = await free_ports(len(self.nodes))
        self._port = ports[0]
        self.children = children = BrokerProcesses(directory)
        for name, port in zip(self.nodes, ports, strict=True):
            (directory / name).mkdir()
            own = {"port": str(port), "dir": str(directory / name)}
            if port != self._port:
                own["replicaof"] = f"{HOST} {self._port}"
            settings = [word for key, value in (_SETTINGS | own).items() for word in (f"--{key}", value)]
            children.start(name, [program("redis-server"), *settings], {})
        await children.until(self._serves)

    async def _serves(self) -> bool:
        """Whether both replicas follow."""
        async with await RedisLink().connect(self._port) as link:
            self.version = (await link.call(command("HELLO")))[3].decode("ascii")
            return await link.call(command("WAIT", "2", str(_WAIT_MILLIS))) == [b"2"]

    async def prepare(self, queues: int = 1) -> None:
        async with await RedisLink().connect(self._port) as link:
            await link.call(command("FLUSHALL"))
            for stream in map(queue_name, range(queues)):
                await link.call(command("XGROUP", "CREATE", stream, _GROUP, "0", "MKSTREAM"))

    async def connect(self, message_bytes: int, queue: int = 0) -> RedisLink:
        return await RedisLink(queue_name(queue), b"x" * message_bytes).connect(self._port)

    async def consume(self) -> RedisConsumer:
        self._consumers += 1
        name = f"consumer{self._consumers}"
        return RedisConsumer(await self.connect(0), await self.connect(0), queue_name(0), name)

    async def prepare_singles(self) -> None:
        await self.prepare()

    async def rewind(self) -> None:
        async with await self.connect(0) as link:
            await link.call(command("XGROUP", "DESTROY", queue_name(0), _GROUP))
            await link.call(command("XGROUP", "CREATE", queue_name(0), _GROUP, "0"))

    async def reader(self) -> RedisReader:
        return RedisReader(await self.connect(0), queue_name(0))

    async def kill_leader(self) -> None:
        raise NotMeasured("no replica becomes the primary by itself")
