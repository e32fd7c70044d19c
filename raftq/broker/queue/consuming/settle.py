"""Applies what consumers say about their messages: ACK, NACK, EXTEND and START.

Each command lists items. An item is a range of offsets in one delivery.

Rules:
1. A command affects only the offsets that are still in its delivery, since another consumer may have
   the others by now. The reply lists those as stale.
2. With per-key ordering, a nack also requeues the later messages of its key in the same delivery,
   which would otherwise overtake it. They have not failed. With a filter, that waits for the nack's last item.
   A filter splits a batch into many items, and only the first would otherwise count as a failure.
3. EXTEND never shortens a delivery: all its messages share the deadline, and the handler of another
   one may rely on it.
"""

from bisect import insort

from raftq.base.endings import REJECTED
from raftq.broker.queue.commands.core import DELIVERY_OF, Ack, DeliveryKey, Extend, Nack, Start
from raftq.broker.queue.commands.item_columns import BULK_ITEMS
from raftq.broker.queue.consuming import overtaken
from raftq.broker.queue.consuming.bulk_acks import ack_in_bulk
from raftq.broker.queue.consuming.delivery_lookup import (
    FoundDelivery,
    Stale,
    each_delivery,
    end_delivery,
    find_delivery,
    find_for_update,
    set_timeout,
    stale_parts,
)
from raftq.broker.queue.consuming.requeueing import NACKED, NOT_FAILED, AttemptEnd, ack_marked, requeue
from raftq.broker.queue.effects import Effect, Result
from raftq.broker.queue.replies import Settled
from raftq.broker.queue.state.group import QueueGroupState
from raftq.broker.queue.state.partition import Partition
from raftq.broker.queue.state.subscription import Subscription
from raftq.broker.queue.structures.spans import START, MessageSpan, cut
from raftq.log.machine import Applied, Meta


def ack(state: QueueGroupState, meta: Meta, command: Ack) -> Result[Settled]:
    """Settle messages for good in their subscription."""
    stale: list[Stale] = []
    changed: dict[Subscription, Partition] = {}
    freed: list[Effect] = []
    items = command.items
    for item in items if len(items) < BULK_ITEMS else ack_in_bulk(state, items, changed):
        held = find_for_update(state, item)
        if held is None:
            stale += stale_parts(item, [])
            continue
        partition = held.partition
        subscription = held.subscription
        flight = held.flight
        changed[subscription] = partition
        # `flight.held` has the delivery's unacknowledged ranges, apart from `stored` compressed messages.
        taken = cut(flight.held, item.start, item.stop)
        settled = taken
        if subscription.has_marks:
            settled = ack_marked(meta, held, taken, freed)
        if subscription.seek is not None and subscription.is_overtaken(item.delivery):
            settled = overtaken.ack(held, settled)
            freed += subscription.available
        messages = 0
        for start, stop, delivery_count, _failures, _history in settled:
            if partition.journal is not None:  # Only a replay for inspection keeps one.
                attempt = (item.delivery, flight.session, delivery_count)
                partition.record("acked", subscription, start, stop, "", attempt)
            partition.backlog.finish(subscription, start, stop)
            subscription.ready_queue.end(start, stop)  # This unblocks their keys.
            subscription.settled += stop - start
            subscription.in_flight_messages -= stop - start
            messages += stop - start
        if messages < item.stop - item.start:
            stale += stale_parts(item, taken)
        if not (flight.held or flight.stored):
            end_delivery(state, held)
    for subscription, partition in changed.items():
        partition.trim()  # Drops the data of messages that are no longer needed.
        freed += partition.freed_in(subscription)  # Wakes the receives that were blocked.
    return Applied(_reply(stale), tuple(freed))


def nack(state: QueueGroupState, meta: Meta, command: Nack) -> Result[Settled]:
    """Take messages out of their deliveries, to be retried or dead-lettered."""
    stale: list[Stale] = []
    effects: list[Effect] = []
    due = meta.log_time + command.delay if command.delay else 0
    outcome = REJECTED if command.reject else NACKED
    ending = AttemptEnd(outcome, command.reason, command.counts, command.reject, due)
    # What rule 2 has requeued so far. A later item that names it came in time, so it is not stale.
    successors_of: dict[DeliveryKey, list[MessageSpan]] = {}
    deferred: list[tuple[FoundDelivery, list[tuple[int, int]]]] = []
    for item, held in each_delivery(state, command.items):
        successors = successors_of.setdefault(DELIVERY_OF(item), [])
        requeued = cut(successors, item.start, item.stop) if successors else []
        if held is None:
            stale += stale_parts(item, requeued)
            continue
        if held.flight.stored and held.partition.traits.keys is not None:
            # Any compressed range may have the same key.
            held.subscription.in_flight.get(item.delivery)
        unsettled = held.flight.held
        taken = cut(unsettled, item.start, item.stop)
        stale += stale_parts(item, sorted(taken + requeued) if requeued else taken)
        later: list[tuple[int, int]] = []
        if taken and not command.reject:  # A dead letter does not block its key.
            later = held.subscription.ready_queue.successors(unsettled, taken)
        behind: list[MessageSpan] = []
        if later and held.subscription.filter:
            deferred.append((held, later))
        elif later:
            behind = _cut_all(unsettled, later)
        effects += requeue(state, meta, held, taken, ending)
        if behind:
            for span in behind:
                insort(successors, span, key=START)
            effects += requeue(state, meta, held, behind, NOT_FAILED)
    for held, later in deferred:
        if behind := _cut_all(held.flight.held, later):
            effects += requeue(state, meta, held, behind, NOT_FAILED)
    return Applied(_reply(stale), tuple(effects))


def _cut_all(spans: list[MessageSpan], ranges: list[tuple[int, int]]) -> list[MessageSpan]:
    return [span for start, stop in ranges for span in cut(spans, start, stop)]


def extend(state: QueueGroupState, meta: Meta, command: Extend) -> Result[Settled]:
    """Move each delivery's deadline to `visibility` from now, unless it is already later."""
    stale: list[Stale] = []
    for item in command.items:
        held = find_delivery(state, item)
        found = cut(held.flight.held.copy(), item.start, item.stop) if held else []
        stale += stale_parts(item, found)
        if held and found and meta.log_time + command.visibility > held.flight.deadline:
            set_timeout(state, held, meta.log_time, command.visibility)
    return Applied(_reply(stale))


def mark_started(state: QueueGroupState, _: Meta, command: Start) -> Result[Settled]:
    """Record that prefetched messages are about to reach a handler, so a crash counts against them."""
    stale: list[Stale] = []
    for item in command.items:
        held = find_for_update(state, item)
        found = cut(held.flight.held.copy(), item.start, item.stop) if held else []
        stale += stale_parts(item, found)
        if held is not None and held.flight.started is not None:
            for span in found:
                held.flight.started.include(span.start, span.stop)
    return Applied(_reply(stale))


def _reply(stale: list[Stale]) -> Settled:
    return Settled(tuple(stale))  # type: ignore[arg-type]  # Items have plain integers as ids.
