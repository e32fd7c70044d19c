"""Works out from the commands why messages leave a delivery without an ack, and which of them have failed.

Rules:

1. A nack fails the messages that it names, unless it does not count. With order by key, it also returns the later
   messages of their keys, which have not failed.
2. A delivery times out only at its deadline. That fails its oldest message, or the started ones if it is prefetched.
   In an SQS queue, and before `levels.OLDEST_TIMES_OUT`, it fails all those of a delivery that is not prefetched.
3. A RELEASE without a goodbye fails the oldest message of each delivery, or the started ones if it is prefetched.
4. Nothing fails when a queue is deleted, messages are given up as lost, or a lease is purged or expires with its
   message in an SQS queue.
5. Nothing else ends a delivery.
"""

from typing import Final

from raftq.base import levels
from raftq.base.endings import LOST
from raftq.broker.queue.commands import layout, leases
from raftq.broker.queue.journal import GIVEN_BACK, MessageChange
from raftq.broker.queue.structures.ranges import RangeSet, union
from raftq.past.accounting.books import Account, PartitionBooks
from raftq.past.accounting.flights import Flight
from raftq.past.accounting.step import BALANCE, RULES, Step

NACKS: Final = frozenset(("nacked", "rejected", GIVEN_BACK))
_TIMED_OUT: Final = "expired"
_RELEASED: Final = "released"
ATTEMPT_ENDS: Final = frozenset((*NACKS, _TIMED_OUT, _RELEASED, "interrupted"))
"""The kinds of change that end a delivery without an ack."""
_CAN_TIME_OUT: Final = frozenset((layout.TICK, layout.LEASE, layout.SETTLE_LEASES))
_UNASKED: Final = "left their delivery, but no command asks for that"

_Ranges = list[tuple[int, int]]


def failed(step: Step, books: PartitionBooks, account: Account, flight: Flight, change: MessageChange) -> RangeSet:
    """Those of a change's messages that have failed. Call it while `flight` still holds them."""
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
    """Whether rule 4 applies."""
    bounds = (change.start, change.stop)
    if step.kind == layout.DROP:
        return bool(step.command.forward)
    if step.kind == layout.DISCARD_LOST:
        return not flight.has_timed_out and (account, LOST) in step.permitted
    if flight.session or change.kind != _RELEASED:
        return False
    has_expired = any(expiry <= step.now for _, _, expiry in books.facts.expiries.within(*bounds))
    return (has_expired and books.config.is_sqs) or step.leases(change, leases.PURGE).overlaps(*bounds)


def _culprits(flight: Flight, start: int, stop: int) -> _Ranges:
    """Those of the messages at which the consumer may have hung or crashed."""
    if flight.started is not None:
        return list(flight.started.covered(start, stop))
    oldest, _ = next(iter(flight.offsets))
    if flight.has_blamed or oldest < start:
        return []
    flight.has_blamed = True
    return [(oldest, oldest + 1)]
