"""Implements `raftq cluster recover`: continues a group from one replica after a permanent loss of quorum.

A group that has lost a majority of its replicas, or their durable state, must stay unavailable:
their acknowledgements and votes are unknown. Only an operator can give them up. The decision covers
one group or all groups of a data directory, whose replicas must be stopped. It has two parts:

    decide    save the file `recover`: a new id and incarnation for each replica and, for a whole
              cluster, a new cluster id
    finish    carry it out. The command does so at once, and so does each start of the node, before
              anything else, while `recover` exists

A recovery keeps the newest verified snapshot, the unbroken log after it, and every intact body
(`log/storage/salvage.py`, `salvaged_log.py`). `finish` takes these idempotent steps in order:

1. Unless the log is sound as it is, write what is kept to a new directory with the new incarnation. Once step 2
   is done there, move the old directory aside and rename the copy to it.
2. Append a MEMBERSHIP entry with the new id as the only voter, in a far higher term. Its second
   command records the decision, its time and the former members for `raftq log inspect` and audits.
   Then append the commands that truncate the log past a gap, and that discard lost messages. In a group with
   kept files these entries are marked as committed, because a replica that needs a missing message cannot lead.
3. List the new id in the manifest (`replica_manifest.py`). From feature level 10 its row has a floor, to which the
   group jumps before it serves (`floors.py`).
4. For a whole cluster, store the new cluster id and the new replica of group 0, the metadata group, in the
   file `node`. A survivor that rejoins becomes a replacement instead.
5. Remove `recover`.

The node then starts. Group 0, if recovered, elects its only voter. The reconciler offers each other
recovered replica to group 0 (`controller/forced_recovery.py`), and runs it only once it is accepted. The
group's other replicas then count as lost and are replaced as usual.

Why this is as safe as it can be:

1. It is atomic. Nothing changes before `recover` exists, which is saved only if all steps fit on the disk.
   From then on no replica runs until they are done.
   So a log with the forced entry never votes in the old membership, and never leads
   while it could still respond under its old id.
2. Old members cannot talk to the new one. Each message names its target replica, and the new id is
   in no old membership. For a whole cluster the cluster id is new too, so both sides refuse the
   link. For one group, the lost nodes are replaced first, so that the others reject them; one that
   was not replaced and returns learns from group 0 that its replica is lost.
3. The forced entry's term is `TERM_STEP` above the log's, and the new id at least `ID_STEP` above
   all known ids: more than the lost replicas can have reached by elections or membership changes.
   Ids are random, so that two recoveries of one group differ.
4. A group that continued elsewhere is not overruled: group 0 rejects the offer
   (`broker/metadata/recoveries.py`).
5. Nothing is deleted: a log is either moved aside or appended to.

Recovery cannot restore entries that only the lost replicas had. It commits the entries after the
local commit index, which may never have been acknowledged. And if a majority of the *old* members
restarts with its old disks, it forms a second cluster, which nothing here can prevent. The old
directories must not be started as they are.
"""

import errno
from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import closing
from dataclasses import replace
from typing import Final, NamedTuple

import cbor2

from raftq.base.env import Disk, Environment
from raftq.base.ids import (
    METADATA_GROUP,
    NOBODY,
    RECOVERY_TERMS,
    ClusterId,
    GroupId,
    Index,
    Micros,
    NodeIncarnation,
    ReplicaId,
    Term,
    WriteSeq,
)
from raftq.base.limits import FORMAT_VERSION, LOWEST_LIVE_LEVEL, MAX_COMMANDS, MIB
from raftq.base.text.restore_warnings import reused_offsets
from raftq.broker.metadata import MetadataMachine
from raftq.broker.queue.machine import QueueMachine
from raftq.broker.server.replicas import floors, replica_manifest, salvaged_log
from raftq.broker.server.replicas.inspection import (
    Inspection,
    LostMessages,
    ReplicaReport,
    SalvagedReplica,
    inspect_all,
    loses_users,
)
from raftq.broker.server.replicas.replica_manifest import ManifestEntry, amnesia_path
from raftq.broker.server.replicas.salvaged_log import replayed, salvage_log
from raftq.errors import Corrupted, InvalidArgument
from raftq.log.host import identity as identities
from raftq.log.host.copy_guard import REFUSED
from raftq.log.host.identity import Identity, group_directory
from raftq.log.log_replay import Replay
from raftq.log.raft import Membership, SnapshotMeta
from raftq.log.raft import membership as memberships
from raftq.log.raft.entry import COMMANDS, MEMBERSHIP, Command, Entry, build
from raftq.log.raft.log import RaftLog
from raftq.log.raft.ready import Write
from raftq.log.storage import small_file
from raftq.log.storage.group_log import GroupLog
from raftq.log.storage.salvage import SalvagedLog, encode_recovered

FORMER_IDENTITY_PATH: Final = "node.former"
_FORMER_MANIFEST: Final = "replicas.former"

PATH: Final = "recover"
TERM_STEP: Final = RECOVERY_TERMS
ID_STEP: Final = 1 << 20


def become_replacement(disk: Disk, identity: Identity, kept: Collection[GroupId], incarnation: NodeIncarnation) -> None:
    """Give the directory a new identity, and move aside all replicas but those in `kept`.

    Durable on return, and safe to repeat after a crash. Raises: OSError.

    `raftq cluster recover` does this where the cluster continues from another node, but this one has the best
    replica of some groups.

    The directory gets a new, empty identity, so the cluster adopts it through `raftq cluster replace` like any
    other replacement. The metadata group's replica and all that were not recovered are moved aside. The previous
    identity is kept in the file `node.former` for as long as the recovered replicas wait to be accepted:
    it says which cluster they may be offered to. With the previous manifest, `replicas.former`, it also lets
    the operator undo the step until the cluster has adopted the node.
    """
    stored = small_file.load(disk, identities.PATH, corrects=True)
    assert stored is not None, "the identity was read from it"
    small_file.save(disk, FORMER_IDENTITY_PATH, stored)
    # A retry after a crash may find the manifest reduced already.
    replica_manifest.save(
        disk, replica_manifest.load(disk, _FORMER_MANIFEST) | replica_manifest.load(disk), _FORMER_MANIFEST
    )
    # The checksums of these logs are seeded with the incarnation that the node gives up.
    rows = {
        group: row._replace(incarnation=row.incarnation or identity.incarnation)
        for group, row in replica_manifest.load(disk).items()
    }
    for group in replica_manifest.groups_here(disk):
        if group not in kept:
            own = rows.get(group, replica_manifest.NOTHING).incarnation
            replica_manifest.move_aside(disk, group, own or identity.incarnation)
    replica_manifest.save(disk, {group: rows[group] for group in kept})
    if REFUSED in disk.names(""):
        disk.remove(REFUSED)  # The refusal applied to the previous identity.
    empty = Identity(identity.name, incarnation, identity.boot, ClusterId(0), "empty", identity.members)
    identities.save(disk, empty)


def can_undo_rejoin(disk: Disk, identity: Identity) -> bool:
    """Whether the directory was made a replacement, and no cluster has adopted it yet."""
    return identity.state == "empty" and FORMER_IDENTITY_PATH in disk.names("")


def undo_rejoin(disk: Disk) -> None:
    """Restore the previous identity and the replicas that were moved aside. Needs `can_undo_rejoin`.

    Durable on return, and safe to repeat after a crash. Raises: Corrupted, OSError.
    """
    stored = small_file.load(disk, FORMER_IDENTITY_PATH, corrects=True)
    assert stored is not None, "checked by can_undo"
    incarnation, rows = identities.decode(stored).incarnation, replica_manifest.load(disk, _FORMER_MANIFEST)
    names = disk.names("")
    for group in sorted({METADATA_GROUP, *rows}):
        aside = replica_manifest.aside(group, rows.get(group, replica_manifest.NOTHING).incarnation or incarnation)
        if aside in names and group_directory(group) not in names:
            disk.rename(aside, group_directory(group))
    disk.sync_directory("")
    replica_manifest.save(disk, rows)
    disk.rename(FORMER_IDENTITY_PATH, identities.PATH)
    disk.sync_directory("")
    end_rejoin(disk)


def end_rejoin(disk: Disk) -> None:
    """Forget the previous identity and manifest. Raises: OSError."""
    names = disk.names("")
    for path in (_FORMER_MANIFEST, FORMER_IDENTITY_PATH):
        if path in names:
            disk.remove(path)


def rejoin_origin(disk: Disk) -> ClusterId | None:
    """The id that a rejoining directory's cluster was created with; None for other directories.

    Raises: Corrupted, OSError.
    """
    stored = small_file.load(disk, FORMER_IDENTITY_PATH, corrects=True)
    return None if stored is None else identities.decode(stored).first_cluster


def append_entry(
    log: GroupLog, commands: Sequence[Command], *, kind: int, term: Term, log_time: Micros, commits: bool = False
) -> Entry:
    """Append one entry with these commands. It is durable once the log is closed, which must follow.

    `commits` marks it as committed, which only a sole voter may do. Raises: OSError.
    """
    known = RaftLog(log)
    entry = build(
        previous_chain=known.last_chain,
        index=Index(known.last_index + 1),
        term=term,
        kind=kind,
        log_time=max(log_time, known.last_log_time),
        commands=commands,
    )
    log.write(
        Write(
            seq=WriteSeq(log.state.last_write + 1),
            reset=None,
            truncate_from=Index(0),
            entries=(entry,),
            term=entry.term,
            vote=NOBODY,
            last_index=entry.index,
            last_term=entry.term,
            last_chain=entry.chain,
            commit_index=entry.index if commits else log.state.commit_index,
            commit_chain=entry.chain if commits else known.chain(log.state.commit_index) or bytes(16),
        ),
        at_close=True,
    )
    return entry


def in_entries(headers: Sequence[bytes]) -> Iterator[list[Command]]:
    """The commands, in portions that fit into one entry each."""
    chunk: list[Command] = []
    size = 0
    for header in headers:
        chunk.append(Command(header))
        size += len(header)
        if size >= MIB or len(chunk) == MAX_COMMANDS:
            yield chunk
            chunk, size = [], 0
    if chunk:
        yield chunk


class ReplicaRecovery(NamedTuple):
    """The decision about one replica."""

    group: GroupId
    replica: ReplicaId
    """Its new id."""
    incarnation: int
    """The random id that seeds its directory's checksums, if that has to be copied."""
    former: tuple[ReplicaId, ...]
    """The members of the group as its log knows them."""
    source: str = ""
    """A directory that was moved aside, if the replica is copied from there."""


class ListedOutcome(NamedTuple):
    """What the operator was told that a recovery keeps of one replica."""

    group: GroupId
    last_index: int
    discarded_messages: int


class RecoveryDecision(NamedTuple):
    """The decision to recover some groups, as the file `recover` stores it."""

    cluster: ClusterId
    """The new cluster id; 0 if it does not change."""
    decided_at: int
    """Wall clock, microseconds."""
    rows: tuple[ReplicaRecovery, ...]
    successor: NodeIncarnation = identities.UNKNOWN
    """The new incarnation of a directory that rejoins."""
    incomplete: tuple[GroupId, ...] = ()
    """The groups whose losses the operator has accepted."""
    listed: tuple[ListedOutcome, ...] = ()
    """The recovery stops if it would keep less. Earlier releases do not store these."""
    floor: int = 0
    """The floor to which the groups jump; 0 below feature level 10."""

    @property
    def voids_versions(self) -> bool:
        """Whether it includes a queue group whose offsets and key versions may then be used again."""
        return not self.floor and any(row.group != METADATA_GROUP for row in self.rows)

    @property
    def positions_warning(self) -> str | None:
        """What programs must know about the positions that they have stored; None if those stay safe."""
        if self.floor or not self.rows:
            return None
        return reused_offsets("recovery", are_versions_void=self.voids_versions)


def examine(environment: Environment) -> tuple[Identity | None, list[ReplicaReport]]:
    """The directory's identity and a report on each replica. Raises: Corrupted, OSError."""
    identity = identities.stored(environment.disk, boot=environment.boot)
    if identity is None or identity.state != "active":
        return identity, []
    return identity, inspect_all(environment.disk, identity, replica_manifest.load(environment.disk))


def examine_aside(environment: Environment, group: GroupId, name: str) -> ReplicaReport:
    """Inspect a directory that was moved aside. Raises: InvalidArgument, OSError."""
    prefix = f"{group_directory(group)}."
    names = [each for each in replica_manifest.list_moved_aside(environment.disk) if each.startswith(prefix)]
    if name not in names:
        raise InvalidArgument(
            f"{name!r} is not a directory of group {group} that was moved aside here; there is "
            f"{', '.join(names) or 'none'}"
        )
    identity = _identity(environment)
    entries = replica_manifest.load(environment.disk)
    return Inspection(environment.disk, identity, entries).moved_aside(group, name)


def _identity(environment: Environment) -> Identity:
    identity = identities.stored(environment.disk, boot=environment.boot)
    if identity is None:
        raise Corrupted("the data directory has lost its identity; restore the file 'node'")
    return identity


def whole_node(reports: Iterable[ReplicaReport]) -> list[GroupId]:
    """The groups to recover for a whole cluster. An interrupted move does not prevent that."""
    return [each.group for each in reports if not each.is_in_transit]


def check(
    identity: Identity | None,
    reports: Iterable[ReplicaReport],
    groups: list[GroupId],
    skipped: Collection[GroupId] = (),
    *,
    accepts_loss: bool = False,
) -> None:
    """Check that `groups` can be recovered. Group 0 needs all others here that are not `skipped`.

    Raises: InvalidArgument.
    """
    if identity is None or identity.state != "active":
        raise InvalidArgument("the data directory belongs to no cluster: there is nothing to recover")
    by_group = {each.group: each for each in reports}
    if absent := [group for group in groups if group not in by_group]:
        raise InvalidArgument(f"group {absent[0]} has no replica here; others may have one")
    if METADATA_GROUP in groups and not set(whole_node(by_group.values())) <= {*groups, *skipped}:
        raise InvalidArgument(
            "group 0 holds the cluster metadata and can only be recovered with all groups of its node; use --all"
        )
    for group in groups:
        if by_group[group].obstacle:
            skip = f", or add --skip {group}" if group and METADATA_GROUP in groups else ""
            raise InvalidArgument(
                f"group {group} cannot be recovered from this replica: "
                f"{by_group[group].obstacle}; use another survivor{skip}"
            )
        if by_group[group].needs_consent and not accepts_loss:
            raise InvalidArgument(_consent_text(group, by_group[group].losses))
    forgetting = [each.group for each in by_group.values() if each.forgotten]
    if METADATA_GROUP in groups and forgetting and not accepts_loss:
        raise InvalidArgument(
            f"group {forgetting[0]} has messages of a queue that this replica of group 0 does not know, as `raftq "
            "cluster recover --data DIR` lists; use another survivor, or add --accept-loss if none knows it"
        )


def _consent_text(group: GroupId, losses: LostMessages) -> str:
    amounts = {"messages": losses.messages, "log entries": len(losses.dropped_entries)}
    lost = " and ".join(f"{count} of its {kind}" for kind, count in amounts.items() if count)
    return (
        f"this replica of group {group} has lost {lost or 'a part of its log'}, as `raftq cluster recover --data "
        "DIR` lists; use another survivor, or add --accept-loss if none has more"
    )


def needed_bytes(reports: Iterable[ReplicaReport], groups: Collection[GroupId]) -> int:
    """The free disk space that the recovery of these groups takes."""
    return sum(each.needed_bytes for each in reports if each.group in groups)


def check_space(disk: Disk, needed: int) -> None:
    """Check that a recovery fits. One that ran out of space would keep the node from starting.

    Raises: OSError.
    """
    if (free := disk.free_bytes()) < needed:
        raise OSError(
            errno.ENOSPC,
            f"nothing was done: the recovery needs {-(-needed // MIB)} MiB of free disk space, and "
            f"{free // MIB} MiB are free. Free some, or move the data directory to a larger disk",
        )


def decide(
    environment: Environment,
    identity: Identity,
    reports: Iterable[ReplicaReport],
    groups: list[GroupId],
    *,
    rejoins: bool = False,
    source: str = "",
    above: int = 0,
) -> RecoveryDecision:
    """Make the decision durable. From now on the node cannot start without finishing it.

    `source` is the directory to copy a single group from. New replica ids are higher than `above`.

    Raises: OSError, also if the recovery would not fit on the disk; then nothing was decided.
    """
    entropy = environment.entropy
    chosen = [each for each in reports if each.group in groups]
    check_space(environment.disk, needed_bytes(chosen, groups))
    entries = replica_manifest.load(environment.disk)
    known = [above, max(identity.metadata_replicas())]
    known += [row.replica for row in entries.values()]
    known += [max(each.membership.members()) for each in chosen]
    known += [each.membership.retired for each in chosen]  # The highest id of a removed member.
    first = max(known) + ID_STEP + entropy.below(ID_STEP)
    rows = tuple(
        ReplicaRecovery(
            each.group,
            ReplicaId(first + position),
            entropy.bits(64),
            # A replica that is recovered twice knows only itself as a member.
            tuple(sorted({*each.membership.members(), *entries.get(each.group, replica_manifest.NOTHING).former})),
            source,
        )
        for position, each in enumerate(chosen)
    )
    whole = METADATA_GROUP in groups
    cluster = ClusterId(entropy.bits(128) if whole else 0)
    assert not (whole and rejoins), "the cluster continues from group 0"
    successor = NodeIncarnation(entropy.bits(64) if rejoins else 0)
    now = environment.clock.wall()
    floor = floors.next_floor(identity, now, [each.floor for each in entries.values()])
    decision = RecoveryDecision(cluster, now, rows, successor, floor=floor)
    return _save(environment.disk, decision, chosen)


def accept_losses(environment: Environment) -> list[ReplicaReport]:
    """Inspect the replicas of an unfinished decision again, accept what they have lost, and report it.

    Raises: Corrupted, OSError.
    """
    disk, decision = environment.disk, decided(environment)
    if decision is None:
        return []
    inspection = Inspection(disk, _identity(environment), replica_manifest.load(disk))
    reports = [
        inspection.moved_aside(row.group, row.source) if row.source else inspection.own_replica(row.group)
        for row in decision.rows
        if row.source or row.group in replica_manifest.groups_here(disk)
    ]
    reused_bytes = sum(_copied_bytes(disk, each.group) for each in reports)
    check_space(disk, sum(each.needed_bytes for each in reports) - reused_bytes)
    _save(disk, decision, reports)
    return reports


def _copy_directory(group: GroupId) -> str:
    return f"{group_directory(group)}.copy"


def _copied_bytes(disk: Disk, group: GroupId) -> int:
    """The size of an interrupted copy, which is deleted before the next one is written."""
    directory = _copy_directory(group)
    size = 0
    for name in disk.names(directory) if directory in disk.names("") else ():
        with closing(disk.open(f"{directory}/{name}")) as file:
            size += file.size()
    return size


def _save(disk: Disk, decision: RecoveryDecision, reports: list[ReplicaReport]) -> RecoveryDecision:
    """Store the decision, with the outcome that these reports list."""
    decision = decision._replace(
        incomplete=tuple(each.group for each in reports if each.needs_consent),
        listed=tuple(ListedOutcome(each.group, each.last_index, each.losses.discarded_messages) for each in reports),
    )
    small_file.save(disk, PATH, _encode(decision))
    return decision


def _encode(decision: RecoveryDecision) -> bytes:
    return cbor2.dumps(
        {
            "version": FORMAT_VERSION,
            "cluster": decision.cluster.to_bytes(16, "little"),
            "decided_at": decision.decided_at,
            "rows": [list(row if row.source else row[:-1]) for row in decision.rows],
            "successor": decision.successor,
            "listed": [list(each) for each in decision.listed],
        }
        | ({"incomplete": decision.incomplete} if decision.incomplete else {})
        | ({"floor": decision.floor} if decision.floor else {})
    )


def decided(environment: Environment) -> RecoveryDecision | None:
    """The unfinished decision, if any. Raises: Corrupted, OSError."""
    stored = small_file.load(environment.disk, PATH, corrects=True)
    if stored is None:
        return None
    fields = cbor2.loads(stored)
    if fields.get("version") != FORMAT_VERSION:
        raise Corrupted(f"the file {PATH!r} has version {fields.get('version')}")
    return RecoveryDecision(
        ClusterId(int.from_bytes(fields["cluster"], "little")),
        fields["decided_at"],
        tuple(
            ReplicaRecovery(group, replica, incarnation, tuple(former), *source)
            for group, replica, incarnation, former, *source in fields["rows"]
        ),
        fields.get("successor", identities.UNKNOWN),
        tuple(fields.get("incomplete", ())),
        tuple(map(ListedOutcome._make, fields.get("listed", ()))),
        fields.get("floor", 0),
    )


def finish(environment: Environment) -> RecoveryDecision | None:
    """Carry out the stored decision, if any. Durable on return. Needs a running event loop.

    Raises: Corrupted, OSError; the next start retries.
    """
    decision = decided(environment)
    if decision is None:
        return None
    disk = environment.disk
    identity = _identity(environment)
    entries = replica_manifest.load(disk)
    for row in decision.rows:
        before = entries.get(row.group)
        if before is None:  # Group 0 is not listed until its first recovery.
            before = ManifestEntry(identity.metadata_replica(), is_finished=True, incarnation=0)
        if before.replica == row.replica:
            continue
        incarnation = _ReplicaRebuild(environment, decision, row, before).run()
        entries[row.group] = ManifestEntry(
            row.replica,
            is_finished=True,
            incarnation=0 if incarnation == identity.incarnation else incarnation,
            former=row.former,
            floor=decision.floor,
        )
        replica_manifest.save(disk, entries)
    identity = _identity(environment)  # Its feature level may have risen.
    if decision.cluster not in {0, identity.cluster}:
        own = entries[METADATA_GROUP].replica
        identities.save(disk, identity.recovered(cluster=decision.cluster, replica=own))
    if decision.successor not in {0, identity.incarnation}:
        kept = [row.group for row in decision.rows]
        become_replacement(disk, identity, kept, decision.successor)
    disk.remove(PATH)
    disk.sync_directory("")
    return decision


class _ReplicaRebuild:
    """Steps 1 and 2 for one replica. `before` is its row in the manifest."""

    def __init__(
        self, environment: Environment, decision: RecoveryDecision, row: ReplicaRecovery, before: ManifestEntry
    ) -> None:
        self._environment = environment
        self._disk = environment.disk
        self._identity = _identity(environment)
        self._decision = decision
        self._row = row
        self._before = before
        self._directory = group_directory(row.group)
        self._copy = _copy_directory(row.group)

    def run(self) -> int:
        """Leave the group a directory in which the replica is the only voter, and return its incarnation."""
        disk, row = self._disk, self._row
        old = self._before.incarnation or self._identity.incarnation
        aside = replica_manifest.aside(row.group, old)
        # The old directory is moved aside only once the copy is complete.
        if row.source or aside not in disk.names(""):
            salvaged = self._salvage(old)
            if row.group == METADATA_GROUP and loses_users(disk, salvaged.log, self._identity):
                small_file.save(disk, replica_manifest.USERS_LOST, b"")  # Or the node would admit anyone.
            if not salvaged.needs_copy:
                self._continue_in_place(salvaged, old)
                return old
            self._write_copy(salvaged)
            if self._directory in disk.names(""):
                is_taken = aside in disk.names("")
                replica_manifest.move_aside(disk, row.group, self._environment.entropy.bits(64) if is_taken else old)
        if self._copy in disk.names(""):
            disk.rename(self._copy, self._directory)
            disk.sync_directory("")
        return row.incarnation

    def _salvage(self, incarnation: int) -> SalvagedReplica:
        row = self._row
        if row.source:
            incarnation = replica_manifest.incarnation_in(row.source)
        log = salvage_log(self._disk, row.source or self._directory, incarnation=incarnation)
        salvaged = SalvagedReplica(row.group, log)
        # A read error looks like damage, and must not cost data for good.
        # A sound log may be shorter, because a power cut has taken entries that were never synced.
        keeps_less = any(
            (log.last.index < each.last_index and (log.read_errors or not log.is_as_stored))
            or salvaged.losses.discarded_messages > each.discarded_messages
            for each in self._decision.listed
            if each.group == row.group
        )
        if keeps_less or (salvaged.needs_consent and row.group not in self._decision.incomplete):
            raise Corrupted(
                f"group {row.group} would lose more than its recovery has listed. After a read error, "
                "try again; otherwise run: raftq cluster recover --data DIR --accept-loss"
            )
        return salvaged

    def _continue_in_place(self, salvaged: SalvagedReplica, incarnation: int) -> None:
        disk = self._disk
        if salvaged.bodies is not None and salvaged.bodies.moved_bytes:
            salvaged_log.store_kept_files(disk, salvaged.log, salvaged.bodies, self._directory)
        self._append(salvaged, self._directory, incarnation)
        if replica_manifest.AMNESIAC in disk.names(self._directory):
            disk.remove(amnesia_path(self._row.group))
            disk.sync_directory(self._directory)

    def _write_copy(self, salvaged: SalvagedReplica) -> None:
        disk, log, bodies = self._disk, salvaged.log, salvaged.bodies
        incarnation = self._row.incarnation
        salvaged_log.copy_log(self._environment, log, self._copy, incarnation=incarnation)
        if bodies is not None and bodies.uses_kept_files:
            salvaged_log.store_kept_files(disk, log, bodies, self._copy)
        appended = self._append(salvaged, self._copy, incarnation)
        if not log.is_replayable:
            self._write_second_snapshot(salvaged, appended)
        disk.sync_directory(self._copy)

    def _write_second_snapshot(self, salvaged: SalvagedReplica, appended: list[Entry]) -> None:
        """Write a snapshot at the end of the copy. With only one, a flipped bit in it would cost the whole state."""
        log, identity = salvaged.log, self._identity
        replay: Replay[QueueMachine] | Replay[MetadataMachine]
        if salvaged.bodies is None:
            replay = replayed(log, MetadataMachine(identity.first_cluster, identity.first_members()))
        else:
            replay = salvaged.bodies.replay
        for entry in appended:
            replay.apply(entry)
        last = appended[-1]
        meta = SnapshotMeta(last.index, last.term, last.chain, last.log_time, self._alone(log))
        salvaged_log.write_snapshot(
            self._disk, self._copy, meta, replay.machine.snapshot(), incarnation=self._row.incarnation
        )

    def _append(self, salvaged: SalvagedReplica, directory: str, incarnation: int) -> list[Entry]:
        """Append those of the recovery's entries that the log lacks, and return them."""
        log, bodies = salvaged.log, salvaged.bodies
        headers = [] if bodies is None else bodies.commands()
        if headers and self._identity.level < LOWEST_LIVE_LEVEL:
            identities.save(self._disk, replace(self._identity, level=LOWEST_LIVE_LEVEL))
        pending = [(COMMANDS, commands) for commands in in_entries(headers)]
        alone = self._alone(log)
        kept = [each for index, each in log.memberships() if index <= log.last.index]
        if kept[-1].voters != alone.voters:
            pending.insert(0, (MEMBERSHIP, [Command(memberships.encode(alone)), self._record(log)]))
        uses_kept_files = bodies is not None and bodies.uses_kept_files
        gets_snapshot = directory == self._copy and not log.is_replayable
        appended = []
        for kind, commands in pending:
            with closing(self._open(directory, incarnation)) as opened:
                entry = append_entry(
                    opened,
                    commands,
                    kind=kind,
                    # The far higher term marks each entry as a recovery's.
                    term=Term(opened.state.term + TERM_STEP),
                    log_time=Micros(0),
                    commits=bool(headers) or uses_kept_files or gets_snapshot,
                )
            appended.append(entry)
        return appended

    def _open(self, directory: str, incarnation: int) -> GroupLog:
        environment = self._environment
        log = GroupLog.open(self._disk, environment.clock, directory, incarnation=incarnation, boot=environment.boot)
        if log.is_amnesiac or log.holes or log.contradictions or log.needs_snapshot:
            log.close()
            raise Corrupted(
                f"{directory} was damaged during its recovery ({'; '.join(log.damage)}); "
                "run `raftq cluster recover --data DIR` again"
            )
        return log

    def _alone(self, log: SalvagedLog) -> Membership:
        """The membership with the new replica as the only voter. It retires every id that the log knows."""
        replica = self._row.replica
        known = [
            other
            for _, membership in log.memberships()
            for other in (*membership.members(), membership.retired)
            if other != replica
        ]
        return Membership((replica,), retired=max(known))

    def _record(self, log: SalvagedLog) -> Command:
        """The command that records the recovery in the log."""
        fields = {
            "node": self._identity.name,
            "replica": self._row.replica,
            "was": self._before.replica,
            "former": list(self._row.former),
            "term": log.term,
            "last_index": log.last.index,
            "commit_index": log.commit_index,
            "decided_at": self._decision.decided_at,
        }
        if log.known_index > log.last.index:
            fields["dropped_through"] = log.known_index
        return encode_recovered(fields)
