"""Indexes of the queues, which the metadata state machine keeps for a node's local reads.

No command reads them, so a dry run (`draft.py`) needs no copy.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Iterable
from typing import Literal

from raftq.base.ids import GroupId, QueueId
from raftq.broker.metadata.forwarding import target_of
from raftq.broker.metadata.name_index import NameIndex
from raftq.broker.metadata.records import Queue
from raftq.broker.metadata.tables import QueueChange

_Key = tuple[Literal["target"], str] | tuple[Literal["work"], GroupId] | tuple[Literal["growing"]]


def _keys(queue: Queue) -> list[_Key]:
    keys: list[_Key] = []
    if target := target_of(queue):
        keys.append(("target", target))
    if queue.state != "active":
        reports = zip(queue.groups, queue.reported, strict=True)
        behind = dict.fromkeys(group for group, version in reports if version != queue.version)
        keys += [("work", group) for group in behind]
        if queue.adding:
            keys.append(("growing",))
    return keys


class QueueIndex:
    """The ids of the queues in order, by their dead-letter queue, and by what they wait for."""

    def __init__(self) -> None:
        self._ids: list[QueueId] = []
        self._by_key: dict[_Key, dict[QueueId, None]] = {}
        self.partitions = 0
        self.names: NameIndex | None = None
        """Built on first use."""

    def note(self, change: QueueChange) -> None:
        """Update the indexes for a queue that was created, changed or deleted."""
        before, after = change
        size = len(after.groups) if after else None
        self.partitions += (size or 0) - (len(before.groups) if before else 0)
        if self.names and (queue := after or before):
            self.names.put(queue.name, size)
        if before is not None:
            if after is None:
                del self._ids[bisect_left(self._ids, before.queue)]
            for key in _keys(before):
                del self._by_key[key][before.queue]
                if not self._by_key[key]:
                    del self._by_key[key]
        if after is not None:
            if before is None:
                self._ids.append(after.queue)  # Ids ascend.
            for key in _keys(after):
                self._by_key.setdefault(key, {})[after.queue] = None

    def next_after(self, queue: int) -> QueueId | None:
        position = bisect_right(self._ids, queue)
        return self._ids[position] if position < len(self._ids) else None

    def forwarding_to(self, name: str) -> Iterable[QueueId]:
        return self._by_key.get(("target", name), ())

    def waiting_for(self, group: GroupId) -> list[QueueId]:
        """Return the queues with a partition that the group has yet to report on, by id."""
        return sorted(self._by_key.get(("work", group), ()))

    def growing(self) -> list[QueueId]:
        return sorted(self._by_key.get(("growing",), ()))
