"""Enters what a session says about its deliveries and its connection, and checks the answers.

Rules:

1. An ack, a nack, an extension or a start applies to the messages that the named delivery holds, unless that is
   ending. The reply lists all others as stale. A retry, which repeats a number, changes nothing.
2. Only the delivery that holds a message can settle it, or time out with it.
3. A RELEASE ends the deliveries that its session has, unless the client has attached a newer connection.
"""

from typing import Any

from raftq.broker.queue.commands import layout
from raftq.broker.queue.journal import MessageChange
from raftq.broker.queue.structures.ranges import union
from raftq.past.accounting import deadlines
from raftq.past.accounting.books import Account, GroupBooks, PartitionBooks
from raftq.past.accounting.flights import CLOSED
from raftq.past.accounting.step import BALANCE, SETTLED, Step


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
            deadlines.extend(step, books, account, flight)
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
