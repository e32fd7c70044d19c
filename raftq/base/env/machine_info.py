"""Describes the machine that a node runs on: its kernel, its boot, its file system and its memory limit.

The boot id tells crash recovery whether the page cache may have been lost. The memory limit is that of the
container, or other control group, that this process runs in.

The file system tells whether a reboot would erase the data directory. The kernel names the mount behind an open
directory. Comparing paths instead would go wrong with links, bind mounts, and mounts that hide others. Only Linux
tells all this; elsewhere the answers are None.
"""

import os
import re
from contextlib import suppress
from pathlib import Path, PurePosixPath
from typing import Final, NamedTuple

from xxhash import xxh3_64_intdigest

from raftq.base.env import Entropy, FileSystem

_BOOT_ID = Path("/proc/sys/kernel/random/boot_id")

_IN_MEMORY: Final = frozenset({"tmpfs", "ramfs", "devtmpfs", "rootfs", "hugetlbfs"})
_MEMORY_DEVICE: Final = re.compile(r"(z?ram)\d+(p\d+)?")
_LAYERS_MAX: Final = 4
"""In a container, the path of a lower layer may lead back to the mount that lies on it."""

_DELETED: Final = " (deleted)"
"""The kernel appends this to the path of a file that only an open descriptor keeps."""

_LOCATE: Final = getattr(os, "O_PATH", os.O_RDONLY)
"""It needs no permission to read, which a node's user seldom has for a disk image."""

_MOUNTS: Final = Path("/proc/self/mountinfo")
_DEVICES: Final = Path("/sys/dev/block")

_UNLIMITED_BYTES: Final = 1 << 60
"""Version 1 of control groups reports "no limit" as a number above this."""


def boot_number(entropy: Entropy) -> int:
    """The kernel's boot id as a number. Without one, every process counts as a new boot."""
    return kernel_boot_number() or entropy.bits(64)


def kernel_boot_number() -> int | None:
    """The kernel's boot id as a number other than 0, or None if it has none."""
    try:
        return xxh3_64_intdigest(_BOOT_ID.read_bytes()) or 1
    except OSError:
        return None


def is_boot_id_masked() -> bool:
    """Return whether another file is mounted over the boot id, as LXC and systemd-nspawn do in a container."""
    try:
        return _BOOT_ID.stat().st_dev != _BOOT_ID.parent.stat().st_dev
    except OSError:
        return False


class _Mount(NamedTuple):
    kind: str
    device: str
    """MAJOR:MINOR."""
    options: list[str]


class RealMachineInfo:
    """The machine of the data directory `root`.

    What is found is kept, because open files stay on their mounts. A failure is not, because its cause
    may pass, as a lack of descriptors does.
    """

    def __init__(self, root: Path) -> None:
        self._root = root
        self._boot_number: int | None = None
        self._file_system: FileSystem | None = None

    @property
    def kernel(self) -> str | None:
        self._boot_number = self._boot_number or kernel_boot_number()
        return None if self._boot_number is None else f"{self._boot_number:016x}"

    @property
    def is_kernel_masked(self) -> bool:
        return is_boot_id_masked()

    @property
    def file_system(self) -> FileSystem | None:
        self._file_system = self._file_system or self._examine()
        return self._file_system

    def _examine(self) -> FileSystem | None:
        try:
            mounts = _read_mounts()
            found = _file_system(self._root, mounts, _LAYERS_MAX)
            groups = [each for each in self._root.glob("group-*") if each.is_dir()]
        except OSError, LookupError:
            return None
        # A group's directory may be mounted or linked elsewhere.
        for directory in groups:
            with suppress(OSError, LookupError):  # Its replica has just been dropped.
                if (other := _file_system(directory, mounts, _LAYERS_MAX)).is_volatile:
                    return other
        return found


def _file_system(path: Path, mounts: dict[str, _Mount], layers: int) -> FileSystem:
    """Return the file system of `path`, looking through that many layers. Raises: OSError, LookupError."""
    mount = mounts[_mount_id(path)]
    if mount.kind in _IN_MEMORY:
        return FileSystem(mount.kind, is_volatile=True)
    device = (_DEVICES / mount.device).resolve()
    if memory := _MEMORY_DEVICE.fullmatch(device.name):
        return FileSystem(f"{mount.kind} on {memory[1]}", is_volatile=True)
    with suppress(OSError, LookupError):  # A container does not see what lies below it.
        if layers and (below := _stored_in(mount, device)) is not None:
            if below.name.endswith(_DELETED):
                return FileSystem(f"{mount.kind} on a deleted file", is_volatile=True)
            lower = _file_system(below, mounts, layers - 1)
            if lower.is_volatile:
                return FileSystem(f"{mount.kind} on {lower.name}", is_volatile=True)
    return FileSystem(mount.kind, is_volatile=False)


def _stored_in(mount: _Mount, device: Path) -> Path | None:
    """Return where an overlay or a loop device keeps what is written to it. Raises: OSError."""
    for option in mount.options:
        if option.startswith("upperdir=/"):
            return Path(_unescaped(option.removeprefix("upperdir=")))
    for whole in (device, device.parent):  # A partition's directory is inside its device's.
        if (file := whole / "loop/backing_file").exists():
            return Path(os.fsdecode(file.read_bytes()).removesuffix("\n"))
    return None


def _read_mounts() -> dict[str, _Mount]:
    """Return this process's mounts by id. Raises: OSError, LookupError."""
    mounts = {}
    for line in os.fsdecode(_MOUNTS.read_bytes()).removesuffix("\n").split("\n"):
        # The number of fields before the dash varies, and the source after it may be empty.
        before, _, after = (part.split(" ") for part in line.partition(" - "))
        mounts[before[0]] = _Mount(kind=after[0], device=before[2], options=after[2].split(","))
    return mounts


def _mount_id(path: Path) -> str:
    """Return the id of the mount that holds `path`. Raises: OSError, LookupError."""
    descriptor = os.open(path, _LOCATE | os.O_CLOEXEC)
    try:
        details = Path(f"/proc/self/fdinfo/{descriptor}").read_text("ascii")
    finally:
        os.close(descriptor)
    ids: list[str] = re.findall(r"^mnt_id:\s*(\d+)", details, re.MULTILINE)
    return ids[0]


def _unescaped(text: str) -> str:
    """Undo the octal escapes in which the kernel writes spaces and commas."""
    return re.sub(r"\\([0-7]{3})", lambda match: chr(int(match[1], 8)), text)


def memory_limit(root: Path = Path("/"), *, hard_only: bool = False) -> int | None:
    """The lowest limit of the process's control group and its ancestors; None if there is none."""
    try:
        memberships = (root / "proc/self/cgroup").read_text().splitlines()
    except OSError, ValueError:
        return None
    limits = []
    for membership in memberships:
        _, _, rest = membership.partition(":")
        controllers, _, group = rest.partition(":")
        if not controllers:
            for directory in _directories(root / "sys/fs/cgroup", group):
                limits += _limits_in(directory / "memory.max")
                if not hard_only:
                    # Above this, which is systemd's MemoryHigh, the kernel throttles the process.
                    limits += _limits_in(directory / "memory.high")
        elif "memory" in controllers.split(","):
            for directory in _directories(root / "sys/fs/cgroup/memory", group):
                limits += _limits_in(directory / "memory.limit_in_bytes")
                # This covers ancestors that the container cannot see, such as its ECS task.
                limits += _limits_in(directory / "memory.stat", "hierarchical_memory_limit ")
    return min(limits, default=None)


def _directories(mount: Path, group: str) -> list[Path]:
    """List a control group's directory and its ancestors. In a container, only some of them may exist."""
    relative = PurePosixPath(group.lstrip("/"))
    return [mount / directory for directory in (relative, *relative.parents)]


def _limits_in(file: Path, label: str = "") -> list[int]:
    """The limits on the lines that begin with `label`."""
    try:
        lines = file.read_text().splitlines()
        limits = [int(line.removeprefix(label)) for line in lines if line.startswith(label)]
    except OSError, ValueError:  # Version 2 reports "no limit" as "max".
        return []
    return [limit for limit in limits if limit < _UNLIMITED_BYTES]
