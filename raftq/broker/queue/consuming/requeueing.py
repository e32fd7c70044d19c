"""Decides what becomes of messages whose delivery ends without an ack: a retry, a dead letter or an expiry.

Nacks, visibility timeouts and disconnects all end here. Messages are handled as spans, runs of adjacent messages
with one delivery history.

Rules:
1. Only failures count against the delivery limit, so that restarting consumers dead-letters
   nothing. A failure is a nack (unless count=False), a timeout, or a disconnect without `goodbye`.
   A timeout or disconnect counts only against the oldest message of each delivery, or a slow batch would
   dead-letter messages that nobody has started. In a prefetched delivery, it counts against the started
   messages instead (`state.in_flight`). In an SQS queue, a timeout counts against all, as at Amazon.
2. At the limit, the same command dead-letters the message, so that no receive can take it again.
   A lease of an SQS queue leaves that to the next receive (`checked_sources`).
   A limit that nobody has asked for spares leases, which would vanish from an SQS client's counts, and the keyed
   messages of a queue ordered by key, whose key would go on without them.
3. Retention, removal by key and times to live leave a message in flight, where it can still be
   acknowledged. They take effect if it comes back, or it would be delivered again after its end.
   The message of a deleted key is discarded even if it is rejected, or a redrive would bring it back.
   Only in an SQS queue does an expiry end a lease at once (`administration.message_expiry`).
   A redriven message is spared those that came before its redrive, and retention (`Subscription.spared`).
4. A failed message waits for the nack's delay, or else for the subscription's backoff, which doubles with
   each failure up to `max_backoff`. A lease does not wait for the default backoff: SQS makes it visible at once.
5. None of this applies to a message that was skipped or redelivered in flight (`state.in_flight`). It becomes a dead
   letter, or ready as a new one, even after an ack.

A delivery is *overtaken* if it was in flight when a seek began. `skip_or_renew` has the rules for its end.
"""

from collections.abc import Iterable, Iterator
from itertools import groupby
from struct import Struct
from typing import Final, NamedTuple

from xxhash import xxh3_64_intdigest

from raftq.base import levels
from raftq.base.endings import (
    DELIVERY_LIMIT,
    FILTERED,
    KEY_DELETED,
    REJECTED,
    RETENTION,
    SKIPPED,
    SOUGHT_PAST,
    TTL_EXPIRED,
)
from raftq.broker.queue.config import BY_KEY, DISCARD, QueueConfig
from raftq.broker.queue.consuming.delivery_lookup import FoundDelivery, end_delivery
from raftq.broker.queue.effects import AGAIN, GIVEN_BACK, DeadLettered, Effect
from raftq.broker.queue.state.dead_letters import DeadSpan
from raftq.broker.queue.state.group import QueueGroupState
from raftq.broker.queue.state.in_flight import EXPIRED, INTERRUPTED, MarkedSpans
from raftq.broker.queue.state.partition import Partition
from raftq.broker.queue.state.subscription import Subscription
from raftq.broker.queue.structures.ranges import union
from raftq.broker.queue.structures.spans import HISTORY_ATTEMPTS, Attempt, MessageSpan, cut, last_error
from raftq.log.machine import Meta

NACKED = "nacked"
RELEASED = "released"
"""The stored outcome of a delivery that was requeued without a nack or a timeout, as after a disconnect."""
ACKED_AFTER_SKIP: Final = "its consumer acknowledged it after the skip"
"""The error of such a dead letter, which tells an operator that a redrive would handle it twice."""


def coming_again(partition: Partition, target: int, start: int, stop: int) -> list[tuple[int, int]]:
    """The parts of a range in flight that an ack does not settle after a seek to `target`."""
    first = partition.bounds.skip_trimmed(min(max(start, target), stop), stop)
    return list(partition.bounds.receivable(first, stop))


def ack_overtaken(held: FoundDelivery, taken: list[MessageSpan]) -> list[MessageSpan]:
    """Make the acknowledged spans ready that come again, and return the others, which the caller settles."""
    partition = held.partition
    subscription = held.subscription
    assert subscription.seek is not None, "a seek has overtaken the delivery"
    others = taken.copy()
    unwanted = union(subscription.seek.unwanted)
    for span in taken:
        again = coming_again(partition, subscription.seek.target, span.start, span.stop)
        for start, stop in [part for each in again for part in unwanted.missing(*each)]:
            cut(others, start, stop)
            attempt = (held.delivery, held.flight.session, span.delivery_count)
            partition.record("acked", subscription, start, stop, "", attempt)
            partition.record("redriven", subscription, start, stop, AGAIN)
            subscription.spared.take(start, stop)
            subscription.in_flight_messages -= stop - start
            subscription.ready_queue.requeue(MessageSpan(start, stop, 0, 0, ()))
    return others


def skip_or_renew(partition: Partition, subscription: Subscription, span: MessageSpan) -> list[MessageSpan]:
    """Discard the part of a returning span that is below the target, and return the rest as new.

    Such a delivery goes on, and blocks its keys, or two consumers would have one key at once.

    Rules:
    1. Its messages from the seek's target on come again when it ends, however it ends, and without a history. If an ack
       settled them, the subscription would get the others of their key again, but not these.
    2. A message below the target can still be acknowledged. If it comes back instead, it is skipped.
    3. What has expired or was removed meanwhile does not come again, so its ack settles it.
    4. Nor does what only a former filter has matched. If it comes back, it is discarded as filtered.
    """
    assert subscription.seek is not None, "a seek has overtaken the delivery"
    first = min(max(span.start, subscription.seek.target), span.stop)
    if span.start < first:
        partition.discard(subscription, span.start, first, SOUGHT_PAST)
        subscription.ready_queue.end(span.start, first)  # This unblocks its key.
    if first >= span.stop:
        return []
    unwanted = union(subscription.seek.unwanted)
    for part in unwanted.covered(first, span.stop):
        partition.discard(subscription, *part, FILTERED)
        subscription.ready_queue.end(*part)
    return [MessageSpan(*part, 0, 0, ()) for part in unwanted.missing(first, span.stop)]


class AttemptEnd(NamedTuple):
    """How a delivery attempt ended, if not with an ack."""

    outcome: str
    """The `Attempt.outcome` for the message's history."""
    error: str
    """Why the attempt failed, usually in the consumer's words; may be empty."""
    counts: bool
    """Whether it counts against the delivery limit."""
    reject: bool = False
    """Whether to dead-letter the message at once, whatever the limit."""
    due: int = 0
    """The earliest log time of the next delivery; 0 is at once."""


NOT_FAILED: Final = AttemptEnd(RELEASED, "", counts=False)
"""For messages that come back through no fault of their own, as when their consumer closes."""
_SUSPECTED: Final = AttemptEnd(INTERRUPTED, "", counts=False)
"""For messages that may never have reached the consumer's code before it hung or crashed."""

DELIVERY_WORK: Final = 5
"""The work of ending a delivery, apart from its spans; see `tick.STEP_WORK`."""

_ATTEMPT: Final = Struct("<IIQI")
"""What decides a backoff's jitter: the queue, partition, offset and number of failures."""


def time_out(state: QueueGroupState, meta: Meta, held: FoundDelivery) -> list[Effect]:
    """Requeue the spans of a delivery whose deadline has passed."""
    failure = AttemptEnd(EXPIRED, "", counts=True)
    if held.flight.started is not None:  # It is prefetched.
        return interrupt(state, meta, held, failure)
    if held.partition.config.is_sqs or not state.has(levels.OLDEST_TIMES_OUT):
        return requeue_rest(state, meta, held, failure)
    effects: list[Effect] = []
    if held.flight.deadline:  # It is 0 in the later steps of a large delivery, which must not blame another message.
        effects += blame_oldest(state, meta, held, failure)
    if held.flight.held:
        effects += requeue_rest(state, meta, held, _SUSPECTED)
    return effects


def blame_oldest(state: QueueGroupState, meta: Meta, held: FoundDelivery, failure: AttemptEnd) -> list[Effect]:
    """Requeue a delivery's oldest unsettled message with `failure`, as the one at which its consumer stopped."""
    oldest = held.flight.held[0].start
    blamed = cut(held.flight.held, oldest, oldest + 1)
    return requeue(state, meta, held, blamed, failure)


def interrupt(state: QueueGroupState, meta: Meta, held: FoundDelivery, failure: AttemptEnd) -> list[Effect]:
    """End a prefetched delivery: started messages get `failure`, the others only suspicion (`state.in_flight`)."""
    flight = held.flight
    started = [span for part in flight.started or () for span in cut(flight.held, *part)]
    effects = requeue(state, meta, held, started, failure) if started else []
    if flight.held:
        effects += requeue_rest(state, meta, held, _SUSPECTED)
    return effects


def requeue_rest(
    state: QueueGroupState, meta: Meta, held: FoundDelivery, ending: AttemptEnd = NOT_FAILED
) -> list[Effect]:
    """Requeue all spans that are left in the delivery, except those that are still compressed."""
    spans = held.flight.held  # The unacknowledged ones, apart from the compressed (`stored`).
    held.flight.held = []
    return requeue(state, meta, held, spans, ending)


def requeue(
    state: QueueGroupState, meta: Meta, held: FoundDelivery, taken: list[MessageSpan], ending: AttemptEnd
) -> list[Effect]:
    """Requeue, delay or dead-letter spans cut from a delivery. The caller has called `state.touch`."""
    if held.subscription.has_marks:
        marked = held.subscription.marks.divide(taken)
        if marked.skipped or marked.repeated:
            effects = _requeue_marked(state, meta, held, marked, ending)
            return effects + requeue(state, meta, held, marked.others, ending)
    if held.subscription.is_overtaken(held.delivery):
        return _requeue_overtaken(state, meta, held, taken, ending)
    partition = held.partition
    subscription = held.subscription
    flight = held.flight
    now = meta.log_time
    attempt = Attempt(held.delivery, flight.session, flight.since, now, ending.outcome, ending.error)
    config = subscription.config
    is_sqs = config.is_sqs
    is_lease = not flight.session
    # 0 is no limit here: for a lease of an SQS queue, the next receive applies it (rule 2).
    limit = 0 if is_lease and (is_sqs or config.is_limit_unasked) else partition.delivery_limit(subscription)
    spares_keyed = config.is_limit_unasked and config.ordering == BY_KEY
    if spares_keyed and ending.counts:
        taken = list(_split_at_limit(partition, taken, limit))
    backs_off = ending.counts and config.backoff_us and not (is_lease and config.has_default_pause)
    dead: list[MessageSpan] = []
    dead_lettered: list[DeadLettered] = []
    reason = REJECTED if ending.reject else DELIVERY_LIMIT
    # With per-key ordering, finishing a message may unblock others.
    wakes_receivers = bool(partition.freed_in(subscription))
    needs_timer = False

    for start, stop, delivery_count, failures, history in taken:
        failures += ending.counts
        if is_sqs and len(history) >= HISTORY_ATTEMPTS:
            # SQS reports the time of the first receive.
            first, _forgotten, *later = history
            history = (first, *later, attempt)
        else:
            history = (*history[1 - HISTORY_ATTEMPTS :], attempt)
        span = MessageSpan(start, stop, delivery_count, failures, history)
        subscription.in_flight_messages -= stop - start
        is_at_limit = ending.counts and 0 < limit <= failures
        if ending.reject or (is_at_limit and not (spares_keyed and _has_key(partition, start))):
            if partition.journal is not None:  # Only a replay for inspection keeps one.
                _record_end(held, span, ending, due=None)
            dead.append(span)
            continue
        due = ending.due
        if not due and backs_off:
            due = now + _backoff(partition, config, span)
        if partition.journal is not None:
            _record_end(held, span, ending, due=max(due, now))
        for piece in _still_deliverable(partition, subscription, span, now, dead_lettered):
            if due > now:
                needs_timer |= subscription.delay(due, piece)
                if partition.skips_retries:  # Eviction from a full queue must pass over it.
                    partition.backlog.unevictable.include(piece.start, piece.stop)
            else:
                subscription.ready_queue.requeue(piece)
                wakes_receivers = True

    if needs_timer:
        state.watch_delayed(partition, subscription)
    # A nack requeues in two calls, and the first may have removed the delivery already.
    if not (flight.held or flight.stored) and held.delivery in subscription.in_flight:
        end_delivery(state, held)
    if partition.bounds.deleted_in_use and state.has(levels.DELETED_FAILURES):
        dead = [part for span in dead for part in _unless_deleted(partition, subscription, span)]
    for span in dead:
        dead_lettered.append(dead_letter(partition, subscription, span, reason, ending.error, now))
        subscription.ready_queue.end(span.start, span.stop)  # This unblocks its key.
    partition.trim()
    return [*(subscription.available if wakes_receivers else ()), *dict.fromkeys(dead_lettered)]


def _requeue_marked(
    state: QueueGroupState, meta: Meta, held: FoundDelivery, marked: MarkedSpans, ending: AttemptEnd
) -> list[Effect]:
    """Dead-letter or renew the marked spans that return from a delivery (rule 5)."""
    partition = held.partition
    subscription = held.subscription
    now = meta.log_time
    attempt = Attempt(held.delivery, held.flight.session, held.flight.since, now, ending.outcome, ending.error)
    dead_lettered: list[DeadLettered] = []
    for span in marked.skipped:
        _record_end(held, span, ending, due=None)
        history = (*span.history[1 - HISTORY_ATTEMPTS :], attempt)
        dead_lettered += _skip(held, span._replace(history=history), ending.error, now)
    for span in marked.repeated:
        _record_end(held, span, ending, due=now)
        _end_mark(subscription, span)
        renewed = MessageSpan(span.start, span.stop, 0, 0, ())
        for piece in _still_deliverable(partition, subscription, renewed, now, dead_lettered):
            subscription.ready_queue.requeue(piece)
    state.apply_cost += len(marked.skipped) + len(marked.repeated)
    return [*subscription.available, *dict.fromkeys(dead_lettered)]


def ack_marked(meta: Meta, held: FoundDelivery, taken: list[MessageSpan], effects: list[Effect]) -> list[MessageSpan]:
    """Dead-letter or renew the marked ones of the acknowledged spans (rule 5), and return the others.

    What has expired or was removed meanwhile cannot come again, so it is among those.
    """
    partition = held.partition
    subscription = held.subscription
    marked = subscription.marks.divide(taken)
    for span in marked.skipped:
        _take_ack_back(held, span)
        effects += _skip(held, span, ACKED_AFTER_SKIP, meta.log_time)
    for span in marked.repeated:
        subscription.marks = subscription.marks.without(span.start, span.stop)
        rest = [span]
        for start, stop in coming_again(partition, 0, span.start, span.stop):
            [part] = cut(rest, start, stop)
            _take_ack_back(held, part)
            _end_mark(subscription, part)
            subscription.ready_queue.requeue(MessageSpan(start, stop, 0, 0, ()))
            effects += subscription.available
        marked.others.extend(rest)
    return marked.others


def _take_ack_back(held: FoundDelivery, span: MessageSpan) -> None:
    """Record an ack that does not settle its span."""
    attempt = (held.delivery, held.flight.session, span.delivery_count)
    held.partition.record("acked", held.subscription, span.start, span.stop, "", attempt)
    held.partition.record("redriven", held.subscription, span.start, span.stop, AGAIN)
    held.subscription.spared.take(span.start, span.stop)


def _end_mark(subscription: Subscription, span: MessageSpan) -> None:
    subscription.marks = subscription.marks.without(span.start, span.stop)
    subscription.in_flight_messages -= span.stop - span.start


def _skip(held: FoundDelivery, span: MessageSpan, error: str, now: int) -> list[DeadLettered]:
    partition = held.partition
    subscription = held.subscription
    _end_mark(subscription, span)
    dead_lettered = []
    for part in _unless_deleted(partition, subscription, span):
        dead_lettered.append(dead_letter(partition, subscription, part, SKIPPED, error, now))
        subscription.ready_queue.end(part.start, part.stop)  # This unblocks its key.
    return dead_lettered


def _requeue_overtaken(
    state: QueueGroupState, meta: Meta, held: FoundDelivery, taken: list[MessageSpan], ending: AttemptEnd
) -> list[Effect]:
    """Requeue spans of a delivery from before a seek. No failure counts, and no delay applies."""
    partition = held.partition
    subscription = held.subscription
    dead_lettered: list[DeadLettered] = []
    for span in taken:
        subscription.in_flight_messages -= span.stop - span.start
        if partition.journal is not None:
            _record_end(held, span, ending, due=meta.log_time)
        for renewed in skip_or_renew(partition, subscription, span):
            for piece in _still_deliverable(partition, subscription, renewed, meta.log_time, dead_lettered):
                subscription.ready_queue.requeue(piece)
    if not (held.flight.held or held.flight.stored) and held.delivery in subscription.in_flight:
        end_delivery(state, held)
    partition.trim()
    return [*subscription.available, *dict.fromkeys(dead_lettered)]


def _split_at_limit(partition: Partition, spans: list[MessageSpan], limit: int) -> Iterator[MessageSpan]:
    """Split the spans that one more failure takes to the limit, so that all or none of a part's messages have keys."""
    assert partition.traits.keys is not None, "the queue is ordered by key"
    for span in spans:
        if not 0 < limit <= span.failures + 1:
            yield span
            continue
        start = span.start
        for _, run in groupby(partition.traits.keys.values(span.start, span.stop), bool):
            stop = start + len(list(run))
            yield span._replace(start=start, stop=stop)
            start = stop


def _has_key(partition: Partition, offset: int) -> bool:
    assert partition.traits.keys is not None, "the queue is ordered by key"
    return partition.traits.keys.get(offset) != 0


def _record_end(held: FoundDelivery, span: MessageSpan, ending: AttemptEnd, due: int | None) -> None:
    """Add the end of an attempt to the journal. `due` is None if no other attempt follows."""
    is_given_back = ending.outcome == NACKED and not ending.counts and not ending.error
    kind = GIVEN_BACK if is_given_back else ending.outcome
    ended = (held.delivery, held.flight.session, span.delivery_count)
    held.partition.record(kind, held.subscription, span.start, span.stop, ending.error, ended, due)


def _backoff(partition: Partition, config: QueueConfig, span: MessageSpan) -> int:
    """Exponential backoff in microseconds, less up to half as jitter.

    The jitter spreads out retries. It is a hash, because every replica must compute the same time.
    """
    longest = min(config.backoff_us << min(span.failures - 1, 40), config.longest_pause_us)
    attempt = _ATTEMPT.pack(partition.queue, partition.number, span.start, span.failures)
    return longest - xxh3_64_intdigest(attempt) % (longest // 2 + 1)


def _unless_deleted(partition: Partition, subscription: Subscription, span: MessageSpan) -> list[MessageSpan]:
    """Return the parts of a span that can become dead letters; discard those of deleted keys (rule 3)."""
    deleted = partition.bounds.deleted_in_use
    kept = []
    for part, is_spared in subscription.by_sparing(span):
        if is_spared:
            kept.append(part)
            continue
        kept += [part._replace(start=start, stop=stop) for start, stop in deleted.missing(part.start, part.stop)]
        for start, stop in list(deleted.covered(part.start, part.stop)):
            partition.discard(subscription, start, stop, KEY_DELETED)
            subscription.ready_queue.end(start, stop)
    return kept


def _still_deliverable(
    partition: Partition, subscription: Subscription, span: MessageSpan, now: int, dead_lettered: list[DeadLettered]
) -> list[MessageSpan]:
    """Return the parts of a span that can be requeued; discard or dead-letter the rest (rule 3)."""
    deliverable = []
    for part, is_spared in subscription.by_sparing(span):
        deliverable += [part] if is_spared else _unless_ended(partition, subscription, part, now, dead_lettered)
    return deliverable


def _unless_ended(
    partition: Partition, subscription: Subscription, span: MessageSpan, now: int, dead_lettered: list[DeadLettered]
) -> list[MessageSpan]:
    start = span.start
    stop = span.stop
    if start < partition.bounds.trimmed:  # A trim or `retain_bytes` has ended what is below.
        start = partition.bounds.skip_trimmed(start, stop)
        partition.discard(subscription, span.start, start, RETENTION)
        subscription.ready_queue.end(span.start, start)
    remaining: Iterable[tuple[int, int]] = ((start, stop),)
    if partition.bounds.removed:
        for low, high in partition.discard_removed(subscription, start, stop):
            subscription.ready_queue.end(low, high)
        remaining = partition.bounds.removed.missing(start, stop)
    deliverable = []
    for part in remaining:
        # Annulled messages must not be delivered again, as when they have expired in flight.
        for low, high in partition.bounds.annulled.covered(*part):
            expired = span._replace(start=low, stop=high)
            dead_lettered += expire(partition, subscription, expired, now)
            subscription.ready_queue.end(low, high)
        for low, high in partition.bounds.annulled.missing(*part):
            deliverable.append(span._replace(start=low, stop=high))
    return deliverable


def expire(partition: Partition, subscription: Subscription, span: MessageSpan, now: int) -> tuple[DeadLettered, ...]:
    """Discard or dead-letter messages whose time to live has passed."""
    if partition.config.on_expiry == DISCARD:
        partition.discard(subscription, span.start, span.stop, TTL_EXPIRED)
        return ()
    return (dead_letter(partition, subscription, span, TTL_EXPIRED, "", now),)


def dead_letter(
    partition: Partition, subscription: Subscription, span: MessageSpan, reason: str, error: str, now: int
) -> DeadLettered:
    """Turn a span into dead letters. The caller has taken it out of its delivery or ready queue."""
    start, stop, delivery_count, _, history = span
    if not error:
        # An expiry has no error text, so keep the last one that a consumer reported.
        error = last_error(history)
    dead = DeadSpan(start, stop, reason, error, delivery_count, now, history)
    subscription.dead.add(dead)
    partition.record("dead", subscription, start, stop, reason, (0, 0, delivery_count))
    partition.backlog.finish(subscription, start, stop)
    return DeadLettered(partition.queue, partition.number, subscription.name, reason)
