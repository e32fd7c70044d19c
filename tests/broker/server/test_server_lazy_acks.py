"""Lazy acks: which log entry holds an ack, and who never waits for it. Time is simulated."""

import asyncio
import random
from unittest.mock import Mock

import pytest
from support.server_world import ServerCluster, bodies_of

from raftq.base.env.streams import write_vectors
from raftq.base.limits import LAZY_ACK_US, SESSION_REPLIES
from raftq.base.wire import requests
from raftq.base.wire.frames import HEADER, FrameKind, encode_frame
from raftq.client.client import AsyncClient
from raftq.client.transport.connection import Connection

HOLD = LAZY_ACK_US / 1_000_000
SOON = HOLD / 3
LONG = 20_000_000


@pytest.fixture
def world():
    with ServerCluster() as world:
        yield world
        assert world.failures == []


class Site:
    """A queue of one partition, with a connection and a session."""

    def __init__(self, world, *, forwarded=False, **config):
        self.world = world
        self.queue = world.connect().create("q", partitions=1, **config)
        self.number = self.queue["partitions"][0]["group"]
        self.leader = world.leader(self.number)
        self.other = next(name for name in world.names if name != self.leader)
        self.group = world.group(self.leader, self.number)
        self.client = world.connect(self.other if forwarded else self.leader)
        self.session = self.client.open_session(self.number)

    def deliver(self, messages=1, **options):
        """Publish messages and receive the first."""
        self.client.publish(self.queue, [b"x"] * messages, **options)
        return self.client.receive(self.session, self.queue, max_messages=1)

    def ack(self, delivered, time_us=LAZY_ACK_US):
        session = self.session
        settle = requests.Settle(
            self.number, session.id, session.attachment, session.number, 0, self.queue["id"],
            "default", requests.ACK, tuple(delivered.items()), time_us,
        )  # fmt: skip
        session.number += 1
        heard = self.client.ask(FrameKind.SETTLE, *requests.encode_settle(settle))
        self.world.run(SOON)
        return heard

    def held_ack(self, **options):
        delivered = self.deliver(**options)
        before = self.entries
        heard = self.ack(delivered)
        assert (heard, self.entries) == ([], before)
        return heard

    @property
    def entries(self):
        return self.group.raft.last_index

    @property
    def unacked(self):
        (partition,) = self.group.machine.partitions_of(self.queue["id"])
        return partition.subscriptions["default"].in_flight_messages


def is_settled(heard):
    return [(kind, bytes(body)) for kind, body in heard] == [(FrameKind.SETTLED, bytes(4))]


@pytest.mark.parametrize("forwarded", [False, True])
@pytest.mark.parametrize("producer", [0, 7], ids=["plain", "coalesced"])
def test_an_ack_shares_the_next_entry(world, forwarded, producer):
    site = Site(world, forwarded=forwarded)
    heard, before = site.held_ack(), site.entries
    site.client.publish(site.queue, [b"x"], producer=producer)
    world.run(0.005)
    assert is_settled(heard)
    assert site.entries == before + 1
    world.until(lambda: world.digests_agree(site.number))


@pytest.mark.parametrize("producer", [0, 7], ids=["plain", "coalesced"])
@pytest.mark.parametrize(("messages", "reads"), [(2, 0), (1, 1)], ids=["whole", "part"])
def test_a_batch_that_its_own_entry_delivers_whole_is_not_read_back(world, monkeypatch, producer, messages, reads):
    site = Site(world)
    site.held_ack()
    log = site.group.log
    read = Mock(wraps=log.batches)
    monkeypatch.setattr(log, "batches", read)
    waiting = site.client.ask_receive(site.session, site.queue, wait_us=LONG, max_messages=messages)
    site.client.publish(site.queue, [b"a", b"b"], producer=producer)
    delivered = site.client.delivered(waiting, seconds=SOON)
    assert read.call_count == reads
    (sent,), (kept,) = delivered.batches, log.batches(site.queue["id"], 0, 1, 3, 1 << 20)
    assert (sent.base_offset, sent.log_time) == (kept.base_offset, kept.log_time)
    assert bytes(sent.data) == bytes(kept.data)


def test_a_delivery_is_written_before_the_other_responses_of_its_entry(world, monkeypatch):
    site, kinds = Site(world), []
    sender, worker = world.connect(site.leader), world.connect(site.leader)
    waiting = worker.ask_receive(worker.open_session(site.number), site.queue, wait_us=LONG)
    world.run(0.005)

    def note(transport, vectors):
        kinds.append(HEADER.unpack_from(vectors[0])[2])
        write_vectors(transport, vectors)

    monkeypatch.setattr("raftq.broker.server.connection.writer.write_vectors", note)
    sender.publish(site.queue, [b"job"], producer=7)
    assert bodies_of(worker.delivered(waiting, seconds=SOON)) == [b"job"]
    responses = [kind for kind in kinds if kind != FrameKind.PONG]
    assert responses == [FrameKind.DELIVERED, FrameKind.PUBLISHED]


def test_the_ack_of_a_short_job_takes_the_place_of_an_idle_mark(world):
    site = Site(world)
    site.client.publish(site.queue, [b"x"])
    world.run(1)
    before = site.group.log.syncs
    heard = site.ack(site.client.receive(site.session, site.queue))
    assert heard == []
    world.run(1)
    assert is_settled(heard)
    assert site.group.log.syncs - before == len(["delivery", "ack", "mark"])


def test_the_leader_limits_the_hold(world):
    site = Site(world)
    heard = site.ack(site.deliver(), time_us=2**63 - 1)
    assert heard == []
    world.run(HOLD)
    assert is_settled(heard)


def test_the_ack_of_a_released_client_is_not_held(world):
    site = Site(world)
    assert is_settled(site.ack(site.deliver(), time_us=0))


@pytest.mark.parametrize(
    ("config", "options"),
    [
        ({"visibility_timeout": 1}, {}),
        ({"ordering": "key"}, {"keys": [b"a", b"a"]}),
        ({"max_messages": 4}, {}),
        ({"max_bytes": 4}, {}),
    ],
    ids=["deadline", "key", "messages", "bytes"],
)
def test_an_ack_that_something_may_wait_for_is_not_held(world, config, options):
    site = Site(world, **config)
    assert is_settled(site.ack(site.deliver(2, **options)))


def test_a_key_is_free_in_the_entry_that_publishes_its_next_message(world):
    site = Site(world, ordering="key")
    site.held_ack(keys=[b"a"])
    waiting, before = site.client.ask_receive(site.session, site.queue, wait_us=LONG), site.entries
    site.client.publish(site.queue, [b"next"], keys=[b"a"], producer=7)
    assert bodies_of(site.client.delivered(waiting, seconds=SOON)) == [b"next"]
    assert site.entries == before + 1


@pytest.mark.parametrize("forwarded", [False, True])
@pytest.mark.parametrize("event", ["cancel", "disconnect"])
def test_the_client_ends_the_hold(world, event, forwarded):
    site = Site(world, forwarded=forwarded, max_messages=100)
    heard = site.held_ack()
    if event == "cancel":
        site.client.transport.writelines(encode_frame(FrameKind.CANCEL, heard.stream))
    else:
        site.client.transport.abort()
    world.run(SOON)
    assert site.unacked == 0


def test_a_read_sees_a_held_ack(world):
    site = Site(world)
    site.held_ack()
    seen = []
    site.group.read(lambda *_: seen.append(site.unacked))
    world.run(SOON)
    assert seen == [0]


def test_a_leadership_transfer_takes_held_acks_along(world):
    site = Site(world)
    site.held_ack()
    site.group.transfer(site.other)
    site.group = world.group(site.other, site.number)
    world.until(lambda: site.group.leading)
    assert site.unacked == 0


def test_a_held_ack_is_not_confirmed_without_a_quorum(world):
    site = Site(world)
    heard = site.held_ack()
    world.isolate(site.leader)
    world.until(lambda: heard)
    assert heard[0][0] == FrameKind.ERROR


# --- With the client library ---------------------------------------------------------------------


def now():
    return asyncio.get_running_loop().time()


@pytest.mark.soak_cases("5-1-1-0")
@pytest.mark.parametrize(
    ("workers", "prefetch", "tasks", "seconds"), [(5, None, 1, 0), (5, 1, 1, 0), (5, 1, 1, 0.004), (1, 20, 10, 0.03)]
)
def test_a_job_costs_one_entry(world, workers, prefetch, tasks, seconds):
    site, chance, handled, jobs = Site(world), random.Random(1), [], 100

    async def handle(consumer):
        async for message in consumer:
            await asyncio.sleep(chance.uniform(0, 2 * seconds))
            handled.append(message.delivery_count)
            await message.ack()

    async def scenario(client):
        consumers = [await client.consumer("q", prefetch=prefetch).open() for _ in range(workers)]
        running = [asyncio.create_task(handle(each)) for each in consumers * tasks]
        await client.send("q", b"first")
        await asyncio.sleep(0.2)
        before = site.entries
        for _ in range(jobs):
            await client.send("q", b"x")
            await asyncio.sleep(chance.expovariate(100))
        await asyncio.sleep(0.2)
        assert site.entries - before <= 1.15 * jobs
        for consumer in consumers:
            await consumer.close()
        await asyncio.gather(*running)

    world.carry_out(scenario)
    assert handled == [1] * (jobs + 1)
    assert site.unacked == 0


def test_a_delivery_is_decoded_as_it_is_read_and_handled_before_the_last_ack_ends(world, monkeypatch):
    site, events = Site(world), []

    def note(owner, name, event):
        original = getattr(owner, name)

        def noted(*args):
            result = original(*args)
            events.append(event)
            return result

        monkeypatch.setattr(owner, name, noted)

    async def handle(consumer):
        async for message in consumer:
            events.append("handled")
            await message.ack()
            assert site.unacked == 1

    async def scenario(client):
        async with client.consumer("q", prefetch=1) as consumer:
            running = asyncio.create_task(handle(consumer))
            await asyncio.sleep(SOON)
            note(requests, "decode_delivered", "decoded")
            note(requests, "decode_settled", "acked")
            note(Connection, "buffer_updated", "read")
            for _ in range(10):
                await client.send("q", b"x")
                await asyncio.sleep(SOON)
        await running

    world.carry_out(scenario)
    order = " ".join(events)
    assert order.count("decoded read handled") == 10
    assert "decoded read handled acked" in order, "unless the network splits the write"


def test_a_lone_entry_does_not_wake_its_leader_after_the_commit(world, monkeypatch):
    site, entries = Site(world), 50
    host = world.nodes[site.leader].host
    on_timer, had_work = host._on_timer, []

    def counted():
        on_timer()
        had_work.append(bool(host._wanted))

    monkeypatch.setattr(host, "_on_timer", counted)
    for _ in range(entries):
        site.client.publish(site.queue, [b"x"])
        world.run(0.01)
    assert had_work.count(False) < 0.7 * entries, "some timers fire early on a drifting clock"


@pytest.mark.parametrize("config", [{}, {"ordering": "key"}], ids=["plain", "key"])
def test_an_ack_and_the_next_receive_are_one_entry(world, config):
    site, jobs = Site(world, **config), 30

    async def scenario(client):
        await client.send_many("q", [b"x"] * (jobs + 2), keys=b"a")
        async with client.consumer("q", prefetch=1) as consumer:
            await (await anext(consumer)).ack()
            message = await anext(consumer)
            before, begin = site.entries, now()
            for _ in range(jobs):
                await message.ack()
                message = await anext(consumer)
            assert site.entries - before == jobs
            assert now() - begin < jobs * 0.005

    world.carry_out(scenario)


@pytest.mark.parametrize("pause", [None, 0, 0.01], ids=["buffered", "starting", "held"])
@pytest.mark.parametrize("wait", ["flush", "close"])
def test_a_caller_that_waits_ends_the_hold(world, wait, pause):
    site = Site(world)

    async def scenario(client):
        await client.send("q", b"x")
        async with client.consumer("q") as consumer:
            await (await anext(consumer)).ack()
            reader = asyncio.create_task(anext(consumer, None))
            if pause is not None:
                await asyncio.sleep(pause)
            assert site.unacked == 1
            begin = now()
            await getattr(consumer, wait)()
            assert site.unacked == 0
            assert now() - begin < SOON
        await reader

    world.carry_out(scenario)


def test_later_acks_leave_the_process_while_one_is_held(world):
    site = Site(world)

    async def scenario(client):
        await client.send_many("q", [b"x"] * 3)
        consumer = await client.consumer("q", prefetch=3).open()
        for message in [await anext(consumer) for _ in range(3)]:
            await message.ack()
            await asyncio.sleep(0.008)
        assert site.unacked == 3
        await asyncio.Future()

    world.client_process.spawn(_with_client(world, scenario))
    world.until(lambda: len(site.group.proposals._lazy) == 3)
    world.machines["client"].kill()
    world.run(HOLD)
    assert site.unacked == 0


def test_an_ack_leaves_before_the_next_handler_although_one_is_held(world):
    """The next handler may block the event loop, and then crash."""
    site = Site(world)

    async def scenario(client):
        await client.send_many("q", [b"x"] * 2)
        async with client.consumer("q", prefetch=10) as consumer:
            first, second = await anext(consumer), await anext(consumer)
            await first.ack()
            await asyncio.sleep(0.012)
            await second.ack()
            reader = asyncio.create_task(anext(consumer, None))
            await asyncio.sleep(0.002)
            assert len(site.group.proposals._lazy) == 2
        await reader

    world.carry_out(scenario)


async def _with_client(world, scenario):
    async with AsyncClient("raftq://n1:70", outside=world.client_environment) as client:
        await scenario(client)


def test_held_acks_do_not_use_up_a_session(world):
    site = Site(world)
    count = SESSION_REPLIES + 6

    async def scenario(client):
        await client.send_many("q", [b"x"] * count)
        consumers = [await client.consumer("q", prefetch=1).open() for _ in range(count)]
        messages = [await anext(consumer) for consumer in consumers]
        for consumer, message in zip(consumers, messages, strict=True):
            consumer.prefetch = 0
            await message.ack()
        await asyncio.sleep(SOON)
        assert site.unacked < SESSION_REPLIES
        for consumer in consumers:
            await consumer.close()

    world.carry_out(scenario)


def test_a_held_ack_outlives_its_leader(world):
    site = Site(world)

    async def scenario(client):
        await client.send("q", b"x")
        async with client.consumer("q") as consumer:
            await (await anext(consumer)).ack()
            await asyncio.sleep(SOON)
            assert site.unacked == 1
            world.kill(site.leader)
            await consumer.flush()
        assert await client.receive("q", wait=35) == []

    world.carry_out(scenario)
