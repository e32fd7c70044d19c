"""Applies REDELIVER, which gives one subscription chosen messages again.

Rules:
1. A dead letter is redriven. Any other finished message comes as a new one, if a log retains it and a new
   subscription with the present filter would get it (`reopening`).
2. A message in flight is marked, and comes again when its delivery ends (`state.marks`). So each message that the
   command accepts has a delivery that begins after it.
3. The messages fit the queue's size limits together, or none is changed.
"""

from raftq.base.endings import CANCELLED, FAILOVER, FILTERED, FOREIGN, REPEATED
from raftq.base.filters.revisions import filter_hash
from raftq.base.message_outcomes import CHANGES, MessageOutcome
from raftq.broker.queue.administration import reopening
from raftq.broker.queue.administration.chosen import Changed, apply_once, in_flight_among, is_unfinished
from raftq.broker.queue.administration.operations import revive_dead, too_full
from raftq.broker.queue.commands.chosen import Matches, Redeliver
from raftq.broker.queue.effects import Result
from raftq.broker.queue.replies import ChosenOutcomes
from raftq.broker.queue.state.group import QueueGroupState
from raftq.broker.queue.state.partition import Partition
from raftq.broker.queue.state.subscription import Subscription
from raftq.errors import RETRY_SOON_SECONDS, Busy, RaftqError
from raftq.log.machine import Meta


def redeliver(state: QueueGroupState, _: Meta, command: Redeliver) -> Result[ChosenOutcomes]:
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
        if full := too_full(partition, *partition.backlog.measure(uncounted)):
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
    if (refusal := refusal_of(partition, offset)) is not None:
        return refusal
    if offset in matches.unwanted:
        return "filtered"
    return "foreign" if _is_discarded(subscription, offset, FOREIGN) else "redelivered"


def _in_flight_outcome(partition: Partition, offset: int) -> MessageOutcome:
    if offset < partition.bounds.trimmed:
        return "not_retained"
    return _why_undeliverable(partition, offset) or "after_delivery"


def refusal_of(partition: Partition, offset: int) -> MessageOutcome | None:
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
    reopening.reopen(state, partition, subscription, offset, offset + 1)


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
