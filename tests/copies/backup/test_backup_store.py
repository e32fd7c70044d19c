"""Incremental, damaged, interrupted and pruned backups."""

import asyncio
import random
import stat
from types import SimpleNamespace

import pytest
from support.backup_world import back_up, drain, in_new_cluster, new_repository, run
from support.server_world import ServerCluster

from raftq.base.limits import KIB
from raftq.copies.backup.create import create
from raftq.copies.backup.locks import LOCK_US
from raftq.copies.backup.prune import prune
from raftq.copies.backup.restore import restore
from raftq.copies.backup.verify import verify
from raftq.copies.stores.directory_store import DirectoryStore
from raftq.errors import Busy, ClusterMismatch, Corrupted, InvalidArgument


def body(number):
    return random.Random(number).randbytes(32 * KIB)


@pytest.fixture
def node():
    with ServerCluster("n1") as world:
        run(world, lambda client: client.create_queue("q"))
        yield world


def send(world, numbers):
    async def work(client):
        for number in numbers:
            await client.send("q", body(number))

    run(world, work)


def restored(repository):
    return in_new_cluster(repository, lambda client: drain(client, "q"))


def test_a_later_backup_writes_only_new_messages(node):
    repository = new_repository()
    send(node, range(70))
    first = back_up(node, repository)
    assert len(first.queues[0].partitions[0].pieces) == 3
    send(node, [70])

    async def consume(client):
        for _ in range(40):
            await client.ack(await client.receive("q", max_messages=1))

    run(node, consume)
    repository.written_bytes = 0
    back_up(node, repository)
    assert 32 * KIB < repository.written_bytes < 36 * KIB
    assert prune(repository, 1, node.client_environment).deleted == [first.name]
    assert repository.objects() == set(repository.manifest().objects())
    assert restored(repository) == list(map(body, range(40, 71)))


@pytest.mark.parametrize("later", [2, 3, 4], ids=["fewer", "as many", "more"])
def test_reused_offsets_are_copied_again(later):
    """The same seed gives the same cluster and queue ids, as after restoring the nodes' directories."""
    repository = new_repository()
    for pause, numbers in (0, range(3)), (5, range(10, 10 + later)):
        with ServerCluster("n1") as world:
            run(world, lambda client: client.create_queue("q"))
            world.run(pause)
            send(world, numbers)
            back_up(world, repository)
    assert restored(repository) == list(map(body, numbers))


def test_messages_that_are_needed_again_are_copied_again(node):
    repository = new_repository()
    send(node, range(40))
    earlier = back_up(node, repository)
    del earlier.queues[0].partitions[0].pieces[0]  # As if they had been acknowledged then.
    repository.commit(earlier)
    with pytest.raises(Corrupted, match="lacks messages"):
        verify(repository, earlier)
    back_up(node, repository)
    assert restored(repository) == list(map(body, range(40)))


def test_a_store_belongs_to_one_cluster(node):
    repository = new_repository()
    back_up(node, repository)
    with ServerCluster("n1", seed=2) as other, pytest.raises(ClusterMismatch):
        back_up(other, repository)


def test_any_needed_file_that_is_damaged_or_missing_is_refused_before_a_queue_exists(node):
    repository = new_repository()
    send(node, range(40))
    users = f"objects/{back_up(node, repository).users}"
    files = repository.store.files
    del files[users]

    async def attempts(client):
        for name, data in list(files.items()):
            for damaged in data[:-1], data[:-1] + bytes([data[-1] ^ 3]), None:
                files[name] = damaged
                if damaged is None:
                    del files[name]
                with pytest.raises((Corrupted, InvalidArgument), match=r"checksum|missing|no compl"):
                    await restore(client, repository, repository.manifest(), names={"q": "copy"})
            files[name] = data
        return [each.name for each in await client.list_queues()]

    assert len(files) == 4
    assert run(node, attempts) == ["q"]


def object_of(manifest, piece):
    return f"objects/{manifest.queues[0].partitions[0].pieces[piece].digest}"


def flip(repository, name):
    repository.store.files[name] = bytes([~repository.store.files[name][0] & 255]) + repository.store.files[name][1:]


def fail(*_):
    raise PermissionError("read-only")


@pytest.mark.parametrize(("piece", "damage"), [(0, "missing"), (1, "short"), (2, "flipped")])
def test_a_later_backup_repairs_what_a_listing_or_the_last_piece_shows(node, piece, damage):
    repository = new_repository()
    send(node, range(70))
    first = back_up(node, repository)
    name, store = object_of(first, piece), repository.store
    {
        "missing": lambda: store.delete(name),
        "short": lambda: store.write(name, store.read(name)[:-1]),
        "flipped": lambda: flip(repository, name),
    }[damage]()
    verify(repository, back_up(node, repository))
    verify(repository, first)


def test_a_later_backup_reads_one_piece_and_repairs_what_verify_has_found(node, monkeypatch):
    repository, reads = new_repository(), []
    node_outside, read = node.client_environment, repository.store.read
    send(node, range(70))
    first = back_up(node, repository)
    flip(repository, object_of(first, 0))
    flip(repository, object_of(first, 1))
    monkeypatch.setattr(repository.store, "read", lambda name: reads.append(name) or read(name))
    second = back_up(node, repository)
    assert [name for name in reads if name.startswith("objects/")] == [object_of(first, 2)]
    with pytest.raises(Corrupted, match=r"1 more.*copies the damaged part again"):
        verify(repository, second)
    assert len(repository.damaged()) == 2
    with pytest.raises(Corrupted, match="damaged"):
        prune(repository, 1, node_outside)
    third = back_up(node, repository)
    assert not repository.damaged()
    verify(repository, third)
    verify(repository, first)


def test_damage_in_a_read_only_store_needs_a_full_backup(node, monkeypatch):
    repository = new_repository()
    send(node, range(40))
    first = back_up(node, repository)
    flip(repository, object_of(first, 0))
    with monkeypatch.context() as patch:
        patch.setattr(repository.store, "write", fail)
        with pytest.raises(Corrupted, match="--full"):
            verify(repository, first)
    verify(repository, back_up(node, repository, is_full=True))


def test_verify_removes_the_mark_of_an_object_that_was_put_back(node):
    repository = new_repository()
    send(node, [0])
    manifest = back_up(node, repository)
    flip(repository, object_of(manifest, 0))
    with pytest.raises(Corrupted):
        verify(repository, manifest)
    flip(repository, object_of(manifest, 0))
    verify(repository, manifest)
    assert not repository.damaged()


@pytest.mark.parametrize("problem", ["lacks", "wrong size", "damaged"])
def test_an_object_that_is_lost_during_a_backup_fails_it(node, problem):
    repository = new_repository()
    send(node, range(40))
    first = back_up(node, repository)
    name, store = object_of(first, 0), repository.store
    lose = {
        "lacks": lambda: store.delete(name),
        "wrong size": lambda: store.write(name, b""),
        "damaged": lambda: store.write(name.replace("objects", "damaged"), b""),
    }[problem]
    with pytest.raises(Corrupted, match=problem):
        back_up(node, repository, progress=lambda *_: lose())
    assert repository.backups() == [first.name]


def test_a_prune_whose_lock_has_expired_deletes_nothing(node, monkeypatch):
    repository, outside = new_repository(), node.client_environment
    names, now = [back_up(node, repository).name for _ in range(2)], [outside.clock.wall()]
    sizes = repository.sizes

    def suspended():
        now[0] += LOCK_US
        return sizes()

    monkeypatch.setattr(repository, "sizes", suspended)
    late = SimpleNamespace(clock=SimpleNamespace(wall=lambda: now[0]), entropy=outside.entropy)
    with pytest.raises(Busy, match="expired"):
        prune(repository, 1, late)
    assert repository.backups() == names


def test_a_lock_from_a_clock_that_is_ahead_says_how_long_it_lasts():
    repository = new_repository()
    repository.lock("prune", lambda: 100 * LOCK_US, run=1).renew()
    with pytest.raises(Busy, match="wait 1,010 minutes, or delete locks/prune-1"):
        repository.lock("create", lambda: 0, run=2).renew()


def test_no_prune_runs_while_a_manifest_may_still_arrive(node, monkeypatch):
    repository = new_repository()
    back_up(node, repository)

    def unanswered(_manifest):
        raise TimeoutError

    monkeypatch.setattr(repository, "commit", unanswered)
    with pytest.raises(TimeoutError):
        back_up(node, repository)
    assert "blocks `raftq backup prune` for up to 10 minutes" in repository.warnings[0]
    with pytest.raises(Busy):
        prune(repository, 1, node.client_environment)


def test_a_store_that_does_not_list_its_lock_is_refused(node, monkeypatch):
    repository = new_repository()
    monkeypatch.setattr(repository.store, "names", lambda _: [])
    with pytest.raises(InvalidArgument, match="consistent"):
        back_up(node, repository)


def test_files_of_others_are_left_alone(node):
    repository, others = new_repository(), {"backups/readme": b"", "objects/photo.jpg": b""}
    repository.store.files |= others
    name = back_up(node, repository).name
    assert prune(repository, 1, node.client_environment) == ([name], [], 0)
    assert others.items() <= repository.store.files.items()


def test_a_backup_that_fails_at_any_write_is_not_listed(node, monkeypatch):
    repository = new_repository()
    send(node, [0])
    write = repository.store.write

    async def attempt(client, allowed):
        writes = iter(range(allowed))

        def failing(name, data):
            if next(writes, None) is None:
                raise OSError("no space left")
            write(name, data)

        monkeypatch.setattr(repository.store, "write", failing)
        await create(client, repository)

    for allowed in range(6):
        with pytest.raises(OSError, match="no space"):
            run(node, lambda client, allowed=allowed: attempt(client, allowed))
        assert repository.backups() == repository.store.names("locks") == []
        assert not node.nodes["n1"].metadata.machine.backup.cut_at
    run(node, lambda client: attempt(client, 6))
    assert node.nodes["n1"].metadata.machine.backup.cut_at == repository.manifest().cut_at


def test_prune_and_create_exclude_each_other(node):
    repository, now = new_repository(), node.client_environment.clock.wall
    back_up(node, repository)
    with repository.locked("prune", now, 1), pytest.raises(Busy, match="prune"):
        back_up(node, repository)
    with repository.locked("create", now, 1), pytest.raises(Busy, match="create"):
        prune(repository, 1, node.client_environment)
    with repository.locked("create", lambda: now() - LOCK_US, 1):
        assert prune(repository, 1, node.client_environment).kept


def test_prune_deletes_nothing_if_a_kept_backup_is_incomplete(node):
    repository = new_repository()
    back_up(node, repository)
    send(node, [0])
    newest = back_up(node, repository)
    repository.store.delete(f"objects/{newest.queues[0].partitions[0].pieces[0].digest}")
    before = dict(repository.store.files)
    with pytest.raises(Corrupted):
        prune(repository, 1, node.client_environment)
    assert repository.store.files == before


def test_two_backups_of_a_cluster_take_turns(node):
    first, second = new_repository(), new_repository()
    send(node, [0])
    run(node, lambda client: asyncio.gather(create(client, first), create(client, second)))
    assert restored(first) == restored(second) == [body(0)]


def test_a_directory_is_private_to_its_owner(tmp_path):
    store = DirectoryStore(tmp_path / "new" / "backups")
    assert store.names("objects") == []
    store.write("objects/a", b"1")
    store.write("objects/a", b"2")
    assert (store.names("objects"), store.read("objects/a")) == (["a"], b"2")
    assert {stat.S_IMODE(each.stat().st_mode) for each in tmp_path.rglob("*")} == {0o600, 0o700}
    store.delete("objects/a")
    store.delete("objects/a")
    assert store.names("objects") == []
