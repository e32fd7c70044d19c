"""A broker in memory, for tests of what drives brokers: it acknowledges on the next turn of the loop."""

import asyncio
from collections import deque

from raftq.bench.brokers.driver import Driver
from raftq.errors import ConnectionFailed, Corrupted


class FakeLink:
    """Publishes to a queue, or consumes from it."""

    def __init__(self, broker, queue, message_bytes=0):
        self.broker = broker
        self.queue = queue
        self.body = b"x" * message_bytes
        self.acknowledged = lambda count: None
        self.received = lambda bodies: None
        self.ended = asyncio.get_running_loop().create_future()
        self.unsettled = 0
        self.is_open = True

    def publish(self, count):
        self.send([self.body] * count)

    def send(self, bodies):
        asyncio.get_running_loop().call_soon(self._store, bodies)

    def _store(self, bodies):
        if self.is_open:
            self.broker.queues[self.queue].extend(bodies)
            self.acknowledged(len(bodies))

    async def start(self):
        asyncio.get_running_loop().call_soon(self._deliver)

    def _deliver(self):
        """At most as many unsettled messages as the broker lets a consumer have."""
        if not self.is_open:
            return
        queue = self.broker.queues[self.queue]
        count = min(len(queue), self.broker.prefetch - self.unsettled)
        if count:
            self.unsettled += count
            self.received([queue.popleft() for _ in range(count)])
        asyncio.get_running_loop().call_later(0.0005, self._deliver)

    def settle(self, count):
        self.unsettled -= count
        self.broker.settled(count)
        assert self.unsettled >= 0

    async def settled(self):
        assert not self.unsettled

    async def close(self):
        self.is_open = False
        self.ended.cancel()

    def fail(self):
        self.is_open = False
        if not self.ended.done():
            self.ended.set_exception(ConnectionFailed("gone"))
            self.ended.exception()


class FakeBroker(Driver):
    """`calls` is what it was asked to do."""

    name = "fake"
    durability = "written on sand"
    version = "7"
    package = "fake-server"
    drained_per_second = 10_000
    prefetch = 100
    has_audit = True
    is_corrupted = False
    forgets = False
    """Whether a killed leader takes a message along."""

    def __init__(self):
        self.calls = []
        self.queues = []
        self.links = []

    async def start(self, directory):
        assert directory.is_dir()
        self.calls.append("start")

    async def prepare(self, queues=1):
        self.calls.append(("prepare", queues))
        self.queues = [deque() for _ in range(queues)]

    def settled(self, count):
        """A consumer has acknowledged so many."""

    def shapes(self, message_bytes):
        return ((1, 10), (2, 5))

    async def connect(self, message_bytes, queue=0):
        self.links.append(FakeLink(self, queue, message_bytes))
        return self.links[-1]

    async def consume(self):
        self.links.append(FakeLink(self, 0))
        return self.links[-1]

    async def stop(self):
        self.calls.append("stop")

    async def kill_leader(self):
        self.calls.append("kill")
        for link in self.links:
            link.fail()
        if self.forgets:
            self.queues[0].popleft()

    def audit(self, directory):
        assert directory.is_dir()
        if self.is_corrupted:
            raise Corrupted("sand is missing")
        return self.name == "raftq"

    def process_ids(self):
        return []


class Written:
    """A transport that remembers what was written."""

    def __init__(self):
        self.data = b""

    def write(self, data):
        self.data += data

    def close(self):
        pass
