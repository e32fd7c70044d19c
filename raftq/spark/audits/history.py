"""Finds what compaction has removed from the logs, and checks with a state machine that it was allowed.

Compaction truncates the start of a log, and replaces the bodies of batches with their digests. Truncation
must be authorized by a RELEASE command, and a body may go only when its messages are settled. To check
both, one replica of each compacted group is replayed from its newest snapshot to the commit mark. That
state is valid for all replicas of the group, because neither a release nor a settlement is ever undone.

A replica compacts what it has applied, but records a commit only with its next write. So whatever fails
the check at the commit mark is checked again at the end of the log.

This module does not import Spark.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime
from functools import partial
from typing import Any, Final, NamedTuple

from raftq.batch import Stamp
from raftq.errors import Busy
from raftq.ids import METADATA_GROUP, Offset, Partition, QueueId
from raftq.past.directory import Chains
from raftq.past.kept_checks import needed_gaps
from raftq.past.moves import EVERYTHING, state_of
from raftq.queue.commands import layout
from raftq.queue.commands.losses import read_discard_lost
from raftq.queue.machine import QueueMachine
from raftq.queue.structures.ranges import RangeSet, union
from raftq.raft.entry import commands
from raftq.spark.logs.machine_replay import starts, states
from raftq.spark.logs.plan import Chunk, Planned, by_group, distinct_chunks, pack
from raftq.spark.logs.rows import KINDS, batch_rows, entry_rows
from raftq.spark.report import Finding
from raftq.spark.tasks import IN_PROCESS, Tasks

AUDIT: Final = "released"

Partitions = Sequence[tuple[int, int]]
_Arrival = tuple[QueueId, Partition, int]
_finding = partial(Finding.about, AUDIT)


class LogStart(NamedTuple):
    """Where one replica's log starts, and how many later messages have lost their body."""

    node: str
    group: int
    first_index: int
    until: str | None
    """When the last truncated entry was written; None if that is unknown or nothing was truncated."""
    is_released: bool
    """The replica truncated its log. Otherwise it started from a snapshot of another replica."""
    bodies_released: int
    """How many retained messages have had their body compacted."""

    def __str__(self) -> str:
        parts = []
        if self.first_index > 1:
            until = f", written up to {self.until}," if self.until else ""
            how = "were compacted" if self.is_released else "were received as a snapshot"
            parts.append(
                f"history begins at entry {self.first_index}: earlier entries{until} {how}"
            )
        if self.bodies_released:
            parts.append(f"the bodies of {self.bodies_released} messages were compacted")
        return "; ".join(parts)

    def to_map(self) -> dict[str, Any]:
        """Plain values, for JSON."""
        return {**self._asdict(), "text": str(self)}

    @property
    def note(self) -> Finding:
        return _finding(self.node, self.group, str(self), is_note=True)


class CompactionBound(NamedTuple):
    """For one partition: the entries up to `released_index` held exactly the offsets below `released`,
    and all of those are settled. `released` is EVERYTHING if the partition was dropped, or has moved since.

    In a group with kept files they held only offsets below it, which are settled, kept or `unkept`.
    """

    group: int
    queue: int
    partition: int
    released_index: int
    released: int


class GroupHistory(NamedTuple):
    """What a group's state machine says about its compacted history."""

    group: int
    bounds: tuple[CompactionBound, ...]
    findings: tuple[Finding, ...]
    unkept: Sequence[tuple[int, int, int, int]] | None = None
    """(queue, partition, start, stop) of the passed messages that are needed, but in no replica's kept
    files, or that a recovery gave up. None if the group has passed nothing."""


def _unkept(machine: QueueMachine, members: list[Planned]) -> Iterator[tuple[int, int, int, int]]:
    ranges = (each for one in members for each in one.kept.ranges)
    for (queue, number, _), start, stop in needed_gaps(machine, ranges):
        if state := state_of(machine, queue, number):
            for part in state.gone(start, stop).missing(start, stop):
                yield queue, number, *part
    for kept in machine.kept():
        if state := state_of(machine, kept.queue, kept.partition):
            yield from ((kept.queue, kept.partition, *each) for each in state.lost)


def _given_up(chunks: Iterable[Chunk]) -> list[tuple[int, int, int, int]]:
    """The state records a loss until its offsets are released, and the log until its entry is."""
    found: list[tuple[int, int, int, int]] = []
    for row in (row for chunk in chunks for row in entry_rows(chunk)):
        if row.found and row.chain_ok and KINDS[row.found.entry.kind] == "commands":
            for header, _ in commands(row.found.entry):
                if header and header[0] == layout.DISCARD_LOST:
                    found += read_discard_lost(header).ranges
    return found


def _bounds(
    group: int, machine: QueueMachine, partitions: Partitions
) -> tuple[CompactionBound, ...]:
    """For the group's partitions, and for those among `partitions` that were dropped or have left."""
    through = machine.released[0]
    found = []
    # `kept` has the partitions that are moving, but leaves out most of those at rest.
    keys = [each[:2] for each in machine.partitions()] + [each[:2] for each in machine.kept()]
    for queue_id, number in dict.fromkeys(keys):
        state = state_of(machine, queue_id, number)
        released = EVERYTHING if state is None else state.released
        if machine.passing and (kept := machine.kept_of(queue_id, number)):
            released = max(released, kept.passed)
        found.append(CompactionBound(group, queue_id, number, through, released))
    known = {(bound.queue, bound.partition) for bound in found}
    for queue, partition in sorted(set(partitions) - known):
        if machine.is_settled(QueueId(queue), Partition(partition), Offset(0), EVERYTHING):
            found.append(CompactionBound(group, queue, partition, through, EVERYTHING))
    return tuple(found)


class CompactionHistory(NamedTuple):
    """Covers every compacted replica and group; empty if nothing was compacted."""

    beginnings: tuple[LogStart, ...]
    groups: tuple[GroupHistory, ...]
    checked: int
    """The compacted messages that were checked, summed over all replicas."""

    @property
    def bounds(self) -> list[CompactionBound]:
        return [bound for group in self.groups for bound in group.bounds]

    @property
    def passing(self) -> list[int]:
        """The groups whose releases pass needed messages."""
        return [each.group for each in self.groups if each.unkept is not None]

    def bounds_after(
        self, activations: Mapping[int, Mapping[tuple[int, int], int]]
    ) -> list[CompactionBound]:
        """The bounds, given by group the index at which each moved partition last arrived.

        Entries before an arrival hold only messages that the move has carried, or that were settled.
        """
        return [
            bound._replace(released=EVERYTHING)
            if activations.get(bound.group, {}).get(bound[1:3], 0) > bound.released_index
            else bound
            for bound in self.bounds
        ]

    def limits(self, audit: str) -> list[Finding]:
        """One note for each group, which says what `audit` could not check."""
        return [
            _limit(audit, [found for found in self.beginnings if found.group == group])
            for group in sorted({found.group for found in self.beginnings})
        ]

    @property
    def findings(self) -> list[Finding]:
        notes = [beginning.note for beginning in self.beginnings]
        return [finding for group in self.groups for finding in group.findings] + notes


def _limit(audit: str, begun: list[LogStart]) -> Finding:
    parts = []
    late = [
        f"at entry {found.first_index} on {found.node}" for found in begun if found.first_index > 1
    ]
    if late:
        parts.append(f"history begins {', '.join(late)}")
    most = max(found.bodies_released for found in begun)
    if most:
        parts.append(f"the bodies of up to {most} messages on a node were compacted")
    detail = f"checked only in the retained history: {'; '.join(parts)}"
    return _finding(None, begun[0].group, detail, is_note=True)._replace(audit=audit)


@dataclass
class _GoneBodies:
    """The messages of a replica whose bodies are gone."""

    messages: int = 0
    offsets: dict[_Arrival, RangeSet] = field(default_factory=lambda: defaultdict(RangeSet))

    @classmethod
    def read(cls, chunks: Iterable[Chunk]) -> "_GoneBodies":
        found = cls()
        for stamp in _stamps_without_body(chunks):
            found.messages += stamp.count
            offsets = found.offsets[stamp.queue, stamp.partition, stamp.arrival]
            offsets.include(stamp.base_offset, stamp.base_offset + stamp.count)
        return found

    def merge(self, other: "_GoneBodies") -> None:
        self.messages += other.messages
        for key, ranges in other.offsets.items():
            for each in ranges:
                self.offsets[key].include(*each)

    def are_settled(self, machine: QueueMachine) -> bool:
        return not any(
            _needed(machine, key, *each) for key, own in self.offsets.items() for each in own
        )


def _needed(machine: QueueMachine, key: _Arrival, start: int, stop: int) -> list[tuple[int, int]]:
    queue, partition, arrival = key
    state, offsets = state_of(machine, queue, partition), (Offset(start), Offset(stop))
    current = machine.transit(queue, partition) or state
    if (current and arrival < current.arrival) or machine.is_settled(queue, partition, *offsets):
        return []
    gone = state.gone(*offsets) if state else union(machine.settled(queue, partition, *offsets))
    return list(gone.missing(*offsets)) or [offsets]


def read_history(
    planned: Sequence[Planned], partitions: Partitions = (), tasks: Tasks = IN_PROCESS
) -> CompactionHistory:
    """Examine each compacted queue group. `partitions` are those that a ledger names.

    A truncated metadata log limits no audit: its snapshot has all that they need.
    """
    compacted = {
        group: members
        for group, members in by_group(planned).items()
        if group != METADATA_GROUP and any(one.replica.replayed_from for one in members)
    }
    gone = {group: {one.node: _GoneBodies() for one in own} for group, own in compacted.items()}
    work = [each for own in compacted.values() for one in own for each in pack(_not_whole(one))]
    results = tasks.stream([partial(_GoneBodies.read, each) for each in work])
    for portion, bodies in zip(work, results, strict=True):
        gone[portion[0].group][portion[0].node].merge(bodies)
    found = tasks.run(
        [partial(_examine, own, gone[group], partitions) for group, own in compacted.items()]
    )
    beginnings = tuple(each for shorter, _ in found for each in shorter)
    groups = _with_losses([group for _, group in found if group is not None], compacted, tasks)
    return CompactionHistory(beginnings, groups, sum(each.bodies_released for each in beginnings))


def _with_losses(
    groups: Sequence[GroupHistory], members: Mapping[int, list[Planned]], tasks: Tasks
) -> tuple[GroupHistory, ...]:
    unkept = {each.group: set(each.unkept) for each in groups if each.unkept is not None}
    work = [each for group in unkept for each in pack(distinct_chunks(members[group]))]
    results = tasks.stream([partial(_given_up, each) for each in work])
    for portion, lost in zip(work, results, strict=True):
        unkept[portion[0].group].update(lost)
    return tuple(
        each._replace(unkept=sorted(unkept[each.group])) if each.group in unkept else each
        for each in groups
    )


def _examine(
    members: list[Planned], gone: dict[str, _GoneBodies], partitions: Partitions
) -> tuple[list[LogStart], GroupHistory | None]:
    begun = [_log_start(one, gone[one.node]) for one in members]
    shorter = [found for found in begun if found.first_index > 1 or found.bodies_released]
    return shorter, _verify_group(members, gone, partitions) if shorter else None


def _not_whole(one: Planned) -> Iterator[Chunk]:
    return (chunk for chunk in one.chunks() if chunk.live.not_whole)


def _stamps_without_body(chunks: Iterable[Chunk]) -> Iterator[Stamp]:
    for chunk in chunks:
        for row in entry_rows(chunk):
            yield from (each.stamp for each in batch_rows(row, check=False) if each.body_released)


def _log_start(one: Planned, gone: _GoneBodies) -> LogStart:
    base = one.replica.base
    return LogStart(
        node=one.node,
        group=one.group,
        first_index=one.replica.first_index,
        until=_timestamp(base.log_time) if base.index and base.log_time else None,
        is_released=bool(base.index) and one.replica.released == base.index,
        bodies_released=gone.messages,
    )


def _timestamp(micros: int) -> str:
    return datetime.fromtimestamp(micros / 1_000_000, UTC).isoformat(timespec="seconds")


def _verify_group(
    members: list[Planned], gone: dict[str, _GoneBodies], partitions: Partitions
) -> GroupHistory:
    """Verify all replicas with the first that can be replayed, trying the highest commit mark first."""
    group = members[0].group
    problems: list[Finding] = []
    for one in sorted(members, key=lambda one: one.marked_through, reverse=True):
        begins = [start for start in starts(one.directory, one.replica) if start <= _end(one)]
        if not begins:
            problems.append(_finding(one.node, group, NO_START.format(one.replica.first_index)))
            continue
        try:
            return _verify_with(one, begins[-1], members, gone, partitions)
        except (Busy, FileNotFoundError):
            raise
        except Exception as error:
            problems.append(_finding(one.node, group, f"the log cannot be replayed: {error}"))
    return GroupHistory(group, (), tuple(problems))


NO_START: Final = (
    "history begins at entry {}, and no valid snapshot covers what was compacted, so the "
    "compaction cannot be verified"
)


def _end(one: Planned) -> int:
    return max(one.marked_through, one.replica.last_index)


def _verify_with(
    one: Planned,
    start: int,
    members: list[Planned],
    gone: dict[str, _GoneBodies],
    partitions: Partitions,
) -> GroupHistory:
    """Verify with the state of one replica at its commit mark, and after a failure at its last entry."""
    mark = max(start, min(one.marked_through, one.replica.last_index))
    end = max(mark, one.replica.last_index)
    found: list[Finding] = []
    for index, machine in states(one.directory, one.replica, start=start, stop=end):
        if index == end or (index == mark and all(g.are_settled(machine) for g in gone.values())):
            found = [
                finding
                for member in members
                for finding in _unauthorized(machine, member, gone[member.node])
            ]
            if not found or index == end:
                bounds = _bounds(one.group, machine, partitions)
                unkept = list(_unkept(machine, members)) if machine.passing else None
                return GroupHistory(one.group, bounds, tuple(found), unkept)
    raise AssertionError("states end at their stop, or raise")


def _unauthorized(machine: QueueMachine, one: Planned, gone: _GoneBodies) -> Iterator[Finding]:
    """A finding for everything that a replica has compacted without being allowed to."""
    through, chain = machine.released
    base = one.replica.released
    if base > through:
        detail = f"has truncated entries up to {base}, but that was authorized only up to {through}"
        yield _finding(one.node, one.group, detail)
    held = Chains(one.directory, one.replica).at(through) if through else None
    if held is not None and held != chain and through <= one.marked_through:
        detail = (
            f"the truncation up to entry {through} names a different chain value than the log has"
        )
        yield _finding(one.node, one.group, detail)
    needed: dict[tuple[QueueId, Partition], tuple[int, int]] = {}
    for key, ranges in gone.offsets.items():
        for start, stop in (part for each in ranges for part in _needed(machine, key, *each)):
            first, count = needed.get(key[:2], (start, 0))
            needed[key[:2]] = min(first, start), count + stop - start
    for (queue, partition), (first, count) in sorted(needed.items()):
        detail = f"the bodies of {count} messages, the first here, are gone, and were not settled"
        yield _finding(one.node, one.group, detail)._replace(
            queue=queue, partition=partition, offset=first
        )
