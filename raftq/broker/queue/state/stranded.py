"""Finds and recovers the messages that a queue ordered by key counts as ready, but would never deliver.

Such a queue sorts new messages into per-key FIFOs by scanning a range of offsets (`ordering.per_key`). A message
that is dead-lettered as it is published does not extend that range. If it is redriven below feature level 8 while
it is still the newest, it is stranded: it is in no FIFO, and no scan reaches it. The group recovers such messages
when it activates that feature level.
"""

from itertools import chain

from raftq.broker.queue.ordering.per_key import PerKeyQueue
from raftq.broker.queue.state.partition import Partition
from raftq.broker.queue.state.subscription import Subscription
from raftq.broker.queue.structures.ranges import union


def recover(partition: Partition) -> None:
    """Enqueue the stranded messages of a partition as it reaches feature level 8. Call `touch` on it first."""
    for subscription in partition.subscriptions.values():
        ready_queue = subscription.ready_queue
        if not isinstance(ready_queue, PerKeyQueue):
            continue
        if _outside_fifos(subscription, ready_queue) > ready_queue.unscanned:
            missing = union(subscription.finished.missing(subscription.start, partition.next_offset))
            for span in chain(ready_queue.spans(), subscription.outstanding()):
                missing.take(span.start, span.stop)
            for start, stop in missing:
                ready_queue.recover(start, stop)


def _outside_fifos(subscription: Subscription, ready_queue: PerKeyQueue) -> int:
    """Count the ready and scheduled messages that are unscanned or stranded."""
    return ready_queue.messages + subscription.scheduled_messages - ready_queue.in_fifos
