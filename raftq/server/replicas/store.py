"""This node's replicas: made when group 0 says so, opened when it has activated them, never made
twice.

A queue group is created in three steps, so that a replica that comes back empty never votes:

    CreateGroup committed -> each node makes and syncs its directory -> Created reported by all
    -> the group is active in group 0 -> only now does anybody run it, and vote in it

A node that has reported Created, or is listed in an active group, and finds no directory has *lost*
that replica. It reports so and does not make another under the same replica id. A replica that knows
that it lost what it had promised is reported too, once the group is led without it. Group 0 gives
the node a new id, under which it makes a directory that joins: it knows of no voters, so it neither
campaigns nor counts before the group's leader has voted it in.

The node's copy of the metadata may lag, and still ask for a replica that was reported and activated
long ago, or replaced; so what was made is also remembered outside the group's directory (`made`).
A directory that counts no more is first moved aside, whole: damage deletes nothing.

Checksums are seeded with an incarnation. The first directory of a group has the node's; one that is
made in the place of another gets its own, so that no block which the disk gives back ever verifies.
"""

from collections.abc import Iterator, Sequence
from contextlib import closing
from dataclasses import replace

from raftq.errors import ClusterMismatch
from raftq.host import Identity, Observer
from raftq.host.identity import group_directory
from raftq.ids import (
    GENERATION_TERMS,
    METADATA_GROUP,
    NOBODY,
    RECOVERY_TERMS,
    GroupId,
    Index,
    ReplicaId,
    Term,
)
from raftq.limits import MAX_COMMANDS, MIB
from raftq.machine import Machine
from raftq.metadata import MetadataMachine, ReplicaWork
from raftq.observability.logs import logger
from raftq.queue.machine import QueueMachine
from raftq.raft import Membership
from raftq.raft.entry import COMMANDS, Command
from raftq.server.context import NodeContext
from raftq.server.replicas import manifest, recover, rejoin
from raftq.server.replicas.appending import append_entry
from raftq.server.replicas.inspection import look_at
from raftq.server.replicas.manifest import NOTHING, ManifestEntry, amnesia_path
from raftq.server.replicas.progress import recovery_progress
from raftq.storage import small_file
from raftq.storage.group_log import GroupLog, Sizes

_log = logger("raftq.server")

_DELETE_FILES_MAX = 32
"""Per pass, so that deleting a large replica does not stall the event loop."""


class ReplicaStore:
    """Makes, opens and counts the replicas of this node."""

    def __init__(self, context: NodeContext, observer: Observer) -> None:
        self._context = context
        self._observer = observer
        self.lost: set[GroupId] = set()
        self.void: dict[GroupId, tuple[ReplicaId, ...]] = {}
        """Groups that were recovered here and have gone on with these replicas elsewhere."""
        self.voided: set[GroupId] = set()
        """Groups whose void recovery was moved aside since the node started."""
        self._made = manifest.load(context.environment.disk)
        self._origin = rejoin.origin(context.environment.disk)
        self._positions: dict[ReplicaId, tuple[int, int]] = {}
        self._empty: set[ReplicaId] = set()
        """Stopped replicas that never received an entry, and so are not worth keeping."""
        self._is_recovering = False

    @property
    def is_rejoining(self) -> bool:
        """Whether the directory brings replicas back to a cluster, and so must not found one."""
        return self._origin is not None

    def exists(self, group: GroupId) -> bool:
        """A creation that a crash has cut does not count: it is begun anew."""
        return GroupLog.exists(self._context.environment.disk, group_directory(group))

    def _make(self, group: GroupId, membership: Membership) -> None:
        environment, identity = self._context.environment, self._context.host.identity
        own = self._made.get(group, NOTHING).incarnation
        log = GroupLog.create(
            environment.disk,
            environment.clock,
            group_directory(group),
            incarnation=own or identity.incarnation,
            boot=identity.boot,
            membership=membership,
            sizes=self._sizes(group),
        )
        log.close()

    def _sizes(self, group: GroupId) -> Sizes:
        """Truncation frees whole segments, so those of the short metadata log stay small."""
        sizes = self._context.config.tuning.sizes
        if group == METADATA_GROUP:
            return replace(sizes, segment_bytes_max=sizes.segment_bytes_first)
        return sizes

    def _open(self, group: GroupId) -> GroupLog:
        environment, identity = self._context.environment, self._context.host.identity
        own = self._made.get(group, NOTHING).incarnation
        return GroupLog.open(
            environment.disk,
            environment.clock,
            group_directory(group),
            incarnation=own or identity.incarnation,
            boot=identity.boot,
            sizes=self._sizes(group),
            progress=recovery_progress(environment.clock, group),
        )

    def _run(
        self, group: GroupId, replica: ReplicaId, nodes: dict[ReplicaId, str], machine: Machine
    ) -> None:
        log = self._open(group)
        _log.info(
            "replica opened",
            group=group,
            replica=replica,
            condition=log.condition.name,
            last_index=log.last_index,
            commit_index=log.state.commit_index,
            tail_cut=log.tail_cut,
        )
        self._context.host.add_group(
            group,
            replica=replica,
            nodes=nodes,
            log=log,
            machine=machine,
            observer=self._observer,
            may_vote=small_file.load(self._context.environment.disk, amnesia_path(group)) is None,
        )

    def note_amnesia(self, group: GroupId) -> None:
        """The replica lost what it had promised; its recovered log must not hide that later."""
        _log.error("replica is amnesiac: it does not vote any more", group=group)
        small_file.save(self._context.environment.disk, amnesia_path(group), b"amnesiac")

    # --- Group 0 ------------------------------------------------------------------------------

    def make_metadata(self, identity: Identity) -> None:
        """Group 0's directory, before this node becomes active. Made again only if unfinished.

        A founder's knows who votes; that of a node that is adopted knows nobody.
        """
        if not self.exists(METADATA_GROUP):
            voters = () if identity.replica else tuple(identity.metadata_replicas())
            self._make(METADATA_GROUP, Membership(voters))

    def open_metadata(self, identity: Identity) -> None:
        """Run group 0's replica.

        Raises: ClusterMismatch when its directory is gone.
        """
        if not self.exists(METADATA_GROUP):
            raise ClusterMismatch(
                "the directory group-0 of this active node is gone, so it cannot vote "
                "safely. Its other groups may be the only copies: keep them with `raftq cluster "
                "recover --data DIR --rejoin`, start the node, and run: raftq cluster replace "
                f"{identity.name}"
            )
        machine = MetadataMachine(identity.first_cluster, identity.first_members())
        self._context.metadata.attach(machine)
        replica = identity.metadata_replica()
        self._run(METADATA_GROUP, replica, identity.metadata_replicas(), machine)

    # --- Queue groups -------------------------------------------------------------------------

    def is_new(self, work: ReplicaWork) -> bool:
        """Whether `make` would create a log."""
        made = self._made.get(work.group, NOTHING)
        return not self._is_past(work) and (work.replica != made.replica or not made.is_finished)

    def make(self, work: ReplicaWork, first_commands: Sequence[bytes] = ()) -> bool | None:
        """Make this node's directory of a replica, unless a crash left it.

        With `first_commands` it is the only voter of an abandoned group, and its log starts with them.

        False: it was made before and is gone. None: it belongs to the past, whatever the copy of
        the metadata says that asks for it.

        Raises: OSError.
        """
        group = work.group
        made = self._made.get(group, NOTHING)
        if self._is_past(work):
            return None
        if work.replica == made.replica and made.is_finished:
            if not self.exists(group):
                self._note_lost(group)
                return False
            return True
        if running := self._context.host.groups.get(group):
            if not running.log.last_index and running.raft.may_vote and not running.log.damage:
                self._empty.add(running.replica)
            # Its log may still be preparing a file. That is over when this is asked for again.
            self._context.host.remove_group(group)
            return None
        incarnation = 0
        if made.replica != NOBODY or not self.exists(group):
            if made.replica != NOBODY:
                incarnation = self._context.environment.entropy.bits(64)
            self._make_room(group, made)
            self._note_made(
                group, ManifestEntry(work.replica, is_finished=False, incarnation=incarnation)
            )
            voters = () if work.joins else tuple(sorted(work.nodes))
            self._make(group, Membership((work.replica,) if first_commands else voters))
            self._begin_log(work, first_commands)
        self._note_made(
            group, ManifestEntry(work.replica, is_finished=True, incarnation=incarnation)
        )
        self.lost.discard(group)
        self.void.pop(group, None)
        return True

    def _begin_log(self, work: ReplicaWork, headers: Sequence[bytes]) -> None:
        term, now = Term(work.generation * GENERATION_TERMS), self._context.environment.clock.wall()
        for commands in _entries(headers):
            with closing(self._open(work.group)) as log:
                append_entry(log, commands, kind=COMMANDS, term=term, log_time=now)

    def _is_past(self, work: ReplicaWork) -> bool:
        """Also while a recovered replica waits in the group's directory."""
        made = self._made.get(work.group, NOTHING)
        if made.former:
            return True
        return work.replica < made.replica or (work.replica == made.replica and made.is_dropped)

    def drop_moved(self, machine: MetadataMachine) -> bool:
        """Stop and delete the replicas that have left their groups; whether more remains to do.

        Raises: OSError.
        """
        host, is_busy = self._context.host, False
        for group, made in list(self._made.items()):
            record = machine.group(group)
            if made.is_dropped or record is None or made.replica >= machine.next_replica:
                continue
            if (
                group == METADATA_GROUP
                or made.former
                or host.identity.name in record.nodes.values()
            ):
                continue
            is_busy = True
            if group not in host.groups:
                if made.replica < record.since:
                    # It was given up, not moved: no other replica need have what it holds.
                    self._make_room(group, made)
                self._note_made(group, made._replace(is_finished=False, is_dropped=True))
                self.lost.discard(group)
                self.void.pop(group, None)
                _log.info("replica moved away", group=group, replica=made.replica)
            elif made.replica < record.since or not host.groups[group].leading:
                host.remove_group(group)
        return self._delete_dropped() or is_busy

    def _delete_dropped(self) -> bool:
        """Delete a few files of one dropped replica; whether there was one."""
        disk = self._context.environment.disk
        dropped = {group_directory(group) for group, made in self._made.items() if made.is_dropped}
        directory = min(dropped.intersection(disk.names("")), default=None) if dropped else None
        if directory is None:
            return False
        names = disk.names(directory)
        for name in names[:_DELETE_FILES_MAX]:
            disk.discard(f"{directory}/{name}")
        if len(names) <= _DELETE_FILES_MAX:
            disk.sync_directory(directory)
            disk.remove(directory)
        return True

    def _note_made(self, group: GroupId, made: ManifestEntry) -> None:
        manifest.save(self._context.environment.disk, {**self._made, group: made})
        self._made[group] = made

    def _make_room(self, group: GroupId, before: ManifestEntry) -> None:
        """What an earlier replica left is moved aside; what a creation that was cut left goes."""
        disk = self._context.environment.disk
        if before.is_finished and self.exists(group) and before.replica not in self._empty:
            incarnation = before.incarnation or self._context.host.identity.incarnation
            manifest.move_aside(disk, group, incarnation)
            _log.warning("directory moved aside", group=group, replica=before.replica)
        else:
            manifest.clear(disk, group_directory(group))

    def _note_lost(self, group: GroupId) -> None:
        if group not in self.lost:
            self.lost.add(group)
            _log.error("replica lost", group=group)

    def run(self, work: ReplicaWork) -> bool:
        """Run an active group's replica; False if it is lost.

        Raises: OSError.
        """
        group = work.group
        made = self._made.get(group, NOTHING).replica or work.replica
        if self._is_past(work):
            return True  # That was before; the one that was made since is asked for later.
        running = self._context.host.groups.get(group)
        if running is not None:
            # As long as nobody leads, the copy that it has may be what helps the group.
            return running.raft.may_vote or running.raft.leader == NOBODY
        if not self.exists(group) or work.replica != made:
            self._note_lost(group)
            return False
        machine = QueueMachine()
        self._run(group, work.replica, work.nodes, machine)
        return True

    # --- Recovered replicas -------------------------------------------------------------------

    def recovered(self) -> dict[GroupId, ManifestEntry]:
        """The replicas that wait for group 0 to accept them, and group 0's if it was ever recovered."""
        return {group: made for group, made in sorted(self._made.items()) if made.former}

    def may_offer(self, group: GroupId) -> bool:
        """Whether the recovered replica is there, and is of this node's cluster."""
        own = self._context.host.identity.first_cluster
        return self.exists(group) and self._origin in (None, own)

    def offered_position(self, group: GroupId) -> tuple[int, int] | None:
        """Last term and index of a waiting replica before its recovery. Raises: OSError."""
        made = self._made.get(group, NOTHING)
        if not made.former or group in self._context.host.groups or not self.exists(group):
            return None
        if made.replica not in self._positions:
            with closing(self._open(group)) as log:
                self._positions[made.replica] = _position_before_recovery(log)
        return self._positions[made.replica]

    def recover(self, group: GroupId, *, above: ReplicaId) -> None:
        """Recover a replica that is not running, under an id higher than `above`.

        Raises: InvalidArgument if its log is not usable; OSError.
        """
        environment, identity = self._context.environment, self._context.host.identity
        self.finish_recovery()
        held = [look_at(environment.disk, group, self._made[group].replica)]
        recover.check(identity, held, [group])
        self._is_recovering = True
        recover.decide(environment, identity, held, [group], above=above)
        self.finish_recovery()
        _log.warning("recovered", groups=[group])

    def finish_recovery(self) -> None:
        """Must succeed before any replica is made or run. Raises: OSError."""
        if self._is_recovering:
            recover.finish(self._context.environment)
            self._made = manifest.load(self._context.environment.disk)
            self._is_recovering = False

    def accept(self, group: GroupId) -> None:
        """Group 0 lists the recovered replica: from now on it is like any other. Raises: OSError."""
        self._note_made(group, self._made[group]._replace(former=()))
        self.void.pop(group, None)
        self.lost.discard(group)

    def note_void(self, group: GroupId, others: tuple[ReplicaId, ...]) -> None:
        """The group has members that the recovered replica does not know, or works without it."""
        if group not in self.void:
            self.void[group] = others
            _log.error("recovery is void: the group has gone on", group=group, replicas=others)

    def discard(self, group: GroupId, machine: MetadataMachine) -> None:
        """Move a recovered replica aside, so that the node can get a new one. Raises: OSError."""
        record, name = machine.group(group), self._context.config.name
        own = record and (record.replica_on(name) or record.departing_from(name))
        # No id that this node may have voted under is ever made again.
        used = own.replica - (own.state == "pending") if own else machine.next_replica - 1
        made = self._made[group]
        self._make_room(group, made)
        self._note_made(group, made._replace(replica=ReplicaId(used), former=()))
        self.voided.add(group)

    def end_rejoin(self) -> None:
        """No recovered replica waits any more. Raises: OSError."""
        if self._origin is not None:
            rejoin.end(self._context.environment.disk)
            self._origin = None


def _entries(headers: Sequence[bytes]) -> Iterator[list[Command]]:
    """The commands, in portions that fit into one entry each."""
    portion: list[Command] = []
    size = 0
    for header in headers:
        portion.append(Command(header))
        size += len(header)
        if size >= MIB or len(portion) == MAX_COMMANDS:
            yield portion
            portion, size = [], 0
    if portion:
        yield portion


def _position_before_recovery(log: GroupLog) -> tuple[int, int]:
    """Each recovery has appended one entry, in a term far above the previous entry's."""
    index = log.last_index
    term = log.term(index) or 0
    while index and term - (before := log.term(Index(index - 1)) or 0) >= RECOVERY_TERMS:
        index, term = Index(index - 1), Term(before)
    return term, index
