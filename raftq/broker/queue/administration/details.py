"""Lists a subscription's ready, delayed, in-flight and dead messages in pages, with failures and last errors.

The server uses it to let operators browse a queue. Messages that have been delivered before (`tried`) are listed
from their own records, so a backlog in front of them costs nothing.
"""

from collections.abc import Iterator
from typing import Final, NamedTuple

from raftq.base.failures import failures_before_death
from raftq.broker.queue.administration import queries
from raftq.broker.queue.administration.queries import DEAD, DELAYED, IN_FLIGHT, READY
from raftq.broker.queue.administration.statuses import statuses
from raftq.broker.queue.state.partition import Partition
from raftq.broker.queue.state.subscription import Subscription
from raftq.broker.queue.structures.spans import Attempt, MessageSpan, last_error

HELD: Final = (READY, DELAYED, IN_FLIGHT, DEAD)
PAGE_ROWS: Final = 500
"""The most rows in a page. Each can have an error of 1 KiB."""
_VISITED_SPANS: Final = 2_000


class MessageDetail(NamedTuple):
    """Messages [start, stop) with the same state and history. `until` is a log time or 0."""

    start: int
    stop: int
    state: str
    delivery_count: int = 0
    failures: int = 0
    until: int = 0
    reason: str = ""
    error: str = ""
    attempts: tuple[Attempt, ...] = ()


def detail_at(partition: Partition, subscription: Subscription, offset: int) -> MessageDetail:
    """Describe one message in any state. The state is named as in a `StatusFields`."""
    [status] = statuses(partition, subscription, [offset])
    plain = MessageDetail(offset, offset + 1, status.state, until=status.until, reason=status.reason)
    tried = _tried(subscription, status.state, offset, offset + 1)
    return next(tried, plain)._replace(start=offset, stop=offset + 1)


def page(
    partition: Partition, subscription: Subscription, start: int, tried: str | None
) -> tuple[list[MessageDetail], int]:
    """List the messages from `start` on, ascending, and the offset at which the next page starts.

    If `tried` names a state, list only the messages in that state that are dead or have been delivered.
    """
    start = min(max(start, subscription.lowest_needed()), partition.next_offset)
    stop = _page_stop(partition, subscription, start, tried)
    states = (tried,) if tried else HELD
    found = [each for state in states for each in _tried(subscription, state, start, stop)]
    if not tried:
        found += [
            MessageDetail(each.start, each.stop, each.state, until=each.until)
            for each in queries.standings(partition, start, stop)[subscription.name]
            if each.state in {READY, DELAYED} and not each.delivery_count
        ]
    found = sorted(each for each in found if max(each.start, start) < min(each.stop, stop))
    if len(found) > PAGE_ROWS:
        stop = found[PAGE_ROWS].start
    rows = [each._replace(start=max(each.start, start), stop=min(each.stop, stop)) for each in found[:PAGE_ROWS]]
    return rows, stop


def _page_stop(partition: Partition, subscription: Subscription, start: int, tried: str | None) -> int:
    """Return an end that bounds the work of one page, during which the node does nothing else."""
    stop = partition.next_offset
    if tried in {None, READY}:
        spans = _VISITED_SPANS if tried else PAGE_ROWS
        stop = subscription.reach(start, stop, partition.timers.scheduled.waiting, spans)
    if tried in {None, DEAD}:
        stop = subscription.dead.reach(start, stop, PAGE_ROWS)
    if tried == DELAYED:
        stop = subscription.delayed.reach(start, stop, PAGE_ROWS)
    return stop


def _tried(subscription: Subscription, state: str, start: int, stop: int) -> Iterator[MessageDetail]:
    if state == READY:
        for span in subscription.ready_queue.tried(start, stop):
            yield _detail(span, READY, 0)
    elif state == DELAYED:
        for due, span in subscription.delayed.overlapping(start, stop):
            if span.delivery_count:
                yield _detail(span, DELAYED, due)
    elif state == IN_FLIGHT:
        for _, flight, span in subscription.in_flight.overlapping(start, stop):
            yield _detail(span, IN_FLIGHT, flight.deadline)
    elif state == DEAD:
        for dead in subscription.dead.overlapping(start, stop):
            yield MessageDetail(
                start=dead.start,
                stop=dead.stop,
                state=DEAD,
                delivery_count=dead.delivery_count,
                failures=failures_before_death(dead.delivery_count, dead.history),
                reason=dead.reason,
                error=dead.error or last_error(dead.history),
                attempts=dead.history,
            )


def _detail(span: MessageSpan, state: str, until: int) -> MessageDetail:
    return MessageDetail(
        start=span.start,
        stop=span.stop,
        state=state,
        delivery_count=span.delivery_count,
        failures=span.failures,
        until=until,
        error=last_error(span.history),
        attempts=span.history,
    )
