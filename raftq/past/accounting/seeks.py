"""Enters seeks into the books, and checks the messages that a subscription gets again.

Rules:

1. While a seek runs, the subscription delivers nothing. It may skip the messages below the target, and get those from
   the target on again. When the seek ends, it must have done both.
2. A delivery from before the seek is *overtaken*. Its messages from the target on wait again when it ends, even with
   an ack. The others are skipped unless they are acknowledged. No failure counts.
3. A message that comes again counts once more as stored, so its earlier end stays in the balance. A dead letter and
   a message that the subscription never had only move to `waiting`.
4. What a subscription with a filter gets or loses by that filter is checked later (`stored_matches`).
"""

from raftq.base.endings import FILTERED, SETTLED_BEFORE, SKIPPED, SOUGHT_PAST
from raftq.broker.queue.journal import AGAIN, MessageChange
from raftq.broker.queue.structures.ranges import RangeSet, union
from raftq.errors import RaftqError
from raftq.past.accounting.books import Account, Broker, PartitionBooks, Seeking, StoredFilter
from raftq.past.accounting.step import BALANCE, Duty, Step, Violation
from raftq.past.accounting.stored_matches import UNWANTED, WANTED


def enter(step: Step, books: PartitionBooks, broker: Broker) -> None:
    command = step.command
    account = books.accounts.get(command.subscription)
    if account is None or isinstance(step.reply, RaftqError):
        return
    if account.seek is not None and account.seek.revision >= command.revision:
        return
    target = min(command.target, books.next_offset)
    lower_start(step, books, account, broker, lowest=target)
    account.marks = {offset: mark for offset, mark in account.marks.items() if mark == SKIPPED and offset < target}
    overtaken = set(account.flights)
    account.seek = Seeking(command.revision, target, overtaken)
    account.seek.begin(account.waiting, 0, books.next_offset)
    if account.filter:
        account.stored_filter = StoredFilter(step.index, account.filter)


def drop_unwanted(step: Step, books: PartitionBooks, account: Account, change: MessageChange) -> None:
    """Permit a seek to discard what the present filter does not match (rule 4)."""
    seek = account.seek
    if seek is None or not account.filter or change.start < seek.target:
        return
    step.permitted.setdefault((account, FILTERED), RangeSet()).include(change.start, change.stop)
    step.verdicts.append((books, account, FILTERED, change.start, change.stop))


def lower_start(step: Step, books: PartitionBooks, account: Account, broker: Broker, *, lowest: int) -> None:
    """Follow a subscription that may now begin as early as `lowest`. Only the state knows what is still stored."""
    start = broker.start_of(books.key, account.name)
    if start is None or start == account.start:
        return
    if not lowest <= start < account.start:
        text = f"entry {step.index}: it was to start at {lowest} at the earliest, but starts here"
        step.violations.append(Violation(BALANCE, *books.key, account.name, start, text))
    account.ended[SETTLED_BEFORE] += books.jumps.messages_between(start, account.start)
    account.start = start


def reopen(step: Step, books: PartitionBooks, account: Account, change: MessageChange, broker: Broker) -> None:
    """Enter finished messages that wait again. `step.permitted` has those that need no running seek."""
    bounds = (change.start, change.stop)
    seek = account.seek
    allowed = union(step.permitted.get((account, AGAIN), RangeSet()).covered(*bounds))
    if seek is not None and seek.is_running:
        allowed.include(max(change.start, seek.target), change.stop)
    for part in allowed.missing(*bounds):
        step.report(BALANCE, books, account, *part, "were given to it again, but no command asks for that")
    for part in account.waiting.covered(*bounds):
        step.report(BALANCE, books, account, *part, "were given to it again, but had not ended")
    for start, stop in list(account.waiting.missing(*bounds)):
        # The books have forgotten a message that only a log has kept.
        broker.add_facts(books, union(books.not_live(start, stop)))
        account.redriven.take(start, stop)
        ended = stop - start
        for low, high, _ in account.dead.take(start, stop):
            ended -= high - low
            account.redriven.include(low, min(high, books.floor))
        account.ended[SETTLED_BEFORE if change.reason == SETTLED_BEFORE else AGAIN] -= ended
        books.enqueue(account, start, stop)


def skippable(step: Step, account: Account) -> list[tuple[int, int]]:
    """The messages that may be discarded as sought past."""
    seek = account.seek
    if seek is not None and seek.is_running:
        return [(0, seek.target)]
    return list(step.permitted.get((account, SOUGHT_PAST), ()))


def expect_again(step: Step, books: PartitionBooks, account: Account, change: MessageChange) -> None:
    """Note what an ack must not settle (rule 2). Call it before the ack is entered."""
    seek = account.seek
    if seek is None or change.delivery not in seek.overtaken or change.stop <= seek.target:
        return
    expect_unsettled(step, books, account, max(change.start, seek.target), change.stop)


def expect_unsettled(step: Step, books: PartitionBooks, account: Account, start: int, stop: int) -> None:
    """Note acknowledged messages that must wait again, unless they have expired or were removed meanwhile."""
    step.permitted.setdefault((account, AGAIN), RangeSet()).include(start, stop)
    owed = union([(max(start, books.trimmed), stop)])
    for low, high, expiry in books.facts.expiries.within(start, stop):
        if expiry <= step.now:
            owed.take(low, high)
    for part in books.facts.removed.covered(start, stop):
        owed.take(*part)
    (step.coming_if_wanted if account.filter else step.coming_again).append((books, account, owed))


def check_coming_again(step: Step) -> None:
    for books, account, owed in step.coming_again:
        for part in (part for each in owed for part in account.waiting.missing(*each)):
            step.report(BALANCE, books, account, *part, "were to come again, but do not wait")
    for books, account, owed in step.coming_if_wanted:
        for part in (part for each in owed for part in account.waiting.missing(*each)):
            step.verdicts.append((books, account, UNWANTED, *part))


def end_overtaken(step: Step, books: PartitionBooks, account: Account, start: int, stop: int) -> None:
    """Enter messages that return from an overtaken delivery (rule 2)."""
    assert account.seek is not None, "a seek has overtaken the delivery"
    for key, offset in books.keyed(start, stop):
        account.by_key.enqueue(key, offset)
    account.renew(start, stop)
    skipped = (start, min(stop, account.seek.target))
    if start < account.seek.target:
        step.permitted.setdefault((account, SOUGHT_PAST), RangeSet()).include(*skipped)
        step.duties.append(Duty(BALANCE, books, account, [skipped], "were sought past, but wait again"))


def follow(step: Step, books: PartitionBooks, account: Account, broker: Broker) -> bool:
    """Check a seek that has just ended (rule 1). Returns whether one goes on."""
    seek = account.seek
    if seek is None or not seek.is_running:
        return False
    if broker.is_joining(books.key, account.name):
        return True
    seek.is_running = False
    held = union(run[:2] for run in account.held)
    for waiting in (part for each in seek.to_skip for part in account.waiting.covered(*each)):
        for part in held.missing(*waiting):
            step.report(BALANCE, books, account, *part, "were sought past, but still wait")
    unwanted = union(broker.unwanted(books.key, account.name))
    for retained in (part for each in seek.to_repeat for part in broker.retained(books.key, *each)):
        for part in unwanted.missing(*retained):
            if account.filter:
                step.verdicts.append((books, account, UNWANTED, *part))
            else:
                step.report(BALANCE, books, account, *part, "are retained, but the seek did not repeat them")
    start, stop = seek.visited
    for waiting in account.waiting.covered(min(max(start, books.floor), stop), stop) if account.filter else ():
        for part in (part for each in held.missing(*waiting) for part in account.redriven.missing(*each)):
            step.verdicts.append((books, account, WANTED, *part))
    for part in held.missing(seek.target, books.next_offset):
        account.renew(*part)
    return False
