"""Says how long a partition's expired messages may gather before a tick ends them, with `levels.JOINT_EXPIRY`.

Meanwhile they still count as waiting. A receive does not deliver them (`consuming/overdue.py`).
"""

from typing import Final

from raftq.base import levels
from raftq.base.limits import SECOND
from raftq.broker.queue.state.partition import Partition

MANY_SUBSCRIPTIONS = 16
_US_PER_SUBSCRIPTION: Final = 5_000
"""About a hundred times the cost of visiting one, so that expiry takes about a hundredth of a core."""
_SLACK_US_MAX: Final = SECOND


def expiry_slack_us(level: int, partition: Partition) -> int:
    """It is 0 unless the partition expires its messages jointly. SQS's expiry also ends leases, which cannot wait."""
    count = len(partition.subscriptions)
    if count < MANY_SUBSCRIPTIONS or partition.config.is_sqs or not levels.JOINT_EXPIRY.at(level):
        return 0
    return min(count * _US_PER_SUBSCRIPTION, _SLACK_US_MAX)


def has_gathered_expiries(level: int, partition: Partition, now: int) -> bool:
    """Whether the partition has expired messages for which no tick need have come yet."""
    if not expiry_slack_us(level, partition):
        return False
    expiry = partition.timers.next_expiry()
    return expiry is not None and expiry[0] <= now
