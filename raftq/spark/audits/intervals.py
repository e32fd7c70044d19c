"""Audits one copy of the committed logs that comes in intervals, such as a log archive.

`check_interval` gives a summary that can be stored, and `audit_intervals` joins summaries. Both use the
same checks as the audit of replicas.
"""

import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import closing
from dataclasses import replace
from functools import partial
from itertools import groupby, takewhile
from typing import Final, NamedTuple, Protocol

import cbor2
from xxhash import xxh3_128_digest

from raftq.errors import Corrupted
from raftq.ids import METADATA_GROUP
from raftq.past.moves import EVERYTHING
from raftq.past.record import Start
from raftq.past.replay import Replay
from raftq.queue.machine import QueueMachine
from raftq.queue.structures.ranges import union
from raftq.raft.entry import Entry, is_whole, verify
from raftq.spark.audits import integrity, moves, offsets, sequences
from raftq.spark.audits.acknowledged import LogEnd, LogExtent, acknowledged
from raftq.spark.audits.activity import Activity
from raftq.spark.audits.buckets import send_batches
from raftq.spark.audits.history import CompactionBound
from raftq.spark.audits.integrity import ReadEntry
from raftq.spark.audits.interval_moves import MoveJoin, MoveSummary
from raftq.spark.audits.lifecycle import EventSummary
from raftq.spark.audits.stored import StoredCheck, StoredSummary
from raftq.spark.audits.tally import Tally, skipped
from raftq.spark.ledger import Ledgers, Survey
from raftq.spark.logs.copies import choose
from raftq.spark.logs.events import steps_of
from raftq.spark.logs.offset_buckets import send_ledgers
from raftq.spark.report import AuditSummary, Finding
from raftq.spark.shuffle import Output, Shuffle
from raftq.spark.tasks import Tasks
from raftq.version import VERSION

_FORMAT: Final = f"raftq-audit-summary 3 {VERSION}".encode()
"""Part of a summary's checksum, because another release may check more."""
_CHECKSUM_BYTES: Final = 16
_NEED_NODES: Final = ("replicas", "released")
_ORIGINALS: Final = choose(())


class Interval(Protocol):
    """The entries of a group after `start`, up to the index `last`. It can be pickled."""

    @property
    def group(self) -> int: ...

    @property
    def start(self) -> Start: ...

    @property
    def last(self) -> int: ...

    def snapshot(self) -> Iterable[bytes] | None:
        """The slices of the state at `start`, or None if there is no snapshot."""
        ...

    def entries(self) -> Iterator[Entry]: ...


class Summary(NamedTuple):
    """What was found in an interval, and what its neighbours must agree with."""

    group: int
    after: int
    last: int
    since: int
    until: int
    first_chain: bytes
    last_chain: bytes
    stored: StoredSummary
    events: EventSummary
    moves: MoveSummary

    def encode(self) -> bytes:
        data = cbor2.dumps(
            [*self[:-3], self.stored.plain(), self.events.plain(), self.moves.plain()]
        )
        return xxh3_128_digest(_FORMAT + data) + data

    @classmethod
    def decode(cls, data: bytes) -> "Summary | None":
        """None if it is damaged, or was made by another release."""
        checksum, data = data[:_CHECKSUM_BYTES], data[_CHECKSUM_BYTES:]
        if checksum != xxh3_128_digest(_FORMAT + data):
            return None
        *head, stored, events, moved = cbor2.loads(data)
        head += StoredSummary.from_plain(stored), EventSummary.from_plain(events)
        return cls._make([*head, MoveSummary.from_plain(moved)])


def _read(interval: Interval) -> Iterator[ReadEntry]:
    chain = interval.start.chain
    for entry in interval.entries():
        yield ReadEntry(entry.index, entry, verify(entry, chain))
        chain = entry.chain


def check_interval(interval: Interval, past: EventSummary | None = None) -> Summary:
    """Run all checks in one pass, with the replay into `past`. Raises what the interval's methods raise."""
    group, start = interval.group, interval.start
    check, failures = StoredCheck(group, _ORIGINALS), list[Corrupted]()
    since, until, chain = start.log_time, start.log_time, start.chain
    moved = MoveSummary(group)

    def checked() -> Iterator[Entry]:
        nonlocal since, until, chain
        is_intact = True
        try:
            for read in _read(interval):
                entry = read.entry
                assert entry is not None
                moved.add(entry, check.add(read))
                since, until, chain = since or entry.log_time, entry.log_time, entry.chain
                if is_intact := is_intact and bool(read.chain_ok):
                    yield entry
        except Corrupted as error:  # The replay would take it for a finding.
            failures.append(error)

    entries = checked()
    events = EventSummary(group, start.index, start.index)
    if group != METADATA_GROUP:
        events = past or events
        _replay(interval, entries, events, moved.replayed)
    for _ in entries:
        pass
    if failures:
        raise failures[0]
    stored = check.finish()
    stored.tally.extend(integrity.holes(group, union(stored.held), start.index + 1, interval.last))
    return Summary(
        group, start.index, interval.last, since, until, start.chain, chain, stored, events, moved
    )


def _replay(
    interval: Interval, entries: Iterator[Entry], events: EventSummary, moved: moves.Replayed
) -> None:
    start = interval.start
    if (slices := interval.snapshot() if start.index else ()) is not None:
        replay = Replay(QueueMachine(), start.index, start.log_time)
        if start.index:
            replay.machine.restore(iter(slices))
        steps = steps_of(replay, takewhile(is_whole, entries))
        try:
            events.follow(replay, moved.watch(interval.group, replay.machine, steps))
            events.last_digest = replay.machine.digest()
        except Corrupted as error:
            events.fail(error)
    if events.last < interval.last:
        detail = (
            f"entries {events.last + 1} to {interval.last} were not replayed: that needs a snapshot, "
            "and intact entries with their bodies"
        )
        events.tell_all(detail, is_note=True)


class Joined(NamedTuple):
    """The results for all intervals."""

    audits: tuple[AuditSummary, ...]
    messages: int
    activity: Activity
    failed: set[tuple[int, int]]
    """As in `Tally`."""


class LedgerCheck(NamedTuple):
    """The ledgers, and what they are compared with apart from the intervals that are joined."""

    ledgers: Ledgers
    is_complete: bool = False
    ends: Mapping[int, LogEnd] | None = None
    """As in `LogExtent`."""
    find_lost: Callable[[], Iterable[Interval]] = tuple
    """Gives the entries that the cluster went on without. It is called after all intervals are joined."""


def audit_intervals(
    checked: Iterable[tuple[Interval, Summary]],
    tasks: Tasks,
    chosen: Sequence[str],
    against: LedgerCheck | None = None,
) -> Joined:
    """Join intervals as they arrive, by group and index. The caller reports the gaps between them.

    An interval is read again only to meet the ledgers, to compare the batches that a move copied, or to
    locate a violation.
    """
    begun, join, wanted = time.monotonic(), _Join(tasks, chosen), []
    reasons = dict.fromkeys(_NEED_NODES, "needs the nodes' logs")
    if against is None or "acknowledged" not in chosen:
        against, reasons["acknowledged"] = None, "no ledger was given"

    def noted() -> Iterator[tuple[Interval, Summary]]:
        for interval, summary in checked:
            if against and _concerns(against, summary.stored):
                wanted.append(partial(_send, interval))
            yield interval, summary

    with closing(Shuffle(tasks)) as shuffle:
        send_ledgers(shuffle, against.ledgers if against else None)
        for group, parts in groupby(noted(), key=lambda each: each[0].group):
            join.add_group(group, parts)
        tally, logs = join.tally, join.logs
        if against:
            wanted += (partial(_send, each, is_lost=True) for each in against.find_lost())
            list(shuffle.stream(wanted))
            survey = against.ledgers.survey
            extent = replace(join.extent(survey), ends=against.ends)
            tally.merge(acknowledged(shuffle, extent, survey, is_complete=against.is_complete))
    tally.count(offsets.NAME, 0, partitions=len({key for each in logs for key in each.ends}))
    if moves.NAME in chosen:
        tally.merge(join.moves.check(tasks))
    seconds = time.monotonic() - begun
    audits = (skipped(n, reasons[n]) if n in reasons else tally.summary(n, seconds) for n in chosen)
    return Joined(tuple(audits), sum(each.messages for each in logs), join.activity, tally.failed)


class _Join:
    def __init__(self, tasks: Tasks, chosen: Sequence[str]) -> None:
        self.tally, self.activity, self.moves = Tally(), Activity(), MoveJoin()
        self.logs: list[StoredSummary] = []
        self._lasts: dict[int, list[int]] = {}
        self._tasks, self._chosen = tasks, chosen

    def add_group(self, group: int, parts: Iterable[tuple[Interval, Summary]]) -> None:
        tally, producers = self.tally, sequences.Producers(group)
        stored, events = StoredSummary(group, tally), EventSummary(group, tally=tally)
        last, chain, base, replayed, covered = -1, b"", 0, 0, 0
        for interval, part in parts:
            before, spans = tally.violations.total(), part.stored.spans
            if part.after != last:
                stored.spans, base = {}, part.after
            elif part.first_chain != chain:
                detail = f"entry {last + 1}: its hash chain does not verify"
                tally.add(Finding.about(integrity.NAME, None, group, detail))
            new = {key: span for key, span in spans.items() if key not in stored.spans}
            tally.extend(offsets.check_starts(group, new, base))
            stored.append(part.stored)
            producers.append(partial(_read, interval), part.stored.numbers, part.last)
            covered += replayed * events.is_followed_by(part.events)
            events.append(part.events, partial(self._again, interval))
            self.moves.append(interval.entries, spans, part.moves, follows=part.after == last)
            last, chain, replayed = part.last, part.last_chain, part.events.last - part.events.after
            self._lasts.setdefault(group, []).append(last)
            if tally.violations.total() > before:
                tally.failed.add((group, last))
        if group != METADATA_GROUP:
            tally.count("machine", covered, covered=covered, unchecked=last - covered)
        if any(name in self._chosen for name in sequences.NAMES):
            tally.merge(producers.check(stored.numbers, self._tasks))
        self.activity.add_totals(events.activity)
        self.logs.append(replace(stored, numbers={}))

    def _again(self, interval: Interval, past: EventSummary) -> EventSummary:
        return self._tasks.run([partial(check_interval, interval, past)])[0].events

    def extent(self, survey: Survey) -> LogExtent:
        """Any entry may be absent. A row without a group may be from any that had its partition."""
        places = {(*key, each.group) for each in self.logs for key in each.ends}
        known = {each[:2] for each in places}
        places |= {each for each in survey.groups if each[2] >= 0 or each[:2] not in known}
        bounds = (CompactionBound(group, q, p, EVERYTHING, EVERYTHING) for q, p, group in places)
        return replace(LogExtent.of(self.logs, bounds, {}), lasts=self._lasts)


def _concerns(against: LedgerCheck, stored: StoredSummary) -> bool:
    ledger = against.ledgers.survey
    for (queue, partition, *_), (_, first, _) in stored.spans.items():
        start, stop = ledger.offsets.get((queue, partition), (0, 0))
        lowest = 0 if stored.tally.violations[offsets.NAME] else first
        if lowest < stop and start < stored.ends[queue, partition]:
            return True
    senders = [(key[0], key[3]) for key in stored.numbers] + [(key[0], 0) for key in stored.ends]
    return against.is_complete and any(ledger.speaks_for(*each) for each in senders)


def _send(interval: Interval, output: Output, *, is_lost: bool = False) -> None:
    reported = Tally()
    for read in _read(interval):
        batches = integrity.decode(interval.group, read, reported)
        send_batches(
            output, interval.group, read, batches, _ORIGINALS, is_marked=True, is_lost=is_lost
        )
