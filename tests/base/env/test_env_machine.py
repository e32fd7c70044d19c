"""The real machine: its kernel, and the file system behind a data directory."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from raftq.base.env import machine_info
from raftq.base.env.machine_info import RealMachineInfo

LAYERS = '"lowerdir=$PWD/disk,upperdir=$PWD/a b/u,workdir=$PWD/a b/w"'
PRINT = """
import pathlib
from raftq.base.env.machine_info import RealMachineInfo
info = RealMachineInfo(pathlib.Path("data"))
print(info.kernel, info.file_system.is_volatile, info.file_system.name)
"""


def can_mount():
    if os.geteuid() != 0 or not shutil.which("unshare"):
        return False
    return subprocess.run(["unshare", "--mount", "true"], check=False).returncode == 0


@pytest.mark.skipif(not can_mount(), reason="needs root and mount namespaces")
@pytest.mark.parametrize(
    ("script", "name"),
    [
        ("mount -t ramfs '' data", "ramfs"),
        ("mkdir 'a b/x'; rmdir data; ln -s 'a b/x' data", "tmpfs"),
        ("mount --bind 'a b' data", "tmpfs"),
        ("mount -t ramfs none data; mount -t tmpfs none data", "tmpfs"),
        ("ln -s '../a b' data/group-1", "tmpfs"),
        (f"mkdir 'a b/u' 'a b/w'; mount -t overlay none data -o {LAYERS}", "overlay on tmpfs"),
        ("mkdir data2; mount -t ramfs none data2", None),
        ("mount -t ramfs none data; mount --bind disk data", None),
    ],
)
def test_the_real_mount_decides(tmp_path, script, name):
    setup = "mkdir data disk 'a b'; mount -t tmpfs none 'a b'"
    command = ["unshare", "--mount", "sh", "-ec", f'{setup}; {script}; "$0" -c "$1"']
    output = subprocess.check_output([*command, sys.executable, PRINT], cwd=tmp_path, text=True)
    outside = RealMachineInfo(tmp_path)
    expected = outside.file_system if name is None else (name, True)
    assert output == f"{outside.kernel} {expected[1]} {expected[0]}\n"


@pytest.mark.skipif(sys.platform != "linux", reason="needs /proc")
@pytest.mark.parametrize(
    ("device", "expected"),
    [("zram0", ("ext4 on zram", True)), ("ram1p2", ("ext4 on ram", True)), ("sda", ("ext4", False))],
)
def test_a_device_in_memory_is_volatile(tmp_path, monkeypatch, device, expected):
    (tmp_path / "9:1").symlink_to(device)
    line = f"{machine_info._mount_id(tmp_path)} 1 9:1 / /data rw shared:1 master:2 - ext4 /dev/root rw\n"
    (tmp_path / "mounts").write_text(line)
    monkeypatch.setattr(machine_info, "_DEVICES", tmp_path)
    monkeypatch.setattr(machine_info, "_MOUNTS", tmp_path / "mounts")
    assert RealMachineInfo(tmp_path).file_system == expected


def test_without_proc_nothing_is_known(tmp_path, monkeypatch):
    monkeypatch.setattr(machine_info, "_BOOT_ID", tmp_path / "none")
    monkeypatch.setattr(machine_info, "_MOUNTS", tmp_path / "none")
    info = RealMachineInfo(tmp_path)
    assert (info.kernel, info.file_system) == (None, None)


@pytest.mark.skipif(sys.platform != "linux", reason="needs /proc")
def test_a_failed_examination_is_repeated(tmp_path, monkeypatch):
    info = RealMachineInfo(tmp_path)
    with monkeypatch.context() as patch:
        patch.setattr(machine_info, "_BOOT_ID", tmp_path / "none")
        patch.setattr(machine_info, "_MOUNTS", tmp_path / "none")
        assert (info.kernel, info.file_system) == (None, None)
    assert None not in (info.kernel, info.file_system)


@pytest.mark.skipif(not can_mount(), reason="needs root and mount namespaces")
def test_a_boot_id_that_a_container_has_replaced_is_recognized(tmp_path):
    (tmp_path / "id").write_text("its own")
    program = "from raftq.base.env.machine_info import *; print(RealMachineInfo(Path()).is_kernel_masked)"

    def is_masked(source, target):
        script = f'mount --bind {source} {target}; "$0" -c "$1"'
        command = ["unshare", "--mount", "sh", "-ec", script, sys.executable, program]
        return subprocess.check_output(command, cwd=tmp_path, text=True).strip()

    assert is_masked("id", "/proc/sys/kernel/random/boot_id") == "True"  # As in LXC.
    assert is_masked("/proc/sys", "/proc/sys") == "False"  # As in Docker.


@pytest.mark.skipif(
    not (can_mount() and shutil.which("mkfs.ext4") and Path("/dev/loop-control").exists()),
    reason="needs root, mkfs.ext4 and loop devices",
)
@pytest.mark.parametrize(
    ("image", "script", "name"),
    [
        ("memory/image", ":", "ext4 on tmpfs"),
        ("memory/image", "chown 1 memory/image; chmod 600 memory/image", "ext4 on tmpfs"),
        ("image", "rm image", "ext4 on a deleted file"),
        ("image", ":", None),
    ],
)
def test_a_loop_device_is_as_volatile_as_its_file(tmp_path, image, script, name):
    setup = f"""
        mkdir data memory; mount -t tmpfs none memory
        truncate -s 4M {image}; mkfs.ext4 -q {image} >&2; mount -o loop {image} data
    """
    unprivileged = 'setpriv --bounding-set=-dac_override,-dac_read_search "$0" -c "$1"'
    command = ["unshare", "--mount", "sh", "-ec", f"{setup}{script}; {unprivileged}"]
    output = subprocess.check_output([*command, sys.executable, PRINT], cwd=tmp_path, text=True)
    below = RealMachineInfo(tmp_path).file_system
    if name is None and below.is_volatile:
        name = f"ext4 on {below.name}"
    assert output.split(maxsplit=1)[1] == f"{name is not None} {name or 'ext4'}\n"
