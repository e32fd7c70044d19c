"""The replica manifest: the file `replicas`, which lists the replicas created on this node.

    rows of [group, replica, is_finished, incarnation, former, is_dropped if true or followed, floor if any]

It is written before a group's directory is created, and again once that is durable. So a directory
never runs under another replica's id, and a request for a lower id than the listed one is stale.
`former` is set from `raftq cluster recover` until the metadata group accepts the replica. It lists the
members that the log knew when this replica became the only voter.

An obsolete directory that no successor inherits is moved aside intact, as `group-7.forgot-<incarnation>`, and only the
operator deletes it. That precedes the new replica's row. After a crash in between, the old id has
no directory and is reported lost, which it already was.
"""

from typing import Final, NamedTuple

import cbor2

from raftq.base.env import Disk
from raftq.base.ids import NOBODY, GroupId, ReplicaId
from raftq.log.host.identity import group_directory
from raftq.log.storage import small_file

AMNESIAC: Final = "amnesiac"
"""The file that marks a replica which has lost durable state. Only its name counts."""
USERS_LOST: Final = "users-lost"
"""The file that marks a node whose recovery has lost all users. Only its name counts."""
_PATH: Final = "replicas"
_ASIDE: Final = ".forgot-"


class ManifestEntry(NamedTuple):
    """The replica of one group that this node has created, or has begun to create."""

    replica: ReplicaId
    is_finished: bool
    incarnation: int
    """0 means the node's incarnation."""
    former: tuple[ReplicaId, ...] = ()
    """The former members of a recovered group; otherwise empty."""
    is_dropped: bool = False
    """The replica has moved to another node; its directory is deleted and never recreated."""
    floor: int = 0
    """The floor of the recovery that made this replica (`floors.py`)."""


NOTHING: Final = ManifestEntry(NOBODY, is_finished=False, incarnation=0)


def load(disk: Disk, path: str = _PATH) -> dict[GroupId, ManifestEntry]:
    """Read the manifest, which is empty if there is no file. Raises: Corrupted, OSError."""
    stored = small_file.load(disk, path, corrects=True)
    rows = cbor2.loads(stored) if stored is not None else []
    return {
        group: ManifestEntry(ReplicaId(replica), is_finished, incarnation, tuple(*rest[:1]), any(rest[1:2]), *rest[2:])
        for group, replica, is_finished, incarnation, *rest in rows
    }


def save(disk: Disk, entries: dict[GroupId, ManifestEntry], path: str = _PATH) -> None:
    """Write the manifest, durably on return. Raises: OSError."""
    rows = [[group, *_stored_fields(each)] for group, each in sorted(entries.items())]
    small_file.save(disk, path, cbor2.dumps(rows))


def _stored_fields(entry: ManifestEntry) -> tuple[object, ...]:
    """The entry without the empty fields at its end that earlier releases do not know."""
    if entry.floor:
        return entry
    return entry[:-1] if entry.is_dropped else entry[:-2]


def amnesia_path(group: GroupId) -> str:
    return f"{group_directory(group)}/{AMNESIAC}"


def aside(group: GroupId, incarnation: int) -> str:
    """The name that an obsolete directory with this incarnation is moved to."""
    return f"{group_directory(group)}{_ASIDE}{incarnation:016x}"


def incarnation_in(name: str) -> int:
    """The incarnation in the name of a directory that was moved aside; 0 if it was renamed."""
    try:
        return int(name.partition(_ASIDE)[2], 16) % (1 << 64)
    except ValueError:
        return 0


def groups_here(disk: Disk) -> list[GroupId]:
    """The groups that have a replica directory on this disk."""
    names = [name.removeprefix("group-") for name in disk.names("") if name.startswith("group-")]
    return sorted(GroupId(int(name)) for name in names if name.isdecimal())


def move_aside(disk: Disk, group: GroupId, incarnation: int) -> None:
    """Rename the group's directory, keeping its contents. Durable on return. Raises: OSError."""
    directory = group_directory(group)
    disk.sync_directory(directory)
    disk.rename(directory, aside(group, incarnation))
    disk.sync_directory("")


def moved_aside(disk: Disk) -> list[str]:
    """Like `list_moved_aside`, but empty after a read error, which must not fail a node's status or metrics."""
    try:
        return list_moved_aside(disk)
    except OSError:
        return []


def list_moved_aside(disk: Disk) -> list[str]:
    """The directories that were moved aside, which the operator may keep or delete. Raises: OSError."""
    return [name for name in disk.names("") if name.startswith("group-") and _ASIDE in name]


def clear(disk: Disk, directory: str) -> None:
    """Delete the files that an interrupted creation left."""
    names = disk.names(directory)
    for name in names:
        disk.remove(f"{directory}/{name}")
    if names:
        disk.sync_directory(directory)
