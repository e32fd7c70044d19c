"""Backups of the simulated cluster in SeaweedFS."""

import random
import re
from itertools import count

import pytest
from support import seaweed
from support.backup_world import back_up, drain, in_new_cluster, run
from support.server_world import ServerCluster

from raftq.base.limits import KIB
from raftq.copies.backup.repository import BackupRepository, prune
from raftq.copies.backup.verify import verify
from raftq.copies.stores.opening import open_store
from raftq.errors import AccessDenied, Busy, ConnectionFailed, Corrupted, Timeout

BODIES = [random.Random(number).randbytes(400 * KIB) for number in range(7)]


@pytest.fixture
def node(s3):
    async def fill(client):
        await client.create_queue("q")
        for body in BODIES:
            await client.send("q", body)

    with ServerCluster("n1") as world:
        run(world, fill)
        yield world


def at(url):
    return BackupRepository(open_store(url))


def pieces(manifest):
    return [f"objects/{each.digest}" for each in manifest.queues[0].partitions[0].pieces]


def test_an_increment_transfers_one_piece_and_a_prune_stays_in_its_prefix(node, s3, s3_proxy):
    repository, *others = (at(s3 + end) for end in ("/a", "/ab", "/a/objects", "/a/backups"))
    first, *_ = (back_up(node, each) for each in (repository, *others))
    s3_proxy.requests.clear()
    back_up(node, repository)
    touched = [each for each in s3_proxy.requests if each[1].endswith(tuple(pieces(first)))]
    assert len(pieces(first)) > 2
    assert [method for method, _ in touched] == ["GET"]
    assert prune(repository, 1, node.client_environment).deleted == [first.name]
    assert repository.objects() == set(repository.manifest().objects())
    for each in others:
        verify(each, each.manifest())
    assert in_new_cluster(repository, lambda client: drain(client, "q")) == BODIES


def test_deleted_and_damaged_objects_are_found_and_repaired(node, s3, monkeypatch):
    repository = at(s3)
    first, store = back_up(node, repository), repository.store
    store.delete(pieces(first)[0])
    with pytest.raises(Corrupted, match="missing"):
        verify(repository, first)
    verify(repository, back_up(node, repository))
    store.write(pieces(first)[0], store.read(pieces(first)[0])[::-1])
    with monkeypatch.context() as patch:
        patch.setenv("AWS_ACCESS_KEY_ID", seaweed.READER)
        with pytest.raises(Corrupted, match=r"checksum.*--full"):
            verify(at(s3), first)
    with pytest.raises(Corrupted, match="checksum"):
        verify(repository, first)
    verify(repository, back_up(node, repository))


@pytest.mark.parametrize("fault", ["close", "stall"])
def test_a_backup_is_not_listed_if_the_server_fails_midway(node, s3, s3_proxy, monkeypatch, fault):
    objects, healthy, is_down = count(1), at(s3), False

    def failing(method, path):
        nonlocal is_down
        is_down = is_down or (method == "PUT" and "/objects/" in path and next(objects) == 2)
        return fault if is_down else None

    s3_proxy.fault = failing
    monkeypatch.setenv("RAFTQ_S3_TIMEOUT", "0.3")
    with pytest.raises((ConnectionFailed, Timeout), match=s3):
        back_up(node, at(s3))
    s3_proxy.fault = lambda *_: None
    assert healthy.backups() == []
    assert not node.nodes["n1"].metadata.machine.backup.cut_at
    verify(healthy, back_up(node, healthy))


def test_a_failed_read_is_not_taken_for_damage(node, s3, s3_proxy, monkeypatch):
    repository = at(s3)
    manifest = back_up(node, repository)
    monkeypatch.setattr("raftq.copies.stores.s3_store._RETRIES", 0)
    for fault, error in (
        (seaweed.error(403, "AccessDenied"), AccessDenied),
        ((404, b"404 page not found"), ConnectionFailed),
        ((200, b"<html>Down for maintenance</html>"), ConnectionFailed),
        ((200, b""), ConnectionFailed),
    ):
        s3_proxy.fault = lambda _, path, fault=fault: fault if "/objects/" in path else None
        with pytest.raises(error):
            verify(repository, manifest)
        assert not repository.damaged()


def test_a_prune_deletes_nothing_after_an_unclear_listing(node, s3, s3_proxy, monkeypatch):
    repository = at(s3)
    for _ in range(2):
        back_up(node, repository)
    before = dict(repository.store.walk())
    monkeypatch.setattr("raftq.copies.stores.s3_store._RETRIES", 0)
    for folder in "backups", "objects", "damaged", "locks":
        fault = seaweed.error(200, "InternalError")
        s3_proxy.fault = lambda _, path, folder=folder, fault=fault: fault if f"%2F{folder}%2F" in path else None
        with pytest.raises(ConnectionFailed):
            prune(repository, 1, node.client_environment)
        assert dict(repository.store.walk()) == before


def test_create_and_prune_exclude_each_other(node, s3):
    one, other, outside = at(s3), at(s3), node.client_environment
    back_up(node, one)
    with one.locked("prune", outside.clock.wall, 1), pytest.raises(Busy, match="prune"):
        back_up(node, other)
    with one.locked("create", outside.clock.wall, 1), pytest.raises(Busy, match="create"):
        prune(other, 1, outside)
    assert one.store.names("locks") == []


def test_backups_need_no_permission_to_delete(node, s3, s3_proxy):
    outside, refusal = node.client_environment, seaweed.error(403, "AccessDenied")
    s3_proxy.needs_md5 = True
    s3_proxy.fault = lambda method, _: refusal if method in {"POST", "DELETE"} else None
    repository = at(s3)
    repository.store.write("locks/prune-1", b"1")  # It was killed long ago.
    first = back_up(node, repository)
    (warning,) = repository.warnings
    assert re.search(rf"{s3}/locks/create-\w+ stays behind.*blocks nothing", warning)

    repository.store.write(pieces(first)[0], b"damage")
    with pytest.raises(Corrupted):
        verify(repository, first)
    verify(repository, back_up(node, repository))
    assert not repository.damaged()
    with pytest.raises(AccessDenied, match=f"cannot delete {s3}/backups/"):
        prune(repository, 1, outside)

    s3_proxy.fault = lambda *_: None
    assert prune(repository, 1, outside).deleted == [first.name]
    assert not [each for each in repository.store.names("locks") if each.startswith("create")]
