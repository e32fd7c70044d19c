"""Turns a survivor's data directory into a replacement that brings recovered replicas with it.

The directory gets a new, empty identity, so the cluster adopts it through `raftq cluster replace` like
any other replacement. Group 0 and every replica that was not recovered are moved aside. The previous
identity is kept in the file `node.former` for as long as the recovered replicas wait to be accepted:
it says which cluster they may be offered to.
"""

from collections.abc import Collection
from typing import Final

from raftq.env import Disk
from raftq.host import identity as identities
from raftq.host.copies.guard import REFUSED
from raftq.host.identity import Identity
from raftq.ids import ClusterId, GroupId, NodeIncarnation
from raftq.server.replicas import manifest
from raftq.server.replicas.inspection import groups_here
from raftq.storage import small_file

PATH: Final = "node.former"


def become_replacement(
    disk: Disk, identity: Identity, kept: Collection[GroupId], incarnation: NodeIncarnation
) -> None:
    """Durable on return, and safe to repeat after a crash. Raises: OSError."""
    stored = small_file.load(disk, identities.PATH)
    assert stored is not None, "the identity was read from it"
    small_file.save(disk, PATH, stored)
    # The checksums of these logs are seeded with the incarnation that the node gives up.
    rows = {
        group: row._replace(incarnation=row.incarnation or identity.incarnation)
        for group, row in manifest.load(disk).items()
    }
    for group in groups_here(disk):
        if group not in kept:
            own = rows.get(group, manifest.NOTHING).incarnation
            manifest.move_aside(disk, group, own or identity.incarnation)
    manifest.save(disk, {group: rows[group] for group in kept})
    if REFUSED in disk.names(""):
        disk.remove(REFUSED)  # That was said of the identity that ends here.
    empty = Identity(
        identity.name, incarnation, identity.boot, ClusterId(0), "empty", identity.members
    )
    identities.save(disk, empty)


def origin(disk: Disk) -> ClusterId | None:
    """The id that a rejoining directory's cluster was founded with; None for other directories.

    Raises: Corrupted, OSError.
    """
    stored = small_file.load(disk, PATH)
    return None if stored is None else identities.decode(stored).first_cluster
