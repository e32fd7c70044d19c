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

from dataclasses import replace

from raftq.errors import ClusterMismatch
from raftq.host import Identity, Observer
from raftq.host.identity import group_directory
from raftq.ids import METADATA_GROUP, NOBODY, GroupId, ReplicaId
from raftq.machine import Machine
from raftq.metadata import MetadataMachine, ReplicaWork
from raftq.observability.logs import logger
from raftq.queue.machine import QueueMachine
from raftq.raft import Membership
from raftq.server.context import NodeContext
from raftq.server.replicas import manifest
from raftq.server.replicas.manifest import NOTHING, ManifestEntry
from raftq.server.replicas.progress import recovery_progress
from raftq.storage import small_file
from raftq.storage.group_log import GroupLog, Sizes

_log = logger("raftq.server")

_DELETE_FILES_MAX = 32
"""Per pass, so that deleting a large replica does not stall the event loop."""


def amnesia_path(group: GroupId) -> str:
    return f"{group_directory(group)}/amnesiac"


class ReplicaStore:
    """Makes, opens and counts the replicas of this node."""

    def __init__(self, context: NodeContext, observer: Observer) -> None:
        self._context = context
        self._observer = observer
        self.lost: set[GroupId] = set()
        self.void: dict[GroupId, tuple[ReplicaId, ...]] = {}
        """Groups that were recovered here and have gone on with these replicas elsewhere."""
        self._made = manifest.load(context.environment.disk)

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
                "safely; restore it, or start with an empty data directory and run: raftq "
                f"cluster replace {identity.name}"
            )
        machine = MetadataMachine(identity.first_cluster, identity.first_members())
        self._context.metadata.attach(machine)
        replica = identity.metadata_replica()
        self._run(METADATA_GROUP, replica, identity.metadata_replicas(), machine)

    # --- Queue groups -------------------------------------------------------------------------

    def make(self, work: ReplicaWork) -> bool | None:
        """Make this node's directory of a replica, unless a crash left it.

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
        if group in self._context.host.groups:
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
            self._make(group, Membership(voters))
        self._note_made(
            group, ManifestEntry(work.replica, is_finished=True, incarnation=incarnation)
        )
        self.lost.discard(group)
        return True

    def _is_past(self, work: ReplicaWork) -> bool:
        made = self._made.get(work.group, NOTHING)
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
            if group == METADATA_GROUP or host.identity.name in record.nodes.values():
                continue
            is_busy = True
            if group not in host.groups:
                if made.former:
                    self._make_room(group, made)  # What a forced recovery chose is never deleted.
                self._note_made(group, made._replace(is_finished=False, former=(), is_dropped=True))
                self.lost.discard(group)
                self.void.pop(group, None)
                _log.info("replica moved away", group=group, replica=made.replica)
            elif not host.groups[group].leading:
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

    def recovered(self) -> dict[GroupId, ManifestEntry]:
        """The replicas here that were made the only voters of their groups, by group."""
        return {group: made for group, made in sorted(self._made.items()) if made.former}

    def _note_made(self, group: GroupId, made: ManifestEntry) -> None:
        manifest.save(self._context.environment.disk, {**self._made, group: made})
        self._made[group] = made

    def _make_room(self, group: GroupId, before: ManifestEntry) -> None:
        """What an earlier replica left is moved aside; what a creation that was cut left goes."""
        disk = self._context.environment.disk
        if before.is_finished and self.exists(group):
            incarnation = before.incarnation or self._context.host.identity.incarnation
            manifest.move_aside(disk, group, incarnation)
            _log.warning("directory moved aside", group=group, replica=before.replica)
        else:
            manifest.clear(disk, group_directory(group))

    def _note_lost(self, group: GroupId) -> None:
        if group not in self.lost:
            self.lost.add(group)
            _log.error("replica lost", group=group)

    def note_void(self, group: GroupId, others: tuple[ReplicaId, ...]) -> None:
        """The group has gone on elsewhere: what was recovered here never counts."""
        if group not in self.void:
            self.void[group] = others
            _log.error("recovery is void: the group has gone on", group=group, replicas=others)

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
