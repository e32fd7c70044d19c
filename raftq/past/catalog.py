"""The groups and queues of a cluster, replayed from the files of its metadata group.

The log may be truncated. Its snapshot then holds the deleted queues that a queue log refers to.
"""

from collections.abc import Iterable, Mapping
from typing import Final, NamedTuple

from raftq.errors import Busy, ClusterMismatch, Corrupted, QueueNotFound
from raftq.ids import METADATA_GROUP, Index, QueueId
from raftq.metadata import MetadataMachine, history
from raftq.metadata.records import Group, PastMove, Queue
from raftq.past import directory as directories
from raftq.past.inventory import ReplicaFiles, scan

_ATTEMPTS: Final = 3


class Catalog(NamedTuple):
    """Both tables are empty when the metadata group cannot be read."""

    groups: dict[int, Group]
    queues: dict[int, Queue]
    """By id, including the deleted queues that a queue log may refer to."""
    moves: Mapping[int, tuple[PastMove, ...]] = {}
    """By queue id, the moves that were switched or cancelled."""

    @property
    def moved(self) -> frozenset[tuple[int, int]]:
        """The queue and partition of each move."""
        return frozenset(
            (queue, each.partition) for queue, all_of in self.moves.items() for each in all_of
        )

    @property
    def groups_in_moves(self) -> frozenset[int]:
        moves = (each for all_of in self.moves.values() for each in all_of)
        return frozenset(group for each in moves for group in (each.source, each.target) if group)

    def groups_of(self, queue: int) -> frozenset[int]:
        """The groups that have a partition of the queue, or had one."""
        former = (each.source for each in self.moves.get(queue, ()) if each.source in self.groups)
        return frozenset((*self.queues[queue].groups, *filter(None, former)))

    @property
    def names(self) -> dict[int, str]:
        return {number: queue.name for number, queue in self.queues.items()}

    def queue_id(self, name: str) -> int:
        """The id of the newest queue with this name; a number that names no queue is an id.

        Raises: QueueNotFound.
        """
        named = [number for number, queue in self.queues.items() if queue.name == name]
        if named:
            return max(named)
        if name.isdecimal() and (not self.groups or int(name) <= max(self.queues, default=0)):
            return int(name)
        if not self.groups:
            raise QueueNotFound(
                f"cannot look up queue {name!r}: that needs the file 'node' and group-0 of "
                "exactly one cluster"
            )
        known = ", ".join(sorted(set(self.names.values()))[:20]) or "none"
        raise QueueNotFound(f"these logs have no queue {name!r}; they have: {known}")


class _Replayed(NamedTuple):
    """One metadata replica, replayed from the entry after `start` to its end."""

    start: Index
    groups: dict[int, Group]
    queues: dict[QueueId, history.KnownQueue]


def read_catalog(replicas: Iterable[ReplicaFiles]) -> Catalog:
    """Replay the most advanced readable metadata replica, if all belong to one cluster."""
    groups, known = read_metadata(replicas)
    return Catalog(
        groups,
        {number: each.queue for number, each in known.items()},
        {number: each.history.moves for number, each in known.items() if each.history.moves},
    )


def read_metadata(
    replicas: Iterable[ReplicaFiles],
) -> tuple[dict[int, Group], dict[QueueId, history.KnownQueue]]:
    """The groups, and the queues with their history; both empty if no replica can be read."""
    candidates = [each for each in replicas if each.group == METADATA_GROUP and each.node.identity]
    if len({each.node.identity.cluster for each in candidates if each.node.identity}) != 1:
        return {}, {}
    candidates.sort(key=lambda each: (-each.replica.commit_index, -each.replica.last_index))
    best: _Replayed | None = None
    for files in candidates:
        if best is None:
            best = _try_replay(files)
        # The logs of a node that has been down for long may refer to queues that the others forgot.
        elif files.replica.commit_index < best.start and (older := _try_replay(files)):
            best = best._replace(start=older.start, queues=older.queues | best.queues)
    return ({}, {}) if best is None else (best.groups, best.queues)


def _try_replay(files: ReplicaFiles) -> _Replayed | None:
    """A running node may truncate its log during the replay, which then starts again."""
    attempts = _ATTEMPTS if files.node.running else 1
    for attempt in range(attempts):
        try:
            return _replay(scan(files.node, files.group, keep_snapshots=True) if attempt else files)
        except Busy:
            if attempt == attempts - 1:
                raise
        except (Corrupted, ClusterMismatch, FileNotFoundError):
            continue
    return None


def _replay(files: ReplicaFiles) -> _Replayed:
    identity = files.node.identity
    starts = directories.starts(files.directory, files.replica)
    if identity is None or not starts or not files.replica.incarnation:
        raise Corrupted(f"{files.directory} cannot be replayed")
    machine = MetadataMachine(identity.first_cluster, identity.first_members())
    replay = directories.begin(files.directory, files.replica, machine, starts[0])
    rows = machine.collect_history()
    # Read past the commit mark: after a crash, the last committed entries lie beyond it.
    for entry in directories.entries(files.directory, files.replica, starts[0]):
        replay.apply(entry)
    # The replayed entries may include the history of queues from before an upgrade.
    for row in machine.queue_history.values():
        history.merge(rows, row)
    groups: dict[int, Group] = {group.group: group for group in machine.groups()}
    return _Replayed(starts[0].index, groups, history.known_queues(machine.queues(), rows))
