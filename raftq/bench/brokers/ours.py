"""raftq itself, through its public client, which publishes and receives lists."""

import asyncio
import math
from collections import deque
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import ClassVar, Final

from raftq.bench.brokers.client_link import ClientLink
from raftq.bench.brokers.peer import BlockingConsumer, Peer, Publisher
from raftq.bench.processes import Processes
from raftq.bench.workloads import LISTS, LISTS_IN_FLIGHT, RECEIVE_MESSAGES, consume_blocking
from raftq.client.client import AsyncClient
from raftq.client.message import Message
from raftq.errors import ConnectionFailed, Corrupted
from raftq.past.verify import verify_logs
from raftq.version import VERSION

_WAIT_SECONDS: Final = 1.0


class RaftqLink(ClientLink):
    """A client of its own."""

    def __init__(self, client: AsyncClient, queue: str) -> None:
        super().__init__()
        self._client = client
        self._queue = queue

    def _error(self, reason: object) -> BaseException:
        """Errors such as Corrupted must end the comparison, not just one workload."""
        return reason if isinstance(reason, BaseException) else super()._error(reason)

    async def close(self) -> None:
        await super().close()
        await self._client.close(flush=False)


class RaftqPublisher(RaftqLink):
    """Publishes lists, each by a task that goes on with the next one when it is acknowledged."""

    def __init__(self, client: AsyncClient, queue: str, message_bytes: int) -> None:
        super().__init__(client, queue)
        self._bodies = [b"x" * message_bytes] * LISTS[message_bytes]
        self._wanted = 0
        """Messages that no task has taken yet."""
        self._asking = 0
        """Tasks that will look for something to send before anybody else runs, or as soon as they run."""
        self._alone: deque[bytes] = deque()
        """What is to be sent by itself, and no task has taken yet."""

    def publish(self, count: int) -> None:
        self._wanted += count
        for _ in range(math.ceil(self._wanted / len(self._bodies)) - self._asking):
            self._asking += 1
            self._spawn(self._publish())

    async def _publish(self) -> None:
        self._asking -= 1
        while count := min(self._wanted, len(self._bodies)):
            self._wanted -= count
            if count == 1:
                await self._client.send(self._queue, self._bodies[0])
            else:
                await self._client.send_many(self._queue, self._bodies[:count])
            self._asking += 1
            self.acknowledged(count)
            self._asking -= 1

    def send(self, bodies: Sequence[bytes]) -> None:
        self._alone += bodies
        for _ in range(len(self._alone) - self._asking):
            self._asking += 1
            self._spawn(self._send())

    async def _send(self) -> None:
        """As a program does that has one message at a time."""
        self._asking -= 1
        while self._alone:
            await self._client.send(self._queue, self._alone.popleft())
            self._asking += 1
            self.acknowledged(1)
            self._asking -= 1


class RaftqConsumer(RaftqLink):
    """Receives and acknowledges lists; the next one is on its way while the last one is handled."""

    def __init__(self, client: AsyncClient, queue: str) -> None:
        super().__init__(client, queue)
        self._unsettled: deque[Message] = deque()
        self._room = asyncio.Event()
        self._receiving: asyncio.Task[None] | None = None

    async def start(self) -> None:
        self._receiving = self._spawn(self._receive())

    async def _receive(self) -> None:
        while True:
            if room := RECEIVE_MESSAGES - len(self._unsettled):
                found = await self._client.receive(
                    self._queue, max_messages=room, wait=_WAIT_SECONDS
                )
                self._unsettled += found
                if found:
                    self.received([message.body for message in found])
            else:
                self._room.clear()
                await self._room.wait()

    def settle(self, count: int) -> None:
        self._spawn(self._client.ack([self._unsettled.popleft() for _ in range(count)]))
        self._room.set()

    async def settled(self) -> None:
        await asyncio.gather(*(task for task in self._tasks if task is not self._receiving))


class Raftq(Peer):
    """Three nodes of this very version."""

    name: ClassVar[str] = "raftq"
    durability: ClassVar[str] = "synced on a majority"
    drained_per_second: ClassVar[int] = 500_000

    def __init__(self) -> None:
        self.version = VERSION
        self._nodes: Processes | None = None

    @property
    def nodes(self) -> Processes:
        assert self._nodes is not None, "start() comes first"
        return self._nodes

    async def start(self, directory: Path) -> None:
        self._nodes = Processes(data=directory)
        await self._nodes.start()

    async def prepare(self, queues: int = 1) -> None:
        async with self.nodes.client() as client:
            for queue in await client.list_queues():
                await client.delete_queue(queue.name, force=True)
            for number in range(queues):
                await client.create_queue(queue_name(number), partitions=1)

    def shapes(self, message_bytes: int) -> Sequence[tuple[int, int]]:
        return ((1, LISTS_IN_FLIGHT * LISTS[message_bytes]),)

    async def connect(self, message_bytes: int, queue: int = 0) -> Publisher:
        client = await self.nodes.client().connect()
        return RaftqPublisher(client, queue_name(queue), message_bytes)

    async def consume(self) -> RaftqConsumer:
        return RaftqConsumer(await self.nodes.client().connect(), queue_name(0))

    def blocking_consumer(self) -> BlockingConsumer:
        return partial(consume_blocking, self.nodes.url, queue_name(0))

    async def kill_leader(self) -> None:
        async with self.nodes.client() as client:
            (partition,) = (await client.describe_queue(queue_name(0))).partitions
        if partition.leader is None:
            raise ConnectionFailed("the queue has no leader that could be killed")
        self.nodes.kill(partition.leader)

    async def count_syncs(self) -> int | None:
        return await self.nodes.count_syncs()

    async def stop(self) -> None:
        if self._nodes is not None:
            self._nodes.kill_all()

    def audit(self, directory: Path) -> bool:
        checked, problems = verify_logs([directory])
        problems += [f"{each.directory.path}: {text}" for each in checked for text in each.problems]
        if problems:
            raise Corrupted(f"raftq's logs are not sound: {problems[0]}")
        return True

    def process_ids(self) -> list[int]:
        return [self.nodes.process_id(name) for name in self.nodes.names]


def queue_name(queue: int) -> str:
    """Of the queue with that number."""
    return f"bench{queue}"
