"""Tells operators and clients what has become of single messages, and what they wait for. It changes no state.

A *status*, as `client.message_status` reports it, says what became of a message, while `queries.Standing` names the
record that stores it. So a dead letter that was forwarded is still dead, and an outcome of which only a total remains
is unknown.

`detail_page` lists a subscription's ready, delayed, in-flight and dead messages, with failures and last errors, so that
operators can browse a queue. Messages that have been delivered before (`tried`) are listed from their own records, so a
backlog in front of them costs nothing.

The other functions explain why a message is not delivered: what the oldest unfinished one waits for, what waits behind
it, and with ordering="key", which messages wait for an earlier one of their key.
"""

from bisect import bisect_left
from collections.abc import Iterable, Iterator
from itertools import islice
from operator import attrgetter
from typing import Final, NamedTuple

from raftq.base.endings import COUNTED_AS_ACKED, FORMER_DEAD_LETTERS, SETTLED_BEFORE
from raftq.base.failure_texts import failures_before_death
from raftq.broker.queue.administration import queries
from raftq.broker.queue.administration.queries import DEAD, DELAYED, IN_FLIGHT, READY, Standing
from raftq.broker.queue.config import BY_KEY
from raftq.broker.queue.ordering.fair import FairQueue
from raftq.broker.queue.ordering.per_key import PerKeyQueue
from raftq.broker.queue.ordering.traits import MessageColumn
from raftq.broker.queue.state.partition import Partition
from raftq.broker.queue.state.subscription import SETTLED, Subscription
from raftq.broker.queue.structures.spans import Attempt, MessageSpan, last_error

HELD: Final = (READY, DELAYED, IN_FLIGHT, DEAD)
PAGE_ROWS: Final = 500
"""The most rows in a page. Each can have an error of 1 KiB."""
_VISITED_SPANS: Final = 2_000

_SEARCHED_SPANS: Final = 2_000
_SEARCHED_MESSAGES: Final = 32_768
_HOT_SHARE: Final = 4
"""A key is hot if one in so many of the unfinished messages is its own."""

_SEARCHED_TOGETHER: Final = 32_768
"""The messages in one step through a backlog that is not yet indexed by key."""


class StatusFields(NamedTuple):
    """The fields of `raftq.MessageStatus`, with `until` as a log time or 0."""

    state: str
    reason: str = ""
    error: str = ""
    delivery_count: int = 0
    until: int = 0


ACKED: Final = StatusFields("acked")
UNKNOWN: Final = StatusFields("unknown")


def statuses(partition: Partition, subscription: Subscription, offsets: list[int]) -> list[StatusFields]:
    """One status for each offset, in the same order."""
    by_offset: dict[int, StatusFields] = {}
    for standing in queries.standings_among(partition, subscription, offsets):
        known_from = standing.start
        if standing.state == SETTLED and partition.arrival:
            # A stored copy for feature level 4 or lower lists old messages as settled, whatever their outcome.
            known_from = max(known_from, partition.origins.since)
        by_offset |= dict.fromkeys(range(known_from, standing.stop), _status(standing, subscription))
    return [by_offset.get(offset, UNKNOWN) for offset in offsets]


def finished_among(partition: Partition, subscription: Subscription, offsets: list[int]) -> Iterator[list[int]]:
    """Yield those of the ascending `offsets` that are acknowledged, discarded, dead or unknown, in runs.

    A run may be empty. Each takes one step, which skips all offsets up to the next finished range.
    """
    at = bisect_left(offsets, subscription.start)
    end = bisect_left(offsets, partition.next_offset, at)
    yield offsets[:at] + offsets[end:]
    while at < end:
        finished = next(subscription.finished.covered(offsets[at], partition.next_offset), None)
        if finished is None:
            return
        start, stop = finished
        first = bisect_left(offsets, start, at)
        at = bisect_left(offsets, stop, first)
        yield offsets[first:at]


def _status(standing: queries.Standing, subscription: Subscription) -> StatusFields:
    if standing.state == queries.RELEASED:
        return UNKNOWN
    if standing.state == SETTLED:
        return ACKED
    if standing.state == queries.DISCARDED:
        return _discarded_status(standing.reason, subscription)
    errors = [standing.error, *(attempt.error for attempt in reversed(standing.attempts))]
    return StatusFields(
        state=standing.state,
        reason=standing.reason,
        error=next(filter(None, errors), ""),
        delivery_count=standing.delivery_count,
        until=standing.until,
    )


def _discarded_status(reason: str, subscription: Subscription) -> StatusFields:
    if reason in COUNTED_AS_ACKED:
        return ACKED
    if reason in FORMER_DEAD_LETTERS:
        return StatusFields(queries.DEAD, reason)
    if reason == SETTLED_BEFORE and subscription.is_joining:
        # A new subscription files its whole backlog under this reason until ticks have enqueued it.
        return UNKNOWN
    return StatusFields(queries.DISCARDED, reason)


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


def detail_page(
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


class MessageWait(NamedTuple):
    """The state of one unfinished message."""

    detail: MessageDetail
    session: int
    """Who has it in flight, or else had it last; 0 for a lease, or if it was never delivered."""
    since: int
    """The log time of its delivery if it is in flight; else 0."""


class KeyFollowers(NamedTuple):
    """The later messages of a key, which cannot be finished before the oldest."""

    messages: int = 0
    has_more: bool = False
    """Whether the backlog is longer than the search, so that `messages` is a lower bound."""
    is_hot: bool = False
    """Whether they are so much of the backlog that more consumers would not help."""


def wait_of(partition: Partition, subscription: Subscription, offset: int) -> MessageWait:
    detail = detail_at(partition, subscription, offset)
    if detail.state == queries.IN_FLIGHT:
        standing = queries.standings_at(partition, subscription, [offset])[offset]
        return MessageWait(detail, session=standing.session, since=standing.since)
    return MessageWait(detail, session=detail.attempts[-1].session if detail.attempts else 0, since=0)


def key_holder(partition: Partition, subscription: Subscription, offset: int) -> int | None:
    """Find the message that has the key of a ready one: it is in flight, waits for a retry, or is not due yet.

    After a redrive or a seek, it can have a higher offset.
    """
    keys = partition.traits.keys
    ready_queue = subscription.ready_queue
    if keys is None or not isinstance(ready_queue, (PerKeyQueue, FairQueue)):
        return None
    key = keys.get(offset)
    if not key:
        return None
    if not ready_queue.has_outstanding(key):
        first = ready_queue.first_of_key(key)
        return first if first is not None and first < offset else None
    remaining = _SEARCHED_MESSAGES
    for span in islice(subscription.outstanding(), _SEARCHED_SPANS):
        values = keys.values(span.start, min(span.stop, span.start + remaining))
        if key in values:
            return span.start + values.index(key)
        remaining -= len(values)
    return None


def key_followers(partition: Partition, subscription: Subscription, offset: int) -> KeyFollowers:
    keys = partition.traits.keys
    if partition.config.ordering != BY_KEY or keys is None or not keys.get(offset):
        return KeyFollowers()
    key = keys.get(offset)
    searched = 0
    followers = 0
    unfinished = subscription.finished.missing(offset + 1, partition.next_offset)
    for start, stop in islice(unfinished, _SEARCHED_SPANS):
        values = keys.values(start, min(stop, start + _SEARCHED_MESSAGES - searched))
        followers += values.count(key)
        searched += len(values)
    is_hot = followers > 0 and (_HOT_SHARE * followers >= searched or not subscription.ready_queue.deliverable)
    has_more = searched == _SEARCHED_MESSAGES or next(unfinished, None) is not None
    return KeyFollowers(followers, has_more=has_more, is_hot=is_hot)


def behind_their_keys(
    partition: Partition, subscription: Subscription, messages: Iterable[Standing]
) -> Iterator[list[int]]:
    """Yield the offsets of the `messages` that an earlier one of their key blocks, or will once they are due.

    Each list is the result of one short step. Commands may be applied between the steps.
    """
    ready_queue = subscription.ready_queue
    keys = partition.traits.keys
    if partition.config.ordering != BY_KEY or keys is None:
        return
    assert isinstance(ready_queue, (PerKeyQueue, FairQueue)), "only these keep order by key"
    behind = []
    first_by_key: dict[int, int] = {}
    for message in sorted(messages, key=attrgetter("start")):
        if message.state not in {READY, DELAYED}:
            continue
        offset = message.start
        key = keys.get(offset)
        first = ready_queue.first_of_key(key)
        has_earlier = key in first_by_key or (first is not None and first < offset)
        is_outstanding = message.state == DELAYED and message.delivery_count > 0
        if has_earlier or (ready_queue.has_outstanding(key) and not is_outstanding):
            behind.append(offset)
        else:
            first_by_key[key] = offset
    unindexed = ready_queue.unindexed
    yield behind
    if unindexed is not None:
        yield from _search_backlog(subscription, keys, unindexed, first_by_key)


def _search_backlog(
    subscription: Subscription, keys: MessageColumn, start: int, offset_by_key: dict[int, int]
) -> Iterator[list[int]]:
    """Yield those of the offsets whose keys have an earlier unfinished message from `start` on."""
    wanted = dict(offset_by_key)
    while start < (end := max(wanted.values(), default=0)):
        stop = min(start + _SEARCHED_TOGETHER, end)
        behind = []
        for offset, key in enumerate(keys.values(start, stop), start):
            is_earlier = key in wanted and offset < wanted[key]
            if is_earlier and not subscription.finished.overlaps(offset, offset + 1):
                behind.append(wanted.pop(key))
        yield behind
        start = subscription.finished.first_missing(stop)
