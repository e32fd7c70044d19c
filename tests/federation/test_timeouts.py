"""With the cluster down, every public method of the clients ends within the client's timeout.

The methods are listed from the blocking classes, so a new one is tested without a change here. They
run in their asynchronous form, in virtual time, all at once and each on a client of its own.
"""

import asyncio
import inspect
from contextlib import suppress
from functools import partial

import pytest
from federation_world import simulate

import raftq
from raftq.client.blocking import BlockingClusterAdmin

TIMEOUT, WAIT = 4, 2
SLACK = 1.2
"""Cached metadata is checked for up to a second before a call starts."""
ASYNC_NAMES = {"__enter__": "__aenter__", "__exit__": "__aexit__", "__next__": "__anext__"}


def methods(kind):
    return [
        name
        for name, _ in inspect.getmembers(kind, inspect.isfunction)
        if name in ASYNC_NAMES or not name.startswith("_")
    ]


class Subject:
    """A connected client. Its methods build the objects under test."""

    def __init__(self, client, queue):
        self.inner, self.queue = client, queue
        self.message = self.handle = None

    async def client(self):
        client, queue = self.inner, self.queue
        await client.send(queue, b"")
        [self.message] = await client.receive(queue, wait=5)
        self.handle = (await client.lease(queue, wait=5))[0].handle
        return client

    async def busy_client(self):
        self.held = [await self.consumer() for _ in range(2)]
        self.held += [await self.producer() for _ in range(2)]
        return self.inner

    async def cluster(self):
        return self.inner.cluster

    async def received(self):
        await self.client()
        return self.message

    async def producer(self):
        return await self.inner.producer(self.queue, linger=60).open()

    async def consumer(self):
        consumer = await self.inner.consumer(self.queue, prefetch=4).open()
        self.message = await anext(consumer)
        self.unacked = [*getattr(self, "unacked", ()), await anext(consumer)]
        return consumer

    async def consumed(self):
        self.held = [await self.consumer()]
        return self.message

    async def reader(self):
        return self.inner.reader(self.queue, start="latest", cursor="c")

    async def transaction(self):
        transaction = await self.inner.transaction().__aenter__()
        [self.message] = await transaction.receive(self.queue, wait=5)
        await transaction.ack(self.message)
        return transaction

    async def leave_work(self, target):
        """Buffer acks and sends, which the call under test may have to wait for."""
        for message in getattr(self, "unacked", ()):
            await message.ack()
        for each in (target, *getattr(self, "held", ())):
            for number in range(4 if hasattr(each, "submit") else 0):
                await each.submit(b"", **({"ttl": 60} if number % 2 else {}))

    def arguments(self, method, name):
        """A value for each required parameter. A new parameter name needs an entry here."""
        is_cluster = name.endswith("_cluster")
        values = {
            **dict.fromkeys(("queue", "queues", "name", "log"), "a" if is_cluster else self.queue),
            **dict.fromkeys(("user", "subscription", "cursor", "region", "names"), "x"),
            **dict.fromkeys(("kind", "error", "trace")),
            "body": b"", "bodies": [b""], "messages": self.message, "seconds": 5, "changes": {},
            "handles": [self.handle], "timeouts": [(self.handle, 5)], "receipts": [(0, 0)],
            "password": "a long password", "permissions": ["send"], "token_id": "rqt_0",
            "access_key_id": "RQ0", "date": "20260101", "group": 1, "groups": 1, "to": "b",
            "url": "raftq://a:7400", "wait": WAIT, "partition": 0, "to_group": 1, "key": b"k",
            "before": 0, "filter": {"type": "a"}, "level": 1,
        }  # fmt: skip
        positional, named = [], {}
        for key, each in inspect.signature(method).parameters.items():
            if each.kind == each.VAR_POSITIONAL:
                positional += [] if key.startswith("_") else [values[key]]
            elif key == "wait" or (each.default is each.empty and each.kind != each.VAR_KEYWORD):
                named[key] = values[key]
        return positional, named


def cases(client, producer, consumer, message):
    yield from (("client", name) for name in methods(client))
    yield from (("busy_client", name) for name in ("close", "__exit__"))
    yield from (("producer", name) for name in methods(producer))
    yield from (("consumer", name) for name in methods(consumer) if name != "__enter__")
    yield from ((each, name) for each in ("received", "consumed") for name in ("ack", "nack", "extend"))
    assert {"ack", "nack", "extend", "is_lost"} >= {each for each in vars(message) if each[0] != "_"}


PLAIN = [
    *cases(raftq.Client, raftq.BlockingProducer, raftq.BlockingConsumer, raftq.BlockingMessage),
    *(("cluster", name) for name in methods(BlockingClusterAdmin)),
    *(("reader", name) for name in methods(raftq.BlockingReader)),
    *(("transaction", name) for name in methods(raftq.BlockingTransaction)),
]
FEDERATED = list(
    cases(
        raftq.FederatedClient,
        raftq.BlockingFederatedProducer,
        raftq.BlockingFederatedConsumer,
        raftq.BlockingFederatedMessage,
    )
)


async def call(subject, target, name):
    method = getattr(target, ASYNC_NAMES.get(name, name))
    positional, named = subject.arguments(method, name)
    with suppress(raftq.RaftqError, ExceptionGroup, StopAsyncIteration):
        result = method(*positional, **named)
        if name == "__next__":  # Until the prefetched messages are used up.
            while await result:
                result = method()
        elif inspect.isawaitable(result):
            await result
        elif hasattr(result, "__aenter__"):
            await result.__aenter__()


async def late_calls(world, admin, listed, connect, fault, after, **spread):
    """Break the cluster `after` seconds into all the calls, and return those that ended late."""
    loop, late = asyncio.get_running_loop(), {}

    async def prepare(builder, name):
        subject = Subject(connect(timeout=TIMEOUT), "doomed" if "delete" in name else "q")
        return subject, await getattr(subject, builder)(), name, f"{builder}.{name}"

    async def measure(subject, target, name, title):
        with suppress(TimeoutError):
            async with asyncio.timeout(5 * TIMEOUT):
                await subject.leave_work(target)
                await call(subject, target, name)
        allowed = TIMEOUT + SLACK + WAIT * (name in ("receive", "lease"))
        if (took := loop.time() - begun - after) > allowed:
            late[title] = round(took, 1)
        await subject.inner.close(flush=False)

    for queue in ("q", "doomed"):
        await admin.create_queue(queue, **spread)
        await admin.send_many(queue, [b""] * 300, keys=[b"%d" % each for each in range(300)])
    prepared = await asyncio.gather(*(prepare(*each) for each in listed))
    begun = loop.time()
    loop.call_later(after, world._outside_processes, partial(fault, world.machines))
    if not after:
        await asyncio.sleep(0.001)
    await asyncio.gather(*(measure(*each) for each in prepared))
    return late


def down(how, *hosts):
    return lambda machines: [getattr(machines[host], how)() for host in hosts]


FAULTS = {
    "silent": (down("pause", "h0", "h1", "h2", "a", "b"), 0),
    "refused": (down("kill", "h0", "h1", "h2", "a", "b"), 0),
    "no quorum": (down("kill", "h1", "h2", "a"), 0),
    "lost midway": (down("power_loss", "h0", "h1", "h2", "a", "b"), 0.002),
    "members silent": (down("pause", "a", "b"), 0),
}


@pytest.mark.campaign("fault")
@pytest.mark.parametrize("fault", ["silent", "refused", "no quorum", "lost midway"])
def test_every_call_of_a_client_ends_in_time(fault):
    async def scenario(world, _):
        connect = partial(raftq.AsyncClient, world.url("home"), outside=world.outside["app"][1])
        async with connect() as admin:
            assert await late_calls(world, admin, PLAIN, connect, *FAULTS[fault], partitions=2) == {}

    simulate(scenario, homes=3, members="", outsiders="ab")


@pytest.mark.soak_cases("refused", "no quorum")
@pytest.mark.parametrize("fault", FAULTS)
def test_every_call_of_a_federated_client_ends_in_time(fault):
    async def scenario(world, admin):
        # With a cluster left, iteration rightly goes on waiting for its messages.
        listed = [each for each in FEDERATED if (fault, each[1]) != ("no quorum", "__next__")]
        assert await late_calls(world, admin, listed, world.client, *FAULTS[fault], clusters=["a", "b"]) == {}

    simulate(scenario, homes=3, members="ab")
