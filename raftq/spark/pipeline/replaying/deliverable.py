"""Checks that consumers can get the messages that `raftq replay` has published.

A queue can store a message and never deliver it: as a duplicate, or because its timestamp is too old, it has
expired, or the queue is full. A subscription counts each of those as dead or discarded. If the counts grew only
by what filters do not want, nothing was lost. Otherwise the check looks for proof that the others were delivered
first, or were not replayed messages.
"""

from collections import Counter
from collections.abc import Mapping
from typing import NamedTuple

from raftq.broker.queue.structures.ranges import union
from raftq.client.results import SubscriptionCounts
from raftq.client.transport.queue_info import QueueInfo
from raftq.spark.client import PipelineClient


class SubscriptionOutcomes(NamedTuple):
    """A target partition's subscriptions before and after a replay."""

    before: Mapping[str, SubscriptionCounts]
    after: Mapping[str, SubscriptionCounts]
    filtered: Mapping[str, int] = {}
    """How many of the replayed messages each subscription does not want."""


async def find_problem(
    client: PipelineClient, queue: QueueInfo, partition: int, replayed: list[range], outcomes: SubscriptionOutcomes
) -> str | None:
    """Why consumers may not get the messages at the offsets `replayed`, or None."""
    if not replayed:
        return None
    config, (before, after, filtered) = queue.config, outcomes
    waiting_us = config.get("delay_us") or config.get("reorder_window_us", 0)
    if 0 < config.get("message_ttl_us", 0) <= waiting_us:
        return "its message_ttl ends before its messages become ready"
    if not after and config.get("retain") != "log":
        return "it has no subscription, so it keeps no message for consumers"
    ours, start = union((each.start, each.stop) for each in replayed), replayed[0].start
    # A subscription that began meanwhile also counts as discarded what the others had settled.
    for name in sorted(before.keys() & after.keys() or after):
        then, now = before.get(name, SubscriptionCounts()), after[name]
        intended = filtered.get(name, 0)
        unexplained = now.dead + now.discarded - then.dead - then.discarded - intended
        if unexplained <= 0:
            continue
        reasons = Counter[str]()
        async for offset, deliveries, reason in client.dead_offsets(queue, partition, name, start):
            if deliveries or not ours.overlaps(offset, offset + 1):
                unexplained -= 1
            else:
                reasons[reason] += 1
        if reasons:
            return (
                f"subscription {name!r} dead-lettered {reasons.total():,} replayed messages "
                f"without delivering them ({', '.join(sorted(reasons))})"
            )
        if unexplained > 0 and len(after) == 1:
            unsettled = await client.unsettled(queue, partition, start)
            parts = (part for each in unsettled for part in ours.covered(each.start, each.stop))
            pending = sum(high - low for low, high in parts)
            unexplained = min(unexplained, ours.count() - intended - pending)
        if unexplained > 0:
            return (
                f"subscription {name!r} discarded or dead-lettered up to {unexplained:,} replayed "
                "messages, for example for a known dedup id, a TTL or a size limit"
            )
    return None
