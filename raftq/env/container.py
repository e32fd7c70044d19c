"""Reads the memory limit of the container, or other control group, that this process runs in."""

from pathlib import Path, PurePosixPath
from typing import Final

_UNLIMITED_BYTES: Final = 1 << 60
"""Version 1 of control groups reports "no limit" as a number above this."""


def memory_limit(root: Path = Path("/")) -> int | None:
    """The lowest limit of the process's control group and its ancestors; None if there is none."""
    try:
        memberships = (root / "proc/self/cgroup").read_text().splitlines()
    except (OSError, ValueError):
        return None
    limits = []
    for membership in memberships:
        _, _, rest = membership.partition(":")
        controllers, _, group = rest.partition(":")
        if not controllers:
            limits += _limits_along(root / "sys/fs/cgroup", group, "memory.max")
        elif "memory" in controllers.split(","):
            limits += _limits_along(root / "sys/fs/cgroup/memory", group, "memory.limit_in_bytes")
    return min(limits, default=None)


def _limits_along(mount: Path, group: str, file_name: str) -> list[int]:
    """A container may have its own group mounted as the root, so only some of these files exist."""
    relative = PurePosixPath(group.lstrip("/"))
    limits = []
    for directory in (relative, *relative.parents):
        try:
            limit = int((mount / directory / file_name).read_text())
        except (OSError, ValueError):  # Version 2 reports "no limit" as "max".
            continue
        if limit < _UNLIMITED_BYTES:
            limits.append(limit)
    return limits
