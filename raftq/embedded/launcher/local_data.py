"""Inspects a local cluster's data directories and ports before it starts.

Nothing is written and no lock is kept, so a start can still lose a race. The node then reports it.
"""

import fcntl
import os
import socket
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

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
