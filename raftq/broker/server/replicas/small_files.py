"""Corrects a flipped bit in each small file of a data directory, before anything reads them.

No peer has these files, and some cannot be rebuilt from any other, such as the identity and the master keys.
A file with more damage is left as it is, for its reader to report, unless the identity tells its contents.
"""

from contextlib import suppress
from typing import Final

from raftq.base.env import Disk
from raftq.base.ids import METADATA_GROUP, ReplicaId
from raftq.base.observability.logs import logger
from raftq.broker.server.replicas.replica_manifest import AMNESIAC, groups_here
from raftq.errors import Corrupted
from raftq.log.host.identity import Identity, group_directory
from raftq.log.raft.membership import Membership
from raftq.log.raft.membership import encode as encode_membership
from raftq.log.storage import small_file
from raftq.log.storage.horizon import HORIZON
from raftq.log.storage.kept.kept_format import MANIFEST
from raftq.log.storage.recovery import MEMBERS

_log = logger("raftq.server")

_OF_NODE: Final = frozenset(
    (
        "access-control",
        "encounter",
        "log-leases",
        "master-keys",
        "node",
        "node.former",
        "recover",
        "refused",
        "replicas",
        "replicas.former",
        "rival",
        "standby-reports",
    )
)
_OF_GROUP: Final = frozenset((AMNESIAC, HORIZON, MANIFEST, MEMBERS))


def correct_small_files(disk: Disk) -> None:
    """Rewrite each file that has one flipped bit. The directory must be locked. Raises: OSError."""
    paths = [name for name in disk.names("") if name in _OF_NODE]
    for directory in map(group_directory, groups_here(disk)):
        paths += [f"{directory}/{name}" for name in disk.names(directory) if name in _OF_GROUP]
    for path in paths:
        with suppress(Corrupted, OSError):
            _correct(disk, path)


def restore_first_members(disk: Disk, identity: Identity) -> None:
    """Write group 0's file `members` again if it is damaged. The group may have no other replica.

    The founders have the lowest replica ids. Any other replica began without members, and has them from its log.
    """
    path = f"{group_directory(METADATA_GROUP)}/{MEMBERS}"
    founders = tuple(map(ReplicaId, range(1, len(identity.first_members()) + 1)))
    first = Membership(founders if identity.metadata_replica() in founders else ())
    with suppress(OSError):  # The log's recovery reports that.
        try:
            small_file.load(disk, path)
        except Corrupted:
            small_file.save(disk, path, encode_membership(first))


def _correct(disk: Disk, path: str) -> None:
    try:
        small_file.load(disk, path)
    except Corrupted:
        small_file.save(disk, path, small_file.load(disk, path, corrects=True) or b"")
        _log.warning("corrected a flipped bit; check the disk", file=path)
