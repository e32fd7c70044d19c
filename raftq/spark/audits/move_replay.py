"""Records, during the replay of one group's log, what the audit `moves` needs from the state machine.

A move takes a partition from a source Raft group to a target group. The source fences the partition, which
freezes its state. The partition is opened, or put into service again, when the target activates its copy, or
when the source unfences it because the move was cancelled.

Different tasks replay the two groups, so each records what it saw, and `moves` compares the records.

A log archive saves these records, under their field names and in their field order.
"""

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from raftq.base.ids import QueueId
from raftq.broker.metadata.records import PastMove
from raftq.broker.queue.administration.skipped import skipped, unexplained, without_size
from raftq.broker.queue.commands import layout
from raftq.broker.queue.commands.move import ACTIVATE, FENCE, VERIFY, Move, read_move
from raftq.broker.queue.machine import QueueMachine
from raftq.broker.queue.state.partition import Partition
from raftq.broker.queue.structures.ranges import union
from raftq.errors import RaftqError
from raftq.log.log_replay import AppliedCommand
from raftq.past.catalog import Catalog
from raftq.past.moves import Transitions
from raftq.spark.audits import owners
from raftq.spark.audits.move_states import DescribedState, describe
from raftq.spark.audits.tally import violation
from raftq.spark.logs.copies import CopySeries
from raftq.spark.report import Finding

NAME: Final = "moves"


class MoveKey(NamedTuple):
    """The move of one partition."""

    move: int
    queue: int
    partition: int

    @classmethod
    def of(cls, command: Move) -> "MoveKey":
        return cls(move=command.move, queue=command.queue, partition=command.partition)

    def finding(self, group: int, text: str, offset: int | None = None) -> Finding:
        detail = f"move {self.move}: {text}"
        return violation(NAME, group, self.queue, self.partition, offset, detail)


class NeededOffsets(NamedTuple):
    """The ranges [start, stop) of the offsets that a moved partition needs. `arrival` rises with each move."""

    key: MoveKey
    arrival: int
    offsets: list[tuple[int, int]]

    def series(self, group: int, *, is_imported: bool) -> CopySeries:
        """The key of the batches that can hold these messages: the imported ones, or those published here."""
        return CopySeries(
            group=group,
            queue=self.key.queue,
            partition=self.key.partition,
            arrival=self.arrival,
            is_imported=is_imported,
        )


Switches = Mapping[MoveKey, PastMove]
"""The moves within the cluster for which the metadata group has switched to the target."""


def switches_of(catalog: Catalog) -> Switches:
    return {
        MoveKey(move=move.move, queue=queue, partition=move.partition): move for queue, move in owners.switches(catalog)
    }


@dataclass
class ReplayedMoves:
    """What the replay of consecutive entries shows about moves."""

    fenced: dict[MoveKey, DescribedState] = field(default_factory=dict)
    fenced_before: dict[MoveKey, DescribedState] = field(default_factory=dict)
    """The partitions that were already fenced in a snapshot. These count only if no replay saw the fence."""
    opened: dict[MoveKey, DescribedState] = field(default_factory=dict)
    needs: list[NeededOffsets] = field(default_factory=list)
    """What each partition needed when it was activated."""
    refusals: dict[MoveKey, str] = field(default_factory=dict)
    """Why the state machine refused to verify a copy."""
    unaccepted: list[MoveKey] = field(default_factory=list)
    """The moves whose activation the state machine, as installed here, refuses."""
    problem: str = ""
    """Why the replay failed, if it did."""
    ends: dict[MoveKey, owners.End] = field(default_factory=dict)
    """How far each move had got in this group at the end of the log."""
    final_needs: list[NeededOffsets] = field(default_factory=list)
    """What each moved partition needs at the end of the log."""
    released: int = 0
    """The truncation point at the end of the log."""

    def watch(self, group: int, machine: QueueMachine, steps: Iterable[AppliedCommand]) -> Iterator[AppliedCommand]:
        """Pass on the steps of a replay, and record its moves."""
        for (queue, number), transit in machine.transits.items():
            if transit.export:  # It is fenced, and moving out.
                key = MoveKey(move=transit.move, queue=queue, partition=number)
                state = describe(group, transit.export.partition, shift=0)
                self.fenced_before.setdefault(key, state)
        transitions = Transitions(machine)
        for step in steps:
            if step.header and step.header[0] == layout.MOVE:
                self._add(group, step, transitions)
            yield step

    def _add(self, group: int, step: AppliedCommand, transitions: Transitions) -> None:
        if isinstance(step.applied.reply, RaftqError):
            refused = read_move(step.header)
            if refused.action == VERIFY:
                self.refusals[MoveKey.of(refused)] = str(step.applied.reply)
            elif refused.action == ACTIVATE:
                self.unaccepted.append(MoveKey.of(refused))
        if (transition := transitions.after(step)) is not None:
            command = transition.command
            states = self.fenced if command.action == FENCE else self.opened
            states[MoveKey.of(command)] = describe(group, transition.partition, transition.shift)
            if command.action == ACTIVATE:
                self.needs.append(_needs(transition.partition))

    def end(self, group: int, machine: QueueMachine, switches: Switches) -> None:
        """Record the state at the end of a node's log."""
        self.final_needs = [_needs(partition) for partition in _moved_partitions(machine)]
        self.released, _ = machine.released
        for key, move in switches.items():
            if group in (move.source, move.target):
                self.ends[key] = owners.end_of(machine, group, QueueId(key.queue), move)

    def append(self, later: "ReplayedMoves") -> None:
        self.fenced |= later.fenced
        # The earliest snapshot is the closest to the fence, so it wins.
        self.fenced_before = later.fenced_before | self.fenced_before
        self.opened |= later.opened
        self.needs += later.needs
        self.refusals |= later.refusals
        self.unaccepted += later.unaccepted
        if not self.problem:
            self.problem = later.problem
        self.ends = later.ends
        self.final_needs = later.final_needs
        self.released = later.released


def _moved_partitions(machine: QueueMachine) -> Iterator[Partition]:
    for queue in dict.fromkeys(queue for queue, _, _ in machine.partitions()):
        yield from (partition for partition in machine.partitions_of(queue) if partition.arrival)


def _needs(partition: Partition) -> NeededOffsets:
    # A standby queue never gets what its primary has expired, so skipped offsets may have no batch. If an
    # older node has lost their record, they are among the undeliverable ones that nothing explains.
    maybe_skipped = (*skipped(partition), *unexplained(partition, 0), *without_size(partition))
    without_batch = union((*partition.bounds.lost, *partition.jumps, *maybe_skipped))
    offsets: list[tuple[int, int]] = []
    for start, stop in without_batch.missing(partition.bounds.needed_from, partition.next_offset):
        # `gone` has the messages that nothing needs any more.
        offsets += partition.gone(start, stop).missing(start, stop)
    key = MoveKey(move=partition.last_move, queue=partition.queue, partition=partition.number)
    return NeededOffsets(key=key, arrival=partition.arrival, offsets=offsets)
