"""What this node has made of each group, remembered outside the groups' directories: `replicas`.

    rows of [group, replica, is_finished, incarnation, former, is_dropped if true]

It is written before a group's directory is begun, and again once that is durable: a directory is
never run under an id that was another's, and what an id lower than the one here asks for is of an
earlier time. `former` is there from `raftq cluster recover` until group 0 has accepted the replica: the
group's members as its log knew them when this replica was made its only voter.

A directory whose replica counts no more is moved aside, whole, under a name that nothing opens:
`group-7.forgot-<incarnation>`. That comes before its successor is noted: cut in between, the group has
no directory under the old id, and so it is lost, as it was anyway. Whoever may need what it holds finds it there; nobody but the
operator removes it.
"""

from typing import Final, NamedTuple

import cbor2

from raftq.env import Disk
from raftq.host.identity import group_directory
from raftq.ids import NOBODY, GroupId, ReplicaId
from raftq.storage import small_file

_PATH: Final = "replicas"
_ASIDE: Final = ".forgot-"


class ManifestEntry(NamedTuple):
    """What this node has made of a group, or has begun to make."""

    replica: ReplicaId
    is_finished: bool
    incarnation: int
    """0: the node's."""
    former: tuple[ReplicaId, ...] = ()
    """Of a recovered group; empty for all others."""
    is_dropped: bool = False
    """The replica has moved to another node; its directory is deleted and never made again."""


NOTHING: Final = ManifestEntry(NOBODY, is_finished=False, incarnation=0)


def load(disk: Disk, path: str = _PATH) -> dict[GroupId, ManifestEntry]:
    """Raises: Corrupted, OSError."""
    stored = small_file.load(disk, path)
    rows = cbor2.loads(stored) if stored is not None else []
    return {
        group: ManifestEntry(
            ReplicaId(replica), is_finished, incarnation, tuple(*rest[:1]), any(rest[1:])
        )
        for group, replica, is_finished, incarnation, *rest in rows
    }


def save(disk: Disk, made: dict[GroupId, ManifestEntry], path: str = _PATH) -> None:
    """Durable on return. Raises: OSError."""
    rows = [
        [group, *(each if each.is_dropped else each[:-1])] for group, each in sorted(made.items())
    ]
    small_file.save(disk, path, cbor2.dumps(rows))


def amnesia_path(group: GroupId) -> str:
    return f"{group_directory(group)}/amnesiac"


def aside(group: GroupId, incarnation: int) -> str:
    """Where a directory with this incarnation goes when it counts no more."""
    return f"{group_directory(group)}{_ASIDE}{incarnation:016x}"


def move_aside(disk: Disk, group: GroupId, incarnation: int) -> None:
    """The group has no directory on return, durably, and nothing of it is lost.

    Raises: OSError.
    """
    directory = group_directory(group)
    disk.sync_directory(directory)
    disk.rename(directory, aside(group, incarnation))
    disk.sync_directory("")


def moved_aside(disk: Disk) -> list[str]:
    """The directories that lie here for the operator to keep or to remove."""
    return [name for name in disk.names("") if name.startswith("group-") and _ASIDE in name]


def clear(disk: Disk, directory: str) -> None:
    """Nothing is left of a creation that was cut."""
    names = disk.names(directory)
    for name in names:
        disk.remove(f"{directory}/{name}")
    if names:
        disk.sync_directory(directory)
