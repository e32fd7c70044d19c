"""Estimates the rate at which messages arrive for a subscription with a filter, for `raftq queue why`.

Publishes are counted by partition. Compared with that rate, a subscription that wants a tenth of the
messages would seem to fall behind while it catches up.
"""

from raftq.base.endings import FILTERED
from raftq.broker.queue.state.partition import Partition
from raftq.broker.server.stats.rates import WINDOW_SECONDS, RateCounters


def wanted_rate(counters: RateCounters, partition: Partition, name: str) -> float:
    """The partition's publish rate, times the share of its latest messages that the filter has passed."""
    subscription = partition.subscriptions.get(name)
    if subscription is None:
        return 0.0
    published = counters.rates(partition.queue, partition.number, name).published
    stop = partition.jumps.skip_back(partition.next_offset)
    recorded_from = partition.bounds.skip_truncated(max(subscription.start, subscription.filtered_from))
    after_jumps = max((jump.stop for jump in partition.jumps if jump.stop < stop), default=0)
    start = max(stop - round(published * WINDOW_SECONDS), recorded_from, after_jumps)
    if start >= stop:  # It has finished all of them, so they leave as fast as they arrive.
        return min(published, counters.rates(partition.queue, partition.number, name).settled)
    ranges = subscription.discarded_ranges.get(FILTERED)
    filtered = ranges.count_between(start, stop) if ranges else 0
    return published * (1 - filtered / (stop - start))
