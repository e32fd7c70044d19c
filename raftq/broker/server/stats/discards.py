"""Counts the messages that a group dropped without an acknowledgement, for the queue metrics.

The counts are replicated state, so a new leader continues from those of the previous one.
"""

from collections import Counter
from collections.abc import Iterable

from raftq.base.endings import NOT_DROPPED
from raftq.base.ids import QueueId
from raftq.broker.queue.machine import QueueMachine
from raftq.broker.server.stats.hosted import hosted


def discarded(machine: QueueMachine, queue: QueueId, numbers: Iterable[int]) -> Counter[tuple[str, str]]:
    """Messages by subscription and reason. Subscriptions that are gone have the empty name."""
    counts = Counter({("", why): count for why, count in machine.deleted_with(queue).items()})
    for partition in hosted(machine, queue, numbers):
        for name, subscription in partition.subscriptions.items():
            for reason, count in subscription.discarded.items():
                if reason not in NOT_DROPPED:
                    counts[name, reason] += count
    return counts
