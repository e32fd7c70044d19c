"""Checks the reason for which the state machine ends or redrives messages, and moves them in the books.

A message that ends without a valid reason is a violation, and counts as unexplained. An unknown reason is never
valid, so a new ending needs a rule here.
"""

from collections.abc import Callable, Iterable
from typing import Final, NamedTuple

from raftq.base import endings, levels
from raftq.broker.queue.commands import layout, lease_commands, subscription_commands
from raftq.broker.queue.commands.core import Purge, PurgeDead, Redrive
from raftq.broker.queue.commands.dead_letter_commands import Forward
from raftq.broker.queue.commands.offset_commands import Cancel
from raftq.broker.queue.config import DEAD_LETTER, DISCARD, DROP_OLDEST
from raftq.broker.queue.effects import MessageChange
from raftq.broker.queue.structures.ranges import union
from raftq.past.accounting import seek_checks
from raftq.past.accounting.books import (
    ACKNOWLEDGED,
    EXPIRED_ALREADY,
    UNEXPLAINED,
    Account,
    Death,
    Eviction,
    Order,
    PartitionBooks,
)
from raftq.past.accounting.checked_command import BALANCE, Duty, Step
from raftq.past.accounting.queue_rules import is_exhausted, share

_Ranges = Iterable[tuple[int, int]]
_DEAD: Final = "dead"
_DISCARDED: Final = "discarded"


class _Claim(NamedTuple):
    """The state machine says that it has made a change. Each method returns the messages for which it may."""

    step: Step
    books: PartitionBooks
    account: Account
    change: MessageChange

    @property
    def bounds(self) -> tuple[int, int]:
        return self.change.start, self.change.stop

    def all_if(self, is_valid: bool) -> _Ranges:
        return [self.bounds] if is_valid else []

    def is_addressed_by(self, kind: type[Cancel | Forward | Purge | PurgeDead | Redrive]) -> bool:
        """Whether the command is of this kind, and names the partition and the subscription."""
        command = self.step.command
        if not isinstance(command, kind) or (command.queue, command.partition) != self.books.key:
            return False
        return isinstance(command, Cancel) or command.subscription == self.account.name

    def permitted(self) -> _Ranges:
        offsets = self.step.permitted.get((self.account, self.change.reason))
        return offsets.covered(*self.bounds) if offsets else []

    def exhausted(self) -> _Ranges:
        failed = self.account.failures.within(*self.bounds)
        limit = self.books.delivery_limit(self.account)
        at_limit = [(start, stop) for start, stop, failures in failed if is_exhausted(failures, limit)]
        return [part for each in at_limit for part in self.books.under_limit(self.account, *each)]

    def expired(self) -> _Ranges:
        if (self.books.config.on_expiry == DISCARD) != (self.change.kind == _DISCARDED):
            return []
        expiries = self.books.facts.expiries.within(*self.bounds)
        return [(start, stop) for start, stop, expiry in expiries if expiry <= self.step.now]

    def evicted(self) -> _Ranges:
        books = self.books
        config = books.config
        if config.overflow != (DEAD_LETTER if self.change.kind == _DEAD else DROP_OLDEST):
            return []
        if books.key not in self.step.evictions:
            self.step.evictions[books.key] = _eviction(books)
        eviction = self.step.evictions[books.key]
        eviction.include(*self.bounds, books.sizes)
        return self.all_if(eviction.is_needed)

    def acked_late(self) -> _Ranges:
        return self.step.leases(self.change, lease_commands.ACK).covered(*self.bounds)

    def cancelled(self) -> _Ranges:
        if not self.is_addressed_by(Cancel):
            return []
        named = self.step.ranges().covered(*self.bounds)
        if self.step.command.ready:
            return named
        # A message stays scheduled after its due time, until a tick gets to it.
        tick = self.step.caught_up
        woken_until = tick.time if tick.ticks > self.books.configured_at_tick else 0
        dues = (run for part in named for run in self.books.facts.dues.within(*part))
        return [(start, stop) for start, stop, due in dues if due > woken_until]

    def purged(self) -> _Ranges:
        if self.is_addressed_by(Purge):
            return [self.bounds]
        leased = self.step.leases(self.change, lease_commands.PURGE).covered(*self.bounds)
        return [*leased, *((0, order.stop) for order in self._orders(subscription_commands.PURGE))]

    def purged_dead(self) -> _Ranges:
        if self.is_addressed_by(PurgeDead):
            return [self.bounds]
        return self._selected(self._orders(subscription_commands.PURGE_DEAD))

    def redriven(self) -> _Ranges:
        command = self.step.command
        if self.step.kind == layout.REDELIVER:
            return self.permitted()
        if self.is_addressed_by(Redrive) and not command.dry_run:
            order = Order(subscription_commands.REDRIVE, self.books.next_offset, command.reason, self.step.ranges())
            return self._selected([order])
        return self._selected(self._orders(subscription_commands.REDRIVE))

    def returned(self) -> _Ranges:
        """An SQS queue takes back the dead letters of its limit while it has none."""
        if not self.books.config.is_sqs or self.books.delivery_limit(self.account):
            return []
        return self._selected([Order(subscription_commands.REDRIVE, self.change.stop, endings.DELIVERY_LIMIT)])

    def forwarded(self) -> _Ranges:
        """The dead letters of the last shipment, if a FORWARD shows that their producer has passed its number."""
        sent = self.account.shipment
        if sent is None or not self.is_addressed_by(Forward):
            return []
        following = self.step.command.shipment
        is_same_target = (following.queue, following.partition) == (sent.queue, sent.partition)
        has_arrived = is_same_target and following.sequence > sent.sequence
        return self.account.forwarding.covered(*self.bounds) if has_arrived else []

    def trimmed(self) -> _Ranges:
        kept = self.books.kept_by_redrive(self.account, [self.bounds], self.step.now)
        bound = max(self.books.trimmed, self.account.unasked_below)
        return kept.missing(self.change.start, min(self.change.stop, bound))

    def sought_past(self) -> _Ranges:
        return seek_checks.skippable(self.step, self.account)

    def removed(self) -> _Ranges:
        return self.books.facts.removed.covered(*self.bounds)

    def queue_deleted(self) -> _Ranges:
        return self.all_if(self.books.is_sealed)

    def unsubscribed(self) -> _Ranges:
        return self.all_if(self.account.is_leaving or self.account.can_expire)

    def _orders(self, action: int) -> list[Order]:
        return [order for order in self.account.orders.values() if order.action == action]

    def _selected(self, orders: Iterable[Order]) -> _Ranges:
        """The dead letters that any of the orders selects."""
        for order in orders:
            for start, stop, death in self.account.dead.within(*self.bounds):
                if order.reason in {"", death.reason}:
                    end = min(stop, order.stop)
                    if start < end:
                        yield from (order.ranges.covered(start, end) if order.ranges else [(start, end)])


def _eviction(books: PartitionBooks) -> Eviction:
    config = books.config
    _, number = books.key
    excess_messages = books.backlog() - share(config.max_messages, config.partitions, number)
    excess_bytes = books.sizes.total - share(config.max_bytes, config.partitions, number)
    # The state has no size for a message that came back and ended in this one command.
    lacks_sizes = config.max_bytes > 0 and books.sizes.by_offset.count < books.backlog()
    return Eviction(books.backlog() if lacks_sizes else excess_messages, excess_bytes)


class _Rule(NamedTuple):
    valid: Callable[[_Claim], _Ranges]
    otherwise: str
    """The end of a sentence about the messages for which the reason is not valid."""


_NO_COMMAND: Final = "no command asks for that"
_RULES: Final = {
    (_DEAD, endings.DELIVERY_LIMIT): _Rule(_Claim.exhausted, "they had not reached the limit"),
    (_DEAD, endings.REJECTED): _Rule(_Claim.permitted, "no consumer has rejected them"),
    (_DEAD, endings.TTL_EXPIRED): _Rule(_Claim.expired, "they were not due to expire in that way"),
    (_DEAD, endings.OVERFLOW): _Rule(_Claim.evicted, "the queue's limits do not call for that"),
    (_DEAD, endings.LATE): _Rule(_Claim.permitted, "they were within the reorder window"),
    (_DEAD, endings.SKIPPED): _Rule(_Claim.permitted, _NO_COMMAND),
    (_DEAD, endings.QUEUE_DELETED): _Rule(_Claim.queue_deleted, _NO_COMMAND),
    (_DISCARDED, endings.TTL_EXPIRED): _Rule(_Claim.expired, "they were not due to expire in that way"),
    (_DISCARDED, endings.OVERFLOW): _Rule(_Claim.evicted, "the queue's limits do not call for that"),
    (_DISCARDED, endings.FILTERED): _Rule(_Claim.permitted, "they match the filter"),
    (_DISCARDED, endings.FOREIGN): _Rule(_Claim.permitted, "they have not returned to another subscription"),
    (_DISCARDED, endings.REPEATED): _Rule(_Claim.permitted, "they are not duplicates"),
    (_DISCARDED, endings.ACKED_LATE): _Rule(_Claim.acked_late, _NO_COMMAND),
    (_DISCARDED, endings.CANCELLED): _Rule(_Claim.cancelled, "no cancel applies to them"),
    (_DISCARDED, endings.PURGED): _Rule(_Claim.purged, _NO_COMMAND),
    (_DISCARDED, endings.SOUGHT_PAST): _Rule(_Claim.sought_past, _NO_COMMAND),
    (_DISCARDED, endings.PURGED_DEAD): _Rule(_Claim.purged_dead, _NO_COMMAND),
    (_DISCARDED, endings.FORWARDED): _Rule(_Claim.forwarded, "no command confirms their arrival"),
    (_DISCARDED, endings.RETENTION): _Rule(_Claim.trimmed, "no trim applies to them"),
    (_DISCARDED, endings.SUPERSEDED): _Rule(_Claim.removed, _NO_COMMAND),
    (_DISCARDED, endings.KEY_DELETED): _Rule(_Claim.removed, _NO_COMMAND),
    (_DISCARDED, endings.LOST): _Rule(_Claim.permitted, _NO_COMMAND),
    (_DISCARDED, endings.UNSUBSCRIBED): _Rule(_Claim.unsubscribed, _NO_COMMAND),
    (_DISCARDED, endings.SUBSCRIPTION_EXPIRED): _Rule(_Claim.unsubscribed, _NO_COMMAND),
}  # fmt: skip
_UNKNOWN_REASON: Final = _Rule(lambda _: [], "that is no valid reason here")


def acknowledge(step: Step, books: PartitionBooks, account: Account, change: MessageChange) -> None:
    if step.kind == layout.SETTLE_LEASES:
        unnamed = list(step.leases(change, lease_commands.ACK).missing(change.start, change.stop))
    elif step.kind == layout.NACK:
        unnamed = [(change.start, change.stop)]
    else:
        unnamed = step.not_named(change)
    for part in unnamed:
        step.report(BALANCE, books, account, *part, "were acknowledged, but no ack names them")
    if not (account.marks and seek_checks.acknowledge_chosen(step, books, account, change)):
        seek_checks.expect_again(step, books, account, change)
    for start, stop in list(account.waiting.covered(change.start, change.stop)):
        books.dequeue(account, start, stop)
        account.redriven.take(start, stop)
        books.forget(start, stop)
        _count(account, ACKNOWLEDGED, start, stop, unnamed)


def end(step: Step, books: PartitionBooks, account: Account, change: MessageChange) -> None:
    """Dead-letter or discard messages."""
    bounds = (change.start, change.stop)
    reason = change.reason
    what = f"were {'dead-lettered' if change.kind == _DEAD else 'discarded'} as {reason!r}"
    rule = _RULES.get((change.kind, reason), _UNKNOWN_REASON)
    invalid = _outside(rule.valid(_Claim(step, books, account, change)), *bounds)
    for part in invalid:
        step.report(BALANCE, books, account, *part, f"{what}, but {rule.otherwise}")
    for start, stop, _ in account.held.within(*bounds):
        step.report(BALANCE, books, account, start, stop, f"{what} while they were in flight")
    is_of_dead = reason in endings.FORMER_DEAD_LETTERS
    taken = [] if is_of_dead else list(account.waiting.covered(*bounds))
    deaths = [each for part in taken for each in _deaths(step, account, change, *part)] if change.kind == _DEAD else ()
    for part in taken:
        books.dequeue(account, *part)
    if is_of_dead or reason == endings.LOST:
        taken += [(start, stop) for start, stop, _ in account.dead.take(*bounds)]
    for part in _outside(taken, *bounds):
        step.report(BALANCE, books, account, *part, f"{what}, but had already ended")
    for start, stop, death in deaths:
        account.dead.put(start, stop, death)
    for start, stop in () if change.kind == _DEAD else taken:
        _count(account, reason, start, stop, invalid)
        account.redriven.take(start, stop)
        if reason == endings.CANCELLED:
            _cancel_everywhere(step, books, start, stop)
        books.forget(start, stop)


def _deaths(step: Step, account: Account, change: MessageChange, start: int, stop: int) -> list[tuple[int, int, Death]]:
    if account.is_seeking:  # A seek forgets deliveries at its own pace.
        return [(start, stop, Death(change.reason, change.delivery_count))]
    if (account, start) in step.acked_skips:
        counts = [(offset, offset + 1, step.acked_skips.get((account, offset), 0)) for offset in range(start, stop)]
    else:
        counts = account.delivery_counts.pieces(start, stop, 0)
    return [(low, high, Death(change.reason, count)) for low, high, count in counts]


def _cancel_everywhere(step: Step, books: PartitionBooks, start: int, stop: int) -> None:
    # Where it is a dead letter, it ends like an expired one if an SQS queue takes it back.
    books.facts.expiries.put(start, stop, EXPIRED_ALREADY)
    for other in books.accounts.values():
        if other.waiting.overlaps(start, stop):
            text = "were cancelled in another subscription, but still wait in this one"
            step.duties.append(Duty(BALANCE, books, other, [(start, stop)], text))


def redrive(step: Step, books: PartitionBooks, account: Account, change: MessageChange) -> None:
    """Make dead letters wait again."""
    claim = _Claim(step, books, account, change)
    is_ordered = step.kind in {layout.REDRIVE, layout.REDELIVER} or step.is_redriven_by_sweep(change)
    for part in _outside(claim.redriven() if is_ordered else claim.returned(), *claim.bounds):
        step.report(BALANCE, books, account, *part, f"were redriven, but {_NO_COMMAND}")
    for start, stop, death in account.dead.take(*claim.bounds):
        books.enqueue(account, start, stop)
        if death.delivery_count:
            account.delivery_counts.put(start, stop, death.delivery_count)
        if is_ordered and levels.SPARED_REDRIVES.at(step.level):
            account.redriven.include(start, stop)
        elif is_ordered:
            books.facts.spared.include(start, stop)
        elif death.delivery_count:
            account.failures.put(start, stop, death.delivery_count)


def _outside(ranges: _Ranges, start: int, stop: int) -> list[tuple[int, int]]:
    """The parts of [start, stop) that are in none of the ranges."""
    listed = list(ranges)
    return [] if listed == [(start, stop)] else list(union(listed).missing(start, stop))


def _count(account: Account, term: str, start: int, stop: int, invalid: _Ranges) -> None:
    unexplained = sum(max(min(stop, high) - max(start, low), 0) for low, high in invalid)
    account.ended[term] += stop - start - unexplained
    if unexplained:
        account.ended[UNEXPLAINED] += unexplained
