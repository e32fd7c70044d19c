"""A promoted queue jumps over all that its primary can have used, and queues with jumps have standbys."""

import pytest
from support.backup_world import drain, new_repository
from support.promotion_world import INDEXED, promote_beyond_cut, sync_without_commit
from support.standby_world import Sites, numbered, sync

from raftq.base.jumps import FIRST_FLOOR
from raftq.base.limits import SECOND
from raftq.copies.backup.create import create
from raftq.copies.backup.restore import restore
from raftq.copies.standby.resending import ResentQueue, resend
from raftq.federation.member_client import ClusterClient

BEFORE_CUT = [b"placed", b"placed", b"paid"]


@pytest.fixture
def sites():
    with Sites(groups=(1, 2)) as sites:
        yield sites


async def bodies(client, queue):
    return [each.body async for each in client.reader(queue, follow=False)]


def test_the_batches_after_the_checkpoint_are_in_the_jump_also_in_later_copies(sites):
    async def scenario(east, west):
        await promote_beyond_cut(east, west, **INDEXED)
        assert (await west.read_key("orders", b"c")).messages == []
        await west.send("orders", b"new", key=b"a")
        repository = new_repository()
        await restore(west, repository, await create(west, repository), names={"orders": "restored"})
        await sync(west, east, "orders", "followed")
        await east.cluster.promote("followed", while_copying=True)
        for client, name in (west, "orders"), (west, "restored"), (east, "followed"):
            await client.subscribe(name, "later", start="earliest")
            assert (await client.describe_queue(name)).subscriptions["later"].ready == 4
            assert await bodies(client, name) == [*BEFORE_CUT, b"new"]
            assert await drain(client, name) == [*BEFORE_CUT, b"new"]

    sites.run(scenario)


def test_a_promotion_without_a_checkpoint_jumps_once_however_often_it_is_repeated(sites, caplog):
    async def scenario(east, west):
        await east.create_queue("q", partitions=1, retain="log")
        await east.send_many("q", numbered(3))
        await sync_without_commit(east, west)
        offsets = []
        for body in b"a", b"b":
            await west.cluster.promote("q", force=True)
            offsets.append((await west.send("q", body)).offset)
        assert await bodies(west, "q") == [b"a", b"b"]
        assert min(each.receipt.delivery for each in await west.receive("q")) > FIRST_FLOOR
        return offsets

    first, second = sites.run(scenario)
    assert FIRST_FLOOR < first == second - 1
    assert "reuse the offsets" not in caplog.text


@pytest.mark.parametrize(("pattern", "covers_others"), [("q", False), ("q*", True)])
def test_a_pattern_also_covers_the_queues_that_the_standby_never_saw(sites, pattern, covers_others):
    async def scenario(east, west):
        await east.create_queue("q", partitions=1)
        await sync(east, west)
        await west.cluster.promote(pattern)
        await west.update_queue("q", partitions=2)
        assert min(each.next_offset for each in (await west.describe_queue("q")).partitions) > FIRST_FLOOR
        await west.create_queue("q2")
        return (await west.send("q2", b"m")).offset

    assert (sites.run(scenario) > FIRST_FLOOR) == covers_others


@pytest.mark.parametrize("clock_seconds", [0, -3_600], ids=["right", "behind"])
def test_offsets_rise_with_each_switch_and_late_messages_are_resent_once(clock_seconds):
    async def switch(primary, standby, number):
        await sync(primary, standby)
        await primary.send("q", b"copied %d" % number)
        await sync(primary, standby)
        late = await primary.send("q", b"late %d" % number)
        await standby.cluster.promote("*", while_copying=True)
        assert (await standby.describe_queue("q")).partitions[0].next_offset > late.offset
        assert await resend(primary, standby, "q") == [ResentQueue("q", resent=1)]
        assert await resend(primary, standby, "q") == [ResentQueue("q")]
        await primary.delete_queue("q", force=True)

    async def scenario(_):
        east, west = (ClusterClient(f"{name}:70", outside=sites.east.client_environment) for name in ("e1", "w1"))
        async with east, west:
            await east.create_queue("q", partitions=1, retain="log")
            for number, pair in enumerate([(east, west), (west, east), (east, west)]):
                await switch(*pair, number)
            return await drain(west, "q")

    with Sites(groups=(1, 2)) as sites:
        sites.east.machines["e1"].clock.jump_wall(clock_seconds * SECOND)
        found = sites.run(scenario, sites.west)
    assert found == [b"%s %d" % (word, number) for number in range(3) for word in (b"copied", b"late")]
