"""The client calls that the simulator's progress mode makes and times on slow hardware.

To check another call, add an `Exercise` to `EXERCISES`.

An exercise is an application with a client and a queue of its own. A run performs it once in each
phase, so its client carries what it has measured from one phase into the next.
"""

import asyncio
import itertools
from collections.abc import Awaitable, Callable, Sequence
from typing import ClassVar, Final, NamedTuple, TypeVar

from raftq.base.limits import DEFAULT_MESSAGE_BYTES
from raftq.client.client import DEFAULT_TIMEOUT, AsyncClient
from raftq.client.message import Message
from raftq.client.producing.receipts import Receipt
from raftq.errors import RaftqError
from raftq.sim.checks.message_ledger import Ledger, Position
from raftq.sim.checks.replicated_log import ViolationError
from raftq.sim.progress.conditions import BODY_BYTES_MIN, ELECTION, SLACK_SECONDS, Conditions, Cost
from raftq.sim.workloads.main_workload import SEPARATOR, delivery_of, payload_of

Outcome = TypeVar("Outcome")

CONNECT: Final = Cost(trips=3, commits=0)
"""TCP's handshake, raftq's, and the cluster's metadata."""
FIRST_USE: Final = Cost(trips=4, commits=1)
"""Looking a queue up, connecting to its leader, and opening a producer or session."""
CREATE: Final = Cost(trips=2, commits=4)
DESCRIBE: Final = Cost(trips=2, commits=2)
ONE_COMMIT: Final = Cost()

BACKLOG_MESSAGES: Final = 40
TICK_SECONDS: Final = 1.0


class EndedCall(NamedTuple):
    """A call that has ended, even by a violation. Times are in seconds."""

    name: str
    began: float
    seconds: float
    need: float
    bound: float


class CallHistory:
    """The calls of one run, on all client hosts.

    A call's time limit, its bound, follows from the run's conditions (`conditions.py`). What was sent and
    delivered is reported to the checker of messages (`checks/message_ledger.py`).

    Rules

    1. Nothing is broken, so a call that fails is a violation, like one that outlasts its bound.
    2. Consumers acknowledge at once, so a second delivery of a message is a violation.
    3. Clients have default settings, except that `timeout` is raised to the longest bound of their calls.
    """

    def __init__(self, conditions: Conditions, clock: Callable[[], float]) -> None:
        self.conditions = conditions
        """The conditions from which bounds follow."""
        self.ledger = Ledger()
        self.ended: list[EndedCall] = []
        self.queues: list[str] = []
        """The queues that have been created."""
        self.clock = clock
        self._excused_until = 0.0
        self._numbers = itertools.count(1)

    def timeout(self, cost: Cost) -> float:
        """The `timeout` of a client whose most expensive call has this cost."""
        return max(DEFAULT_TIMEOUT, self.conditions.bound(cost) + self._elections_seconds)

    def expect_elections(self) -> None:
        """Allow for two elections from now on: that time does not count against any call."""
        self.excuse(self._elections_seconds)

    def excuse(self, seconds: float) -> None:
        self._excused_until = max(self._excused_until, self.clock() + seconds)

    @property
    def _elections_seconds(self) -> float:
        return 2 * self.conditions.need(ELECTION) + SLACK_SECONDS

    async def timed(self, name: str, cost: Cost, call: Awaitable[Outcome]) -> Outcome:
        """Await a call. Raises: ViolationError if it fails or outlasts its bound."""
        began, need, bound = self.clock(), self.conditions.need(cost), self.conditions.bound(cost)
        task = asyncio.ensure_future(call)
        try:
            while not task.done():
                allowed = max(self._excused_until - began, 0) + bound
                left = began + allowed - self.clock()
                if left <= 0:
                    raise ViolationError(
                        f"{name}, begun at {began:.3f} s, did not end within its bound of "
                        f"{allowed:.1f} s; it needs {need:.2f} s"
                    )
                await asyncio.wait([task], timeout=left + 0.001)
            return task.result()
        except RaftqError as error:
            raise ViolationError(
                f"{name}, begun at {began:.3f} s, failed after {self.clock() - began:.1f} s; it "
                f"needs {need:.2f} s, and its bound is {bound:.1f} s: {type(error).__name__}: {error}"
            ) from None
        finally:
            task.cancel()
            bound += max(self._excused_until - began, 0)
            self.ended.append(EndedCall(name, began, self.clock() - began, need, bound))

    def body(self, queue: str, size: int) -> bytes:
        """A unique body of `size` bytes, which the ledger expects in this queue."""
        payload = f"{queue}-{next(self._numbers)}"
        self.ledger.attempted(queue, payload)
        return (payload.encode() + SEPARATOR).ljust(size, b".")

    def acknowledged(self, queue: str, receipt: Receipt, body: bytes) -> None:
        position = Position(queue, receipt.partition, receipt.offset)
        self.ledger.acknowledged(position, payload_of(body[:128]))

    def delivered(self, messages: Sequence[Message]) -> None:
        """Record deliveries, and check that each is its message's first. Raises: ViolationError."""
        for message in messages:
            self.ledger.delivered(delivery := delivery_of(message))
            if message.delivery_count > 1:
                raise ViolationError(
                    f"{delivery.payload} was redelivered at {self.clock():.3f} s (delivery "
                    f"{message.delivery_count}), although no consumer failed"
                )

    def settled(self, messages: Sequence[Message]) -> None:
        for message in messages:
            self.ledger.settled(delivery_of(message))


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
