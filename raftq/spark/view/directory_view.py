"""Finds the kinds of the messages in data directories, by replaying each Raft group up to its last committed entry.

A commit is recorded by the next write, so the files of a stopped cluster do not mark its last confirmed messages.
Those count as committed if a majority of the group's replicas has them, and none has a later leader's entry instead.
"""

from bisect import bisect_left
from collections.abc import Collection, Iterator, Sequence
from contextlib import suppress
from typing import Final, NamedTuple

from raftq.base.batch import Stamp
from raftq.base.ids import METADATA_GROUP, PartitionNumber
from raftq.base.limits import OFFSET_MAX
from raftq.broker.queue.commands import layout
from raftq.broker.queue.machine import QueueMachine
from raftq.broker.queue.state.partition import Partition
from raftq.broker.queue.structures.ranges import RangeSet
from raftq.client.reading.absent_offsets import NOTHING_ABSENT, OffsetSet
from raftq.errors import Busy, Corrupted, RaftqError
from raftq.log.raft.entry import COMMANDS, commands
from raftq.past import replica_directory as directories
from raftq.past.log_events import partitions_in_service
from raftq.past.partition_routes import state_of
from raftq.past.replica_directory import Chains, entry_at
from raftq.spark.logs.event_scan import apply
from raftq.spark.logs.log_rows import entry_publishes, entry_rows, publishes
from raftq.spark.logs.node_source import NodeSource
from raftq.spark.logs.read_plan import PlannedReplica, by_group, distinct_chunks, most_recent
from raftq.spark.view.message_kinds import Kind, OnDamage, PartitionKinds, QueueKinds, fail, kinds_in_state

_Key = tuple[int, int]
_ENDING: Final = frozenset((layout.DROP, layout.MOVE))
"""The kinds of command that can take a partition out of a group."""
_FORGOTTEN: Final = PartitionKinds({Kind.UNKNOWN: OffsetSet([(0, OFFSET_MAX)])}, start=OFFSET_MAX)
"""A partition that was deleted before the oldest snapshot."""


def kinds_in_directories(source: NodeSource, on_damage: OnDamage = fail) -> QueueKinds:
    """The kinds of the source's partitions. If `on_damage` returns, those of that group are left out.

    Raises: Busy if a running node has replaced the files.
    """
    catalog = source.catalog
    witnesses = by_group([*source.planned, *source.unselected])
    groups = {
        group: _GroupStates(source, members, witnesses[group])
        for group, members in source.groups.items()
        if group != METADATA_GROUP
    }
    found: dict[_Key, _Found] = {}
    for group, states in list(groups.items()):
        try:
            states.add_last(found, from_oldest=False)
        except Corrupted as error:
            on_damage(Corrupted(f"group {group} cannot be replayed, so its duplicates are not known: {error}"))
            del groups[group]
    kinds: QueueKinds = {}
    for queue_id, queue in catalog.queues.items():
        if source.queues is not None and queue_id not in source.queues:
            continue
        for number, home in enumerate(queue.groups):
            if (queue_id, number) in found:
                continue
            for group in catalog.groups_of(queue_id) & groups.keys():
                with suppress(Corrupted):
                    groups[group].add_last(found, from_oldest=True)
            if home in groups:
                kinds[queue_id, number] = _FORGOTTEN if queue_id in catalog.deleted_at else PartitionKinds(end=0)
    return kinds | {key: each.kinds for key, each in found.items()}


def diverged_replicas(source: NodeSource) -> frozenset[tuple[str, int]]:
    """The node and group of each replica whose log ends with entries that the most recent one does not have."""
    newest = {group: most_recent(members) for group, members in by_group([*source.planned, *source.unselected]).items()}
    return frozenset((one.node, one.group) for one in source.planned if not _begins(one, newest[one.group]))


def committed_through(replicas: Sequence[PlannedReplica], voters: int) -> int:
    """The last entry of a group that its files prove to be committed."""
    best = most_recent(replicas)
    marked, newest = best.marked_through, best.replica.last_index
    own = Chains(best.directory, best.replica)

    def shared_through(other: PlannedReplica) -> int:
        chains, tail = Chains(other.directory, other.replica), range(marked + 1, newest + 1)
        return marked + bisect_left(tail, True, key=lambda index: chains.at(index) != own.at(index))

    shared = sorted(((shared_through(one), one) for one in replicas), key=lambda pair: -pair[0])
    if not 0 < voters < 2 * len(shared):
        return marked
    index, _ = shared[voters // 2]
    rivals = (one for through, one in shared if through < index)
    is_contested = any(_term_at(one, one.replica.last_index) > _term_at(best, index) for one in rivals)
    return marked if is_contested else index


def undecided_batches(source: NodeSource) -> Iterator[tuple[Stamp, int]]:
    """The newest batches, each with its log time, of which only an absent replica could tell whether they committed."""
    for group, replicas in by_group([*source.planned, *source.unselected]).items():
        row = source.catalog.groups.get(group)
        if row is None or group == METADATA_GROUP or len(replicas) >= len(row.created):
            continue
        # Running followers get an entry within moments. What a majority of them lacks is still being sent.
        if 2 * sum(one.running for one in replicas) > len(row.replicas):
            continue
        best = most_recent(replicas)
        for index in range(committed_through(replicas, len(row.replicas)) + 1, best.replica.last_index + 1):
            if entry := entry_at(best.directory, best.replica, index):
                yield from ((stamp, entry.log_time) for stamp, _, _ in entry_publishes(entry))


def _term_at(one: PlannedReplica, index: int) -> int:
    entry = entry_at(one.directory, one.replica, index)
    return entry.term if entry else 0


class _Found(NamedTuple):
    """The kinds from one state of a partition. The state with the highest `age` is the last."""

    age: tuple[int, int]
    kinds: PartitionKinds


class _GroupStates:
    """The last committed states of the partitions that one group has or had."""

    def __init__(
        self, source: NodeSource, members: Sequence[PlannedReplica], witnesses: Sequence[PlannedReplica]
    ) -> None:
        row = source.catalog.groups.get(members[0].group)
        self._source = source
        self._members = members
        self._best = most_recent(members)
        self._committed = self._best.marked_through
        if row is not None and _begins(self._best, most_recent(witnesses)):
            self._committed = committed_through(witnesses, len(row.replicas))
        self._has_replayed_all = False
        self._compacted = _CompactedPart(members)

    def add_last(self, found: dict[_Key, _Found], *, from_oldest: bool) -> None:
        """Replay from the newest snapshot, or from the oldest for partitions that are gone. Raises: Corrupted, Busy."""
        if self._has_replayed_all:
            return
        self._has_replayed_all = from_oldest
        errors: list[Exception] = []
        others = [one for one in self._members if one is not self._best]
        for one in (self._best, *sorted(others, key=lambda each: -each.replica.last_index)):
            try:
                for partition in self._states(one, from_oldest=from_oldest):
                    self._add(found, partition)
            except (Corrupted, Busy, FileNotFoundError) as error:
                errors.append(error)
            else:
                return
        if not all(isinstance(error, Corrupted) for error in errors):
            raise Busy(f"the files of group {self._best.group} changed while they were read; retry")
        raise errors[0]

    def _states(self, one: PlannedReplica, *, from_oldest: bool) -> Iterator[Partition]:
        """Yield the partitions before each entry that may take one away, and at the end. The objects are reused."""
        starts = directories.starts(one.directory, one.replica)
        if not starts:
            raise Corrupted(f"node {one.node} has no usable snapshot")
        start = starts[0 if from_oldest else -1]
        replay = directories.begin(one.directory, one.replica, QueueMachine(), start)
        for entry in directories.entries(one.directory, one.replica, start):
            if replay.index >= self._committed:
                break
            if entry.kind == COMMANDS and any(header and header[0] in _ENDING for header, _ in commands(entry)):
                yield from partitions_in_service(replay.machine)
            apply(replay, entry)
        if replay.index < self._committed:
            raise Corrupted(f"the log on node {one.node} ends at entry {replay.index}")
        yield from partitions_in_service(replay.machine)
        for queue in replay.machine.queues_in_transit():
            row = self._source.catalog.queues.get(queue)
            numbers = map(PartitionNumber, range(len(row.groups) if row else 0))
            yield from filter(None, (state_of(replay.machine, queue, number) for number in numbers))

    def _add(self, found: dict[_Key, _Found], partition: Partition) -> None:
        key, queues = (partition.queue, partition.number), self._source.queues
        age = (partition.last_move, partition.next_offset)
        if (queues is None or partition.queue in queues) and (key not in found or found[key].age <= age):
            skipped = self._source.copies.absent.get(key, NOTHING_ABSENT).skipped
            found[key] = _Found(
                age, kinds_in_state(partition, unstored=self._unstored(partition), also_skipped=skipped)
            )

    def _unstored(self, partition: Partition) -> Collection[tuple[int, int]]:
        """The offsets that compaction has taken. It spares what a log retains."""
        bounds, key = partition.bounds, (partition.queue, partition.number)
        if bounds.keep_from <= bounds.readable_from:
            return ()
        series = [each for log in self._source.copies.groups for each in log.activated().items()]
        moved = [stored.whole for each, stored in series if (each.queue, each.partition) == key]
        if not moved:
            return self._compacted.lacking(partition)
        lacking = [(bounds.readable_from, bounds.keep_from)]
        for whole in moved:
            lacking = [part for each in lacking for part in whole.missing(*each)]
        return lacking


def _begins(one: PlannedReplica, other: PlannedReplica) -> bool:
    """Whether the first log is the second, or the beginning of it."""
    return Chains(other.directory, other.replica).at(one.replica.last_index) == one.replica.last_chain


class _CompactedPart:
    """The batches in the old part of a group's log, where compaction may have removed some. It is read once."""

    def __init__(self, members: Sequence[PlannedReplica]) -> None:
        self._stored: dict[_Key, RangeSet] = {}
        self._ends: dict[_Key, int] = {}
        """The offset after each partition's last batch that was read, with or without its body."""
        chunks = list(distinct_chunks(members))
        self._unread = chunks[::-1]
        self._packed_through = max((chunk.indexes.stop for chunk in chunks if chunk.live.not_whole), default=0)
        for kept in (each for one in members for each in one.kept.ranges):
            for offsets in kept.offsets:
                self._stored.setdefault((kept.piece.queue, kept.piece.partition), RangeSet()).include(*offsets)

    def lacking(self, partition: Partition) -> list[tuple[int, int]]:
        bounds, key = partition.bounds, (partition.queue, partition.number)
        # Offsets below `passed` may have left the log. Its first batch of the partition shows which did.
        has_passed = bounds.readable_from < bounds.passed
        while self._unread and (
            self._unread[-1].indexes.start < self._packed_through or (has_passed and key not in self._ends)
        ):
            self._read_next()
        stop = self._ends.get(key, bounds.passed)
        if stop <= bounds.readable_from:
            return []
        return list(self._stored.get(key, RangeSet()).missing(bounds.readable_from, stop))

    def _read_next(self) -> None:
        for row in entry_rows(self._unread.pop()):
            with suppress(RaftqError):  # The read that follows reports the damage.
                for stamp, _, is_compacted in publishes(row):
                    key, stop = (stamp.queue, stamp.partition), stamp.base_offset + stamp.count
                    self._ends[key] = stop
                    if not is_compacted:
                        self._stored.setdefault(key, RangeSet()).include(stamp.base_offset, stop)
