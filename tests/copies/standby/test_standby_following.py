"""A standby follows its primary's queues, serves nothing, and continues them once it is promoted."""

import asyncio
from random import Random

import pytest
from support.backup_world import drain, new_repository
from support.secured_world import SecuredWorld
from support.server_moves import call, groups_of, move
from support.server_twins import CALLS, Twin
from support.standby_world import HOUR, Site, Sites, following, numbered, states, sync

from raftq import AsyncClient
from raftq.base import batch
from raftq.base.jumps import FIRST_FLOOR
from raftq.base.limits import SECOND
from raftq.base.wire import operations as ops
from raftq.broker.queue.commands import layout
from raftq.copies.backup.create import create
from raftq.copies.backup.cut import ConsistentCut
from raftq.copies.backup.restore import restore
from raftq.copies.standby.standby_mirror import MirrorRun
from raftq.errors import (
    AccessDenied,
    InvalidArgument,
    ProducerFenced,
    QueueExists,
    QueueInStandby,
    QueueNotFound,
    Timeout,
)


@pytest.fixture
def sites():
    with Sites() as sites:
        yield sites


def fail_commits(monkeypatch):
    """The partitions save a generation that never counts."""

    async def lost(self, _):
        self.has_ended = True
        raise Timeout

    monkeypatch.setattr(MirrorRun, "_commit", lost)


@pytest.mark.end_to_end
def test_consumers_go_on_where_they_were(sites):
    async def scenario(east, west):
        await east.create_queue("q", delivery_limit=1, visibility_timeout=HOUR)
        await east.create_queue("other")
        async with following(east, west, "q*") as mirror:
            await east.send_many("q", numbered(10))
            await east.ack(await east.receive("q", max_messages=4, wait=1))
            assert len(await east.receive("q", max_messages=2, wait=1)) == 2
            await east.create_queue("q-later", partitions=3, labels={"team": "a"})
            await east.send("q-later", b"later")
            await mirror.caught_up()
            assert await states(west) == {"q": "standby", "q-later": "standby"}
            assert all(each["lag_us"] < 2e6 for each in await west.cluster.standbys())
            assert (await west.describe_queue("q")).depth == 6
        return (await east.describe_queue("q-later")).config

    async def fail_over(west):
        for _ in range(2):
            assert [each["ends"] for each in await west.cluster.promote("q")] == [[10]]
        assert await states(west) == {"q": "promoted", "q-later": "standby"}
        await west.cluster.promote("*")
        assert (await west.send("q", b"10")).offset > FIRST_FLOOR
        assert await drain(west, "q") == numbered(7, 4)
        assert await drain(west, "q-later") == [b"later"]
        return (await west.describe_queue("q-later")).config

    config = sites.run(scenario)
    sites.east.kill("e1")
    assert sites.run(fail_over, sites.west) == config


@pytest.mark.parametrize("is_followed", [True, False])
def test_a_standby_refuses_clients_at_once(sites, is_followed):
    async def scenario(east, west):
        await east.create_queue("q", retain="log", protected=True)
        await east.send("q", b"m")
        if is_followed:
            await sync(east, west)
        else:
            await sync(east, west, "q", "warm")
            request = {"config": {}, "source": "0" * 32, "source_queue": 1, "run": 1}
            await call(west, ops.CREATE_STANDBY(name="q", **request))

        async def transact():
            async with west.transaction() as transaction:
                await transaction.send("q", b"m")

        calls = [
            lambda: west.send("q", b"m"),
            lambda: west.receive("q", wait=20),
            lambda: west.receive("q", subscription="new"),
            lambda: west.lease("q", wait=20),
            transact,
            lambda: west.update_queue("q", delivery_limit=9),
            lambda: west.delete_queue("q"),
            lambda: west.cluster.move_partition("q", 0, 1),
        ]
        if is_followed:
            calls += [lambda: west.purge_queue("q"), lambda: west.subscribe("q", "new")]
        began = asyncio.get_running_loop().time()
        for each in calls:
            with pytest.raises(QueueInStandby, match=r"'q' is a standby.*raftq queue promote"):
                await each()
        assert asyncio.get_running_loop().time() - began < 1
        assert "q" in (await create(west, new_repository())).incomplete
        await west.delete_queue("q", force=True)
        assert "q" not in await states(west)

    sites.run(scenario)


@pytest.mark.parametrize("seed", [1, *(pytest.param(each, marks=pytest.mark.soak) for each in range(2, 30))])
def test_a_promoted_queue_behaves_like_its_twin(sites, seed):
    """At the cut, the twin that stays requeues what it holds and reopens its producer."""
    random = Random(seed)
    before, after = random.choices(CALLS, k=70), [*random.choices(CALLS, k=50), Twin.status]

    async def scenario(east, west):
        twin, copy = Twin(east, "a", seed), Twin(west, "a", seed)
        await twin.open()
        async with following(east, west) as mirror:
            for each in before:
                await each(twin)
                await asyncio.sleep(0.05)
            await east.ack_leases("a", twin.leases)
            await mirror.caught_up()
            await west.cluster.promote("*")
        await east.nack(twin.held, delay=0, count=False)
        twin.held, twin.leases = [], []
        await copy.note_jump(twin)
        copy.delayed = [(each.partition, each.offset) for each in twin.delayed]
        results = []
        for each in twin, copy:
            each.random = Random(seed)
            each.producer = await each.client.producer("a", name="named").open()
            results.append([await step(each) for step in after])
        return results

    for step, *results in zip(after, *sites.run(scenario), strict=True):
        assert results[0] == results[1], step.__name__


@pytest.mark.parametrize(
    "options",
    [
        {},
        {"ordering": "key"},
        {"priorities": 3},
        {"fair": True, "max_in_flight_per_key": 1},
        {"ordering": "timestamp", "reorder_window": 0.25},
        {"semantics": "sqs", "max_bytes": 1_000},
        {"retain": "log", "dedicated": True},
    ],
    ids="-".join,
)
def test_messages_beyond_the_last_generation_are_not_delivered(sites, monkeypatch, options):
    async def scenario(east, west):
        await east.create_queue("q", **options)
        await east.send_many("q", numbered(3), keys=numbered(3))
        await sync(east, west)
        fail_commits(monkeypatch)
        await east.ack(await east.receive("q", max_messages=1, wait=1))
        await east.send_many("q", numbered(4, 3), keys=numbered(4))
        with pytest.raises(Timeout):
            await sync(east, west)
        await west.cluster.promote("q")
        assert (await west.send("q", b"new", key=b"0")).offset > FIRST_FLOOR
        assert (await west.describe_queue("q")).counts.discarded == 0

    async def consume(west):
        assert sorted(await drain(west, "q")) == [*numbered(3), b"new"]
        assert (await west.describe_queue("q")).depth == 0

    sites.run(scenario)
    sites.west.kill("w1")
    sites.west.start()
    sites.run(consume, sites.west)


@pytest.mark.parametrize(
    ("options", "changes"),
    [({"ordering": "key"}, {"semantics": "sqs"}), ({}, {"fair": True}), ({}, {"partitions": 3})],
    ids=["sqs", "fair", "grown"],
)
def test_an_update_beyond_the_last_generation_is_applied(sites, monkeypatch, options, changes):
    async def scenario(east, west):
        await east.create_queue("q", **options)
        await east.subscribe("q", "second")
        await east.send_many("q", numbered(3), keys=numbered(3))
        await sync(east, west)
        fail_commits(monkeypatch)
        config = (await east.update_queue("q", **changes)).config
        with pytest.raises(Timeout):
            await sync(east, west)
        await west.cluster.promote("q")
        assert (await west.describe_queue("q")).config == config
        await west.send_many("q", numbered(9, 3), keys=numbered(9))

    async def consume(west):
        assert sorted(await drain(west, "q")) == sorted(numbered(12))
        assert (await west.describe_queue("q", subscription="second")).depth == 12

    sites.run(scenario)
    sites.west.kill("w1")
    sites.west.start()
    sites.run(consume, sites.west)


def test_a_queue_without_a_complete_copy_needs_force(sites, monkeypatch):
    async def scenario(east, west):
        await east.create_queue("old")
        await west.create_queue("own")
        await sync(east, west)
        await east.create_queue("new")
        await east.send("new", b"lost")
        fail_commits(monkeypatch)
        with pytest.raises(Timeout):
            await sync(east, west)
        with pytest.raises(InvalidArgument, match="'own' is not a standby"):
            await west.cluster.promote(["old", "own"])
        for unknown in "missing", "x*":
            with pytest.raises(QueueNotFound):
                await west.cluster.promote(unknown)
        assert await states(west) == {"old": "standby", "new": "copying"}
        with pytest.raises(InvalidArgument, match=r"1 of 2 queues.* no complete copy of new"):
            await west.cluster.promote("*")
        assert await states(west) == {"old": "promoted", "new": "copying"}
        await west.cluster.promote("new", force=True)
        await west.send("new", b"first")
        assert await drain(west, "new") == [b"first"]

    sites.run(scenario)


def test_a_promoted_queue_is_never_overwritten(sites):
    async def scenario(east, west):
        for name in "ab":
            await east.create_queue(name)
        async with following(east, west) as mirror:
            await mirror.caught_up()
            await west.cluster.promote("a")
            await west.send("a", b"west")
            await east.send_many("a", numbered(2))
            await east.send("b", b"east")
            await mirror.caught_up()
            assert "has received 2 messages" in mirror.progress.problems["a"]
            await east.delete_queue("a", force=True)
            await mirror.caught_up()
            await east.create_queue("a")
            await west.cluster.promote("b")
            with pytest.raises(QueueExists, match="'b' is not followed: it was promoted"):
                await mirror.task
        assert [await drain(west, name) for name in "ab"] == [[b"west"], [b"east"]]

    sites.run(scenario)


def test_a_second_mirror_takes_over_without_copying_the_messages_again(sites):
    async def scenario(east, west):
        await east.create_queue("q")
        await east.send_many("q", [bytes(100_000)] * 15)
        async with following(east, west) as first:
            await first.caught_up()
            assert first.progress.copied_bytes > 1_500_000
            async with following(east, west) as second:
                await east.send("q", b"last")
                with pytest.raises(ProducerFenced, match="another mirror"):
                    await first.task
                await second.caught_up()
                assert second.progress.copied_bytes < 5_000
        await west.cluster.promote("q")
        assert len(await drain(west, "q")) == 16

    sites.run(scenario)


def test_changes_of_the_primary_are_followed(sites):
    async def scenario(east, west):
        for name in "purged", "deleted", "again", "grown", "moved":
            await east.create_queue(name)
            await east.send(name, b"old")
        await east.subscribe("grown", "second")
        async with following(east, west) as mirror:
            await mirror.caught_up()
            await east.purge_queue("purged")
            await east.delete_queue("deleted", force=True)
            await east.delete_queue("again", force=True)
            await east.create_queue("again", ordering="key")
            await east.update_queue("grown", partitions=4, delivery_limit=7)
            await move(east, "moved", group=3 - (await groups_of(east, "moved"))[0])
            await create(east, new_repository())
            for name in "again", "moved":
                await east.send(name, b"new", key=b"k")
            async with sites.client(sites.east) as fresh:
                await fresh.send_many("grown", numbered(20), keys=numbered(20))
            await mirror.caught_up()
            assert mirror.progress.problems == {}
        names = [each["name"] for each in await west.cluster.promote("*")]
        assert sorted(names) == ["again", "grown", "moved", "purged"]
        for name in names:
            ours, theirs = await east.describe_queue(name), await west.describe_queue(name)
            assert (ours.config, ours.subscriptions) == (theirs.config, theirs.subscriptions)
            assert sorted(await drain(east, name)) == sorted(await drain(west, name))

    sites.run(scenario)


def test_dead_letter_queues_and_colocation_come_along(sites):
    async def scenario(east, west):
        await east.create_queue("unrelated", partitions=2)
        await east.create_queue("q", partitions=2)
        await east.create_queue("q-sink", partitions=2, colocate_with="q")
        await east.create_queue("q-guest", partitions=2, colocate_with="unrelated")
        await east.create_queue("dead")
        await east.update_queue("q", dead_letter_queue="dead")
        await east.send_many("q", numbered(2))
        await east.nack(await east.receive("q", max_messages=1, wait=1), reject=True)
        await sync(east, west, "q*")
        assert await groups_of(west, "q") == await groups_of(west, "q-sink")
        assert [each["name"] for each in await west.cluster.promote("q")] == ["q", "dead"]
        await west.nack(await west.receive("q", wait=1), reject=True)
        await asyncio.sleep(2)
        assert sorted(await drain(west, "dead")) == numbered(2)
        assert "unrelated" not in await states(west)

    sites.run(scenario)


@pytest.mark.parametrize("has_arrived", [True, False])
def test_a_dead_letter_in_flight_is_promoted_exactly_once(sites, has_arrived):
    """The source partition stays the same while its shipment arrives."""

    async def scenario(east, west):
        await east.create_queue("dead")
        await east.create_queue("q", dead_letter_queue="dead")
        await east.send("q", b"m")
        groups = [sites.east.group("e1", *await groups_of(east, each)) for each in ("q", "dead")]
        assert groups[0] is not groups[1]
        forwards, publishes = [], []

        def defer(group, kind, deferred, after):
            propose, passed = group.propose, []

            def deferring(header, *args, **options):
                if header[0] == kind and len(passed) >= after:
                    deferred.append(lambda: propose(header, *args, **options))
                    return
                passed.extend([header] * (header[0] == kind))
                propose(header, *args, **options)

            group.propose = deferring

        defer(groups[0], layout.FORWARD, forwards, 1)
        defer(groups[1], batch.PUBLISH, publishes, 0)
        async with following(east, west) as mirror:
            await east.nack(await east.receive("q", wait=1), reject=True)
            await mirror.caught_up()
            if has_arrived:
                publishes[0]()
                await mirror.caught_up()
            assert (bool(publishes), bool(forwards)) == (True, has_arrived)
        await west.cluster.promote("q")
        await asyncio.sleep(2)
        assert await drain(west, "dead") == [b"m"]

    sites.run(scenario)


def test_timers_keep_their_remaining_time_on_a_cluster_with_another_clock(sites):
    sites.west.kill("w1")
    sites.west.machines["w1"].clock.jump_wall(HOUR * SECOND)
    sites.west.start()

    async def scenario(east, west):
        await east.create_queue("q")
        await east.send("q", b"later", delay=20, ttl=60)
        await sync(east, west)
        await asyncio.sleep(10)
        assert 10 * SECOND < (await west.cluster.standbys())[0]["lag_us"] < 11 * SECOND
        await west.cluster.promote("q")
        assert await west.receive("q", wait=8) == []
        assert len(await west.receive("q", wait=4)) == 1

    sites.run(scenario)


def test_a_slow_cut_gets_a_longer_hold(sites, monkeypatch):
    capture = ConsistentCut._capture

    async def slowly(self, *args):
        await asyncio.sleep(2.5)
        await capture(self, *args)

    async def scenario(east, west):
        await east.create_queue("q")
        await sync(east, west)
        assert await states(west) == {"q": "standby"}

    monkeypatch.setattr(ConsistentCut, "_capture", slowly)
    sites.run(scenario)


def test_only_administrators_follow_and_promote():
    with SecuredWorld("n1", groups=1) as world:
        primary = Site(world, ["e1"], seed=1, groups=1, tuning=world.tuning)

        async def follow(west):
            async with AsyncClient("e1:70", outside=primary.client_environment) as east:
                for name in "mine", "hidden":
                    await east.create_queue(name)
                await sync(east, west)

        async def as_owner(client):
            assert await states(client) == {"mine": "standby"}
            for denied in client.cluster.promote("mine"), follow(client):
                with pytest.raises(AccessDenied):
                    await denied

        world.call(follow)
        world.add_user("owner", manage="mine")
        world.call(as_owner, "owner")


def test_every_call_describes_a_standby_alike(sites):
    async def scenario(east, west):
        await east.create_queue("q")
        await sync(east, west)
        await asyncio.sleep(5)
        for each in (await west.create_queue("q"), await west.get_queue("q"), *await west.list_queues()):
            assert (each.state, each.standby_lag) == ("standby", pytest.approx(5, abs=1))
        await west.cluster.promote("q")
        for each in await west.create_queue("q"), await west.get_queue("q"):
            assert (each.state, each.standby_lag) == ("active", None)

    sites.run(scenario)


def test_the_way_back_loses_and_repeats_nothing(sites):
    """The steps of docs/operating/standby.md."""

    async def scenario(east, west):
        await east.create_queue("q")
        await east.send_many("q", numbered(4))
        await east.ack(await east.receive("q", max_messages=1, wait=1))
        await sync(east, west)
        await east.send("q", b"stranded")

        (promoted,) = await west.cluster.promote("*")
        await west.ack(await west.receive("q", max_messages=1, wait=1))
        await west.send("q", b"4")

        with pytest.raises(QueueExists, match="overwrites nothing"):
            await sync(west, east)
        with pytest.raises(QueueExists, match="has received 1 message that"):
            await sync(east, west)
        repository = new_repository()
        await restore(west, repository, await create(east, repository), names={"q": "saved"})
        saved = await west.receive("saved", max_messages=10, wait=1)
        stranded = [each.body for each in saved if each.offset >= promoted["ends"][each.partition]]
        assert stranded == [b"stranded"]
        await east.delete_queue("q", force=True)
        await sync(west, east, "q")
        await east.cluster.promote("q")
        await west.delete_queue("q", force=True)
        await sync(east, west, "q")
        assert await drain(east, "q") == numbered(3, 2)
        assert await states(west) == {"q": "standby"}

    sites.run(scenario)
