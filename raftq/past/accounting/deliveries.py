"""Checks each delivery against due times, order and limits, and counts failures when an attempt ends.

Rules:

1. A delivered message waits in the subscription, is in no other delivery, is due, and has not been expired by a tick.
   If its time has run out since the last tick, the state machine must have a timer that is due for it.
2. It keeps the order of its key (`key_order`), the queue is not paused, and no limit in flight is exceeded.
3. `blame` says which messages have failed when an attempt ends.
4. At the delivery limit, the same command dead-letters the message. After an SQS lease, the next receive does that
   in place of a delivery.
5. A retry waits for the nack's delay, or else for the queue's backoff.
6. With order by key, a nack also returns the later messages of the key in its delivery, or they would overtake.
7. A message that was removed in flight does not wait again.
"""

from typing import Final

from raftq.base.endings import REJECTED
from raftq.broker.queue.commands import layout
from raftq.broker.queue.commands.core import Nack
from raftq.broker.queue.config import BY_KEY
from raftq.broker.queue.journal import MessageChange
from raftq.broker.queue.structures.ranges import RangeSet, union
from raftq.past.accounting import blame, chosen, deadlines, receives, seeks
from raftq.past.accounting.books import Account, Broker, PartitionBooks
from raftq.past.accounting.flights import Flight
from raftq.past.accounting.key_order import blocker
from raftq.past.accounting.limits import backoff_bounds, is_exhausted, share
from raftq.past.accounting.step import BALANCE, DELIVERIES, RULES, Duty, Step

_EXPIRED: Final = "were delivered after they had expired"


def deliver(step: Step, books: PartitionBooks, account: Account, change: MessageChange, ticked: int) -> None:
    """`ticked` is the log time of the last tick that the partition has had."""
    for start, stop in account.waiting.missing(change.start, change.stop):
        text = "were delivered after they were acked, dead-lettered or discarded"
        step.report(DELIVERIES, books, account, start, stop, text)
    for start, stop, _ in account.unhold(change.start, change.stop):
        text = "were delivered while an overlapping delivery still held them"
        step.report(DELIVERIES, books, account, start, stop, text)
    begin = deadlines.resumed_lease if step.kind == layout.SETTLE_LEASES else receives.flight_of
    flight = begin(step, books, account, change)
    _, number = books.key
    most_in_flight = share(books.config_of(account).max_in_flight, books.config.partitions, number)
    if step.kind == layout.LEASE and not step.first_lease:
        step.first_lease = change.delivery
    for start, stop in list(account.waiting.covered(change.start, change.stop)):
        if step.kind == layout.SETTLE_LEASES:
            _resume_lease(account, start, stop)
        else:
            _check_times(step, books, account, start, stop, ticked)
            _check_options(step, books, account, start, stop)
        _count_delivery(step, books, account, change, start, stop)
        account.retries.take(start, stop)
        account.hold(flight, start, stop)
        if account.held.count > most_in_flight:
            text = (
                f"were delivered, which put {account.held.count} in flight; the partition's limit is {most_in_flight}"
            )
            step.report(RULES, books, account, start, stop, text)
        for key, offset in books.keyed(start, stop):
            _deliver_keyed(step, books, account, key, offset, step.first_lease or change.delivery)


def _count_delivery(
    step: Step, books: PartitionBooks, account: Account, change: MessageChange, start: int, stop: int
) -> None:
    is_receive = step.kind != layout.SETTLE_LEASES
    for low, high, earlier in account.delivery_counts.pieces(start, stop, 0):
        count = earlier + is_receive
        account.delivery_counts.put(low, high, count)
        if change.delivery_count != count:
            text = f"were delivered with the delivery count {change.delivery_count}; the log gives them {count}"
            step.report(RULES, books, account, low, high, text)


def _resume_lease(account: Account, start: int, stop: int) -> None:
    """An old SQS handle hides its message again. That is no receive, and takes back the timeout's failure."""
    for low, high, failures in account.failures.take(start, stop):
        if failures > 1:
            account.failures.put(low, high, failures - 1)


def _check_times(step: Step, books: PartitionBooks, account: Account, start: int, stop: int, ticked: int) -> None:
    facts = books.facts
    for dues in facts.dues, account.retries:
        for low, high, due in dues.within(start, stop) if dues.count else ():
            if step.now < due:
                text = f"were delivered {due - step.now} microseconds before they were due"
                step.report(RULES, books, account, low, high, text)
    for low, high, expiry in facts.expiries.within(start, stop) if facts.expiries.count else ():
        for expired in facts.spared.missing(low, high) if expiry <= step.now else ():
            for part in account.redriven.missing(*expired):
                if expiry <= ticked:
                    step.report(RULES, books, account, *part, _EXPIRED)
                else:
                    step.ahead_of_tick.append((books, account, *part))


def check_timers(step: Step, broker: Broker) -> None:
    """A receive may come between an expiry and its tick. But the leader sends no tick for a timer that is too late."""
    for books, account, start, stop in step.ahead_of_tick:
        timers = broker.expiries(books.key, start, stop)
        due = union((low, high) for low, high, expiry in timers if expiry <= step.now)
        for part in due.missing(start, stop):
            step.report(RULES, books, account, *part, _EXPIRED)


def _check_options(step: Step, books: PartitionBooks, account: Account, start: int, stop: int) -> None:
    if books.config_of(account).paused:
        step.report(RULES, books, account, start, stop, "were delivered during a pause")
    if account.is_seeking:
        step.report(RULES, books, account, start, stop, "were delivered during a seek")
    for low, high, failures in account.failures.within(start, stop) if books.config.is_sqs else ():
        if is_exhausted(failures, books.delivery_limit(account)):
            text = f"were delivered after {failures} failures; the limit is {books.delivery_limit(account)}"
            step.report(RULES, books, account, low, high, text)


def _deliver_keyed(step: Step, books: PartitionBooks, account: Account, key: int, offset: int, receive: int) -> None:
    by_key = account.by_key
    problem = ""
    if books.config.ordering == BY_KEY:
        holders = by_key.holders.get(key, {})
        first = by_key.first(key)
        # If this receive has the key already, the others were checked for its first message.
        is_checked = bool(holders) and next(iter(holders.values())) == receive
        other = None if is_checked else blocker(holders, offset, receive, is_sqs=books.config.is_sqs)
        if other is not None:
            problem = f"while another delivery had offset {other} of their key"
        elif first is not None and first < offset:
            problem = f"before offset {first} of their key"
    by_key.deliver(key, offset, receive)
    in_flight = len(by_key.holders[key])
    if not problem and in_flight > (limit := books.limits.of_key(key)):
        problem = f"and put {in_flight} of their key in flight; the limit is {limit}"
    if problem:
        step.report(RULES, books, account, offset, offset + 1, f"were delivered {problem}")


def end_attempt(step: Step, books: PartitionBooks, account: Account, change: MessageChange) -> None:
    """Take messages out of their delivery. `sessions.check_holder` reports those that it did not hold."""
    nack: Nack | None = step.command if change.kind in blame.NACKS and step.kind == layout.NACK else None
    for start, stop, flight in account.held.within(change.start, change.stop):
        part = change._replace(start=start, stop=stop)
        failed = blame.failed(step, books, account, flight, part)
        if account.removed_in_flight:
            removed = list(account.removed_in_flight.covered(start, stop))
            step.duties.append(Duty(BALANCE, books, account, removed, "were removed in flight, but wait again"))
        account.unhold(start, stop)
        if nack is not None and not nack.reject and books.config.ordering == BY_KEY:
            for key, offset in books.keyed(start, stop):
                place = (books, account, flight.delivery, key)
                step.nacked[place] = min(step.nacked.get(place, offset), offset)
        if account.marks and chosen.end_attempt(step, books, account, part):
            continue
        if account.seek is not None and flight.delivery in account.seek.overtaken:
            seeks.end_overtaken(step, books, account, start, stop)
            continue
        for key, offset in books.keyed(start, stop):
            account.by_key.enqueue(key, offset)
        for low, high in failed:
            _count_failure(step, books, account, flight, part._replace(start=low, stop=high), nack)
        if nack is not None and nack.reject:
            step.permitted.setdefault((account, REJECTED), RangeSet()).include(start, stop)
            text = "were rejected, but did not become dead letters"
            step.duties.append(Duty(BALANCE, books, account, [(start, stop)], text))
        elif nack is not None and nack.delay:
            account.retries.put(start, stop, step.now + nack.delay)


def _count_failure(
    step: Step, books: PartitionBooks, account: Account, flight: Flight, change: MessageChange, nack: Nack | None
) -> None:
    is_lease = not flight.session
    config = books.config_of(account)
    # In an SQS queue, the next receive applies the limit to a lease.
    meets_limit = not (is_lease and (config.is_sqs or config.is_limit_unasked))
    backs_off = config.backoff_us and not (is_lease and config.has_default_pause)
    for start, stop, earlier in account.failures.pieces(change.start, change.stop, 0):
        failures = earlier + 1
        account.failures.put(start, stop, failures)
        if nack is not None and nack.reject:
            continue
        if meets_limit and is_exhausted(failures, books.delivery_limit(account)):
            text = f"have failed {failures} times, which is the limit, but still wait"
            step.duties.append(Duty(RULES, books, account, books.under_limit(account, start, stop), text))
        if backs_off:
            # The jitter is the state machine's choice, within the documented bounds.
            shortest, longest = backoff_bounds(config, failures)
            wait = min(max((change.due or 0) - step.now, shortest), longest)
            account.retries.put(start, stop, step.now + wait)


def check_successors(step: Step) -> None:
    """Check rule 6 after a nack."""
    for (books, account, delivery, key), nacked in step.nacked.items():
        for offset in account.by_key.holders.get(key, ()):
            if offset > nacked and not account.not_held(delivery, offset, offset + 1):
                text = f"stayed in flight, although offset {nacked} of their key was nacked"
                step.report(RULES, books, account, offset, offset + 1, text)
