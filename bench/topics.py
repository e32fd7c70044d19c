"""Ten subscriptions that each want a tenth, against a RabbitMQ topic exchange with ten quorum queues.

    python -m bench.topics

Each trial sends for some seconds, and then receives and acknowledges everything. It fails unless each
subscription gets exactly its own messages. The table has each broker's best trial. RabbitMQ is tried with
its queues' leaders on one node and on all three. AMQP has no batches, so there the sends are pipelined.
`raftq bench compare --peers rabbitmq-new --install` installs it.
"""

import argparse
import asyncio
import random
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from itertools import cycle, islice
from pathlib import Path
from typing import Final, NamedTuple

from raftq.base.env import loop
from raftq.bench.brokers.driver import ConsumerLink, WorkloadParameters, queue_name
from raftq.bench.brokers.load_generation import publishing
from raftq.bench.brokers.rabbitmq import QUORUM, NewRabbitMQ, RabbitLink
from raftq.bench.brokers.raftq_client import Raftq, RaftqConsumer, RaftqPublisher
from raftq.client.client import AsyncClient

TOPICS: Final = range(10)
MESSAGE_BYTES: Final = 100
_QUEUE: Final = "orders"
_EXCHANGE: Final = "amq.topic"
_DRAIN_SECONDS_MAX: Final = 60
_BATCHES: Final = "batches"
_SINGLES: Final = {"single sends, 1 sender": 1, "single sends, 64 senders": 64}
"""The number of connections, each of which has one message in flight."""


class Event(NamedTuple):
    """A message. Its body begins with the number of its topic."""

    key: str
    body: bytes


class Rates(NamedTuple):
    """Messages a second."""

    sent: float
    delivered: float
    """Over the time of both sending and receiving."""


def pattern_of(topic: int) -> str:
    return f"order.region{topic}.*"


class Traffic:
    """Events in a random order of topics, and how many of each topic were sent."""

    def __init__(self, keys: int) -> None:
        topics = random.Random(0).choices(TOPICS, k=max(keys, 100_000))
        bodies = [bytes([topic]) * MESSAGE_BYTES for topic in TOPICS]
        kinds = max(keys // len(TOPICS), 1)
        events = [
            Event(f"order.region{topic}.kind{number % kinds}", bodies[topic]) for number, topic in enumerate(topics)
        ]
        self._events = cycle(events)
        self.sent = Counter[int]()

    def take(self, count: int) -> list[Event]:
        events = list(islice(self._events, count))
        self.sent.update(event.body[0] for event in events)
        return events


class _RaftqSender(RaftqPublisher):
    def __init__(self, client: AsyncClient, traffic: Traffic) -> None:
        super().__init__(client, _QUEUE, MESSAGE_BYTES)
        self._traffic = traffic

    async def _send_one(self, _body: bytes) -> None:
        [event] = self._traffic.take(1)
        await self._client.send(_QUEUE, event.body, headers={"type": event.key})

    async def _send_batch(self, count: int) -> None:
        events = self._traffic.take(count)
        headers = [{"type": event.key} for event in events]
        await self._client.send_many(_QUEUE, [event.body for event in events], headers=headers)


class RaftqTopics(Raftq):
    """One partition with a filtered subscription for each topic."""

    traffic: Traffic

    async def subscribe(self, _round: int) -> None:
        await self.prepare(0)
        async with self.setup_client() as client:
            await client.create_queue(_QUEUE, partitions=1)
            for topic in TOPICS:
                await client.subscribe(_QUEUE, queue_name(topic), filter={"type": pattern_of(topic)})
            await client.unsubscribe(_QUEUE, "default")

    def shapes(self, _message_bytes: int) -> Sequence[tuple[int, int]]:
        return ((4, 1_000),)

    async def publisher(self, _work: WorkloadParameters, _queue: int = 0) -> _RaftqSender:
        return _RaftqSender(await self.client().connect(), self.traffic)

    async def subscriber(self, topic: int) -> ConsumerLink:
        return RaftqConsumer(await self.client().connect(), _QUEUE, queue_name(topic))

    async def depth(self) -> int:
        async with self.setup_client() as client:
            description = await client.describe_queue(_QUEUE)
        return sum(counts.depth for counts in description.subscriptions.values())


class _TopicLink(RabbitLink):
    def __init__(self, topic: int, traffic: Traffic) -> None:
        super().__init__(queue_name(topic))
        self._traffic = traffic

    async def bind(self, pattern: str) -> None:
        await self._call(self._channel.queue_bind, self._queue, _EXCHANGE, pattern)

    async def depth(self) -> int:
        reply = await self._call(self._channel.queue_declare, self._queue, passive=True)
        return int(reply.method.message_count)

    def publish(self, count: int) -> None:
        for event in self._traffic.take(count):
            self._channel.basic_publish(_EXCHANGE, event.key, event.body, self._properties)


class RabbitTopics(NewRabbitMQ):
    """A quorum queue for each topic. Senders use the first node, and consumers their queue's leader."""

    traffic: Traffic
    _leaders = 1

    async def subscribe(self, round_number: int) -> None:
        self._leaders = 1 if round_number % 2 else len(self.nodes)
        for topic in TOPICS:
            async with await self.subscriber(topic) as link:
                await link.delete()
                await link.declare(QUORUM)
                await link.bind(pattern_of(topic))

    def shapes(self, _message_bytes: int) -> Sequence[tuple[int, int]]:
        return ((1, 1_000), (1, 4_000), (4, 1_000))

    async def publisher(self, _work: WorkloadParameters, _queue: int = 0) -> _TopicLink:
        return await self.subscriber(0)

    async def subscriber(self, topic: int) -> _TopicLink:
        return await _TopicLink(topic, self.traffic).connect(self._ports[topic % self._leaders])

    async def depth(self) -> int:
        depth = 0
        for topic in TOPICS:
            async with await self.subscriber(topic) as link:
                depth += await link.depth()
        return depth


async def _receive(broker: RaftqTopics | RabbitTopics, topic: int, expected: int) -> None:
    """Raises: RuntimeError unless the subscription gets that many messages, all of its own topic."""
    received = Counter[int]()
    is_complete = asyncio.Event()
    consumer = await broker.subscriber(topic)

    def on_received(bodies: list[bytes]) -> None:
        consumer.settle(len(bodies))
        received.update(body[0] for body in bodies)
        if received.total() >= expected:
            is_complete.set()

    consumer.received = on_received
    try:
        await consumer.start()
        with suppress(TimeoutError):
            await asyncio.wait_for(is_complete.wait(), _DRAIN_SECONDS_MAX)
        await consumer.settled()
    finally:
        await consumer.close()
    if received != {topic: expected}:
        raise RuntimeError(f"topic {topic} had {expected} messages, but got {dict(received)}")


async def trial(broker: RaftqTopics | RabbitTopics, work: WorkloadParameters, seconds: float) -> Rates:
    """The clock runs until the last send is acknowledged, so a large window earns nothing."""
    sent = broker.traffic.sent
    sent.clear()
    async with publishing(broker, work) as load:
        began = time.perf_counter()
        await load.run(seconds)
        await load.stop()
        sending_seconds = time.perf_counter() - began
    began = time.perf_counter()
    await asyncio.gather(*(_receive(broker, topic, count) for topic, count in sent.items()))
    total_seconds = sending_seconds + time.perf_counter() - began
    if depth := await broker.depth():
        raise RuntimeError(f"{broker.name} holds {depth} messages more than were sent")
    return Rates(sent=sent.total() / sending_seconds, delivered=sent.total() / total_seconds)


async def measure(broker: RaftqTopics | RabbitTopics, *, seconds: float, rounds: int, keys: int) -> dict[str, Rates]:
    """The best rates of each case."""
    broker.traffic = Traffic(keys)
    trials = [(_BATCHES, WorkloadParameters(MESSAGE_BYTES, *shape)) for shape in broker.shapes(MESSAGE_BYTES)]
    trials += [(case, WorkloadParameters(MESSAGE_BYTES, senders, 1)) for case, senders in _SINGLES.items()]
    best: dict[str, Rates] = {}
    with tempfile.TemporaryDirectory(prefix="raftq-topics-") as directory:
        try:
            await broker.start(Path(directory))
            for round_number in range(rounds):
                await broker.subscribe(round_number)
                for case, work in trials:
                    rates = await trial(broker, work, seconds)
                    best[case] = Rates(*map(max, rates, best.get(case, rates)))
                    print(
                        f"{broker.name}, round {round_number + 1}, {work.connections} x "
                        f"{work.in_flight} in flight: {rates.sent:,.0f} sent a second, and all "
                        f"{broker.traffic.sent.total():,} delivered",
                        file=sys.stderr,
                    )
        finally:
            await broker.stop()
    return best


def table(ours: dict[str, Rates], theirs: dict[str, Rates]) -> str:
    lines = ["| messages a second | raftq | RabbitMQ | ratio |", "| --- | ---: | ---: | ---: |"]
    for case in (*_SINGLES, _BATCHES):
        labels = (f"{case}: sent", f"{case}: sent and then consumed")
        for label, own, peer in zip(labels, ours[case], theirs[case], strict=True):
            lines.append(f"| {label} | {own:,.0f} | {peer:,.0f} | {own / peer:.2f} |")
    return "\n".join(lines)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seconds", type=float, default=1.5, help="of sending in each trial")
    parser.add_argument("--rounds", type=int, default=2)
    parser.add_argument("--keys", type=int, default=100, help="distinct routing keys")
    options = vars(parser.parse_args())
    if min(options.values()) <= 0:
        parser.error("every number must be positive")
    if missing := RabbitTopics.missing():
        parser.error(f"{missing[0]} is missing; run {' '.join(RabbitTopics.install_command())}")
    ours = loop.run(measure(RaftqTopics(), **options))
    theirs = loop.run(measure(RabbitTopics(), **options))
    print(table(ours, theirs))


if __name__ == "__main__":
    main()
