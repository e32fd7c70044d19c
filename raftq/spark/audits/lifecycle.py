"""Replays an interval of a group's log for the audits on what happened to each message, and joins the intervals.

The Raft log stores commands, so a task replays one interval from a snapshot. That one replay serves the books
(`accounts`), the audit `transactions` and the report's `activity`. The driver then joins the intervals' summaries in
log order. Each must begin with the state at which the one before it has ended, or a snapshot that has forgotten a
delivery or an ack would hide a violation.
"""

from collections import defaultdict
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from functools import partial
from itertools import groupby
from operator import attrgetter
from typing import Any, Final

from raftq.broker.queue.machine import QueueMachine
from raftq.broker.queue.structures.ranges import RangeSet
from raftq.errors import Corrupted
from raftq.log.log_replay import AppliedCommand, Replay
from raftq.past.accounting.step import BALANCE, DELIVERIES, RULES, SETTLED, Violation
from raftq.past.accounting.stretches import Stretch
from raftq.past.events import DECLARED, LogEvent, changes
from raftq.spark.audits.accounts import AccountSummary, finding_of
from raftq.spark.audits.activity import HourlyActivity
from raftq.spark.audits.tally import EntryId, FindingTally
from raftq.spark.report import Finding

_TRANSACTIONS: Final = "transactions"
REPLAYED: Final = (DELIVERIES, SETTLED, _TRANSACTIONS, BALANCE, RULES)
"""The audits that need this replay."""

Again = Callable[["EventSummary"], "EventSummary"]
"""Replays an interval once more, into the given summary."""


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
