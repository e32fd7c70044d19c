"""Reads a cluster's Raft groups and queues offline, by replaying the files of its metadata group.

Queue logs name queues only by id, and still refer to queues that were deleted. Offline tools get the
names, and the list of replicas that must exist, from this catalog. If the metadata log is truncated,
its snapshot holds those deleted queues.

- One readable replica is enough. The most advanced is tried first, and a damaged one is skipped.
- Replicas of different clusters give an empty catalog. Their ids overlap, so any name might be wrong.
- An empty catalog is no error here. Each caller decides whether it can do without one.
"""

from collections.abc import Iterable, Mapping
from typing import Final, NamedTuple, Self

from raftq.base.ids import METADATA_GROUP, Index, QueueId
from raftq.base.security.permissions import SYSTEM_QUEUES
from raftq.broker.metadata import MetadataMachine, queue_history
from raftq.broker.metadata.table_rows import Group, PastMove, Queue
from raftq.errors import Busy, ClusterMismatch, Corrupted, QueueNotFound
from raftq.past import replica_directory as directories
from raftq.past.inventory import ReplicaFiles, scan

_ATTEMPTS: Final = 3
_NAMES_IN_ERROR: Final = 20


class NameClaim(NamedTuple):
    """Orders the queues that have had one name, so that the name stands for the greatest.

    Ids do not tell. After a restore they restart lower, and a log archive still lists the lost queues. A restore can
    also bring back a deleted queue, which then has the name again, although a newer queue had it meanwhile.
    """

    is_undeleted: bool
    created_at: int
    queue: int

    @classmethod
    def of(cls, queue: int, created_at: int, deleted_at: int | None, *, moment: int | None) -> Self:
        """A queue's claim at a log time or, for None, at the end of the logs."""
        is_undeleted = deleted_at is None or (moment is not None and moment < deleted_at)
        return cls(is_undeleted=is_undeleted, created_at=created_at, queue=queue)


class Catalog(NamedTuple):
    """What the metadata group knows. All tables are empty if it cannot be read."""

    groups: dict[int, Group]
    queues: dict[int, Queue]
    """The queues by id, including the deleted ones that a queue log may refer to."""
    moves: Mapping[int, tuple[PastMove, ...]] = {}
    """By queue id, the moves of its partitions between groups that took effect or were cancelled."""
    created_at: Mapping[int, int] = {}
    """By queue id, the log time of its creation, or 0 if that is unknown."""
    deleted_at: Mapping[int, int] = {}
    """By the id of each deleted queue, the log time of its deletion."""

    @property
    def is_secured(self) -> bool:
        """Whether the cluster has users. Only then do its nodes create the system queues."""
        return any(queue.name in SYSTEM_QUEUES for queue in self.queues.values())

    @property
    def moved(self) -> frozenset[tuple[int, int]]:
        """The queue and partition of each move."""
        return frozenset((queue, move.partition) for queue, moves in self.moves.items() for move in moves)

    @property
    def groups_in_moves(self) -> frozenset[int]:
        """The sources and targets of all moves. Group 0 stands for another cluster, and is left out."""
        moves = (move for queue_moves in self.moves.values() for move in queue_moves)
        return frozenset(group for move in moves for group in (move.source, move.target) if group)

    def groups_of(self, queue: int) -> frozenset[int]:
        """The groups that have a partition of the queue, or had one."""
        sources = (move.source for move in self.moves.get(queue, ()))
        former = (group for group in sources if group and group in self.groups)
        return frozenset((*self.queues[queue].groups, *former))

    @property
    def names(self) -> dict[int, str]:
        return {number: queue.name for number, queue in self.queues.items()}

    def queue_id(self, name: str, *, before: int | None = None) -> int:
        """The id of the newest queue with this name; a number that names no queue is an id.

        Queues that were created before the log time `before` are preferred.

        Raises: QueueNotFound.
        """
        named = [number for number, queue in self.queues.items() if queue.name == name]
        if named:
            claims = [
                NameClaim.of(number, self.created_at.get(number, 0), self.deleted_at.get(number), moment=before)
                for number in named
            ]
            earlier = [claim for claim in claims if before is None or claim.created_at < before]
            if earlier:
                return max(earlier).queue
            return min(named, key=lambda number: (self.created_at.get(number, 0), number))
        if name.isdecimal():
            # Without a catalog, any id may exist.
            may_exist = not self.groups or int(name) <= max(self.queues, default=0)
            if may_exist:
                return int(name)
        if not self.groups:
            raise QueueNotFound(
                f"cannot look up queue {name!r}: that needs the file 'node' and group-0 of exactly one cluster"
            )
        names = sorted(set(self.names.values()))[:_NAMES_IN_ERROR]
        listed = ", ".join(names) if names else "none"
        raise QueueNotFound(f"these logs have no queue {name!r}; they have: {listed}")


class Metadata(NamedTuple):
    """The groups, and the queues with their history. Both are empty if no replica can be read."""

    groups: dict[int, Group]
    queues: dict[QueueId, queue_history.KnownQueue]


class _ReplayedMetadata(NamedTuple):
    """One metadata replica, replayed from the entry after `start` to its end."""

    start: Index
    groups: dict[int, Group]
    queues: dict[QueueId, queue_history.KnownQueue]


def read_catalog(replicas: Iterable[ReplicaFiles]) -> Catalog:
    """The catalog from the metadata replicas among `replicas`."""
    return catalog_from(read_metadata(replicas))


def catalog_from(metadata: Metadata) -> Catalog:
    queues: dict[int, Queue] = {}
    created_at: dict[int, int] = {}
    deleted_at: dict[int, int] = {}
    moves: dict[int, tuple[PastMove, ...]] = {}
    for queue_id, recorded in metadata.queues.items():
        queues[queue_id] = recorded.queue
        created_at[queue_id] = recorded.history.created_at
        if recorded.history.definition:
            deleted_at[queue_id] = recorded.history.deleted_at
        if recorded.history.moves:
            moves[queue_id] = recorded.history.moves
    return Catalog(metadata.groups, queues, moves, created_at, deleted_at)


def read_metadata(replicas: Iterable[ReplicaFiles]) -> Metadata:
    """Replay the most advanced readable metadata replica, if all belong to one cluster."""
    candidates = []
    clusters = set()
    for files in replicas:
        if files.group == METADATA_GROUP and files.node.identity is not None:
            candidates.append(files)
            clusters.add(files.node.identity.cluster)
    if len(clusters) != 1:
        return Metadata(groups={}, queues={})
    candidates.sort(key=lambda files: (-files.replica.commit_index, -files.replica.last_index))
    best: _ReplayedMetadata | None = None
    for files in candidates:
        if best is None:
            best = _try_replay(files)
        elif files.replica.commit_index < best.start:
            # This node has been down since before the others truncated their logs. Its queue logs may
            # refer to queues that they have forgotten, so its queues are added to theirs.
            older = _try_replay(files)
            if older is not None:
                best = best._replace(start=older.start, queues=older.queues | best.queues)
    if best is None:
        return Metadata(groups={}, queues={})
    return Metadata(best.groups, best.queues)


def _try_replay(files: ReplicaFiles) -> _ReplayedMetadata | None:
    """Replay one replica, or return None if it is unreadable. Raises: Busy.

    A running node may compact its log during the replay, so its replica is scanned and tried again.
    """
    attempts = _ATTEMPTS if files.node.running else 1
    for attempt in range(attempts):
        try:
            if attempt > 0:
                files = scan(files.node, files.group, keep_snapshots=True)
            return _replay(files)
        except Busy:
            if attempt == attempts - 1:
                raise
        except Corrupted, ClusterMismatch, FileNotFoundError:
            continue
    return None


def _replay(files: ReplicaFiles) -> _ReplayedMetadata:
    identity = files.node.identity
    starts = directories.starts(files.directory, files.replica)
    if identity is None or not starts or not files.replica.incarnation:
        raise Corrupted(f"{files.directory} cannot be replayed")
    # A replay from the oldest snapshot shows the most queues that were deleted since.
    start = starts[0]
    machine = MetadataMachine(identity.first_cluster, identity.first_members())
    replay = directories.begin(files.directory, files.replica, machine, start)
    # From here on, the state machine notes every queue in `rows`, and never removes one from there.
    rows = machine.collect_history()
    # The replay goes past the commit index that the files record. That index is written with a later
    # entry, so after a crash the last committed entries lie beyond it, and their queues would be unknown.
    for entry in directories.entries(files.directory, files.replica, start):
        replay.apply(entry)
    # The replayed entries may have added the history of queues that were deleted before an upgrade.
    for row in machine.queue_history.values():
        queue_history.merge(rows, row)
    groups: dict[int, Group] = {group.group: group for group in machine.groups()}
    return _ReplayedMetadata(start.index, groups, queue_history.known_queues(machine.queues(), rows))
