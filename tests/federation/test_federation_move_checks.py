"""A move that publishes the messages again refuses, before it changes anything, whatever it would lose."""

import asyncio

import pytest
from federation_world import bodies, numbered, simulate, simulated, take_all

import raftq
from raftq.federation.copying.publish_options import OptionHistory
from raftq.federation.mirrors.mirror import Mirror

pytestmark = pytest.mark.usefixtures("without_admin")


async def assert_refused(world, client, reason, *, to="c", **how):
    before = await client.status()
    with pytest.raises(raftq.InvalidArgument, match=reason):
        await client.move_queue("q", to, **how)
    assert (await client.status())["queues"] == before["queues"]
    async with world.direct("c") as c:
        assert await c.list_queues() == []


@pytest.mark.parametrize(
    ("before", "after", "reason"),
    [
        ({}, {"message_ttl": 3}, "before it had this message_ttl"),
        ({}, {"message_ttl": 3_600}, "before it had this message_ttl"),
        ({"message_ttl": 3_600}, {"message_ttl": 60}, "before it had this message_ttl"),
        ({}, {"max_message_bytes": 1}, "raise max_message_bytes"),
        ({}, {"max_messages": 5, "overflow": "drop_oldest"}, "exceed max_messages"),
        ({}, {"max_bytes": 20}, "exceed max_bytes"),
        ({"message_ttl": 3_600, "retain": "log"}, {"retain_bytes": 300}, "exceed retain_bytes"),
    ],
)
def test_options_that_would_harm_older_messages_are_refused(before, after, reason):
    async def scenario(world, client):
        await client.create_queue("q", clusters=["a"], **before)
        await client.send_many("q", numbered(20))
        await client.update_queue("q", **after)
        await assert_refused(world, client, reason)
        assert bodies(await take_all(client)) == numbered(20)

    simulate(scenario)


@simulated
async def test_older_messages_keep_their_own_delay_and_lifetime(world, client):
    await client.create_queue("q", clusters=["a"], message_ttl=20)
    await client.send("q", b"brief", delay=30)
    await client.send("q", b"ready")
    await client.update_queue("q", message_ttl=600, delay=300)
    await client.move_queue("q", "b")
    assert bodies(await take_all(client)) == [b"ready"]
    await asyncio.sleep(30)
    assert await take_all(client) == []


def test_a_ttl_is_refused_if_the_earlier_options_are_not_recorded(monkeypatch):
    monkeypatch.setattr(OptionHistory, "known_at", lambda *_: None)

    async def scenario(world, client):
        await client.create_queue("q", clusters=["a"], message_ttl=600)
        await client.send("q", b"x")
        await assert_refused(world, client, "earlier options are not recorded")
        await client.update_queue("q", message_ttl=None)
        assert await client.move_queue("q", "c") == 1

    simulate(scenario)


@simulated
async def test_messages_that_outlived_their_lifetime_are_refused(world, client):
    await client.create_queue("q", clusters=["a"])
    await client.send("q", b"x", ttl=1)
    await asyncio.sleep(2)
    await assert_refused(world, client, "expire at once", redrive=True)
    await client.redrive("q")
    await assert_refused(world, client, "expire at once")
    assert bodies(await take_all(client)) == [b"x"]


@simulated
async def test_a_logs_expired_history_makes_no_dead_letters(world, client):
    await client.create_queue("dead", clusters=["a"])
    await client.create_queue("q", clusters=["a"], retain="log", dead_letter_queue="dead")
    await client.send("q", b"x", ttl=2)
    await take_all(client)
    await asyncio.sleep(2)
    await assert_refused(world, client, "expired history")


@pytest.mark.parametrize(("options", "reason"), [({"retain": "log"}, "merging"), ({"max_messages": 6}, "max_messages")])
def test_no_part_moves_if_a_later_one_cannot(options, reason):
    async def scenario(world, client):
        await client.create_queue("q", clusters=["a", "b"], **options)
        await client.send_many("q", numbered(8))
        await assert_refused(world, client, reason)

    simulate(scenario)


@pytest.mark.parametrize(("cluster", "reason"), [("a", "is mirrored"), ("b", "mirror's target")])
def test_neither_side_of_a_mirror_moves(cluster, reason):
    async def scenario(world, client):
        async with world.direct("a") as a, world.direct("b") as b:
            await a.create_queue("q", retain="log")
            await Mirror(a, b, "q").run(once=True)
            await client.create_queue("q", clusters=[cluster], retain="log")
            await assert_refused(world, client, reason)
            await Mirror(a, b, "q").remove()
            await client.move_queue("q", "c")

    simulate(scenario)
