"""Goal: a queue in which much is failing says so, and its consumers have names.

Method: whole nodes on simulated machines, with the real client.
"""

import asyncio
from dataclasses import replace

import pytest
from support.server_world import CLIENT_PORT, NAMES, SECOND, ServerCluster
from support.waiting import until_async

from raftq.base.wire import operations as ops
from raftq.broker.queue.state import retries
from raftq.broker.server.stats.recent_failures import is_failing
from raftq.client.client import AsyncClient
from raftq.embedded.admin_port import metrics_page
from raftq.sim.environment.hardware import SimProcessInfo

ERROR = "ConnectionError: \x1b[2J mail is down"


@pytest.fixture
def world():
    with ServerCluster(groups=1) as world:
        yield world
        assert world.failures == []


async def take(client, count):
    messages = []
    while len(messages) < count:
        messages += await client.receive("q", max_messages=count - len(messages), wait=60)
    return messages


async def verdict(client):
    """The number of retries and whether they need attention, on which `why` and the statistics agree."""
    [stats] = await client.queue_stats("q")
    own = stats.subscriptions["default"]
    assert own.is_failing == any(each.code == "failing" for each in await client.why("q"))
    return own.retrying, own.is_failing


def test_failures_show_at_once_outlast_a_leader_and_end_with_the_recovery(world):
    async def fail(client):
        await client.create_queue("q", partitions=2)
        await client.send_many("q", [b"x"] * 120)
        messages = await take(client, 120)
        await client.nack(messages[::10], delay=40, reason=ERROR)
        await client.ack([each for at, each in enumerate(messages) if at % 10])
        failing, moving = await client.why("q")
        assert failing.facts["errors"] == [{"error": ERROR, "messages": 12}]
        assert "mail is down" in failing.text
        assert failing.text.isprintable()
        assert (moving.code, moving.facts["failing"]) == ("moving", True)

    async def recover(client):
        await asyncio.sleep(10)
        assert await verdict(client) == (12, True)
        await asyncio.sleep(40)
        assert await verdict(client) == (12, True)
        messages = await take(client, 12)
        assert await verdict(client) == (12, True)
        await client.ack(messages)
        assert await verdict(client) == (0, False)

    world.carry_out(fail)
    world.kill(world.leader(1))
    world.carry_out(recover)


def test_schedules_postponements_and_a_few_errors_raise_nothing(world):
    async def scenario(client):
        await client.create_queue("q")
        await client.send_many("q", [b"x"] * 50, delay=300)
        await client.send_many("q", [b"x"] * 42)
        messages = await take(client, 42)
        await client.nack(messages[:20], delay=300, count=False, reason="not before noon")
        assert not (await client.why("q"))[0].facts["failing"]
        await client.nack(messages[20:40], reason=ERROR)
        await client.nack(await take(client, 20), delay=300, count=False)
        await client.nack(messages[40:], delay=300, reason=ERROR)
        await asyncio.sleep(7)
        assert await verdict(client) == (2, False)
        [delayed] = await client.why("q")
        assert "2 messages are being retried" in delayed.text

    world.carry_out(scenario)


@pytest.mark.parametrize("options", [{}, {"ordering": "key"}, {"fair": True}, {"priorities": 3}])
def test_a_few_messages_that_fail_again_and_again_need_attention(world, options):
    async def scenario(client):
        await client.create_queue("q", **options)
        await client.send_many("q", [b"x"] * 3, keys=[b"a", b"b", b"c"])
        for expected in (False, False, True):
            await client.nack(await take(client, 3))
            assert await verdict(client) == (3, expected)

    world.carry_out(scenario)


@pytest.mark.parametrize("ending", ["redrive", "time"])
def test_deaths_without_a_retry_need_attention(world, monkeypatch, ending):
    monkeypatch.setattr("raftq.broker.server.stats.recent_failures.DIED_WITHIN_MINUTES", 0.25)

    async def scenario(client):
        await client.create_queue("q", partitions=2)
        await client.send_many("q", [b"x"] * 20, keys=[bytes([n]) for n in range(20)])
        messages = await take(client, 20)
        await client.ack(messages[1::2])
        await client.nack(messages[2::2], reject=True, reason=ERROR)
        assert await verdict(client) == (0, False)
        await messages[0].nack(reject=True, reason=ERROR)
        assert await verdict(client) == (0, True)
        failing, _ = await client.why("q")
        assert failing.text.startswith("at least 10 messages were dead-lettered")
        assert failing.facts["errors"] == [{"error": ERROR, "messages": 10}]
        await (client.redrive("q") if ending == "redrive" else asyncio.sleep(16))
        assert await verdict(client) == (0, False)

    world.carry_out(scenario)


async def forwarded(client, count):
    """Consume that many letters in the dead-letter queue, and wait until their source has let them go."""
    while count:
        letters = await client.receive("dlq", max_messages=count, wait=60)
        assert letters
        await client.ack(letters)
        count -= len(letters)
    await until_async(lambda: client.queue_stats("q"), holds=lambda stats: not stats[0].subscriptions["default"].dead)


def test_deaths_need_attention_after_they_were_forwarded(world, monkeypatch):
    monkeypatch.setattr("raftq.broker.server.stats.recent_failures.DIED_WITHIN_MINUTES", 0.25)
    leader = world.nodes[world.leader(1)]

    async def scenario(client):
        await client.create_queue("dlq")
        await client.create_queue("q", partitions=2, dead_letter_queue="dlq")
        await client.send_many("q", [b"x"] * 10, keys=[bytes([n]) for n in range(10)])
        last, *others = await take(client, 10)
        await client.nack(others, reject=True, reason=ERROR)
        await forwarded(client, 9)
        assert await verdict(client) == (0, False)
        await last.nack(reject=True, reason=ERROR)
        await forwarded(client, 1)
        await asyncio.sleep(7)
        assert await verdict(client) == (0, True)
        _, failing = await client.why("q")
        assert failing.facts["errors"] == [{"error": ERROR, "messages": 10}]
        page = await metrics_page(leader)()
        assert b'raftq_queue_recent_deaths{queue="q",subscription="default"} 10.0' in page.body
        await asyncio.sleep(9)
        assert await verdict(client) == (0, False)

    world.carry_out(scenario)


def test_forwarded_letters_that_expired_are_no_failures(world):
    async def scenario(client):
        await client.create_queue("dlq")
        await client.create_queue("q", dead_letter_queue="dlq")
        await client.send_many("q", [b"x"] * 20, ttl=1)
        await forwarded(client, 20)
        assert await verdict(client) == (0, False)

    world.carry_out(scenario)


def test_jobs_of_an_unknown_task_are_retrying(world):
    async def scenario(client):
        await client.create_queue("q")
        await client.send_many("q", [b"x"] * 10)
        await client.nack(await take(client, 10), delay=60, count=False, reason="UnknownTask: mail")
        assert await verdict(client) == (10, True)

    world.carry_out(scenario)


def test_a_busy_queue_may_have_more_passing_errors():
    assert not is_failing(retrying=50, repeating=0, settle_rate=5000)
    assert is_failing(retrying=50, repeating=3, settle_rate=5000)


@pytest.mark.parametrize(("count", "expected"), [(True, (2002, True)), (False, (2, False))])
def test_a_large_backlog_is_sampled(world, monkeypatch, count, expected):
    async def scenario(client):
        await client.create_queue("q")
        await client.send_many("q", [b"x"] * 8000)
        messages = await take(client, 8000)
        await client.nack(messages[:4000:2], delay=300, count=count)
        await client.nack(messages[-2:], delay=300)
        rows, read_row = [], retries.read_row
        monkeypatch.setattr(retries, "read_row", lambda row: rows.append(row) or read_row(row))
        assert await verdict(client) == expected
        assert 0 < len(rows) < 600

    world.carry_out(scenario)


def test_consumers_are_listed_by_host_and_process_also_after_a_failover(world):
    def worker(host, pid):
        outside = replace(world.client_environment, process=SimProcessInfo(host, pid))
        return AsyncClient(f"raftq://n1:{CLIENT_PORT}", outside=outside)

    async def listed(client):
        reply = await client._call(ops.WHY(name="q", subscription="default"))
        return [(each["consumer"], each["messages"]) for each in reply["consumers"]]

    async def scenario(client):
        await client.create_queue("q", partitions=2, visibility_timeout=600)
        await client.send_many("q", [b"x"] * 3)
        async with worker("web", 7) as busy, worker("\n\udcff" + "x" * 500, 8) as idle:
            held = await take(busy, 3)
            await idle.receive("q", wait=7)
            assert await listed(client) == [("web (pid 7)", 3), (f"??{'x' * 62} (pid 8)", 0)]
            assert "web (pid 7) holds 3" in (await client.why("q"))[0].text
            world.kill((await client.describe_queue("q")).partitions[0].leader)
            await asyncio.sleep(10)
            await held[0].extend(600)
            assert (await listed(client))[0] == ("web (pid 7)", 3)
            await busy.ack(held)
        await asyncio.sleep(7)
        assert await listed(client) == []

    world.carry_out(scenario)


def test_a_waiting_consumer_behind_another_node_is_named(world):
    queue = world.connect().create("q")
    leader = world.leader(1)
    client = world.connect(next(name for name in NAMES if name != leader))
    client.publish(queue, [b"x"])
    session = client.open_session(1)
    client.receive(session, queue)
    client.ask_receive(session, queue, wait_us=20 * SECOND)
    world.run(7)
    reply = world.connect(leader).control(do="why", name="q", subscription="default")
    host, port = client.transport.get_extra_info("sockname")
    assert reply["consumers"] == [{"consumer": f"{host}:{port}", "messages": 1}]


def test_memory_is_reported_for_the_nodes_that_are_up(world):
    client = world.connect("n1")
    client.create("q")
    world.kill("n3")
    assert set(client.control(do="node_memory")["resident_bytes"]) == {"n1", "n2"}
