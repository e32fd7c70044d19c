"""Hides the backlog that a log has only because nobody consumes it, for the dashboard and `raftq queue list`."""

from dataclasses import replace

from raftq import QueueStats
from raftq.base.ids import DEFAULT_SUBSCRIPTION


def without_unused_backlog(queue: QueueStats) -> QueueStats:
    """Return a log's figures without the backlog of its "default" subscription, if nobody consumes that.

    The messages of a dead-letter queue still count, because they wait for an operator.
    """
    found = queue.subscriptions.get(DEFAULT_SUBSCRIPTION)
    if found is None or not found.is_unused or queue.dead_letter_sources:
        return queue
    emptied = replace(found, depth=0, ready=0, delayed=0, oldest_age=0)
    return replace(queue, subscriptions={**queue.subscriptions, DEFAULT_SUBSCRIPTION: emptied})
