"""Runs the audits `deliveries`, `settled` and `transactions`, which check what happened to each message.

The audits of `accounts` share its replay and its summary.

The Raft log stores commands, so a task replays one interval from a snapshot to get the
events. It checks them against its own model of each subscription: which messages are in flight in which
delivery (`held`), and which are finished (acked, dead-lettered or discarded). A delivery must not take a
message that is in flight or finished, and only the delivery that has a message may settle it. The driver then
joins the intervals' summaries in log order.

Rules:

1. The model takes nothing from the snapshot, or a snapshot that has forgotten a delivery or an ack would hide a
   violation. It starts empty, and records as assumptions what earlier intervals must have left behind. The
   join checks those against the model at the end of the earlier intervals.
2. If no replayed interval directly precedes, as after a truncation, the join has only the snapshot. It then
   takes the open deliveries from there, or each of their acks would be a violation.
3. A model is reset when its subscription is removed, or when its partition arrives from another group. Later
   events assume nothing about earlier intervals. An arriving partition brings its state as events, and the
   audit `moves` compares that state with the one that it left with.
4. Assumptions are only ranges of offsets. So an interval that contradicts the earlier ones is replayed again
   with their model, which names the entries, and gives the same findings wherever the intervals end.
"""

from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from copy import deepcopy
from dataclasses import dataclass, field
from itertools import groupby
from operator import attrgetter
from typing import Any, Final, NamedTuple

from raftq.broker.queue.machine import QueueMachine
from raftq.broker.queue.structures.ranges import RangeSet, union
from raftq.errors import Corrupted
from raftq.log.log_replay import AppliedCommand, Replay
from raftq.past.accounting.stretches import Stretch
from raftq.past.events import ARRIVED, DECLARED, FINISHED, HELD, LogEvent, changes, open_deliveries
from raftq.spark.audits import accounts
from raftq.spark.audits.accounts import AccountSummary
from raftq.spark.audits.activity import HourlyActivity
from raftq.spark.audits.tally import EntryId, FindingTally, violation
from raftq.spark.report import Finding

NAMES: Final = ("deliveries", "settled", "transactions")
REPLAYED: Final = (*NAMES, *accounts.NAMES)
"""The audits that need this replay."""

_ENDS_DELIVERY: Final = frozenset(("acked", "nacked", "expired", "requeued"))
_FINISHES: Final = frozenset(("acked", "dead", "discarded", FINISHED))

Again = Callable[["EventSummary"], "EventSummary"]
"""Replays an interval once more, into the given summary."""
_Ranges = Iterable[tuple[int, int]]


class _SubscriptionKey(NamedTuple):
    """One subscription of a partition. Without a name, the key stands for all of the partition's subscriptions."""

    queue: int
    partition: int
    subscription: str | None

    @classmethod
    def of(cls, event: LogEvent) -> "_SubscriptionKey":
        return cls(event.queue, event.partition, event.subscription)


class _DeliveryConflict(NamedTuple):
    """Offsets that were wrongly delivered, and the end of a sentence that says why."""

    start: int
    stop: int
    text: str


@dataclass
class _SubscriptionModel:
    """The model of one subscription of a partition."""

    held: RangeSet = field(default_factory=RangeSet)
    finished: RangeSet = field(default_factory=RangeSet)
    assumed_free: RangeSet = field(default_factory=RangeSet)
    """These offsets were delivered, so earlier intervals must not have left them in flight."""
    assumed_unfinished: RangeSet = field(default_factory=RangeSet)
    """These offsets were delivered, so earlier intervals must not have left them finished."""
    redriven: RangeSet = field(default_factory=RangeSet)
    """These offsets were redriven, so they may be delivered even if earlier intervals finished them."""
    freed: RangeSet = field(default_factory=RangeSet)
    """A delivery of an earlier interval has ended for these offsets, so they may be delivered again."""
    deliveries: dict[int | None, RangeSet] = field(default_factory=dict)
    """The offsets in `held`, by the delivery that holds them."""
    assumed_held: list[LogEvent] = field(default_factory=list)
    """The settlements that need a delivery in an earlier interval."""

    def conflicts(self, free: _Ranges, unfinished: _Ranges) -> Iterator[_DeliveryConflict]:
        """The parts of `free` that are in flight, and the parts of `unfinished` that are finished."""
        for start, stop in free:
            for low, high in self.held.covered(start, stop):
                text = "were delivered while an overlapping delivery still held them"
                yield _DeliveryConflict(low, high, text)
        for start, stop in unfinished:
            for low, high in self.finished.covered(start, stop):
                text = "were delivered after they were acked, dead-lettered or discarded"
                yield _DeliveryConflict(low, high, text)

    def contradicts(self, later: "_SubscriptionModel") -> bool:
        """Whether an assumption of the next interval is false."""
        if any(self.conflicts(later.assumed_free, later.assumed_unfinished)):
            return True
        for settlement in later.assumed_held:
            delivered = self.deliveries.get(settlement.delivery, RangeSet())
            if any(delivered.missing(settlement.offset, settlement.stop)):
                return True
        return False

    def hold(self, delivery: int | None, start: int, stop: int) -> None:
        self.held.include(start, stop)
        if delivery in self.deliveries:
            self.deliveries[delivery].include(start, stop)
        else:
            delivered = RangeSet()
            delivered.add(start, stop)
            self.deliveries[delivery] = delivered

    def settle(self, delivery: int | None, start: int, stop: int) -> list[tuple[int, int]]:
        """End a delivery for these offsets. Returns the parts of them that it did not hold."""
        delivered = self.deliveries.get(delivery)
        if delivered is None:
            return [(start, stop)]
        taken = delivered.take(start, stop)
        for low, high in taken:
            self.held.take(low, high)
        if not delivered:
            del self.deliveries[delivery]
        if taken == [(start, stop)]:  # This is the usual case, and needs no set.
            return []
        return list(union(taken).missing(start, stop))

    def append(self, later: "_SubscriptionModel") -> None:
        """Advance to the end of the next interval, whose `assumed_held` must have been settled already."""
        for start, stop in later.redriven:
            self.finished.take(start, stop)
        for start, stop in later.finished:
            self.finished.include(start, stop)
        for delivery, delivered in later.deliveries.items():
            for start, stop in delivered:
                self.hold(delivery, start, stop)

    def plain(self) -> list[Any]:
        return [
            list(self.held),
            list(self.finished),
            list(self.assumed_free),
            list(self.assumed_unfinished),
            list(self.redriven),
            list(self.freed),
            {delivery: list(offsets) for delivery, offsets in self.deliveries.items()},
            self.assumed_held,
        ]

    @classmethod
    def from_plain(cls, values: list[Any]) -> "_SubscriptionModel":
        held, finished, free, unfinished, redriven, freed, deliveries, settlements = values
        return cls(
            held=union(held),
            finished=union(finished),
            assumed_free=union(free),
            assumed_unfinished=union(unfinished),
            redriven=union(redriven),
            freed=union(freed),
            deliveries={delivery: union(offsets) for delivery, offsets in deliveries.items()},
            assumed_held=[LogEvent._make(settlement) for settlement in settlements],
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
    opening: list[LogEvent] = field(default_factory=list)
    """The deliveries in the snapshot. They count only if no interval precedes this one (rule 2)."""
    subscriptions: dict[_SubscriptionKey, _SubscriptionModel] = field(default_factory=dict)
    before_reset: dict[_SubscriptionKey, _SubscriptionModel] = field(default_factory=dict)
    """The models as they were before their first reset. The join must still check their assumptions."""
    resets: set[_SubscriptionKey] = field(default_factory=set)
    knows_past: bool = False
    """It began with the models of all earlier intervals, and so needs no assumptions (rule 4)."""
    accounts: AccountSummary = field(default_factory=AccountSummary)

    def follow(self, replay: Replay[QueueMachine], steps: Iterable[AppliedCommand]) -> None:
        """Check the next steps of a replay. Raises: Corrupted."""
        if not self.first_digest:
            self.after = replay.index
            self.activity.since = replay.log_time
            self.first_digest = replay.machine.digest()
            self.opening = list(open_deliveries(replay))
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
                if event.event in {"unsubscribed", ARRIVED}:
                    self._reset(_SubscriptionKey.of(event))
                elif event.subscription is not None:
                    self._apply(_SubscriptionKey.of(event), event)

    @property
    def _has_unknown_past(self) -> bool:
        return self.after > 0 and not self.knows_past

    def _model(self, key: _SubscriptionKey) -> _SubscriptionModel:
        if key not in self.subscriptions:
            self.subscriptions[key] = _SubscriptionModel()
        return self.subscriptions[key]

    def was_reset(self, key: _SubscriptionKey) -> bool:
        if not self.resets:
            return False
        return key in self.resets or key._replace(subscription=None) in self.resets

    def _reset(self, key: _SubscriptionKey) -> None:
        if key.subscription:
            affected = [key]
        else:
            affected = [
                other for other in self.subscriptions if other.queue == key.queue and other.partition == key.partition
            ]
        for affected_key in affected:
            model = self.subscriptions.pop(affected_key, None)
            if model is not None and not self.was_reset(affected_key):
                self.before_reset[affected_key] = model
        self.resets.add(key)

    def _apply(self, key: _SubscriptionKey, event: LogEvent) -> None:
        model = self._model(key)
        kind = event.event
        start = event.offset
        stop = event.stop
        if kind == "delivered":
            self._check_delivery(model, event)
        if kind in {"delivered", HELD}:
            model.hold(event.delivery, start, stop)
        elif kind in _ENDS_DELIVERY:
            self.tally.checked["settled"] += event.count
            self._settle(key, model, event)
        elif kind == "redriven":
            model.finished.take(start, stop)
            model.redriven.include(start, stop)
        if kind in _FINISHES:
            model.finished.include(start, stop)

    def _check_delivery(self, model: _SubscriptionModel, event: LogEvent) -> None:
        self.tally.checked["deliveries"] += event.count
        delivered = [(event.offset, event.stop)]
        for conflict in model.conflicts(free=delivered, unfinished=delivered):
            self.report_event("deliveries", event, conflict.start, conflict.stop, conflict.text)
        if not self._has_unknown_past:
            return
        for start, stop in model.freed.missing(event.offset, event.stop):
            model.assumed_free.include(start, stop)
        for start, stop in model.redriven.missing(event.offset, event.stop):
            model.assumed_unfinished.include(start, stop)

    def _settle(self, key: _SubscriptionKey, model: _SubscriptionModel, event: LogEvent) -> None:
        for start, stop in model.settle(event.delivery, event.offset, event.stop):
            if self._has_unknown_past and not self.was_reset(key):
                model.assumed_held.append(event._replace(offset=start, count=stop - start))
                model.freed.include(start, stop)
            else:
                text = f"were {event.event}, but delivery {event.delivery} did not hold them"
                self.report_event("settled", event, start, stop, text)

    def report_event(self, audit: str, event: LogEvent, start: int, stop: int, text: str) -> None:
        """Report a violation at the offsets [start, stop) of an event."""
        detail = f"entry {event.index}: {stop - start} messages {text}"
        self._report(audit, _SubscriptionKey.of(event), start, detail)

    def _report(self, audit: str, key: _SubscriptionKey, offset: int, detail: str) -> None:
        if key.subscription:
            detail += f" (subscription {key.subscription})"
        self.tally.add(violation(audit, self.group, key.queue, key.partition, offset, detail))

    def report_in_each_audit(self, detail: str, *, is_note: bool = False) -> None:
        for audit in REPLAYED:
            self.tally.add(Finding.about(audit, None, self.group, detail, is_note=is_note))

    def is_followed_by(self, later: "EventSummary") -> bool:
        """Whether this replay reached the index at which the later one began."""
        if not self.last_digest or not later.first_digest:
            return False
        return later.after == self.last

    def append(self, later: "EventSummary", again: Again | None = None) -> None:
        """Check the boundary with a later interval, and include that interval.

        `self.after` must be 0, so that a false assumption is reported instead of being assumed again.
        """

        def accounts_again(summary: AccountSummary) -> AccountSummary:
            assert again is not None
            return again(EventSummary(self.group, accounts=summary)).accounts

        follows = self.is_followed_by(later)
        self.accounts.append(later.accounts, self.tally, again and accounts_again, follows=follows)
        if follows:
            self._compare_states(later)
        else:
            # The models say nothing about the state after a gap (rule 2).
            self.subscriptions.clear()
            self.activity.publishes.clear()
            self.check(later.opening)
        self.activity.merge(later.activity)
        self.last = later.last
        self.last_digest = later.last_digest
        assumptions = later.models_with_assumptions()
        if again is not None and self._contradicts(assumptions):
            models = deepcopy(self.subscriptions)
            exact = again(EventSummary(self.group, subscriptions=models, knows_past=True))
            # A faulty state machine may not repeat itself. The ranges are then reported below.
            if exact.tally.violations:
                self.tally.merge(exact.tally)
                self.subscriptions = exact.subscriptions
                return
        self.tally.merge(later.tally)
        for key, model in assumptions.items():
            self._check_assumptions(key, model, f"entries {later.after + 1} to {later.last}")
        for key in list(filter(later.was_reset, self.subscriptions)):
            del self.subscriptions[key]
        for key, model in later.subscriptions.items():
            self._model(key).append(model)

    def conclude(self) -> list[Stretch]:
        """End the join of a group's intervals, and return the stretches of its subscriptions."""
        return self.accounts.conclude(self.tally, EntryId(self.group, self.last))

    def models_with_assumptions(self) -> dict[_SubscriptionKey, _SubscriptionModel]:
        """Each subscription's model at its first reset, or at the end if it had none (rule 3)."""
        never_reset = {key: model for key, model in self.subscriptions.items() if not self.was_reset(key)}
        return never_reset | self.before_reset

    def _contradicts(self, assumptions: dict[_SubscriptionKey, _SubscriptionModel]) -> bool:
        return any(self._model(key).contradicts(later) for key, later in assumptions.items())

    def _compare_states(self, later: "EventSummary") -> None:
        self.tally.count("machine", 0, digests_compared=1)
        if self.last_digest != later.first_digest:
            detail = (
                f"the state machines differ at entry {self.last}, or before: a replay has "
                f"{self.last_digest.hex()}, the snapshot has {later.first_digest.hex()}"
            )
            self.tally.add(Finding.about("machine", None, self.group, detail))

    def _check_assumptions(self, key: _SubscriptionKey, later: _SubscriptionModel, entries: str) -> None:
        model = self._model(key)
        for conflict in model.conflicts(later.assumed_free, later.assumed_unfinished):
            detail = f"{entries}: {conflict.stop - conflict.start} messages {conflict.text}"
            self._report("deliveries", key, conflict.start, detail)
        for event in later.assumed_held:
            self._settle(key, model, event)

    def plain(self) -> dict[str, Any]:
        """The summary as values that CBOR can encode."""
        return vars(self) | {
            "tally": self.tally.plain(),
            "activity": self.activity.plain(),
            "accounts": self.accounts.plain(),
            "subscriptions": {key: model.plain() for key, model in self.subscriptions.items()},
            "before_reset": {key: model.plain() for key, model in self.before_reset.items()},
        }

    @classmethod
    def from_plain(cls, values: dict[str, Any]) -> "EventSummary":
        records: dict[str, Any] = {
            "tally": FindingTally.from_plain(values["tally"]),
            "activity": HourlyActivity.from_plain(values["activity"]),
            "accounts": AccountSummary.from_plain(values["accounts"]),
            "opening": [LogEvent._make(event) for event in values["opening"]],
            "subscriptions": _models_from_plain(values["subscriptions"]),
            "before_reset": _models_from_plain(values["before_reset"]),
            "resets": {_SubscriptionKey._make(key) for key in values["resets"]},
        }
        return cls(**(values | records))


def _models_from_plain(values: dict[Any, Any]) -> dict[_SubscriptionKey, _SubscriptionModel]:
    return {_SubscriptionKey._make(key): _SubscriptionModel.from_plain(model) for key, model in values.items()}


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
    summary.tally.checked["transactions"] += 1
    offsets = defaultdict[tuple[str, _SubscriptionKey], RangeSet](RangeSet)
    for event in events:
        offsets[event.event, _SubscriptionKey.of(event)].include(event.offset, event.stop)

    def require(kind: str, counterpart: str, text: str) -> None:
        for event in events:
            if event.event == kind:
                matched = offsets[counterpart, _SubscriptionKey.of(event)]
                for start, stop in matched.missing(event.offset, event.stop):
                    summary.report_event("transactions", event, start, stop, text)

    for declared, effect in DECLARED.items():
        require(declared, effect, f"of a committed transaction were not {effect} with it")
        require(effect, declared, f"were {effect} in a transaction that does not name them")
