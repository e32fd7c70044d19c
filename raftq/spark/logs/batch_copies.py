"""Chooses one copy of each batch that partition moves have duplicated, so that readers see each message once.

When a partition moves to another Raft group, that group imports its batches into its own log, and then
activates the import. So a batch can be in several logs, or several times in one. The original is preferred,
then the copy of the earliest move. But a whole batch always comes before the *singles*, the one-message
batches that a replica has split it into, and a batch with its body before a compacted one. So a compacted
batch may be chosen for only some of its messages. Batches of an import that was not activated are never chosen.

Tables, audits, exports and replays call `find_copies` and `choose`. That takes one pass over the logs of the
groups involved. This module does not import Spark.
"""

from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import NamedTuple

from raftq.base.batch import Stamp
from raftq.base.ids import METADATA_GROUP
from raftq.broker.queue.commands.move_commands import ABORT, ACTIVATE, BATCHES, FOLLOW
from raftq.broker.queue.structures.ranges import RangeSet
from raftq.errors import RaftqError
from raftq.log.raft.entry import Entry
from raftq.past.catalog import Catalog
from raftq.past.partition_routes import MoveStep, steps_in
from raftq.spark.logs.log_rows import Publish, entry_rows, publishes
from raftq.spark.logs.read_plan import LogPortion, PlannedReplica, by_group, portions
from raftq.spark.task_runner import IN_PROCESS, TaskRunner


class CopySeries(NamedTuple):
    """The batches from one of a partition's times in a group (numbered by `arrival`): imported, or not."""

    group: int
    queue: int
    partition: int
    arrival: int
    is_imported: bool

    @classmethod
    def of(cls, group: int, stamp: Stamp) -> "CopySeries":
        """The series of a batch. Its stamp, the header of its publish command, says where it belongs."""
        return cls(group, stamp.queue, stamp.partition, stamp.arrival, stamp.is_imported)


@dataclass
class StoredSeries:
    """What a log stores of one series."""

    move: int
    """The move that imported it; 0 for originals."""
    indexes: range
    whole: RangeSet = field(default_factory=RangeSet)
    """The offsets of the batches that have their bodies."""
    compacted: RangeSet = field(default_factory=RangeSet)
    singles: RangeSet = field(default_factory=RangeSet)
    """Those of `whole` that are in batches of one message."""

    def append(self, later: "StoredSeries") -> None:
        self.move = self.move or later.move
        self.indexes = range(min(self.indexes.start, later.indexes.start), later.indexes.stop)
        pairs = [(self.whole, later.whole), (self.compacted, later.compacted), (self.singles, later.singles)]
        for own, more in pairs:
            for start, stop in more:
                own.include(start, stop)

    def in_larger_batches(self) -> Iterator[tuple[int, int]]:
        """The ranges of `whole` that are in batches of several messages."""
        for start, stop in self.whole:
            yield from self.singles.missing(start, stop)


class GroupCopies(NamedTuple):
    """The batches of moved partitions in one log, and the commands (steps) of their moves."""

    group: int
    series: dict[CopySeries, StoredSeries]
    steps: list[MoveStep]
    moved: Collection[tuple[int, int]] | None
    """The partitions that were looked for; None for all."""

    def append(self, later: "GroupCopies") -> None:
        self.steps.extend(later.steps)
        for key, stored in later.series.items():
            self.series.setdefault(key, StoredSeries(0, stored.indexes)).append(stored)

    def covers(self, queue: int, partition: int) -> bool:
        return self.moved is None or (queue, partition) in self.moved

    def activations(self) -> dict[tuple[int, int], int]:
        """The index of each partition's last ACTIVATE."""
        steps = (each for each in self.steps if each.command.action == ACTIVATE)
        return {(command.queue, command.partition): index for command, index, _ in steps}

    def activated(self) -> dict[CopySeries, StoredSeries]:
        """The series that count: originals, and imports that were activated."""
        moves = {(s.move, s.queue, s.partition) for s, _, _ in self.steps if s.action == ACTIVATE}
        # A standby queue imports batches from another cluster with FOLLOW. They count once it is promoted.
        promoted = {(s.queue, s.partition) for s, _, _ in self.steps if s.is_promotion}
        moves |= {
            (s.move, s.queue, s.partition)
            for s, _, _ in self.steps
            if s.action == FOLLOW and (s.queue, s.partition) in promoted
        }
        # A log truncation may have removed the steps that name a series' move, but not the one that ends it.
        ends = [each for each in self.steps if each.command.action in (ACTIVATE, ABORT)]

        def ends_in_service(key: CopySeries, stored: StoredSeries) -> bool:
            later = (step for step, index, _ in ends if index >= stored.indexes.stop)
            end = next((each for each in later if (each.queue, each.partition) == key[1:3]), None)
            return end is not None and end.action == ACTIVATE and (end.is_promotion or not stored.move)

        return {
            key: stored
            for key, stored in self.series.items()
            if not key.is_imported or (stored.move, key.queue, key.partition) in moves or ends_in_service(key, stored)
        }


class CopyChoice(NamedTuple):
    """The offsets that each series of a moved partition supplies."""

    offsets: dict[CopySeries, RangeSet]
    passed_over: dict[CopySeries, RangeSet]
    """The offsets that a series stores, but that another supplies."""

    def includes(self, group: int, stamp: Stamp) -> bool:
        """Whether this batch is the chosen copy of its messages, or of some of them."""
        others = self.passed_over.get(CopySeries.of(group, stamp)) if self.passed_over else None
        if others is None:
            return not stamp.is_imported
        return others.first_missing(stamp.base_offset) < stamp.base_offset + stamp.count

    def supplied_by(self, group: int, stamp: Stamp) -> list[tuple[int, int]]:
        """The ranges of offsets that an included batch supplies. Only a compacted one may lack some."""
        start = stamp.base_offset
        stop = start + stamp.count
        others = self.passed_over.get(CopySeries.of(group, stamp)) if self.passed_over else None
        return [(start, stop)] if others is None else list(others.missing(start, stop))


def find_copies(
    planned: Sequence[PlannedReplica], catalog: Catalog, tasks: TaskRunner = IN_PROCESS
) -> list[GroupCopies]:
    """Read the groups that took part in a move. Without the metadata, that can be any group."""
    moved = catalog.moved if catalog.groups else None
    involved = catalog.groups_in_moves
    groups = {
        group: members
        for group, members in by_group(planned).items()
        if group != METADATA_GROUP and (moved is None or group in involved)
    }
    joined = {group: GroupCopies(group, {}, [], moved) for group in groups}
    work = [each for members in groups.values() for each in portions(members, once=True)]
    for part in tasks.stream(partial(_read_portion, each, moved) for each in work):
        joined[part.group].append(part)
    found = list(joined.values())
    has_moves = any(each.steps or any(key.arrival for key in each.series) for each in found)
    return found if has_moves or moved else []


def _read_portion(portion: LogPortion, moved: Collection[tuple[int, int]] | None) -> GroupCopies:
    found = GroupCopies(portion[0].group, {}, [], moved)
    for chunk in portion:
        for row in entry_rows(chunk):
            try:
                entry = row.found.entry if row.found else None
                note(found, row.index, entry, publishes(row))
            except RaftqError:  # The read that follows reports the damage.
                continue
    return found


def note(found: GroupCopies, index: int, entry: Entry | None, batches: Iterable[Publish]) -> None:
    """Record an entry's move commands, and these batches of it, in `found`. Raises: ProtocolError."""
    importing = {}
    for step in steps_in(entry) if entry else ():
        if step.command.action == BATCHES:  # The step that comes with imported batches.
            importing[step.command.queue, step.command.partition] = step.command.move
        else:
            found.steps.append(step)
    for stamp, _, is_compacted in batches:
        partition = stamp.queue, stamp.partition
        if not found.covers(*partition):
            continue
        key = CopySeries.of(found.group, stamp)
        if key not in found.series:
            found.series[key] = StoredSeries(0, range(index, index))
        stored = found.series[key]
        if stamp.is_imported:
            stored.move = stored.move or importing.get(partition, 0)
        stored.indexes = range(min(stored.indexes.start, index), index + 1)
        offsets = stored.compacted if is_compacted else stored.whole
        offsets.include(stamp.base_offset, stamp.base_offset + stamp.count)
        if stamp.count == 1 and not is_compacted:
            stored.singles.include(stamp.base_offset, stamp.base_offset + 1)


def choose(groups: Iterable[GroupCopies]) -> CopyChoice:
    """Choose among the copies in these logs."""
    series = [item for each in groups for item in each.activated().items()]
    series.sort(key=lambda item: item[1].move)
    choice = CopyChoice({key: RangeSet() for key, _ in series}, {key: RangeSet() for key, _ in series})
    taken = {(key.queue, key.partition): RangeSet() for key, _ in series}
    offers: list[tuple[CopySeries, Iterable[tuple[int, int]]]] = []
    offers += [(key, stored.in_larger_batches()) for key, stored in series]
    offers += [(key, stored.singles) for key, stored in series]
    offers += [(key, stored.compacted) for key, stored in series]
    for key, offered in offers:
        known = taken[key.queue, key.partition]
        for each in offered:
            for part in known.covered(*each):
                choice.passed_over[key].include(*part)
            for part in known.missing(*each):
                choice.offsets[key].include(*part)
            known.include(*each)
    return choice
