"""Finds the data directories of local node processes, and inspects them and the ports before a start.

The inspection writes nothing and keeps no lock, so a start can still lose a race. The node then reports it.

With `raftq node --processes N`, the first process uses the node's directory itself, so an existing node gains processes
without moving a file. Each further one has a complete data directory in it: `process-2`, `process-3` and so on.
"""

import fcntl
import os
import socket
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from raftq.base.process_names import directory_name, process_name, process_of_directory
from raftq.base.text.shell_commands import raftq_command
from raftq.embedded import stored_identity
from raftq.embedded.address import Address
from raftq.embedded.stored_identity import IDENTITY_FILE, listed_members, read_fields
from raftq.errors import Corrupted, InvalidArgument


class StoredCluster(NamedTuple):
    """The nodes that have data, and the members with their peer addresses, if known."""

    present: tuple[str, ...]
    members: dict[str, Address]
    superseded: tuple[str, ...] = ()
    """Nodes whose data belongs to the cluster as it was before a quorum recovery."""
    is_recovered: bool = False
    """Whether the cluster was recovered from quorum loss, so that a minority may be all there is."""


def read_cluster(data: Path) -> StoredCluster:
    """Read the identity of every node below `data`."""
    present: list[str] = []
    members: dict[str, Address] = {}
    clusters: dict[str, object] = {}
    former: list[object] = []
    for path in sorted(data.glob(f"n[0-9]/{IDENTITY_FILE}")):
        present.append(path.parent.name)
        with suppress(OSError, ValueError, KeyError, TypeError, Corrupted):
            fields = read_fields(path)
            if not (known := listed_members(fields)):
                present.pop()
            else:
                members = known
                clusters[path.parent.name] = fields["cluster"]
                former += fields.get("former", ())
    superseded = tuple(name for name, cluster in clusters.items() if cluster in former)
    return StoredCluster(tuple(present), members, superseded, bool(former))


def check_is_free(directory: Path) -> None:
    """Check that no other process has locked the data directory. Raises: InvalidArgument."""
    try:
        file = os.open(directory / "lock", os.O_RDWR | os.O_CLOEXEC)
    except OSError:
        return  # No lock file yet. The node itself reports any other error.
    try:
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError as error:
        holder = os.pread(file, 32, 0).decode("ascii", "replace").strip() or "unknown"
        raise InvalidArgument(
            f"data directory {directory} is in use by process {holder}; "
            "stop that process, or choose another directory with --data"
        ) from error
    finally:
        os.close(file)


def in_use(addresses: list[Address]) -> list[int]:
    """The ports of those addresses that cannot be bound."""
    return [port for host, port in addresses if bind_error(Address(host, port)) is not None]


def bind_error(address: Address) -> OSError | None:
    """Why an address cannot be bound, or None if it can."""
    family = socket.AF_INET6 if ":" in address.host else socket.AF_INET
    try:
        with socket.socket(family, socket.SOCK_STREAM) as probe:
            # Bind as a node does, so that connections in TIME_WAIT do not count.
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            probe.bind((address.host, address.port))
    except OSError as error:
        return error
    return None


def listener_of(port: int) -> str | None:
    """Describe the process that listens on a port. None if the system does not show it to this user."""
    import psutil  # noqa: PLC0415 - only an error message needs it.

    with suppress(psutil.Error, OSError):
        for each in psutil.net_connections("tcp"):
            if each.status == psutil.CONN_LISTEN and each.laddr and each.laddr.port == port and each.pid:
                return f"process {each.pid} ({_describe_command(psutil.Process(each.pid).cmdline())})"
    return None


def _describe_command(words: list[str]) -> str:
    """A shortened command line, or for a raftq node its data directory."""
    if "node" in words and "--data" in words[:-1]:
        return f"a raftq node on {words[words.index('--data') + 1]}"
    return " ".join(words).strip()[:80]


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
            check_is_free(path)
            path.rename(data / f"removed-{path.name}-{identity.incarnation:016x}")


def _too_few_text(data: Path, name: str, members: list[int], count: int) -> str:
    names = [process_name(name, number) for number in members]
    commands = " && ".join(raftq_command("cluster remove", each, options=["--wait"]) for each in names)
    return (
        f"{data} also holds {', '.join(names)}, which the cluster still counts on; start this node with "
        f"--processes {members[-1]}. To go down to {count}, then run this, and restart it: {commands}"
    )
