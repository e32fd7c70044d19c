"""Inspects a local cluster's data directories and ports before it starts.

Nothing is written and no lock is kept, so a start can still lose a race. The node then reports it.
"""

import fcntl
import os
import socket
from contextlib import suppress
from pathlib import Path
from typing import Any, Final, NamedTuple

import cbor2

from raftq.embedded.address import Address
from raftq.errors import Corrupted, InvalidArgument
from raftq.log.storage import small_file

_IDENTITY: Final = "node"
"""The file that names a data directory's node and cluster (see docs/operating/local-cluster.md)."""


class StoredCluster(NamedTuple):
    """The nodes that have data, and the members with their peer addresses, if known."""

    present: tuple[str, ...]
    members: dict[str, Address]
    superseded: tuple[str, ...] = ()
    """Nodes whose data belongs to the cluster as it was before a quorum recovery."""
    is_recovered: bool = False
    """Whether the cluster was recovered from quorum loss, so that a minority may be all there is."""


class StoredNode(NamedTuple):
    """The identity in a data directory."""

    name: str
    incarnation: int
    is_active: bool
    members: dict[str, Address]
    removed: tuple[int, ...]
    """The incarnations (data directories' random ids) removed from the cluster, as far as this node knows."""


def stored_node(directory: Path) -> StoredNode | None:
    """The identity in a data directory. None if it has none, or that cannot be read."""
    with suppress(OSError, ValueError, KeyError, TypeError, Corrupted):
        fields = _identity(directory / _IDENTITY)
        return StoredNode(
            name=fields["name"],
            incarnation=fields["incarnation"],
            is_active=fields["state"] == "active",
            members=_members(fields),
            removed=tuple(fields.get("removed", ())),
        )
    return None


def members(directory: Path) -> dict[str, Address]:
    """The cluster members that a node's data directory records.

    Empty if it has joined no cluster or cannot be read. The node itself reports read errors.
    """
    stored = stored_node(directory)
    return stored.members if stored else {}


def _identity(path: Path) -> dict[str, Any]:
    fields: dict[str, Any] = cbor2.loads(small_file.decode(small_file.corrected(path.read_bytes()), str(path)))
    return fields


def _members(identity: dict[str, Any]) -> dict[str, Address]:
    """Return the members that an identity lists. A node in the state "empty" has joined no cluster yet."""
    rows = identity["members"] if identity["state"] != "empty" else ()
    return {str(row[0]): Address(row[1], row[2]) for row in rows}


def read_cluster(data: Path) -> StoredCluster:
    """Read the identity of every node below `data`."""
    present: list[str] = []
    members: dict[str, Address] = {}
    clusters: dict[str, object] = {}
    former: list[object] = []
    for path in sorted(data.glob(f"n[0-9]/{_IDENTITY}")):
        present.append(path.parent.name)
        with suppress(OSError, ValueError, KeyError, TypeError, Corrupted):
            fields = _identity(path)
            if not (known := _members(fields)):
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
