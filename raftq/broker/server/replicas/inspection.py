"""Inspects the replicas in a stopped node's data directory, for `raftq cluster recover`.

Every entry is read and verified against the hash chain; nothing is changed. Damage never rules a replica out:
the report lists what a recovery from it would lose. `obstacle` gives the reason if it cannot stand for its group.
A learner can, because its log is a prefix of the group's and may be all that is left.

To recover a whole cluster from several nodes, the best surviving replica of each group is chosen from their reports.
That choice is pure. Each node makes it from the same reports, and so learns which groups it must recover itself.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import cache, partial
from itertools import groupby
from typing import Final, NamedTuple

from raftq.base.env import Disk, File
from raftq.base.ids import METADATA_GROUP, NOBODY, GroupId, Index, QueueId, ReplicaId, Term
from raftq.base.limits import KIB, LOWEST_LIVE_LEVEL, MIB
from raftq.broker.metadata import MetadataMachine
from raftq.broker.queue.commands.recovery_commands import LostRange
from raftq.broker.server.replicas import replica_manifest
from raftq.broker.server.replicas.replica_manifest import ManifestEntry
from raftq.broker.server.replicas.salvaged_log import SalvagedBodies, copy_bytes, replayed, salvage_log
from raftq.errors import InvalidArgument, RaftqError
from raftq.log.host.identity import Identity, group_directory
from raftq.log.raft import Membership
from raftq.log.storage.offline_reader import read_replica
from raftq.log.storage.salvage import SalvagedLog
from raftq.log.storage.walk import Condition

_LISTED_RANGES: Final = 10
"""For each partition. The JSON output has all."""

_APPENDED_BYTES: Final = 64 * KIB
"""The room for the recovery's own entries and small files, in each group."""
_COPY_SLACK_BYTES: Final = 2 * MIB
_BYTES_PER_LOST_RANGE: Final = 32


class LostMessages(NamedTuple):
    """The messages and entries that a replica is known to have lost."""

    ranges: tuple[LostRange, ...] = ()
    """The messages that the recovered state needs, and whose bodies are gone. They are discarded."""
    dropped: tuple[LostRange, ...] = ()
    """The messages that were sent in `dropped_entries`, as far as is known."""
    dropped_entries: range = range(0)
    """The entries from the first gap after the snapshot on."""

    @property
    def discarded_messages(self) -> int:
        return sum(each.stop - each.start for each in self.ranges)

    @property
    def messages(self) -> int:
        """The number of discarded and dropped messages."""
        return self.discarded_messages + sum(each.stop - each.start for each in self.dropped)

    def describe(self, name_of: Callable[[QueueId], str]) -> Iterator[str]:
        """Describe the loss, in one line for each partition."""
        for partition, offsets in by_partition(self.ranges, name_of):
            yield f"lost messages of {partition}: {offsets}"
        if self.dropped_entries:
            yield (
                f"entries {self.dropped_entries[0]} to {self.dropped_entries[-1]} are dropped, because "
                "the first of them is lost. Whatever they did is undone, although it may have been "
                "acknowledged"
            )
        for partition, offsets in by_partition(self.dropped, name_of):
            yield f"dropped messages of {partition}: {offsets}"


def by_partition(ranges: tuple[LostRange, ...], name_of: Callable[[QueueId], str]) -> Iterator[tuple[str, str]]:
    """Name each partition of these sorted ranges, and list its offsets."""
    for (queue, partition), of_partition in groupby(ranges, lambda each: each[:2]):
        rows = list(of_partition)
        listed = [
            str(each.start) if each.stop == each.start + 1 else f"{each.start} to {each.stop - 1}"
            for each in rows[:_LISTED_RANGES]
        ]
        if len(rows) > _LISTED_RANGES:
            listed.append(f"and more up to {rows[-1].stop - 1}")
        name = name_of(queue)
        subject = f"queue {name!r} (id {queue})" if name else f"queue {queue}"
        count = sum(each.stop - each.start for each in rows)
        yield f"{subject}, partition {partition}", f"offsets {', '.join(listed)} ({count} in all)"


class ReplicaReport(NamedTuple):
    """What the inspection found in one replica's directory. The log is described as a recovery would keep it."""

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
    """The last one that it knows, committed or not."""
    problems: tuple[str, ...]
    obstacle: str
    """Why it cannot be recovered; empty if it can."""
    is_in_transit: bool = False
    """A queue group's replica that was still arriving on this node, or had left it."""
    losses: LostMessages = LostMessages()
    was_voter: bool = False
    """Whether it is a voter in its newest snapshot, or in any entry that its log still has."""
    needs_consent: bool = False
    """Whether a recovery gives up data that this replica should have, and so needs `--accept-loss`."""
    needed_bytes: int = 0
    """The free disk space that its recovery takes."""
    published: int = 0
    """The number of offsets that its partitions have assigned, by which survivors are compared."""
    is_log_sound: bool = True
    """Whether its log has no damage. It may still have lost messages from its kept files."""
    unmarked_messages: int = 0
    """The number of messages that were sent in its `unmarked` entries."""
    forgotten: tuple[LostRange, ...] = ()
    """The messages that are lost with their queue if group 0 is recovered from this directory."""
    next_queue: int = 0
    """For group 0, the lowest queue id that it does not know."""
    queues: tuple[QueueId, ...] = ()
    """The queues of which it has messages."""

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


class SalvagedReplica:
    """What a recovery keeps of one replica: its log and, in a queue group, its messages.

    Raises: RaftqError if its state cannot be loaded; OSError.
    """

    def __init__(self, group: GroupId, log: SalvagedLog) -> None:
        self.log = log
        self.bodies = bodies = None if group == METADATA_GROUP else SalvagedBodies(log)
        self.losses = LostMessages(
            ranges=bodies.lost if bodies else (),
            dropped=bodies.dropped() if bodies else (),
            dropped_entries=range(log.last.index + 1, log.known_index + 1),
        )
        # Any recovery loses what the replica never had, or has lost with the end of its log.
        is_log_cut = log.last.index < log.stored.last_index or not log.stored.segments
        may_be_cut = bool(log.read_errors) and not log.is_as_stored
        self.needs_consent = is_log_cut or may_be_cut or bool(self.losses.ranges)
        is_elsewhere = log.directory != group_directory(group)
        moves_bodies = bodies is not None and (bodies.truncates or bool(bodies.unreadable_files))
        self.needs_copy = is_elsewhere or not log.is_as_stored or moves_bodies

    def needed_bytes(self) -> int:
        """The free disk space that the recovery takes. Raises: OSError."""
        size = _APPENDED_BYTES + _BYTES_PER_LOST_RANGE * len(self.losses.ranges)
        if self.bodies is not None:
            size += self.bodies.moved_bytes + self.bodies.moved_bytes // 20
        if self.needs_copy:
            size += _COPY_SLACK_BYTES + copy_bytes(self.log, self.bodies)
            if not self.log.is_replayable:
                size += self._second_snapshot_bytes()
        return size

    def _second_snapshot_bytes(self) -> int:
        if self.bodies is None:  # The metadata is no larger than its snapshot and its log.
            return copy_bytes(self.log, None)
        return sum(map(len, self.bodies.replay.machine.snapshot()))


def loses_users(disk: Disk, log: SalvagedLog, identity: Identity) -> bool:
    """Whether damage to this metadata log has taken all users of a cluster that had some. Raises: OSError."""
    if "access-control" not in disk.names("") or log.is_as_stored:
        return False
    machine = MetadataMachine(identity.first_cluster, identity.first_members())
    with suppress(RaftqError):
        replayed(log, machine)
    return not machine.is_secured


def stored_copies(disk: Disk, group: GroupId, *, aside_only: bool) -> Iterator[tuple[str, Index]]:
    """Name and last index of each directory of the group, those moved aside included."""
    own = group_directory(group)
    names = [name for name in replica_manifest.list_moved_aside(disk) if name.startswith(f"{own}.")]
    for name in names if aside_only or not disk.names(own) else [own, *names]:
        yield name, read_replica(disk.names(name), partial(_open_in, disk, name)).last_index


def _open_in(disk: Disk, directory: str, name: str) -> File:
    return disk.open(f"{directory}/{name}")


def inspect_all(disk: Disk, identity: Identity, entries: dict[GroupId, ManifestEntry]) -> list[ReplicaReport]:
    """Inspect every replica, in group order. Reads each log to its end. Raises: OSError."""
    inspection = Inspection(disk, identity, entries)
    return [inspection.own_replica(group) for group in replica_manifest.groups_here(disk)]


class Inspection:
    """Reports on the replicas of one data directory, whose manifest has `entries`."""

    def __init__(self, disk: Disk, identity: Identity, entries: dict[GroupId, ManifestEntry]) -> None:
        self._disk = disk
        self._identity = identity
        self._entries = entries
        self._metadata_log = cache(partial(self._log, METADATA_GROUP))
        self._metadata = cache(self._replay_metadata)

    def own_replica(self, group: GroupId) -> ReplicaReport:
        """Inspect the group's own directory. Raises: OSError."""
        row = self._entries.get(group, replica_manifest.NOTHING)
        if group == METADATA_GROUP:
            return self._report(group, row.replica or self._identity.metadata_replica(), self._metadata_log())
        report = self._report(group, row.replica, self._log(group))
        if not row.is_finished:
            obstacle = "its directory was still being created, or was being deleted"
            return report._replace(obstacle=obstacle, is_in_transit=group in self._entries)
        # A voter whose damage hides its vote must not be left out unnoticed.
        knows_members = bool(report.membership.voters) and not report.losses.dropped_entries
        is_sure = knows_members or report.condition == "ok"
        return report._replace(is_in_transit=is_sure and not report.is_established)

    def moved_aside(self, group: GroupId, directory: str) -> ReplicaReport:
        """Inspect a directory that was moved aside. Raises: OSError."""
        log = salvage_log(self._disk, directory, incarnation=replica_manifest.incarnation_in(directory))
        return self._report(group, NOBODY, log)

    def _log(self, group: GroupId) -> SalvagedLog:
        own = self._entries.get(group, replica_manifest.NOTHING).incarnation
        incarnation = own or self._identity.incarnation
        return salvage_log(self._disk, group_directory(group), incarnation=incarnation)

    def _report(self, group: GroupId, replica: ReplicaId, log: SalvagedLog) -> ReplicaReport:
        stored = log.stored
        history = log.memberships()
        _, membership = history[-1]
        is_amnesiac = stored.condition is Condition.AMNESIAC or replica_manifest.AMNESIAC in log.names
        is_amnesiac |= log.has_lost_newest_segment
        gaps = [f"entries {first} to {last} are lost here" for first, last in log.gaps()]
        if log.has_lost_newest_segment:
            gaps.append(f"its newest segment is missing, with any entries after {log.known_index}")
        report = ReplicaReport(
            group=group,
            replica=replica,
            condition="amnesiac" if is_amnesiac else stored.condition.value,
            term=log.term,
            first_index=Index(log.base.index + 1),
            last_index=log.last.index,
            last_term=log.last.term,
            last_chain=log.last.chain,
            commit_index=log.commit_index,
            membership=membership,
            problems=(*stored.problems, *(() if log.is_as_stored else gaps)),
            obstacle="",
            was_voter=any(each.is_voter(replica) for _, each in history),
            is_log_sound=log.is_as_stored,
        )
        if not membership.voters:
            return report._replace(obstacle="it does not know the members of its group")
        if group == METADATA_GROUP:
            kept = [each for index, each in history if index <= log.last.index]
            if replica not in kept[-1].members():
                return report._replace(obstacle="its log ends before this node joined")
        try:
            salvaged = SalvagedReplica(group, log)
        except RaftqError as error:
            return report._replace(obstacle=f"its state cannot be loaded: {error}")
        is_damaged = report.condition == "ok" and salvaged.needs_consent
        forgotten = self._forgotten(salvaged.bodies)
        return report._replace(
            condition="damaged" if is_damaged else report.condition,
            problems=(*report.problems, *self._consequences(salvaged, forgotten)),
            losses=salvaged.losses,
            needs_consent=salvaged.needs_consent,
            needed_bytes=salvaged.needed_bytes(),
            published=salvaged.bodies.published if salvaged.bodies else 0,
            unmarked_messages=salvaged.bodies.count_unmarked() if salvaged.bodies else 0,
            forgotten=forgotten,
            next_queue=self._metadata().next_queue if group == METADATA_GROUP else 0,
            queues=tuple(sorted({each.queue for each in salvaged.bodies.retained()})) if salvaged.bodies else (),
        )

    def _consequences(self, salvaged: SalvagedReplica, forgotten: tuple[LostRange, ...]) -> Iterator[str]:
        for path, error in salvaged.log.read_errors.items():
            yield (
                f"{path} cannot be read ({error}), and counts as damaged. If the error can pass or "
                "be fixed, do that before you accept any loss"
            )
        yield from salvaged.losses.describe(self._queue_name)
        if salvaged.bodies is None and salvaged.losses.dropped_entries:
            yield (
                "queues and users that the dropped entries created or changed go back to their "
                "earlier state; check them before clients connect"
            )
        if salvaged.bodies is None and loses_users(self._disk, salvaged.log, self._identity):
            yield "all users are lost: the node admits nobody until you start it with --admin-password-file"
        for partition, offsets in by_partition(forgotten, self._queue_name):
            yield f"lost with their queue if group 0 is recovered here: {partition}: {offsets}"
        if salvaged.bodies and salvaged.bodies.commands() and self._identity.level < LOWEST_LIVE_LEVEL:
            yield f"its recovery raises the feature level to {LOWEST_LIVE_LEVEL}, which every node must then support"

    def _forgotten(self, bodies: SalvagedBodies | None) -> tuple[LostRange, ...]:
        """The messages of queues that this directory's replica of group 0 does not know, or has lost."""
        if bodies is None or METADATA_GROUP not in replica_manifest.groups_here(self._disk):
            return ()
        try:
            self._metadata_log()
        except OSError:  # Group 0 cannot be recovered here then.
            return ()
        metadata = self._metadata()
        return tuple(
            each
            for each in bodies.retained()
            if metadata.queue_by_id(each.queue) is None and not metadata.was_deleted(each.queue)
        )

    def _queue_name(self, queue: QueueId) -> str:
        found = self._metadata().queue_by_id(queue)
        return "" if found is None else found.name

    def _replay_metadata(self) -> MetadataMachine:
        """The metadata as far as this directory has them."""
        machine = MetadataMachine(self._identity.first_cluster, self._identity.first_members())
        with suppress(RaftqError, OSError):
            replayed(self._metadata_log(), machine)
        return machine


class UnmarkedTail(NamedTuple):
    """The end of a log that is not known to be committed."""

    entries: int = 0
    messages: int = 0


class SurvivorReport(NamedTuple):
    """What one data directory can contribute to a recovery."""

    node: str
    origin: str
    """The id that its cluster was created with."""
    positions: dict[GroupId, tuple[int, int]]
    """Last term and last index of each replica that can be recovered."""
    lost: Mapping[GroupId, int] = {}
    """The number of messages that each replica needs and lacks."""
    published: Mapping[GroupId, int] = {}
    """The number of offsets that each replica has assigned."""
    unmarked: Mapping[GroupId, UnmarkedTail] = {}
    next_queue: int = 0
    """The lowest queue id that its group 0 does not know."""
    queues: Mapping[GroupId, Sequence[int]] = {}
    """The queues of which each replica has messages."""


class RecoveryAssignment(NamedTuple):
    """One survivor's part in the recovery of a whole cluster."""

    groups: list[GroupId]
    """To recover here. With the metadata group the cluster continues from this node; otherwise it rejoins."""
    sources: dict[GroupId, str]
    """The node that each group is taken from."""


def survivor(node: str, origin: int, reports: Sequence[ReplicaReport]) -> SurvivorReport:
    usable = [each for each in reports if not each.obstacle]
    return SurvivorReport(
        node,
        f"{origin:032x}",
        positions={each.group: (each.last_term, each.last_index) for each in usable},
        lost={each.group: each.losses.discarded_messages for each in usable},
        published={each.group: each.published for each in usable if each.published},
        unmarked={each.group: UnmarkedTail(each.unmarked, each.unmarked_messages) for each in usable},
        next_queue=max((each.next_queue for each in usable), default=0),
        queues={each.group: each.queues for each in usable},
    )


def share_of(own: SurvivorReport, survivors: Sequence[SurvivorReport]) -> RecoveryAssignment:
    """Return what `own` must recover. The same reports give every survivor the same sources.

    Raises: InvalidArgument.
    """
    names = [each.node for each in survivors]
    if twice := [name for name in names if names.count(name) > 1]:
        raise InvalidArgument(f"node {twice[0]!r} is reported twice; keep its newest report only")
    if empty := [each.node for each in survivors if not each.origin.strip("0")]:
        raise InvalidArgument(
            f"node {empty[0]!r} is empty or waits to be replaced; leave its report out. If it was "
            "prepared to rejoin, use --undo-rejoin on it and collect its report again"
        )
    if foreign := [each.node for each in survivors if each.origin != own.origin]:
        raise InvalidArgument(
            f"node {foreign[0]!r} belongs to another cluster than node {own.node!r}; leave its report out"
        )
    if own.node not in names:
        raise InvalidArgument(
            f"node {own.node!r} is not among the survivors ({', '.join(names) or 'none'}); add the "
            "output of `raftq cluster recover --data DIR --json`, and use one file on every node"
        )
    reported = survivors[names.index(own.node)]
    if (own.positions, own.lost) != (reported.positions, reported.lost):
        raise InvalidArgument(
            f"the data directory of node {own.node!r} has changed since its report. If it was "
            "recovered, start it; otherwise stop all survivors and collect their reports again"
        )
    first = _best(survivors, METADATA_GROUP, preferred="")
    if not first:
        raise InvalidArgument(
            "no survivor has a usable replica of group 0; keep their data directories, from which "
            "`raftq export` can still read messages"
        )
    groups = sorted({group for each in survivors for group in each.positions})
    sources = {group: _best(survivors, group, preferred=first) for group in groups}
    return RecoveryAssignment([group for group in groups if sources[group] == own.node], sources)


def forgotten_queues(survivors: Sequence[SurvivorReport], sources: Mapping[GroupId, str]) -> list[str]:
    """Describe the queues whose messages the chosen replicas have, and which the chosen group 0 does not know.

    No single directory shows that loss, because group 0 may come from another node than the messages.
    """
    by_node = {each.node: each for each in survivors}
    metadata = by_node[sources[METADATA_GROUP]]
    return [
        f"group {group} on {node} has messages of queue {queue}, which group 0 on {metadata.node} does not know"
        for group, node in sources.items()
        for queue in by_node[node].queues.get(group, ())
        if 0 < metadata.next_queue <= queue
    ]


def _best(survivors: Sequence[SurvivorReport], group: GroupId, *, preferred: str) -> str:
    """The node whose replica loses the least; empty if none has the group.

    Without damage, that is the newest log by Raft's rule. A replica loses the messages whose bodies it lacks,
    and what the newest log has beyond their common part. A log that ends in an older term may be a deposed leader's,
    whose uncommitted end must not make up for the acknowledged messages that it lacks.
    """
    holders = sorted((each for each in survivors if group in each.positions), key=lambda each: each.node)
    if not holders:
        return ""
    newest = max(holders, key=lambda each: each.positions[group])

    def rank(survivor: SurvivorReport) -> tuple[int, tuple[int, int], bool]:
        position = survivor.positions[group]
        last_term, last_index = position
        newest_term, newest_index = newest.positions[group]
        doubtful = survivor.unmarked.get(group, UnmarkedTail()) if last_term < newest_term else UnmarkedTail()
        behind = max(newest_index - (last_index - doubtful.entries), 0)
        if group in survivor.published:
            common_messages = survivor.published[group] - doubtful.messages
            behind = max(behind, newest.published.get(group, 0) - common_messages)
        return -(survivor.lost.get(group, 0) + behind), position, survivor.node == preferred

    return max(holders, key=rank).node
