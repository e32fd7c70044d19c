"""Goal: lag means the same everywhere, and `why` names the message behind it, even while others flow.

Method: one whole node on a simulated machine, with the real client.
"""

import asyncio

import pytest
from support.secured_world import SecuredWorld
from support.server_world import SECOND, ServerCluster

from raftq import AccessDenied, Lag

HOUR = 3_600


@pytest.fixture
def world():
    with ServerCluster("n1", groups=2) as world:
        yield world
        assert world.failures == []


async def lag(client, subscription="default"):
    """The whole seconds and the messages, on which the statistics and the description agree."""
    [stats] = await client.queue_stats("q")
    listed = stats.subscriptions[subscription]
    described = (await client.describe_queue("q", subscription=subscription)).lag
    assert (described.seconds, described.messages) == (pytest.approx(listed.lag.seconds, abs=0.5), listed.lag.messages)
    assert listed.oldest_age == listed.lag.seconds
    return round(listed.lag.seconds), listed.lag.messages


async def others_flow(client, seconds=8, **options):
    for second in range(seconds):
        await client.send("q", b"x", key=b"other-%d" % second)
        await client.ack(await client.receive("q", wait=1, **options))
        await asyncio.sleep(1)


def test_a_message_is_lag_in_every_unfinished_state_once_it_is_due(world):
    async def scenario(client):
        await client.create_queue("q", partitions=1, visibility_timeout=HOUR)
        await client.send("q", b"later", delay=HOUR)
        await asyncio.sleep(10)
        assert await lag(client) == (0, 0)
        await client.send_many("q", [b"x"] * 3)
        await asyncio.sleep(10)
        assert await lag(client) == (10, 3)
        first, *others = await client.receive("q", max_messages=3)
        await client.ack(others)
        await asyncio.sleep(10)
        assert await lag(client) == (20, 1)
        await client.nack([first], delay=10)
        assert await lag(client) == (20, 1)
        await client.nack(await client.receive("q", wait=20), reject=True)
        assert await lag(client) == (0, 0)

    world.carry_out(scenario)


async def send_with_delay(client, now):
    await client.send("q", b"x", delay=60)


async def send_with_due_time(client, now):
    await client.send("q", b"x", deliver_at=now + 60)


async def send_with_former_queue_delay(client, now):
    await client.update_queue("q", delay=60)
    await client.send("q", b"x")
    await client.update_queue("q", delay=5)


async def send_to_reorder_window(client, now):
    await client.delete_queue("q")
    await client.create_queue("q", partitions=1, ordering="timestamp", reorder_window=60)
    await client.send("q", b"x")


@pytest.mark.parametrize(
    "send", [send_with_delay, send_with_due_time, send_with_former_queue_delay, send_to_reorder_window]
)
def test_a_scheduled_message_lags_from_when_it_is_due(world, send):
    async def scenario(client):
        await client.create_queue("q", partitions=1)
        await send(client, world.client_environment.clock.wall() / SECOND)
        await asyncio.sleep(70)
        assert await lag(client) == (10, 1)
        assert round((await client.describe_queue("q")).outlook.oldest_ready_age) == 10
        [oldest] = [each.facts["oldest"] for each in await client.why("q") if "oldest" in each.facts]
        assert round(oldest["age_us"] / SECOND) == 10

    world.carry_out(scenario)


def test_measuring_lag_reads_no_bodies(world, monkeypatch):
    async def scenario(client):
        await client.create_queue("q", partitions=1)
        await client.send("q", b"later", delay=5)
        await client.send("q", b"now")
        await asyncio.sleep(10)
        monkeypatch.delattr("raftq.broker.server.stats.lag.batch_at")
        assert await lag(client) == (10, 2)

    world.carry_out(scenario)


@pytest.mark.parametrize("state", ["scheduled", "ready", "in_flight", "delayed"])
def test_messages_that_have_just_become_due_hide_no_older_lag(world, state):
    async def scenario(client):
        await client.create_queue("q", partitions=1, visibility_timeout=HOUR)
        await client.send_many("q", [b"later"] * (1 if state == "scheduled" else 20), delay=60)
        await client.send("q", b"done")
        await client.ack(await client.receive("q", wait=1))
        await client.send("q", b"stuck", delay=10 if state == "scheduled" else None)
        if state in {"in_flight", "delayed"}:
            stuck = await client.receive("q", wait=1)
            await client.send("q", b"done")
            await client.ack(await client.receive("q", wait=1))
            if state == "delayed":
                await client.nack(stuck, delay=HOUR)
        await asyncio.sleep(62)
        assert await lag(client) == ((52, 2) if state == "scheduled" else (62, 21))

    world.carry_out(scenario)


@pytest.mark.parametrize(("before", "after"), [(8, 0), (11, 11), (500, 0)])
def test_a_plain_message_lags_among_scheduled_ones_that_nobody_has_received(world, before, after):
    async def scenario(client):
        await client.create_queue("q", partitions=1)
        await client.send_many("q", [b"later"] * before, delay=20)
        await client.send("q", b"now")
        await client.send_many("q", [b"later"] * after, delay=20)
        await asyncio.sleep(22)
        assert await lag(client) == (22, before + 1 + after)

    world.carry_out(scenario)


def test_messages_that_become_due_in_reverse_order_lag_from_the_earliest(world):
    async def scenario(client):
        await client.create_queue("q", partitions=1)
        start = world.client_environment.clock.wall() / SECOND
        await asyncio.gather(*(client.send("q", b"x", deliver_at=start + due) for due in range(200, 0, -2)))
        await client.send_many("q", [b"much later"] * 5_000, delay=HOUR)
        await asyncio.sleep(61)
        assert await lag(client) == (59, 30)

    world.carry_out(scenario)


@pytest.mark.parametrize("state", ["in_flight", "delayed"])
def test_many_scheduled_messages_hide_no_lag(world, state):
    async def scenario(client):
        await client.create_queue("q", partitions=1, visibility_timeout=HOUR)
        for _ in range(260):
            await client.send("q", b"later", delay=HOUR)
            await client.send("q", b"now")
        *done, last = await client.receive("q", max_messages=260)
        await client.ack(done)
        if state == "delayed":
            await client.nack([last], delay=HOUR)
        await asyncio.sleep(10)
        assert await lag(client) == (10, 1)

    world.carry_out(scenario)


def test_a_cursor_lags_by_its_oldest_message_that_is_still_stored(world):
    async def scenario(client):
        await client.create_queue("q", partitions=1, retain="log", index_keys=True)
        async with client.reader("q", cursor="report", follow=False) as reader:
            await reader.commit()
        for key in (b"deleted", b"kept", b"deleted", b"kept"):
            await client.send("q", b"x", key=key)
            await asyncio.sleep(10)
        await client.delete_key("q", b"deleted")
        [stats] = await client.queue_stats("q")
        assert stats.cursors == {"report": Lag(pytest.approx(30, abs=1), 2)}
        assert stats.lag == stats.cursors["report"]
        await client.trim("q", 4, force=True)
        [stats] = await client.queue_stats("q")
        assert stats.cursors == {"report": Lag()}

    world.carry_out(scenario)


@pytest.mark.parametrize("options", [{}, {"fair": True}])
@pytest.mark.parametrize("waits_for", ["handler", "retry"])
def test_why_names_a_stuck_message_while_others_flow(world, waits_for, options):
    async def scenario(client):
        await client.create_queue("q", partitions=2, ordering="key", visibility_timeout=HOUR, **options)
        receipt = await client.send("q", b"x", key=b"ada")
        held = await client.receive("q", wait=1)
        await client.send_many("q", [b"x"] * 4, keys=[b"ada"] * 4)
        if waits_for == "retry":
            await client.nack(held, delay=HOUR, reason="the database is down")
        await others_flow(client)
        oldest, moving = await client.why("q")
        assert (oldest.code, moving.code) == ("oldest_message", "moving")
        facts = oldest.facts["oldest"]
        assert (facts["waits_for"], facts["key"], facts["followers"]) == (waits_for, "ada", 4)
        assert f"{receipt.partition}/{receipt.offset}, key 'ada'" in oldest.text
        assert "pid 1" in facts["consumer"]
        assert facts["consumer"] in oldest.text
        assert ("the database is down" in oldest.text) == (waits_for == "retry")
        assert ("`raftq queue update q --delivery-limit N`" in oldest.text) == (waits_for == "retry")

    world.carry_out(scenario)


def test_why_names_the_message_that_has_the_key_of_the_oldest(world):
    async def scenario(client):
        await client.create_queue("q", partitions=1, ordering="key", visibility_timeout=HOUR)
        await client.send_many("q", [b"x"] * 2, keys=[b"ada"] * 2)
        await client.nack(await client.receive("q", max_messages=1), reject=True)
        await client.receive("q")
        await client.redrive("q")
        await others_flow(client)
        reason, _ = await client.why("q")
        facts = reason.facts["oldest"]
        assert (facts["offset"], facts["waits_for"], facts["key_held_by"]) == (0, "key", 1)
        assert f"0/1 has its key, and is in flight: {facts['consumer']} has held it" in reason.text

    world.carry_out(scenario)


@pytest.mark.parametrize(("keys", "codes"), [(1, ["oldest_message", "moving"]), (50, ["moving"])])
def test_a_hot_key_is_a_reason_and_a_backlog_of_many_keys_is_none(world, keys, codes):
    async def scenario(client):
        await client.create_queue("q", partitions=1, ordering="key")
        await client.send_many("q", [b"x"] * 200, keys=[b"%d" % (each % keys) for each in range(200)])
        for _ in range(8):
            await client.ack(await client.receive("q", max_messages=1))
            await asyncio.sleep(1)
        reasons = await client.why("q")
        assert [each.code for each in reasons] == codes
        assert reasons[0].facts["oldest"]["offset"] == 8

    world.carry_out(scenario)


@pytest.mark.parametrize(("messages", "said"), [(30_000, "it 29999 messages"), (40_000, "it at least 32768 messages")])
def test_why_says_when_it_has_not_counted_all_of_a_key(world, messages, said):
    async def scenario(client):
        await client.create_queue("q", partitions=1, ordering="key")
        await client.send_many("q", [b"x"] * messages, keys=[b"hot"] * messages)
        assert said in (await client.why("q"))[0].text

    world.carry_out(scenario)


def test_why_names_the_limit_and_who_uses_it_up(world):
    async def scenario(client):
        await client.create_queue("q", partitions=1, max_in_flight=1, priorities=2, visibility_timeout=HOUR)
        await client.send("q", b"x")
        await client.send("q", b"urgent", priority=1)
        await client.receive("q")
        reason, *_ = await client.why("q")
        assert reason.code == reason.facts["oldest"]["waits_for"] == "max_in_flight"
        assert "holds 1)" in reason.text

    world.carry_out(scenario)


def test_why_covers_all_subscriptions_with_the_troubled_first(world):
    async def scenario(client):
        await client.create_queue("q", partitions=2, retain="log")
        for name in ("audit", "billing"):
            await client.subscribe("q", name)
        await others_flow(client, 2, subscription="audit")
        reasons = await client.why("q")
        found = [(each.subscription, each.code) for each in reasons]
        assert found == [("billing", "no_consumer"), ("audit", "moving"), (None, "log")]
        assert reasons[0].text.startswith("subscription 'billing': 2 messages are ready")
        await client.unsubscribe("q", "default", force=True)
        assert [each.subscription for each in await client.why("q")] == ["billing", "audit"]

    world.carry_out(scenario)


def test_a_seek_makes_a_subscription_lag_and_its_pause_is_named(world):
    async def scenario(client):
        await client.create_queue("q", partitions=1, retain="log")
        await client.subscribe("q", "billing")
        await client.send_many("q", [b"x"] * 3)
        await client.send("q", b"later", delay=HOUR)
        await client.ack(await client.receive("q", subscription="billing", max_messages=3))
        await asyncio.sleep(37)
        assert await lag(client, "billing") == (0, 0)
        await client.pause_queue("q", subscription="billing")
        await client.seek("q", "billing", to=1)
        assert await lag(client, "billing") == (37, 2)
        reason, *_ = await client.why("q")
        facts = reason.facts["oldest"]
        assert (reason.subscription, facts["offset"], facts["waits_for"]) == ("billing", 1, "paused")

    world.carry_out(scenario)


def test_why_covers_only_the_subscriptions_that_the_user_may_read():
    async def prepare(admin):
        await admin.create_queue("q")
        for name in ("billing", "mail"):
            await admin.subscribe("q", name)

    with SecuredWorld(groups=1) as world:
        world.call(prepare)
        world.add_user("biller", receive="q~billing")
        world.add_user("sender", send="q")
        assert [each.subscription for each in world.call(lambda client: client.why("q"), "biller")] == ["billing"]
        with pytest.raises(AccessDenied):
            world.call(lambda client: client.why("q"), "sender")
