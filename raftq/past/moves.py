"""Reads partition moves from the logs, so that histories and audits can follow a partition between Raft groups.

A move takes a partition from a source group to a target group. Its steps are MOVE commands in their logs:

    source   in service | FENCE ...........................  DEPART | gone
    target   BEGIN, copies of the batches, the state ... ACTIVATE | in service

A fenced partition is out of service, and its state no longer changes. If the move is cancelled, UNFENCE
reopens it in the source and ABORT drops the copy in the target. A group's state machine has a transit
record for a partition that is arriving, is fenced or has left. While it is fenced, the record's `export`
holds its state. The metadata group records each move as a `PastMove`. Move numbers rise, and a source or
target of 0 stands for another cluster.

A *stay* is the time that a partition spent in one group, and its route is the list of its stays.

Sessions belong to one group. When a delivery moves, a guest session holds it in place of the
consumer's own. Results name the consumer's session, or one delivery would seem to change its owner.
"""

from collections.abc import Iterator, Sequence
from typing import Final, Literal, NamedTuple

from raftq.base.ids import GroupId, Index, Micros, Offset, PartitionNumber, QueueId, SessionId
from raftq.broker.metadata.records import PastMove
from raftq.broker.queue.administration.queries import Standing, standings
from raftq.broker.queue.administration.skipped import range_of
from raftq.broker.queue.commands import layout, move
from raftq.broker.queue.commands.move import Move, read_move
from raftq.broker.queue.commands.offsets import SetCursor
from raftq.broker.queue.commands.reader import decode
from raftq.broker.queue.machine import QueueMachine
from raftq.broker.queue.moving.guests import is_guest_id
from raftq.broker.queue.state.partition import Partition
from raftq.log.log_replay import AppliedCommand
from raftq.log.raft.entry import COMMANDS, Entry, commands

EVERYTHING: Final = Offset(1 << 62)
"""A number above every offset, so that the range from 0 up to it is a whole partition."""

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
"""The name of each action of a MOVE command, for display."""


class MoveStep(NamedTuple):
    """A MOVE command, and the entry that holds it."""

    command: Move
    index: Index  # type: ignore[assignment]  # Shadows tuple.index.
    chain: bytes


class SkipMarker(NamedTuple):
    """A record of offsets without messages, skipped when a standby queue became the primary."""

    partition: tuple[QueueId, PartitionNumber]
    offsets: tuple[int, int]
    """The range [start, stop)."""


def _headers_of_kind(entry: Entry, kind: int) -> list[bytes]:
    if entry.kind != COMMANDS:
        return []
    return [header for header, _body in commands(entry) if header and header[0] == kind]


def steps_in(entry: Entry) -> Iterator[MoveStep]:
    """The MOVE commands in an entry of a queue group. Raises: ProtocolError."""
    for header in _headers_of_kind(entry, layout.MOVE):
        yield MoveStep(read_move(header), entry.index, entry.chain)


def skip_markers_in(entry: Entry) -> Iterator[SkipMarker]:
    """The skip markers that an entry sets. They are cursors with reserved names. Raises: RaftqError."""
    for header in _headers_of_kind(entry, layout.SET_CURSOR):
        command = decode(bytes(header))
        assert isinstance(command, SetCursor)
        offsets = range_of(command.cursor)
        if offsets is not None:
            yield SkipMarker((command.queue, command.partition), offsets)


def state_of(machine: QueueMachine, queue: QueueId, number: PartitionNumber) -> Partition | None:
    """The state of a partition that is in service or fenced, which the caller must not change.

    The state machine's own queries do not see a fenced partition.
    """
    transit = machine.transit(queue, number)
    if transit is not None:
        return None if transit.export is None else transit.export.partition
    for partition in machine.partitions_of(queue):
        if partition.number == number:
            return partition
    return None


def message_standings(partition: Partition) -> dict[str, list[Standing]]:
    """The states of the partition's messages by subscription, without the offsets of its jumps."""
    return {
        name: [
            standing._replace(start=start, stop=stop)
            for standing in ranges
            for start, stop in partition.jumps.missing(standing.start, standing.stop)
        ]
        for name, ranges in standings(partition).items()
    }


class Transition(NamedTuple):
    """A command that fenced a partition (FENCE), or put it into service (ACTIVATE, UNFENCE)."""

    command: Move
    partition: Partition
    shift: int
    """The microseconds that the move added to the log times in the partition's state."""


class Transitions:
    """Follows a replay, and tells which MOVE commands fenced or opened a partition.

    The command alone cannot tell, because a log also holds retries and late commands, which do nothing.
    So this looks at whether the partition's transit record appeared or disappeared.
    """

    def __init__(self, machine: QueueMachine) -> None:
        self._machine = machine
        self._shifts = {key: transit.shift for key, transit in machine.transits.items()}
        """The `shift` of each partition that had a transit record after the previous step."""

    def after(self, step: AppliedCommand) -> Transition | None:
        """The transition that a step has just made, if any. No step with a MOVE may be left out."""
        if not step.header or step.header[0] != layout.MOVE:
            return None
        command = read_move(step.header)
        key = (command.queue, command.partition)
        was_in_transit = key in self._shifts
        shift = self._shifts.pop(key, 0)
        transit = self._machine.transit(*key)
        is_in_transit = transit is not None
        if transit is not None:
            self._shifts[key] = transit.shift

        is_fenced = command.action == move.FENCE and not was_in_transit and is_in_transit
        # An ABORT may end a transit too, but it opens only the empty partition that an import replaced.
        is_opened = command.action != move.ABORT and was_in_transit and not is_in_transit
        partition = state_of(self._machine, *key)
        if partition is None or not (is_fenced or is_opened):
            return None
        return Transition(command, partition, shift)


class Guests:
    """Names a guest session by the session that it stands for.

    It remembers the guests that it has seen, because a message's attempts still name one that has ended.
    """

    def __init__(self) -> None:
        self._originals: dict[int, int] = {}

    def shown(self, machine: QueueMachine, session: int) -> int:
        """The id to show for a session. It is unchanged unless it is that of a known guest."""
        state = machine.session(SessionId(session))
        if state is None and is_guest_id(session) and session not in self._originals:
            # The guests of a fenced partition are in its export, and no longer among the sessions.
            exports = (transit.export for transit in machine.transits.values() if transit.export)
            guests = (guest for export in exports for guest in export.guests)
            state = next((guest for guest in guests if guest.id == session), None)
        if state is not None and state.guest is not None:
            self._originals[session] = state.guest.session
        return self._originals.get(session, session)

    def standing(self, machine: QueueMachine, standing: Standing) -> Standing:
        """The same state, with `shown` applied to the sessions of its delivery and of its attempts."""
        attempts = tuple(
            attempt._replace(session=self.shown(machine, attempt.session)) for attempt in standing.attempts
        )
        return standing._replace(session=self.shown(machine, standing.session), attempts=attempts)


class Stay(NamedTuple):
    """The time that a partition spent in one group, between two moves."""

    group: GroupId
    arrived: PastMove | None = None
    """The move that brought it. None if it was created here, or that move is no longer recorded."""
    left: PastMove | None = None
    """The move that took it away. None if it is still here."""

    def phase(
        self, machine: QueueMachine, queue: QueueId, number: PartitionNumber
    ) -> Literal["before", "during", "after"]:
        """Whether a state of this stay's group is from before, during or after the stay.

        A partition can return to a group, so its mere presence does not tell; the move numbers do.
        The stay includes the time for which the partition is fenced.
        """
        arrival_move = self.arrived.move if self.arrived else 0
        partition = state_of(machine, queue, number)
        if partition is not None:
            if partition.last_move < arrival_move:
                return "before"
            has_returned = self.left is not None and partition.last_move >= self.left.move
            return "after" if has_returned else "during"
        transit = machine.transit(queue, number)
        if transit is not None:  # The partition is arriving, or has left.
            return "before" if transit.move <= arrival_move else "after"
        # An absent partition counts as settled if it was deleted, but not if it is yet to be created.
        was_deleted = machine.is_settled(queue, number, Offset(0), EVERYTHING)
        return "after" if was_deleted else "before"


def stays(group: GroupId, moves: Sequence[PastMove], partition: int) -> list[Stay]:
    """A partition's route in this cluster, oldest stay first. `group` has the partition now."""
    route: list[Stay] = []
    for past_move in moves:
        if past_move.partition != partition or not past_move.is_switched:
            continue
        if past_move.source:
            route = _ending_in(route, past_move.source)
            route[-1] = route[-1]._replace(left=past_move)
        if past_move.target:
            route.append(Stay(past_move.target, arrived=past_move))
    was_exported = bool(route) and route[-1].left is not None
    return route if was_exported else _ending_in(route, group)


def _ending_in(route: list[Stay], group: GroupId) -> list[Stay]:
    """The route, corrected so that it ends in the group that is known to have had the partition next.

    The recorded moves may lead elsewhere, because the loss of a group can undo a move, or place a
    partition without one.
    """
    if route and route[-1].group == group:
        return route
    if len(route) > 1 and route[-2].group == group:  # The last move was undone.
        return [*route[:-2], route[-2]._replace(left=None)]
    return [Stay(group)]


def begun_by(route: Sequence[Stay], moment: Micros) -> Sequence[Stay]:
    """The first stay, and the later ones whose move had been decided by that time."""
    first, *later = route
    begun = [stay for stay in later if stay.arrived and stay.arrived.decided_at <= moment]
    return [first, *begun]
