"""Ends the deliveries that a seek has overtaken: those that were in flight when it began.

Such a delivery goes on, and blocks its keys, or two consumers would have one key at once.

Rules:
1. Its messages from the seek's target on come again when it ends, however it ends, and without a history. If an ack
   settled them, the subscription would get the others of their key again, but not these.
2. A message below the target can still be acknowledged. If it comes back instead, it is skipped.
3. What has expired or was removed meanwhile does not come again, so its ack settles it.
4. Nor does what only a former filter has matched. If it comes back, it is discarded as filtered.
"""

from raftq.base.endings import FILTERED, SOUGHT_PAST
from raftq.broker.queue.consuming.delivery_lookup import FoundDelivery
from raftq.broker.queue.journal import AGAIN
from raftq.broker.queue.state.partition import Partition
from raftq.broker.queue.state.subscription import Subscription
from raftq.broker.queue.structures.ranges import union
from raftq.broker.queue.structures.spans import MessageSpan, cut


def coming_again(partition: Partition, target: int, start: int, stop: int) -> list[tuple[int, int]]:
    """The parts of a range in flight that an ack does not settle after a seek to `target`."""
    first = partition.bounds.skip_trimmed(min(max(start, target), stop), stop)
    return list(partition.bounds.receivable(first, stop))


def ack(held: FoundDelivery, taken: list[MessageSpan]) -> list[MessageSpan]:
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
    """Discard the part of a returning span that is below the target, and return the rest as new."""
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
