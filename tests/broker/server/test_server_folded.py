"""A folded partition is read, moved, restored and followed; groups clean up after deleted queues."""

import asyncio
from contextlib import suppress
from functools import partial

import pytest
from support import server_world
from support.backup_world import drain, new_repository
from support.folded_partitions import groups, hosted, pass_all
from support.kept_files import TUNING
from support.standby_world import Sites, sync

from raftq.base.limits import FEATURE_LEVEL, LOWEST_LIVE_LEVEL
from raftq.broker.queue.administration import cleanup
from raftq.copies.backup.create import create
from raftq.copies.backup.restore import restore
from raftq.errors import OffsetOutOfRange


async def fill(east, _west):
    await east.create_queue("q", ordering="key", dedup_window=60, delivery_limit=1)
    for name in "abbc":
        await east.send("q", name.encode(), key=name.encode(), dedup_id=name)
    first, second = await east.receive("q", max_messages=2, wait=1)
    await first.nack()
    await second.ack()


async def moved(east, _west):
    group = (await east.describe_queue("q")).partitions[0].group
    await east.cluster.move_partition("q", 0, 3 - group)


async def restored(east, west):
    repository = new_repository()
    await restore(west, repository, await create(east, repository))


async def promoted(east, west):
    await sync(east, west)
    await west.cluster.promote("q")


async def remaining(client):
    await client.redrive("q")
    return sorted([each.body for each in await client.receive("q", max_messages=9, wait=1)])


@pytest.mark.parametrize("travel", [moved, restored, promoted])
@pytest.mark.parametrize("held", ["e1", "w1"])
def test_a_folded_queue_travels_between_the_live_levels(monkeypatch, travel, held):
    def config(real, name, *rest, **options):
        return real(name, *rest, **options, max_feature_level=LOWEST_LIVE_LEVEL if name == held else FEATURE_LEVEL)

    monkeypatch.setattr(server_world, "NodeConfig", partial(config, server_world.NodeConfig))
    with Sites() as sites:
        sites.run(fill)
        if travel is promoted:
            sites.run(sync)
        assert pass_all(sites.east).bounds.is_folded
        sites.run(travel)
        site = sites.east if travel is moved else sites.west
        assert sites.run(remaining, site) == [b"a", b"c"]
        assert list(hosted(site)[1].bounds.folded) == [(1, 3)]
        assert hosted(sites.east)[0].machine.level == (LOWEST_LIVE_LEVEL if held == "e1" else FEATURE_LEVEL)


@pytest.mark.soak
def test_copies_go_on_while_a_queue_folds_moves_and_fails_over():
    """Each backup builds on the one before."""

    def is_folded(offset):
        machines = [g.machine for node in east.nodes.values() for n, g in node.host.groups.items() if n]
        partitions = [each for machine in machines for each in machine._state.partitions.values()]
        return all(each.bounds.folded.overlaps(offset, offset + 1) for each in partitions)

    async def age(client):
        dead.append(b"dead %d" % len(dead))
        receipt = await client.send("q", dead[-1], key=dead[-1])
        await client.nack(await client.receive("q", wait=5))
        for _ in range(150):
            if is_folded(receipt.offset + 1):
                return
            await client.send("q", bytes(16_000), key=b"job")
            await client.ack(await client.receive("q", wait=5))
            await asyncio.sleep(0.2)
        pytest.fail("nothing was folded")

    async def redriven(client, name):
        await client.redrive(name)
        return sorted(await drain(client, name))

    async def copy(source, target):
        name = f"copy{len(dead)}"
        await restore(target, repository, await create(source, repository), names={"q": name})
        assert await redriven(target, name) == dead
        await sync(source, target)

    with Sites(nodes=3, groups=(2, 1), tuning=TUNING) as sites:
        east, repository, dead = sites.east, new_repository(), []
        options = {"ordering": "key", "delivery_limit": 1, "audit_retention": 0, "compression": "none"}
        sites.run(lambda client: client.create_queue("q", **options), east)
        for moves in True, False, True:
            sites.run(age, east)
            if moves:
                sites.run(moved)
            else:
                name = east.leader(east.nodes["e1"].metadata.queue("q").groups[0])
                east.kill(name)
                east.start(name)
            sites.run(copy)
        sites.run(lambda client: client.cluster.promote("q"), sites.west)
        assert sites.run(lambda client: redriven(client, "q"), sites.west) == dead


def test_passed_messages_fold_when_they_are_settled_later():
    async def settle(client):
        await client.ack(await client.receive("q", wait=1))

    with Sites() as sites:
        sites.run(fill)
        partition = pass_all(sites.east)
        sites.run(settle, sites.east)
        sites.east.run(12)
        assert list(partition.bounds.folded) == [(1, 4)]


@pytest.mark.parametrize(
    ("audit_from", "skips", "between"), [(4, True, ["gap"]), (4, False, ["gap"]), (0, True, [b"b"])]
)
def test_a_reader_never_takes_a_folded_duplicate_for_an_original(audit_from, skips, between):
    async def read(client):
        found, reader = [], client.reader("q", start="earliest", skip_duplicates=skips)
        while b"c" not in found:
            found.append("gap")
            with suppress(OffsetOutOfRange):
                found[-1] = (await anext(reader)).body
        return found

    with Sites() as sites:
        sites.run(fill)
        assert pass_all(sites.east, audit_from).bounds.is_folded
        assert sites.run(read, sites.east) == [b"a", *between, b"c"]


def test_a_group_cleans_up_after_many_deleted_queues(monkeypatch):
    monkeypatch.setattr(cleanup, "ROWS_MIN", 2)
    monkeypatch.setattr(cleanup, "ROWS_MAX", 5)

    async def churn(client):
        for number in range(16):
            await client.create_queue(f"q{number}")
            if number != 3:
                await client.delete_queue(f"q{number}")
        await asyncio.sleep(8)
        await client.update_queue("q3", partitions=2)

    with Sites(groups=(1, 1)) as sites:
        sites.run(churn, sites.east)
        machine = groups(sites.east)[0].machine
        assert len(machine._state.shared.dropped) <= 4
        assert machine.partition_count() == 2
