"""Syncs use F_FULLFSYNC where it exists (macOS). The system calls are replaced by fakes."""

import errno
import fcntl
import os
from contextlib import closing

import pytest

from raftq.base.env.disk import RealDisk


def sync_file(disk):
    with closing(disk.open("file", create=True)) as file:
        file.sync_now()


@pytest.mark.parametrize("sync", [sync_file, lambda disk: disk.sync_directory("")])
@pytest.mark.parametrize(
    ("failure", "expected"), [(None, [51]), (errno.ENOTSUP, [51, "fsync"]), (errno.EIO, [51, "raised"])]
)
def test_only_an_unsupported_full_fsync_falls_back(tmp_path, monkeypatch, sync, failure, expected):
    disk, calls = RealDisk(str(tmp_path), sync_method="threads"), []

    def control(_fd, command):
        calls.append(command)
        if failure:
            raise OSError(failure, os.strerror(failure))

    monkeypatch.setattr(fcntl, "F_FULLFSYNC", 51, raising=False)
    monkeypatch.setattr(fcntl, "fcntl", control)
    monkeypatch.delattr(os, "fdatasync", raising=False)
    monkeypatch.setattr(os, "fsync", lambda _: calls.append("fsync"))
    try:
        sync(disk)
    except OSError:
        calls.append("raised")
    disk.unlock()
    assert calls == expected
