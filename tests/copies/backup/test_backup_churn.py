"""One queue that is created, deleted or stuck does not fail the backup or the standby of the others."""

import asyncio
from itertools import count

import pytest
from support.backup_world import drain, in_new_cluster, new_repository, run
from support.default_retries import RETRY_CONFIG
from support.server_moves import call
from support.server_world import ServerCluster
from support.standby_world import Sites, following, states, sync

from raftq.base.wire import operations as ops
from raftq.broker.server import backup_operations
from raftq.copies.backup.cluster_requests import ClusterRequests
from raftq.copies.backup.create import create
from raftq.copies.backup.cut import ConsistentCut
from raftq.copies.standby.standby_mirror import StandbyMirror
from raftq.errors import QueueExists, QueueNotFound


async def churn(client, caller, **options):
    """Each queue lives for less time than two slow requests take."""
    for number in count():
        name = f"reply-{caller}-{number}"
        await client.create_queue(name, **options)
        await client.send(name, b"reply")
        await asyncio.sleep(0.15)
        await client.delete_queue(name, force=True)


def beside_churn(monkeypatch, client):
    send = ClusterRequests.call

    async def slow(self, *args):
        await asyncio.sleep(0.1)
        return await send(self, *args)

    monkeypatch.setattr(ClusterRequests, "call", slow)
    kinds = [{}, {"partitions": 2}, {"dedicated": True}]
    return [asyncio.create_task(churn(client, at, **each)) for at, each in enumerate(kinds)]


async def stop(tasks):
    for task in tasks:
        assert not task.done(), task.result()
        task.cancel()


@pytest.mark.parametrize("page_bytes", [10_000, 400])
def test_a_backup_ends_beside_short_lived_queues(monkeypatch, page_bytes):
    repository, take, takes = new_repository(), ConsistentCut.take, []

    async def counted(self, *args):
        takes.append(self)
        return await take(self, *args)

    async def scenario(client):
        await client.create_queue("q")
        await client.send("q", b"m")
        tasks = beside_churn(monkeypatch, client)
        await asyncio.sleep(0.3)
        await create(client, repository, needs="all")
        await stop(tasks)

    monkeypatch.setattr(ConsistentCut, "take", counted)
    monkeypatch.setattr(backup_operations, "_PAGE_BYTES", page_bytes)
    with ServerCluster(groups=3) as world:
        run(world, scenario)
    assert len(takes) <= (1 if page_bytes > 400 else 3)
    assert in_new_cluster(repository, lambda client: drain(client, "q")) == [b"m"]


def test_a_standby_keeps_up_beside_short_lived_queues(monkeypatch):
    async def scenario(east, west):
        await east.create_queue("q")
        tasks = beside_churn(monkeypatch, east)
        async with following(east, west) as mirror:
            await asyncio.sleep(3)
            for _ in range(8):
                await east.send("q", b"m")
                await asyncio.sleep(0.5)
                assert mirror.progress.lag_seconds("q") < 6  # Two steps and a pause.
            await stop(tasks)
        await asyncio.sleep(1)
        await sync(east, west)
        assert await states(west) == {each.name: "standby" for each in await east.list_queues()}

    with Sites() as sites:
        sites.run(scenario)


def test_a_queue_that_is_stuck_in_a_move_is_left_out():
    repository = new_repository()

    async def scenario(east, west):
        for name in "q", "stuck":
            queue = await east.create_queue(name)
            await east.send(name, b"m")
        await sync(east, west)
        move = (await call(east, ops.BEGIN_EXPORT(name="stuck", id=queue.id, note="away")))["move"]
        side = {"group": move["parts"][0]["source"], "move": move["move"], "queue": queue.id}
        await call(east, ops.FENCE_PARTITION(partition=0, **side))
        with pytest.raises(QueueNotFound, match="was made, but it lacks the messages of stuck"):
            await create(east, repository, needs="one")
        manifest = repository.manifest()
        assert ([each.name for each in manifest.queues], manifest.incomplete) == (["q"], ["stuck"])
        async with following(east, west) as mirror:
            await asyncio.sleep(east.timeout + 10)
            assert mirror.progress.lag_seconds("q") < 2
            assert list(mirror.progress.problems) == ["stuck"]
            await call(east, ops.END_MOVE(move=move["move"], switch=False))
            await asyncio.sleep(7)
            assert (mirror.progress.problems, mirror.progress.lag_seconds("stuck") < 2) == ({}, True)

    with Sites() as sites:
        sites.run(scenario)


def test_a_renamed_standby_does_not_forward_to_a_live_queue():
    async def scenario(east, west):
        for site in east, west:
            await site.create_queue("dead")
            await site.create_queue("q", dead_letter_queue="dead")
        await east.send("q", b"m")
        mirror = StandbyMirror(east, west, "q", "drill")
        with pytest.raises(QueueExists, match="'dead' is not followed"):
            await mirror.run(once=True)
        assert "no live queue" in mirror.progress.queues["q"].warning
        await west.cluster.promote("drill")
        await west.delete_queue("drill", force=True)
        assert await drain(west, "dead") == []

    with Sites() as sites:
        sites.run(scenario)


@pytest.mark.parametrize("moment", ["take", "capture"])
def test_what_a_delete_forwards_during_the_cut_is_in_the_backup(monkeypatch, moment):
    repository, take, deletes = new_repository(), ConsistentCut.take, []

    async def scenario(client):
        async def beside_delete(self, *args):
            if not deletes:
                await client.send("q", b"m")  # After the copy that precedes the cut.
            if moment == "take" and not deletes:
                deletes.append(asyncio.create_task(client.delete_queue("q", force=True)))
                while not (await ClusterRequests(client).catalog())[0]["deleting"]:
                    pass
            taken = await take(self, *args)
            if not deletes:
                deletes.append(await client.delete_queue("q", force=True))
            return taken

        await client.create_queue("dead")
        await client.create_queue("q", dead_letter_queue="dead")
        monkeypatch.setattr(ConsistentCut, "take", beside_delete)
        await create(client, repository, needs="all")

    with ServerCluster(groups=3) as world:
        run(world, scenario)
    assert in_new_cluster(repository, lambda client: drain(client, "dead")) == [b"m"]


def test_a_delete_that_cannot_forward_makes_only_its_target_incomplete():
    repository = new_repository()

    async def scenario(client):
        await client.create_queue("other")
        await client.create_queue("dead", max_messages=1)
        await client.create_queue("q", dead_letter_queue="dead")
        for name in "dead", "q":
            await client.send(name, b"m")
        delete = asyncio.create_task(client.delete_queue("q", force=True))
        await asyncio.sleep(1)
        with pytest.raises(QueueNotFound, match="was made, but it lacks the messages of dead"):
            await create(client, repository, needs="one")
        manifest = repository.manifest()
        await asyncio.gather(delete, return_exceptions=True)
        assert manifest.incomplete == ["dead"]
        assert [each.name for each in manifest.queues] == ["other", "dead"]

    with ServerCluster(groups=3) as world:
        run(world, scenario)
    assert in_new_cluster(repository, lambda client: drain(client, "dead")) == [b"m"]


def test_a_standby_that_does_not_fit_leaves_the_others_following(monkeypatch):
    async def scenario(east, west):
        for name in "q", "extra":
            await east.create_queue(name)
        await west.create_queue("local")
        await sync(east, west, "q")
        monkeypatch.setattr("raftq.broker.metadata.queue_lifecycle.MAX_QUEUES", 2)
        async with following(east, west) as mirror:
            await east.send("q", b"m")
            await asyncio.sleep(2)
            assert mirror.progress.lag_seconds("q") < 2
            assert "at most 2 queues" in mirror.progress.problems["extra"]
            await west.delete_queue("local")
            await asyncio.sleep(7)
            assert mirror.progress.problems == {}
            assert await states(west) == {"q": "standby", "extra": "standby"}

    with Sites() as sites:
        sites.run(scenario)


def test_one_run_copies_changes_that_depend_on_each_other():
    async def scenario(east, west):
        for name in "b", "base":
            await east.create_queue(name)
        await east.create_queue("a", dead_letter_queue="b")
        await east.create_queue("colocated", colocate_with="base")
        await sync(east, west)
        await east.update_queue("a", dead_letter_queue=None)
        await east.update_queue("b", dead_letter_queue="a")
        await sync(east, west)
        assert (await west.get_queue("b")).config == RETRY_CONFIG | {"dead_letter_queue": "a"}
        await east.delete_queue("colocated")
        await east.update_queue("base", partitions=2)
        await sync(east, west)
        assert (await west.get_queue("base")).partitions == 2

    with Sites() as sites:
        sites.run(scenario)
