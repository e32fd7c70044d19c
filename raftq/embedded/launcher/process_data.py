"""Finds the data directories of `raftq node --processes N`, for that command and for offline tools.

The first process uses the node's directory itself, so an existing node gains processes without moving
a file. Each further one has a complete data directory in it: `process-2`, `process-3` and so on.
"""

from pathlib import Path

from raftq.base.process_names import directory_name, process_name, process_of_directory
from raftq.base.text.commands import raftq_command
from raftq.embedded import stored_identity
from raftq.embedded.launcher import local_data
from raftq.errors import InvalidArgument


def process_directory(data: Path, number: int) -> Path:
    """Return the data directory of one process. They count from 1."""
    return data if number == 1 else data / directory_name(number)


def stored_processes(data: Path) -> dict[int, Path]:
    """Return the existing directories by the numbers of their processes. The first is always listed."""
    found = (process_of_directory(path.name) for path in data.glob("*"))
    numbers = sorted(filter(None, found))
    return {number: process_directory(data, number) for number in (1, *numbers)}


def member_processes(data: Path) -> dict[int, Path]:
    """Return those of `stored_processes` that may still be members of the cluster."""
    stored = stored_processes(data)
    identities = {number: stored_identity.stored_node(path) for number, path in stored.items()}
    readable = [identity for identity in identities.values() if identity is not None]
    # A process that was down during its removal does not know of it, but the others may.
    removed = {incarnation for identity in readable for incarnation in identity.removed}
    listed = {name for identity in readable for name in identity.members}

    def is_member(number: int) -> bool:
        identity = identities[number]
        if identity is not None and identity.incarnation in removed:
            return False
        # The cluster may have admitted a process that crashed before it could store the response.
        is_listed = identity is not None and identity.name in listed
        return is_listed or any(stored[number].glob("group-*"))

    return {number: path for number, path in stored.items() if is_member(number)}


def directories_of_node(data: Path, process: int | None = None) -> list[Path]:
    """Return the directories that a tool has to change for a node: one process's, or every member's."""
    if process is not None:
        return [process_directory(data, process)]
    return list(member_processes(data).values()) or [data]


def retire_surplus(data: Path, name: str, count: int) -> None:
    """Move the directories of removed processes beyond `count` aside, so that their numbers are free again.

    Raises: InvalidArgument if such a process is still a member, because its replicas would stay down; OSError.
    """
    surplus = {number: path for number, path in stored_processes(data).items() if number > count}
    if not surplus:
        return
    if members := sorted(surplus.keys() & member_processes(data).keys()):
        raise InvalidArgument(_too_few_text(data, name, members, count))
    for path in surplus.values():
        if identity := stored_identity.stored_node(path):
            local_data.check_is_free(path)
            path.rename(data / f"removed-{path.name}-{identity.incarnation:016x}")


def _too_few_text(data: Path, name: str, members: list[int], count: int) -> str:
    names = [process_name(name, number) for number in members]
    commands = " && ".join(raftq_command("cluster remove", each, options=["--wait"]) for each in names)
    return (
        f"{data} also holds {', '.join(names)}, which the cluster still counts on; start this node with "
        f"--processes {members[-1]}. To go down to {count}, then run this, and restart it: {commands}"
    )
