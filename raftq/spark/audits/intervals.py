"""Audits one copy of the committed logs that comes in intervals, such as a log archive.

`check_interval` gives a summary that can be stored, and `audit_intervals` joins summaries. Both use the
same checks as the audit of replicas.
"""

import time
from collections.abc import Iterable, Iterator, Sequence
from contextlib import closing
from functools import partial
from itertools import groupby, pairwise, takewhile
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
from raftq.spark.audits import integrity, moves, offsets
from raftq.spark.audits.acknowledged import LogExtent, acknowledged
from raftq.spark.audits.activity import Activity
from raftq.spark.audits.buckets import send_batches
from raftq.spark.audits.history import CompactionBound
from raftq.spark.audits.integrity import ReadEntry
from raftq.spark.audits.interval_moves import MoveSummary, join_moves
from raftq.spark.audits.lifecycle import EventSummary, replay_interval
from raftq.spark.audits.stored import StoredCheck, StoredSummary
from raftq.spark.audits.tally import Tally, skipped
from raftq.spark.ledger import Ledgers, Survey
from raftq.spark.logs.copies import choose
from raftq.spark.logs.events import steps_of
from raftq.spark.logs.offset_buckets import send_ledgers
from raftq.spark.report import AuditSummary, Finding
from raftq.spark.shuffle import Output, Shuffle
from raftq.spark.tasks import Tasks
from raftq.storage.reader import Entry, is_whole, verify
from raftq.version import VERSION

_FORMAT: Final = f"raftq-audit-summary 2 {VERSION}".encode()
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

    @property
    def violations(self) -> int:
        return self.stored.tally.violations.total() + self.events.tally.violations.total()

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


def check_interval(interval: Interval) -> Summary:
    """Run all checks in one pass. Raises what the interval's methods raise."""
    group, start = interval.group, interval.start
    check, failures = StoredCheck(group, _ORIGINALS), list[Corrupted]()
    since, until, chain = start.log_time, start.log_time, start.chain
    moved = MoveSummary(group, start.index, interval.last)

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
    events = EventSummary(group) if group == METADATA_GROUP else _replay(interval, entries, moved)
    for _ in entries:
        pass
    if failures:
        raise failures[0]
    stored = check.finish()
    stored.tally.extend(integrity.holes(group, union(stored.held), start.index + 1, interval.last))
    return Summary(
        group, start.index, interval.last, since, until, start.chain, chain, stored, events, moved
    )


def _replay(interval: Interval, entries: Iterator[Entry], moved: MoveSummary) -> EventSummary:
    start = interval.start
    events = EventSummary(interval.group, start.index, start.index)
    if (slices := interval.snapshot() if start.index else ()) is not None:
        replay = Replay(QueueMachine(), start.index, start.log_time)
        if start.index:
            replay.machine.restore(iter(slices))
        steps = steps_of(replay, takewhile(is_whole, entries))
        steps = moves.watched(interval.group, replay.machine, steps, moved.replayed)
        events = replay_interval(interval.group, lambda: (replay, steps))
    if events.last < interval.last:
        detail = (
            f"entries {events.last + 1} to {interval.last} were not replayed: that needs a snapshot, "
            "and intact entries with their bodies"
        )
        events.tell_all(detail, is_note=True)
    return events


Checked = Sequence[tuple[Interval, Summary]]


class Joined(NamedTuple):
    """The results for all intervals."""

    audits: tuple[AuditSummary, ...]
    messages: int
    activity: Activity


def audit_intervals(
    checked: Checked,
    tasks: Tasks,
    chosen: Sequence[str],
    ledgers: Ledgers | None = None,
    *,
    is_complete: bool = False,
) -> Joined:
    """Join intervals that do not overlap. The caller reports the gaps between them.

    An interval is read again only to meet the ledgers, to compare the batches that a move copied, or if
    one of its producers is out of order.
    """
    begun, tally, activity = time.monotonic(), Tally(), Activity()
    logs, order_checks = [], []
    in_order = sorted(checked, key=lambda each: each[1][:2])
    for _, of_group in groupby(in_order, key=lambda each: each[1].group):
        parts = list(of_group)
        stored, events = _join([summary for _, summary in parts])
        tally.merge(stored.tally)
        tally.merge(events.tally)
        activity.add_totals(events.activity)
        logs.append(stored)
        order_checks.append(stored.order_check([(partial(_read, i), s.stored) for i, s in parts]))
    tally.count(offsets.NAME, 0, partitions=len({key for each in logs for key in each.ends}))
    for found in tasks.run([check for check in order_checks if check and "order" in chosen]):
        tally.merge(found)
    if moves.NAME in chosen:
        tally.merge(join_moves([(i.entries, s.stored.spans, s.moves) for i, s in in_order], tasks))
    reasons = dict.fromkeys(_NEED_NODES, "needs the nodes' logs")
    if ledgers is None:
        reasons["acknowledged"] = "no ledger was given"
    elif "acknowledged" in chosen:
        tally.merge(_check_ledgers(in_order, logs, tasks, ledgers, is_complete=is_complete))
    seconds = time.monotonic() - begun
    audits = (skipped(n, reasons[n]) if n in reasons else tally.summary(n, seconds) for n in chosen)
    return Joined(tuple(audits), sum(each.messages for each in logs), activity)


def _join(parts: Sequence[Summary]) -> tuple[StoredSummary, EventSummary]:
    group, last, chain = parts[0].group, parts[0].after, parts[0].first_chain
    stored, events, base = StoredSummary(group), EventSummary(group), last
    for part in parts:
        if part.after != last:
            stored.tally.extend(offsets.check_starts(group, stored.spans, base))
            stored.spans, base = {}, part.after
        elif part.first_chain != chain:
            detail = f"entry {last + 1}: its hash chain does not verify"
            stored.tally.add(Finding.about(integrity.NAME, None, group, detail))
        stored.append(part.stored)
        events.append(part.events)
        last, chain = part.last, part.last_chain
    stored.tally.extend(offsets.check_starts(group, stored.spans, base))
    if group != METADATA_GROUP:
        covered = sum(
            one.last - one.after
            for one, following in pairwise(each.events for each in parts)
            if one.is_followed_by(following)
        )
        events.tally.count("machine", covered, covered=covered, unchecked=last - covered)
    return stored, events


def _check_ledgers(
    checked: Checked,
    logs: Sequence[StoredSummary],
    tasks: Tasks,
    ledgers: Ledgers,
    *,
    is_complete: bool,
) -> Tally:
    with closing(Shuffle(tasks)) as shuffle:
        send_ledgers(shuffle, ledgers)
        survey = ledgers.survey
        wanted = (i for i, s in checked if _concerns(survey, s.stored, is_complete=is_complete))
        shuffle.map([partial(_send, interval) for interval in wanted])
        # Any entry may be absent. A row without a group may be from any that had its partition.
        places = {(*key, each.group) for each in logs for key in each.ends}
        known = {each[:2] for each in places}
        places |= {each for each in survey.groups if each[2] >= 0 or each[:2] not in known}
        bounds = (CompactionBound(group, q, p, EVERYTHING, EVERYTHING) for q, p, group in places)
        return acknowledged(
            shuffle, LogExtent.of(logs, bounds, {}), survey, is_complete=is_complete
        )


def _concerns(ledger: Survey, stored: StoredSummary, *, is_complete: bool) -> bool:
    for (queue, partition, *_), (_, first, _) in stored.spans.items():
        start, stop = ledger.offsets.get((queue, partition), (0, 0))
        lowest = 0 if stored.tally.violations[offsets.NAME] else first
        if lowest < stop and start < stored.ends[queue, partition]:
            return True
    senders = [(key[0], key[3]) for key in stored.numbers] + [(key[0], 0) for key in stored.ends]
    return is_complete and any(ledger.speaks_for(*each) for each in senders)


def _send(interval: Interval, output: Output) -> None:
    reported = Tally()
    for read in _read(interval):
        batches = integrity.decode(interval.group, read, reported)
        send_batches(output, interval.group, read, batches, _ORIGINALS, is_marked=True)
