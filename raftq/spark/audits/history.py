"""Finds what compaction has removed from the logs, and checks with a state machine that it was allowed.

This is the audit `released`. Compaction removes the start of a Raft log, and replaces the bodies of batches
with their digests. A group authorizes the truncation up to an index with a RELEASE command. A truncation may
pass over messages that are still needed: each replica then copies them to its *kept files*. A replica's
commit mark is the commit index recorded in its files.

Rules:

1. A replica may remove entries only up to the truncation point, and a body only when its messages are settled.
   To check both, one replica of each compacted group is replayed from its newest snapshot to the commit mark.
   That state is valid for all replicas, because neither a truncation nor a settlement is ever undone.
2. A replica compacts what it has applied, but records a commit only with its next write. So whatever fails
   the check at the commit mark is checked again at the end of the log, or a lawful compaction would be reported.

The result also tells the other audits what may rightly be absent. This module does not import Spark.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime
from functools import partial
from typing import Any, Final, NamedTuple

from raftq.base.batch import Stamp
from raftq.base.ids import METADATA_GROUP, Offset, PartitionNumber, QueueId
from raftq.base.jumps import NO_JUMPS, Jumps
from raftq.broker.queue.commands import layout
from raftq.broker.queue.commands.losses import LostRange, read_discard_lost
from raftq.broker.queue.machine import QueueMachine
from raftq.broker.queue.structures.ranges import RangeSet, union
from raftq.errors import Busy, UnsupportedVersion
from raftq.log.raft.entry import commands
from raftq.past.directory import Chains
from raftq.past.kept_checks import needed_gaps
from raftq.past.moves import EVERYTHING, state_of
from raftq.spark.logs.machine_replay import starts, states
from raftq.spark.logs.plan import Chunk, PlannedReplica, by_group, distinct_chunks, pack
from raftq.spark.logs.rows import KINDS, batch_rows, entry_rows
from raftq.spark.report import Finding
from raftq.spark.tasks import IN_PROCESS, TaskRunner

AUDIT: Final = "released"
NO_START: Final = (
    "history begins at entry {}, and no valid snapshot covers what was compacted, so the compaction cannot be verified"
)

Partitions = Sequence[tuple[int, int]]
"""Pairs of a queue and a partition number."""
_finding = partial(Finding.about, AUDIT)


class LogStart(NamedTuple):
    """Where one replica's log starts, and how many later messages have lost their body."""

    node: str
    group: int
    first_index: int
    """It is 1 if nothing of the audited time was truncated."""
    until: str | None
    """When the last truncated entry was written; None if that is unknown or nothing was truncated."""
    is_released: bool
    """The replica compacted the start of its log. Otherwise it started from another replica's snapshot."""
    bodies_released: int
    """How many retained messages have had their body compacted."""

    def __str__(self) -> str:
        parts = []
        if self.first_index > 1:
            until = f", written up to {self.until}," if self.until else ""
            how = "were compacted" if self.is_released else "were received as a snapshot"
            parts.append(f"history begins at entry {self.first_index}: earlier entries{until} {how}")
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
    """What a group's truncated entries contained of one partition.

    Without kept files, they had exactly the offsets below `released`, and all of those are settled. With kept
    files, they had only offsets below it, each of which is settled, kept, or in `GroupHistory.unkept`.
    """

    group: int
    queue: int
    partition: int
    released_index: int
    """The group's truncation point."""
    released: int
    """It is EVERYTHING if the partition was dropped or has moved since, because any offset may then be gone."""
    jumps: Jumps = NO_JUMPS


class GroupHistory(NamedTuple):
    """What a group's state machine says about its compacted history."""

    group: int
    bounds: tuple[CompactionBound, ...]
    findings: tuple[Finding, ...]
    unkept: Sequence[LostRange] | None = None
    """The truncated messages that are needed but in no replica's kept files, or that were given up as lost.
    It is None if the group's truncations have passed nothing."""


class CompactionHistory(NamedTuple):
    """The history of every compacted replica and group. It is empty if nothing was compacted."""

    beginnings: tuple[LogStart, ...]
    groups: tuple[GroupHistory, ...]
    checked: int
    """The compacted messages that were checked, summed over all replicas."""

    @property
    def bounds(self) -> list[CompactionBound]:
        return [bound for group in self.groups for bound in group.bounds]

    @property
    def passing(self) -> list[int]:
        """The groups whose truncations pass needed messages."""
        return [history.group for history in self.groups if history.unkept is not None]

    def bounds_after(self, activations: Mapping[int, Mapping[tuple[int, int], int]]) -> list[CompactionBound]:
        """The bounds, given by group the index at which each partition last arrived from another group.

        If a partition arrived after the truncation point, its state says nothing about the truncated entries.
        They hold only messages that the move has carried, or that were settled, so any of them may be gone.
        """
        bounds = []
        for bound in self.bounds:
            arrived_at = activations.get(bound.group, {}).get((bound.queue, bound.partition), 0)
            has_arrived_since = arrived_at > bound.released_index
            bounds.append(bound._replace(released=EVERYTHING) if has_arrived_since else bound)
        return bounds

    def limits(self, audit: str) -> list[Finding]:
        """One note for each group, which says what `audit` could not check."""
        return [
            _limit(audit, [start for start in self.beginnings if start.group == group])
            for group in sorted({start.group for start in self.beginnings})
        ]

    @property
    def findings(self) -> list[Finding]:
        notes = [beginning.note for beginning in self.beginnings]
        return [finding for group in self.groups for finding in group.findings] + notes


def _limit(audit: str, beginnings: list[LogStart]) -> Finding:
    parts = []
    late = [f"at entry {start.first_index} on {start.node}" for start in beginnings if start.first_index > 1]
    if late:
        parts.append(f"history begins {', '.join(late)}")
    most = max(start.bodies_released for start in beginnings)
    if most:
        parts.append(f"the bodies of up to {most} messages on a node were compacted")
    detail = f"checked only in the retained history: {'; '.join(parts)}"
    return Finding.about(audit, None, beginnings[0].group, detail, is_note=True)


class _Placement(NamedTuple):
    """A partition's time in one group. Each time that it moves there, it gets a higher placement `number`."""

    queue: QueueId
    partition: PartitionNumber
    number: int


@dataclass
class _GoneBodies:
    """The messages of a replica whose bodies are gone."""

    messages: int = 0
    offsets: dict[_Placement, RangeSet] = field(default_factory=lambda: defaultdict(RangeSet))

    @classmethod
    def read(cls, chunks: Iterable[Chunk]) -> "_GoneBodies":
        gone = cls()
        for stamp in _stamps_without_body(chunks):
            gone.messages += stamp.count
            arrival = _Placement(stamp.queue, stamp.partition, stamp.arrival)
            gone.offsets[arrival].include(stamp.base_offset, stamp.base_offset + stamp.count)
        return gone

    def merge(self, other: "_GoneBodies") -> None:
        self.messages += other.messages
        for arrival, offsets in other.offsets.items():
            for start, stop in offsets:
                self.offsets[arrival].include(start, stop)

    def unsettled(self, machine: QueueMachine) -> Iterator[LostRange]:
        """The messages among these that the state machine still needs."""
        for arrival, offsets in self.offsets.items():
            for start, stop in offsets:
                for low, high in _unsettled_parts(machine, arrival, Offset(start), Offset(stop)):
                    yield LostRange(arrival.queue, arrival.partition, low, high)

    def are_settled(self, machine: QueueMachine) -> bool:
        return next(self.unsettled(machine), None) is None


def _unsettled_parts(machine: QueueMachine, arrival: _Placement, start: Offset, stop: Offset) -> list[tuple[int, int]]:
    queue = arrival.queue
    partition = arrival.partition
    state = state_of(machine, queue, partition)
    transit = machine.transit(queue, partition)  # Set if it is moving in or out, or has left.
    current = state if transit is None else transit
    # If the partition has left and returned since, it has imported new copies of the messages that it needs.
    is_superseded = current is not None and arrival.number < current.arrival
    if is_superseded or machine.is_settled(queue, partition, start, stop):
        return []
    if state is None:
        settled = union(machine.settled(queue, partition, start, stop))
    else:
        settled = state.gone(start, stop)
    parts = list(settled.missing(start, stop))
    # `is_settled` decides, and the rest only narrows its result down. If it cannot, the whole range counts.
    if not parts:
        parts.append((start, stop))
    return parts


def read_history(
    planned: Sequence[PlannedReplica], partitions: Partitions = (), tasks: TaskRunner = IN_PROCESS
) -> CompactionHistory:
    """Examine each compacted group. `partitions` are those named in a producer's record of its sends (ledger).

    A truncated metadata log limits no audit: its snapshot has all that they need.
    """
    compacted = {
        group: members
        for group, members in by_group(planned).items()
        # Only a compacted log has a `replayed_from`: the earliest snapshot from which it can be replayed.
        if group != METADATA_GROUP and any(member.replica.replayed_from for member in members)
    }
    gone = _read_gone_bodies(compacted, tasks)
    examined = tasks.run([partial(_examine, members, gone[group], partitions) for group, members in compacted.items()])
    beginnings = tuple(start for group_starts, _ in examined for start in group_starts)
    histories = [history for _, history in examined if history is not None]
    return CompactionHistory(
        beginnings=beginnings,
        groups=_with_losses(histories, compacted, tasks),
        checked=sum(start.bodies_released for start in beginnings),
    )


def _read_gone_bodies(
    groups: Mapping[int, list[PlannedReplica]], tasks: TaskRunner
) -> dict[int, dict[str, _GoneBodies]]:
    """The result is by group and node."""
    gone: dict[int, dict[str, _GoneBodies]] = {}
    portions = []
    for group, members in groups.items():
        gone[group] = {member.node: _GoneBodies() for member in members}
        for member in members:
            # Only the ranges of the log that have entries with compacted bodies.
            portions += pack(chunk for chunk in member.chunks() if chunk.live.not_whole)
    results = tasks.stream([partial(_GoneBodies.read, portion) for portion in portions])
    for portion, bodies in zip(portions, results, strict=True):
        first_chunk = portion[0]
        gone[first_chunk.group][first_chunk.node].merge(bodies)
    return gone


def _stamps_without_body(chunks: Iterable[Chunk]) -> Iterator[Stamp]:
    for chunk in chunks:
        for row in entry_rows(chunk):
            yield from (batch.stamp for batch in batch_rows(row, check=False) if batch.body_released)


def _with_losses(
    histories: Sequence[GroupHistory], members: Mapping[int, list[PlannedReplica]], tasks: TaskRunner
) -> tuple[GroupHistory, ...]:
    """Add to `unkept` the losses that the logs record.

    The state forgets a loss once its offsets are truncated, but the log may still have the command.
    """
    unkept = {history.group: set(history.unkept) for history in histories if history.unkept is not None}
    portions = [portion for group in unkept for portion in pack(distinct_chunks(members[group]))]
    results = tasks.stream([partial(_given_up, portion) for portion in portions])
    for portion, lost in zip(portions, results, strict=True):
        unkept[portion[0].group].update(lost)
    return tuple(
        history._replace(unkept=sorted(unkept[history.group])) if history.group in unkept else history
        for history in histories
    )


def _given_up(chunks: Iterable[Chunk]) -> list[LostRange]:
    """The messages that the DISCARD_LOST commands in these chunks name."""
    lost: list[LostRange] = []
    for row in (row for chunk in chunks for row in entry_rows(chunk)):
        if row.found and row.chain_ok and KINDS[row.found.entry.kind] == "commands":
            for header, _ in commands(row.found.entry):
                if header and header[0] == layout.DISCARD_LOST:
                    lost += read_discard_lost(header).ranges
    return lost


def _examine(
    members: list[PlannedReplica], gone: dict[str, _GoneBodies], partitions: Partitions
) -> tuple[list[LogStart], GroupHistory | None]:
    """The replicas of a group that lack something, and the group's history if there are any."""
    log_starts = [_log_start(member, gone[member.node]) for member in members]
    compacted = [start for start in log_starts if start.first_index > 1 or start.bodies_released]
    if not compacted:
        return [], None
    return compacted, _verify_group(members, gone, partitions)


def _log_start(member: PlannedReplica, gone: _GoneBodies) -> LogStart:
    if member.is_narrowed:  # A truncation before the audited time limits nothing.
        return LogStart(member.node, member.group, 1, until=None, is_released=False, bodies_released=gone.messages)
    base = member.replica.base
    return LogStart(
        node=member.node,
        group=member.group,
        first_index=member.replica.first_index,
        until=_timestamp(base.log_time) if base.index and base.log_time else None,
        is_released=base.index > 0 and member.replica.released == base.index,
        bodies_released=gone.messages,
    )


def _timestamp(micros: int) -> str:
    return datetime.fromtimestamp(micros / 1_000_000, UTC).isoformat(timespec="seconds")


def _verify_group(members: list[PlannedReplica], gone: dict[str, _GoneBodies], partitions: Partitions) -> GroupHistory:
    """Verify all replicas with the first that can be replayed, trying the highest commit mark first."""
    group = members[0].group
    problems: list[Finding] = []
    for member in sorted(members, key=lambda member: member.marked_through, reverse=True):
        replica = member.replica
        end = max(member.marked_through, replica.last_index)
        usable_starts = [start for start in starts(member.directory, replica) if start <= end]
        if not usable_starts:
            problems.append(_finding(member.node, group, NO_START.format(replica.first_index)))
            continue
        try:
            return _verify_with(member, usable_starts[-1], members, gone, partitions)
        except Busy, FileNotFoundError:
            raise  # A running node has deleted a file. That is no finding; the audit can be run again.
        except UnsupportedVersion:
            raise  # A log that is too new is not damaged.
        except Exception as error:  # Any other failure of the state machine is a finding.
            problems.append(_finding(member.node, group, f"the log cannot be replayed: {error}"))
    return GroupHistory(group, bounds=(), findings=tuple(problems))


def _verify_with(
    replayed: PlannedReplica,
    start: int,
    members: list[PlannedReplica],
    gone: dict[str, _GoneBodies],
    partitions: Partitions,
) -> GroupHistory:
    """Verify with the state of one replica at its commit mark, and after a failure at its last entry."""
    replica = replayed.replica
    mark = max(start, min(replayed.marked_through, replica.last_index))
    end = max(mark, replica.last_index)
    for index, machine in states(replayed.directory, replica, start=start, stop=end):
        is_last_chance = index == end
        if not is_last_chance:
            if index != mark:
                continue
            if not all(bodies.are_settled(machine) for bodies in gone.values()):
                continue
        findings = tuple(finding for member in members for finding in _unauthorized(machine, member, gone[member.node]))
        if not findings or is_last_chance:
            bounds = _bounds(replayed.group, machine, partitions)
            unkept = list(_unkept(machine, members)) if machine.passing else None
            return GroupHistory(replayed.group, bounds, findings, unkept)
    raise AssertionError("states end at their stop, or raise")


def _unauthorized(machine: QueueMachine, member: PlannedReplica, gone: _GoneBodies) -> Iterator[Finding]:
    """A finding for everything that a replica has compacted without being allowed to."""
    finding = partial(_finding, member.node, member.group)
    through, chain = machine.released
    base = member.replica.released
    if base > through:
        yield finding(f"has truncated entries up to {base}, but that was authorized only up to {through}")
    stored_chain = Chains(member.directory, member.replica).at(through) if through else None
    # Past its commit mark, a replica may rightly have another entry.
    if stored_chain is not None and stored_chain != chain and through <= member.marked_through:
        yield finding(f"the truncation up to entry {through} names a different chain value than the log has")
    by_partition: dict[tuple[QueueId, PartitionNumber], list[LostRange]] = {}
    for lost in gone.unsettled(machine):
        by_partition.setdefault((lost.queue, lost.partition), []).append(lost)
    for (queue, partition), ranges in sorted(by_partition.items()):
        first_offset = min(lost.start for lost in ranges)
        count = sum(lost.stop - lost.start for lost in ranges)
        detail = f"the bodies of {count} messages, the first here, are gone, and were not settled"
        yield finding(detail)._replace(queue=queue, partition=partition, offset=first_offset)


def _bounds(group: int, machine: QueueMachine, partitions: Partitions) -> tuple[CompactionBound, ...]:
    """The bounds of the group's partitions, and of those among `partitions` that were dropped or have left."""
    truncation_point, _ = machine.released
    # `kept` has the partitions that are moving between groups, but leaves out most others.
    own = [(queue, number) for queue, number, _ in machine.partitions()]
    own += [(kept.queue, kept.partition) for kept in machine.kept()]
    ends: dict[tuple[int, int], int] = {}
    jumps: dict[tuple[int, int], Jumps] = {}
    for queue_id, number in dict.fromkeys(own):
        state = state_of(machine, queue_id, number)
        end = EVERYTHING if state is None else state.bounds.released
        kept = None if machine.passing is None else machine.kept_of(queue_id, number)
        if kept is not None:
            end = max(end, kept.passed)  # The offsets below `passed` have left the Raft log.
        ends[queue_id, number] = end
        if state is not None:
            jumps[queue_id, number] = state.jumps
    for queue, partition in sorted(set(partitions) - ends.keys()):
        if machine.is_settled(QueueId(queue), PartitionNumber(partition), Offset(0), EVERYTHING):
            ends[queue, partition] = EVERYTHING
    return tuple(
        CompactionBound(
            group=group,
            queue=queue,
            partition=partition,
            released_index=truncation_point,
            released=released,
            jumps=jumps.get((queue, partition), NO_JUMPS),
        )
        for (queue, partition), released in ends.items()
    )


def _unkept(machine: QueueMachine, members: list[PlannedReplica]) -> Iterator[LostRange]:
    """The needed messages that no replica has kept, and those that the state records as lost."""
    kept_ranges = (kept for member in members for kept in member.kept.ranges)
    for gap in needed_gaps(machine, kept_ranges):
        key = gap.key
        if (state := state_of(machine, key.queue, key.partition)) is not None:
            for start, stop in state.gone(gap.start, gap.stop).missing(gap.start, gap.stop):
                yield LostRange(key.queue, key.partition, start, stop)
    for kept in machine.kept():
        if (state := state_of(machine, kept.queue, kept.partition)) is not None:
            for start, stop in state.bounds.lost:
                yield LostRange(kept.queue, kept.partition, start, stop)
