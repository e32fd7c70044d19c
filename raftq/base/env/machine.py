"""Finds out which kernel a node runs on, and whether a reboot would erase its data directory.

The kernel names the mount behind an open directory. Comparing paths instead would go wrong with links, bind
mounts, and mounts that hide others. Only Linux tells all this; elsewhere the answers are None.
"""

import os
import re
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

from raftq.base.env import FileSystem
from raftq.base.env.boot import is_boot_id_masked, kernel_boot_number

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
