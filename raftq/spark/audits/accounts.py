"""Runs the audits `deliveries`, `settled`, `balance` and `rules` with the books of `raftq.past.accounting`.

`lifecycle` calls it for each interval of a replay. An interval opens its books from its snapshot, and reconciles
them with the state at its end. The join compares that state's digest with the next snapshot's.

Rules:

1. If the books agree with the state, the summary has only counts and findings, and is cheap to save.
2. If they disagree, the next snapshot has the fault too, and books that were opened from it would hide or repeat
   it. So the next interval is replayed with these books. Only the last disagreements of a log count, which are
   those that one replay of the whole log would find.
3. So it is if the next snapshot differs from that state. The books are not kept for that case, so the interval
   before the snapshot is replayed first.
"""

from collections.abc import Callable, Iterable, Iterator
from copy import deepcopy
from dataclasses import dataclass, field
from typing import Any

from raftq.broker.queue.machine import QueueMachine
from raftq.log.log_replay import AppliedCommand, Replay
from raftq.past.accounting.bookkeeper import Bookkeeper
from raftq.past.accounting.step import Violation
from raftq.past.accounting.stored_matches import Verdicts
from raftq.past.accounting.stretches import History, Stretch
from raftq.past.broker import MachineBroker
from raftq.spark.audits.tally import EntryId, FindingTally
from raftq.spark.report import Finding

Again = Callable[["AccountSummary"], "AccountSummary"]
"""Replays an interval once more, into the given summary."""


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
    """They are checked once all intervals are joined (`stored_matches`)."""
    bookkeeper: Bookkeeper | None = None
    """It is kept while the replay runs, and afterwards if there are disagreements. It is never saved."""
    keeps_books: bool = False
    """Whether it is kept in any case."""
    _again: Again | None = None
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

    def append(self, later: "AccountSummary", tally: FindingTally, again: Again | None, *, follows: bool) -> None:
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
