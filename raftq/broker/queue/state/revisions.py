"""Gives each state of a partition a number, so that a leader can tell whether it has changed without reading it.

The numbers are local to one node, and are not replicated.
"""

from raftq.broker.queue.state.partition import Partition


class PartitionRevisions:
    """Numbers the states of partitions. `QueueGroupState.touch` calls `keep`, as it does for an open snapshot."""

    def __init__(self, first: int) -> None:
        self._next = first
        self._unchanged: dict[object, int] = {}

    def keep(self, item: object) -> None:
        self._unchanged.pop(item, None)

    def of(self, partition: Partition) -> int:
        """Return the partition's number. It equals that of the last call only if nothing has changed since."""
        self._next += 1
        return self._unchanged.setdefault(partition, self._next)
