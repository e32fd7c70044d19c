"""Reads the identity in a node's data directory before the node starts, without a lock or a write."""

from contextlib import suppress
from pathlib import Path
from typing import Any, Final, NamedTuple

import cbor2

from raftq.embedded.address import Address
from raftq.errors import Corrupted
from raftq.log.storage import small_file

IDENTITY_FILE: Final = "node"
"""The file that names a data directory's node and cluster (see docs/operating/deploy.md)."""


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
        fields = read_fields(directory / IDENTITY_FILE)
        return StoredNode(
            name=fields["name"],
            incarnation=fields["incarnation"],
            is_active=fields["state"] == "active",
            members=listed_members(fields),
            removed=tuple(fields.get("removed", ())),
        )
    return None


def members(directory: Path) -> dict[str, Address]:
    """The cluster members that a node's data directory records.

    Empty if it has joined no cluster or cannot be read. The node itself reports read errors.
    """
    stored = stored_node(directory)
    return stored.members if stored else {}


def read_fields(path: Path) -> dict[str, Any]:
    fields: dict[str, Any] = cbor2.loads(small_file.decode(small_file.corrected(path.read_bytes()), str(path)))
    return fields


def listed_members(identity: dict[str, Any]) -> dict[str, Address]:
    """Return the members that an identity lists. A node in the state "empty" has joined no cluster yet."""
    rows = identity["members"] if identity["state"] != "empty" else ()
    return {str(row[0]): Address(row[1], row[2]) for row in rows}
