"""Read-only queries of one partition's applied state: its statistics, and the state of chosen messages.

The server uses them to describe queues and messages, and to find the dead letters that it must forward.

For metrics and alerts, `message_counts` and the functions after it read a subscription's counts and oldest messages.
Unlike `describe_partition`, they visit few deliveries and no keys, so they are cheap.
"""

from collections.abc import Iterable, Iterator
from heapq import nsmallest
from itertools import islice
from typing import Final, NamedTuple

from raftq.base.ids import Micros, Offset, PartitionNumber, QueueId, SessionId, ranges_of_offsets
from raftq.broker.queue.commands.dead_letter_commands import DeadLetterShipment
from raftq.broker.queue.commands.layout import OFFSET_MAX
from raftq.broker.queue.ordering.fair import FairQueue, KeyStats
from raftq.broker.queue.ordering.per_key import BlockedMessages, PerKeyQueue
from raftq.broker.queue.state.dead_letters import DeadLetter
from raftq.broker.queue.state.in_flight import InFlight
from raftq.broker.queue.state.partition import Partition
from raftq.broker.queue.state.subscription import SETTLED, Subscription
from raftq.broker.queue.structures.spans import Attempt, MessageSpan

READY: Final = "ready"
DELAYED: Final = "delayed"
IN_FLIGHT: Final = "in_flight"
DEAD: Final = "dead"
DISCARDED: Final = "discarded"
RELEASED: Final = "released"
"""The state of a message below the truncation point, of which only totals remain."""

_RANGES_SEARCHED: Final = 256
_SAMPLED: Final = 8
_PROBES: Final = 24


class SubscriptionStats(NamedTuple):
    """One subscription's message counts by state.

    Invariant: the messages from `start` on = ready + in_flight + delayed + settled + dead + discarded.
    """

    name: str
    start: int
    ready: int
    in_flight: int
    delayed: int
    settled: int
    dead: int
    discarded: int
    deliveries: int


HOLDERS_MAX: Final = 8
_SEARCHED_MAX: Final = 500
"""The most retries, scheduled ranges or earlier messages of a key that one status searches."""


class SessionInFlight(NamedTuple):
    """The messages that one session has in flight from one subscription of a partition."""

    session: SessionId
    messages: int
    deadline: Micros
    """Their earliest visibility deadline."""


class SubscriptionStatus(NamedTuple):
    """What a subscription can deliver next, and what it is waiting for."""

    first_ready: Offset | None
    """The lowest offset that is ready."""
    next_due: Micros | None
    """The earliest time at which a delayed message becomes ready."""
    next_expiry: Micros | None
    """The earliest visibility deadline."""
    holders: tuple[SessionInFlight, ...]
    """The sessions with the most messages in flight."""
    blocked: BlockedMessages | None = None
    """Set if there are ready messages, but each waits for an earlier one of its key."""
    limit: str = ""
    """The option that is limiting deliveries: "paused", or a limit that has been reached."""


class PartitionStats(NamedTuple):
    """One partition, as of the last command applied."""

    queue: QueueId
    partition: PartitionNumber
    version: int
    next_offset: int
    first_offset: int
    """Where a new subscription at "earliest" starts. Lower offsets are finished, or expired from a log."""
    needed_from: int
    """No body below this offset is needed. In a log, old dead letters or deliveries keep it below
    `first_offset`.
    """
    released: int
    """The truncation point. Bodies of messages below this offset may be gone from the disk."""
    messages: int
    """The number of messages that count against max_messages."""
    message_bytes: int
    producers: int
    sessions: int
    """The number of sessions with deliveries of this partition in flight."""
    subscriptions: tuple[SubscriptionStats, ...]
    statuses: tuple[SubscriptionStatus, ...]
    """One for each of `subscriptions`, in the same order."""


class Standing(NamedTuple):
    """The state in one subscription of the messages [start, stop), which share it and their delivery history."""

    start: int
    stop: int
    state: str
    """"ready", "delayed", "in_flight", "settled", "dead", "discarded", or "released" once it is truncated."""
    since: int = 0
    """The log time at which the messages were delivered, if in flight, or dead-lettered, if dead."""
    until: int = 0
    """The log time at which the messages are due, if delayed, or their delivery expires, if in flight."""
    delivery: int = 0
    session: int = 0
    delivery_count: int = 0
    reason: str = ""
    """Why the messages were dead-lettered or discarded."""
    error: str = ""
    attempts: tuple[Attempt, ...] = ()
    """The most recent delivery attempts that did not end with an ack."""


def describe_partition(found: Partition, *, only: str | None = None) -> PartitionStats:
    """Describe a partition with all its subscriptions, or `only` with the one of that name."""
    subscriptions = [each for name, each in found.subscriptions.items() if only in {None, name}]
    holders = set[int]().union(*(each.in_flight.holders() for each in subscriptions))
    return PartitionStats(
        found.queue,
        found.number,
        found.version,
        found.next_offset,
        found.bounds.earliest,
        found.bounds.needed_from,
        found.bounds.released,
        found.backlog.messages,
        found.backlog.message_bytes,
        len(found.producers),
        len(holders),
        tuple(_describe(subscription) for subscription in subscriptions),
        tuple(_status(found, subscription) for subscription in subscriptions),
    )


def _describe(subscription: Subscription) -> SubscriptionStats:
    return SubscriptionStats(
        subscription.name,
        subscription.start,
        subscription.ready_queue.messages,
        subscription.in_flight_messages,
        subscription.delayed_messages,
        subscription.settled,
        subscription.dead.messages,
        sum(subscription.discarded.values()),
        len(subscription.in_flight),
    )


def first_ready(partition: Partition, subscription: Subscription) -> int | None:
    """Return the lowest ready offset, or a lower bound after a long search.

    A queue ordered by key cannot tell which of its unscanned messages are due, so its oldest may be scheduled.
    """
    offset = subscription.ready_queue.oldest()
    if offset is None or not subscription.ready_queue.messages:
        return None
    for _ in range(_SEARCHED_MAX):
        due = partition.timers.scheduled.waiting.first_missing(offset)
        if due == offset:
            break
        offset = subscription.finished.first_missing(due)
    return offset if offset < partition.next_offset else None


def _status(partition: Partition, subscription: Subscription) -> SubscriptionStatus:
    first = first_ready(partition, subscription)
    delayed = subscription.delayed.first()
    dues = [] if delayed is None else [delayed[0]]
    scheduled = partition.timers.scheduled.first()
    if scheduled is not None and subscription.delayed_messages:
        dues.append(scheduled[0])
    held = subscription.in_flight.holders()  # Messages in flight, by session.
    largest = nsmallest(HOLDERS_MAX, held, key=lambda session: (-held[session], session))
    deadlines = subscription.in_flight.first_deadlines(largest)
    expiry = subscription.in_flight.first_expiry()
    return SubscriptionStatus(
        None if first is None else Offset(first),
        Micros(min(dues)) if dues else None,
        None if expiry is None else Micros(expiry.deadline),
        tuple(SessionInFlight(SessionId(each), held[each], Micros(deadlines[each])) for each in largest),
        _blocked(partition, subscription),
        subscription.limit_reached(),
    )


def _blocked(partition: Partition, subscription: Subscription) -> BlockedMessages | None:
    ready_queue = subscription.ready_queue
    if not isinstance(ready_queue, (PerKeyQueue, FairQueue)) or not ready_queue.messages or ready_queue.deliverable:
        return None

    def outstanding(key: int, offset: int) -> Iterator[tuple[int, int]]:
        keys, delayed = partition.traits.keys, subscription.delayed
        # Deliveries are either `loose`, or compressed (`stored`).
        for _, flight in subscription.in_flight.loose():
            yield from (span[:2] for span in flight.held)
        stored = subscription.in_flight.stored
        for at in keys.last_with(key, offset, _SEARCHED_MAX) if keys and stored else ():
            yield from stored.ranges(at, at + 1) if stored else ()
        if keys is None or len(delayed) <= _SEARCHED_MAX:
            yield from delayed.ranges(0, partition.next_offset)
        else:
            for at in keys.last_with(key, offset, _SEARCHED_MAX):
                yield from delayed.ranges(at, at + 1)

    return ready_queue.blocked(outstanding)


def largest_keys(partition: Partition, name: str, count: int) -> list[KeyStats]:
    """The keys with the most waiting messages; none unless the queue is fair or has limits per key."""
    subscription = partition.subscriptions.get(name)
    ready_queue = subscription.ready_queue if subscription else None
    return ready_queue.largest(count) if isinstance(ready_queue, FairQueue) else []


class OutgoingDeadLetters(NamedTuple):
    """The dead letters that a subscription has to forward."""

    to: str
    """The name of the dead-letter queue; empty if there is none."""
    shipment: DeadLetterShipment | None
    """The forwarded batch whose arrival is still unknown. No other starts until it is resolved."""
    letters: list[DeadLetter]
    """The dead letters to forward next."""


def outgoing(partition: Partition, subscription: str, *, limit: int) -> OutgoingDeadLetters | None:
    """Return the batch being forwarded, or up to `limit` dead letters to forward next; None if there is neither."""
    if (held := partition.subscriptions.get(subscription)) is None:
        return None
    to, shipment = partition.config.dead_letter_queue, held.dead.shipment
    letters = held.dead.waiting(limit) if to and shipment is None else []
    return OutgoingDeadLetters(to, shipment, letters) if letters or shipment else None


def standings(partition: Partition, start: int = 0, stop: int = OFFSET_MAX) -> dict[str, list[Standing]]:
    """The state of the messages [start, stop) by subscription, ascending and without gaps."""
    stop = min(stop, partition.next_offset)
    return {
        name: list(_standings(partition, subscription, max(start, subscription.start), stop))
        for name, subscription in partition.subscriptions.items()
    }


def standings_at(partition: Partition, subscription: Subscription, offsets: Iterable[int]) -> dict[int, Standing]:
    """The state of those of the messages that the subscription covers, by offset."""
    return {
        offset: each._replace(start=offset, stop=offset + 1)
        for each in standings_among(partition, subscription, offsets)
        for offset in range(each.start, each.stop)
    }


def standings_among(partition: Partition, subscription: Subscription, offsets: Iterable[int]) -> Iterator[Standing]:
    """Yield the state of those of the messages that the subscription covers, in ascending ranges.

    Deliveries have no index by offset, so the unfinished messages share one scan of them.
    """
    covered = range(subscription.start, partition.next_offset)
    wanted = ranges_of_offsets(offset for offset in offsets if offset in covered)
    unfinished = [(start, stop) for start, stop in wanted if subscription.finished.first_missing(start) < stop]
    holders = subscription.in_flight.holding(unfinished) if unfinished else {}
    for start, stop in wanted:
        yield from _standings(partition, subscription, start, stop, holders.get(start, ()))


def _standings(
    partition: Partition,
    subscription: Subscription,
    start: int,
    stop: int,
    in_flight: Iterable[tuple[int, InFlight, MessageSpan]] | None = None,
) -> Iterator[Standing]:
    """Yield the states of the messages [start, stop), ascending and without gaps.

    `in_flight` has the ranges in flight among these messages, if the caller has looked them up.
    """
    if in_flight is None:
        in_flight = subscription.in_flight.overlapping(start, stop)
    recorded = [
        each._replace(start=max(start, each.start), stop=min(stop, each.stop))
        for each in _recorded_standings(partition, subscription, start, stop, in_flight)
        if each.start < stop and start < each.stop
    ]
    for each in sorted(recorded):
        yield from _implied_standings(partition, subscription, start, each.start)
        yield each
        start = each.stop
    yield from _implied_standings(partition, subscription, start, stop)


def _recorded_standings(
    partition: Partition,
    subscription: Subscription,
    start: int,
    stop: int,
    in_flight: Iterable[tuple[int, InFlight, MessageSpan]],
) -> Iterator[Standing]:
    """Yield the messages with a record: in flight, requeued, delayed, dead, discarded or reduced to totals.

    It includes at least those in [start, stop).
    """
    for delivery, flight, span in in_flight:
        times = flight.since, flight.deadline
        held = Standing(*span[:2], IN_FLIGHT, *times, delivery, flight.session, span.delivery_count)
        yield held._replace(attempts=span.history)
    # These are the ready messages that were delivered before.
    for low, high, count, _, history in subscription.ready_queue.tried(start, stop):
        yield Standing(low, high, READY, delivery_count=count, attempts=history)
    for due, (low, high, count, _, history) in subscription.delayed.overlapping(start, stop):
        yield Standing(low, high, DELAYED, until=due, delivery_count=count, attempts=history)
    for due, begin, end in partition.timers.scheduled.overlapping(start, stop):
        # Outside [start, stop), cancels may have cut the entry into thousands of ranges.
        first = max(begin, subscription.start, start)
        last = min(end, stop)
        for low, high in subscription.finished.missing(first, max(first, last)):
            yield Standing(low, high, DELAYED, until=due)
    for low, high, reason, error, count, died_at, history in subscription.dead.overlapping(start, stop):
        dead = Standing(low, high, DEAD, died_at, delivery_count=count, attempts=history)
        yield dead._replace(reason=reason, error=error)
    for reason, gone in subscription.discarded_ranges.items():
        for low, high in gone.covered(start, stop):
            yield Standing(low, high, DISCARDED, reason=reason)
    for low, high in subscription.folded.covered(start, stop):  # Only totals remain of these.
        yield Standing(low, high, RELEASED)


def _implied_standings(partition: Partition, subscription: Subscription, start: int, stop: int) -> Iterator[Standing]:
    """Yield the states of messages without a record: truncated, acknowledged, or ready and never delivered."""
    truncated_to = min(partition.bounds.skip_truncated(start), stop)
    if start < truncated_to:
        yield Standing(start, truncated_to, RELEASED)
    start = truncated_to
    for low, high in subscription.finished.covered(truncated_to, stop):
        if start < low:
            yield Standing(start, low, READY)
        # A filtered message whose range is forgotten must not pass for a settled one.
        known_from = min(max(low, subscription.filtered_from), high)
        if low < known_from:
            yield Standing(low, known_from, RELEASED)
        if known_from < high:
            yield Standing(known_from, high, SETTLED)
        start = high
    if start < stop:
        yield Standing(start, stop, READY)


class MessageCounts(NamedTuple):
    """A subscription's messages by state."""

    ready: int
    in_flight: int
    delayed: int
    settled: int
    dead: int
    discarded: int


class Unfinished(NamedTuple):
    """Messages that somebody has yet to finish."""

    oldest: int
    """The lowest of their offsets."""
    messages: int


def message_counts(subscription: Subscription) -> MessageCounts:
    return MessageCounts(
        subscription.ready_queue.messages,
        subscription.in_flight_messages,
        subscription.delayed_messages,
        subscription.settled,
        subscription.dead.messages,
        sum(subscription.discarded.values()),
    )


def due(partition: Partition, subscription: Subscription) -> Unfinished | None:
    """The unfinished messages, without those that are scheduled for later."""
    messages = subscription.unfinished - subscription.scheduled_messages
    if not messages:
        return None
    if first_due := _next_due_range(partition, subscription, subscription.start):
        return Unfinished(first_due.start, messages)
    # So many scheduled messages come first that each state is asked for its oldest instead.
    offsets = _first_in_each_state(partition, subscription, _RANGES_SEARCHED)
    return Unfinished(min(offsets), messages) if offsets else None


def due_samples(partition: Partition, subscription: Subscription, lowest: int) -> list[int]:
    """A few ascending offsets among which to look for the message that has been due for longest.

    It need not have the `lowest` offset, because a scheduled message is sent before others that are due earlier.
    The samples are spread over the whole backlog, so that no run of messages that have just become due hides the rest.
    """
    offsets = _first_in_each_state(partition, subscription, _SAMPLED)
    step = (partition.next_offset - lowest) // _PROBES + 1
    # A backlog that the consumers have not reached begins after the last message that they have finished.
    for probe in (*range(lowest, partition.next_offset, step), subscription.finished.end):
        if found := _next_due_range(partition, subscription, probe):
            offsets += (found[0], found[-1])
    return sorted({offset for offset in offsets if not subscription.finished.overlaps(offset, offset + 1)})


def _next_due_range(partition: Partition, subscription: Subscription, first: int) -> range:
    """The first run of unfinished offsets from `first` on that are not scheduled for later; empty if none is near."""
    first = min(max(first, subscription.start), partition.next_offset)
    unfinished = subscription.finished.missing(first, partition.next_offset)
    for part in islice(unfinished, _RANGES_SEARCHED):
        for start, stop in partition.timers.scheduled.waiting.missing(*part):
            return range(start, stop)
    return range(0)


def _first_in_each_state(partition: Partition, subscription: Subscription, most: int) -> list[int]:
    """Offsets from the earliest deliveries, the next retries and the ready messages."""
    offsets = [span.start for span in islice(subscription.in_flight.spans(), most)]
    offsets += [span.start for _, span in islice(subscription.delayed, _SAMPLED)]
    if (ready := first_ready(partition, subscription)) is not None:
        offsets.append(ready)
    return offsets


def untaken(subscription: Subscription) -> Unfinished | None:
    """The messages that are ready, or that wait for a retry after their consumer reported an error."""
    delayed = (span for _, span in islice(subscription.delayed, _RANGES_SEARCHED))
    failed = [span for span in delayed if span.history and span.history[-1].error]
    offsets = [span.start for span in failed]
    if subscription.ready_queue.messages and (ready := subscription.ready_queue.oldest()) is not None:
        offsets.append(ready)
    messages = subscription.ready_queue.messages + sum(span.stop - span.start for span in failed)
    return Unfinished(min(offsets), messages) if offsets else None
