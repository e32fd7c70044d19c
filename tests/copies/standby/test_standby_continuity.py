"""A standby follows only a primary that is proven to continue it, whatever that has compacted."""

import asyncio
from copy import deepcopy
from functools import partial

import pytest
from support.backup_world import drain
from support.kept_copies import churn, groups
from support.standby_world import Sites, following, numbered, recover_whole, roll_back, states, sync

from raftq.base.limits import SECOND
from raftq.broker.metadata.commands import MarkHistory, encode
from raftq.broker.metadata.epochs import EPOCHS_MAX
from raftq.copies.backup.uptime import ClusterUptime
from raftq.copies.standby.run import MirrorRun
from raftq.errors import QueueExists
from raftq.log.host.tuning import Tuning
from raftq.log.storage.sizes import Sizes
from raftq.sim.operators import recovering

COMPACTING = Tuning(
    sizes=Sizes(segment_bytes_first=64 * 1024, segment_bytes_max=64 * 1024),
    snapshot_entries=50,
    snapshot_bytes=64 * 1024,
    retention_us=SECOND // 2,
)
LOST = numbered(10, 100)


@pytest.fixture
def sites():
    with Sites(groups=(1, 1), tuning=COMPACTING) as sites:
        yield sites


async def create_queues(client, _=None):
    for name in "q", "jobs":
        await client.create_queue(name, partitions=1, audit_retention=0)


async def send_each(client, bodies):
    for body in bodies:
        await client.send("q", body)


async def compact(client, site, offset):
    """Pass other messages through the log until no replica has the message of "q" at this offset."""
    queue = (await client.describe_queue("q")).id
    while any(each.log.batches(queue, 0, offset, offset + 1, 1) for each in groups(site)):
        await churn(client, 10)
        await asyncio.sleep(1)


async def reuse_offsets(client, site, waiting):
    """Send twice as many messages as were lost, finish all but those at `waiting`, and compact."""
    await send_each(client, numbered(2 * len(LOST)))
    held = []
    while len(held) < 2 * len(LOST):
        held += await client.receive("q", max_messages=100, wait=1, visibility_timeout=600)
    await client.ack([each for each in held if each.offset not in waiting])
    for offset in waiting:
        await client.nack(held[offset], count=False)
    await compact(client, site, len(LOST) - 1)


async def check_kept(east, west, waiting):
    problem = "has lost messages" if waiting else "cannot prove that it was not recovered"
    for _ in range(2):
        with pytest.raises(QueueExists, match=problem):
            await sync(east, west, "q")
    await west.cluster.promote("q")
    assert await drain(west, "q") == LOST


@pytest.mark.parametrize("waiting", [(), (0,), (2, 3), (8,)])
def test_a_rollback_is_noticed_after_the_primary_has_compacted(sites, waiting):
    async def go_on(east, west):
        await send_each(east, LOST)
        await sync(east, west, "q")

    async def scenario(east, west):
        await reuse_offsets(east, sites.east, waiting)
        await check_kept(east, west, waiting)

    roll_back(sites, create_queues, go_on)
    sites.run(scenario)


@pytest.mark.parametrize("waiting", [(), (2, 3)])
def test_a_frozen_mirror_notices_a_recovery_after_the_primary_has_compacted(waiting):
    """The data directories go on, so only the recorded recovery shows the step back. Level 9 reuses offsets."""
    with Sites(nodes=3, groups=(1, 1), tuning=COMPACTING, max_feature_level=9) as sites:
        east = sites.east
        sites.run(create_queues)
        east.run(2)
        east.kill("e1")
        sites.run(lambda client: send_each(client, LOST), east)
        mirror = sites.start_mirror("q")
        east.run(5)
        sites.machine.pause()
        for name in "e2", "e3":
            east.kill(name)
            east.wipe(name, below="group-1")
        recover = partial(recovering.recover_groups, groups=[1], rejoins=False)
        sites.run(lambda _: recovering.offline(east.machines["e1"], recover), sites.west)
        east.start()
        east.run(10)
        sites.run(lambda client: reuse_offsets(client, east, waiting), east)
        sites.machine.resume()
        east.until(mirror.done, 60)
        assert isinstance(mirror.exception(), QueueExists)
        sites.run(partial(check_kept, waiting=waiting))


def test_a_standby_that_needs_nothing_follows_a_primary_that_has_gone_back(sites):
    async def go_on(east, west):
        await send_each(east, LOST)
        await drain(east, "q")
        await sync(east, west, "q")

    async def scenario(east, west):
        await reuse_offsets(east, sites.east, waiting=(15,))
        await sync(east, west, "q")
        await west.cluster.promote("q")
        assert await drain(west, "q") == [b"15"]

    roll_back(sites, create_queues, go_on)
    sites.run(scenario)


async def finish_and_compact(east, site, keeps_first):
    held = await east.receive("q", max_messages=100, wait=1)
    assert len(held) == len(LOST)
    await east.ack(held[keeps_first:])
    await east.nack(held[:keeps_first], count=False)
    await east.send("q", b"new")
    await compact(east, site, len(LOST) - 1)


@pytest.mark.parametrize("keeps_first", [0, 1])
def test_a_mirror_resumes_after_it_has_missed_a_compaction_and_a_deletion(sites, keeps_first):
    async def scenario(east, west):
        await create_queues(east)
        await east.create_queue("q-deleted")
        await send_each(east, LOST)
        await sync(east, west, "q*")
        await finish_and_compact(east, sites.east, keeps_first)
        await east.delete_queue("q-deleted")
        await sync(east, west, "q*")
        assert list(await states(west)) == ["q"]
        await west.cluster.promote("q")
        assert await drain(west, "q") == [*LOST[:keeps_first], b"new"]

    sites.run(scenario)


def copies_on_disk(site):
    return {name: deepcopy(site.machines[name].disk._names) for name in site.names}


def restart_all(site, disks=None):
    """Returns the disks of the stopped nodes. They start again with `disks`, or with their own."""
    for name in site.names:
        site.kill(name)
    stopped = copies_on_disk(site)
    for name, files in (disks or {}).items():
        disk = site.machines[name].disk
        disk._names, disk._durable_names = files, dict(files)
    site.start()
    return stopped


@pytest.mark.parametrize("nodes", [1, 3])
@pytest.mark.parametrize("rolls_back", [False, True])
def test_a_frozen_mirror_tells_a_restart_of_all_nodes_from_a_rollback(nodes, rolls_back):
    with Sites(nodes=nodes, groups=(1, 1), tuning=COMPACTING) as sites:
        east, west = sites.east, sites.west
        sites.run(create_queues)
        earlier = restart_all(east)
        sites.run(lambda client: send_each(client, LOST), east)
        mirror = sites.start_mirror("q")
        east.run(5)
        sites.machine.pause()
        restart_all(east, earlier if rolls_back else None)
        if rolls_back:
            sites.run(lambda client: reuse_offsets(client, east, waiting=()), east)
        else:
            sites.run(lambda client: finish_and_compact(client, east, keeps_first=0), east)
        sites.machine.resume()
        east.run(40)
        if rolls_back:
            assert "cannot prove" in str(mirror.exception())
        sites.machine.kill()
        sites.run(lambda client: client.cluster.promote("q"), west)
        expected = LOST if rolls_back else [b"new"]
        assert sites.run(lambda client: drain(client, "q"), west) == expected


@pytest.mark.parametrize("is_created_again", [False, True])
def test_a_reused_queue_id_is_not_taken_for_a_deletion(sites, is_created_again):
    async def go_on(east, west):
        await east.create_queue("lost")
        await east.send("lost", b"m")
        await sync(east, west)

    async def reuse(east, west):
        await east.create_queue("temporary")
        await east.delete_queue("temporary")
        if is_created_again:
            await east.create_queue("lost")
        await east.send("q", b"followed")
        with pytest.raises(QueueExists, match=r"'lost' is not followed: .* cannot prove"):
            await sync(east, west)
        await west.cluster.promote("*")
        assert await drain(west, "lost") == [b"m"]
        assert await drain(west, "q") == [b"followed"]

    roll_back(sites, create_queues, go_on)
    sites.run(reuse)


def test_a_running_mirror_follows_the_deletions_of_its_primary(sites):
    async def scenario(east, west):
        await create_queues(east)
        await east.send("q", b"old")
        async with following(east, west) as mirror:
            await asyncio.sleep(3)
            await east.delete_queue("jobs")
            await east.delete_queue("q", force=True)
            await east.create_queue("q")
            await east.send("q", b"new")
            await asyncio.sleep(3)
            assert not mirror.progress.problems
        assert list(await states(west)) == ["q"]
        await west.cluster.promote("q")
        assert await drain(west, "q") == [b"new"]

    sites.run(scenario)


def test_a_frozen_mirror_takes_no_id_for_deleted_after_a_restore(sites):
    async def create_lost(east):
        await east.create_queue("lost")
        await east.send("lost", b"m")

    async def reuse(east):
        await east.create_queue("temporary")
        await east.delete_queue("temporary")

    sites.run(create_queues)
    earlier = restart_all(sites.east)
    sites.run(create_lost, sites.east)
    sites.start_mirror("*")
    sites.east.run(5)
    sites.machine.pause()
    restart_all(sites.east, earlier)
    sites.run(reuse, sites.east)
    sites.machine.resume()
    sites.east.run(40)
    assert sites.run(states, sites.west)["lost"] == "standby"


@pytest.mark.parametrize("nodes", [1, 3])
def test_a_mirror_resumes_after_it_has_missed_restarts_a_compaction_and_a_deletion(nodes):
    async def before(east, west):
        await create_queues(east)
        await east.create_queue("q-deleted")
        await send_each(east, LOST)
        await sync(east, west, "q*")

    async def after(east, west):
        await finish_and_compact(east, sites.east, keeps_first=0)
        await east.delete_queue("q-deleted")
        await sync(east, west, "q*")
        assert list(await states(west)) == ["q"]
        await west.cluster.promote("q")
        assert await drain(west, "q") == [b"new"]

    with Sites(nodes=nodes, groups=(1, 1), tuning=COMPACTING) as sites:
        sites.run(before)
        restart_all(sites.east)
        restart_all(sites.west)
        sites.run(after)


@pytest.mark.parametrize("nodes", [1, 3])
def test_a_disk_snapshot_of_a_running_primary_is_noticed_whatever_is_marked_later(nodes):
    """The snapshot has the checkpoint's epoch, and another mirror takes the restored cluster past its mark."""

    async def go_on(east, west):
        await create_queues(east)
        await sync(east, west, "q")
        snapshot = copies_on_disk(sites.east)
        await send_each(east, LOST)
        await sync(east, west, "q")
        return snapshot

    async def scenario(east, west):
        for _ in range(10):
            await sync(east, west, "jobs")
        await reuse_offsets(east, sites.east, waiting=())
        await check_kept(east, west, waiting=())

    with Sites(nodes=nodes, groups=(1, 1), tuning=COMPACTING) as sites:
        restart_all(sites.east, sites.run(go_on))
        sites.run(scenario)


def test_a_cut_is_not_committed_with_a_mark_from_after_a_rollback(sites, monkeypatch):
    mark_history = MirrorRun._mark_history
    is_marking, may_mark = asyncio.Event(), asyncio.Event()

    async def mark_later(run, cut):
        is_marking.set()
        await may_mark.wait()
        return await mark_history(run, cut)

    async def release(_east, west):
        may_mark.set()
        with pytest.raises(QueueExists, match="has lost messages"):
            await mirror
        assert await states(west) == {"q": "copying"}

    sites.run(create_queues)
    earlier = restart_all(sites.east)
    sites.run(lambda client: send_each(client, LOST), sites.east)
    monkeypatch.setattr(MirrorRun, "_mark_history", mark_later)
    mirror = sites.start_mirror("q")
    sites.east.until(is_marking.is_set, 30)
    restart_all(sites.east, earlier)
    sites.run(release)


def test_an_idle_standby_gets_a_new_mark_when_its_own_has_ended(sites):
    async def scenario(east, west):
        await create_queues(east)
        async with following(east, west) as mirror:
            await mirror.caught_up()
            before = (await west.cluster.standbys())[0]["mark"]
            await mirror.caught_up()
            assert (await west.cluster.standbys())[0]["mark"] == before, "an idle mirror writes to the primary"
            for epoch in range(EPOCHS_MAX):
                sites.east.nodes["e1"].host.groups[0].propose(encode(MarkHistory(epoch)), b"", lambda *_: None)
            await mirror.caught_up()
            await east.delete_queue("jobs")
            await mirror.caught_up()
        assert list(await states(west)) == ["q"]
        assert len(sites.east.nodes["e1"].metadata.machine.epochs()) == EPOCHS_MAX

    sites.run(scenario)


def report(unbroken, *, recovery=0, runs=(), members=()):
    return {"unbroken_us": unbroken, "recovery": recovery, "runs": runs, "members": members}


@pytest.mark.parametrize(
    ("second", "since"),
    [
        (report(110), 80),  # Another node, which was running at the first report.
        (report(150), 50),
        (report(10), 190),
        (report(10, runs=[(7, 5), (8, 6)]), 80),
        (report(10, runs=[(7, 4), (8, 9)]), 190),
        (report(10, runs=[(6, 4), (8, 9)]), 190),
        (report(10, recovery=3, runs=[(7, 5), (8, 6)]), 190),
    ],
)
def test_reports_are_joined_only_if_nothing_can_lie_between_them(second, since):
    history = ClusterUptime()
    history.note(report(20, members=[(7, 5)]), asked_at=99, now=100)
    history.note(second, asked_at=199, now=200)
    assert history.unbroken_since == since


def test_a_mirror_names_the_standby_of_a_queue_that_a_recovery_of_the_whole_primary_has_lost():
    async def before(east, _):
        await east.create_queue("old")

    async def between(east, west):
        await east.create_queue("lost")
        await east.send("lost", b"only copy")
        await sync(east, west)

    async def after(east, west):
        with pytest.raises(QueueExists, match="'lost' is not followed: the primary no longer has this queue"):
            await sync(east, west)

    with Sites() as sites:
        roll_back(sites, before, between)
        recover_whole(sites)
        sites.run(after)
