"""What every store promises, and the failures of a directory."""

import errno
import os
from contextlib import nullcontext
from hashlib import sha256
from pathlib import Path

import pytest

from raftq.base.env.local_files import directory_entries, files_below, is_present
from raftq.copies.backup.repository import BackupRepository
from raftq.copies.stores.directory_store import DirectoryStore
from raftq.copies.stores.opening import open_store
from raftq.errors import ConnectionFailed, Corrupted
from raftq.sim.backups.copy_sites import MemoryStore


def failing(number):
    def fail(*_, **__):
        raise OSError(number, os.strerror(number))

    return fail


@pytest.fixture(params=["memory", "directory", "directory without links", "s3"])
def store(request, tmp_path, monkeypatch):
    if request.param == "memory":
        return MemoryStore()
    if request.param == "s3":
        return open_store(request.getfixturevalue("s3"))
    if request.param == "directory without links":
        monkeypatch.setattr(os, "link", failing(errno.EPERM))
    return DirectoryStore(tmp_path)


@pytest.mark.parametrize("put", [DirectoryStore.write, DirectoryStore.create])
def test_a_file_is_synced_before_it_gets_its_name_and_its_directory_after(tmp_path, monkeypatch, put):
    path = tmp_path / "record"
    syncs = []
    monkeypatch.setattr(os, "fsync", lambda fd: syncs.append((os.fstat(fd).st_ino, path.exists())))
    put(DirectoryStore(tmp_path), "record", b"data")
    assert syncs == [(path.stat().st_ino, False), (tmp_path.stat().st_ino, True)]


@pytest.mark.parametrize("data", [b"", b"first"])
def test_create_can_be_repeated_and_never_replaces(store, data):
    store.create("f/a", data)
    store.create("f/a", data)
    with pytest.raises(FileExistsError, match="f/a"):
        store.create("f/a", b"other")
    assert (store.names("f"), store.read("f/a")) == (["a"], data)
    store.delete("f/a")
    store.create("f/a", b"other")
    assert store.read("f/a") == b"other"


@pytest.mark.parametrize("number", [errno.EIO, errno.ESTALE, errno.EACCES])
@pytest.mark.parametrize(
    ("broken", "call"),
    [
        ("iterdir", lambda store, _: store.names("f")),
        ("stat", lambda store, _: store.sizes("f")),
        ("stat", lambda store, _: store.versions("f")),
        ("read_bytes", lambda store, _: store.read("f/a")),
        ("read_bytes", lambda store, _: store.create("f/a", b"1")),
        ("unlink", lambda store, _: store.delete("f/a")),
        ("stat", lambda _, root: is_present(root / "f")),
        ("iterdir", lambda _, root: directory_entries(root)),
        ("lstat", lambda _, root: list(files_below(root, str.isupper))),
    ],
)
def test_in_a_directory_only_enoent_means_missing(tmp_path, monkeypatch, broken, call, number):
    store = DirectoryStore(tmp_path)
    store.write("f/a", b"1")
    with monkeypatch.context() as patch:
        patch.setattr(Path, broken, failing(number))
        with pytest.raises(OSError, match=os.strerror(number)):
            call(store, tmp_path)


def test_a_failing_link_is_not_taken_for_a_file_system_without_links(tmp_path, monkeypatch):
    monkeypatch.setattr(os, "link", failing(errno.EIO))
    with pytest.raises(OSError, match="f/a"):
        DirectoryStore(tmp_path).create("f/a", b"1")
    assert DirectoryStore(tmp_path).names("f") == []


@pytest.mark.parametrize(("second", "failure"), [(b"intact", None), (b"bad", Corrupted), (b"worse", ConnectionFailed)])
def test_an_object_of_a_backup_is_damaged_only_if_two_reads_agree(second, failure):
    store, replies = MemoryStore(), iter([b"bad", second])
    store.read = lambda _: next(replies)
    with pytest.raises(failure) if failure else nullcontext():
        assert BackupRepository(store).get(sha256(b"intact").hexdigest()) == b"intact"


def test_a_folder_is_not_listed_among_the_files(tmp_path):
    store = DirectoryStore(tmp_path)
    store.write("objects/a", b"1")
    store.write("objects/.snapshot/a", b"1")
    assert store.sizes("objects") == {"a": 1}
