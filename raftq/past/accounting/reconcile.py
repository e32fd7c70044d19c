"""Compares a partition's books with the state that the state machine has reached.

It finds what the state machine has changed in silence, such as a message that it has dropped. It also compares
all that later checks depend on, because the books of the next interval are opened from that state.
"""

from collections.abc import Callable, Iterable, Iterator
from typing import TypeVar

from raftq.broker.queue.structures.ranges import RangeSet, union
from raftq.past.accounting.books import Account, Death, Flight, PartitionBooks, Sessions
from raftq.past.accounting.checked_command import BALANCE, RULES, Violation
from raftq.past.accounting.queue_rules import NEVER
from raftq.past.accounting.range_map import RangeMap

_Value = TypeVar("_Value")
_Ranges = Iterable[tuple[int, int]]
_Difference = tuple[str, _Ranges, str]
"""An audit, messages, and what is wrong with them."""


def disagreements(
    books: PartitionBooks, state: PartitionBooks, queued: Callable[[str], int], now: int
) -> Iterator[Violation]:
    """`queued` says how many messages the state machine can still hand out or has in flight, by subscription."""
    for what in _settings_that_differ(books, state):
        yield Violation(BALANCE, *books.key, None, None, f"the log gives it other {what}")
    differences: list[tuple[str | None, _Difference]] = []
    differences += [(None, each) for each in _of_facts(books, state, now)]
    differences.append((None, (BALANCE, _wrong_sizes(books, state), "have a wrong size")))
    for name, account in books.accounts.items():
        found = state.accounts.get(name)
        if found is None:
            continue
        differences += [(name, each) for each in _of_account(account, found, now)]
        differences += [(name, each) for each in _of_redrives(books, account, found, now)]
        differences.append((name, (BALANCE, _not_removed(books, account, found), "were removed, but can come back")))
        if (count := queued(name)) != found.waiting.count():
            text = f"{found.waiting.count()} messages have not ended, but it has {count} to deliver"
            yield Violation(BALANCE, *books.key, name, None, text)
    for subscription, (audit, ranges, text) in differences:
        for start, stop in union(ranges):
            detail = f"{stop - start} messages {text}"
            yield Violation(audit, *books.key, subscription, start, detail)


def of_deliveries(
    books: PartitionBooks, state: PartitionBooks, sessions: tuple[Sessions, Sessions] | None
) -> Iterator[Violation]:
    """Compare what decides the deadline and the blame of the deliveries that both have, and their `sessions`."""
    for name, account in books.accounts.items():
        flights = state.accounts[name].flights if name in state.accounts else {}
        for delivery in sorted(account.flights.keys() & flights):
            ours, theirs = account.flights[delivery], flights[delivery]
            agrees = {
                "another deadline": _deadlines_agree(ours, theirs),
                "other messages to blame": _suspects(ours) == _suspects(theirs),
                "another consumer": not sessions or _consumer(ours, sessions[0]) == _consumer(theirs, sessions[1]),
            }
            first, _ = next(iter(ours.offsets))
            for what in (what for what, is_equal in agrees.items() if not is_equal):
                yield Violation(RULES, *books.key, name, first, f"the log gives delivery {delivery} {what}")


def _deadlines_agree(ours: Flight, theirs: Flight) -> bool:
    if ours.has_timed_out or theirs.has_timed_out:
        return ours.has_timed_out == theirs.has_timed_out
    has_same_grace = (ours.visibility, ours.is_postponed) == (theirs.visibility, theirs.is_postponed)
    return ours.allows(theirs.deadline) and (has_same_grace or not ours.is_exact)


def _suspects(flight: Flight) -> object:
    if flight.started is None:
        return flight.has_blamed
    return [part for each in flight.offsets for part in flight.started.covered(*each)]


def _consumer(flight: Flight, sessions: Sessions) -> object:
    if not flight.session:
        return None
    session = sessions[flight.session]
    is_released = sessions.is_released(flight)
    return flight.session, session.attachment, is_released, is_released and session.has_said_goodbye


def _settings_that_differ(books: PartitionBooks, state: PartitionBooks) -> list[str]:
    def subscriptions(partition: PartitionBooks) -> object:
        return {name: (each.start, each.filter) for name, each in partition.accounts.items()}

    def policies(partition: PartitionBooks) -> object:
        shared = [each for name, each in partition.accounts.items() if name in books.accounts.keys() & state.accounts]
        return {each.name: (each.policy, partition.delivery_limit(each)) for each in shared}

    def seeks(partition: PartitionBooks) -> object:
        return {name: (each.seek.revision, each.seek.target) for name, each in partition.accounts.items() if each.seek}

    def marks(partition: PartitionBooks) -> object:
        return {name: each.marks for name, each in partition.accounts.items() if each.marks}

    agrees = {
        "options": books.config == state.config and policies(books) == policies(state),
        "offsets": books.next_offset == state.next_offset and books.floor >= state.floor,
        "retained messages": books.log_start == state.log_start,
        "jumps": books.jumps == state.jumps,
        "trims": books.trimmed >= state.trimmed,
        "subscriptions or filters": subscriptions(books) == subscriptions(state),
        "seeks": seeks(books) == seeks(state),
        "marks of messages in flight": marks(books) == marks(state),
        "dedup ids": books.dedup.originals == state.dedup.originals,
    }
    return [what for what, is_equal in agrees.items() if not is_equal]


def _wrong_sizes(books: PartitionBooks, state: PartitionBooks) -> _Ranges:
    return [
        (low, high)
        for start, stop, size in books.sizes.by_offset
        for low, high, other in state.sizes.by_offset.within(start, stop)
        if size != other
    ]


def _of_facts(books: PartitionBooks, state: PartitionBooks, now: int) -> Iterator[_Difference]:
    ours = books.facts
    theirs = state.facts
    if not ours and not theirs:
        return
    state_live = state.live()
    live = union(part for each in books.live() for part in state_live.covered(*each))

    def is_same_time(first: int, second: int) -> bool:
        return max(first, now) == max(second, now)

    def if_live(ranges: _Ranges) -> _Ranges:
        return [part for each in ranges for part in live.covered(*each)]

    yield RULES, if_live(_unequal(ours.dues, theirs.dues, 0, is_same_time)), "have a wrong due time"
    expiries = _unequal(ours.expiries, theirs.expiries, NEVER, is_same_time)
    not_spared = (part for each in expiries for part in ours.spared.missing(*each))
    yield RULES, if_live(not_spared), "have a wrong expiry time"
    keys = ((n, n + 1) for n, key in ours.keys.items() if theirs.keys.get(n) != key)
    yield RULES, if_live(keys), "have a wrong key"
    yield BALANCE, if_live(_lacking(theirs.removed, ours.removed)), "are removed without a command"


def _of_account(ours: Account, theirs: Account, now: int) -> Iterator[_Difference]:
    yield BALANCE, _lacking(ours.waiting, theirs.waiting), "are gone without a reason"
    yield BALANCE, _lacking(theirs.waiting, ours.waiting), "wait although they have ended"
    dead = _unequal(ours.dead, theirs.dead, Death("", 0), Death.__eq__)
    yield BALANCE, dead, "differ from the dead letters that the log explains"

    def if_waiting(ranges: _Ranges) -> _Ranges:
        parts = (part for each in ranges for part in ours.waiting.covered(*each))
        return [part for each in parts for part in theirs.waiting.covered(*each)]

    held = _unequal(_holders(ours), _holders(theirs), -1, int.__eq__)
    yield RULES, if_waiting(held), "differ from the deliveries that the log explains"
    if ours.is_seeking:
        return  # A seek forgets failures at its own pace, and nothing is delivered until it has.
    counts = _unequal(ours.delivery_counts, theirs.delivery_counts, 0, int.__eq__)
    yield RULES, if_waiting(counts), "have a wrong delivery count"
    failures = _unequal(ours.failures, theirs.failures, 0, int.__eq__)
    yield RULES, if_waiting(failures), "have a wrong number of failures"
    retries = _unequal(ours.retries, theirs.retries, 0, lambda a, b: max(a, now) == max(b, now))
    yield RULES, if_waiting(retries), "have a wrong time for their retry"


def _holders(account: Account) -> RangeMap[int]:
    return RangeMap((start, stop, flight.delivery) for start, stop, flight in account.held)


def _of_redrives(books: PartitionBooks, ours: Account, theirs: Account, now: int) -> Iterator[_Difference]:
    spared = [part for each in _lacking(theirs.redriven, ours.redriven) for part in ours.waiting.covered(*each)]
    yield RULES, spared, "are spared without a redrive"
    unspared = [part for each in _lacking(ours.redriven, theirs.redriven) for part in theirs.waiting.covered(*each)]
    yield RULES, books.kept_by_redrive(ours, unspared, now), "were redriven, but are not spared"


def _not_removed(books: PartitionBooks, ours: Account, theirs: Account) -> _Ranges:
    """The messages in flight whose removal the state lacks. It may forget that of a trimmed one."""
    lacking = union(_lacking(ours.removed_in_flight, theirs.removed_in_flight))
    lacking.forget_below(books.trimmed)
    return lacking


def _lacking(offsets: RangeSet, other: RangeSet) -> _Ranges:
    return [part for each in offsets for part in other.missing(*each)]


def _unequal(
    ours: RangeMap[_Value], theirs: RangeMap[_Value], default: _Value, is_same: Callable[[_Value, _Value], bool]
) -> Iterator[tuple[int, int]]:
    """The ranges whose values differ. They may repeat."""
    for start, stop, value in ours:
        for low, high, other in theirs.pieces(start, stop, default):
            if not is_same(value, other):
                yield low, high
    for start, stop, other in theirs:
        for low, high, value in ours.pieces(start, stop, default):
            if not is_same(value, other):
                yield low, high
