"""A standby under crashes, leader changes, retention, large states and a primary that loses data."""

import asyncio
from contextlib import suppress
from copy import deepcopy
from random import Random

import pytest
from support.backup_world import drain
from support.recovery_world import Disaster
from support.standby_world import HOUR, Site, Sites, following, numbered, sync

from raftq import AsyncClient
from raftq.base.limits import SECOND
from raftq.copies.backup.cluster import ClusterRequests
from raftq.copies.standby.partition import FollowedPartition
from raftq.errors import InvalidArgument, QueueExists, RaftqError
from raftq.log.host.tuning import Tuning
from raftq.log.storage.sizes import Sizes
from raftq.sim.environment.hardware import WALL_ERROR_US_MAX

QUICK_RETENTION = Tuning(
    sizes=Sizes(segment_bytes_first=64 * 1024, segment_bytes_max=64 * 1024),
    snapshot_entries=50,
    snapshot_bytes=256 * 1024,
    retention_us=SECOND // 2,
)


class Pipeline:
    """Messages pass from `a` to `b` by send and ack, and from `b` to `c` in transactions."""

    def __init__(self, sites):
        self.sites, self.sent = sites, {}

    async def create(self, client):
        options = {"partitions": 2, "visibility_timeout": 2, "delivery_limit": None}
        await client.create_queue("a", audit_retention=0, **options)
        await client.create_queue("b", **options)
        await client.create_queue("c", colocate_with="b", **options)

    async def produce(self, client):
        self.attempts = getattr(self, "attempts", 0) + 1
        body = b"%d" % self.attempts
        await client.send("a", body, key=body)
        self.sent[body] = self.sites.east.client_environment.clock.wall()

    async def pass_on(self, client):
        for message in await client.receive("a", max_messages=3):
            await client.send("b", message.body, key=message.body)
            await message.ack()

    async def transact(self, client):
        for message in await client.receive("b", max_messages=1):
            async with client.transaction() as transaction:
                await transaction.ack(message)
                await transaction.send("c", b"%d/%d/%s" % (*message_id(message), message.body))

    async def keep(self, step):
        async with self.sites.client(self.sites.east) as client:
            while True:
                with suppress(RaftqError):
                    await step(client)
                await asyncio.sleep(0.15)


def message_id(message):
    return message.partition, message.offset


def disturb(sites, random):
    site, kind = random.choice([sites.east, sites.west]), random.randrange(4)
    name = random.choice(site.names)
    if kind == 0:
        sites.machine.kill()
        sites.start_mirror()
    elif kind == 1:

        async def move(client):
            with suppress(RaftqError):
                number, group = random.randrange(2), random.choice([1, 2])
                await client.cluster.move_partition("a", number, group, wait=False)

        sites.run(move, sites.east)
    else:
        name = site.leader(random.randrange(3)) if kind == 2 else name
        site.kill(name)
        site.run(random.random())
        site.start(name)


@pytest.mark.parametrize("seed", [3, *(pytest.param(each, marks=pytest.mark.soak) for each in range(4, 40))])
def test_a_pipeline_survives_faults_and_a_failover(seed):
    random = Random(seed)
    with Sites(nodes=3, seed=seed, groups=(2, 2), tuning=QUICK_RETENTION) as sites:
        east, west, pipeline = sites.east, sites.west, Pipeline(sites)
        sites.run(pipeline.create, east)
        sites.run(sync)
        sites.start_mirror()
        for step in pipeline.produce, pipeline.pass_on, pipeline.transact:
            east.client_process.spawn(pipeline.keep(step))
        for _ in range(5):
            east.run(0.5 + random.random())
            disturb(sites, random)
        east.run(2 + random.random())
        # The disaster strikes while a generation is partly saved.
        standbys = lambda: [  # noqa: E731
            transit.standby
            for node in west.nodes.values()
            for group in (1, 2)
            for transit in node.host.groups[group].machine.transits.values()
        ]
        east.until(lambda: any(each.incoming for each in standbys()), 60)
        east.run(random.random() / 200)
        sites.machine.kill()
        for name in east.names:
            east.kill(name)

        async def interrupted():
            async with sites.client(west) as client:
                await client.cluster.promote("*")

        promoting = east.client_process.spawn(interrupted())
        east.run(random.random() / 50)
        promoting.cancel()
        west.kill(name := west.leader(random.randrange(3)))
        west.start(name)

        async def fail_over(client):
            rows = await client.cluster.promote("*")
            waiting = []
            while messages := await client.receive("b", max_messages=1_000, wait=0.3):
                waiting += messages
            return rows, await drain(client, "a"), waiting, await drain(client, "c")

        rows, first, second, third = sites.run(fail_over, west)
        (cut_at,) = {each["cut_at"] for each in rows}
        done = [each.split(b"/") for each in third]
        found = {*first, *(each.body for each in second), *(body for *_, body in done)}
        expected = {body for body, time in pipeline.sent.items() if time < cut_at - 2 * WALL_ERROR_US_MAX}
        assert len(expected) > 10
        assert expected <= found
        # Each message of `b` is either waiting, or was acknowledged together with one output.
        ids = [*map(message_id, second), *((int(at), int(offset)) for at, offset, _ in done)]
        (ends,) = [each["ends"] for each in rows if each["name"] == "b"]
        assert sorted(ids) == [(at, offset) for at, end in enumerate(ends) for offset in range(end)]
        west.until(lambda: all(map(west.digests_agree, range(3))))


def test_both_sites_free_their_disks_while_the_mirror_runs():
    def stored(site):
        (disk,) = [site.machines[name].disk for name in site.names]
        return sum(len(disk.contents(path)) for path in disk.paths() if "ballast" not in path)

    async def scenario(east, west):
        await east.create_queue("q", audit_retention=0)
        async with following(east, west) as mirror:
            for _ in range(25):
                await east.send("q", bytes(100_000))
                await asyncio.sleep(0.4)
                await east.ack(await east.receive("q", wait=1))
                await east.send_many("q", numbered(3))
                await drain(east, "q")
            assert mirror.progress.copied_bytes > 2_000_000
            assert max(stored(sites.east), stored(sites.west)) < 1_800_000
            await east.send("q", b"last")
            await mirror.caught_up()
        await west.cluster.promote("q")
        assert await drain(west, "q") == [b"last"]

    with Sites(groups=(1, 1), tuning=QUICK_RETENTION) as sites:
        sites.run(scenario)


def test_only_what_changed_is_sent(monkeypatch):
    saved, save = [], FollowedPartition.save

    async def counted(self, *args):
        saved.append(await save(self, *args))
        return saved[-1]

    async def scenario(east, west):
        await east.create_queue("idle", partitions=4)
        await east.create_queue("large", dedup_window=HOUR)
        await east.send_many("large", numbered(20_000), dedup_id=list(map(str, range(20_000))))
        async with following(east, west) as mirror:
            await mirror.caught_up()
            before, applied = mirror.progress.copied_bytes, sites.east.group("e1", 1).applied_index
            monkeypatch.setattr(FollowedPartition, "save", counted)
            await asyncio.sleep(3)
            assert sites.east.group("e1", 1).applied_index == applied
            assert max(each["lag_us"] for each in await west.cluster.standbys()) < 1.5 * SECOND
            await east.send("large", b"one more", dedup_id="new")
            await mirror.caught_up()
            (size,) = saved
            assert size > 300_000
            assert mirror.progress.copied_bytes - before < size / 20
        await west.cluster.promote("large")
        for known in "7", "new":
            assert (await west.send("large", b"again", dedup_id=known)).duplicate

    with Sites(groups=(1, 1)) as sites:
        sites.run(scenario)


@pytest.mark.parametrize("sent_after", [0, 5])
def test_a_primary_that_lost_messages_does_not_overwrite_them(sent_after):
    async def fill(east, _):
        await east.create_queue("q")
        await east.send("q", b"kept")

    async def go_on(east, west):
        await east.send_many("q", numbered(2))
        await east.create_queue("lost")
        await sync(east, west)

    async def after_the_loss(east, west):
        for body in numbered(sent_after, 10):
            await east.send("q", body)
        with pytest.raises(QueueExists, match="has lost messages that the standby has"):
            await sync(east, west)
        assert [each["name"] for each in await west.cluster.promote("*")] == ["q", "lost"]
        assert await drain(west, "q") == [b"kept", *numbered(2)]

    with Sites() as sites:
        east = sites.east
        sites.run(fill)
        east.kill("e1")
        disk = east.machines["e1"].disk
        earlier = deepcopy(disk._names)
        east.start()
        sites.run(go_on)
        east.kill("e1")
        disk._names, disk._durable_names = earlier, dict(earlier)
        east.start()
        sites.run(after_the_loss)


@pytest.mark.parametrize("loser", ["primary", "standby"])
def test_an_abandoned_group_is_reported_and_destroys_no_copy(loser):
    with Disaster(3, replication_factor=1) as world:
        other = Site(world, ["o1"], seed=1, groups=1, tuning=world.tuning)
        clients = [world.client, AsyncClient("o1:70", outside=other.client_environment)]
        primary, standby = clients if loser == "primary" else clients[::-1]
        world.call(primary.create_queue("p", partitions=3))
        world.call(primary.send_many("p", numbered(9), keys=numbered(9)))
        world.call(sync(primary, standby, "p"))
        group = world.metadata.queue_by_name("p").groups[0]
        (node,) = world.hosts(group)
        world.lose(node)
        world.run(2)
        world.call(world.client.cluster.abandon(group, lost=[node]))
        if loser == "standby":
            with pytest.raises(InvalidArgument, match="no complete copy"):
                world.call(standby.cluster.promote("p"))
            world.call(sync(primary, standby, "p"))  # It copies the lost partitions again.
        else:
            with pytest.raises(QueueExists, match="has lost"):
                world.call(sync(primary, standby, "p"))
        world.call(standby.cluster.promote("p"))
        assert sorted(world.call(drain(standby, "p"))) == numbered(9)


def test_a_mirror_that_dies_in_a_cut_starts_no_request_after_its_loop_has_closed(monkeypatch):
    """Those would create a real event loop, whose warnings fail a later test."""
    saving, late = [], []

    async def stuck(self, *_):
        saving.append(self)
        await asyncio.Event().wait()

    monkeypatch.setattr(FollowedPartition, "save", stuck)
    with Sites(groups=(1, 1)) as sites:
        sites.run(lambda east: east.create_queue("q"), sites.east)
        sites.start_mirror()
        sites.east.until(lambda: saving)
        sites.machine.kill()
        monkeypatch.setattr(ClusterRequests, "call", lambda _, request, *__: late.append(request))
    assert late == []
