"""Tracks which partitions of a group are in use, so that the leader's periodic work can skip the idle ones.

A partition is *at rest* while the log has none of its messages and no command has changed it. This module also
tells each background task which queues have changed since it last looked. `PartitionRevisions` numbers the states of a
partition, so that a leader can tell whether it has changed without reading it.

None of this is in snapshots. Replicas may differ in it, so it must never affect what a command decides.
"""

from collections.abc import Iterator
from typing import Final

from raftq.base.ids import QueueId
from raftq.broker.queue.state.partition import Partition

_Key = tuple[int, int]
_UNREAD_MIN: Final = 1_000
"""A caller of `take_changed` is forgotten once its unread changes exceed the number of partitions by this much."""
IDS_MIN: Final = 64
"""Fewer dedup ids in a partition are not worth a command to drop them."""


class PartitionActivity:
    """The active and the idle partitions of one group. Each partition in service is either in `active` or at rest."""

    __slots__ = ("_readers", "_resting", "active", "changed", "resting_with_ids")

    def __init__(self) -> None:
        self.active: dict[_Key, Partition] = {}
        self._resting: dict[int, dict[Partition, None]] = {}
        """The partitions at rest, by `audit_retention`, which is all that log truncation needs of them."""
        self.resting_with_ids: dict[_Key, None] = {}
        """The partitions at rest that still have enough dedup ids to be worth a cleanup."""
        self._readers: dict[str, dict[QueueId, None]] = {}
        """By the name of each caller of `take_changed`, the queues that have changed since its last call."""
        self.changed: list[dict[QueueId, None]] = []
        """The values of `_readers` as a list, which `QueueGroupState.touch` iterates."""

    def add(self, key: _Key, partition: Partition) -> None:
        self.active[key] = partition
        self.note_change(partition.queue)

    def remove(self, partition: Partition) -> None:
        self.wake(partition)
        del self.active[partition.queue, partition.number]
        self.note_change(partition.queue)
        # A caller that has stopped polling would otherwise collect deleted queues for ever.
        most = _UNREAD_MIN + len(self.active) + sum(map(len, self._resting.values()))
        self._readers = {name: each for name, each in self._readers.items() if len(each) <= most}
        self.changed = list(self._readers.values())

    def rest(self, partition: Partition) -> None:
        if self.active.pop((partition.queue, partition.number), None) is not None:
            self._resting.setdefault(partition.config.audit_retention_us, {})[partition] = None
            if len(partition.dedup) >= IDS_MIN:
                self.resting_with_ids[partition.queue, partition.number] = None

    def wake(self, partition: Partition) -> None:
        """Make a partition active if it is at rest. Call this before its configuration changes."""
        retention = partition.config.audit_retention_us
        if partition in (alike := self._resting.get(retention, {})):
            del alike[partition]
            self.resting_with_ids.pop((partition.queue, partition.number), None)
            if not alike:
                del self._resting[retention]
            self.active[partition.queue, partition.number] = partition

    def resting_samples(self) -> Iterator[Partition]:
        """One partition at rest for each audit retention that they have."""
        return (next(reversed(alike)) for alike in self._resting.values())

    def note_change(self, queue: QueueId) -> None:
        for changed in self.changed:
            changed[queue] = None

    def take_changed(self, reader: str) -> list[QueueId] | None:
        """The queues that have changed since the reader's last call; None if that is unknown."""
        changed = self._readers.get(reader)
        if changed is None:
            self._readers[reader] = {}
            self.changed = list(self._readers.values())
            return None
        taken = list(changed)
        changed.clear()
        return taken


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
