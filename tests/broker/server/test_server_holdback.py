"""Producers that are refused hold back. The bytes are counted on the simulated network."""

import asyncio

import pytest
from support.secured_world import SecuredWorld

from raftq.base.limits import KIB, MIB
from raftq.errors import NoQuorum, QueueFull, StorageFull, Throttled

BODY = bytes(128 * KIB)


async def send(client):
    await client.send("q", BODY * 4)


async def send_many(client):
    await client.send_many("q", [BODY] * 4)


async def produce(client):
    async with client.producer("q") as producer:
        sends = [producer.send(BODY) for _ in range(4)]
        for result in await asyncio.gather(*sends, return_exceptions=True):
            if isinstance(result, Exception):
                raise result


async def append(client):
    await client.append("q", [BODY] * 4, keys=b"stream")


async def transact(client):
    async with client.transaction() as transaction:
        await transaction.send("other", b"the first batch fits")
        await transaction.send("q", BODY * 4)


CALLS = [send, send_many, produce, append, transact]
OFFERED = 4 * len(BODY)


def now():
    return asyncio.get_running_loop().time()


class CountingWorld(SecuredWorld):
    """It has the queues "q" and "other", and counts the bytes that clients send."""

    def __init__(self, *names, secured=True, **options):
        super().__init__(*names, secured=secured, groups=1)
        self.call(lambda client: client.create_queue("q", **options))
        self.call(lambda client: client.create_queue("other", colocate_with="q"))
        self.uploaded = 0
        delivered = self.fabric.delivered

        def counting(end, data):
            if end.remote[0] == "client":
                self.uploaded += len(data)
            delivered(end, data)

        self.fabric.delivered = counting

    def client(self, user="admin", **options):
        return super().client(user if self.settings else None, **options)

    def fill(self):
        self.call(lambda client: client.send_many("q", [bytes(100)] * 4))

    def check_refused(self, call, kind, *, copies, timeout=10):
        self.uploaded = 0
        with pytest.raises(kind) as raised:
            self.call(call, timeout=timeout)
        assert raised.value.outcome == "not_applied"
        assert self.uploaded < copies * OFFERED


@pytest.mark.parametrize("call", CALLS)
def test_a_refused_body_crosses_the_network_once(call, monkeypatch):
    with CountingWorld("n1", max_messages=4) as world:
        world.fill()
        world.check_refused(call, QueueFull, copies=1.1)
        with monkeypatch.context() as patch:
            always = property(lambda _: True, lambda *_: None)
            patch.setattr(type(world.group("n1", 1).log), "is_full", always, raising=False)
            world.check_refused(call, StorageFull, copies=1.1)
        world.call(lambda client: client.set_quota("admin", stored_bytes=1))
        world.run(3)
        world.check_refused(call, Throttled, copies=1.1)


@pytest.mark.parametrize("method", ["send_many", "append"])
def test_a_small_body_is_not_resent_to_a_full_queue(method):
    body = bytes(3 * KIB)
    with CountingWorld("n1", max_messages=4) as world:
        world.fill()
        world.check_refused(lambda client: getattr(client, method)("q", [body]), QueueFull, copies=1)
        assert world.uploaded < 3 * len(body)


@pytest.mark.parametrize("call", [send_many, transact])
def test_no_bodies_are_resent_without_a_leader(call):
    async def scenario(client):
        await call(client)
        for name in world.names:
            world.fabric.partition([name], sorted(set(world.names) - {name}))
        await asyncio.sleep(3)
        world.uploaded = 0
        await call(client)

    with CountingWorld(secured=False) as world:
        world.check_refused(scenario, NoQuorum, copies=1.3)


@pytest.mark.parametrize("call", CALLS)
def test_other_queues_go_on_and_sending_resumes_promptly(call):
    async def scenario(client):
        held = asyncio.create_task(call(client))
        await asyncio.sleep(8)
        began = now()
        await client.send("other", BODY)
        await client.append("other", [BODY])
        assert now() - began < 0.1
        assert not held.done()
        await client.update_queue("q", max_messages=100)
        await held
        assert now() - began < 0.8

    with CountingWorld("n1", max_messages=4) as world:
        world.fill()
        world.call(scenario)


def test_many_producers_use_a_quota_fully_and_keep_their_order():
    async def run_one():
        async with world.client(timeout=60) as client, client.producer("q") as producer:
            pending = [await producer.submit(BODY) for _ in range(12)]
        offsets = [each.result().offset for each in pending]
        assert offsets == sorted(offsets)
        return offsets

    async def run_all():
        began = now()
        offsets = await asyncio.gather(*(run_one() for _ in range(8)))
        assert sorted(each for some in offsets for each in some) == list(range(96))
        return now() - began

    with CountingWorld("n1") as world:
        world.call(lambda client: client.set_quota(queue="q", bytes_per_second=MIB))
        assert world.wait(run_all()) < 13
        assert world.uploaded < 2.5 * 12 * MIB
