"""`skip` and `redeliver` in a simulated cluster: repeats, filters, permissions and copies."""

import asyncio

import pytest
from support.backup_world import back_up, drain, in_new_cluster, new_repository
from support.secured_world import SecuredWorld
from support.server_moves import move
from support.server_world import ServerCluster
from support.standby_world import Sites, sync

from raftq import ChangedMessages
from raftq.base.limits import MAX_CHOSEN_MESSAGES
from raftq.broker.queue.producing import filtering
from raftq.client.transport.routing import Router
from raftq.errors import AccessDenied, InvalidArgument, QueueFull, RaftqError, UnsupportedVersion


@pytest.fixture
def world():
    with ServerCluster("n1", groups=2) as world:
        yield world
        assert world.failures == []


async def fill(client, **options):
    """Offset 0 is acknowledged, 1 is dead, 2 and 3 are in flight, and 4 is ready. Returns the two in flight."""
    await client.create_queue("q", partitions=1, retain="log", **options)
    await client.send_many("q", [b"%d" % each for each in range(5)])
    first, second, *held = await client.receive("q", max_messages=4)
    await client.ack(first)
    await client.nack(second, reject=True)
    return held


async def change(client):
    assert (await client.redeliver("q", [(0, 0), (0, 3)])).outcomes == ("redelivered", "after_delivery")
    assert (await client.skip("q", [(0, 2), (0, 4)])).outcomes == ("after_delivery", "skipped")


async def check_changed(client):
    assert sorted(await drain(client, "q")) == [b"0", b"3"]
    letters = [(each.body, each.reason) for each in await client.dead_letters("q")]
    assert letters == [(b"1", "rejected"), (b"2", "skipped"), (b"4", "skipped")]
    assert (await client.redrive("q", reason="skipped")).count == 2


@pytest.mark.parametrize("method", ["skip", "redeliver"])
def test_level_9_refuses_with_the_remedy(method):
    async def scenario(client):
        await fill(client)
        with pytest.raises(UnsupportedVersion, match="feature level 10; `raftq cluster status`"):
            await getattr(client, method)("q", [(0, 1)])

    with ServerCluster("n1", max_feature_level=9) as world:
        world.carry_out(scenario)


@pytest.mark.parametrize("method", ["skip", "redeliver"])
def test_a_node_of_the_last_release_is_not_asked(world, method):
    async def scenario(client):
        await fill(client)
        (await client._router.to_any(5)).names_release = False
        with pytest.raises(UnsupportedVersion, match="upgrade every node"):
            await getattr(client, method)("q", [(0, 1)])

    world.carry_out(scenario)


def test_both_outlast_a_move(world):
    async def scenario(client):
        held = await fill(client)
        await change(client)
        await move(client, "q")
        await client.ack(held)
        await check_changed(client)

    world.carry_out(scenario)


def test_why_says_that_a_skip_waits_for_the_delivery(world):
    async def scenario(client):
        async def told():
            return " ".join(each.text for each in await client.why("q", subscription="default"))

        held = await fill(client)
        await asyncio.sleep(6)
        assert "It is skipped" not in await told()
        await client.skip("q", [(0, 2)])
        assert "It is skipped, and becomes a dead letter" in await told()
        await client.ack(held)

    world.carry_out(scenario)


def test_both_are_in_a_backup(world):
    async def scenario(client):
        await fill(client, visibility_timeout=3_600)
        await change(client)

    repository = new_repository()
    world.carry_out(scenario)
    back_up(world, repository)
    in_new_cluster(repository, check_changed)


def test_a_standby_follows_both_and_takes_its_own_only_when_promoted():
    async def scenario(east, west):
        held = await fill(east)
        await change(east)
        await sync(east, west)
        with pytest.raises(RaftqError, match="standby"):
            await west.skip("q", [(0, 0)])
        await west.cluster.promote("q")
        await check_changed(west)
        await east.ack(held)
        assert (await west.redeliver("q", [(0, 0)])).count == 1

    with Sites() as sites:
        sites.run(scenario)


def test_a_request_that_is_repeated_after_a_move_acts_once(world, monkeypatch):
    call = Router.call

    async def scenario(client):
        async def twice(router, request, *arguments, **options):
            if request["do"] == "redeliver":
                await call(router, request, *arguments, **options)
                assert await drain(client, "q") == [b"0", b"4"]
                await move(client, "q")
            return await call(router, request, *arguments, **options)

        await client.ack(await fill(client))
        monkeypatch.setattr(Router, "call", twice)
        assert await client.redeliver("q", [(0, 0)]) == ChangedMessages(1, ("redelivered",))
        assert await drain(client, "q") == []

    world.carry_out(scenario)


def test_many_messages_in_several_partitions_keep_their_order_in_the_result(world):
    async def scenario(client):
        await client.create_queue("q", partitions=2, retain="log", ordering="key")
        bodies = [b"%d" % each for each in range(3 * MAX_CHOSEN_MESSAGES)]
        receipts = list(await client.send_many("q", bodies, keys=bodies))
        with pytest.raises(InvalidArgument, match="2 partitions"):
            await client.skip("q", [receipts[0], (2, 0)])
        with pytest.raises(InvalidArgument, match=r"'missing' of queue .* never existed"):
            await client.skip("q", receipts, subscription="missing")
        assert await client.skip("q", []) == ChangedMessages(0, ())
        assert await client.skip("q", receipts[1]) == ChangedMessages(1, ("skipped",))
        skipped = await client.skip("q", [(1, 9_999), *receipts, receipts[0]])
        assert skipped.count == len(receipts) - 1
        assert skipped.outcomes == ("unknown", "skipped", "dead", *["skipped"] * (len(receipts) - 1))
        assert (await client.redeliver("q", receipts)).count == len(receipts)
        assert sorted(await drain(client, "q")) == sorted(bodies)

    world.carry_out(scenario)


def test_a_receipt_does_not_reach_a_queue_that_was_created_again(world):
    async def scenario(client):
        await client.create_queue("q", partitions=1)
        receipt = await client.send("q", b"old")
        await client.delete_queue("q", force=True)
        await client.create_queue("q", partitions=1)
        await client.send("q", b"new")
        assert await client.skip("q", receipt) == ChangedMessages(0, ("unknown",))

    world.carry_out(scenario)


def test_a_skipped_message_is_forwarded_like_any_dead_letter(world):
    async def scenario(client):
        await client.create_queue("letters")
        await client.ack(await fill(client, dead_letter_queue="letters"))
        await client.skip("q", [(0, 4)])
        await asyncio.sleep(5)
        letters = await client.receive("letters", max_messages=9)
        assert [each.headers["raftq-dead-reason"] for each in letters] == ["rejected", "skipped"]
        assert (await client.redeliver("q", [(0, 4)])).count == 1
        assert await drain(client, "q") == [b"4"]

    world.carry_out(scenario)


def test_the_leader_matches_messages_whose_filtering_is_forgotten(world, monkeypatch):
    monkeypatch.setattr(filtering, "KEPT_RANGES", 0)

    async def scenario(client):
        await client.create_queue("q", partitions=1, retain="log")
        await client.subscribe("q", "billing", filter={"type": "a"})
        for each in "abc":
            await client.send("q", each.encode(), headers={"type": each})
            await client.ack(await client.receive("q", subscription="billing", wait=0))
        await client.update_subscription("q", "billing", filter={"type": ["a", "b"]})
        changed = await client.redeliver("q", [(0, 2), (0, 1), (0, 0)], subscription="billing")
        assert changed.outcomes == ("filtered", "redelivered", "redelivered")
        counts = (await client.describe_queue("q")).subscriptions["billing"]
        assert (counts.ready, counts.settled, counts.discarded) == (2, 0, 1)

    world.carry_out(scenario)


def test_a_deleted_key_does_not_come_again_and_a_full_queue_refuses_at_once(world):
    async def scenario(client):
        await client.create_queue("q", partitions=1, retain="log", index_keys=True, max_messages=2)
        receipts = await client.send_many("q", [b"0", b"1"], keys=[b"gone", b"kept"])
        await drain(client, "q")
        await client.delete_key("q", b"gone")
        await client.send_many("q", [b"2", b"3"])
        assert (await client.redeliver("q", receipts[0])).outcomes == ("removed",)
        began = asyncio.get_running_loop().time()
        with pytest.raises(QueueFull):
            await client.redeliver("q", receipts[1])
        assert asyncio.get_running_loop().time() - began < 1

    world.carry_out(scenario)


@pytest.mark.parametrize("method", ["skip", "redeliver"])
def test_a_grant_on_the_subscription_is_enough(method):
    async def prepare(client):
        await client.create_queue("q", partitions=1)
        await client.subscribe("q", "billing")
        return await client.send("q", b"x")

    with SecuredWorld("n1", groups=1) as world:
        receipt = world.call(prepare)
        world.add_user("service", receive="q", manage="q~billing")
        with pytest.raises(AccessDenied):
            world.call(lambda client: getattr(client, method)("q", receipt), "service")
        changed = world.call(lambda client: getattr(client, method)("q", receipt, subscription="billing"), "service")
        assert changed.outcomes == (("skipped",) if method == "skip" else ("waiting",))
