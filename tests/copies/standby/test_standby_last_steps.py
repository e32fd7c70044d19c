"""A restore and a promotion leave the same holds and placement behind, and name what they could not bring back."""

import asyncio
import math

import pytest
from support.backup_world import new_repository
from support.server_moves import call, groups_of, move
from support.standby_world import Sites, following, states, sync

from raftq.base.wire import operations as ops
from raftq.copies.backup.create import create
from raftq.copies.backup.restore import restore
from raftq.embedded.admin_port import NodeCollector
from raftq.errors import CrossGroupTransaction, InvalidArgument


@pytest.fixture
def sites():
    with Sites() as sites:
        yield sites


async def by_restore(east, west):
    repository = new_repository()
    await create(east, repository)
    await restore(west, repository, repository.manifest())


async def by_promotion(east, west):
    await sync(east, west)
    await west.cluster.promote("*")


async def transact(client, source, target):
    await client.send(source, b"order")
    async with client.transaction() as transaction:
        (order,) = await transaction.receive(source, wait=5)
        await transaction.send(target, b"invoice")
        await order.ack()
    await asyncio.sleep(0.5)  # The leader reports the transaction to the metadata.


async def shared_groups(client, names):
    """For each partition of the queues, the index of the first one in its group."""
    groups = [group for name in names for group in await groups_of(client, name)]
    return [groups.index(group) for group in groups]


async def assert_stay_together(primary, standby, names):
    firsts = await shared_groups(primary, names)
    groups = [group for name in names for group in await groups_of(standby, name)]
    assert groups == [groups[first] for first in firsts]


@pytest.mark.parametrize("bring_back", [by_restore, by_promotion])
def test_the_holds_of_the_old_mirrors_are_gone(sites, bring_back):
    async def holds(client):
        return (await call(client, ops.UNSETTLED(name="q", partition=0, start=0)))["holds"]

    async def scenario(east, west):
        await east.create_queue("q")
        await east.send("q", b"kept")
        await call(east, ops.SET_HOLD(name="q", hold="mirror", target="far", offsets=[[0, 0]]))
        await bring_back(east, west)
        assert await holds(west) == []
        assert len(await holds(east)) == 1

    sites.run(scenario)


@pytest.mark.parametrize("groups", [(1, 3), (2, 3), (4, 2)])
def test_partitions_that_share_a_group_do_so_on_the_standby(groups):
    names = [f"q{number}" for number in range(6)]

    async def scenario(east, west):
        for number, name in enumerate(names[:4]):
            await east.create_queue(name, partitions=1 + number % 3)
        await sync(east, west)
        for name in names[4:]:
            await east.create_queue(name)
        await east.update_queue("q0", partitions=7)
        await by_promotion(east, west)
        await assert_stay_together(east, west, names)
        used = {group for name in names for group in await groups_of(west, name)}
        assert len(used) == min(groups)

    with Sites(groups=groups) as sites:
        sites.run(scenario)


@pytest.mark.parametrize("bring_back", [by_restore, by_promotion])
def test_a_late_first_transaction_works_and_binds_moves(bring_back, caplog):
    async def scenario(east, west):
        for name in "orders", "invoices":
            await east.create_queue(name)
        if bring_back is by_promotion:
            await sync(east, west)
        await transact(east, "orders", "invoices")
        await bring_back(east, west)
        (group,) = await groups_of(west, "orders")
        with pytest.raises(CrossGroupTransaction):
            await west.cluster.move_partition("orders", 0, group % 3 + 1)
        await transact(west, "orders", "invoices")

    with Sites(groups=(1, 3)) as sites:
        sites.run(scenario)
    assert "could not be placed" not in caplog.text


def test_queues_that_the_primary_has_moved_together_are_named(sites, caplog):
    async def scenario(east, west):
        for name in "orders", "invoices":
            await east.create_queue(name)
        await sync(east, west)
        assert await shared_groups(west, ["orders", "invoices"]) == [0, 1]
        await move(east, "invoices", group=(await groups_of(east, "orders"))[0])
        await transact(east, "orders", "invoices")
        assert (await sync(east, west)).split == ["invoices"]
        await west.cluster.promote("*")

    sites.run(scenario)
    assert "queue 'invoices' could not be placed with" in caplog.text


def test_a_split_standby_is_copied_into_the_right_group_once_deleted(sites):
    async def scenario(east, west):
        for name in "orders", "invoices":
            await east.create_queue(name)
        await sync(east, west)
        await move(east, "invoices", group=(await groups_of(east, "orders"))[0])
        await transact(east, "orders", "invoices")
        await west.delete_queue("invoices", force=True)
        assert (await sync(east, west)).split == []
        await west.cluster.promote("*")
        await transact(west, "orders", "invoices")

    sites.run(scenario)


def test_dedicated_and_colocated_queues_keep_their_placement(sites):
    names = ["own", "beside", "growing", "plain"]

    async def scenario(east, west):
        await east.create_queue("own", dedicated=True, partitions=2)
        await east.create_queue("beside", colocate_with="own", partitions=2)
        await east.create_queue("growing", dedicated=True)
        await east.create_queue("plain", partitions=3)
        await sync(east, west)
        await east.update_queue("growing", partitions=3)
        await by_promotion(east, west)
        assert await shared_groups(west, names) == await shared_groups(east, names)

    sites.run(scenario)


@pytest.mark.parametrize("level", [9, 10])
def test_a_promotion_warns_python_callers_of_stored_positions_only_without_a_jump(level, caplog):
    async def scenario(east, west):
        await east.create_queue("jobs")
        await by_promotion(east, west)

    with Sites(max_feature_level=level) as sites:
        sites.run(scenario)
    assert ("positions (partition and offset)" in caplog.text) == (level == 9)


async def follow_without_mails(east, west):
    for name in "orders", "mails":
        await east.create_queue(name)
    await west.create_queue("mails")
    async with following(east, west) as mirror:
        await mirror.caught_up()


def lacking(site):
    """For each node, the queues that its metrics show without a copy."""
    metrics = [NodeCollector(node)._standby_lag() for node in site.nodes.values()]
    return [[s.labels["queue"] for s in each.samples if s.value == math.inf] for each in metrics]


@pytest.mark.parametrize("nodes", [1, 3])
def test_a_queue_without_a_standby_is_named_after_all_else_has_failed(nodes):
    async def promote(west):
        for _ in range(2):
            with pytest.raises(InvalidArgument, match=r"promoted 1 of 2 queues.*no copy of mails"):
                await west.cluster.promote("*")
        assert await states(west) == {"orders": "promoted"}
        await west.cluster.promote("ord*")
        await west.cluster.promote("*", force=True)

    with Sites(nodes=nodes) as sites:
        sites.run(follow_without_mails)
        for site in sites.east, sites.west:
            for name in site.names:
                site.kill(name)
        sites.west.start()
        sites.run(states, sites.west)
        assert lacking(sites.west) == [["mails"]] * nodes
        sites.run(promote, sites.west)
        assert lacking(sites.west) == [[]] * nodes


def test_a_dead_letter_queue_without_a_standby_is_named(sites):
    async def scenario(east, west):
        for client in east, west:
            await client.create_queue("failed")
        await east.create_queue("orders", dead_letter_queue="failed")
        async with following(east, west, "orders") as mirror:
            await mirror.caught_up()
        with pytest.raises(InvalidArgument, match="no copy of failed"):
            await west.cluster.promote("orders")

    sites.run(scenario)


def test_a_node_that_was_down_is_told_later():
    async def scenario(east, west):
        for name in "orders", "mails":
            await east.create_queue(name)
        await west.create_queue("mails")

    with Sites(nodes=3) as sites:
        sites.run(scenario)
        sites.west.kill("w3")
        sites.start_mirror()
        sites.east.until(lambda: lacking(sites.west) == [["mails"]] * 2, 30)
        sites.west.start("w3")
        sites.east.until(lambda: lacking(sites.west) == [["mails"]] * 3, 30)
        sites.machine.kill()


def test_a_queue_beyond_the_standbys_limit_is_named(sites, monkeypatch):
    async def scenario(east, west):
        for name in "orders", "mails":
            await east.create_queue(name)
        await sync(east, west, "orders")
        monkeypatch.setattr("raftq.broker.metadata.queue_lifecycle.MAX_QUEUES", 1)
        async with following(east, west) as mirror:
            await mirror.caught_up()
        with pytest.raises(InvalidArgument, match="no copy of mails"):
            await west.cluster.promote("*")

    sites.run(scenario)


@pytest.mark.parametrize("remedy", ["free the name", "delete the queue", "narrow the pattern"])
def test_a_queue_is_no_longer_named_once_it_needs_no_copy_or_has_one(sites, remedy):
    async def scenario(east, west):
        await follow_without_mails(east, west)
        if remedy != "narrow the pattern":
            await (west if remedy == "free the name" else east).delete_queue("mails")
        await sync(east, west, "orders" if remedy == "narrow the pattern" else "*")
        assert lacking(sites.west) == [[]]
        await west.cluster.promote("*")

    sites.run(scenario)
