"""A shop's queues on a simulated node, with planted incidents. Its program notes what really happened.

payments    a slow dependency; errors with ids in them, retries with backoff, and dead letters
emails      a burst
thumbnails  a fleet that dies for good
orders      healthy, with two subscriptions and delayed messages
"""

import asyncio
import random
from collections import defaultdict
from dataclasses import dataclass, field

from support.server_world import CLIENT_PORT, ServerCluster

from raftq.client.client import AsyncClient

BACKOFF = 2.0
DELAY = 20.0
SLOTS = 4
POISON = b"customer-13"


@dataclass
class Attempt:
    key: bytes
    number: int
    due: float
    delivered: float
    in_flight: float
    outcome: str


@dataclass
class Truth:
    """By the client's clock, for one subscription."""

    attempts: dict[bytes, list[Attempt]] = field(default_factory=lambda: defaultdict(list))
    """By the message's body."""
    due: dict[bytes, float] = field(default_factory=dict)
    """Of the messages that wait now."""

    def all_attempts(self):
        return [attempt for attempts in self.attempts.values() for attempt in attempts]


class Shop:
    """Each queue gets `rate` messages a second, which keep half of its slots busy."""

    def __init__(self, *, seconds, rate, seed=1):
        self.seconds = seconds
        self.rate = rate
        self.draw = random.Random(seed)
        self.truths = {(queue, "default"): Truth() for queue in ("payments", "emails", "thumbnails", "orders")}
        self.truths["orders", "ledger"] = Truth()

    def record(self, directory):
        """Run the workload, and write the node's data directory into `directory`."""
        with ServerCluster("n1", groups=1) as world:
            self.environment = world.client_environment
            world.carry_out(self._run, seconds=3 * self.seconds)
            world.run(1)
            disk = world.machines["n1"].disk
            for path in disk.paths():
                target = directory / "n1" / path
                target.parent.mkdir(parents=True, exist_ok=True)
                target.write_bytes(disk.contents(path))
        return self

    def _now(self):
        return asyncio.get_running_loop().time()

    def _is_between(self, start, stop):
        """The bounds are shares of the run."""
        return start <= (self._now() - self.began) / self.seconds < stop

    async def _run(self, client):
        await client.create_queue("payments", delivery_limit=3, visibility_timeout=600)
        for queue in ("emails", "thumbnails", "orders"):
            await client.create_queue(queue, visibility_timeout=600)
        await client.subscribe("orders", "ledger")
        self.began = self._now()
        await asyncio.gather(
            *(self._produce(client, queue) for queue, name in self.truths if name == "default"),
            *(self._fleet(queue, subscription) for queue, subscription in self.truths),
        )
        self.ended = self._now()

    async def _produce(self, client, queue):
        number = 0
        while self._is_between(0, 0.92):
            is_burst = queue == "emails" and self._is_between(0.5, 0.55)
            await asyncio.sleep(self.draw.uniform(0.5, 1.5) / self.rate / (6 if is_burst else 1))
            number += 1
            body = b"%d" % number
            key = POISON if number % 40 == 0 else b"customer-%d" % int(self.draw.paretovariate(1) % 12)
            delay = DELAY if queue == "orders" and number % 10 == 1 and number < 30 else 0
            for (name, _), truth in self.truths.items():
                if name == queue:
                    truth.due[body] = self._now() + delay
            await client.send(queue, body, key=key, delay=delay)

    async def _fleet(self, queue, subscription):
        url = f"raftq://n1:{CLIENT_PORT}"
        async with AsyncClient(url, outside=self.environment) as client:
            await asyncio.gather(*(self._slot(client, queue, subscription) for _ in range(SLOTS)))

    async def _slot(self, client, queue, subscription):
        while self._is_between(0, 0.7 if queue == "thumbnails" else 1):
            for message in await client.receive(queue, subscription=subscription, wait=10):
                await self._handle(message, queue, self.truths[queue, subscription])

    async def _handle(self, message, queue, truth):
        delivered = self._now()
        body = bytes(message.body)
        number = len(truth.attempts[body]) + 1
        due = truth.due.pop(body)
        is_slow = queue == "payments" and self._is_between(0.25, 0.4)
        seconds = self.draw.uniform(0.5, 1.5) * SLOTS / 2 / self.rate
        await asyncio.sleep(seconds * (6 if is_slow else 0.9))
        error = None
        if queue == "payments" and message.key == POISON:
            error = f"CardDeclined: card {self.draw.randbytes(6).hex()} of order {int(body)}"
        elif queue == "payments" and number == 1 and int(body) % 25 == 0:
            error = f"TimeoutError: no answer from 10.0.0.{int(body) % 7} after {seconds:.2f}s"
        outcome = "acked" if error is None else "nacked"
        if error is not None and number == 3:
            outcome = "dead"
        in_flight = self._now() - delivered
        truth.attempts[body].append(Attempt(message.key, number, due, delivered, in_flight, outcome))
        if outcome == "nacked":
            truth.due[body] = self._now() + BACKOFF
        await (message.ack() if error is None else message.nack(reason=error, delay=BACKOFF))
