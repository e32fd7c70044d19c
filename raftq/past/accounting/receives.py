"""Enters what a DELIVER or a LEASE asks for, and checks what its reply hands out.

Rules:

1. A new delivery belongs to the receive whose reply has it. It is of that queue and subscription, has no more
   messages than were asked for, and lasts for the receive's visibility timeout, or else the subscription's.
2. A retry may repeat a delivery only to its own session, and a lease only to its own request. That restarts the
   lease's timeout.
3. The consumer is told the deadline that the books have.
"""

from raftq.base import levels
from raftq.broker.queue.commands.leases import QUEUE_VISIBILITY
from raftq.broker.queue.journal import MessageChange
from raftq.broker.queue.structures.ranges import RangeSet
from raftq.past.accounting import deadlines
from raftq.past.accounting.books import Account, GroupBooks, PartitionBooks
from raftq.past.accounting.flights import Flight, Terms
from raftq.past.accounting.step import DELIVERIES, RULES, Step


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
    deadlines.compare(step, books, account, flight, told)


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
        step.report(RULES, books, account, change.start, change.stop, deadlines.difference(flight, terms.told))
    return flight


def check_received(step: Step, group: GroupBooks) -> None:
    """The consumers must get the deliveries that were checked, and no others."""
    received = (each for result in step.reply.results for each in result.deliveries)
    for delivery, books, account in group.accounts(received):
        for start, stop, _ in delivery.ranges:
            if account.not_held(delivery.delivery, start, stop):
                text = f"were handed out, but delivery {delivery.delivery} does not hold them all"
                step.report(RULES, books, account, start, stop, text)
