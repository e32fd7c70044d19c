"""Audits one copy of the committed logs that comes in intervals, such as a log archive.

An interval is a range of consecutive entries of one Raft group, usually with a snapshot of the state before it.

    interval --check_interval--> summary --+
    interval --check_interval--> summary --+--audit_intervals--> results
    a summary that an earlier audit saved -+

`check_interval` reads one interval alone. `audit_intervals` joins the summaries in log order, which checks
what crosses their boundaries. Both use the same checks as the audit of replicas. A ledger is a producer's own
record of its acknowledged sends, which the audit `acknowledged` compares with the log.

Rules:

1. A summary depends only on its interval, and not on its neighbours or on a ledger. So it can be saved, and
   a later audit need not read the interval again.
2. A summary that is damaged, or was saved by another release, is not used. That release may have checked less.
3. An interval that cannot be read gets no summary. Otherwise a failed read would be saved as a finding.
4. Nothing is compared across a gap between intervals, because all that the gap holds would look lost. The
   caller reports the gaps.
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

from raftq.base.ids import METADATA_GROUP
from raftq.broker.queue.machine import QueueMachine
from raftq.broker.queue.structures.ranges import union
from raftq.errors import Corrupted
from raftq.log.log_replay import Replay
from raftq.log.raft.entry import Entry, is_whole, verify
from raftq.past.accounting.stretches import History
from raftq.past.partition_routes import EVERYTHING
from raftq.past.recorded_log import Start
from raftq.spark.audit_report import EVERYTHING_HELD, AuditSummary, Finding, Scope
from raftq.spark.audits import integrity, lifecycle, move_audit, offset_audit, sequence_audit
from raftq.spark.audits.acknowledged import LogEnd, LogExtent, acknowledged, by_partition, send_batches
from raftq.spark.audits.activity import HourlyActivity
from raftq.spark.audits.compaction_history import CompactionBound
from raftq.spark.audits.integrity import ReadEntry
from raftq.spark.audits.lifecycle import EventSummary
from raftq.spark.audits.move_audit import MoveJoin, MoveSummary
from raftq.spark.audits.move_replay import ReplayedMoves
from raftq.spark.audits.stored_entries import StoredCheck, StoredSummary
from raftq.spark.audits.tally import EntryId, FindingTally, skipped
from raftq.spark.ledger import Ledgers, LedgerSummary
from raftq.spark.logs.batch_copies import choose
from raftq.spark.logs.event_scan import steps_of
from raftq.spark.logs.offset_buckets import send_ledgers
from raftq.spark.shuffle import Shuffle, ShuffleOutput
from raftq.spark.task_runner import TaskRunner
from raftq.version import VERSION

_FORMAT: Final = f"raftq-audit-summary 7 {VERSION}".encode()
"""This is hashed into a summary's checksum, so that another release's summary fails it (rule 2)."""
_CHECKSUM_BYTES: Final = 16
_AUDITS_OF_NODES: Final = ("replicas", "released")
_ONLY_ORIGINALS: Final = choose(())
"""A batch whose partition moved to another group counts where it was published, and its imported copy never does.
Any other choice would depend on other intervals (rule 1)."""
_NO_PRODUCER: Final = 0


class AuditedInterval(Protocol):
    """The entries of a group after `start`, up to the index `last`. It can be pickled."""

    @property
    def group(self) -> int: ...

    @property
    def start(self) -> Start: ...

    @property
    def last(self) -> int: ...

    def snapshot(self) -> Iterable[bytes] | None:
        """The chunks of the state at `start`, or None if there is no snapshot."""
        ...

    def entries(self) -> Iterator[Entry]: ...


class IntervalSummary(NamedTuple):
    """What was found in the entries after `after`, up to `last`, and what their neighbours must agree with."""

    group: int
    after: int
    last: int
    since: int
    until: int
    """The log times at which the interval begins and ends."""
    first_chain: bytes
    last_chain: bytes
    """The chain hashes at `after` and at `last`."""
    stored: StoredSummary
    events: EventSummary
    moves: MoveSummary

    def encode(self) -> bytes:
        """A checksum, followed by a CBOR array of the fields."""
        fields = self._asdict()
        fields["stored"] = self.stored.plain()
        fields["events"] = self.events.plain()
        fields["moves"] = self.moves.plain()
        data = cbor2.dumps(list(fields.values()))
        return xxh3_128_digest(_FORMAT + data) + data

    @classmethod
    def decode(cls, data: bytes) -> "IntervalSummary | None":
        """Decode a saved summary. Returns None if the data is damaged, or was made by another release."""
        checksum = data[:_CHECKSUM_BYTES]
        encoded = data[_CHECKSUM_BYTES:]
        if checksum != xxh3_128_digest(_FORMAT + encoded):
            return None
        fields = dict(zip(cls._fields, cbor2.loads(encoded), strict=True))
        fields["stored"] = StoredSummary.from_plain(fields["stored"])
        fields["events"] = EventSummary.from_plain(fields["events"])
        fields["moves"] = MoveSummary.from_plain(fields["moves"])
        return cls(**fields)


def _read(interval: AuditedInterval) -> Iterator[ReadEntry]:
    chain = interval.start.chain
    for entry in interval.entries():
        yield ReadEntry(entry.index, entry, chain_ok=verify(entry, chain))
        chain = entry.chain


class _SinglePass:
    """Checks what each entry stores while the replay takes it, so that the interval is read only once."""

    def __init__(self, interval: AuditedInterval) -> None:
        start = interval.start
        self._interval = interval
        self.stored = StoredCheck(interval.group, _ONLY_ORIGINALS)
        self.moves = MoveSummary(interval.group)
        self.since = start.log_time
        self.until = start.log_time
        self.last_chain = start.chain
        self.read_error: Corrupted | None = None

    def intact_entries(self) -> Iterator[Entry]:
        """Check all entries, and yield those before the first whose hash chain does not verify."""
        is_intact = True
        try:
            for read in _read(self._interval):
                entry = read.entry
                assert entry is not None
                batches = self.stored.add(read)
                self.moves.add(entry, batches)
                if not self.since:  # The beginning of a log has no time.
                    self.since = entry.log_time
                self.until = entry.log_time
                self.last_chain = entry.chain
                if not read.chain_ok:
                    is_intact = False
                if is_intact:
                    yield entry
        except Corrupted as error:
            # If this reached the replay, it would become a finding (rule 3). `check_interval` raises it later.
            self.read_error = error


def check_interval(interval: AuditedInterval, past: EventSummary | None = None) -> IntervalSummary:
    """Run all checks of one interval. Raises what the interval's methods raise.

    The replay is checked against books that are normally opened from the interval's snapshot (see `accounts`).
    `past` has the books that the earlier intervals have left; if it is given, the replay continues in that object,
    which becomes the summary's `events`.
    """
    group = interval.group
    start = interval.start
    single_pass = _SinglePass(interval)
    entries = single_pass.intact_entries()
    events = EventSummary(group, after=start.index, last=start.index)
    if group != METADATA_GROUP:  # That group has another state machine, and no messages.
        if past is not None:
            events = past
        _replay(interval, entries, events, single_pass.moves.replayed)
    # The entries that no replay has taken must still be checked.
    for _ in entries:
        pass
    if single_pass.read_error is not None:
        raise single_pass.read_error
    stored = single_pass.stored.finish()
    stored.tally.extend(integrity.holes(group, union(stored.held), start.index + 1, interval.last))
    return IntervalSummary(
        group=group,
        after=start.index,
        last=interval.last,
        since=single_pass.since,
        until=single_pass.until,
        first_chain=start.chain,
        last_chain=single_pass.last_chain,
        stored=stored,
        events=events,
        moves=single_pass.moves,
    )


def _replay(interval: AuditedInterval, entries: Iterator[Entry], events: EventSummary, moved: ReplayedMoves) -> None:
    """Replay up to the first compacted entry, and record the results in `events` and `moved`."""
    start = interval.start
    # A log begins with the empty state, so its first interval needs no snapshot.
    slices = interval.snapshot() if start.index else ()
    if slices is not None:
        replay = Replay(QueueMachine(), start.index, start.log_time)
        if start.index:
            replay.machine.restore(iter(slices))
        steps = steps_of(replay, takewhile(is_whole, entries))
        try:
            events.follow(replay, moved.watch(interval.group, replay.machine, steps))
            events.end(replay)
        except Corrupted as error:
            events.fail(error)
    if events.last < interval.last:
        detail = (
            f"entries {events.last + 1} to {interval.last} were not replayed: that needs a snapshot, "
            "and intact entries with their bodies"
        )
        events.report_in_each_audit(detail, is_note=True)


class JoinedResults(NamedTuple):
    """The results for all intervals."""

    audits: tuple[AuditSummary, ...]
    messages: int
    activity: HourlyActivity
    failed: set[EntryId]
    """Some entry of each interval with a violation. The report's timeline marks those intervals."""
    stretches: History


def _no_intervals() -> Iterable[AuditedInterval]:
    return ()


class LedgerCheck(NamedTuple):
    """The ledgers, and what they are compared with apart from the intervals that are joined."""

    ledgers: Ledgers
    is_complete: bool = False
    """The user declares that every send is in a ledger, so any other stored message is a violation."""
    archive_ends: Mapping[int, LogEnd] | None = None
    """By group, the last entry of the archive."""
    find_lost: Callable[[], Iterable[AuditedInterval]] = _no_intervals
    """Gives the entries that the cluster went on without, as after a restore. It is called after the join,
    because the caller learns which of them can be read while it supplies the summaries."""
    unread: Mapping[int, int] = {}
    """By group, the last entry that `--since` has left unread."""


def audit_intervals(
    checked: Iterable[tuple[AuditedInterval, IntervalSummary]],
    tasks: TaskRunner,
    chosen: Sequence[str],
    against: LedgerCheck | None = None,
    scope: Scope = EVERYTHING_HELD,
) -> JoinedResults:
    """Join intervals as they arrive, which must be in the order of group and index.

    An interval is read again only to compare it with the ledgers, to compare the batches that a partition's
    move copied, or to locate a violation.
    """
    begun = time.monotonic()
    join = _SummaryJoin(tasks, chosen)
    skip_reasons = dict.fromkeys(_AUDITS_OF_NODES, "needs the nodes' logs")
    if against is None or "acknowledged" not in chosen:
        against = None
        skip_reasons["acknowledged"] = "no ledger was given"
    needed_for_ledgers: list[AuditedInterval] = []

    def arriving() -> Iterator[tuple[AuditedInterval, IntervalSummary]]:
        # The choice is made in passing, because the driver must not hold all summaries.
        for interval, summary in checked:
            if against is not None and _concerns_ledgers(against, summary.stored):
                needed_for_ledgers.append(interval)
            yield interval, summary

    def group_of(part: tuple[AuditedInterval, IntervalSummary]) -> int:
        interval, _ = part
        return interval.group

    with closing(Shuffle(tasks)) as shuffle:
        send_ledgers(shuffle, None if against is None else against.ledgers)
        for group, parts in groupby(arriving(), key=group_of):
            join.add_group(group, parts)
        if against is not None:
            join.check_ledgers(shuffle, against, needed_for_ledgers)
    tally = join.tally
    partitions = {partition for log in join.logs for partition in log.ends}
    tally.count(offset_audit.NAME, 0, partitions=len(partitions))
    if move_audit.NAME in chosen:
        tally.merge(join.moves.check(tasks))
    seconds = time.monotonic() - begun
    audits = tuple(
        skipped(name, skip_reasons[name]) if name in skip_reasons else tally.summary(name, seconds, scope)
        for name in chosen
    )
    messages = sum(log.messages_in(scope) for log in join.logs)
    return JoinedResults(
        audits=audits, messages=messages, activity=join.activity, failed=tally.failed, stretches=join.stretches
    )


class _SummaryJoin:
    """The joined summaries of the groups so far."""

    def __init__(self, tasks: TaskRunner, chosen: Sequence[str]) -> None:
        self.tally = FindingTally()
        self.activity = HourlyActivity()
        self.stretches = History()
        self.moves = MoveJoin()
        self.logs: list[StoredSummary] = []
        self._interval_ends: dict[int, list[int]] = {}
        self._tasks = tasks
        self._chosen = chosen

    def add_group(self, group: int, parts: Iterable[tuple[AuditedInterval, IntervalSummary]]) -> None:
        tally = self.tally
        producers = sequence_audit.ProducerIntervals(group)
        stored = StoredSummary(group, tally)
        events = EventSummary(group, tally=tally)
        last_index = -1
        last_chain = b""
        last_replayed = 0  # The number of entries that the previous interval replayed.
        base = 0  # The intervals since the last gap begin after this index.
        covered = 0
        readers = []
        for interval, summary in parts:
            readers.append(interval.entries)
            violations_before = tally.violations.total()
            follows = summary.after == last_index
            if not follows:
                # The offsets in the gap are unknown, so each partition starts afresh (rule 4).
                stored.spans = {}
                base = summary.after
            elif summary.first_chain != last_chain:
                detail = f"entry {last_index + 1}: its hash chain does not verify"
                tally.add(Finding.about(integrity.NAME, None, group, detail))
            spans = summary.stored.spans  # The offsets of each series of a partition's batches.
            # A partition's first offset is known only if no gap precedes it, that is, if `base` is 0.
            first_spans = {key: span for key, span in spans.items() if key not in stored.spans}
            stored.append(summary.stored)
            tally.extend(offset_audit.check_starts(group, first_spans, base, floors=stored.floors))
            producers.append(partial(_read, interval), summary.stored.numbers, summary.last)
            if events.is_followed_by(summary.events):
                # The audit `machine` covers the previous replay, because `append` now compares the
                # state that it reached with this interval's snapshot.
                covered += last_replayed
            # If the earlier books disagree with the interval's snapshot, `append` has it replayed with those books.
            events.append(summary.events, partial(self._replay_again, interval))
            self.moves.append(interval.entries, spans, summary.moves, follows=follows)
            last_index = summary.last
            last_chain = summary.last_chain
            last_replayed = summary.events.last - summary.events.after
            self._interval_ends.setdefault(group, []).append(last_index)
            if tally.violations.total() > violations_before:
                tally.failed.add(EntryId(group=group, index=last_index))
        if group != METADATA_GROUP:
            tally.count("machine", checked=covered, covered=covered, unchecked=last_index - covered)
        if any(name in self._chosen for name in sequence_audit.NAMES):
            tally.merge(producers.check(stored.numbers, self._tasks))
        self.activity.add_totals(events.activity)
        self.stretches.extend(events.conclude())
        tally.merge(lifecycle.check_log(group, events.accounts.verdicts, readers, self._tasks))
        # The producers' sequence numbers have been checked, and would only fill the driver's memory.
        self.logs.append(replace(stored, numbers={}))

    def _replay_again(self, interval: AuditedInterval, past: EventSummary) -> EventSummary:
        [summary] = self._tasks.run([partial(check_interval, interval, past)])
        return summary.events

    def check_ledgers(self, shuffle: Shuffle, against: LedgerCheck, intervals: Iterable[AuditedInterval]) -> None:
        """Compare the batches of these intervals with the rows that `shuffle` has already."""
        work = [partial(_send_batches, interval) for interval in intervals]
        work += [partial(_send_batches, lost, is_lost=True) for lost in against.find_lost()]
        for _ in shuffle.stream(work):  # The tasks only fill the shuffle.
            pass
        survey = against.ledgers.survey  # What the ledgers cover, without their rows.
        bounds = list(self._bounds(survey))
        unread = (each._replace(released_index=against.unread.get(each.group, 0)) for each in bounds)
        extent = replace(LogExtent.of(self.logs, bounds, unkept={}), unread=by_partition(unread))
        extent = replace(extent, interval_ends=self._interval_ends, archive_ends=against.archive_ends)
        self.tally.merge(acknowledged(shuffle, extent, survey, is_complete=against.is_complete))

    def _bounds(self, survey: LedgerSummary) -> Iterator[CompactionBound]:
        """Bounds that allow any entry to be absent, since an archive may begin late or have gaps.

        Each group that stores a partition, or that a row names for it, gets one. So a row without a group
        is compared with every group that had its partition.
        """
        places = {(*partition, log.group) for log in self.logs for partition in log.ends}
        stored_partitions = {partition for log in self.logs for partition in log.ends}
        for queue, partition, group in survey.groups:
            # A bound for the unknown group excuses every row without a group, because no log holds its
            # entries. That is right only for a partition of which the archive has nothing.
            if group >= 0 or (queue, partition) not in stored_partitions:
                places.add((queue, partition, group))
        for queue, partition, group in places:
            yield CompactionBound(
                group=group, queue=queue, partition=partition, released_index=EVERYTHING, released=EVERYTHING
            )


def _concerns_ledgers(against: LedgerCheck, stored: StoredSummary) -> bool:
    """Whether an interval may hold messages that a ledger names, or that a complete one should name."""
    ledger = against.ledgers.survey
    # If offsets went back within the interval, a partition's first offset is not its lowest.
    is_ordered = not stored.tally.violations[offset_audit.NAME]
    # A partition that has moved between groups may have several series of batches.
    for series, span in stored.spans.items():
        partition = series.queue, series.partition
        ledger_start, ledger_stop = ledger.offsets.get(partition, (0, 0))
        stored_start = span.start if is_ordered else 0
        if stored_start < ledger_stop and ledger_start < stored.ends[partition]:
            return True
    if not against.is_complete:
        return False
    if any(ledger.speaks_for(producer.queue, producer.id) for producer in stored.numbers):
        return True
    # `numbers` lists only the batches that have a producer. Any queue in the interval may also have others.
    return any(ledger.speaks_for(queue, _NO_PRODUCER) for queue, _ in stored.ends)


def _send_batches(interval: AuditedInterval, output: ShuffleOutput, *, is_lost: bool = False) -> None:
    already_reported = FindingTally()  # `check_interval` has found the same damage.
    for read in _read(interval):
        batches = integrity.decode(interval.group, read, already_reported)
        # Only committed entries are archived, so all of them count as marked.
        send_batches(output, interval.group, read, batches, _ONLY_ORIGINALS, is_marked=True, is_lost=is_lost)
