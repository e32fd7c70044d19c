"""Goal: `consumers` names everyone who receives from a subscription, with what they hold, wherever they are connected.

Method: whole nodes on simulated machines, with the real client.
"""

import asyncio
from contextlib import AsyncExitStack
from dataclasses import replace

import pytest
from support.server_world import CLIENT_PORT, NAMES, SECOND, ServerCluster

from raftq.base.env.process import RealProcessInfo
from raftq.base.wire import handshake
from raftq.broker.queue.state import deliveries
from raftq.broker.server.admin.consumer_list import LEASE_CLIENT
from raftq.broker.server.stats import consumer_activity, node_stats
from raftq.client.client import AsyncClient
from raftq.errors import InvalidArgument, QueueNotFound, UnsupportedVersion

URL = "raftq://" + ",".join(f"{name}:{CLIENT_PORT}" for name in NAMES)


@pytest.fixture
def world():
    with ServerCluster(groups=2) as world:
        yield world
        assert world.failures == []


def named(world, name):
    """A client in a process that numbers its clients."""
    return AsyncClient(URL, name=name, outside=replace(world.client_environment, process=RealProcessInfo()))


async def take(client, count, **options):
    messages = []
    while len(messages) < count:
        messages += await client.receive("q", max_messages=count - len(messages), wait=60, **options)
    return messages


async def held(client, **options):
    return [(each.name, each.in_flight) for each in await client.consumers("q", **options)]


def test_each_consumer_has_one_row_with_its_oldest_message_across_groups(world):
    async def scenario(client):
        await client.create_queue("q", partitions=4, visibility_timeout=600)
        await client.subscribe("q", "billing")
        assert len({each.group for each in (await client.describe_queue("q")).partitions}) == 2
        first = await client.send("q", b"x", key=b"hung")
        await asyncio.sleep(20)
        await client.send_many("q", [b"x"] * 16, keys=[b"%d" % each for each in range(16)])
        async with named(world, "busy") as busy, named(world, "waiting") as waiting, named(world, "idle") as idle:
            messages = await take(busy, 17, subscription="billing")
            await idle.receive("q", subscription="billing", wait=1)
            async with waiting.consumer("q", subscription="billing") as consumer:
                next_message = asyncio.ensure_future(anext(consumer))
                await asyncio.sleep(4)
                holder, *others = await client.consumers("q", subscription="billing")
                next_message.cancel()
            assert (holder.name, holder.in_flight, holder.oldest_key) == ("busy", 17, b"hung")
            assert holder.oldest_position == (first.partition, first.offset)
            assert (round(holder.oldest_age), round(holder.oldest_held_for)) == (25, 5)
            assert [(each.name, each.in_flight, each.is_waiting, each.oldest_position) for each in others] == [
                ("idle", 0, False, None),
                ("waiting", 0, True, None),
            ]
            assert await held(client) == []
            await busy.ack([each for each in messages if each.key == b"hung"])
            holder, *_ = await client.consumers("q", subscription="billing")
            assert (holder.in_flight, round(holder.oldest_age)) == (16, 5)
            await busy.ack([each for each in messages if each.key != b"hung"])
        await asyncio.sleep(1)
        assert await held(client, subscription="billing") == []

    world.carry_out(scenario)


def test_clients_with_one_name_are_listed_apart(world):
    async def scenario(client):
        await client.create_queue("q", visibility_timeout=600)
        await client.send_many("q", [b"x"] * 3)
        async with named(world, "billing") as one, named(world, "billing") as other:
            await take(one, 1)
            await take(other, 2)
            assert await held(client) == [("billing", 2), ("billing", 1)]

    world.carry_out(scenario)


@pytest.mark.parametrize("change", ["crash", "transfer", "move"])
def test_a_silent_holder_keeps_its_name_when_its_partition_changes_hands(world, change):
    async def scenario(client):
        await client.create_queue("q", partitions=1, visibility_timeout=600)
        await client.send_many("q", [b"x"] * 3, keys=b"k")
        async with named(world, "hung") as hung:
            messages = await take(hung, 3)
            [partition] = (await client.describe_queue("q")).partitions
            if change == "crash":
                world.kill(partition.leader)
            elif change == "transfer":
                await client.cluster.transfer(partition.group, next(each for each in NAMES if each != partition.leader))
            else:
                await client.cluster.move_partition("q", 0, 3 - partition.group)
            await asyncio.sleep(10)
            [found] = await client.consumers("q")
            assert (found.name, found.in_flight, found.oldest_position, found.oldest_key) == ("hung", 3, (0, 0), b"k")
            assert "hung" in " ".join(each.text for each in await client.why("q"))
            await hung.ack(messages)

    world.carry_out(scenario)


def test_every_holder_behind_another_node_is_named(world):
    queue = world.connect().create("q")
    group = queue["partitions"][0]["group"]
    relay = next(name for name in NAMES if name != world.leader(group))
    expected = {}
    for _ in range(6):  # More than the node status table has room for.
        wire = world.connect(relay)
        wire.publish(queue, [b"x"])
        session = wire.open_session(group)
        wire.receive(session, queue)
        wire.ask_receive(session, queue, wait_us=20 * SECOND, notify_only=True)
        expected["{}:{}".format(*wire.transport.get_extra_info("sockname"))] = 1
    asked = world.connect(world.leader(group))
    listed = asked.control(do="list_consumers", name="q", subscription="default")["consumers"]
    assert {each["name"]: each["in_flight"] for each in listed} == expected
    explained = asked.control(do="why", name="q", subscription="default")["consumers"]
    assert {each["consumer"]: each["messages"] for each in explained} == expected


def test_a_lease_is_named_by_the_leader_that_granted_it(world, monkeypatch):
    monkeypatch.setattr(consumer_activity, "_HOLDERS_MAX", 3)

    async def scenario(client):
        await client.create_queue("q", partitions=1, visibility_timeout=600)
        await client.send_many("q", [b"x"] * 8)
        async with named(world, "gateway") as gateway, named(world, "quick") as quick:
            await gateway.lease("q", max_messages=2)
            for _ in range(6):
                await quick.ack_leases("q", [each.handle for each in await quick.lease("q")])
            [found] = await client.consumers("q")
            assert (found.name, found.in_flight, found.oldest_position) == ("gateway", 2, (0, 0))
            [oldest] = [each.facts["oldest"] for each in await client.why("q") if "oldest" in each.facts]
            assert "gateway" in str(oldest)
            world.kill((await client.describe_queue("q")).partitions[0].leader)
            await asyncio.sleep(10)
            assert await held(client) == [(LEASE_CLIENT, 2)]

    world.carry_out(scenario)


def test_deliveries_in_compressed_chunks_are_counted_and_have_an_oldest(world, monkeypatch):
    monkeypatch.setattr(deliveries, "LOOSE_ROWS", 4)
    monkeypatch.setattr(deliveries, "CROWDED", 0)

    async def scenario(client):
        await client.create_queue("q", partitions=1, visibility_timeout=600)
        await client.send_many("q", [b"x"] * 30)
        async with named(world, "even") as even, named(world, "odd") as odd:
            messages = [each for _ in range(15) for worker in (even, odd) for each in await take(worker, 1)]
            await even.ack(messages[0])
            found = [(each.name, each.in_flight, each.oldest_position) for each in await client.consumers("q")]
            assert found == [("odd", 15, (0, 1)), ("even", 14, (0, 2))]

    world.carry_out(scenario)


def test_every_subscription_of_a_connection_has_its_consumer(world, monkeypatch):
    monkeypatch.setattr(consumer_activity, "MISSING_MAX", 2)
    monkeypatch.setattr(node_stats, "_CONSUMER_FACTS_MAX", 3)
    names = [f"s{number}" for number in range(12)]

    async def scenario(client):
        await client.create_queue("q", partitions=2)
        async with named(world, "all") as worker, AsyncExitStack() as stack:
            for name in names:
                await client.subscribe("q", name)
                await worker.receive("q", subscription=name)
            for node in NAMES:
                asked = AsyncClient(f"raftq://{node}:{CLIENT_PORT}", outside=world.client_environment)
                [stats] = await (await stack.enter_async_context(asked)).queue_stats("q")
                assert [stats.subscriptions[name].consumers for name in names] == [1] * len(names)
            await client.send("q", b"x")
            await asyncio.sleep(7)
            for name in names:
                assert await held(client, subscription=name) == [("all", 0)]
                assert (await client.why("q", subscription=name))[0].facts["consumers"] == 1

    world.carry_out(scenario)


def test_a_connection_forgets_deleted_subscriptions(world, monkeypatch):
    monkeypatch.setattr(consumer_activity, "MISSING_MAX", 2)

    async def scenario(client):
        await client.create_queue("q", partitions=1)
        await client.receive("q")
        for number in range(20):
            await client.subscribe("q", f"s{number}")
            await client.receive("q", subscription=f"s{number}")
            await client.unsubscribe("q", f"s{number}")
        receivers = [each for node in world.nodes.values() for each in node.stats.receivers()]
        tracked = [name for each in receivers for (_, _, name), _, _ in each.consumers()]
        assert "default" in tracked
        assert len(tracked) <= 5

    world.carry_out(scenario)


def test_what_does_not_exist_is_refused(world):
    async def scenario(client):
        await client.create_queue("q")
        with pytest.raises(QueueNotFound):
            await client.consumers("other")
        with pytest.raises(InvalidArgument, match="'billing' of queue 'q' has ended or never existed"):
            await client.consumers("q", subscription="billing")

    world.carry_out(scenario)


def test_at_level_9_only_why_has_the_names():
    with ServerCluster("n1", max_feature_level=9) as world:

        async def scenario(client):
            await client.create_queue("q")
            await client.send("q", b"x")
            async with AsyncClient(f"raftq://n1:{CLIENT_PORT}", name="hung", outside=world.client_environment) as hung:
                await take(hung, 1)
                assert "hung" in " ".join(each.text for each in await client.why("q"))
                with pytest.raises(UnsupportedVersion, match="level 10"):
                    await client.consumers("q")

        world.carry_out(scenario)


@pytest.mark.parametrize("name", ["", " ", "x" * 129, "two\nlines", "\x1b[2J", "\udcff", b"bytes", 7])
def test_a_name_is_short_printable_text(name):
    with pytest.raises(InvalidArgument, match="printable characters"):
        AsyncClient(URL, name=name)


def test_a_node_takes_no_control_characters_from_other_clients():
    hello = handshake.Hello(handshake.VERSIONS, (), "other", name="a\x1b[2J\n")
    assert handshake.decode_hello(handshake.encode_hello(hello)).name == "a?[2J?"


@pytest.mark.parametrize(
    ("words", "program"), [("bin/raftq worker a:b", "raftq worker"), ("raftq --url=x", "raftq"), ("a.py word", "a.py")]
)
def test_only_a_command_of_raftq_is_part_of_the_program(monkeypatch, words, program):
    monkeypatch.setattr("sys.argv", words.split())
    monkeypatch.setattr("__main__.__spec__", None)
    assert RealProcessInfo().program() == program


def test_the_default_name_has_the_program_host_and_pid():
    process = RealProcessInfo()
    assert AsyncClient(URL).name == f"{process.program()} on {process.host()} (pid {process.pid()})"
    assert process.program()
