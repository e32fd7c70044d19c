"""The client calls that the simulator's progress mode makes and times on slow hardware.

To check another call, add an `Exercise` to `EXERCISES`.

An exercise is an application with a client and a queue of its own. A run performs it once in each
phase, so its client carries what it has measured from one phase into the next.
"""

import asyncio
from collections.abc import Callable
from typing import ClassVar, Final

from raftq.base.limits import DEFAULT_MESSAGE_BYTES
from raftq.client.client import AsyncClient
from raftq.client.message import Message
from raftq.sim.checks.replication import ViolationError
from raftq.sim.progress.calls import CallHistory
from raftq.sim.progress.conditions import BODY_BYTES_MIN, Cost

CONNECT: Final = Cost(trips=3, commits=0)
"""TCP's handshake, raftq's, and the cluster's metadata."""
FIRST_USE: Final = Cost(trips=4, commits=1)
"""Looking a queue up, connecting to its leader, and opening a producer or session."""
CREATE: Final = Cost(trips=2, commits=4)
DESCRIBE: Final = Cost(trips=2, commits=2)
ONE_COMMIT: Final = Cost()

BACKLOG_MESSAGES: Final = 40
TICK_SECONDS: Final = 1.0


def transfer(size: int) -> Cost:
    """A send or receive of `size` bytes, which a node may have to forward."""
    return Cost(client_bytes=size, node_bytes=2 * size)


class Exercise:
    """The base class, with the checked forms of the common calls."""

    queue: ClassVar[str]

    def __init__(self, calls: CallHistory, new_client: Callable[[float], AsyncClient]) -> None:
        """Create the exercise's client. `new_client` creates a client with the given timeout."""
        self.calls = calls
        self.new_client = new_client
        self.message_bytes = calls.conditions.message
        self.backlog_bytes = calls.conditions.backlog
        self.client = new_client(calls.timeout(self.longest()))
        self._used: set[str] = set()

    def longest(self) -> Cost:
        """At least the cost of the most expensive call; the client's timeout follows from it."""
        return FIRST_USE.plus(ONE_COMMIT)

    async def perform(self) -> None:
        """Make the calls, and leave the queue empty. Raises: ViolationError."""
        raise NotImplementedError

    async def create(self, client: AsyncClient, queue: str) -> None:
        largest = max(DEFAULT_MESSAGE_BYTES, self.message_bytes)
        creating = client.create_queue(queue, max_message_bytes=largest)
        await self.calls.timed("create_queue", CREATE, creating)
        self.calls.queues.append(queue)

    def cost(self, use: str, cost: Cost) -> Cost:
        """`cost`, plus that of setting up if this is the client's first such `use`."""
        is_first = use not in self._used
        self._used.add(use)
        return cost.plus(FIRST_USE) if is_first else cost

    async def send(self, name: str, size: int, cost: Cost) -> None:
        body = self.calls.body(self.queue, size)
        sending = self.client.send(self.queue, body)
        receipt = await self.calls.timed(name, self.cost("send", cost), sending)
        self.calls.acknowledged(self.queue, receipt, body)

    async def receive_and_ack(self, name: str, cost: Cost, most: int = 1) -> int:
        """Receive messages that are known to be ready, and return their number."""
        cost = self.cost("receive", cost)
        receiving = self.client.receive(self.queue, max_messages=most)
        messages = await self.calls.timed(name, cost, receiving)
        if not messages:
            raise ViolationError(f"{name} returned nothing, although a message was ready")
        self.calls.delivered(messages)
        await self.calls.timed("ack", ONE_COMMIT, self.client.ack(messages))
        self.calls.settled(messages)
        return len(messages)

    async def consume(self, count: int) -> None:
        """Acknowledge this many messages through a new consumer."""
        messages: list[Message] = []
        async with self.client.consumer(self.queue) as consumer:
            async for message in consumer:
                self.calls.delivered([message])
                await message.ack()
                messages.append(message)
                if len(messages) == count:
                    break
            await consumer.flush()
        self.calls.settled(messages)


class Small(Exercise):
    """Small messages, one at a time."""

    queue = "small"

    async def perform(self) -> None:
        for _ in range(2):
            await self.send("send", BODY_BYTES_MIN, ONE_COMMIT)
            await self.receive_and_ack("receive", ONE_COMMIT)


class Large(Exercise):
    """The largest message."""

    queue = "large"

    def longest(self) -> Cost:
        return FIRST_USE.plus(transfer(self.message_bytes))

    async def perform(self) -> None:
        cost = transfer(self.message_bytes)
        await self.send("large send", self.message_bytes, cost)
        await self.receive_and_ack("large receive", cost)


class Backlog(Exercise):
    """Many messages in one call, and a consumer that works them off."""

    queue = "backlog"

    def longest(self) -> Cost:
        # A consumer starts with a small prefetch, which takes a few round trips to grow.
        return FIRST_USE.plus(transfer(self.backlog_bytes)).plus(Cost(trips=6, commits=6))

    async def perform(self) -> None:
        calls, total = self.calls, self.backlog_bytes
        size = min(max(total // BACKLOG_MESSAGES, BODY_BYTES_MIN), DEFAULT_MESSAGE_BYTES)
        bodies = [calls.body(self.queue, size) for _ in range(total // size)]
        cost = self.cost("send", transfer(total).plus(ONE_COMMIT))
        receipts = await calls.timed("send_many", cost, self.client.send_many(self.queue, bodies))
        for receipt, body in zip(receipts, bodies, strict=True):
            calls.acknowledged(self.queue, receipt, body)
        await calls.timed("consumer", self.longest(), self.consume(len(bodies)))


class Transacting(Exercise):
    """A transaction that replaces one message by another."""

    queue = "transacting"

    def longest(self) -> Cost:
        return FIRST_USE.plus(Cost(trips=3, commits=3))

    async def perform(self) -> None:
        await self.send("send", BODY_BYTES_MIN, ONE_COMMIT)
        await self.calls.timed("transaction", self.longest(), self._transact())
        await self.receive_and_ack("receive", ONE_COMMIT)

    async def _transact(self) -> None:
        body = self.calls.body(self.queue, BODY_BYTES_MIN)
        async with self.client.transaction() as tx:
            messages = await tx.receive(self.queue)
            if not messages:
                raise ViolationError("a transaction received nothing, although a message was ready")
            self.calls.delivered(messages)
            await tx.send(self.queue, body)
            await tx.ack(messages)
        self.calls.settled(messages)
        self.calls.acknowledged(self.queue, tx.receipts[0], body)


class Administering(Exercise):
    """A new client, which creates a queue and describes the others."""

    queue = "administered"

    async def perform(self) -> None:
        calls = self.calls
        client = self.new_client(calls.timeout(CREATE))
        await calls.timed("connect", CONNECT, client.connect())
        await self.create(client, f"{self.queue}{len(calls.queues)}")
        for name in (calls.queues[-1], Large.queue, Backlog.queue):
            if name in calls.queues:
                queue = await calls.timed("describe_queue", DESCRIBE, client.describe_queue(name))
                if queue.dead or queue.depth:
                    raise ViolationError(f"{name} should be empty, but has {queue.counts}")
        await calls.timed("close", ONE_COMMIT, client.close())


class Ticker(Exercise):
    """A bystander on another host, which sends a small message each second during the exercises."""

    queue = "ticks"
    is_stopping = False

    def longest(self) -> Cost:
        return FIRST_USE.plus(self._tick_cost())

    def _tick_cost(self) -> Cost:
        """A tick may wait for the entry before it, and for another exercise's bytes."""
        return Cost(commits=2, node_bytes=max(self.message_bytes, self.backlog_bytes))

    async def perform(self) -> None:
        """Send until `is_stopping` is set, then receive it all."""
        waiting = 0
        while not self.is_stopping:
            await self.send("bystander's send", BODY_BYTES_MIN, self._tick_cost())
            waiting += 1
            await asyncio.sleep(TICK_SECONDS)
        while waiting:
            cost = transfer(waiting * 4 * BODY_BYTES_MIN)
            waiting -= await self.receive_and_ack("receive", cost, waiting)
        self.is_stopping = False


EXERCISES: Final[tuple[type[Exercise], ...]] = (Small, Large, Backlog, Transacting, Administering)
