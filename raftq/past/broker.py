"""Reads a queue state machine's state in the form of the books that `raftq.past.accounting` keeps.

It only translates, and judges nothing.
"""

import json
from array import array
from collections.abc import Collection, Iterable, Iterator
from typing import Final

from raftq.base.endings import FOREIGN, SETTLED_BEFORE, SKIPPED
from raftq.base.ids import PartitionNumber, QueueId, SessionId
from raftq.broker.queue.commands import layout
from raftq.broker.queue.journal import AGAIN
from raftq.broker.queue.machine import QueueMachine
from raftq.broker.queue.state import sweeps
from raftq.broker.queue.state.in_flight import InFlight
from raftq.broker.queue.state.partition import Partition
from raftq.broker.queue.state.subscription import Subscription
from raftq.broker.queue.structures.ranges import RangeSet, union
from raftq.log.machine import NO_LEAD, ClockLead
from raftq.past.accounting.books import (
    EXPIRED_ALREADY,
    Account,
    Death,
    Order,
    PartitionBooks,
    PartitionKey,
    Seeking,
    StoredFilter,
    uses_keys,
)
from raftq.past.accounting.duplicates import Original
from raftq.past.accounting.flights import Flight, Session
from raftq.past.accounting.sizes import SizedRun, sized_runs, uses_sizes
from raftq.past.accounting.times import NEVER

_WITH_ITEMS: Final = frozenset((layout.ACK, layout.NACK, layout.EXTEND, layout.START))


class MachineBroker:
    """Implements `raftq.past.accounting.books.Broker`."""

    def __init__(self, machine: QueueMachine) -> None:
        self._machine = machine

    @property
    def level(self) -> int:
        return self._machine.level

    @property
    def lead(self) -> ClockLead:
        return self._machine.lead or NO_LEAD

    @property
    def jump_floor(self) -> int:
        return self._machine.floor

    @property
    def has_overdue_timers(self) -> bool:
        return self._machine.has_overdue_timers

    def partitions(self) -> Iterable[PartitionKey]:
        in_service = [(queue, number) for queue, number, _ in self._machine.partitions()]
        return [*in_service, *filter(self.is_fenced, self._machine.transits)]

    def partitions_of(self, queue: int) -> Iterable[PartitionKey]:
        return [(queue, each.number) for each in self._machine.partitions_of(QueueId(queue))]

    def has(self, key: PartitionKey) -> bool:
        return self._find(key) is not None

    def is_fenced(self, key: PartitionKey) -> bool:
        transit = self._machine.transits.get(key)
        return transit is not None and transit.export is not None

    def books(self, key: PartitionKey) -> PartitionBooks:
        partition = self._partition(key)
        books = PartitionBooks(
            key,
            partition.version,
            partition.config,
            next_offset=partition.next_offset,
            jumps=partition.jumps,
            move=partition.last_move,
            is_fenced=self.is_fenced(key),
            is_sealed=partition.sealed,
            missing_target=partition.missing_target,
            log_start=partition.bounds.log_start,
            floor=partition.bounds.floor,
            trimmed=partition.bounds.trimmed,
        )
        for name, subscription in partition.subscriptions.items():
            books.accounts[name] = _account(subscription, partition)
            for flight in books.accounts[name].flights.values():
                flight.has_blamed |= flight.delivery <= self._last_blamed(flight.session)
        self.add_facts(books, books.live())
        books.sizes.add(self.sizes(key, 0, partition.next_offset))
        for account in books.accounts.values() if books.facts.keys else ():
            for key_hash, offset in (each for part in account.waiting for each in books.keyed(*part)):
                account.by_key.enqueue(key_hash, offset)
            for start, stop, hold in account.held:
                for key_hash, offset in books.keyed(start, stop):
                    # A moved partition brings another group's delivery numbers, which no new receive may equal.
                    account.by_key.deliver(key_hash, offset, -hold.delivery)
        for hashed, offset, published in partition.dedup.entries():
            books.dedup.originals[hashed] = Original(offset, published)
        return books

    def add_facts(self, books: PartitionBooks, offsets: RangeSet) -> None:
        partition = self._partition(books.key)
        facts = books.facts
        if not offsets:
            return
        span = (next(iter(offsets))[0], offsets.end)
        for due, start, stop in partition.timers.scheduled.overlapping(*span):
            for part in offsets.covered(start, stop):
                facts.dues.put(*part, due)
        for start, stop, expiry in self.expiries(books.key, *span):
            for part in offsets.covered(start, stop):
                for low, high, known in facts.expiries.pieces(*part, NEVER):
                    if expiry < known:
                        facts.expiries.put(low, high, expiry)
        keys = partition.traits.keys if uses_keys(books.config) else None
        for start, stop in offsets:
            for part in partition.bounds.removed.covered(start, stop):
                facts.removed.include(*part)
            # A deleted message that a trim has passed is recorded only here.
            for part in partition.bounds.deleted_in_use.covered(start, stop):
                facts.removed.include(*part)
            if keys is not None:
                for offset, key_hash in enumerate(keys.values(start, stop), start):
                    facts.keys.setdefault(offset, key_hash)

    def expiries(self, key: PartitionKey, start: int, stop: int) -> Iterator[tuple[int, int, int]]:
        partition = self._partition(key)
        timers = partition.timers
        for expiry, low, high in timers.lifetimes.overlapping(start, stop):
            yield low, high, expiry
        for arrival, low, high in timers.arrivals.overlapping(start, stop) if timers.retention_us else ():
            yield low, high, arrival + timers.retention_us
        for low, high in partition.bounds.annulled.covered(start, stop):
            yield low, high, EXPIRED_ALREADY

    def sizes(self, key: PartitionKey, start: int, stop: int) -> Iterator[SizedRun]:
        partition = self._partition(key)
        if not uses_sizes(partition.config):
            return
        waiting = union(
            part
            for each in partition.subscriptions.values()
            for part in each.finished.missing(min(max(start, each.start), stop), stop)
        )
        for low, high in waiting:
            yield from sized_runs((partition.sizes.between(n, n + 1) for n in range(low, high)), low)

    def retained(self, key: PartitionKey, start: int, stop: int) -> Iterable[tuple[int, int]]:
        bounds = self._partition(key).bounds
        first = max(start, bounds.keep_from)
        return bounds.receivable(first, stop) if first < stop else ()

    def lost(self, key: PartitionKey, start: int, stop: int) -> Iterable[tuple[int, int]]:
        return self._partition(key).bounds.lost.covered(start, stop)

    def has_dedup_ids(self, key: PartitionKey) -> bool:
        return len(self._partition(key).dedup) > 0

    def start_of(self, key: PartitionKey, name: str) -> int | None:
        subscription = self._subscription(key, name)
        return None if subscription is None else subscription.start

    def arrival(self, key: PartitionKey) -> int:
        return self._partition(key).arrival

    def is_joining(self, key: PartitionKey, name: str) -> bool:
        subscription = self._subscription(key, name)
        return subscription is not None and subscription.is_joining

    def unwanted(self, key: PartitionKey, name: str) -> Iterable[tuple[int, int]]:
        subscription = self._subscription(key, name)
        return () if subscription is None else subscription.discarded_ranges.get(FOREIGN, ())

    def running(self, key: PartitionKey, name: str) -> Collection[int]:
        subscription = self._subscription(key, name)
        running = () if subscription is None else subscription.sweeps
        return {each.request for each in running if each.stage != sweeps.DONE}

    def queued(self, key: PartitionKey, name: str) -> int:
        subscription = self._subscription(key, name)
        return 0 if subscription is None else subscription.unfinished

    def sessions(self, guests_of: PartitionKey | None = None) -> dict[int, Session]:
        found: dict[int, Session] = {}
        for each in self._machine.all_sessions():
            if guests_of is not None and not (each.guest and (each.guest.queue, each.guest.partition) == guests_of):
                continue
            session = found[each.id] = Session(each.attachment, newest=max(self._machine.held_by(each.id), default=0))
            session.numbers = {number for number, (kind, _) in each.replies.items() if kind in _WITH_ITEMS}
            if each.requeueing is not None:
                session.released_below = each.requeueing.before
                session.has_said_goodbye = each.requeueing.goodbye
        return found

    def deadline(self, key: PartitionKey, name: str, delivery: int) -> int | None:
        flight = self._flight(key, name, delivery)
        return None if flight is None else flight.deadline

    def is_compressed(self, key: PartitionKey, name: str, delivery: int) -> bool:
        flight = self._flight(key, name, delivery)
        return flight is not None and flight.was_stored

    def awaits_retry(self, key: PartitionKey, name: str, offset: int) -> bool:
        subscription = self._subscription(key, name)
        return subscription is not None and any(subscription.delayed.ranges(offset, offset + 1))

    def _flight(self, key: PartitionKey, name: str, delivery: int) -> InFlight | None:
        subscription = self._subscription(key, name)
        return None if subscription is None else subscription.in_flight.peek(delivery, 0, 0)

    def _last_blamed(self, session: int) -> int:
        found = self._machine.session(SessionId(session))
        return found.requeueing.blamed if found and found.requeueing else 0

    def _find(self, key: PartitionKey) -> Partition | None:
        queue, number = key
        transit = self._machine.transits.get(key)
        if transit is not None and transit.export is not None:
            return transit.export.partition
        return self._machine.partition_state(QueueId(queue), PartitionNumber(number))

    def _partition(self, key: PartitionKey) -> Partition:
        partition = self._find(key)
        assert partition is not None, f"the state machine has lost partition {key}"
        return partition

    def _subscription(self, key: PartitionKey, name: str) -> Subscription | None:
        partition = self._find(key)
        return None if partition is None else partition.subscriptions.get(name)


def _account(subscription: Subscription, partition: Partition) -> Account:
    end = partition.next_offset
    account = Account(
        subscription.name,
        subscription.start,
        can_expire=subscription.expires_us > 0,
        is_asked_for=subscription.used > 0,
        unasked_below=max((each.stop for each in subscription.sweeps if each.action == sweeps.RAISE_FLOOR), default=0),
        is_leaving=subscription.is_running(sweeps.REMOVE),
        waiting=union(subscription.finished.missing(subscription.start, end)),
        forwarding=union(subscription.dead.forwarding),
        shipment=subscription.dead.shipment,
        redriven=union(subscription.spared),
        orders=_orders(subscription),
    )
    account.set_filter(subscription.filter)
    account.policy = subscription.policy
    attempted = list(subscription.ready_queue.tried(0, end))
    for delivery, flight, span in subscription.in_flight.overlapping(0, end):
        account.hold(account.flights.get(delivery) or _flight(subscription, delivery, flight), span.start, span.stop)
        attempted.append(span)
        for removed in partition.bounds.removed.covered(span.start, span.stop):
            for part in subscription.spared.missing(*removed):
                account.removed_in_flight.include(*part)
    for request, (first, stop, _) in subscription.lease_requests.items():
        for delivery in account.flights.keys() & range(first, stop):
            account.flights[delivery].request = request
    for due, span in subscription.delayed.overlapping(0, end):
        account.retries.put(span.start, span.stop, due)
        attempted.append(span)
    for span in attempted:
        if span.delivery_count:
            account.delivery_counts.put(span.start, span.stop, span.delivery_count)
        if span.failures:
            account.failures.put(span.start, span.stop, span.failures)
    for dead in subscription.dead.overlapping(0, end):
        account.dead.put(dead.start, dead.stop, Death(dead.reason, dead.delivery_count))
    account.seek = _seeking(subscription, account)
    for mark, marked in (SKIPPED, subscription.marks.skipped), (AGAIN, subscription.marks.repeated):
        account.marks |= {offset: mark for part in marked for offset in range(*part)}
    if subscription.is_running(sweeps.JOIN):
        account.unjoined = union(subscription.discarded_ranges.get(SETTLED_BEFORE, ()))
    if subscription.matching is not None:
        account.stored_filter = StoredFilter(0, json.loads(subscription.matching.filter))
    account.ended_before = partition.messages_from(account.start) - account.waiting.count() - account.dead.count
    return account


def _flight(subscription: Subscription, delivery: int, flight: InFlight) -> Flight:
    stored = subscription.in_flight.stored
    return Flight(
        delivery,
        flight.session,
        flight.deadline,
        flight.visibility,
        started=None if flight.started is None else union(flight.started),
        is_postponed=flight.postponed,
        is_exact=not (flight.was_stored and stored and stored.leader_changes),
        has_timed_out=not flight.deadline,
        has_blamed=not flight.deadline,
    )


def _seeking(subscription: Subscription, account: Account) -> Seeking | None:
    if subscription.seek is None:
        return None
    overtaken = set(filter(subscription.is_overtaken, account.flights))
    seeking = Seeking(subscription.seek.revision, subscription.seek.target, overtaken)
    for each in subscription.sweeps:
        if each.action == sweeps.SEEK and each.stage == sweeps.RUNNING:
            seeking.begin(account.waiting, each.cursor, each.stop)
    return seeking


def _orders(subscription: Subscription) -> dict[int, Order]:
    """The unfinished sweeps that a caller has asked for. The state machine's own have no request."""
    orders = {}
    for each in subscription.sweeps:
        if each.action < sweeps.REMOVE and each.stage != sweeps.DONE:
            edges = array("Q", each.ranges)
            ranges = union(zip(edges[::2], edges[1::2], strict=True))
            orders[each.request] = Order(each.action, each.stop, each.reason, ranges)
    return orders
