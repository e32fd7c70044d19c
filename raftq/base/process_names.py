"""The names of the nodes that one `raftq node --processes N` runs, and of their directories.

The first process has the given name, such as `n1`, and the others are `n1.2`, `n1.3` and so on. The
cluster stores nothing else about them: these names and their common host show that they belong together.
"""

import re
from collections.abc import Mapping
from typing import Final

_NUMBER: Final = "([2-9]|[1-9][0-9]{1,2})"
_NUMBERED: Final = re.compile(rf"(.+)\.{_NUMBER}", re.DOTALL)
_DIRECTORY: Final = re.compile(f"process-{_NUMBER}")


def process_name(first: str, number: int) -> str:
    """Return the name of a process of the node `first`. They count from 1."""
    return first if number == 1 else f"{first}.{number}"


def split_process_name(name: str) -> tuple[str, int]:
    """Return the arguments for which `process_name` gives this name."""
    found = _NUMBERED.fullmatch(name)
    return (found[1], int(found[2])) if found else (name, 1)


def directory_name(number: int) -> str:
    """Return the name of a further process's data directory, which is inside the first one's."""
    return f"process-{number}"


def process_of_directory(name: str) -> int | None:
    """Return the number for which `directory_name` gives this name, if there is one."""
    found = _DIRECTORY.fullmatch(name)
    return int(found[1]) if found else None


def further_processes(first: str, hosts: Mapping[str, str]) -> list[str]:
    """Return the members that run beside `first`, which itself may have been removed.

    `hosts` has the peer host of each member. A node on another host only has a similar name.
    """
    return [
        name
        for name, host in hosts.items()
        if name != first and split_process_name(name)[0] == first and hosts.get(first, host) == host
    ]
