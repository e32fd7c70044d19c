"""Enters skips and redeliveries of chosen messages into the books.

Rules:

1. A skip makes each of its waiting messages a dead letter. A redelivery makes each wait that is dead, or that a log
   retains for the subscription.
2. A message in flight is marked instead, and the same happens to it when its delivery ends, even with an ack.
3. A repeated request permits nothing.
"""

from typing import Final

from raftq.base.endings import SKIPPED
from raftq.broker.queue.commands import leases
from raftq.broker.queue.commands.chosen import Matches
from raftq.broker.queue.journal import AGAIN, MessageChange
from raftq.broker.queue.replies import ChosenOutcomes
from raftq.broker.queue.structures.ranges import RangeSet, union
from raftq.past.accounting import seeks
from raftq.past.accounting.books import Account, Broker, PartitionBooks
from raftq.past.accounting.step import BALANCE, Step

REDRIVE: Final = ""
"""The reason of the change that a redrive reports."""
_KNOWN_REQUESTS: Final = 128
"""The state machine remembers at least so many."""


def _account_for_new_request(step: Step, books: PartitionBooks) -> Account | None:
    """The subscription that the command names, unless it was refused or is a repeat (rule 3)."""
    command = step.command
    account = books.accounts.get(command.subscription)
    if account is None or not isinstance(step.reply, ChosenOutcomes):
        return None
    # Only the state machine knows the requests from before the books were opened.
    if step.reply.is_repeat or command.request in account.requests:
        return None
    account.requests = (*account.requests, command.request)[-_KNOWN_REQUESTS:]
    return account


def _permit(step: Step, account: Account, reason: str, offset: int) -> None:
    step.permitted.setdefault((account, reason), RangeSet()).include(offset, offset + 1)


def _expect_dead(step: Step, books: PartitionBooks, account: Account, offset: int) -> None:
    _permit(step, account, SKIPPED, offset)
    if not books.facts.removed.overlaps(offset, offset + 1):  # The message of a deleted key is discarded.
        step.skipped.append((books, account, offset))


def enter_skip(step: Step, books: PartitionBooks, _: Broker) -> None:
    if (account := _account_for_new_request(step, books)) is None:
        return
    for offset in step.command.offsets:
        if account.held.within(offset, offset + 1):
            account.marks[offset] = SKIPPED
        elif account.waiting.overlaps(offset, offset + 1):
            _expect_dead(step, books, account, offset)


def enter_redelivery(step: Step, books: PartitionBooks, broker: Broker) -> None:
    if (account := _account_for_new_request(step, books)) is None:
        return
    command = step.command
    seeks.lower_start(step, books, account, broker, lowest=min(command.offsets, default=0))
    owed = RangeSet()
    for offset, outcome in zip(command.offsets, step.reply.outcomes, strict=True):
        bounds = (offset, offset + 1)
        if account.held.within(*bounds):
            if outcome == "after_delivery":
                account.marks[offset] = AGAIN
        elif account.dead.within(*bounds):
            _permit(step, account, REDRIVE, offset)
            if not (account.forwarding.overlaps(*bounds) or books.facts.removed.overlaps(*bounds)):
                owed.include(*bounds)
        elif _is_wanted(command.matches, offset) and _is_retained_for(books, account, offset, broker):
            _permit(step, account, AGAIN, offset)
            owed.include(*bounds)
    step.coming_again.append((books, account, owed))


def _is_wanted(matches: Matches, offset: int) -> bool:
    return offset < matches.end and offset not in matches.unwanted


def _is_retained_for(books: PartitionBooks, account: Account, offset: int, broker: Broker) -> bool:
    bounds = (offset, offset + 1)
    if offset >= books.next_offset or any(broker.lost(books.key, *bounds)):
        return False
    is_foreign = union(broker.unwanted(books.key, account.name)).overlaps(*bounds)
    return not is_foreign and any(broker.retained(books.key, *bounds))


def _take_marks(account: Account, start: int, stop: int) -> dict[int, str]:
    offsets = [offset for offset in account.marks if start <= offset < stop]
    return {offset: account.marks.pop(offset) for offset in offsets}


def acknowledge(step: Step, books: PartitionBooks, account: Account, change: MessageChange) -> bool:
    """Note what must follow an ack of marked messages (rule 2); return whether it has any."""
    marks = _take_marks(account, change.start, change.stop)
    for offset, mark in marks.items():
        if mark == SKIPPED:
            step.acked_skips[account, offset] = account.delivery_counts.pieces(offset, offset + 1, 0)[0][2]
            _permit(step, account, AGAIN, offset)  # The state machine first takes the ack back.
            _expect_dead(step, books, account, offset)
        else:
            seeks.expect_unsettled(step, books, account, offset, offset + 1)
    return bool(marks)


def end_attempt(step: Step, books: PartitionBooks, account: Account, change: MessageChange) -> bool:
    """Enter marked messages that return from a delivery (rule 2); return whether the change has any."""
    marks = _take_marks(account, change.start, change.stop)
    for offset, mark in marks.items():
        bounds = (offset, offset + 1)
        for key, _ in books.keyed(*bounds):
            account.by_key.enqueue(key, offset)
        if mark == AGAIN:
            account.renew(*bounds)
        elif not step.leases(change, leases.PURGE).overlaps(*bounds):
            _expect_dead(step, books, account, offset)
    return bool(marks)


def check_skipped(step: Step) -> None:
    for books, account, offset in step.skipped:
        if not account.dead.within(offset, offset + 1):
            step.report(BALANCE, books, account, offset, offset + 1, "were skipped, but are no dead letters")
