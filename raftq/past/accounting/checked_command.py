"""One command while it is checked: what it permits, what must follow from it, and what it violates."""

from collections import deque
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple

from raftq.broker.queue.commands.core import Ack, Commit, Nack
from raftq.broker.queue.commands.lease_commands import SettleLeases
from raftq.broker.queue.effects import MessageChange
from raftq.broker.queue.structures.ranges import RangeSet, union
from raftq.past.accounting.books import Account, Eviction, Flight, PartitionBooks, PartitionKey, Sessions, Terms

DELIVERIES: Final = "deliveries"
SETTLED: Final = "settled"
BALANCE: Final = "balance"
RULES: Final = "rules"
"""The audits that a violation belongs to: a message is delivered that is not free, is settled by a delivery that does
not hold it, or is not accounted for; or a delivery breaks a rule."""


class Violation(NamedTuple):
    """What is wrong with the messages from `offset` on, or with a whole partition or subscription."""

    audit: str
    queue: int
    partition: int
    subscription: str | None
    offset: int | None
    text: str


class Duty(NamedTuple):
    """Messages that must not wait after the command. `text` says what it means if they do."""

    audit: str
    books: PartitionBooks
    account: Account
    ranges: Iterable[tuple[int, int]]
    text: str


class CaughtUp(NamedTuple):
    """The last tick that left no timer due: how many ticks there had been with it, and its log time."""

    ticks: int = 0
    time: int = 0


@dataclass(slots=True)
class Step:
    """`command` is None if no check needs its fields. `reply` is what the state machine answered."""

    index: int
    now: int
    kind: int
    command: Any
    reply: Any
    violations: list[Violation]
    caught_up: CaughtUp
    level: int
    sessions: Sessions
    duties: list[Duty] = field(default_factory=list)
    permitted: dict[tuple[Account, str], RangeSet] = field(default_factory=dict)
    """The messages that a new batch, a rejection or a loss ends, by subscription and reason."""
    terms: dict[tuple[Account, int], Terms] = field(default_factory=dict)
    """The new deliveries that a receive asks for, by subscription and id."""
    lease_timeouts: dict[tuple[PartitionBooks, Account, int], deque[int]] = field(default_factory=dict)
    """By offset, the confirmed timeouts that no lease has taken yet."""
    retimed: dict[Flight, tuple[PartitionBooks, Account]] = field(default_factory=dict)
    """The deliveries whose deadline the command may move."""
    ahead_of_tick: list[tuple[PartitionBooks, Account, int, int]] = field(default_factory=list)
    """The ranges that were delivered after their expiry time, but before the next tick."""
    first_lease: int = 0
    nacked: dict[tuple[PartitionBooks, Account, int, int], int] = field(default_factory=dict)
    """With order by key, the lowest offset that a nack has returned, by subscription, delivery and key."""
    coming_again: list[tuple[PartitionBooks, Account, RangeSet]] = field(default_factory=list)
    """Messages that must wait after the command, because of a seek or a redelivery."""
    skipped: list[tuple[PartitionBooks, Account, int]] = field(default_factory=list)
    """The offsets that must be dead letters after the command, because of a skip."""
    acked_skips: dict[tuple[Account, int], int] = field(default_factory=dict)
    """By offset, the delivery counts of those that were acknowledged in flight."""
    coming_if_wanted: list[tuple[PartitionBooks, Account, RangeSet]] = field(default_factory=list)
    """The same in a subscription whose filter may have changed."""
    verdicts: list[tuple[PartitionBooks, Account, str, int, int]] = field(default_factory=list)
    """What filtered subscriptions get of stored messages, by range (`seek_checks`)."""
    evictions: dict[PartitionKey, Eviction] = field(default_factory=dict)
    _named: dict[tuple[Any, ...], RangeSet] | None = None
    """An index of what the command or its reply names. Each kind of command has one method that builds it."""
    _ranges: RangeSet | None = None
    _stale: dict[tuple[int, int, int], RangeSet] | None = None

    def report(self, audit: str, books: PartitionBooks, account: Account, start: int, stop: int, text: str) -> None:
        detail = f"entry {self.index}: {stop - start} messages {text}"
        self.violations.append(Violation(audit, *books.key, account.name, start, detail))

    def stale(self, key: PartitionKey, delivery: int) -> RangeSet:
        """The offsets of a delivery that the reply lists as stale."""
        if self._stale is None:
            self._stale = {}
            for queue, partition, number, start, stop in self.reply.stale:
                self._stale.setdefault((queue, partition, number), RangeSet()).include(start, stop)
        return self._stale.get((*key, delivery), RangeSet())

    def not_named(self, change: MessageChange) -> list[tuple[int, int]]:
        """The parts of a change that no item of this ack, commit or nack names with its delivery."""
        if not isinstance(self.command, (Ack, Commit, Nack)):
            return [(change.start, change.stop)]
        items = self.command.items
        delivery = (change.queue, change.partition, change.subscription, change.delivery)
        if len(items) == 1 and items[0] == (*delivery, change.start, change.stop):
            return []
        if self._named is None:
            ranges: dict[tuple[Any, ...], list[tuple[int, int]]] = {}
            for item in items:
                ranges.setdefault(item[:-2], []).append((item.start, item.stop))
            self._named = {key: union(parts) for key, parts in ranges.items()}
        return list(self._named.get(delivery, RangeSet()).missing(change.start, change.stop))

    def ranges(self) -> RangeSet:
        """The offsets that a cancel, a redrive or a wake names."""
        if self._ranges is None:
            self._ranges = union(self.command.ranges)
        return self._ranges

    def is_redriven_by_sweep(self, change: MessageChange) -> bool:
        """Whether the reply of a tick or a sweep lists the change as part of a redrive."""
        if self._named is None:
            self._named = {}
            for *subscription, ranges in getattr(self.reply, "redriven", ()):
                listed = self._named.setdefault(tuple(subscription), RangeSet())
                for start, stop in ranges:
                    listed.include(start, stop)
        offsets = self._named.get((change.queue, change.partition, change.subscription))
        return offsets is not None and offsets.overlaps(change.start, change.stop)

    def leases(self, change: MessageChange, action: int) -> RangeSet:
        """The offsets in a change's subscription and partition for which this SETTLE_LEASES has the action."""
        command = self.command
        if not isinstance(command, SettleLeases):
            return RangeSet()
        if self._named is None:
            self._named = {}
            for each in command.changes:
                named = (command.queue, each.partition, command.subscription, each.action)
                self._named.setdefault(named, RangeSet()).include(each.offset, each.offset + 1)
        key = (change.queue, change.partition, change.subscription, action)
        return self._named.get(key, RangeSet())
