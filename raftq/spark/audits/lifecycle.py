"""Replays an interval of a group's log for the audits on what happened to each message, and joins the intervals.

The Raft log stores commands, so a task replays one interval from a snapshot. That one replay serves the audit
`transactions`, the report's `activity`, and the books of `raftq.past.accounting`, which give the audits `deliveries`,
`settled`, `balance` and `rules`.

The driver then joins the intervals' summaries in log order. Each must begin with the state at which the one before it
has ended, or a snapshot that has forgotten a delivery or an ack would hide a violation.

An interval opens its books from its snapshot, and reconciles them with the state at its end. The join compares that
state's digest with the next snapshot's.

Rules:

1. If the books agree with the state, the summary has only counts and findings, and is cheap to save.
2. If they disagree, the next snapshot has the fault too, and books that were opened from it would hide or repeat
   it. So the next interval is replayed with these books. Only the last disagreements of a log count, which are
   those that one replay of the whole log would find.
3. So it is if the next snapshot differs from that state. The books are not kept for that case, so the interval
   before the snapshot is replayed first.
"""

from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from copy import deepcopy
from dataclasses import dataclass, field
from functools import partial
from itertools import groupby
from operator import attrgetter
from typing import Any, Final

from raftq.base.batch import Batch, Buffer, Stamp
from raftq.broker.queue.machine import QueueMachine
from raftq.broker.queue.structures.ranges import RangeSet
from raftq.errors import Corrupted, RaftqError
from raftq.log.log_replay import AppliedCommand, Replay
from raftq.log.raft.entry import Entry
from raftq.past.accounting.bookkeeper import Bookkeeper
from raftq.past.accounting.checked_command import BALANCE, DELIVERIES, RULES, SETTLED, Violation
from raftq.past.accounting.seek_checks import Verdicts
from raftq.past.accounting.stretches import History, Stretch
from raftq.past.log_events import DECLARED, LogEvent, changes
from raftq.past.machine_books import MachineBroker
from raftq.spark.audit_report import Finding
from raftq.spark.audits.activity import HourlyActivity
from raftq.spark.audits.tally import EntryId, FindingTally
from raftq.spark.logs.log_rows import entry_publishes
from raftq.spark.task_runner import TaskRunner

AccountsAgain = Callable[["AccountSummary"], "AccountSummary"]
"""Replays an interval once more, into the given summary."""

_TRANSACTIONS: Final = "transactions"
REPLAYED: Final = (DELIVERIES, SETTLED, _TRANSACTIONS, BALANCE, RULES)
"""The audits that need this replay."""

Again = Callable[["EventSummary"], "EventSummary"]
"""Replays an interval once more, into the given summary."""

ReadEntries = Callable[[], Iterable[Entry]]


@dataclass
class AccountSummary:
    """What the books say about consecutive entries of a group."""

    tally: FindingTally = field(default_factory=FindingTally)
    history: History = field(default_factory=History)
    """The stretches that ended within the entries."""
    closing: list[Stretch] = field(default_factory=list)
    """The stretches that were current after them."""
    disagreements: FindingTally = field(default_factory=FindingTally)
    """Where the state differed from the books then."""
    verdicts: list[Verdicts] = field(default_factory=list)
    """They are checked once all intervals are joined (`check_log`)."""
    bookkeeper: Bookkeeper | None = None
    """It is kept while the replay runs, and afterwards if there are disagreements. It is never saved."""
    keeps_books: bool = False
    """Whether it is kept in any case."""
    _again: AccountsAgain | None = None
    """In a join, this replays the last interval."""

    def watch(self, group: int, machine: QueueMachine, steps: Iterable[AppliedCommand]) -> Iterator[AppliedCommand]:
        """Check and pass on the steps. Their consumer must keep the machine's journal, and empty it after each."""
        broker = MachineBroker(machine)
        if self.bookkeeper is None:
            self.bookkeeper = Bookkeeper(broker)
        bookkeeper = self.bookkeeper
        for step in steps:
            bookkeeper.follow(broker, step, machine.journal)
            if bookkeeper.violations:
                self.tally.extend(finding_of(group, each) for each in bookkeeper.violations)
                bookkeeper.violations.clear()
            yield step

    def close(self, group: int, replay: Replay[QueueMachine] | None) -> None:
        """End the interval. Without `replay`, that has failed."""
        bookkeeper = self.bookkeeper
        if bookkeeper is None:
            return
        if replay is None:
            self.closing, _ = bookkeeper.close(None, now=0)
        else:
            self.closing, found = bookkeeper.close(MachineBroker(replay.machine), replay.log_time)
            for each in found:
                text = f"after entry {replay.index}: {each.text}"
                self.disagreements.add(finding_of(group, each._replace(text=text)))
        self.history = bookkeeper.history
        self.tally.checked.update(bookkeeper.checked)
        self.verdicts = list(bookkeeper.verdicts.values())
        bookkeeper.verdicts = {}
        bookkeeper.history = History()
        bookkeeper.checked.clear()
        if not (self.disagreements.violations or self.keeps_books):
            self.bookkeeper = None

    def distrust_next_snapshot(self) -> None:
        """Get the books with which the last interval has ended, for the next `append` (rule 3)."""
        if self.bookkeeper is None and self._again is not None:
            self.bookkeeper = self._again(AccountSummary(keeps_books=True)).bookkeeper

    def append(
        self, later: "AccountSummary", tally: FindingTally, again: AccountsAgain | None, *, follows: bool
    ) -> None:
        """Include a later interval, and add its findings to `tally`."""
        if follows and again is not None and self.bookkeeper is not None:
            # These books go on, so the later interval's closing replaces this one (rule 2).
            later = again(AccountSummary(bookkeeper=deepcopy(self.bookkeeper)))
        else:
            tally.merge(self.disagreements)
            self.history.extend(each._replace(close="interrupted") for each in self.closing)
            if again is not None and later.disagreements.violations and later.bookkeeper is None:
                later = again(AccountSummary())
        tally.merge(later.tally)
        self.history.extend(later.history)
        self.verdicts += later.verdicts
        self.closing = later.closing
        self.disagreements = later.disagreements
        self.bookkeeper = later.bookkeeper
        self._again = again

    def conclude(self, tally: FindingTally, last: EntryId) -> list[Stretch]:
        """End a group's join at the entry `last`. Adds what still disagrees to `tally`, and returns all stretches."""
        tally.merge(self.disagreements)
        if self.disagreements.violations:
            tally.failed.add(last)
        return [*self.history, *self.closing]

    def plain(self) -> list[Any]:
        """The summary as values that CBOR can encode."""
        verdicts = [each.plain() for each in self.verdicts]
        return [self.tally.plain(), list(self.history), self.closing, self.disagreements.plain(), verdicts]

    @classmethod
    def from_plain(cls, values: list[Any]) -> "AccountSummary":
        tally, history, closing, disagreements, verdicts = values
        return cls(
            tally=FindingTally.from_plain(tally),
            history=History(map(Stretch._make, history)),
            closing=[Stretch._make(stretch) for stretch in closing],
            disagreements=FindingTally.from_plain(disagreements),
            verdicts=list(map(Verdicts.from_plain, verdicts)),
        )


def finding_of(group: int, violation: Violation) -> Finding:
    detail = violation.text
    if violation.subscription:
        detail += f" (subscription {violation.subscription})"
    return Finding(
        audit=violation.audit,
        is_note=False,
        node=None,
        group=group,
        queue=violation.queue,
        partition=violation.partition,
        offset=violation.offset,
        detail=detail,
    )


@dataclass
class EventSummary:
    """The replay of the entries after `after`, up to `last`. Its size grows only with the live messages.

    A log archive saves it under these field names.
    """

    group: int
    after: int = 0
    last: int = 0
    first_digest: bytes = b""
    """The state machine's digest at `after`. It is empty if no replay began."""
    last_digest: bytes = b""
    """The state machine's digest at `last`. It is empty if the replay failed."""
    tally: FindingTally = field(default_factory=FindingTally)
    activity: HourlyActivity = field(default_factory=HourlyActivity)
    accounts: AccountSummary = field(default_factory=AccountSummary)

    def follow(self, replay: Replay[QueueMachine], steps: Iterable[AppliedCommand]) -> None:
        """Check the next steps of a replay. Raises: Corrupted."""
        if not self.first_digest:
            self.after = replay.index
            self.activity.since = replay.log_time
            self.first_digest = replay.machine.digest()
        steps = self.accounts.watch(self.group, replay.machine, steps)
        try:
            self.check(changes(replay.machine, steps))
        finally:
            self.last = replay.index
        self.activity.finish(replay.log_time, _deliverable_from(replay.machine))

    def end(self, replay: Replay[QueueMachine]) -> None:
        """Record the state at which the replay has ended."""
        self.last_digest = replay.machine.digest()
        self.accounts.close(self.group, replay)

    def fail(self, error: Corrupted) -> None:
        self.accounts.close(self.group, None)
        self.report_in_each_audit(f"the log cannot be replayed: {error}")
        self.activity.finish(until=0, waiting={})

    def check(self, events: Iterable[LogEvent]) -> None:
        """Check events that are in log order."""
        for (_, transaction), run in groupby(events, attrgetter("index", "transaction")):
            together = list(run)
            if transaction is not None:
                _check_transaction(together, self)
            for event in together:
                self.activity.add(event)

    def report_in_each_audit(self, detail: str, *, is_note: bool = False) -> None:
        for audit in REPLAYED:
            self.tally.add(Finding.about(audit, None, self.group, detail, is_note=is_note))

    def is_followed_by(self, later: "EventSummary") -> bool:
        """Whether this replay reached the index at which the later one began."""
        if not self.last_digest or not later.first_digest:
            return False
        return later.after == self.last

    def append(self, later: "EventSummary", again: Again | None = None) -> None:
        """Check the boundary with a later interval, and include that interval."""
        follows = self.is_followed_by(later)
        if follows:
            self._compare_states(later)
        else:
            self.activity.publishes.clear()
        accounts_again = again and partial(_accounts_again, self.group, again)
        self.accounts.append(later.accounts, self.tally, accounts_again, follows=follows)
        self.activity.merge(later.activity)
        self.last = later.last
        self.last_digest = later.last_digest
        self.tally.merge(later.tally)

    def conclude(self) -> list[Stretch]:
        """End the join of a group's intervals, and return the stretches of its subscriptions."""
        return self.accounts.conclude(self.tally, EntryId(self.group, self.last))

    def _compare_states(self, later: "EventSummary") -> None:
        self.tally.count("machine", 0, digests_compared=1)
        if self.last_digest != later.first_digest:
            detail = (
                f"the state machines differ at entry {self.last}, or before: a replay has "
                f"{self.last_digest.hex()}, the snapshot has {later.first_digest.hex()}"
            )
            self.tally.add(Finding.about("machine", None, self.group, detail))
            self.accounts.distrust_next_snapshot()

    def plain(self) -> dict[str, Any]:
        """The summary as values that CBOR can encode."""
        return vars(self) | {
            "tally": self.tally.plain(),
            "activity": self.activity.plain(),
            "accounts": self.accounts.plain(),
        }

    @classmethod
    def from_plain(cls, values: dict[str, Any]) -> "EventSummary":
        records: dict[str, Any] = {
            "tally": FindingTally.from_plain(values["tally"]),
            "activity": HourlyActivity.from_plain(values["activity"]),
            "accounts": AccountSummary.from_plain(values["accounts"]),
        }
        return cls(**(values | records))


def _accounts_again(group: int, again: Again, summary: AccountSummary) -> AccountSummary:
    return again(EventSummary(group, accounts=summary)).accounts


def _deliverable_from(machine: QueueMachine) -> dict[tuple[int, int], int]:
    """By queue and partition, the first offset that may still get a first delivery.

    A later subscription may start at any retained message, and a partition that is moving here may bring any.
    """
    firsts: dict[tuple[int, int], int] = dict.fromkeys(machine.transits, 0)
    for queue in {queue for queue, _, _ in machine.partitions()}:
        for partition in machine.partitions_of(queue):
            if partition.bounds.needed_from < partition.next_offset:
                firsts[queue, partition.number] = partition.bounds.needed_from
    return firsts


def _check_transaction(events: list[LogEvent], summary: EventSummary) -> None:
    """A commit must publish and ack exactly the messages that it declares."""
    summary.tally.checked[_TRANSACTIONS] += 1
    offsets = defaultdict[tuple[str, int, int, str | None], RangeSet](RangeSet)
    for event in events:
        offsets[event.event, event.queue, event.partition, event.subscription].include(event.offset, event.stop)

    def require(kind: str, counterpart: str, text: str) -> None:
        for event in events:
            if event.event == kind:
                place = (event.queue, event.partition, event.subscription)
                for start, stop in offsets[counterpart, *place].missing(event.offset, event.stop):
                    detail = f"entry {event.index}: {stop - start} messages {text}"
                    summary.tally.add(finding_of(summary.group, Violation(_TRANSACTIONS, *place, start, detail)))

    for declared, effect in DECLARED.items():
        require(declared, effect, f"of a committed transaction were not {effect} with it")
        require(effect, declared, f"were {effect} in a transaction that does not name them")


def check_log(
    group: int, verdicts: Sequence[Verdicts], parts: Iterable[ReadEntries], tasks: TaskRunner
) -> FindingTally:
    """Compare the verdicts with the batches in these parts of the group's log.

    It reads a group's entries a second time, and only if the books have such verdicts
    (`raftq.past.accounting.seek_checks`).
    """
    tally = FindingTally()
    if not verdicts:
        return tally
    unchecked = sum(each.messages for each in verdicts)
    for found, checked in tasks.run([partial(_check_part, group, verdicts, read) for read in parts]):
        tally.merge(found)
        unchecked -= checked
    if unchecked > 0:
        detail = f"{unchecked} stored messages were not matched against a filter again; the log no longer has them"
        tally.add(Finding.about(BALANCE, None, group, detail, is_note=True))
    return tally


def _check_part(group: int, verdicts: Sequence[Verdicts], read: ReadEntries) -> tuple[FindingTally, int]:
    return check_batches(group, verdicts, _batches_in(read))


def _batches_in(read: ReadEntries) -> Iterator[tuple[Stamp, Buffer]]:
    with suppress(Corrupted):  # The audit `integrity` reports damage.
        for entry in read():
            yield from ((stamp, data) for stamp, data, is_compacted in entry_publishes(entry) if not is_compacted)


def check_batches(
    group: int, verdicts: Sequence[Verdicts], batches: Iterable[tuple[Stamp, Buffer]]
) -> tuple[FindingTally, int]:
    """Return the wrong verdicts on these batches, and how many were checked."""
    by_place: dict[tuple[int, int, int], list[Verdicts]] = {}
    for each in verdicts:
        by_place.setdefault((each.queue, each.partition, each.arrival), []).append(each)
    tally = FindingTally()
    checked = 0
    for stamp, data in batches:
        base = stamp.base_offset
        for each in by_place.get((stamp.queue, stamp.partition, stamp.arrival), ()):
            if messages := each.concerns(base, base + stamp.count):
                with suppress(RaftqError):
                    tally.extend(finding_of(group, violation) for violation in each.violations(base, Batch(data)))
                    checked += messages
    return tally, checked
