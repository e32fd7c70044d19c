"""Tells whether a subscription still needs the records of its latest seek, which copies otherwise leave out."""

from raftq.broker.queue.state.subscription import Subscription
from raftq.broker.queue.state.sweeps import SEEK


def is_in_seek(subscription: Subscription) -> bool:
    """Whether a seek has yet to reach a partition, is running here, or has overtaken a delivery that goes on."""
    if subscription.seek_order is not None and subscription.seek_order.is_open:
        return True
    if subscription.seek is None:
        return False
    oldest = next(subscription.in_flight.heads(), None)
    return subscription.is_running(SEEK) or (oldest is not None and subscription.is_overtaken(oldest[0]))
