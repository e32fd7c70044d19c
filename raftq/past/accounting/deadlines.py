"""Works out each delivery's deadline from the commands that move it, and compares the state machine's.

Rules:

1. EXTEND moves the deadline of a delivery that still holds one of the named messages, but never back.
2. SETTLE_LEASES sets a lease's timeout anew, and 0 ends it. In a standard SQS queue, an older handle does that too,
   or hides the waiting message again.
3. A new leader gives each delivery min(visibility, 5 s, the time without a leader), but only once.
"""

from collections import deque

from raftq.base.limits import DEADLINE_FLOOR_US
from raftq.broker.queue.journal import MessageChange
from raftq.past.accounting.books import Account, Broker, GroupBooks, PartitionBooks
from raftq.past.accounting.flights import Flight
from raftq.past.accounting.step import RULES, SETTLED, Step


def difference(flight: Flight, claimed: int) -> str:
    """The end of a sentence about messages that have the deadline `claimed`."""
    direction = "earlier" if claimed < flight.deadline else "later"
    return f"have a deadline {abs(claimed - flight.deadline)} microseconds {direction} than the commands give them"


def compare(step: Step, books: PartitionBooks, account: Account, flight: Flight, claimed: int) -> None:
    for part in () if flight.allows(claimed) else flight.offsets:
        step.report(RULES, books, account, *part, difference(flight, claimed))


def extend(step: Step, books: PartitionBooks, account: Account, flight: Flight) -> None:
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
            compare(step, books, account, flight, claimed)
    for (books, account, offset), timeouts in step.lease_timeouts.items():
        if any(timeouts):
            step.report(RULES, books, account, offset, offset + 1, "were given a new timeout, but are not in flight")
