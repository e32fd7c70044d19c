"""Tells the leader when to raise its group's feature level unasked, because a queue would deliver wrongly below it.

Only leaders use these conditions, so they can change without a feature level. They must be narrow, since older
tools cannot replay the log afterwards, and cheap, since they are tested after every entry.
"""

from raftq.base import levels
from raftq.broker.queue.consuming import bulk_expiry
from raftq.broker.queue.state.group import QueueGroupState


def needed_rule(state: QueueGroupState) -> levels.Rule | None:
    """Return a feature that the group's queues need, and whose feature level is not active."""
    if not state.has(levels.FULL_KEY_SCANS) and state.scans.may_miss_messages():
        return levels.FULL_KEY_SCANS
    if not state.has(levels.BULK_EXPIRY) and bulk_expiry.is_far_behind(state):
        return levels.BULK_EXPIRY
    return None
