"""Tells whether a fault would leave a copy of everything, so that the guarantees demand a full recovery.

Data that is corrupted on all replicas cannot be repaired, and a group stops without a majority of its disks.
The simulator asks here before it destroys something, and injects whatever stays short of that.
Like `redundancy.py`, this reads the disks and not the running replicas.
"""

from collections.abc import Iterable

from raftq.base.ids import GroupId, Index
from raftq.log.storage.group_log import GroupLog
from raftq.sim.checks.disk_image import ReplicaImage
from raftq.sim.checks.redundancy import Redundancy
from raftq.sim.environment.disk import SimDisk


def leaves_copy(redundancy: Redundancy, node: str, damaged: SimDisk, groups: Iterable[GroupId]) -> bool:
    """Whether these groups could repair themselves if the node had the disk `damaged`."""
    disks = redundancy.disks | {node: damaged}
    return all(_can_repair(redundancy, group, disks.values()) for group in groups)


def _can_repair(redundancy: Redundancy, group: GroupId, disks: Iterable[SimDisk]) -> bool:
    membership = redundancy.memberships.get(group)
    if membership is None:
        return False
    images = [ReplicaImage(disk, group, redundancy.clock, scans=True) for disk in disks]
    voters = [image for image in images if membership.is_voter(image.replica)]
    uncut = [image for image in voters if (group, image.replica) not in redundancy.lost_ends]
    logs = {each.replica: each.log for each in uncut if each.log and not each.log.is_amnesiac}
    committed = max((log.state.commit_index for log in logs.values()), default=Index(0))
    # An entry that is not known to be committed may be on no other disk.
    repairable = {replica: all(hole.last <= committed for hole in log.holes) for replica, log in logs.items()}
    if not membership.has_quorum(repairable):
        return False
    if not _have_entries(list(logs.values()), redundancy.truncated.get(group), committed):
        return False
    for where, messages in redundancy.indispensable(group):
        lacking = messages
        for image in voters:
            lacking = {offset: lacking[offset] for offset in image.lacking(where, lacking)}
        if lacking:
            return False
    return True


def _have_entries(logs: list[GroupLog], truncated: Index | None, committed: Index) -> bool:
    """Whether the logs together have a snapshot, and each committed entry that the group has not given up."""
    bases = [log.compaction.base.index for log in logs if not log.needs_snapshot]
    if not bases:
        return False
    # A new replica's log begins at a snapshot, but it has yet to fetch the entries after the truncation point.
    unneeded_through = max(bases) if truncated is None else min(max(bases), truncated)
    lacking = set(range(unneeded_through + 1, committed + 1))
    for log in logs:
        stored = set(range(log.compaction.base.index + 1, log.state.commit_index + 1))
        lacking -= stored.difference(*(range(hole.first, hole.last + 1) for hole in log.holes))
    return not lacking
