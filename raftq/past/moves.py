"""What the logs say about partition moves: their steps, and the stays of a partition in its groups."""

from collections.abc import Iterator, Sequence
from typing import Final, Literal, NamedTuple

from raftq.ids import GroupId, Index, Micros, Offset, Partition, QueueId, SessionId
from raftq.metadata.records import PastMove
from raftq.past.replay import AppliedCommand
from raftq.queue.administration.queries import Standing
from raftq.queue.administration.skipped import range_of
from raftq.queue.commands import layout, move
from raftq.queue.commands.move import Move, read_move
from raftq.queue.commands.offsets import SetCursor
from raftq.queue.commands.reader import decode
from raftq.queue.machine import QueueMachine
from raftq.queue.moving.guests import is_guest_id
from raftq.queue.state.partition import Partition as PartitionState
from raftq.raft.entry import COMMANDS, Entry, commands

EVERYTHING: Final = Offset(1 << 62)
"""Above every offset."""

ACTIONS: Final = {
    move.FENCE: "fence",
    move.UNFENCE: "unfence",
    move.DEPART: "depart",
    move.BEGIN: "begin",
    move.BATCHES: "batches",
    move.STATE: "state",
    move.LOAD: "load",
    move.VERIFY: "verify",
    move.ACTIVATE: "activate",
    move.ABORT: "abort",
    move.FORGET: "forget",
    move.FOLLOW: "follow",
    move.STAGE: "stage",
    move.PREPARE: "prepare",
    move.SAVE: "save",
    move.CONFIRM: "confirm",
}


class MoveStep(NamedTuple):
    """A MOVE command, and the entry that holds it."""

    command: Move
    index: Index  # type: ignore[assignment]  # Shadows tuple.index.
    chain: bytes


def steps_in(entry: Entry) -> Iterator[MoveStep]:
    """The MOVE commands in an entry of a queue group. Raises: ProtocolError."""
    for header, _ in commands(entry) if entry.kind == COMMANDS else ():
        if header and header[0] == layout.MOVE:
            yield MoveStep(read_move(header), entry.index, entry.chain)


def skip_markers_in(entry: Entry) -> Iterator[tuple[tuple[QueueId, Partition], tuple[int, int]]]:
    """Each partition and range that an entry's commands name as skipped by a promotion. Raises: RaftqError."""
    for header, _ in commands(entry) if entry.kind == COMMANDS else ():
        if header and header[0] == layout.SET_CURSOR:
            command = decode(bytes(header))
            assert isinstance(command, SetCursor)
            if offsets := range_of(command.cursor):
                yield (command.queue, command.partition), offsets


def state_of(machine: QueueMachine, queue: QueueId, number: Partition) -> PartitionState | None:
    """A partition that is in service or fenced, for reading only."""
    if (transit := machine.transit(queue, number)) is not None:
        return transit.export.partition if transit.export else None
    return next((each for each in machine.partitions_of(queue) if each.number == number), None)


class Transition(NamedTuple):
    """A command that fenced a partition (FENCE), or put it into service (ACTIVATE, UNFENCE)."""

    command: Move
    partition: PartitionState
    shift: int
    """What was added to its log times."""


class Transitions:
    """Follows a replay, and tells which commands took effect; retries and late commands do not."""

    def __init__(self, machine: QueueMachine) -> None:
        self._machine = machine
        self._known = {key: (each.move, each.shift) for key, each in machine.transits.items()}

    def after(self, step: AppliedCommand) -> Transition | None:
        """Call it for every step."""
        if not step.header or step.header[0] != layout.MOVE:
            return None
        command = read_move(step.header)
        key = command.queue, command.partition
        before, transit = self._known.pop(key, None), self._machine.transit(*key)
        if transit is not None:
            self._known[key] = transit.move, transit.shift
        partition = state_of(self._machine, *key)
        is_fenced = command.action == move.FENCE and before is None and transit is not None
        is_opened = command.action != move.ABORT and before is not None and transit is None
        if partition is None or not (is_fenced or is_opened):
            return None
        return Transition(command, partition, before[1] if before else 0)


class Guests:
    """Names a guest session by the session that it stands for, also after it has ended."""

    def __init__(self) -> None:
        self._known: dict[int, int] = {}

    def shown(self, machine: QueueMachine, session: int) -> int:
        found = machine.session(SessionId(session))
        if found is None and is_guest_id(session) and session not in self._known:
            fenced = (each.export for each in machine.transits.values() if each.export)
            found = next((g for each in fenced for g in each.guests if g.id == session), None)
        if found is not None and found.guest is not None:
            self._known[session] = found.guest.session
        return self._known.get(session, session)

    def standing(self, machine: QueueMachine, standing: Standing) -> Standing:
        """The same state, with the sessions of the delivery and of its attempts as they are shown."""
        attempts = tuple(
            each._replace(session=self.shown(machine, each.session)) for each in standing.attempts
        )
        return standing._replace(session=self.shown(machine, standing.session), attempts=attempts)


class Stay(NamedTuple):
    """The time that a partition spent in one group, between two moves."""

    group: GroupId
    arrived: PastMove | None = None
    """None for the group in which it was created."""
    left: PastMove | None = None

    def phase(
        self, machine: QueueMachine, queue: QueueId, number: Partition
    ) -> Literal["before", "during", "after"]:
        """Where a state of the group lies. A fenced partition still stays."""
        first = self.arrived.move if self.arrived else 0
        if (partition := state_of(machine, queue, number)) is not None:
            if partition.last_move < first:
                return "before"
            return "after" if self.left and partition.last_move >= self.left.move else "during"
        if (transit := machine.transit(queue, number)) is not None:
            return "before" if transit.move <= first else "after"
        return "after" if machine.is_settled(queue, number, Offset(0), EVERYTHING) else "before"


def stays(group: GroupId, moves: Sequence[PastMove], partition: int) -> list[Stay]:
    """A partition's stays in this cluster, in order. `group` has it now."""
    found: list[Stay] = []
    for each in moves:
        if each.partition == partition and each.is_switched:
            if each.source:
                _end_in(found, each.source)
                found[-1] = found[-1]._replace(left=each)
            if each.target:
                found.append(Stay(each.target, each))
    if not found or not found[-1].left:
        _end_in(found, group)
    return found


def _end_in(found: list[Stay], group: GroupId) -> None:
    """The loss of a group can undo a switch, or place a partition without a move."""
    if found and found[-1].group == group:
        return
    if len(found) > 1 and found[-2].group == group:
        found[-2:] = [found[-2]._replace(left=None)]
    else:
        found[:] = [Stay(group)]


def begun_by(found: Sequence[Stay], moment: Micros) -> Sequence[Stay]:
    """The stays whose move was decided by that time; at least the first."""
    return [found[0], *(s for s in found[1:] if s.arrived and s.arrived.decided_at <= moment)]
