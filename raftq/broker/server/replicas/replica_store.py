"""Creates, opens and deletes this node's replicas as the metadata group directs.

The reconciler calls it. A queue group is created in three steps, so that a replica that comes back empty
never votes:

    CreateGroup commits -> each node creates and syncs its directory, and reports ReplicaCreated
    -> the group becomes active in group 0, and only then do its replicas run and vote

A node that has reported its replica, or is listed in an active group, and finds no directory has
lost the replica. It reports that, and never creates the same replica id again. A replica that
lost durable state, or is damaged beyond repair, is reported too, once its group has a leader. Group 0 then
assigns the node a new id. No configuration has that id, so it neither campaigns nor counts until the leader adds it.

The new replica *inherits* the log of one that lost durable state, so the disk needs no space for a second copy.
Votes and acknowledgements belong to the old id, which never runs again. The leader compares the log
with its own, as that of any learner. The same holds for group 0 (`controller/members.py`).

The local metadata may lag and still request a replica that was activated or replaced long ago, so
created replicas are also recorded outside their directories (`replica_manifest.py`). Any other obsolete
directory is moved aside intact: damage never causes a deletion.

Checksums are seeded with an incarnation, a random id. A group's first directory uses the node's. A later one
gets its own, so that stale blocks of its predecessor never verify.

Creating and first opening a replica takes over a dozen syncs in a row. On a slow disk that would stop
the node for many seconds, so it runs in the background. Nothing else may change the store meanwhile.
"""

import errno
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, suppress
from dataclasses import replace
from functools import partial

from raftq.base.ids import GENERATION_TERMS, METADATA_GROUP, NOBODY, RECOVERY_TERMS, GroupId, Index, ReplicaId, Term
from raftq.base.limits import SECOND
from raftq.base.observability.logs import logger
from raftq.base.text.shell_commands import raftq_command
from raftq.broker.metadata import MetadataMachine, ReplicaWork
from raftq.broker.metadata.replies import Changed
from raftq.broker.queue.effects import Effect
from raftq.broker.queue.machine import QueueMachine
from raftq.broker.server.context import NodeContext
from raftq.broker.server.replicas import recover, replica_manifest
from raftq.broker.server.replicas import recover as rejoin
from raftq.broker.server.replicas.inspection import Inspection
from raftq.broker.server.replicas.log_opening import LogOpener, open_guarded, recovery_progress
from raftq.broker.server.replicas.recover import append_entry, in_entries
from raftq.broker.server.replicas.replica_manifest import AMNESIAC, NOTHING, ManifestEntry, amnesia_path
from raftq.broker.server.replicas.small_files import restore_first_members
from raftq.errors import ClusterMismatch, Corrupted
from raftq.log.host import Group, GroupObserver, Identity
from raftq.log.host.identity import group_directory
from raftq.log.machine import Machine
from raftq.log.raft import Membership
from raftq.log.raft.entry import COMMANDS
from raftq.log.storage import small_file
from raftq.log.storage.group_log import GroupLog, Sizes
from raftq.log.storage.recovery import ReadGuard, UnreadableLogError

_log = logger("raftq.server")

_DELETE_FILES_MAX = 32
"""Per pass of the reconciler, so that deleting a large replica does not stall the event loop."""


class ReplicaStore:
    """The replicas on this node's disk."""

    def __init__(
        self,
        context: NodeContext,
        observer: GroupObserver[Effect | Changed],
        *,
        is_led: Callable[[GroupId], bool],  # Whether another node leads the group.
        fail: Callable[[OSError], None],  # Stops the node.
    ) -> None:
        self._context = context
        self._opener = LogOpener(context, is_led=is_led, fail=fail)
        self._is_led = is_led
        self._observer = observer
        self.lost: set[GroupId] = set()
        """Groups whose replica was created here, and is gone."""
        self.void: dict[GroupId, tuple[ReplicaId, ...]] = {}
        """Recovered groups that have continued elsewhere, with the replicas that they continued on."""
        self.voided: set[GroupId] = set()
        """Groups whose invalid recovery was moved aside since the node started."""
        self._manifest = replica_manifest.load(context.environment.disk)
        # The cluster's first id, if `raftq cluster recover --rejoin` has prepared this directory.
        self._origin = rejoin.rejoin_origin(context.environment.disk)
        self._positions: dict[ReplicaId, tuple[int, int]] = {}
        self._empty: set[ReplicaId] = set()
        """Stopped replicas that never received an entry, and so are not worth keeping."""
        self._is_recovering = False
        self._fresh: set[ReplicaId] = set()
        """Replicas that were created in the background, and have not run yet."""
        self._heirs: set[ReplicaId] = set()
        """Replicas that have inherited a log since the node started."""
        self.is_busy = False
        """Whether work is running in the background."""
        self._new_metadata_log: GroupLog | None = None
        """Group 0's log, from its creation until the node is active."""
        context.events.closing.listen(self._close_new_metadata_log)

    @property
    def is_rejoining(self) -> bool:
        """Whether the directory brings replicas back to a cluster, and so must not create one."""
        return self._origin is not None

    def exists(self, group: GroupId) -> bool:
        """Whether the group has a log here. An interrupted creation does not count; it starts over."""
        return GroupLog.exists(self._context.environment.disk, group_directory(group))

    def _create_log(self, group: GroupId, membership: Membership) -> None:
        environment, identity = self._context.environment, self._context.host.identity
        own = self._manifest.get(group, NOTHING).incarnation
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
        """Return the file sizes. Truncation frees whole segments, so the short metadata log has small ones."""
        sizes = self._context.config.tuning.sizes
        if group == METADATA_GROUP:
            return replace(sizes, segment_bytes_max=sizes.segment_bytes_first)
        return sizes

    def _open(self, group: GroupId, *, is_inherited: bool = False) -> GroupLog:
        """Open a log, unless any read fails. Raises: OSError."""
        with ReadGuard(self._context.environment.disk, is_tolerant=False) as guard:
            return self._recover_log(group, guard, is_inherited=is_inherited)

    def _recover_log(self, group: GroupId, guard: ReadGuard, *, is_inherited: bool = False) -> GroupLog:
        environment, identity = self._context.environment, self._context.host.identity
        own = self._manifest.get(group, NOTHING).incarnation
        return GroupLog.open(
            guard.disk,
            environment.clock,
            group_directory(group),
            incarnation=own or identity.incarnation,
            boot=identity.boot,
            sizes=self._sizes(group),
            progress=recovery_progress(environment.clock, group),
            keeps_history=group != METADATA_GROUP,
            check_end=guard.check_end,
            is_inherited=is_inherited,
        )

    def _run(
        self,
        group: GroupId,
        replica: ReplicaId,
        nodes: dict[ReplicaId, str],
        machine: Machine[Effect | Changed],
        log: GroupLog,
    ) -> None:
        _log.info(
            "replica opened",
            group=group,
            replica=replica,
            condition=log.condition.name,
            last_index=log.last_index,
            commit_index=log.state.commit_index,
            tail_cut=log.tail_cut,
        )
        opened = self._context.host.add_group(
            group,
            replica=replica,
            nodes=nodes,
            log=log,
            machine=machine,
            observer=self._observer,
            may_vote=not self._has_lost_state(group),
        )
        self._context.log_leases.opened(opened)

    def mark_state_lost(self, group: GroupId) -> None:
        """Record that the replica lost durable state, which its repaired log would later hide."""
        _log.error("replica lost durable state (amnesiac) and no longer votes", group=group)
        small_file.save(self._context.environment.disk, amnesia_path(group), b"amnesiac")

    def _has_lost_state(self, group: GroupId) -> bool:
        return AMNESIAC in self._context.environment.disk.names(group_directory(group))

    # --- Group 0 ------------------------------------------------------------------------------

    def create_metadata(self, identity: Identity) -> None:
        """Create group 0's directory before this node becomes active, unless it is complete.

        An initial member's replica starts with the voters; an adopted node's starts with none.
        The log is opened here too, because after a read error an inactive node can simply try again.

        Raises: OSError.
        """
        if not self.exists(METADATA_GROUP):
            voters = () if identity.replica else tuple(identity.metadata_replicas())
            self._create_log(METADATA_GROUP, Membership(voters))
        self._close_new_metadata_log()
        self._new_metadata_log = self._open(METADATA_GROUP)

    def _close_new_metadata_log(self) -> None:
        if self._new_metadata_log is not None:
            with suppress(OSError):
                self._new_metadata_log.close()
            self._new_metadata_log = None

    def open_metadata(self, identity: Identity) -> None:
        """Run group 0's replica. Raises: ClusterMismatch if its directory is gone."""
        if self._is_emptying_metadata():
            self._empty_metadata()
        if not self.exists(METADATA_GROUP):
            raise ClusterMismatch(
                "the directory group-0 of this active node is gone, so it cannot vote "
                "safely. Its other groups may be the only copies: keep them with `raftq cluster "
                "recover --data DIR --rejoin`, start the node, and run: "
                f"{raftq_command('cluster replace', identity.name)}"
            )
        restore_first_members(self._context.environment.disk, identity)
        machine = MetadataMachine(identity.first_cluster, identity.first_members())
        replica = identity.metadata_replica()
        nodes = identity.metadata_replicas()
        # A starting node's disk has repeated any failed read for a while already.
        log = self._new_metadata_log or open_guarded(
            self._context.environment.disk,
            partial(self._recover_log, METADATA_GROUP),
            is_tolerant=True,
            has_peers=len(nodes) > 1,
        )
        self._new_metadata_log = None
        self._context.metadata.attach(machine)
        self._run(METADATA_GROUP, replica, nodes, machine, log)

    def give_up_metadata(self) -> None:
        """Stop group 0's replica, and bar its id from voting. Raises: OSError."""
        if not self._has_lost_state(METADATA_GROUP):
            self.mark_state_lost(METADATA_GROUP)
        # Its log may still be preparing a file, so the successor starts in a later call.
        self._context.host.remove_group(METADATA_GROUP)

    def run_metadata_successor(self, replica: ReplicaId) -> None:
        """Run group 0 under a new id, after `give_up_metadata`. Safe to repeat. Raises: OSError."""
        host = self._context.host
        if host.identity.metadata_replica() != replica:
            # A log that loses state at every opening would be passed on for ever.
            is_spent = host.identity.metadata_replica() in self._heirs
            if is_spent or self._is_emptying_metadata() or not self._prepare_for_heir(METADATA_GROUP):
                self._empty_metadata()
            if entry := self._manifest.get(METADATA_GROUP):
                self._save_entry(METADATA_GROUP, entry._replace(replica=replica, former=()))
            host.change_members(replace(host.identity, replica=replica))
        # The new id is stored before the mark goes. After a crash in between, the old one would vote again.
        self._remove_mark(METADATA_GROUP)
        self._heirs.add(replica)
        self.open_metadata(host.identity)

    def _is_emptying_metadata(self) -> bool:
        entry = self._manifest.get(METADATA_GROUP)
        return entry is not None and not entry.is_finished

    def _empty_metadata(self) -> None:
        """Move group 0's marked directory aside, and put an empty log with the same mark in its place.

        The unfinished row in the manifest tells the next start to resume this.
        """
        environment, identity = self._context.environment, self._context.host.identity
        entry = self._manifest.get(METADATA_GROUP, NOTHING)
        entry = entry._replace(replica=identity.metadata_replica(), is_finished=False)
        self._save_entry(METADATA_GROUP, entry)
        if self._has_lost_state(METADATA_GROUP):
            replica_manifest.move_aside(environment.disk, METADATA_GROUP, entry.incarnation or identity.incarnation)
            _log.warning("directory moved aside", group=METADATA_GROUP, replica=entry.replica)
        replica_manifest.clear(environment.disk, group_directory(METADATA_GROUP))
        entry = entry._replace(incarnation=environment.entropy.bits(64))
        self._save_entry(METADATA_GROUP, entry)
        self._create_log(METADATA_GROUP, Membership(()))
        self.mark_state_lost(METADATA_GROUP)
        self._save_entry(METADATA_GROUP, entry._replace(is_finished=True))
        self._heirs.discard(entry.replica)

    # --- Queue groups -------------------------------------------------------------------------

    def is_new(self, work: ReplicaWork) -> bool:
        """Whether `create` would create a log."""
        entry = self._manifest.get(work.group, NOTHING)
        return not self._is_stale(work) and (work.replica != entry.replica or not entry.is_finished)

    def create(self, work: ReplicaWork, first_commands: Sequence[bytes] = ()) -> bool | None:
        """Create a replica's directory unless it exists; returns True once it does.

        With `first_commands` it is the only voter of a lost group that restarts empty, and its log starts
        with them. Returns False if it was created earlier and is gone. Returns None if the request comes
        from stale metadata, or if a previous replica had to be stopped first.

        Raises: OSError.
        """
        group = work.group
        entry = self._manifest.get(group, NOTHING)
        if self._is_stale(work):
            return None
        if work.replica == entry.replica and entry.is_finished:
            if not self.exists(group):
                self._note_lost(group)
                return False
            return True
        if running := self._context.host.groups.get(group):
            if not running.log.last_index and running.raft.may_vote and not running.log.damage:
                self._empty.add(running.replica)
            # Its log may still be preparing a file, which is finished by the next call.
            self._context.host.remove_group(group)
            return None
        if not (self._may_inherit(work) and self._inherit(work)):
            self._write(work, first_commands)
        self._forget_problems(group)
        return True

    def _may_inherit(self, work: ReplicaWork) -> bool:
        """Whether the group's directory is that of a predecessor which lost state, in the same history."""
        entry = self._manifest.get(work.group, NOTHING)
        machine = self._context.metadata.machine
        record = machine.group(work.group) if machine is not None else None
        # A log from before a recovery or an abandonment contradicts the leader's, and may have the only copies.
        if record is None or entry.replica < record.since or not work.joins:
            return False
        # Otherwise a log that loses state at every opening would be passed on for ever.
        if entry.replica in self._heirs:
            return False
        return entry.is_finished and self.exists(work.group) and self._has_lost_state(work.group)

    def _inherit(self, work: ReplicaWork) -> bool:
        """Give the predecessor's log to the new replica; False if it is of no use. Raises: OSError."""
        group = work.group
        if not self._prepare_for_heir(group):
            return False
        # The new id is stored before the mark goes. After a crash in between, the old one would vote again.
        self._save_entry(group, self._manifest[group]._replace(replica=work.replica))
        self._remove_mark(group)
        self._heirs.add(work.replica)
        _log.info("replica inherits its predecessor's log", group=group, replica=work.replica)
        return True

    def _prepare_for_heir(self, group: GroupId) -> bool:
        """Clear the log's own signs of lost state; False if it is of no use. Raises: OSError."""
        try:
            with closing(self._open(group, is_inherited=True)) as log:
                return not log.contradictions
        except UnreadableLogError:
            return False

    def _remove_mark(self, group: GroupId) -> None:
        disk = self._context.environment.disk
        if self._has_lost_state(group):
            disk.remove(amnesia_path(group))
        disk.sync_directory(group_directory(group))

    def is_plain(self, work: ReplicaWork) -> bool:
        """Whether `create` would only write an empty log, as `create_later` does."""
        is_running = work.group in self._context.host.groups
        # A `generation` marks a lost group that restarts empty.
        return self.is_new(work) and not work.generation and not is_running and not self._may_inherit(work)

    def create_later(self, works: Sequence[ReplicaWork], done: Callable[[OSError | None], None]) -> None:
        """Create the first of these plain replicas in the background, and more while that is quick.

        After `done`, `create` finds that they exist.
        """
        written: list[ReplicaWork] = []

        def write() -> None:
            for work in self._portion(works):
                self._write(work, ())
                written.append(work)

        def finished(error: OSError | None) -> None:
            for work in written:
                self._fresh.add(work.replica)
                self._forget_problems(work.group)
            done(error)

        self._in_background(write, finished)

    def _in_background(self, work: Callable[[], None], done: Callable[[OSError | None], None]) -> None:
        assert not self.is_busy

        def finished(error: OSError | None) -> None:
            self.is_busy = False
            done(error)

        self.is_busy = True
        self._context.environment.disk.in_background(work, finished)

    def _portion(self, works: Sequence[ReplicaWork]) -> Iterator[ReplicaWork]:
        """Yield replicas for one second, so that on a slow disk each is reported as soon as it is ready."""
        until = self._context.now() + SECOND
        for work in works:
            yield work
            if self._context.stopped or self._context.now() >= until:
                return

    def _forget_problems(self, group: GroupId) -> None:
        self._opener.forget(group)
        self.lost.discard(group)
        self.void.pop(group, None)

    def _write(self, work: ReplicaWork, first_commands: Sequence[bytes]) -> None:
        group, entry = work.group, self._manifest.get(work.group, NOTHING)
        incarnation = 0
        if entry.replica != NOBODY or not self.exists(group):
            if entry.replica != NOBODY:
                incarnation = self._context.environment.entropy.bits(64)
            self._vacate_directory(group, entry)
            self._save_entry(group, ManifestEntry(work.replica, is_finished=False, incarnation=incarnation))
            voters = () if work.joins else tuple(sorted(work.nodes))
            self._create_log(group, Membership((work.replica,) if first_commands else voters))
            self._begin_log(work, first_commands)
        self._save_entry(group, ManifestEntry(work.replica, is_finished=True, incarnation=incarnation))

    def _begin_log(self, work: ReplicaWork, headers: Sequence[bytes]) -> None:
        term, now = Term(work.generation * GENERATION_TERMS), self._context.environment.clock.wall()
        for commands in in_entries(headers):
            with closing(self._open(work.group)) as log:
                append_entry(log, commands, kind=COMMANDS, term=term, log_time=now)

    def _is_stale(self, work: ReplicaWork) -> bool:
        """Whether the work is stale, or a recovered replica waits in the group's directory."""
        entry = self._manifest.get(work.group, NOTHING)
        if entry.former:  # Only a recovered replica has former members.
            return True
        return work.replica < entry.replica or (work.replica == entry.replica and entry.is_dropped)

    def drop_moved(self, machine: MetadataMachine) -> bool:
        """Stop and delete the replicas that have left their groups; whether more remains to do.

        Raises: OSError.
        """
        host, is_busy = self._context.host, False
        for group, entry in list(self._manifest.items()):
            record = machine.group(group)
            if entry.is_dropped or record is None or entry.replica >= machine.next_replica:
                continue
            if group == METADATA_GROUP or entry.former or host.identity.name in record.nodes.values():
                continue
            is_busy = True
            if group not in host.groups:
                # Ids below `since` were given up in a recovery or restart.
                if entry.replica < record.since:
                    # It was abandoned, not moved, so it may hold the only copy of some entries.
                    self._vacate_directory(group, entry)
                self._record_drop(group, entry)
                self._forget_problems(group)
                _log.info("replica moved away", group=group, replica=entry.replica)
            elif entry.replica < record.since or not host.groups[group].leading:
                host.remove_group(group)
        return self._delete_dropped() or is_busy

    def _record_drop(self, group: GroupId, entry: ManifestEntry) -> None:
        """Mark a replica as dropped. If the disk has no space even for that, delete the replica first."""
        disk, dropped = self._context.environment.disk, entry._replace(is_finished=False, is_dropped=True)
        try:
            self._save_entry(group, dropped)
        except OSError as error:
            if error.errno not in {errno.ENOSPC, errno.EDQUOT} or not self.exists(group):
                raise
            # It is renamed, so that a crash cannot leave a part of its log to be run by stale metadata.
            incarnation = entry.incarnation or self._context.host.identity.incarnation
            replica_manifest.move_aside(disk, group, incarnation)
            directory = replica_manifest.aside(group, incarnation)
            replica_manifest.clear(disk, directory)
            disk.remove(directory)
            self._save_entry(group, dropped)

    def _delete_dropped(self) -> bool:
        """Delete a few files of one dropped replica; whether there was one."""
        disk = self._context.environment.disk
        dropped = {group_directory(group) for group, entry in self._manifest.items() if entry.is_dropped}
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

    def _save_entry(self, group: GroupId, entry: ManifestEntry) -> None:
        changed = {**self._manifest, group: entry}
        replica_manifest.save(self._context.environment.disk, changed)
        self._manifest = changed  # Replaced whole, because the loop may be reading it.

    def _vacate_directory(self, group: GroupId, before: ManifestEntry) -> None:
        """Move a previous replica aside, or delete an empty or partly created one."""
        disk = self._context.environment.disk
        is_empty = before.replica in self._empty or before.replica in self._fresh
        if before.is_finished and self.exists(group) and not is_empty:
            incarnation = before.incarnation or self._context.host.identity.incarnation
            replica_manifest.move_aside(disk, group, incarnation)
            _log.warning("directory moved aside", group=group, replica=before.replica)
        else:
            replica_manifest.clear(disk, group_directory(group))

    def _note_lost(self, group: GroupId) -> None:
        if group not in self.lost:
            self.lost.add(group)
            _log.error("replica lost", group=group)

    def run(self, work: ReplicaWork) -> bool:
        """Run an active group's replica; returns False if it is lost. Raises: OSError."""
        group = work.group
        entry = self._manifest.get(group, NOTHING).replica or work.replica
        if self._is_stale(work):
            return True  # The metadata is stale, and will request the newer replica later.
        running = self._context.host.groups.get(group)
        if running is not None:
            return not self._gives_up(running)
        if not self.exists(group) or work.replica != entry:
            self._note_lost(group)
            return False
        peers = [node for node in work.nodes.values() if node != self._context.config.name]
        log = self._opener.open(group, partial(self._recover_log, group), peers)
        if log is None:
            if not self._opener.should_replace(group):
                return True
            self._note_lost(group)
            return False
        try:
            self._run(group, work.replica, work.nodes, QueueMachine(queue_names=self._context.metadata.name_of), log)
        except (OSError, Corrupted) as error:
            with suppress(OSError):
                log.close()
            raise OSError(f"group {group} cannot be started: {error}") from error
        self.lost.discard(group)
        return True

    def _gives_up(self, running: Group) -> bool:
        """Whether a running replica is to be replaced. That waits for a leader: the group may need its log."""
        if not running.log.contradictions:
            return not running.raft.may_vote and running.raft.leader != NOBODY
        # It is quarantined, so it hears of no leader itself.
        if not self._is_led(running.group):
            return False
        if not self._has_lost_state(running.group):
            self.mark_state_lost(running.group)
        return True

    def is_fresh(self, work: ReplicaWork) -> bool:
        """Whether `run_later` can start this replica."""
        return work.replica in self._fresh and not self._is_stale(work) and self.exists(work.group)

    def run_later(self, works: Sequence[ReplicaWork], done: Callable[[OSError | None], None]) -> None:
        """Open fresh replicas in the background, as many as `create_later` would, and then run them."""
        opened: deque[tuple[ReplicaWork, GroupLog]] = deque()

        def open_logs() -> None:
            for work in self._portion(works):
                opened.append((work, self._open(work.group)))

        def finished(error: OSError | None) -> None:
            try:
                while opened and not self._context.stopped:
                    work, log = opened[0]
                    self._run(
                        work.group,
                        work.replica,
                        work.nodes,
                        QueueMachine(queue_names=self._context.metadata.name_of),
                        log,
                    )
                    self._fresh.discard(work.replica)
                    opened.popleft()
            except (OSError, Corrupted) as failure:
                error = failure if isinstance(failure, OSError) else OSError(str(failure))
            for _, log in opened:
                with suppress(OSError):
                    log.close()
            if error is not None:
                self._fresh.clear()  # `run` retries them, and other replicas can be created.
            done(error)

        self._in_background(open_logs, finished)

    # --- Recovered replicas -------------------------------------------------------------------

    def recovered(self) -> dict[GroupId, ManifestEntry]:
        """The replicas that wait for group 0 to accept them, and group 0's if it was ever recovered."""
        return {group: entry for group, entry in sorted(self._manifest.items()) if entry.former}

    def may_offer(self, group: GroupId) -> bool:
        """Whether the recovered replica exists and belongs to this node's cluster."""
        own = self._context.host.identity.first_cluster
        return self.exists(group) and self._origin in (None, own)

    def offered_position(self, group: GroupId) -> tuple[int, int] | None:
        """Last term and index of a waiting replica before its recovery. Raises: OSError."""
        entry = self._manifest.get(group, NOTHING)
        if not entry.former or group in self._context.host.groups or not self.exists(group):
            return None
        if entry.replica not in self._positions:
            with closing(self._open(group)) as log:
                self._positions[entry.replica] = _position_before_recovery(log)
        return self._positions[entry.replica]

    def recover(self, group: GroupId, *, above: ReplicaId) -> None:
        """Recover a replica that is not running, under an id higher than `above`.

        Raises: InvalidArgument if its log is not usable; OSError.
        """
        environment, identity = self._context.environment, self._context.host.identity
        self.finish_recovery()
        reports = [Inspection(environment.disk, identity, self._manifest).own_replica(group)]
        recover.check(identity, reports, [group])
        self._is_recovering = True
        recover.decide(environment, identity, reports, [group], above=above)
        self.finish_recovery()
        _log.warning("forced recovery finished", groups=[group])

    def finish_recovery(self) -> None:
        """Carry out a decided recovery. It must succeed before any replica is made or run. Raises: OSError."""
        if self._is_recovering:
            recover.finish(self._context.environment)
            self._manifest = replica_manifest.load(self._context.environment.disk)
            self._is_recovering = False

    def floor_of(self, group: GroupId) -> int:
        """The floor to which the group must jump because its replica here was recovered; 0 for none."""
        return self._manifest.get(group, NOTHING).floor

    def accept(self, group: GroupId) -> None:
        """Treat a recovered replica like any other, now that group 0 lists it. Raises: OSError."""
        self._save_entry(group, self._manifest[group]._replace(former=()))
        self._forget_problems(group)

    def note_void(self, group: GroupId, others: tuple[ReplicaId, ...]) -> None:
        """Record that a recovery is invalid: its group works without it, or has members it does not know."""
        if group not in self.void:
            self.void[group] = others
            _log.error("recovery is void: the group continued on other replicas", group=group, replicas=others)

    def discard(self, group: GroupId, machine: MetadataMachine) -> None:
        """Move a recovered replica aside, so that the node can get a new one. Raises: OSError."""
        record, name = machine.group(group), self._context.config.name
        own = record and (record.replica_on(name) or record.departing_from(name))
        # Never reuse an id that this node may have voted under.
        used = own.replica - (own.state == "pending") if own else machine.next_replica - 1
        entry = self._manifest[group]
        self._vacate_directory(group, entry)
        self._save_entry(group, entry._replace(replica=ReplicaId(used), former=()))
        self.voided.add(group)

    def end_rejoin(self) -> None:
        """Finish a rejoin once no recovered replica is waiting. Raises: OSError."""
        if self._origin is not None:
            rejoin.end_rejoin(self._context.environment.disk)
            self._origin = None


def _position_before_recovery(log: GroupLog) -> tuple[int, int]:
    """Return the log's last term and index without the recoveries' entries, each of a far higher term."""
    index = log.last_index
    term = log.term(index) or 0
    while index and term - (before := log.term(Index(index - 1)) or 0) >= RECOVERY_TERMS:
        index, term = Index(index - 1), Term(before)
    return term, index
