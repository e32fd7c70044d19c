"""What root creates in another user's directory belongs to that user."""

import asyncio
import os
import stat

import pytest

from raftq.base.env.disk import RealDisk
from raftq.base.env.tls import certificates
from raftq.cli.framework.passwords import local_admin_password

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="only root can change a file's owner")
SERVICE = (65534, 65533)


def owners(directory):
    return {(each.lstat().st_uid, each.lstat().st_gid) for each in directory.rglob("*")}


async def write_everything(root):
    disk = RealDisk(str(root))
    disk.lock()
    disk.make_directory("a/b")
    disk.open("a/b/created", create=True).close()
    prepared = asyncio.get_running_loop().create_future()
    disk.prepare("a/prepared", 4096, prepared.set_result, written=True)
    assert await prepared is None
    disk.unlock()


@pytest.mark.parametrize("below", ["", "new/n1"])
def test_a_data_directory_keeps_its_owner(tmp_path, below):
    os.chown(tmp_path, *SERVICE)
    asyncio.run(write_everything(tmp_path / below))
    assert owners(tmp_path) == {SERVICE}


def test_on_a_volume_of_root_the_identity_file_names_the_owner(tmp_path):
    (tmp_path / "node").touch()
    os.chown(tmp_path / "node", *SERVICE)
    asyncio.run(write_everything(tmp_path))
    assert owners(tmp_path) == {SERVICE}


def test_a_file_that_existed_is_not_given_away(tmp_path):
    data, other = tmp_path / "data", tmp_path / "other"
    data.mkdir()
    other.touch()
    (data / "lock").symlink_to(other)
    os.chown(data, *SERVICE)
    asyncio.run(write_everything(data))
    assert other.stat().st_uid == 0


def test_certificates_and_the_generated_password(tmp_path, monkeypatch):
    monkeypatch.delenv("RAFTQ_ADMIN_PASSWORD", raising=False)
    os.chown(tmp_path, *SERVICE)
    certificates.create(tmp_path / "certs", ["a.example"], 1)
    certificates.issue(tmp_path / "certs", ["a.example"], 1)
    assert local_admin_password(tmp_path / "data", create=True)
    assert owners(tmp_path) == {SERVICE}


@pytest.mark.parametrize(("user", "mode"), [(SERVICE[0], 0o600), (0, 0o640)])
def test_a_renewed_key_stays_readable_in_a_directory_of_root(tmp_path, user, mode):
    certificates.create(tmp_path, ["a.example"], 1)
    key = tmp_path / "node.key"
    os.chown(key, user, SERVICE[1])
    key.chmod(mode)
    certificates.issue(tmp_path, ["a.example"], 1)
    after = key.stat()
    assert (after.st_uid, after.st_gid, stat.S_IMODE(after.st_mode)) == (user, SERVICE[1], mode)
    assert (tmp_path / "ca.key").stat().st_uid == 0
