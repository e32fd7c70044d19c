"""Splits an operation on a queue into one request per group or partition, for `NodeCalls.gather`.

The first failure fails the whole operation, which is safe to retry.
"""

from collections.abc import Callable

from raftq.base.ids import GroupId, PartitionNumber
from raftq.base.wire import operations as ops
from raftq.broker.metadata import Queue


def by_group(queue: Queue) -> list[ops.InGroup]:
    """The queue's partitions in each of its groups."""
    numbers: dict[GroupId, list[int]] = {}
    for number, group in enumerate(queue.groups):
        numbers.setdefault(group, []).append(number)
    return [{"group": group, "queue": queue.queue, "partitions": numbers[group]} for group in numbers]


def each_partition(queue: Queue, header: Callable[[PartitionNumber], bytes]) -> list[ops.Call[ops.Count]]:
    """A command for every partition. A group refuses it if the queue has grown meanwhile."""
    whole = (queue.queue, len(queue.groups))
    return [
        ops.GROUP_PROPOSE(group=group, header=header(PartitionNumber(number)), whole=whole)
        for number, group in enumerate(queue.groups)
    ]
