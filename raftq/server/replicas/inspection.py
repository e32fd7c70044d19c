"""Inspects the replicas in a stopped node's data directory, for `raftq cluster recover`.

Every entry is read and verified against the hash chain; nothing is changed. A replica can be
recovered if its log has no gap and it knows the members; otherwise `obstacle` gives the reason. A
learner qualifies, because its log is a prefix of the group's and may be all that is left.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import closing
from typing import NamedTuple

from raftq.env import Disk
from raftq.errors import Corrupted, RaftqError
from raftq.host.identity import Identity, group_directory
from raftq.ids import METADATA_GROUP, NOBODY, GroupId, Index, ReplicaId, Term
from raftq.raft import Membership
from raftq.raft import membership as memberships
from raftq.raft.entry import MEMBERSHIP, commands
from raftq.raft.ready import SnapshotMeta
from raftq.server.replicas.losses import LostMessages, find_losses
from raftq.server.replicas.manifest import ManifestEntry, moved_aside
from raftq.storage import small_file
from raftq.storage.offline import OfflineFile, OpenFile
from raftq.storage.reader import Replica, entries_in, read_replica
from raftq.storage.recovery import MEMBERS
from raftq.storage.snapshots import snapshot_name
from raftq.storage.walk import Condition

NO_MEMBERS = Membership(())


class ReplicaReport(NamedTuple):
    """What the inspection found in one replica's directory."""

    group: GroupId
    replica: ReplicaId
    condition: str
    """The state of its files: "ok", "damaged" or "amnesiac" (it lost durable state)."""
    term: Term
    first_index: Index
    last_index: Index
    last_term: Term
    last_chain: bytes
    commit_index: Index
    membership: Membership
    """The last one in the log, committed or not."""
    problems: tuple[str, ...]
    obstacle: str
    """Why it cannot be recovered; empty if it can."""
    is_in_transit: bool = False
    """A queue group's replica that was still arriving on this node, or had left it."""
    losses: LostMessages = LostMessages()
    """The needed messages that it lacks. A recovery from this replica has to give them up."""
    was_voter: bool = False
    """Whether it is a voter in its newest snapshot, or in any entry that its log still has."""

    @property
    def unmarked(self) -> int:
        """The number of entries after the commit index. They may or may not have been acknowledged."""
        return self.last_index - self.commit_index

    @property
    def is_voter(self) -> bool:
        return self.membership.is_voter(self.replica)

    @property
    def is_established(self) -> bool:
        """Whether it votes, or has voted until a move passed its vote on, and still gets every entry.

        Any other learner may be far behind, and its recovery would overrule a voter that turns up later.
        """
        return self.is_voter or (self.was_voter and self.replica in self.membership.learners)


def groups_here(disk: Disk) -> list[GroupId]:
    """The groups that have a replica directory on this disk."""
    names = [name.removeprefix("group-") for name in disk.names("") if name.startswith("group-")]
    return sorted(GroupId(int(name)) for name in names if name.isdecimal())


def stored_copies(disk: Disk, group: GroupId, *, aside_only: bool) -> Iterator[tuple[str, Index]]:
    """Name and last index of each directory of the group, those moved aside included."""
    own = group_directory(group)
    names = [name for name in moved_aside(disk) if name.startswith(f"{own}.")]
    for name in names if aside_only or not disk.names(own) else [own, *names]:
        yield name, read_replica(disk.names(name), _opener(disk, name)).last_index


def _opener(disk: Disk, directory: str) -> Callable[[str], OfflineFile]:
    return lambda name: disk.open(f"{directory}/{name}")


def inspect_all(
    disk: Disk, identity: Identity, entries: dict[GroupId, ManifestEntry]
) -> list[ReplicaReport]:
    """Inspect every replica, in group order. Reads each log to its end. Raises: OSError."""
    found = []
    for group in groups_here(disk):
        # The manifest is this node's list of the replicas that it has created.
        row = entries.get(group)
        replica = row.replica if row is not None else ReplicaId(0)
        if group == METADATA_GROUP and row is None:
            replica = identity.metadata_replica()
        is_finished = group == METADATA_GROUP or (row is not None and row.is_finished)
        report = inspect_replica(
            disk, group, replica, is_finished=is_finished and replica != NOBODY
        )
        if group != METADATA_GROUP and row is not None:
            # A new replica fetches the messages from before its log last.
            is_sound = bool(report.losses.ranges) or (
                report.condition == "ok" and not report.problems
            )
            is_in_transit = (is_sound and not report.is_established) or not is_finished
            report = report._replace(is_in_transit=is_in_transit)
        found.append(report)
    return found


def inspect_replica(
    disk: Disk, group: GroupId, replica: ReplicaId, *, is_finished: bool = True, directory: str = ""
) -> ReplicaReport:
    """One replica, in the group's directory unless another is named. Raises: OSError."""
    directory = directory or group_directory(group)
    open_file = _opener(disk, directory)
    names = disk.names(directory)
    stored = read_replica(names, open_file)
    last_term, history, gaps = _read_entries(stored, open_file)
    membership = history[-1]
    if membership == NO_MEMBERS:
        membership = first_membership(disk, directory)
    has_lost_state = stored.condition is Condition.AMNESIAC or "amnesiac" in names
    condition = "amnesiac" if has_lost_state else stored.condition.value
    report = ReplicaReport(
        group=group,
        replica=replica,
        condition=condition,
        term=stored.term,
        first_index=stored.first_index,
        last_index=stored.last_index,
        last_term=last_term,
        last_chain=stored.last_chain,
        commit_index=stored.commit_index,
        membership=membership,
        problems=(*stored.problems, *gaps),
        obstacle="",
        was_voter=any(each.is_voter(replica) for each in history),
    )
    if obstacle := _obstacle(report, stored, gaps, is_finished=is_finished):
        return report._replace(obstacle=obstacle)
    losses = _losses(group, stored, names, open_file)
    return report._replace(
        condition="damaged" if losses.ranges and condition == "ok" else condition,
        problems=(*report.problems, *losses.describe()),
        obstacle=losses.obstacle,
        losses=losses,
    )


def _losses(
    group: GroupId, stored: Replica, names: Sequence[str], open_file: OpenFile
) -> LostMessages:
    snapshot = newest_snapshot(stored)
    if group == METADATA_GROUP or snapshot is None:
        return LostMessages()
    if not _leads_to(stored, snapshot, open_file):
        # Opening the replica would discard its log, and the group could elect no leader.
        return LostMessages(
            obstacle=f"its file {snapshot_name(snapshot.index)} has no messages and would replace "
            "its log (move that file away to recover the older state)"
        )
    if not stored.base.index:
        return LostMessages()
    try:
        return find_losses(stored, snapshot, names, open_file)
    except RaftqError as error:
        return LostMessages(obstacle=f"its state cannot be loaded: {error}")


def _leads_to(stored: Replica, snapshot: SnapshotMeta, open_file: OpenFile) -> bool:
    """Whether a log without gaps has the snapshot's last entry, or begins after it."""
    for live in stored.ranges:
        if live.first_index <= snapshot.index <= live.last_index:
            with closing(open_file(live.name)) as file:
                entries = entries_in(file, live, snapshot.index)
                return any(each.entry.chain == snapshot.chain for each in entries)
    return snapshot.index <= stored.base.index


def _read_entries(
    stored: Replica, open_file: Callable[[str], OfflineFile]
) -> tuple[Term, list[Membership], list[str]]:
    """The last entry's term, the memberships with the latest one last, and a description of each gap."""
    base = newest_snapshot(stored)
    term = base.term if base else Term(0)
    history = [base.membership if base else NO_MEMBERS]
    gaps: list[str] = []
    expected = int(stored.first_index)
    for live in stored.ranges:  # The parts of files that make up the log.
        with closing(open_file(live.name)) as file:
            for entry, _, _, verified in entries_in(file, live):
                if entry.index != expected:
                    gaps.append(f"entries {expected} to {entry.index - 1} are lost here")
                if not verified:
                    gaps.append(f"entry {entry.index} does not verify")
                if entry.kind == MEMBERSHIP:
                    history.append(memberships.decode(commands(entry)[0].header))
                term, expected = entry.term, entry.index + 1
    if expected <= stored.last_index:
        gaps.append(f"entries {expected} to {stored.last_index} are lost here")
    return term, history, gaps


def newest_snapshot(stored: Replica) -> SnapshotMeta | None:
    """The newest snapshot that verifies."""
    valid = [each.meta for each in stored.snapshots if each.meta is not None]
    return max(valid, key=lambda meta: meta.index, default=None)


def first_membership(disk: Disk, directory: str) -> Membership:
    """The initial membership stored with this replica; empty if the file is missing or corrupted."""
    try:
        kept = small_file.load(disk, f"{directory}/{MEMBERS}")
    except Corrupted:
        return NO_MEMBERS
    return memberships.decode(kept) if kept is not None else NO_MEMBERS


def _obstacle(report: ReplicaReport, stored: Replica, gaps: list[str], *, is_finished: bool) -> str:
    newest = newest_snapshot(stored)
    if not is_finished:
        return "its directory was still being created, or was being deleted"
    if not stored.segments:
        return "nothing of its log is left"
    if stored.replayed_from and (newest is None or newest.index < stored.replayed_from):
        return "the snapshot that its state machine starts from is lost"
    if gaps:
        return gaps[0]
    if not report.membership.voters:
        return "it does not know the members of its group"
    if report.group == METADATA_GROUP and report.replica not in report.membership.members():
        return "its log ends before this node joined"
    return ""
