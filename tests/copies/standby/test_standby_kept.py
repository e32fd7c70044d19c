"""A mirror never deletes or leaves behind what may be the only copy of a message."""

import asyncio

import pytest
from support.backup_world import drain, new_repository
from support.recovery_world import Disaster
from support.standby_world import Site, Sites, following, numbered, roll_back, states, sync

from raftq import AsyncClient
from raftq.base.reserved_names import RESTORE_LABEL, OwnLabels
from raftq.copies.backup.create import create
from raftq.copies.backup.restore import restore
from raftq.errors import QueueExists, QueueNotFound, RaftqError


@pytest.fixture
def sites():
    with Sites() as sites:
        yield sites


@pytest.mark.parametrize("is_created_again", [False, True])
def test_deleting_a_queue_that_lost_messages_keeps_its_standby(sites, is_created_again, caplog):
    async def fill(east, _):
        await east.create_queue("q")
        await east.create_queue("other")

    async def go_on(east, west):
        await east.send_many("q", numbered(3))
        await sync(east, west)

    async def start_afresh(east, west):
        with pytest.raises(QueueExists, match="has lost messages"):
            await sync(east, west)
        await east.delete_queue("q", force=True)
        await east.send("other", b"followed")
        if is_created_again:
            await east.create_queue("q")
            with pytest.raises(QueueExists, match="has lost messages"):
                await sync(east, west)
        else:
            with pytest.raises(QueueExists, match=r"'q' is not followed: .* may have the only copy"):
                await sync(east, west)
        await west.cluster.promote("*")
        assert await drain(west, "q") == numbered(3)
        assert await drain(west, "other") == [b"followed"]

    roll_back(sites, fill, go_on)
    sites.run(start_afresh)
    assert ("'q' is the copy of an earlier queue" in caplog.text) == is_created_again


def test_the_standby_of_a_lost_queue_is_reported_while_another_has_its_id(sites):
    async def fill(east, _):
        await east.create_queue("q")

    async def go_on(east, west):
        await east.create_queue("lost")
        await east.send("lost", b"m")
        await sync(east, west)

    async def reuse(east, west):
        await east.create_queue("new")
        with pytest.raises(QueueExists, match=r"'lost' is not followed: .* may have the only copy"):
            await sync(east, west)
        await west.cluster.promote("lost")
        assert await drain(west, "lost") == [b"m"]

    roll_back(sites, fill, go_on)
    sites.run(reuse)


def test_the_standby_of_a_lost_queue_outlasts_the_next_user_of_its_id(sites):
    async def fill(east, _):
        await east.create_queue("q")

    async def go_on(east, west):
        await east.create_queue("lost")
        await east.send("lost", b"m")
        await sync(east, west)

    async def reuse(east, west):
        with pytest.raises(QueueExists, match=r"'lost' is not followed: .* may have the only copy"):
            await sync(east, west)
        await east.create_queue("temporary")
        await east.delete_queue("temporary")
        with pytest.raises(QueueExists, match=r"'lost' is not followed: .* may have the only copy"):
            await sync(east, west)
        await west.cluster.promote("lost")
        assert await drain(west, "lost") == [b"m"]

    roll_back(sites, fill, go_on)
    sites.run(reuse)


def test_a_single_run_fails_if_it_leaves_out_an_unfinished_restore(sites):
    async def scenario(east, west):
        await east.create_queue("q1")
        await east.create_queue("q2", labels=OwnLabels({RESTORE_LABEL: "backup"}))
        with pytest.raises(QueueNotFound, match="'q2' was left out"):
            await sync(east, west, "q*")
        await sync(east, west, "q1")

    sites.run(scenario)


@pytest.mark.parametrize("later_restores", [0, 3])
def test_a_restored_queue_does_not_replace_a_newer_standby(sites, monkeypatch, later_restores):
    monkeypatch.setattr("raftq.broker.metadata.partition_moves.FINISHED_KEPT", 1)

    async def scenario(east, west):
        repository = new_repository()
        await east.create_queue("other")
        other_backup = await create(east, repository)
        await east.delete_queue("other")
        await east.create_queue("q")
        await east.send("q", b"0")
        backup = await create(east, repository)
        await east.send("q", b"1")
        await sync(east, west)
        await east.delete_queue("q", force=True)
        await restore(east, repository, backup)
        for _ in range(later_restores):
            await restore(east, repository, other_backup)
            await east.delete_queue("other")
        with pytest.raises(QueueExists, match="promote the standby to keep them"):
            await sync(east, west)
        assert (await west.describe_queue("q")).depth == 2
        await west.delete_queue("q", force=True)
        await sync(east, west)
        await west.cluster.promote("q")
        assert await drain(west, "q") == [b"0"]

    sites.run(scenario)


def test_a_recovery_of_the_standby_does_not_forget_what_it_keeps():
    with Disaster(3, replication_factor=1) as world:
        other = Site(world, ["o1"], seed=1, groups=1, tuning=world.tuning)
        east, west = AsyncClient("o1:70", outside=other.client_environment), world.client
        repository = new_repository()
        world.call(east.create_queue("p", partitions=3))
        world.call(east.send("p", b"m"))
        backup = world.call(create(east, repository))
        world.call(sync(east, west, "p"))
        world.call(east.delete_queue("p", force=True))
        world.call(restore(east, repository, backup))
        with pytest.raises(QueueExists, match="has lost messages"):
            world.call(sync(east, west, "p"))
        world.call(east.delete_queue("p", force=True))
        world.call(east.create_queue("p"))
        group = world.metadata.queue_by_name("p").groups[0]
        (node,) = world.hosts(group)
        world.lose(node)
        world.run(2)
        world.call(west.cluster.abandon(group, lost=[node]))
        with pytest.raises(QueueExists, match="has lost messages"):
            world.call(sync(east, west, "p"))


@pytest.mark.parametrize("is_running", [False, True])
@pytest.mark.parametrize("change", ["deleted", "unlinked"])
def test_a_former_dead_letter_queue_gets_the_last_messages(sites, change, is_running):
    async def forward_and_change(east):
        if change == "deleted":
            await east.delete_queue("q", force=True)
        else:
            await east.nack(await east.receive("q", wait=1), reject=True)
            await east.nack(await east.receive("dead", wait=5), count=False)
            await east.update_queue("q", dead_letter_queue=None)

    async def scenario(east, west):
        await east.create_queue("q-other")
        await east.create_queue("dead")
        await east.create_queue("q", dead_letter_queue="dead")
        await east.send("q", b"m")
        await sync(east, west, "q*")
        if is_running:
            async with following(east, west, "q*") as mirror:
                await mirror.caught_up()
                await forward_and_change(east)
                await mirror.caught_up()
        else:
            await forward_and_change(east)
            await sync(east, west, "q*")
        await west.cluster.promote("*")
        assert await drain(west, "dead") == [b"m"]

    sites.run(scenario)


def test_a_dead_letter_queue_that_was_deleted_with_its_source_goes_too(sites):
    async def scenario(east, west):
        await east.create_queue("q-other")
        await east.create_queue("dead")
        await east.create_queue("q", dead_letter_queue="dead")
        await sync(east, west, "q*")
        for name in "q", "dead":
            await east.delete_queue(name)
        await sync(east, west, "q*")
        assert await states(west) == {"q-other": "standby"}

    sites.run(scenario)


def test_a_standby_stays_until_a_forced_delete_has_forwarded_everything(sites):
    async def scenario(east, west):
        await east.create_queue("dead", max_messages=1)
        await east.create_queue("q", dead_letter_queue="dead")
        await east.send("dead", b"full")
        await east.send("q", b"m")
        await sync(east, west)
        deleting = asyncio.ensure_future(east.delete_queue("q", force=True))
        await asyncio.sleep(1)
        await sync(east, west)
        assert not deleting.done()
        assert (await west.describe_queue("q")).depth == 1
        await east.ack(await east.receive("dead", wait=1))
        await deleting
        await sync(east, west)
        assert [each["name"] for each in await west.cluster.promote("*")] == ["dead"]
        assert await drain(west, "dead") == [b"m"]

    sites.run(scenario)


def test_the_standby_of_a_queue_that_lost_its_new_partitions_is_kept(sites):
    async def fill(east, _):
        await east.create_queue("q")

    async def grow(east, west):
        await east.update_queue("q", partitions=4)
        await east.send_many("q", numbered(8), keys=numbered(8))
        await sync(east, west)

    async def start_afresh(east, west):
        with pytest.raises(QueueExists):
            await sync(east, west)
        await east.delete_queue("q", force=True)
        await east.create_queue("other")
        with pytest.raises(QueueExists, match=r"'q' is not followed: .* may have the only copy"):
            await sync(east, west)
        await west.cluster.promote("q")
        assert sorted(await drain(west, "q")) == numbered(8)

    roll_back(sites, fill, grow)
    sites.run(start_afresh)


def test_queues_beyond_the_limit_of_a_mirror_are_named_and_left_to_another(sites, monkeypatch):
    monkeypatch.setattr("raftq.copies.standby.standby_mirror.QUEUES_MAX", 2)

    async def scenario(east, west):
        for name in "abc":
            await east.create_queue(name)
        with pytest.raises(RaftqError, match="'c' is not followed: a mirror follows at most 2"):
            await sync(east, west)
        assert await states(west) == {"a": "standby", "b": "standby"}
        await sync(east, west, "c")
        with pytest.raises(RaftqError, match="at most 2"):
            await sync(east, west)
        assert await states(west) == dict.fromkeys("abc", "standby")

    sites.run(scenario)
