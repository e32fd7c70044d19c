"""Tells a leader whether a partition has changed, without reading it. Not replicated."""

from raftq.queue.state.partition import Partition


class Revisions:
    """Numbers the states of partitions. `State.touch` calls `keep`, as it does for an open snapshot."""

    def __init__(self, first: int) -> None:
        self._next = first
        self._unchanged: dict[object, int] = {}

    def keep(self, item: object) -> None:
        self._unchanged.pop(item, None)

    def of(self, partition: Partition) -> int:
        """The same number as at the last call only if nothing has changed since."""
        self._next += 1
        return self._unchanged.setdefault(partition, self._next)
