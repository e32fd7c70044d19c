"""Turns a survivor's data directory into a replacement that brings recovered replicas with it.

`raftq cluster recover` does this where the cluster continues from another node, but this one has the best
replica of some groups.

The directory gets a new, empty identity, so the cluster adopts it through `raftq cluster replace` like any
other replacement. The metadata group's replica and all that were not recovered are moved aside. The previous
identity is kept in the file `node.former` for as long as the recovered replicas wait to be accepted:
it says which cluster they may be offered to. With the previous manifest, `replicas.former`, it also lets
the operator undo the step until the cluster has adopted the node.
"""

from collections.abc import Collection
from typing import Final

from raftq.base.env import Disk
from raftq.base.ids import METADATA_GROUP, ClusterId, GroupId, NodeIncarnation
from raftq.broker.server.replicas import manifest
from raftq.log.host import identity as identities
from raftq.log.host.copies.guard import REFUSED
from raftq.log.host.identity import Identity, group_directory
from raftq.log.storage import small_file

PATH: Final = "node.former"
_MANIFEST: Final = "replicas.former"


def become_replacement(disk: Disk, identity: Identity, kept: Collection[GroupId], incarnation: NodeIncarnation) -> None:
    """Give the directory a new identity, and move aside all replicas but those in `kept`.

    Durable on return, and safe to repeat after a crash. Raises: OSError.
    """
    stored = small_file.load(disk, identities.PATH, corrects=True)
    assert stored is not None, "the identity was read from it"
    small_file.save(disk, PATH, stored)
    # A retry after a crash may find the manifest reduced already.
    manifest.save(disk, manifest.load(disk, _MANIFEST) | manifest.load(disk), _MANIFEST)
    # The checksums of these logs are seeded with the incarnation that the node gives up.
    rows = {
        group: row._replace(incarnation=row.incarnation or identity.incarnation)
        for group, row in manifest.load(disk).items()
    }
    for group in manifest.groups_here(disk):
        if group not in kept:
            own = rows.get(group, manifest.NOTHING).incarnation
            manifest.move_aside(disk, group, own or identity.incarnation)
    manifest.save(disk, {group: rows[group] for group in kept})
    if REFUSED in disk.names(""):
        disk.remove(REFUSED)  # The refusal applied to the previous identity.
    empty = Identity(identity.name, incarnation, identity.boot, ClusterId(0), "empty", identity.members)
    identities.save(disk, empty)


def can_undo(disk: Disk, identity: Identity) -> bool:
    """Whether the directory was made a replacement, and no cluster has adopted it yet."""
    return identity.state == "empty" and PATH in disk.names("")


def undo(disk: Disk) -> None:
    """Restore the previous identity and the replicas that were moved aside. Needs `can_undo`.

    Durable on return, and safe to repeat after a crash. Raises: Corrupted, OSError.
    """
    stored = small_file.load(disk, PATH, corrects=True)
    assert stored is not None, "checked by can_undo"
    incarnation, rows = identities.decode(stored).incarnation, manifest.load(disk, _MANIFEST)
    names = disk.names("")
    for group in sorted({METADATA_GROUP, *rows}):
        aside = manifest.aside(group, rows.get(group, manifest.NOTHING).incarnation or incarnation)
        if aside in names and group_directory(group) not in names:
            disk.rename(aside, group_directory(group))
    disk.sync_directory("")
    manifest.save(disk, rows)
    disk.rename(PATH, identities.PATH)
    disk.sync_directory("")
    end(disk)


def end(disk: Disk) -> None:
    """Forget the previous identity and manifest. Raises: OSError."""
    names = disk.names("")
    for path in (_MANIFEST, PATH):
        if path in names:
            disk.remove(path)


def origin(disk: Disk) -> ClusterId | None:
    """The id that a rejoining directory's cluster was created with; None for other directories.

    Raises: Corrupted, OSError.
    """
    stored = small_file.load(disk, PATH, corrects=True)
    return None if stored is None else identities.decode(stored).first_cluster
