"""Discards the ready and delayed messages below a log's floor, a step at a time. Redriven ones are spared."""

from itertools import islice

from raftq.base.endings import RETENTION
from raftq.broker.queue.state.group import QueueGroupState
from raftq.broker.queue.state.partition import Partition
from raftq.broker.queue.state.subscription import Subscription


def step_end(partition: Partition, subscription: Subscription, start: int, most: int) -> int:
    """Return an end, at most the floor, that limits a step from `start` to about `most` spans of each kind."""
    stop = subscription.reach(start, partition.bounds.floor, partition.timers.scheduled.waiting, most)
    stop, _ = next(islice(subscription.spared.covered(start, stop), most, None), (stop, stop))
    return stop


def discard_waiting(
    state: QueueGroupState, partition: Partition, subscription: Subscription, start: int, stop: int
) -> int:
    """Take one step, and return the number of messages discarded."""
    parts = list(subscription.spared.missing(start, stop)) if subscription.spared else [(start, stop)]
    waiting = [span for part in parts for span in state.withdraw(partition, subscription, *part)]
    return partition.discard_all(subscription, waiting, RETENTION)
