"""Checks each delivery against due times, order and limits, and counts failures when an attempt ends.

Rules:

1. A delivered message waits in the subscription, is due, and has not been expired by a tick.
2. It keeps the order of its key (`key_order`), the queue is not paused, and no limit in flight is exceeded.
3. A delivery does not time out before the deadline that its consumer was told.
4. A failure is a nack that counts, a timeout, or a disconnect without a goodbye. At the delivery limit, the same
   command dead-letters the message. After an SQS lease, the next receive does that in place of a delivery.
5. A retry waits for the nack's delay, or else for the queue's backoff.
6. With order by key, a nack also returns the later messages of the key in its delivery, or they would overtake.
"""

from typing import Final

from raftq.base.endings import REJECTED
from raftq.broker.queue.commands import layout
from raftq.broker.queue.commands.core import Nack, Release
from raftq.broker.queue.config import BY_KEY
from raftq.broker.queue.journal import GIVEN_BACK, MessageChange
from raftq.broker.queue.structures.ranges import RangeSet
from raftq.past.accounting import chosen, seeks
from raftq.past.accounting.books import Account, Hold, PartitionBooks
from raftq.past.accounting.key_order import blocker
from raftq.past.accounting.limits import backoff_bounds, is_exhausted, share
from raftq.past.accounting.step import BALANCE, RULES, Duty, Step

_NACKS: Final = frozenset(("nacked", "rejected", GIVEN_BACK))
_TIMED_OUT: Final = "expired"
_RELEASED: Final = "released"
ATTEMPT_ENDS: Final = frozenset((*_NACKS, _TIMED_OUT, _RELEASED, "interrupted"))
"""The kinds of change that end a delivery without an ack."""


def deliver(step: Step, books: PartitionBooks, account: Account, change: MessageChange, ticked: int) -> None:
    """`ticked` is the log time of the last tick that the partition has had."""
    for start, stop in account.waiting.missing(change.start, change.stop):
        step.report(BALANCE, books, account, start, stop, "were delivered, but did not wait")
    hold = Hold(change.delivery, step.deadlines.get(change.delivery, 0))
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
        account.retries.take(start, stop)
        account.held.put(start, stop, hold)
        if account.held.count > most_in_flight:
            text = (
                f"were delivered, which put {account.held.count} in flight; the partition's limit is {most_in_flight}"
            )
            step.report(RULES, books, account, start, stop, text)
        for key, offset in books.keyed(start, stop):
            _deliver_keyed(step, books, account, key, offset, step.first_lease or change.delivery)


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
        for expired in facts.spared.missing(low, high) if expiry <= ticked else ():
            for part in account.redriven.missing(*expired):
                step.report(RULES, books, account, *part, "were delivered after they had expired")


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
    """Take messages out of their delivery. The audit `settled` reports those that it did not hold."""
    is_failure = _is_failure(step, books, account, change)
    nack: Nack | None = step.command if change.kind in _NACKS and step.kind == layout.NACK else None
    is_lease = not change.session
    # In an SQS queue, the next receive applies the limit to a lease.
    config = books.config_of(account)
    meets_limit = not (is_lease and (config.is_sqs or config.is_limit_unasked))
    backs_off = config.backoff_us and not (is_lease and config.has_default_pause)
    for start, stop, hold in account.held.take(change.start, change.stop):
        if change.kind == _TIMED_OUT and step.now < hold.deadline:
            text = f"timed out {hold.deadline - step.now} microseconds before their deadline"
            step.report(RULES, books, account, start, stop, text)
        if account.marks and chosen.end_attempt(step, books, account, change._replace(start=start, stop=stop)):
            continue
        if account.seek is not None and hold.delivery in account.seek.overtaken:
            seeks.end_overtaken(step, books, account, start, stop)
            continue
        for key, offset in books.keyed(start, stop):
            account.by_key.enqueue(key, offset)
            if nack is not None and not nack.reject and books.config.ordering == BY_KEY:
                place = (books, account, hold.delivery, key)
                step.nacked[place] = min(step.nacked.get(place, offset), offset)
        for low, high, earlier in account.failures.pieces(start, stop, 0):
            failures = earlier + is_failure
            if is_failure:
                account.failures.put(low, high, failures)
            if nack is not None and nack.reject:
                step.permitted.setdefault((account, REJECTED), RangeSet()).include(low, high)
                text = "were rejected, but did not become dead letters"
                step.duties.append(Duty(BALANCE, books, account, [(low, high)], text))
                continue
            is_at_limit = is_failure and meets_limit and is_exhausted(failures, books.delivery_limit(account))
            spent = books.under_limit(account, low, high) if is_at_limit else []
            if spent:
                text = f"have failed {failures} times, which is the limit, but still wait"
                step.duties.append(Duty(RULES, books, account, spent, text))
            if spent == [(low, high)]:
                continue
            if nack is not None and nack.delay:
                account.retries.put(low, high, step.now + nack.delay)
            elif is_failure and backs_off:
                # The jitter is the state machine's choice, within the documented bounds.
                shortest, longest = backoff_bounds(config, failures)
                wait = min(max((change.due or 0) - step.now, shortest), longest)
                account.retries.put(low, high, step.now + wait)


def check_successors(step: Step) -> None:
    """Check rule 6 after a nack."""
    for (books, account, delivery, key), nacked in step.nacked.items():
        for offset in account.by_key.holders.get(key, ()):
            holds = account.held.within(offset, offset + 1) if offset > nacked else ()
            if any(hold.delivery == delivery for _, _, hold in holds):
                text = f"stayed in flight, although offset {nacked} of their key was nacked"
                step.report(RULES, books, account, offset, offset + 1, text)


def _is_failure(step: Step, books: PartitionBooks, account: Account, change: MessageChange) -> bool:
    if change.kind in _NACKS:
        is_nack = isinstance(step.command, Nack)
        for part in step.not_named(change) if is_nack else [(change.start, change.stop)]:
            step.report(BALANCE, books, account, *part, "were nacked, but no nack names them")
        return is_nack and step.command.counts
    # A requeue has a reason only if it blames the message for its consumer's disappearance.
    is_blamed = change.kind == _RELEASED and bool(change.reason)
    has_said_goodbye = isinstance(step.command, Release) and step.command.goodbye
    return change.kind == _TIMED_OUT or (is_blamed and not has_said_goodbye)
