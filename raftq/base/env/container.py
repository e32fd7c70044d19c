"""Reads the memory limit of the container, or other control group, that this process runs in."""

from pathlib import Path, PurePosixPath
from typing import Final

_UNLIMITED_BYTES: Final = 1 << 60
"""Version 1 of control groups reports "no limit" as a number above this."""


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
