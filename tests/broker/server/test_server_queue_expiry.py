"""Goal: a queue with `expires_after` is deleted once it has been unused for that long, and never while it is in use.

Method: whole nodes on simulated machines, with the real client.
"""

import asyncio

import pytest
from support.server_world import CLIENT_PORT, SECOND, ServerCluster

from raftq.broker.metadata.commands import ExpireQueue
from raftq.broker.server.routing.node_calls import NodeCalls
from raftq.client.client import AsyncClient
from raftq.errors import InvalidArgument, QueueNotFound, UnsupportedVersion

EXPIRES = 20
LATEST = EXPIRES * 1.25 + 3
"""By then it is gone, even after an election."""


@pytest.fixture
def world():
    with ServerCluster(groups=3) as cluster:
        cluster.run(15)  # Expiry is exact only once the elections are over.
        yield cluster
        assert cluster.failures == []


async def names(client):
    return [queue.name for queue in await client.list_queues()]


async def expires_in_time(client, *, latest=EXPIRES + 3):
    """The last use has just ended."""
    await asyncio.sleep(EXPIRES - 1)
    assert (await client.get_queue("q")).state == "active"
    await asyncio.sleep(latest - EXPIRES + 1)
    assert "q" not in await names(client)


def create(world, **options):
    options = {"partitions": 3, "expires_after": EXPIRES} | options
    return world.carry_out(lambda client: client.create_queue("q", **options))


def test_sends_and_descriptions_do_not_keep_a_queue_and_its_name_is_free_afterwards(world):
    async def scenario(client):
        first = await client.create_queue("q", partitions=3, expires_after=EXPIRES)
        assert first.options["expires_after"] == EXPIRES
        for _ in range(EXPIRES - 1):
            await client.send("q", b"nobody receives this")
            await client.describe_queue("q")
            await asyncio.sleep(1)
        await asyncio.sleep(3)
        with pytest.raises(QueueNotFound):
            await client.send("q", b"late")
        assert (await client.create_queue("q")).id != first.id
        await client.send("q", b"new")
        await asyncio.sleep(3 * EXPIRES)
        assert [each.body for each in await client.receive("q", max_messages=10)] == [b"new"]

    world.carry_out(scenario)


async def read(client):
    async with client.reader("q", partition=0, follow=False) as reader:
        assert [each async for each in reader] == []


OPTIONS = {"partitions": 3, "expires_after": EXPIRES, "retain": "log", "index_keys": True}
USES = {
    "poll": lambda client: client.receive("q"),
    "poll of another subscription": lambda client: client.receive("q", subscription="other"),
    "declaration": lambda client: client.create_queue("q", **OPTIONS),
    "declaration without its options": lambda client: client.create_queue("q", exist_ok=True),
    "update": lambda client: client.update_queue("q", expires_after=EXPIRES),
    "subscribe": lambda client: client.subscribe("q", "other"),
    "read": read,
    "read by key": lambda client: client.read_key("q", b"key"),
}


@pytest.mark.parametrize("use", USES)
def test_each_use_starts_the_time_over(world, use):
    async def scenario(client):
        queue = await client.create_queue("q", **OPTIONS)
        await client.subscribe("q", "other")
        for pause in EXPIRES - 2, EXPIRES - 2, 3:  # The last use comes too soon to be recorded.
            await asyncio.sleep(pause)
            await USES[use](client)
        assert (await client.get_queue("q")).id == queue.id
        await expires_in_time(client)

    world.carry_out(scenario)


async def wait(client, seconds):
    assert await client.receive("q", wait=seconds) == []


async def consume(client, seconds):
    async with client.consumer("q"):
        await asyncio.sleep(seconds)


async def follow(client, seconds):
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(seconds), client.reader("q", partition=0) as reader:
            await anext(reader)


async def keep_in_flight(client, seconds):
    await client.send("q", b"slow")
    messages = await client.receive("q", wait=1)
    await asyncio.sleep(seconds)
    await client.ack(messages)


async def pause(client, seconds):
    await client.pause_queue("q", subscription="default")
    await asyncio.sleep(seconds)
    await client.resume_queue("q", subscription="default")


async def schedule(client, seconds):
    await client.send("q", b"later", delay=seconds)
    await asyncio.sleep(seconds)


async def be_dead_letter_queue(client, seconds):
    await client.create_queue("source", dead_letter_queue="q")
    await asyncio.sleep(seconds)
    await client.delete_queue("source")


@pytest.mark.parametrize("has_elections", [False, True])
@pytest.mark.parametrize("use", [wait, consume, follow, keep_in_flight, pause, schedule, be_dead_letter_queue])
def test_a_lasting_use_keeps_a_queue_until_it_ends(world, use, has_elections):
    async def with_client():
        url = "raftq://" + ",".join(f"{name}:{CLIENT_PORT}" for name in world.names)
        async with AsyncClient(url, outside=world.client_environment) as client:
            await use(client, 3.7 * EXPIRES)
            await expires_in_time(client, latest=LATEST)

    create(world, retain="log", visibility_timeout=600)
    outcome = world.client_process.spawn(with_client())
    for name in world.names if has_elections else ():
        world.run(EXPIRES * 0.8)
        world.kill(name)
        world.run(4)
        world.start(name)
    world.until(outcome.done, 600)
    outcome.result()


async def delay_a_send(client, seconds):
    await client.send("q", b"later", delay=seconds)


async def delay_a_retry(client, seconds):
    await client.send("q", b"later")
    await client.nack(await client.receive("q", wait=1), delay=seconds)


@pytest.mark.parametrize("delay", [delay_a_send, delay_a_retry])
def test_a_message_that_is_not_yet_due_keeps_its_queue(world, delay):
    async def scenario(client):
        await delay(client, 2 * EXPIRES)
        await asyncio.sleep(3 * EXPIRES - 1)
        assert [each.body for each in await client.receive("q", wait=1)] == [b"later"]

    create(world)
    world.carry_out(scenario)


def test_a_cancelled_message_no_longer_keeps_its_queue(world):
    async def scenario(client):
        receipt = await client.send("q", b"never", delay="1d")
        await asyncio.sleep(2 * EXPIRES)
        assert await client.cancel("q", receipt) == 1
        await expires_in_time(client)

    create(world)
    world.carry_out(scenario)


def test_sends_that_wait_for_the_reorder_window_do_not_keep_a_queue(world):
    async def scenario(client):
        for _ in range(EXPIRES - 1):
            await client.send("q", b"nobody receives this")
            await asyncio.sleep(1)
        await asyncio.sleep(4)
        assert "q" not in await names(client)

    create(world, partitions=1, ordering="timestamp", reorder_window=5)
    world.carry_out(scenario)


def test_the_option_can_be_added_changed_and_removed(world):
    async def scenario(client):
        await client.create_queue("q", partitions=3)
        await asyncio.sleep(2 * EXPIRES)
        await client.update_queue("q", expires_after=EXPIRES)
        await asyncio.sleep(EXPIRES - 2)
        await client.update_queue("q", expires_after=None)
        await asyncio.sleep(2 * EXPIRES)
        await client.update_queue("q", expires_after="1d")
        await client.receive("q")
        await client.update_queue("q", expires_after=EXPIRES)
        await expires_in_time(client)

    world.carry_out(scenario)


def test_a_use_that_no_record_shows_survives_the_loss_of_its_leader(world):
    queue = create(world, partitions=1)

    async def scenario(client):
        await client.receive("q")
        await asyncio.sleep(EXPIRES / 4 - 1)
        await client.receive("q")
        world.kill(leader)
        await expires_in_time(client, latest=LATEST)

    leader = world.leader(world.nodes["n1"].metadata.group_of(queue.id, 0))
    world.carry_out(scenario)


def test_a_use_that_no_record_shows_survives_a_move_of_its_partition(world):
    async def scenario(client):
        await client.receive("q")
        await asyncio.sleep(EXPIRES / 4 - 1)
        await client.receive("q")
        moving = asyncio.ensure_future(client.cluster.move_partition("q", 0, group % 3 + 1))
        await expires_in_time(client, latest=LATEST)
        await moving

    group = world.nodes["n1"].metadata.group_of(create(world, partitions=1).id, 0)
    world.carry_out(scenario)


def test_elections_do_not_restart_a_long_wait(world):
    create(world, expires_after=200)
    for name in world.names * 2:
        world.run(30)
        world.kill(name)
        world.run(3)
        world.start(name)
    world.run(57)
    assert world.carry_out(names) == []


def test_after_a_longer_outage_users_get_the_whole_time_to_return(world):
    create(world)
    for name in world.names:
        world.kill(name)
    world.run(5 * EXPIRES)
    world.start()
    # Each transfer of a leadership, as they are balanced again, gives that time anew.
    world.carry_out(lambda client: expires_in_time(client, latest=3 * EXPIRES))


def test_a_jump_of_the_clocks_expires_nothing(world):
    create(world)
    for name in world.names:
        world.machines[name].clock.jump_wall(3_600 * SECOND)
    world.carry_out(expires_in_time)


@pytest.mark.parametrize("use", ["poll", "declaration", "declaration without its options", "subscribe", "read"])
def test_a_use_between_the_decision_and_the_deletion_keeps_the_queue(world, monkeypatch, use):
    decided, used, propose = asyncio.Event(), asyncio.Event(), NodeCalls.propose

    async def propose_late(calls, command):
        if isinstance(command, ExpireQueue):
            decided.set()
            await used.wait()
        await propose(calls, command)

    async def scenario(client):
        await client.create_queue("q", **OPTIONS)
        await decided.wait()
        await USES[use](client)
        used.set()
        await expires_in_time(client)

    monkeypatch.setattr(NodeCalls, "propose", propose_late)
    world.carry_out(scenario)


def test_a_declaration_at_any_time_around_the_deletion_leaves_a_queue_that_lasts(world):
    async def declare_after(client, name, seconds):
        first = await client.create_queue(name, partitions=2, expires_after=EXPIRES)
        await asyncio.sleep(seconds)
        second = await client.create_queue(name, partitions=2, expires_after=EXPIRES)
        await client.send(name, b"kept")
        await asyncio.sleep(EXPIRES - 1)
        assert len(await client.receive(name, wait=1)) == 1
        return first.id == second.id

    async def scenario(client):
        return await asyncio.gather(*(declare_after(client, f"q{n}", EXPIRES - 0.05 + n / 50) for n in range(30)))

    assert set(world.carry_out(scenario)) == {True, False}


def test_the_messages_of_an_expired_queue_go_to_its_dead_letter_queue(world):
    async def scenario(client):
        await client.create_queue("dead")
        await client.create_queue("q", expires_after=EXPIRES, dead_letter_queue="dead")
        await client.send("q", b"left")
        await expires_in_time(client)
        assert [each.body for each in await client.receive("dead")] == [b"left"]

    world.carry_out(scenario)


def test_a_protected_queue_cannot_expire(world):
    create(world)
    with pytest.raises(InvalidArgument, match="a protected queue cannot expire"):
        world.carry_out(lambda client: client.update_queue("q", protected=True))


def test_the_option_is_refused_by_name_below_its_level():
    async def scenario(client):
        await client.create_queue("old")
        for change, name in (client.create_queue, "new"), (client.update_queue, "old"):
            with pytest.raises(UnsupportedVersion, match="expires_after needs feature level 10"):
                await change(name, expires_after=EXPIRES)
        assert await names(client) == ["old"]

    with ServerCluster("n1", max_feature_level=9) as world:
        world.carry_out(scenario)
