"""Records, during the replay of one group's log, what the audit `moves` needs from the state machine.

A move takes a partition from a source Raft group to a target group. The source fences the partition, which
freezes its state. The partition is opened, or put into service again, when the target activates its copy, or
when the source unfences it because the move was cancelled.

Different tasks replay the two groups, so each records what it saw, and `move_audit` compares the records.

A log archive saves these records, under their field names and in their field order.
"""

from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from itertools import zip_longest
from typing import Final, Literal, NamedTuple

from xxhash import xxh3_64_intdigest

from raftq.base.ids import METADATA_GROUP, QueueId
from raftq.broker.metadata.table_rows import PastMove
from raftq.broker.queue.administration.queries import DELAYED, Standing
from raftq.broker.queue.administration.skipped_offsets import skipped, unexplained, without_size
from raftq.broker.queue.commands import layout
from raftq.broker.queue.commands.move_commands import ACTIVATE, FENCE, VERIFY, Move, read_move
from raftq.broker.queue.machine import QueueMachine
from raftq.broker.queue.moving.state_stream import totals_digest
from raftq.broker.queue.state.partition import Partition
from raftq.broker.queue.state.transit import GONE
from raftq.broker.queue.structures.ranges import union
from raftq.errors import RaftqError
from raftq.log.log_replay import AppliedCommand
from raftq.past.catalog import Catalog
from raftq.past.partition_routes import Stay, Transitions, message_standings
from raftq.spark.audit_report import Finding
from raftq.spark.audits.tally import violation
from raftq.spark.logs.batch_copies import CopySeries

_ROWS_KEPT: Final = 1_000
"""This bounds the size of a summary. A difference further on is found by the digest, but not located."""

End = Literal["not fenced", "departed", "not activated", "activated", "other"]
"""Where a group's log ends in a move. The first two are for its source, the next two for its target."""

NAME: Final = "moves"


class StateRow(NamedTuple):
    """A line of a description. One with an offset describes the messages from there up to the next row."""

    offset: int | None
    text: str


class StateAspect(NamedTuple):
    """A digest of all rows of an aspect, and the first of those rows."""

    digest: int
    rows: list[StateRow]


class DescribedState(NamedTuple):
    """A partition's state when its old group fenced it, or when it was put into service."""

    group: int
    totals: int
    """The digest of its message counts that the commands DEPART and ACTIVATE also record; 0 right after a jump."""
    aspects: dict[str, StateAspect]


def describe_state(group: int, partition: Partition, shift: int) -> DescribedState:
    """Describe a partition's state. `shift` is what the move has added to the partition's log times.

    The audit `moves` compares the state that left one Raft group with the state that arrived in another.

    A move must keep the state, but not its bytes: it may rename sessions, extend the deadlines of deliveries,
    split ranges differently, and shift log times to the new group's clock. So the state is described in text that
    leaves those out. The description has aspects, such as the producers or one subscription, each a list of rows.
    """
    # A partition jumps as it opens in a group that has jumped, which changes no message.
    jumps = partition.jumps
    first = jumps.skip_back(partition.bounds.readable_from)
    end = jumps.skip_back(partition.next_offset)
    bounds = f"{first} to {end}"
    rows: dict[str, Iterable[StateRow]] = {
        "the range of offsets": [StateRow(None, bounds)],
        "the set of producers": (
            StateRow(None, f"{number} at epoch {producer.epoch}, sequence {producer.next_sequence}")
            for number, producer in sorted(partition.producers.items())
        ),
        "the number of deduplication ids": [StateRow(None, str(len(partition.dedup)))],
        "the set of cursors": (
            StateRow(None, f"{name!r} at {offset}") for name, offset in sorted(partition.cursors.items())
        ),
    }
    removed = [part for each in jumps.missing(first, end) for part in partition.bounds.removed.covered(*each)]
    if removed:
        rows["the set of removed offsets"] = _removal_rows(removed)
    for subscription, ranges in message_standings(partition).items():
        rows[f"subscription {subscription!r}"] = _subscription_rows(ranges, shift)
    return DescribedState(
        group=group,
        totals=totals_digest(partition) if end == partition.next_offset else 0,
        aspects={name: _aspect(aspect_rows) for name, aspect_rows in rows.items()},
    )


def _removal_rows(removed: Iterable[tuple[int, int]]) -> Iterator[StateRow]:
    for start, stop in removed:
        yield StateRow(start, "removed")
        yield StateRow(stop, "not removed")


def _subscription_rows(ranges: Iterable[Standing], shift: int) -> Iterator[StateRow]:
    """A row for each offset whose state differs from the one before it, however the ranges are split."""
    previous = ""
    for standing in ranges:
        details = {
            "due at": standing.until - shift if standing.state == DELAYED else None,
            "delivery": standing.delivery,
            "delivery count": standing.delivery_count,
            "reason": standing.reason,
            "error": standing.error,
            "attempts": " ".join(attempt.outcome for attempt in standing.attempts),
        }
        shown = [f"{name} {value}" for name, value in details.items() if value]
        text = ", ".join([standing.state, *shown])
        if text != previous:
            yield StateRow(standing.start, text)
        previous = text


def _aspect(rows: Iterable[StateRow]) -> StateAspect:
    digest = 0
    first_rows: list[StateRow] = []
    for row in rows:
        digest = xxh3_64_intdigest(repr(tuple(row)).encode(), digest)
        if len(first_rows) < _ROWS_KEPT:
            first_rows.append(row)
    return StateAspect(digest, first_rows)


def state_difference(before: StateAspect | None, after: StateAspect | None) -> StateRow:
    """Where two unequal aspects first differ, and a text that can follow the aspect's name."""
    if after is None:
        return StateRow(None, "was lost")
    if before is None:
        return StateRow(None, "did not exist before")
    last_common = "nothing"
    for old, new in zip_longest(before.rows, after.rows):
        if old == new:
            last_common = old.text
            continue
        offsets = [row.offset for row in (old, new) if row is not None and row.offset is not None]
        offset = min(offsets, default=None)
        # On a side that has no row at this offset, the previous row still describes the messages.
        unchanged = "nothing" if offset is None else last_common
        had = old.text if old is not None and old.offset == offset else unchanged
        has = new.text if new is not None and new.offset == offset else unchanged
        return StateRow(offset, f"differs: it had ({had}), and arrived with ({has})")
    return StateRow(None, "differs")


def switches(catalog: Catalog) -> list[tuple[QueueId, PastMove]]:
    """The switched moves within the cluster, each with its queue."""
    return [
        (QueueId(queue), move)
        for queue, moves in catalog.moves.items()
        for move in moves
        if move.is_switched and move.source and move.target
    ]


def end_of(machine: QueueMachine, group: int, queue: QueueId, move: PastMove) -> End:
    """Where a log ends in a move. `machine` has applied the whole log of `group`, the move's source or target."""
    if group == move.target:
        phase = Stay(move.target, arrived=move).phase(machine, queue, move.partition)
        if phase == "before":
            return "not activated"
        return "activated" if phase == "during" else "other"
    transit = machine.transit(queue, move.partition)
    if transit is not None and transit.move >= move.move:
        # `transit` is the group's record of the newest move. That of a later one says nothing about this one.
        has_departed = transit.move == move.move and transit.phase == GONE
        return "departed" if has_departed else "other"
    phase = Stay(move.source, left=move).phase(machine, queue, move.partition)
    return "not fenced" if phase == "during" else "other"


def check_owner(
    move: PastMove, ends: Mapping[int, End], unknown_ends: Collection[int], *, has_departed: bool, was_activated: bool
) -> Iterator[tuple[int, str]]:
    """Yield the group and the text of each violation. The flags tell which commands the logs hold.

    The source freezes (fences) the partition, the target activates its copy, and then the source drops its own
    (departs). So the log that is ahead may have been read at any time. The one that is behind must be known to
    its end, or it may just have been read too early; `unknown_ends` has the groups that are not.

    A move switches when the metadata group decides that the partition now belongs to the target group. If one
    group's directory is later replaced by an older copy, the partition is in both groups or in neither. The states
    at the ends of both logs are compared, so this shows even after the move's commands were truncated.
    """
    source = ends.get(move.source)
    target = ends.get(move.target)
    if source == "departed":
        has_departed = True
    if target == "activated":
        was_activated = True
    is_absent = target == "not activated" and not was_activated
    if has_departed and is_absent and move.target not in unknown_ends:
        text = f"the partition has left this group, but group {move.target} has not activated it"
        yield move.source, text
    if was_activated and source == "not fenced" and move.source not in unknown_ends:
        text = f"the partition was activated here, but group {move.source} has not given it up"
        yield move.target, text


def may_have_lost_entries(catalog: Catalog, move: PastMove) -> bool:
    """Whether an operator has abandoned one of the move's groups, or recovered it by force."""
    for group_id in (METADATA_GROUP, move.source, move.target):
        group = catalog.groups.get(group_id)
        if group is None or group.since or group.generation:
            return True
    return False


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
    return {MoveKey(move=move.move, queue=queue, partition=move.partition): move for queue, move in switches(catalog)}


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
    ends: dict[MoveKey, End] = field(default_factory=dict)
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
                state = describe_state(group, transit.export.partition, shift=0)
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
            states[MoveKey.of(command)] = describe_state(group, transition.partition, transition.shift)
            if command.action == ACTIVATE:
                self.needs.append(_needs(transition.partition))

    def end(self, group: int, machine: QueueMachine, switches: Switches) -> None:
        """Record the state at the end of a node's log."""
        self.final_needs = [_needs(partition) for partition in _moved_partitions(machine)]
        self.released, _ = machine.released
        for key, move in switches.items():
            if group in (move.source, move.target):
                self.ends[key] = end_of(machine, group, QueueId(key.queue), move)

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
