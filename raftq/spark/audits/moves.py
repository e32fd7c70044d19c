"""Checks that every moved partition arrived unchanged.

The groups that took part in a move are replayed, and four things are checked:

1. The state that the target activates, or that the source unfences, is the state that was fenced.
   If a log no longer replays that far back, the totals that DEPART and ACTIVATE record are compared.
2. Every message that the partition needs is in the target's log: on arrival, and at the end.
3. An imported batch has the bytes of its original. A compacted batch is compared by its digest.
4. The two groups did not follow different decisions, and neither log ends before its part in a switch.

A move between clusters has one side here, so only 2 applies to it.
"""

from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import closing
from dataclasses import dataclass, field
from functools import partial
from itertools import zip_longest
from typing import Final, NamedTuple

from xxhash import xxh3_64_intdigest

from raftq.errors import Corrupted, RaftqError
from raftq.ids import QueueId
from raftq.metadata.records import PastMove
from raftq.past.catalog import Catalog
from raftq.past.moves import Transitions, state_of
from raftq.past.replay import AppliedCommand
from raftq.queue.administration.queries import DELAYED, Standing, standings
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
from raftq.spark.audits import owners
from raftq.spark.audits.copied_batches import compare_copies, send_portion
from raftq.spark.logs.copies import GroupCopies, Series
from raftq.spark.logs.events import group_replay
from raftq.spark.logs.plan import Planned, by_group, portions
from raftq.spark.report import Finding
from raftq.spark.shuffle import Shuffle
from raftq.spark.tasks import IN_PROCESS, Tasks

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


@dataclass
class Replayed:
    """What the replay of one log shows about its moves. `needs` are those on arrival."""

    fenced: dict[Key, _Seen] = field(default_factory=dict)
    opened: dict[Key, _Seen] = field(default_factory=dict)
    needs: list[Needs] = field(default_factory=list)
    findings: list[Finding] = field(default_factory=list)
    ends: dict[Key, owners.End] = field(default_factory=dict)


def moves(
    planned: Sequence[Planned],
    copies: Sequence[GroupCopies],
    catalog: Catalog,
    tasks: Tasks = IN_PROCESS,
    *,
    incomplete: Collection[int] = (),
) -> tuple[list[Finding], int, dict[str, int]]:
    """Findings, the number of moves of partitions, and figures.

    The groups in `incomplete` may lack replicas, and so the end of their logs.
    """
    members = by_group(planned)
    switches = {Key(m.move, queue, m.partition): m for queue, m in owners.switches(catalog)}
    replayed = tasks.run([partial(_replay, members[each.group], each, switches) for each in copies])
    fenced = {key: seen for each in replayed for key, seen in each.fenced.items()}
    opened = {key: seen for each in replayed for key, seen in each.opened.items()}
    steps = steps_by_move(copies)
    found = [finding for each in replayed for finding in each.findings]
    unknown_ends = {*incomplete, *(one.group for one in planned if one.running)}
    ends = {log.group: each.ends for log, each in zip(copies, replayed, strict=True)}
    for key in sorted(steps.keys() | switches.keys()):
        taken = steps.get(key, {})
        wrong = list(check_decision(key, taken, unknown_ends))
        if not wrong and key in switches:
            wrong += _check_owners(key, switches[key], taken, ends, unknown_ends, catalog=catalog)
        states = check_state(key, taken, fenced.get(key), opened.get(key))
        found += wrong + [each for each in states if not (wrong and each.is_note)]
    work = [
        partial(send_portion, part, log, portion)
        for part, log in enumerate(copies)
        for portion in portions(members[log.group], once=True)
    ]
    with closing(Shuffle(tasks)) as shuffle:
        shuffle.map(work)
        altered, batches = check_batches(shuffle, copies)
    figures = {"states_compared": len(fenced.keys() & opened.keys()), "batches_compared": batches}
    return found + altered, len(steps), figures


def steps_by_move(copies: Iterable[GroupCopies]) -> dict[Key, dict[int, tuple[int, Move]]]:
    """For each action, the group that took it and its command."""
    steps: dict[Key, dict[int, tuple[int, Move]]] = {}
    for log in copies:
        for command, _, _ in log.steps:
            known = steps.setdefault(Key.of(command), {})
            if command.action not in known or command.totals:
                known[command.action] = log.group, command
    return steps


def _replay(
    members: Sequence[Planned], log: GroupCopies, switches: dict[Key, PastMove]
) -> Replayed:
    found = Replayed()
    try:
        replay, steps = group_replay(members)
        machine = replay.machine
        for _ in watched(log.group, machine, steps, found):
            pass
    except Corrupted as error:
        detail = f"the log cannot be replayed: {error}"
        found.findings.append(Finding.about(NAME, None, log.group, detail))
        return found
    found.findings.extend(check_arrivals(log, found.needs))
    for key, move in switches.items():
        if log.group in (move.source, move.target):
            found.ends[key] = owners.end_of(machine, log.group, QueueId(key.queue), move)
    # A replica that began with a snapshot may not have fetched the older entries yet.
    if min(one.replica.first_index for one in members) <= machine.released[0] + 1:
        known = {(each.queue, each.partition) for each in found.findings}
        for each in _arrived(machine):
            if (each.queue, each.number) not in known:
                found.findings.extend(_check_stored(log, _needs(each)))
    return found


def watched(
    group: int, machine: QueueMachine, steps: Iterable[AppliedCommand], found: Replayed
) -> Iterator[AppliedCommand]:
    """Pass on the steps of a replay, and record its moves in `found`."""
    for (queue, number), transit in machine.transits.items():
        if transit.export:
            key = Key(transit.move, queue, number)
            found.fenced[key] = _seen(group, transit.export.partition, 0)
    transitions = Transitions(machine)
    for step in _checked(steps, group, found):
        if transition := transitions.after(step):
            command, partition, shift = transition
            seen = found.fenced if command.action == FENCE else found.opened
            seen[Key.of(command)] = _seen(group, partition, shift)
            if command.action == ACTIVATE:
                found.needs.append(_needs(partition))
        yield step


def _checked(
    steps: Iterable[AppliedCommand], group: int, found: Replayed
) -> Iterator[AppliedCommand]:
    """Report a switch to a copy that the state machine, as installed here, does not accept."""
    refusals: dict[Key, RaftqError] = {}
    for step in steps:
        if isinstance(step.applied.reply, RaftqError) and step.header[0] == layout.MOVE:
            command = read_move(step.header)
            key = Key.of(command)
            if command.action == VERIFY:
                refusals[key] = step.applied.reply
            elif command.action == ACTIVATE:
                text = f"the copy was activated, but {refusals.get(key, 'it is incomplete')}"
                found.findings.append(key.finding(group, text))
        yield step


def _arrived(machine: QueueMachine) -> Iterator[Partition]:
    for queue, number, _ in machine.partitions():
        if (partition := state_of(machine, queue, number)) and partition.arrival:
            yield partition


def _needs(partition: Partition) -> Needs:
    known = partition.lost.missing(partition.needed_from, partition.next_offset)
    offsets = [part for each in known for part in partition.gone(*each).missing(*each)]
    key = Key(partition.last_move, partition.queue, partition.number)
    return Needs(key, partition.arrival, offsets)


def check_arrivals(log: GroupCopies, needs: Iterable[Needs]) -> Iterator[Finding]:
    """The imports that began in this log must have brought all that was needed."""
    begun = {Key.of(each.command) for each in log.steps if each.command.action == BEGIN}
    for each in needs:
        if each.key in begun:
            yield from _check_stored(log, each)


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


def check_state(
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


def check_decision(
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
