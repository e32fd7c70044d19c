"""Scheduled backups and prunes that meet an unfinished restore, a wrong clock or another cluster."""

import errno
import os
from types import SimpleNamespace

import pytest
from support.backup_world import HOUR, back_up, drain, in_new_cluster, new_repository, run
from support.server_world import ServerCluster
from support.standby_world import Sites, sync

from raftq.base.limits import SECOND
from raftq.base.wire import operations as ops
from raftq.cli.framework.output import print_failure
from raftq.copies.backup import create as creating
from raftq.copies.backup import restore as restoring
from raftq.copies.backup.cluster_requests import ClusterRequests
from raftq.copies.backup.repository import prune
from raftq.copies.backup.restore import restore
from raftq.copies.backup.unfinished import interrupted_backup
from raftq.copies.stores.directory_store import DirectoryStore
from raftq.embedded.admin_port import NodeCollector
from raftq.errors import Busy, ClusterMismatch, ConnectionFailed, Corrupted, QueueExists, QueueNotFound

YEAR = 365 * 24 * HOUR


@pytest.fixture
def node():
    with ServerCluster("n1") as world:
        run(world, lambda client: client.create_queue("q"))
        send(world, b"1")
        yield world


def send(world, body):
    run(world, lambda client: client.send("q", body))


def jump(world, seconds):
    """A node follows a jump of its clock once that has lasted for 30 s."""
    world.machines["n1"].clock.jump_wall(seconds * SECOND)
    world.run(35)


def interrupt_restore(world, repository, monkeypatch, step, names):
    def interrupted(*_):
        raise InterruptedError

    async def work(client):
        with pytest.raises(InterruptedError):
            await restore(client, repository, repository.manifest(), names=names)

    with monkeypatch.context() as patch:
        patch.setattr(restoring._RestoreRun, step, interrupted)
        run(world, work)


@pytest.mark.parametrize("step", ["_begin", "_copied", "_switch"])
def test_a_restore_from_a_newer_backup_does_not_skip_an_unfinished_queue(node, monkeypatch, step):
    repository, names = new_repository(), {"q": "r"}
    first = back_up(node, repository)
    interrupt_restore(node, repository, monkeypatch, step, names)
    send(node, b"2")
    second = back_up(node, repository)

    async def repeat(client):
        with pytest.raises(QueueExists, match=f"--backup {first.name}"):
            await restore(client, repository, second, names=names, skip_existing=True)
        for other in None, {"q": "s"}, {"p": "r"}:
            assert await interrupted_backup(client, repository, other) is None
        assert await interrupted_backup(client, new_repository(), names) is None
        begun = await interrupted_backup(client, repository, names)
        await restore(client, repository, begun, names=names, skip_existing=True)
        assert await interrupted_backup(client, repository, names) is None
        return await drain(client, "r")

    assert run(node, repeat) == [b"1"]


@pytest.mark.parametrize("step", ["_begin", "_copied", "_switch"])
def test_prune_keeps_the_only_copy_of_a_queue_that_is_being_restored(node, monkeypatch, step):
    repository = new_repository()
    first = back_up(node, repository)
    run(node, lambda client: client.delete_queue("q", force=True))
    interrupt_restore(node, repository, monkeypatch, step, None)
    second, third = back_up(node, repository), back_up(node, repository)
    pruned = prune(repository, 1, node.client_environment)
    assert (pruned.kept, pruned.deleted) == ([first.name, third.name], [second.name])

    async def repeat(client):
        await restore(client, repository, await interrupted_backup(client, repository, None))

    run(node, repeat)
    last = back_up(node, repository)
    assert prune(repository, 1, node.client_environment).kept == [last.name]
    assert in_new_cluster(repository, lambda client: drain(client, "q")) == [b"1"]


def test_the_last_copies_outlast_the_backups_of_a_standby_site():
    repository = new_repository()

    def pruned():
        return prune(repository, 1, sites.east.client_environment).kept

    async def switch_over(east, west, name):
        await sync(east, west, name)
        await west.cluster.promote(name)
        await east.delete_queue(name, force=True)
        await sync(west, east, name)

    async def scenario(east, west):
        async def nightly(needs="one"):
            return await creating.create(east, repository, needs=needs)

        await nightly("all")  # A cluster without queues lacks nothing.
        for name in "ab":
            await east.create_queue(name)
            await east.send(name, name.encode())
        older = await nightly()
        await east.send("a", b"later")
        with_a = await nightly()
        await switch_over(east, west, "a")
        with pytest.raises(QueueNotFound, match=r"no backup was made.*messages of a:"):
            await nightly("all")
        await nightly()
        with_b = await nightly()
        await switch_over(east, west, "b")
        with pytest.raises(QueueNotFound, match="messages of a, b:"):
            await nightly()
        assert repository.backups()[-1] == with_b.name
        empty = await nightly("none")
        mark = f"damaged/{with_a.queues[0].partitions[0].state[0]}"
        repository.store.write(mark, b"")
        assert pruned() == [older.name, with_a.name, with_b.name, empty.name]
        repository.store.delete(mark)
        assert pruned() == [with_a.name, with_b.name, empty.name]
        await restore(east, repository, with_a, names={"a": "copy"})
        assert await drain(east, "copy") == [b"a", b"later"]
        await east.cluster.promote("a")
        await east.delete_queue("b", force=True)
        assert [(await nightly("all")).name] == pruned()

    with Sites() as sites:
        sites.run(scenario)


@pytest.mark.parametrize("rival", [None, "running", "finished"])
def test_prune_needs_no_space(node, monkeypatch, rival):
    """The store is full of what a failed backup has left, and has no backup to delete."""
    repository, outside = new_repository(), node.client_environment
    store, name = repository.store, back_up(node, repository).name
    before, write = dict(store.files), store.write
    store.files |= {f"objects/{number:064x}": b"x" for number in range(20)}
    room = len(store.files) - 3

    def limited(file, data):
        if len(store.files) >= room:
            if rival == "finished" and len(store.files) < room + 3:
                write("backups/29990101T000000.000000Z", b"")
            raise OSError(errno.ENOSPC, "No space left on device")
        write(file, data)

    monkeypatch.setattr(store, "write", limited)
    if rival == "running":
        write("locks/create-1", b"%d" % outside.clock.wall())
    if rival:
        with pytest.raises(Busy):
            prune(repository, 1, outside)
        assert len(store.files) >= room + 3
    else:
        assert prune(repository, 1, outside) == ([name], [], 20)
        assert store.files == before


def test_prune_works_where_a_full_server_reports_only_an_internal_error(node, monkeypatch):
    """As SeaweedFS does. Each write fails after its retries, also once files are deleted."""
    repository, now, writes = new_repository(), [0], []
    store, name = repository.store, back_up(node, repository).name
    before = dict(store.files)
    store.files |= {f"objects/{number:064x}": b"x" for number in range(100)}
    clock, entropy = SimpleNamespace(wall=lambda: now[0]), node.client_environment.entropy

    def refused(file, *_):
        writes.append(file)
        now[0] += 20 * SECOND
        raise ConnectionFailed("answered 500 InternalError")

    monkeypatch.setattr(store, "write", refused)
    outside = SimpleNamespace(clock=clock, entropy=entropy)
    assert prune(repository, 1, outside) == ([name], [], 100)
    assert (store.files, len(writes)) == (before, 1)
    store.files["locks/create-1"] = b"%d" % now[0]
    with pytest.raises(Busy, match="create"):
        prune(repository, 1, outside)


def test_a_backup_made_on_a_wrong_clock_does_not_stay_the_newest(node):
    def age():
        return NodeCollector(node.nodes["n1"])._backup_age().samples[0].value

    repository = new_repository()
    jump(node, YEAR)
    early = back_up(node, repository)
    jump(node, -YEAR)
    assert age() > YEAR - HOUR
    send(node, b"2")
    later = back_up(node, repository)
    assert later.cut_at < early.cut_at
    node.run(5)
    assert 5 <= age() < 10
    assert prune(repository, 1, node.client_environment).deleted == [early.name]
    assert in_new_cluster(repository, lambda client: drain(client, "q")) == [b"1", b"2"]


def test_the_lease_of_a_backup_that_died_on_a_wrong_clock_is_void(node):
    jump(node, YEAR)
    run(node, lambda c: ClusterRequests(c).call(ops.BACKUP_LEASE(run=1, is_running=True, cut_at=0)))
    jump(node, -YEAR)
    assert [each.name for each in back_up(node, new_repository()).queues] == ["q"]


def test_of_two_clusters_that_begin_in_an_empty_store_the_later_is_refused(node, monkeypatch):
    repository, other, save = new_repository(), new_repository(), creating._BackupRun._save
    with ServerCluster("n1", seed=7) as world:
        first = back_up(world, other)

    async def overtaken(self):
        repository.store.files.update(other.store.files)
        return await save(self)

    async def work(client):
        with pytest.raises(ClusterMismatch):
            await creating.create(client, repository)

    monkeypatch.setattr(creating._BackupRun, "_save", overtaken)
    run(node, work)
    assert repository.backups() == [first.name]


def test_prune_says_how_to_get_past_an_earlier_damaged_backup(node):
    repository = new_repository()
    names = [back_up(node, repository).name for _ in range(3)]
    repository.store.write(f"backups/{names[1]}", b"damaged")
    with pytest.raises(Corrupted, match=f"delete backups/{names[1]}"):
        prune(repository, 2, node.client_environment)
    repository.store.delete(f"backups/{names[1]}")
    assert prune(repository, 2, node.client_environment).kept == [names[0], names[2]]


def test_a_full_destination_is_named(tmp_path, monkeypatch, capsys):
    def full(_descriptor):
        raise OSError(errno.ENOSPC, "No space left on device")

    store = DirectoryStore(tmp_path)
    store.write("objects/a", b"1")
    with monkeypatch.context() as patch:
        patch.setattr(os, "fsync", full)
        with pytest.raises(OSError, match="No space") as caught:
            store.write("objects/b", b"2")
    print_failure(caught.value, as_json=True)
    assert str(tmp_path / "objects" / "b") in "".join(capsys.readouterr())
    assert store.names("objects") == ["a"]


def test_backups_of_an_emptied_cluster_do_not_replace_the_last_one_with_a_queue(node):
    repository = new_repository()
    first = [back_up(node, repository).name for _ in range(2)]
    run(node, lambda client: client.delete_queue("q", force=True))
    later = [back_up(node, repository).name for _ in range(2)]

    async def pruned(client):
        return prune(repository, 1, ClusterRequests(client).outside)

    assert run(node, pruned).kept == [first[1], later[1]]
