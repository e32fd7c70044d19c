"""What every store promises, and the failures of a directory."""

import errno
import os

import pytest

from raftq.env.directory_store import DirectoryStore
from raftq.env.stores import open_store
from raftq.sim.backups.store import MemoryStore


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
