"""Checks each delivery against the books, from the receive that asks for it to the end of its attempt.

Rules:

1. A delivered message waits in the subscription, is in no other delivery, is due, and has not been expired by a tick.
   If its time has run out since the last tick, the state machine must have a timer that is due for it.
2. It keeps the order of its key (`queue_rules.blocker`), the queue is not paused, and no limit in flight is exceeded.
3. `failed_messages` says which messages have failed when an attempt ends.
4. At the delivery limit, the same command dead-letters the message. After an SQS lease, the next receive does that
   in place of a delivery.
5. A retry waits for the nack's delay, or else for the queue's backoff.
6. With order by key, a nack also returns the later messages of the key in its delivery, or they would overtake.
7. A message that was removed in flight does not wait again.

Rules for sessions:
1. An ack, a nack, an extension or a start applies to the messages that the named delivery holds, unless that is
   ending. The reply lists all others as stale. A retry, which repeats a number, changes nothing.
2. Only the delivery that holds a message can settle it, or time out with it.
3. A RELEASE ends the deliveries that its session has, unless the client has attached a newer connection.

Rules for deadlines:
1. EXTEND moves the deadline of a delivery that still holds one of the named messages, but never back.
2. SETTLE_LEASES sets a lease's timeout anew, and 0 ends it. In a standard SQS queue, an older handle does that too,
   or hides the waiting message again.
3. A new leader gives each delivery min(visibility, 5 s, the time without a leader), but only once.
"""

from collections import deque
from typing import Any, Final

from raftq.base import levels
from raftq.base.endings import LOST, REJECTED
from raftq.base.limits import DEADLINE_FLOOR_US
from raftq.broker.queue.commands import layout, lease_commands
from raftq.broker.queue.commands.core import Nack
from raftq.broker.queue.commands.lease_commands import QUEUE_VISIBILITY
from raftq.broker.queue.config import BY_KEY
from raftq.broker.queue.effects import GIVEN_BACK, MessageChange
from raftq.broker.queue.structures.ranges import RangeSet, union
from raftq.past.accounting import seek_checks
from raftq.past.accounting.books import CLOSED, Account, Broker, Flight, GroupBooks, PartitionBooks, Terms
from raftq.past.accounting.checked_command import BALANCE, DELIVERIES, RULES, SETTLED, Duty, Step
from raftq.past.accounting.queue_rules import backoff_bounds, blocker, is_exhausted, share

NACKS: Final = frozenset(("nacked", "rejected", GIVEN_BACK))
_TIMED_OUT: Final = "expired"
_RELEASED: Final = "released"
ATTEMPT_ENDS: Final = frozenset((*NACKS, _TIMED_OUT, _RELEASED, "interrupted"))
"""The kinds of change that end a delivery without an ack."""
_CAN_TIME_OUT: Final = frozenset((layout.TICK, layout.LEASE, layout.SETTLE_LEASES))
_UNASKED: Final = "left their delivery, but no command asks for that"

_Ranges = list[tuple[int, int]]

_EXPIRED: Final = "were delivered after they had expired"


def deadline_difference(flight: Flight, claimed: int) -> str:
    """The end of a sentence about messages that have the deadline `claimed`."""
    direction = "earlier" if claimed < flight.deadline else "later"
    return f"have a deadline {abs(claimed - flight.deadline)} microseconds {direction} than the commands give them"


def compare_deadline(step: Step, books: PartitionBooks, account: Account, flight: Flight, claimed: int) -> None:
    for part in () if flight.allows(claimed) else flight.offsets:
        step.report(RULES, books, account, *part, deadline_difference(flight, claimed))


def extend_deadline(step: Step, books: PartitionBooks, account: Account, flight: Flight) -> None:
    visibility = step.command.visibility
    if step.now + visibility > flight.deadline:
        flight.deadline = step.now + visibility
        flight.visibility = visibility
    step.retimed[flight] = (books, account)


def enter_lease_changes(step: Step, group: GroupBooks) -> None:
    """Enter the timeouts that the reply confirms. Those for a message that is hidden again wait for its new lease."""
    command = step.command
    for change, result in zip(command.changes, step.reply.results, strict=False):
        found = group.account((command.queue, change.partition), command.subscription)
        if found is None or result != "ok":
            continue
        books, account = found
        bounds = (change.offset, change.offset + 1)
        if not books.config.is_sqs_standard and account.not_held(change.delivery, *bounds):
            text = f"were changed with the handle of delivery {change.delivery}, which did not hold them"
            step.report(SETTLED, books, account, *bounds, text)
        elif change.action >= 0:
            step.lease_timeouts.setdefault((books, account, change.offset), deque()).append(change.action)
    for (books, account, offset), timeouts in step.lease_timeouts.items():
        for _, _, flight in account.held.within(offset, offset + 1):
            _set_timeouts(step, books, account, flight, timeouts)


def resumed_lease(step: Step, books: PartitionBooks, account: Account, change: MessageChange) -> Flight:
    """The lease with which an old handle hides a waiting message again."""
    timeouts = step.lease_timeouts.get((books, account, change.start), deque())
    while timeouts and not timeouts[0]:
        timeouts.popleft()
    if not timeouts:
        step.report(RULES, books, account, change.start, change.stop, "were hidden again, but no handle asks for that")
    flight = Flight(change.delivery, session=0, deadline=step.now, visibility=0)
    _set_timeouts(step, books, account, flight, timeouts)
    return flight


def _set_timeouts(step: Step, books: PartitionBooks, account: Account, flight: Flight, timeouts: deque[int]) -> None:
    """Take the timeouts up to the first that ends the lease."""
    step.retimed[flight] = (books, account)
    while timeouts:
        flight.visibility = timeouts.popleft()
        flight.deadline = step.now + flight.visibility
        if not flight.visibility:
            return


def enter_new_leader(step: Step, group: GroupBooks, broker: Broker, gap: int) -> None:
    most = min(DEADLINE_FLOOR_US, gap)
    for books in group.in_service() if most > 0 else ():
        for account in books.accounts.values():
            for flight in account.flights.values():
                if flight.deadline >= step.now + most or flight.has_timed_out:
                    continue
                step.retimed[flight] = (books, account)
                floor = step.now + min(most, flight.visibility)
                # A false claim of compression can only let a wrong postponement pass.
                if broker.is_compressed(books.key, account.name, flight.delivery):
                    flight.is_exact = False
                elif flight.is_exact and not flight.is_postponed and flight.deadline < floor:
                    flight.deadline = floor
                    flight.is_postponed = True


def check_retimed(step: Step, broker: Broker) -> None:
    """Compare the deadlines that the command was to move, so that a wrong one is found even if it never passes."""
    for flight, (books, account) in step.retimed.items():
        if not flight.offsets:
            continue
        if not flight.visibility:
            for part in flight.offsets:
                step.report(RULES, books, account, *part, "were made visible, but are still in flight")
        elif (claimed := broker.deadline(books.key, account.name, flight.delivery)) is not None:
            compare_deadline(step, books, account, flight, claimed)
    for (books, account, offset), timeouts in step.lease_timeouts.items():
        if any(timeouts):
            step.report(RULES, books, account, offset, offset + 1, "were given a new timeout, but are not in flight")


def enter_deliver(step: Step, group: GroupBooks) -> None:
    for taker, result in zip(step.command.takers, step.reply.results, strict=False):
        room = taker.max_messages
        for delivery, books, account in group.accounts(result.deliveries):
            if (flight := account.flights.get(delivery.delivery)) is not None:
                is_own = flight.session == taker.session and not step.sessions.is_ending(flight)
                _check_repeat(step, books, account, flight, delivery.deadline, is_own=is_own)
                continue
            room -= sum(stop - start for start, stop, _ in delivery.ranges)
            is_asked = (delivery.queue, delivery.subscription) == (taker.queue, taker.subscription)
            if room < 0 or not is_asked or (taker.partitions and delivery.partition not in taker.partitions):
                continue
            is_prefetched = taker.prefetch and levels.PREFETCH.at(step.level)
            terms = Terms(taker.session, taker.visibility_us or None, delivery.deadline, is_prefetched)
            step.terms[account, delivery.delivery] = terms
            session = step.sessions[taker.session]
            session.attachment = taker.attachment
            session.newest = delivery.delivery


def enter_lease(step: Step, group: GroupBooks) -> None:
    command = step.command
    visibility = None if command.visibility_us == QUEUE_VISIBILITY else command.visibility_us
    for position, lease in enumerate(step.reply.leases):
        found = group.account((command.queue, lease.partition), command.subscription)
        if found is None:
            continue
        books, account = found
        if (flight := account.flights.get(lease.delivery)) is not None:
            flight.deadline = max(flight.deadline, step.now + flight.visibility)
            _check_repeat(step, books, account, flight, lease.deadline, is_own=flight.request == command.request_id)
        elif position < command.max_messages:
            step.terms[account, lease.delivery] = Terms(0, visibility, lease.deadline, request=command.request_id)


def _check_repeat(
    step: Step, books: PartitionBooks, account: Account, flight: Flight, told: int, *, is_own: bool
) -> None:
    for part in () if is_own else flight.offsets:
        text = f"were handed out again, but delivery {flight.delivery} is not in flight for that receive"
        step.report(DELIVERIES, books, account, *part, text)
    compare_deadline(step, books, account, flight, told)


def flight_of(step: Step, books: PartitionBooks, account: Account, change: MessageChange) -> Flight:
    """The delivery that takes the messages of a change. The first of its changes begins it."""
    terms = step.terms.get((account, change.delivery))
    if terms is None:
        step.report(RULES, books, account, change.start, change.stop, "were delivered, but no receive asks for them")
        terms = Terms(change.session, visibility=None, told=0)
    if (flight := account.flights.get(change.delivery)) is not None:
        return flight
    visibility = books.config_of(account).visibility_timeout_us if terms.visibility is None else terms.visibility
    started = RangeSet() if terms.is_prefetched else None
    flight = Flight(change.delivery, terms.session, step.now + visibility, visibility, started, terms.request)
    if terms.told and terms.told != flight.deadline:
        step.report(RULES, books, account, change.start, change.stop, deadline_difference(flight, terms.told))
    return flight


def check_received(step: Step, group: GroupBooks) -> None:
    """The consumers must get the deliveries that were checked, and no others.

    Rules:

    1. A new delivery belongs to the receive whose reply has it. It is of that queue and subscription, has no more
       messages than were asked for, and lasts for the receive's visibility timeout, or else the subscription's.
    2. A retry may repeat a delivery only to its own session, and a lease only to its own request. That restarts the
       lease's timeout.
    3. The consumer is told the deadline that the books have.
    """
    received = (each for result in step.reply.results for each in result.deliveries)
    for delivery, books, account in group.accounts(received):
        for start, stop, _ in delivery.ranges:
            if account.not_held(delivery.delivery, start, stop):
                text = f"were handed out, but delivery {delivery.delivery} does not hold them all"
                step.report(RULES, books, account, start, stop, text)


def failed_messages(
    step: Step, books: PartitionBooks, account: Account, flight: Flight, change: MessageChange
) -> RangeSet:
    """Those of a change's messages that have failed. Call it while `flight` still holds them.

    Rules:

    1. A nack fails the messages that it names, unless it does not count. With order by key, it also returns the later
       messages of their keys, which have not failed.
    2. A delivery times out only at its deadline. That fails its oldest message, or the started ones if it is
       prefetched. In an SQS queue, and before `levels.OLDEST_TIMES_OUT`, it fails all those of a delivery that is not
       prefetched.
    3. A RELEASE without a goodbye fails the oldest message of each delivery, or the started ones if it is prefetched.
    4. Nothing fails when a queue is deleted, messages are given up as lost, or a lease is purged or expires with its
       message in an SQS queue.
    5. Nothing else ends a delivery.
    """
    if step.kind == layout.NACK:
        return union(_failed_by_nack(step, books, account, change))
    blamed = union(_failed_unsettled(step, books, account, flight, change))
    # A requeue has a reason only if it blames the message for its consumer's disappearance.
    if change.kind == _TIMED_OUT or (change.kind == _RELEASED and change.reason):
        for part in blamed.missing(change.start, change.stop):
            step.report(RULES, books, account, *part, "were counted as failed, but are not to blame")
    else:
        for part in blamed:
            step.report(RULES, books, account, *part, "are to blame, but were not counted as failed")
    return blamed


def _failed_by_nack(step: Step, books: PartitionBooks, account: Account, change: MessageChange) -> _Ranges:
    if change.kind in NACKS:
        for part in step.not_named(change):
            step.report(BALANCE, books, account, *part, "were nacked, but no nack names them")
        return [(change.start, change.stop)] if step.command.counts else []
    successors = union(
        (offset, offset + 1)
        for key, offset in books.keyed(change.start, change.stop)
        if step.nacked.get((books, account, change.delivery, key), offset) < offset
    )
    for part in successors.missing(change.start, change.stop):
        step.report(RULES, books, account, *part, _UNASKED)
    return []


def _failed_unsettled(
    step: Step, books: PartitionBooks, account: Account, flight: Flight, change: MessageChange
) -> _Ranges:
    bounds = (change.start, change.stop)
    if _is_blameless(step, books, account, flight, change):
        return []
    if not flight.has_timed_out and step.sessions.is_released(flight):
        return [] if step.sessions[flight.session].has_said_goodbye else _culprits(flight, *bounds)
    if not flight.has_timed_out and step.kind not in _CAN_TIME_OUT:
        step.report(RULES, books, account, *bounds, _UNASKED)
        return []
    if step.now < flight.deadline:
        text = f"timed out {flight.deadline - step.now} microseconds before their deadline"
        step.report(RULES, books, account, *bounds, text)
    flight.has_timed_out = True
    if flight.started is None and (books.config.is_sqs or not levels.OLDEST_TIMES_OUT.at(step.level)):
        flight.has_blamed = True
        return [bounds]
    return _culprits(flight, *bounds)


def _is_blameless(step: Step, books: PartitionBooks, account: Account, flight: Flight, change: MessageChange) -> bool:
    """Whether rule 4 of `failed_messages` applies."""
    bounds = (change.start, change.stop)
    if step.kind == layout.DROP:
        return bool(step.command.forward)
    if step.kind == layout.DISCARD_LOST:
        return not flight.has_timed_out and (account, LOST) in step.permitted
    if flight.session or change.kind != _RELEASED:
        return False
    has_expired = any(expiry <= step.now for _, _, expiry in books.facts.expiries.within(*bounds))
    return (has_expired and books.config.is_sqs) or step.leases(change, lease_commands.PURGE).overlaps(*bounds)


def _culprits(flight: Flight, start: int, stop: int) -> _Ranges:
    """Those of the messages at which the consumer may have hung or crashed."""
    if flight.started is not None:
        return list(flight.started.covered(start, stop))
    oldest, _ = next(iter(flight.offsets))
    if flight.has_blamed or oldest < start:
        return []
    flight.has_blamed = True
    return [(oldest, oldest + 1)]


def deliver(step: Step, books: PartitionBooks, account: Account, change: MessageChange, ticked: int) -> None:
    """`ticked` is the log time of the last tick that the partition has had."""
    for start, stop in account.waiting.missing(change.start, change.stop):
        text = "were delivered after they were acked, dead-lettered or discarded"
        step.report(DELIVERIES, books, account, start, stop, text)
    for start, stop, _ in account.unhold(change.start, change.stop):
        text = "were delivered while an overlapping delivery still held them"
        step.report(DELIVERIES, books, account, start, stop, text)
    begin = resumed_lease if step.kind == layout.SETTLE_LEASES else flight_of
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
    """Take messages out of their delivery. `check_holder` reports those that it did not hold."""
    nack: Nack | None = step.command if change.kind in NACKS and step.kind == layout.NACK else None
    for start, stop, flight in account.held.within(change.start, change.stop):
        part = change._replace(start=start, stop=stop)
        failed = failed_messages(step, books, account, flight, part)
        if account.removed_in_flight:
            removed = list(account.removed_in_flight.covered(start, stop))
            step.duties.append(Duty(BALANCE, books, account, removed, "were removed in flight, but wait again"))
        account.unhold(start, stop)
        if nack is not None and not nack.reject and books.config.ordering == BY_KEY:
            for key, offset in books.keyed(start, stop):
                place = (books, account, flight.delivery, key)
                step.nacked[place] = min(step.nacked.get(place, offset), offset)
        if account.marks and seek_checks.end_chosen_attempt(step, books, account, part):
            continue
        if account.seek is not None and flight.delivery in account.seek.overtaken:
            seek_checks.end_overtaken(step, books, account, start, stop)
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


def enter_attachment(step: Step, session: int) -> None:
    """Enter an ATTACH or an OPEN_GUEST. A session matters only once it has had a delivery."""
    if (known := step.sessions.get(session)) is not None:
        known.attachment = max(known.attachment, step.command.attachment)


def enter_release(step: Step) -> None:
    command = step.command
    session = step.sessions.get(command.session)
    if session is None or command.attachment < session.attachment:
        return
    session.released_below = session.newest + 1
    session.has_said_goodbye = command.goodbye
    if command.goodbye:
        session.attachment = CLOSED
        session.numbers.clear()


def enter_items(step: Step, group: GroupBooks) -> None:
    """Enter an ack, a nack, an extension or a start that was not refused (rule 1)."""
    by = step.command.by
    session = step.sessions[by.session]
    if by.number in session.numbers:
        for item, books, account in group.accounts(step.command.items) if step.kind == layout.EXTEND else ():
            flight = account.flights.get(item.delivery)
            if flight is not None and not flight.has_timed_out:
                step.retimed[flight] = (books, account)
        return
    session.numbers = {number for number in session.numbers if number >= by.wanted}
    session.numbers.add(by.number)
    for item, books, account in group.accounts(step.command.items):
        flight = account.flights.get(item.delivery)
        if flight is None or step.sessions.is_ending(flight):
            _check_stale(step, books, account, item, [(item.start, item.stop)])
            continue
        if stale := account.not_held(item.delivery, item.start, item.stop):
            _check_stale(step, books, account, item, stale)
        if step.kind == layout.EXTEND and flight.offsets.overlaps(item.start, item.stop):
            extend_deadline(step, books, account, flight)
        elif step.kind == layout.START and flight.started is not None:
            for part in flight.offsets.covered(item.start, item.stop):
                flight.started.include(*part)


def _check_stale(step: Step, books: PartitionBooks, account: Account, item: Any, stale: list[tuple[int, int]]) -> None:
    listed = step.stale(books.key, item.delivery)
    for part in union(part for each in stale for part in listed.missing(*each)):
        text = f"were confirmed to their consumer, but delivery {item.delivery} did not hold them"
        step.report(SETTLED, books, account, *part, text)


def check_holder(step: Step, books: PartitionBooks, account: Account, change: MessageChange) -> None:
    """Check a change that takes messages out of a delivery (rule 2)."""
    missing = account.not_held(change.delivery, change.start, change.stop)
    if not missing and change.kind == "acked" and step.sessions.is_ending(account.flights[change.delivery]):
        missing = [(change.start, change.stop)]
    for part in missing:
        text = f"were {change.kind}, but delivery {change.delivery} did not hold them"
        step.report(SETTLED, books, account, *part, text)


def check_settled(step: Step, group: GroupBooks) -> None:
    """What an ack, a commit or a nack names must have left its delivery."""
    for item, books, account in group.accounts(step.command.items):
        flight = account.flights.get(item.delivery)
        # It is too late for a delivery that is ending. Its messages are checked as they are requeued.
        if flight is not None and not step.sessions.is_ending(flight):
            for part in flight.offsets.covered(item.start, item.stop):
                step.report(BALANCE, books, account, *part, "were settled by their consumer, but are still in flight")
