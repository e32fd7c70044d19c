"""The audits on the events of messages: `deliveries`, `settled` and `transactions`.

A group's events are produced in order by one task, so they are checked there, without a shuffle.
The checks keep their own model of the deliveries, and never query the state machine. A partition
that arrives brings its state, which the audit `moves` compares with the one that it left with.
"""

from collections import Counter, defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from itertools import groupby
from typing import Final

from raftq.errors import Corrupted
from raftq.past.events import ARRIVED, DECLARED, FINISHED, HELD, LogEvent
from raftq.queue.structures.ranges import RangeSet
from raftq.spark.audits.activity import Activity
from raftq.spark.logs.events import group_events
from raftq.spark.logs.plan import Planned
from raftq.spark.report import FINDINGS_MAX, Finding

NAMES: Final = ("deliveries", "settled", "transactions")

_ENDS_DELIVERY: Final = frozenset(("acked", "nacked", "expired", "requeued"))
_FINISHES: Final = frozenset(("acked", "dead", "discarded", FINISHED))


@dataclass
class GroupOutcome:
    """The results for one group. The counters are by audit; `findings` has the first ones of each."""

    group: int
    checked: Counter[str] = field(default_factory=Counter)
    violations: Counter[str] = field(default_factory=Counter)
    findings: list[Finding] = field(default_factory=list)
    activity: Activity = field(default_factory=Activity)

    def violation(self, audit: str, event: LogEvent, start: int, stop: int, text: str) -> None:
        self.violations[audit] += 1
        if self.violations[audit] <= FINDINGS_MAX:
            detail = f"entry {event.index}: {stop - start} messages {text}"
            if event.subscription:
                detail += f" (subscription {event.subscription})"
            finding = Finding.about(audit, None, self.group, detail)
            self.findings.append(
                finding._replace(queue=event.queue, partition=event.partition, offset=start)
            )


def audit_group(members: Sequence[Planned]) -> GroupOutcome:
    """Replay one group and check its events."""
    outcome = GroupOutcome(members[0].group)
    try:
        start, events = group_events(members)
        if start:
            note = f"checked from entry {start + 1} on; earlier history was compacted"
            outcome.findings += [
                Finding.about(name, None, outcome.group, note, is_note=True) for name in NAMES
            ]
        check(events, outcome)
    except Corrupted as error:
        detail = f"the log cannot be replayed: {error}"
        outcome.violations.update(NAMES)
        outcome.findings += [Finding.about(name, None, outcome.group, detail) for name in NAMES]
    return outcome


def check(events: Iterable[LogEvent], outcome: GroupOutcome) -> None:
    """Check the events of one group, which are in log order."""
    subscriptions = defaultdict[tuple[int, int, str | None], _Subscription](_Subscription)
    for (_, transaction), run in groupby(events, lambda event: (event.index, event.transaction)):
        together = list(run)
        if transaction is not None:
            _check_transaction(together, outcome)
        for event in together:
            outcome.activity.add(event)
            key = event.queue, event.partition, event.subscription
            if event.event == "unsubscribed":
                subscriptions.pop(key, None)
            elif event.event == ARRIVED:
                for old in [each for each in subscriptions if each[:2] == key[:2]]:
                    del subscriptions[old]
            elif event.subscription is not None:
                subscriptions[key].apply(event, outcome)


class _Subscription:
    """Which messages of a partition are held, by which delivery, and which are finished."""

    def __init__(self) -> None:
        self._held = RangeSet()
        self._finished = RangeSet()
        self._deliveries = defaultdict[int | None, RangeSet](RangeSet)

    def apply(self, event: LogEvent, outcome: GroupOutcome) -> None:
        if event.event == "delivered":
            self._deliver(event, outcome)
        elif event.event == HELD:
            self._hold(event)
        elif event.event in _ENDS_DELIVERY:
            self._settle(event, outcome)
        elif event.event == "redriven":
            _remove(self._finished, event.offset, event.stop)
        if event.event in _FINISHES:
            self._finished.include(event.offset, event.stop)

    def _deliver(self, event: LogEvent, outcome: GroupOutcome) -> None:
        outcome.checked["deliveries"] += event.count
        for taken, when in (
            (self._held, "while an overlapping delivery still held them"),
            (self._finished, "after they were acked, dead-lettered or discarded"),
        ):
            for part in taken.covered(event.offset, event.stop):
                outcome.violation("deliveries", event, *part, f"were delivered {when}")
        self._hold(event)

    def _hold(self, event: LogEvent) -> None:
        self._held.include(event.offset, event.stop)
        self._deliveries[event.delivery].include(event.offset, event.stop)

    def _settle(self, event: LogEvent, outcome: GroupOutcome) -> None:
        outcome.checked["settled"] += event.count
        own = self._deliveries[event.delivery]
        for part in own.missing(event.offset, event.stop):
            text = f"were {event.event}, but delivery {event.delivery} did not hold them"
            outcome.violation("settled", event, *part, text)
        for part in _remove(own, event.offset, event.stop):
            _remove(self._held, *part)
        if not own:
            del self._deliveries[event.delivery]


def _check_transaction(events: list[LogEvent], outcome: GroupOutcome) -> None:
    outcome.checked["transactions"] += 1
    ranges = defaultdict[tuple[str, int, int, str | None], RangeSet](RangeSet)
    for event in events:
        ranges[event.event, event.queue, event.partition, event.subscription].include(
            event.offset, event.stop
        )
    for declared, effect in DECLARED.items():
        for kind, counterpart, text in (
            (declared, effect, f"of a committed transaction were not {effect} with it"),
            (effect, declared, f"were {effect} in a transaction that does not name them"),
        ):
            for event in (each for each in events if each.event == kind):
                other = ranges[counterpart, event.queue, event.partition, event.subscription]
                for part in other.missing(event.offset, event.stop):
                    outcome.violation("transactions", event, *part, text)


def _remove(ranges: RangeSet, start: int, stop: int) -> list[tuple[int, int]]:
    parts = list(ranges.covered(start, stop))
    for part in parts:
        ranges.remove(*part)
    return parts
