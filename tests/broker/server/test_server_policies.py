"""A subscription has options of its own in every partition, and its consumers follow them."""

import asyncio

import pytest
from support.server_world import ServerCluster

from raftq.broker.server.subscriptions import revisions
from raftq.errors import InvalidArgument, RaftqError, UnsupportedVersion


@pytest.fixture
def world():
    with ServerCluster() as world:
        yield world
        assert world.failures == []


async def create_topic(client, partitions=3, **own):
    await client.create_queue("q", partitions=partitions)
    await client.subscribe("q", "billing", **own)


def send(client, count):
    return client.send_many("q", [b"m"] * count, keys=[b"%d" % number for number in range(count)])


async def taken(client, subscription="billing"):
    found = []
    while messages := await client.receive("q", subscription=subscription, max_messages=500):
        found += messages
    return found


async def policy_of(client):
    return (await client.describe_queue("q", subscription="billing")).policy


def policies(world):
    groups = (group for node in world.nodes.values() for group in node.host.groups.values())
    machines = [group.machine for group in groups if group.leading and group.group]
    return [p.subscriptions["billing"].policy for m in machines for q in m.queues() for p in m.partitions_of(q)]


def test_one_subscription_is_paused_and_a_restarted_worker_does_not_resume_it(world, caplog):
    async def scenario(client):
        await create_topic(client, delivery_limit=3)
        await client.pause_queue("q", subscription="billing")
        await client.subscribe("q", "billing", delivery_limit=3, paused=False)
        assert "keeps its options (paused=True, delivery_limit=3)" in caplog.text
        await send(client, 12)
        assert (len(await taken(client)), len(await taken(client, "default"))) == (0, 12)
        [reason, *_] = await client.why("q", subscription="billing")
        assert "raftq queue resume q --subscription billing" in reason.text
        await client.pause_queue("q")
        await client.resume_queue("q", subscription="billing")
        assert not await taken(client)
        await client.resume_queue("q")
        assert len(await taken(client)) == 12

    world.carry_out(scenario)


def test_options_are_set_shown_and_inherited(world):
    async def scenario(client):
        await create_topic(client, visibility_timeout="2m", delivery_limit=None)
        update = await client.update_subscription("q", "billing", delivery_rate="200/s", inherit=["delivery_limit"])
        assert update.previous_policy == {"visibility_timeout": 120, "delivery_limit": None}
        assert update.policy == await policy_of(client) == {"visibility_timeout": 120, "delivery_rate": 200}
        assert not (await client.update_subscription("q", "billing", delivery_rate=200)).changed
        assert (await client.update_subscription("q", "billing", backoff=3, dry_run=True)).changed
        await client.update_queue("q", backoff=7, visibility_timeout=5)
        options = (await client.describe_queue("q", subscription="billing")).subscription_options
        assert (options["backoff"], options["visibility_timeout"]) == (7, 120)

    world.carry_out(scenario)


def test_a_refusal_changes_nothing(world):
    async def scenario(client):
        await create_topic(client, filter={"type": "a"})
        for name, arguments, says in (
            ("missing", {"paused": True}, "missing"),
            ("billing", {"max_in_flight": 2, "filter": {"type": "b"}}, "less than the 3 partitions"),
            ("billing", {"visibility_timeout": 0}, "visibility_timeout must be"),
            ("billing", {"fair": True}, "no option 'fair'"),
            ("billing", {"inherit": "backoff"}, "a list"),
            ("billing", {"inherit": ["backoff"], "backoff": 1}, "not both"),
            ("default", {"paused": True, "filter": {"type": "b"}}, "no filter"),
        ):
            with pytest.raises(InvalidArgument, match=says):
                await client.update_subscription("q", name, **arguments)
        with pytest.raises(InvalidArgument, match="partitions"):
            await client.subscribe("q", "new", max_in_flight=1)
        found = await client.describe_queue("q")
        assert (found.policies, found.filters, len(found.subscriptions)) == ({}, {"billing": {"type": ["a"]}}, 2)

    world.carry_out(scenario)


def test_level_9_refuses_them_and_serves_consumers():
    async def scenario(client):
        await create_topic(client)
        for call in client.subscribe("q", "new", backoff=1), client.pause_queue("q", subscription="billing"):
            with pytest.raises(UnsupportedVersion, match="need feature level 10"):
                await call
        await send(client, 1)
        async with client.consumer("q", subscription="billing") as consumer:
            await (await anext(consumer)).ack()

    with ServerCluster("n1", max_feature_level=9) as world:
        world.carry_out(scenario)


@pytest.mark.parametrize("settings", [{}, {"expires_after": 600}, {"filter": {"type": "a"}}], ids=str)
def test_added_partitions_get_the_policy(world, settings):
    async def scenario(client):
        await create_topic(client, 1, paused=True, max_in_flight=4, **settings)
        with pytest.raises(InvalidArgument, match="its own max_in_flight"):
            await client.update_queue("q", partitions=4)
        filters = {"filter": {"type": "b"}} if "filter" in settings else {}
        await client.update_subscription("q", "billing", inherit=["max_in_flight"], **filters)
        await client.update_queue("q", partitions=4)

    world.carry_out(scenario)
    assert policies(world) == [(2, '{"paused":true}')] * 4


def test_concurrent_changes_of_different_options_all_hold(world):
    async def scenario(client):
        await create_topic(client)
        wanted = {"paused": True, "backoff": 2, "delivery_limit": 9}
        await asyncio.gather(*(client.update_subscription("q", "billing", **{k: v}) for k, v in wanted.items()))
        assert await policy_of(client) == wanted

    world.carry_out(scenario)
    assert len(set(policies(world))) == 1


def test_an_interrupted_change_is_finished_unasked(world, monkeypatch):
    encode = revisions.encode_set_policy

    def only_the_first(command):
        return encode(command if command.partition == 0 else command._replace(start=99))

    async def begin(client):
        await create_topic(client, 6)
        with pytest.raises(RaftqError) as failure:
            await client.pause_queue("q", subscription="billing")
        assert failure.value.outcome == "unknown"
        assert len(set(policies(world))) == 2

    monkeypatch.setattr(revisions, "encode_set_policy", only_the_first)
    world.run(3)
    world.carry_out(begin, timeout=3)
    monkeypatch.undo()
    world.run(10)
    assert policies(world) == [(1, '{"paused":true}')] * 6


def test_a_receive_knows_the_subscriptions_timeout(world):
    async def scenario(client):
        await create_topic(client, 1, visibility_timeout=100)
        await send(client, 1)
        [message] = await taken(client)
        await asyncio.sleep(60)
        assert not message.is_lost
        assert not await taken(client)
        await asyncio.sleep(45)
        assert message.is_lost
        assert len(await taken(client)) == 1

    world.carry_out(scenario)


def test_a_running_consumer_follows_the_timeout_and_a_pause(world):
    async def deadline_in(client):
        found = await client.describe_queue("q", subscription="billing")
        return found.outlook.next_deadline - client._router.outside.clock.wall() / 1e6

    async def scenario(client):
        await create_topic(client, 1, visibility_timeout=3)
        async with client.consumer("q", subscription="billing", prefetch=20) as consumer:
            await send(client, 1)
            message = await anext(consumer)
            await asyncio.sleep(10)
            assert 0 < await deadline_in(client) <= 3.1  # The node's clock may be ahead.
            await message.ack()
            await client.update_subscription("q", "billing", visibility_timeout=300)
            await send(client, 50)
            await (await anext(consumer)).ack()
            await asyncio.sleep(5)
            assert await deadline_in(client) > 290
            await client.pause_queue("q", subscription="billing")
            await asyncio.sleep(5)
            assert (await client.describe_queue("q", subscription="billing")).in_flight == 0
            await client.resume_queue("q", subscription="billing")
            for _ in range(49):
                await (await anext(consumer)).ack()

    world.carry_out(scenario)
