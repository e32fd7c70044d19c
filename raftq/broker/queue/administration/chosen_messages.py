"""Applies the commands that change chosen messages.

    CANCEL and its variants   discard them in all subscriptions
    WAKE                      makes scheduled messages or retries ready now, so that a job runs early
    SKIP                      makes them dead letters of one subscription
    REDELIVER                 gives them to one subscription again

SKIP and REDELIVER act once for each request. They only mark a message that is in flight, and the mark takes effect when
its delivery ends (`DeliveryMarks`).

Sessions store the errors of the cancel commands as replies. Those texts are therefore snapshot data, and must not
change.
"""

from collections.abc import Callable, Iterable, Iterator
from typing import Final

from raftq.base import levels
from raftq.base.endings import CANCELLED, FAILOVER, FILTERED, FOREIGN, REPEATED, SETTLED_BEFORE, SKIPPED
from raftq.base.filters.revisions import filter_hash
from raftq.base.limits import FEATURE_LEVEL
from raftq.base.message_outcomes import CHANGES, MessageOutcome
from raftq.base.reserved_names import READY_CANCELS_CURSOR
from raftq.broker.queue.administration import seeking
from raftq.broker.queue.administration.operations import revive_dead, too_full
from raftq.broker.queue.administration.tick import make_ready, requeue_retries
from raftq.broker.queue.commands.offset_commands import Cancel, Matches, Redeliver, Skip, Wake
from raftq.broker.queue.config import BY_TIME
from raftq.broker.queue.consuming.requeueing import dead_letter
from raftq.broker.queue.effects import WAITING, Effect, Result
from raftq.broker.queue.replies import ChosenOutcomes, Purged, Woken, no_partition
from raftq.broker.queue.state.group import QueueGroupState
from raftq.broker.queue.state.operation_progress import outcomes_of, with_request
from raftq.broker.queue.state.partition import Partition
from raftq.broker.queue.state.subscription import Subscription
from raftq.broker.queue.structures.ranges import RangeSet, union
from raftq.errors import RETRY_SOON_SECONDS, Busy, InvalidArgument, RaftqError
from raftq.log.machine import Applied, Meta

Changed = tuple[list[MessageOutcome], list[Effect]]

_MARKER_OFFSET: Final = 1 << 62
"""The value of the cursor that marks a partition as having cancelled ready messages.

It is past every message, so that an older node does not take the cursor for that of a lagging reader.
"""

_END_OF_TIME: Final = 1 << 64


def apply_once(
    state: QueueGroupState,
    command: Skip | Redeliver,
    change: Callable[[Partition, Subscription], Changed | RaftqError],
) -> Result[ChosenOutcomes]:
    """Call `change`, unless the request has had a reply. It must change nothing if it returns an error."""
    partition = state.partitions.get((command.queue, command.partition))
    if partition is None:
        return Applied(no_partition(command.queue, command.partition))
    subscription = partition.subscriptions.get(command.subscription)
    if subscription is None:
        return Applied(InvalidArgument(f"the queue has no subscription {command.subscription!r}"))
    if (earlier := outcomes_of(subscription.chosen_requests, command.request)) is not None:
        return Applied(ChosenOutcomes(earlier, is_repeat=True))
    if subscription.is_joining:  # Messages that it is about to get still count as finished.
        text = f"subscription {subscription.name!r} is getting its backlog; retry"
        return Applied(Busy(text, retry_after=RETRY_SOON_SECONDS))
    state.touch(partition)  # Precedes every change, for snapshots in progress.
    changed = change(partition, subscription)
    if isinstance(changed, RaftqError):
        return Applied(changed)
    outcomes, effects = changed
    subscription.chosen_requests = with_request(subscription.chosen_requests, command.request, outcomes)
    partition.trim()
    state.apply_cost += len(command.offsets)
    return Applied(ChosenOutcomes(tuple(outcomes)), tuple(dict.fromkeys(effects)))


def is_unfinished(partition: Partition, subscription: Subscription, offset: int) -> bool:
    """Whether the message is ready, delayed or in flight."""
    return offset < partition.next_offset and subscription.first_unfinished(offset) == offset


def in_flight_among(subscription: Subscription, offsets: Iterable[int]) -> set[int]:
    if not subscription.in_flight_messages:
        return set()
    holders = subscription.in_flight.holding([(offset, offset + 1) for offset in sorted(set(offsets))])
    return {offset for offset, found in holders.items() if found}


def cancel(state: QueueGroupState, _: Meta, command: Cancel) -> Result[Purged]:
    """Discard the command's messages that are still waiting, and reply with their number.

    The count includes earlier cancellations, so that a retry gets the same reply.
    """
    partition = state.partitions.get((command.queue, command.partition))
    if partition is None:
        return Applied(no_partition(command.queue, command.partition))
    state.touch(partition)  # Precedes every change, for snapshots in progress.
    for part in command.ranges:
        for start, stop in list(partition.timers.scheduled.waiting.covered(*part)):
            _discard(state, partition, start, stop)
    if command.ready:  # Without it, only scheduled messages are cancelled.
        for start, stop in waiting_everywhere(partition, command, level=state.level):
            if _discard(state, partition, start, stop):
                partition.cursors[READY_CANCELS_CURSOR] = _MARKER_OFFSET
    cancelled = RangeSet()
    for subscription in partition.subscriptions.values():
        recorded = subscription.discarded_ranges.get(CANCELLED, RangeSet())
        for part in command.ranges:
            for start, stop in recorded.covered(*part):
                cancelled.include(start, stop)
    partition.trim()  # Drops the data of messages that are no longer needed.
    # `freed` wakes the receives that the discarded messages may have blocked.
    return Applied(Purged(cancelled.count_below(partition.next_offset)), partition.freed)


def _discard(state: QueueGroupState, partition: Partition, start: int, stop: int) -> bool:
    """Cancel the waiting messages of a range in every subscription, and return whether there were any."""
    has_discarded = False
    for subscription in partition.subscriptions.values():
        for span in state.withdraw(partition, subscription, start, stop):
            partition.discard(subscription, span.start, span.stop, CANCELLED)
            partition.annul(span.start, span.stop)  # No later subscription gets them.
            if partition.holds and state.has(levels.HELD_CHANGES):
                partition.own_held_changes().note_cancelled(span.start, span.stop, end=partition.next_offset)
            has_discarded = True
    return has_discarded


def waiting_everywhere(partition: Partition, command: Cancel, *, level: int = FEATURE_LEVEL) -> list[tuple[int, int]]:
    """Return the chosen offsets that no subscription has in flight, or has acknowledged or otherwise finished.

    A message that one subscription has in flight must stay in all of them. Marking it as undeliverable would
    make it expire when it is requeued, and the reply would count a message that a handler is working on.
    """
    chosen = union(command.ranges)
    too_late = RangeSet()
    # A copy can bring foreign messages to a lower level, whose older replicas count them as finished.
    never_had = (FILTERED, SETTLED_BEFORE, FOREIGN) if levels.FOREIGN_DISCARDS.at(level) else (FILTERED, SETTLED_BEFORE)
    for subscription in partition.subscriptions.values():
        # Since the leader evaluated the filters, a subscription without one may have taken this name.
        wanted = union(command.ranges_for(subscription.name)) if subscription.filter else chosen
        for start, stop in (*_in_flight(subscription, chosen), *_finished(subscription, wanted, never_had)):
            too_late.include(start, stop)
    return [part for start, stop in chosen for part in too_late.missing(start, stop)]


def _in_flight(subscription: Subscription, chosen: RangeSet) -> Iterator[tuple[int, int]]:
    """Yield the chosen ranges that the subscription has in flight.

    Only compressed deliveries have an index by offset, so all chosen ranges share one scan of the others.
    """
    for _, flight in subscription.in_flight.loose():
        for span in flight.held:  # Its unacknowledged ranges.
            yield from chosen.covered(span.start, span.stop)
    stored = subscription.in_flight.stored  # The compressed deliveries.
    if stored:
        for start, stop in chosen:
            yield from stored.ranges(start, stop)


def _finished(subscription: Subscription, chosen: RangeSet, never_had: tuple[str, ...]) -> list[tuple[int, int]]:
    """Return the chosen ranges that the subscription has acknowledged, dead-lettered or discarded.

    Those with a reason in `never_had` do not count. A new subscription, for example, lists its backlog as finished
    until a sweep has enqueued it.
    """
    parts: list[tuple[int, int]] = []
    for start, stop in chosen:
        first = min(max(start, subscription.start), stop)
        parts += subscription.finished.covered(first, stop)
    for reason in never_had:
        if discarded := subscription.discarded_ranges.get(reason):
            parts = [left for part in parts for left in discarded.missing(*part)]
    return parts


def wake_refusal(partition: Partition, subscription: str) -> InvalidArgument | None:
    """The error if no message of this subscription can be woken."""
    if partition.config.is_sqs:
        return InvalidArgument("a queue with SQS semantics cannot run a job early; wait for it, or enqueue it again")
    if partition.config.ordering == BY_TIME:
        return InvalidArgument("a queue with timestamp order cannot run a job early; wait for it, or enqueue it again")
    if subscription not in partition.subscriptions:
        return InvalidArgument(f"the queue has no subscription {subscription!r}")
    return None


def wake(state: QueueGroupState, _: Meta, command: Wake) -> Result[Woken]:
    """Applies WAKE, which makes chosen scheduled messages or retries ready now, so that a job runs early.

    A message keeps its offset, failures, priority, expiry and position within its key. A retry belongs to one
    subscription. A schedule belongs to the partition, so a scheduled message wakes in every subscription.
    """
    partition = state.partitions.get((command.queue, command.partition))
    if partition is None:
        return Applied(no_partition(command.queue, command.partition))
    if (refusal := wake_refusal(partition, command.subscription)) is not None:
        return Applied(refusal)
    state.touch(partition)  # Precedes every change, for snapshots in progress.
    subscription = partition.subscriptions[command.subscription]
    if command.delivery_count:  # 0 means scheduled messages, which were never delivered.
        ranges = _wake_retries(state, partition, subscription, command)
        # `available` is the effect that wakes waiting receives.
        return Applied(Woken(tuple(ranges)), subscription.available)
    ranges = _take_scheduled(partition, subscription, command)
    if not ranges:
        return Applied(Woken(()))
    effects = make_ready(state, partition, ranges)
    _record_scheduled(partition, ranges)
    state.apply_cost += command.messages * len(partition.subscriptions)
    return Applied(Woken(tuple(ranges)), tuple(effects))


def _wake_retries(
    state: QueueGroupState, partition: Partition, subscription: Subscription, command: Wake
) -> list[tuple[int, int]]:
    """Requeue the command's retries, and return their ranges."""
    ranges = [
        (max(start, span.start), min(stop, span.stop))
        for start, stop in union(command.ranges)
        for _, span in subscription.delayed.overlapping(start, stop)
        if span.delivery_count == command.delivery_count
    ]
    spans = [span for part in union(ranges) for span in subscription.delayed.withdraw(*part)]
    if spans:
        requeue_retries(state, partition, subscription, spans)
    for start, stop in ranges:
        partition.record(WAITING, subscription, start, stop, attempt=(0, 0, command.delivery_count))
    state.apply_cost += partition.traits.requeue_work(spans)
    return ranges


def _take_scheduled(partition: Partition, subscription: Subscription, command: Wake) -> list[tuple[int, int]]:
    """Remove from the schedule those of the command's messages that the subscription waits for."""
    schedule = partition.timers.scheduled
    taken = []
    for start, stop in union(command.ranges):
        first = min(max(start, subscription.start), stop)
        for low, high in subscription.finished.missing(first, stop):
            if schedule.waiting.overlaps(low, high):
                taken += schedule.pop_within(low, high, _END_OF_TIME)
    return taken


def _record_scheduled(partition: Partition, ranges: list[tuple[int, int]]) -> None:
    """Tell the journal that the woken messages are due now."""
    if partition.journal is None:  # Only a replay for inspection keeps one.
        return
    for subscription in partition.subscriptions.values():
        for start, stop in ranges:
            first = min(max(start, subscription.start), stop)
            for low, high in subscription.finished.missing(first, stop):
                partition.record(WAITING, subscription, low, high)


def skip(state: QueueGroupState, meta: Meta, command: Skip) -> Result[ChosenOutcomes]:
    def change(partition: Partition, subscription: Subscription) -> Changed:
        in_flight = in_flight_among(subscription, command.offsets)
        outcomes: list[MessageOutcome] = []
        effects: list[Effect] = list(partition.freed_in(subscription))
        for offset in command.offsets:
            if offset in in_flight:
                subscription.marks = subscription.marks.with_skipped(offset)
                outcomes.append("after_delivery")
            elif is_unfinished(partition, subscription, offset):
                [span] = state.withdraw(partition, subscription, offset, offset + 1)
                effects.append(dead_letter(partition, subscription, span, SKIPPED, "", meta.log_time))
                outcomes.append("skipped")
            else:
                outcomes.append(_ended_as(partition, subscription, offset))
        return outcomes, effects

    return apply_once(state, command, change)


def _ended_as(partition: Partition, subscription: Subscription, offset: int) -> MessageOutcome:
    if offset >= partition.next_offset or partition.jumps.covers(offset):
        return "unknown"
    return "dead" if subscription.dead.any_in(offset, offset + 1) else "finished"


def redeliver(state: QueueGroupState, _: Meta, command: Redeliver) -> Result[ChosenOutcomes]:
    """Applies REDELIVER, which gives one subscription chosen messages again.

    Rules:
    1. A dead letter is redriven. Any other finished message comes as a new one, if a log retains it and a new
       subscription with the present filter would get it.
    2. A message in flight is marked, and comes again when its delivery ends (`state.in_flight`). So each message that
       the command accepts has a delivery that begins after it.
    3. The messages fit the queue's size limits together, or none is changed.
    """

    def change(partition: Partition, subscription: Subscription) -> Changed | RaftqError:
        matches = command.matches
        if matches.filter_hash != (filter_hash(subscription.filter) if subscription.filter else 0):
            return Busy("the subscription's filter has changed; retry", retry_after=RETRY_SOON_SECONDS)
        in_flight = in_flight_among(subscription, command.offsets)
        outcomes = {
            offset: _in_flight_outcome(partition, offset)
            if offset in in_flight
            else _outcome(partition, subscription, offset, matches)
            for offset in command.offsets
        }
        again = sorted(offset for offset, outcome in outcomes.items() if outcome == "redelivered")
        uncounted = [part for each in again for part in partition.backlog.finished_elsewhere(None, each, each + 1)]
        if full := too_full(state, partition, *partition.backlog.measure(uncounted)):
            return full
        if partition.config.is_sqs_fifo and not CHANGES.isdisjoint(outcomes.values()):
            # There, a message is otherwise delivered beside later ones of its key that are in flight.
            subscription.redelivered_at = state.shared.next_delivery
            subscription.watch_overtaken()
        for offset in again:
            _give_again(state, partition, subscription, offset, matches)
        for offset, outcome in outcomes.items():
            if outcome == "after_delivery":
                subscription.marks = subscription.marks.with_repeated(offset)
        return list(outcomes.values()), list(subscription.available)

    return apply_once(state, command, change)


def _outcome(partition: Partition, subscription: Subscription, offset: int, matches: Matches) -> MessageOutcome:
    """Decide on a message that is not in flight."""
    if offset >= min(partition.next_offset, matches.end) or partition.jumps.covers(offset):
        return "unknown"
    if is_unfinished(partition, subscription, offset):
        return "waiting"
    if subscription.dead.any_in(offset, offset + 1):
        if partition.bounds.deleted_in_use.overlaps(offset, offset + 1):
            return "removed"
        return "forwarding" if subscription.dead.forwarding.overlaps(offset, offset + 1) else "redelivered"
    if (refusal := redelivery_refusal(partition, offset)) is not None:
        return refusal
    if offset in matches.unwanted:
        return "filtered"
    return "foreign" if _is_discarded(subscription, offset, FOREIGN) else "redelivered"


def _in_flight_outcome(partition: Partition, offset: int) -> MessageOutcome:
    if offset < partition.bounds.trimmed:
        return "not_retained"
    return _why_undeliverable(partition, offset) or "after_delivery"


def redelivery_refusal(partition: Partition, offset: int) -> MessageOutcome | None:
    """Why no subscription can get this message again after it has finished it; None if a log retains it for that."""
    bounds = partition.bounds
    if offset < bounds.keep_from or bounds.lost.overlaps(offset, offset + 1):
        return "not_retained"
    return _why_undeliverable(partition, offset)


def _why_undeliverable(partition: Partition, offset: int) -> MessageOutcome | None:
    stop = offset + 1
    if partition.bounds.removed.overlaps(offset, stop):
        return "removed"
    if not partition.bounds.annulled.overlaps(offset, stop):
        return None
    if any(partition.annulled_for(CANCELLED, offset, stop)):
        return "cancelled"
    if any(partition.annulled_for(REPEATED, offset, stop)):
        return "duplicate"
    is_left_out = any(_is_discarded(each, offset, FAILOVER) for each in partition.subscriptions.values())
    return "not_retained" if is_left_out else "expired"


def _is_discarded(subscription: Subscription, offset: int, reason: str) -> bool:
    discarded = subscription.discarded_ranges.get(reason)
    return discarded is not None and discarded.overlaps(offset, offset + 1)


def _give_again(
    state: QueueGroupState, partition: Partition, subscription: Subscription, offset: int, matches: Matches
) -> None:
    if dead := list(subscription.dead.chosen("", ((offset, offset + 1),), 0)):
        revive_dead(state, partition, subscription, dead)
        return
    _lift_former_filter(subscription, offset, was_filtered=offset in matches.were_filtered)
    seeking.reopen(state, partition, subscription, offset, offset + 1)


def _lift_former_filter(subscription: Subscription, offset: int, *, was_filtered: bool) -> None:
    """Count a message that only a former filter has refused as settled, which `reopen` then takes back."""
    stop = offset + 1
    if _is_discarded(subscription, offset, FILTERED):
        subscription.forget_discarded(offset, stop, FILTERED)
    elif _is_only_counted_as_filtered(subscription, offset, was_filtered=was_filtered):
        subscription.discarded[FILTERED] -= 1
    else:
        return
    subscription.settled += 1


def _is_only_counted_as_filtered(subscription: Subscription, offset: int, *, was_filtered: bool) -> bool:
    """Whether a message is in the total of the filtered ones, but too old to be on their record."""
    if not was_filtered or not subscription.start <= offset < subscription.filtered_from:
        return False
    if any(_is_discarded(subscription, offset, reason) for reason in subscription.discarded_ranges):
        return False
    recorded = subscription.discarded_ranges.get(FILTERED)
    unrecorded = subscription.discarded.get(FILTERED, 0) - (recorded.count() if recorded else 0)
    return unrecorded > 0
