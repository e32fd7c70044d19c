"""Checks that every moved partition arrived unchanged.

The replays of `lifecycle` record each move's states, and four things are checked:

1. The state that the target activates, or that the source unfences, is the state that was fenced.
   If a log no longer replays that far back, the totals that DEPART and ACTIVATE record are compared.
2. Every message that the partition needs is in the target's log: on arrival, and at the end.
3. An imported batch has the bytes of its original. A compacted batch is compared by its digest.
4. The two groups did not follow different decisions, and neither log ends before its part in a switch.

A move between clusters has one side here, so only 2 applies to it.
"""

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import zip_longest
from typing import Final, NamedTuple

from xxhash import xxh3_64_intdigest

from raftq.errors import RaftqError
from raftq.ids import QueueId
from raftq.metadata.records import PastMove
from raftq.past.catalog import Catalog
from raftq.past.moves import Transitions
from raftq.past.replay import AppliedCommand
from raftq.queue.administration.queries import DELAYED, Standing, standings
from raftq.queue.administration.skipped import skipped, unexplained, without_size
from raftq.queue.commands import layout
from raftq.queue.commands.move import (
    ABORT,
    ACTIVATE,
    BEGIN,
    DEPART,
    FENCE,
    UNFENCE,
    VERIFY,
    Move,
    read_move,
)
from raftq.queue.machine import QueueMachine
from raftq.queue.moving.totals import totals_digest
from raftq.queue.state.partition import Partition
from raftq.queue.structures.ranges import union
from raftq.spark.audits import owners
from raftq.spark.audits.copied_batches import compare_copies
from raftq.spark.audits.tally import Tally
from raftq.spark.logs.copies import GroupCopies, Series
from raftq.spark.report import Finding
from raftq.spark.shuffle import Shuffle

NAME: Final = "moves"

_ROWS_KEPT: Final = 1_000
"""A difference further on is found by the digest, but not located."""

_Row = tuple[int | None, str]
"""An offset, if it is about messages, and a description."""


class _Aspect(NamedTuple):
    digest: int
    rows: list[_Row]


class _Seen(NamedTuple):
    """A partition's state when it was fenced, or when it was put into service."""

    group: int
    totals: int
    aspects: dict[str, _Aspect]


class Key(NamedTuple):
    """The move of one partition."""

    move: int
    queue: int
    partition: int

    @classmethod
    def of(cls, command: Move) -> "Key":
        return cls(command.move, command.queue, command.partition)

    def finding(self, group: int, text: str, offset: int | None = None) -> Finding:
        detail = f"move {self.move}: {text}"
        return Finding(NAME, False, None, group, self.queue, self.partition, offset, detail)


class Needs(NamedTuple):
    """The offsets whose messages a partition needs."""

    key: Key
    arrival: int
    offsets: list[tuple[int, int]]


Switches = Mapping[Key, PastMove]


@dataclass
class Replayed:
    """What the replay of consecutive entries shows about moves. `needs` are those on arrival."""

    fenced: dict[Key, _Seen] = field(default_factory=dict)
    fenced_before: dict[Key, _Seen] = field(default_factory=dict)
    """As a snapshot has them."""
    opened: dict[Key, _Seen] = field(default_factory=dict)
    needs: list[Needs] = field(default_factory=list)
    refusals: dict[Key, str] = field(default_factory=dict)
    unaccepted: list[Key] = field(default_factory=list)
    """Switches to a copy that the state machine, as installed here, does not accept."""
    problem: str = ""
    ends: dict[Key, owners.End] = field(default_factory=dict)
    final_needs: list[Needs] = field(default_factory=list)
    released: int = 0

    def watch(
        self, group: int, machine: QueueMachine, steps: Iterable[AppliedCommand]
    ) -> Iterator[AppliedCommand]:
        """Pass on the steps of a replay, and record its moves."""
        for (queue, number), transit in machine.transits.items():
            if transit.export:
                key = Key(transit.move, queue, number)
                self.fenced_before.setdefault(key, _seen(group, transit.export.partition, 0))
        transitions = Transitions(machine)
        for step in steps:
            if step.header and step.header[0] == layout.MOVE:
                self._add(group, step, transitions)
            yield step

    def _add(self, group: int, step: AppliedCommand, transitions: Transitions) -> None:
        if isinstance(step.applied.reply, RaftqError):
            command = read_move(step.header)
            if command.action == VERIFY:
                self.refusals[Key.of(command)] = str(step.applied.reply)
            elif command.action == ACTIVATE:
                self.unaccepted.append(Key.of(command))
        if transition := transitions.after(step):
            command, partition, shift = transition
            seen = self.fenced if command.action == FENCE else self.opened
            seen[Key.of(command)] = _seen(group, partition, shift)
            if command.action == ACTIVATE:
                self.needs.append(_needs(partition))

    def end(self, group: int, machine: QueueMachine, switches: Switches) -> None:
        """Record the state at the end of a node's log."""
        self.final_needs, self.released = list(map(_needs, _arrived(machine))), machine.released[0]
        for key, move in switches.items():
            if group in (move.source, move.target):
                self.ends[key] = owners.end_of(machine, group, QueueId(key.queue), move)

    def append(self, later: "Replayed") -> None:
        self.fenced |= later.fenced
        self.fenced_before = later.fenced_before | self.fenced_before
        self.opened |= later.opened
        self.needs += later.needs
        self.refusals |= later.refusals
        self.unaccepted += later.unaccepted
        self.problem = self.problem or later.problem
        self.ends, self.final_needs, self.released = later.ends, later.final_needs, later.released


def switches_of(catalog: Catalog) -> Switches:
    return {Key(m.move, queue, m.partition): m for queue, m in owners.switches(catalog)}


def check_moves(
    logs: Sequence[tuple[GroupCopies, Replayed]],
    altered: tuple[list[Finding], int],
    unknown_ends: Collection[int],
    catalog: Catalog | None = None,
) -> Tally:
    """Each of `logs` has no gap. `altered` is the result of `check_batches`."""
    switches = switches_of(catalog) if catalog else {}
    whole, steps = Replayed(), steps_by_move(log for log, _ in logs)
    for _, replayed in logs:
        whole.append(replayed)
    fenced, ends = whole.fenced_before | whole.fenced, {log.group: r.ends for log, r in logs}
    found = [finding for each in logs for finding in _check_log(*each)]
    for key in sorted(steps.keys() | switches.keys()):
        taken = steps.get(key, {})
        wrong = list(_check_decision(key, taken, unknown_ends))
        if catalog and not wrong and key in switches:
            wrong += _check_owners(key, switches[key], taken, ends, unknown_ends, catalog=catalog)
        states = _check_state(key, taken, fenced.get(key), whole.opened.get(key))
        found += wrong + [each for each in states if not (wrong and each.is_note)]
    found += altered[0]
    tally = Tally(failed=_last_steps([log for log, _ in logs], found))
    tally.extend(found)
    compared = len(fenced.keys() & whole.opened.keys())
    tally.count(NAME, len(steps), states_compared=compared, batches_compared=altered[1])
    return tally


def _last_steps(logs: Iterable[GroupCopies], found: Iterable[Finding]) -> set[tuple[int, int]]:
    """The group and index of the last step of each violation's move."""
    places = {Key.of(s).finding(g.group, ""): (g.group, at) for g in logs for s, at, _ in g.steps}
    bare = (f._replace(offset=None, detail=f.detail.partition(": ")[0] + ": ") for f in found)
    return {places[each] for each in bare if each in places}


def steps_by_move(copies: Iterable[GroupCopies]) -> dict[Key, dict[int, tuple[int, Move]]]:
    """For each action, the group that took it and its command."""
    steps: dict[Key, dict[int, tuple[int, Move]]] = {}
    for log in copies:
        for command, _, _ in log.steps:
            known = steps.setdefault(Key.of(command), {})
            if command.action not in known or command.totals:
                known[command.action] = log.group, command
    return steps


def _arrived(machine: QueueMachine) -> Iterator[Partition]:
    for queue in dict.fromkeys(each[0] for each in machine.partitions()):
        yield from (each for each in machine.partitions_of(queue) if each.arrival)


def _needs(partition: Partition) -> Needs:
    # A standby never gets what its primary has expired, so skipped offsets may have no batch. If an
    # older node has lost their record, they are among the undeliverable ones that nothing explains.
    maybe_skipped = (*skipped(partition), *unexplained(partition, 0), *without_size(partition))
    known = union((*partition.lost, *maybe_skipped)).missing(
        partition.needed_from, partition.next_offset
    )
    offsets = [part for each in known for part in partition.gone(*each).missing(*each)]
    key = Key(partition.last_move, partition.queue, partition.number)
    return Needs(key, partition.arrival, offsets)


def _check_log(log: GroupCopies, replayed: Replayed) -> list[Finding]:
    """The imports that began in this log must have brought all that was needed."""
    found = []
    for key in replayed.unaccepted:
        text = f"the copy was activated, but {replayed.refusals.get(key, 'it is incomplete')}"
        found.append(key.finding(log.group, text))
    if replayed.problem:
        detail = f"the log cannot be replayed: {replayed.problem}"
        return [*found, Finding.about(NAME, None, log.group, detail)]
    begun = {Key.of(each.command) for each in log.steps if each.command.action == BEGIN}
    found += (f for each in replayed.needs if each.key in begun for f in _check_stored(log, each))
    known = {(each.queue, each.partition) for each in found}
    rest = (each for each in replayed.final_needs if each.key[1:] not in known)
    return found + [finding for each in rest for finding in _check_stored(log, each)]


def _check_stored(log: GroupCopies, needs: Needs) -> Iterator[Finding]:
    """Batches count even if compacted: the audit `released` checks that."""
    key, arrival, needed = needs
    where = log.group, key.queue, key.partition, arrival
    if not log.covers(key.queue, key.partition):
        return
    for is_imported in (True, False):
        if stored := log.series.get(Series(*where, is_imported)):
            for ranges in (stored.whole, stored.compacted):
                needed = [part for gap in needed for part in ranges.missing(*gap)]
    if needed:
        count = sum(stop - start for start, stop in needed)
        text = f"{count} messages, the first here, are still needed but are not in the group's log"
        yield key.finding(log.group, text, needed[0][0])


def _seen(group: int, partition: Partition, shift: int) -> _Seen:
    """Everything that a move must keep. It may rename sessions and extend deadlines."""
    producers = (
        (None, f"{number} at epoch {each.epoch}, sequence {each.next_sequence}")
        for number, each in sorted(partition.producers.items())
    )
    bounds = f"{max(partition.floor, partition.released)} to {partition.next_offset}"
    rows: dict[str, Iterable[_Row]] = {
        "the range of offsets": [(None, bounds)],
        "the set of producers": producers,
        "the number of deduplication ids": [(None, str(len(partition.dedup)))],
        "the set of cursors": (
            (None, f"{n!r} at {at}") for n, at in sorted(partition.cursors.items())
        ),
    }
    for name, ranges in standings(partition).items():
        rows[f"subscription {name!r}"] = _changes(ranges, shift)
    return _Seen(group, totals_digest(partition), {n: _aspect(each) for n, each in rows.items()})


def _changes(ranges: Iterable[Standing], shift: int) -> Iterator[_Row]:
    """Each offset whose state differs from the one before it, however the ranges are split."""
    last = ""
    for each in ranges:
        details = {
            "due at": each.state == DELAYED and each.until - shift,
            "delivery": each.delivery,
            "delivery count": each.delivery_count,
            "reason": each.reason,
            "error": each.error,
            "attempts": " ".join(attempt.outcome for attempt in each.attempts),
        }
        text = ", ".join([each.state, *(f"{n} {value}" for n, value in details.items() if value)])
        if text != last:
            yield each.start, text
        last = text


def _aspect(rows: Iterable[_Row]) -> _Aspect:
    digest, kept = 0, list[_Row]()
    for row in rows:
        digest = xxh3_64_intdigest(repr(row).encode(), digest)
        if len(kept) < _ROWS_KEPT:
            kept.append(row)
    return _Aspect(digest, kept)


def _difference(before: _Aspect | None, after: _Aspect | None) -> _Row:
    if before is None or after is None:
        return None, "was lost" if after is None else "did not exist before"
    was = now = "nothing"
    for old, new in zip_longest(before.rows, after.rows):
        if old != new:
            offset = min((r[0] for r in (old, new) if r and r[0] is not None), default=None)
            if offset is None:
                was = now = "nothing"
            was = old[1] if old and old[0] == offset else was
            now = new[1] if new and new[0] == offset else now
            return offset, f"differs: it had ({was}), and arrived with ({now})"
        was = now = old[1]
    return None, "differs"


def _check_state(
    key: Key, taken: dict[int, tuple[int, Move]], before: _Seen | None, after: _Seen | None
) -> Iterator[Finding]:
    if before and after:
        for name in before.aspects | after.aspects:
            old, new = before.aspects.get(name), after.aspects.get(name)
            if old != new:
                offset, text = _difference(old, new)
                yield key.finding(after.group, f"{name} {text}", offset)
        return
    if ACTIVATE not in taken or taken[ACTIVATE][1].is_external:
        return
    group, activate = taken[ACTIVATE]
    sent = before.totals if before else DEPART in taken and taken[DEPART][1].totals
    arrived = after.totals if after else activate.totals
    if not sent or not arrived:
        text = "the states were not compared, because part of the history is no longer held"
        yield key.finding(group, text)._replace(is_note=True)
    elif sent != arrived:
        yield key.finding(group, "the partition arrived with other totals than it left with")


def _check_decision(
    key: Key, taken: dict[int, tuple[int, Move]], unknown_ends: Collection[int]
) -> Iterator[Finding]:
    if ACTIVATE in taken and UNFENCE in taken:
        text = f"the partition is in service here and in group {taken[UNFENCE][0]}"
        yield key.finding(taken[ACTIVATE][0], text)
    target, _ = taken.get(ABORT) or taken.get(BEGIN) or (None, None)
    is_final = ABORT in taken or target not in unknown_ends
    if DEPART in taken and ACTIVATE not in taken and target and is_final:
        text = f"the partition has left this group, but group {target} has not activated it"
        yield key.finding(taken[DEPART][0], text)


def _check_owners(
    key: Key,
    move: PastMove,
    taken: Collection[int],
    ends: dict[int, dict[Key, owners.End]],
    unknown_ends: Collection[int],
    *,
    catalog: Catalog,
) -> Iterator[Finding]:
    own = {group: each[key] for group, each in ends.items() if key in each}
    for group, text in owners.check(
        move, own, unknown_ends, has_departed=DEPART in taken, was_activated=ACTIVATE in taken
    ):
        if owners.may_have_lost_entries(catalog, move):
            note = f"{text}; a group was abandoned or recovered by force"
            yield key.finding(group, note)._replace(is_note=True)
        else:
            yield key.finding(group, text)


def check_batches(shuffle: Shuffle, copies: Sequence[GroupCopies]) -> tuple[list[Finding], int]:
    """`shuffle` has the digests of the batches in `copies`."""
    altered, compared = compare_copies(shuffle, copies)
    found = []
    for (move, series), (offset, group, count) in sorted(altered.items()):
        text = f"{count} batches, the first here, differ from those in group {group}"
        found.append(Key(move, series.queue, series.partition).finding(series.group, text, offset))
    return found, compared
