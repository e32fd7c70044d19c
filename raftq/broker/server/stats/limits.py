"""Tells which delivery limit keeps a subscription's ready messages waiting, for `why` and the metrics."""

from raftq.broker.queue.delivery_limits import NANOS
from raftq.broker.queue.ordering.fair import FairQueue
from raftq.broker.queue.state.subscription import Subscription
from raftq.broker.queue.state.throttle import DELIVERY_RATE, PAUSED


def holding_limit(subscription: Subscription, log_time: int) -> str:
    """Return "paused", the name of the option that keeps ready messages waiting, or ""."""
    limit, throttle, ready = (subscription.limit_reached(), subscription.throttle, subscription.ready_queue)
    if limit != PAUSED and not ready.messages:
        return ""
    rate = throttle.limits.rate if throttle else None
    if limit == DELIVERY_RATE and throttle and rate and throttle.room(0):
        # A bucket that is not empty has no timer, so its state does not show what it has regained.
        tokens = rate.tokens(throttle.full_at, max(log_time * NANOS, throttle.now))
        if 2 * tokens >= rate.burst:
            return ready.reached() if isinstance(ready, FairQueue) else ""
    return limit
