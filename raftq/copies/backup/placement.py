"""Places restored and standby queues so that transactions across them still work, which needs their partitions
in one Raft group.

Queues are related if a transaction or `colocate_with` connects them, directly or through others. Their
partitions that shared a group share one again. If all transactions stayed within one partition number,
that is needed only among the partitions of each number.
"""

from collections import defaultdict
from collections.abc import Iterator, Sequence
from typing import Final

from raftq.base.wire import operations as ops
from raftq.copies.backup.repository import SavedQueue

_ONE_NUMBER: Final = 1
"""The `reach` of transactions that each needed only the partitions of one number."""


def _related(queues: Sequence[SavedQueue]) -> Iterator[list[SavedQueue]]:
    """Each set of related queues that a transaction has used."""
    by_key: dict[int | str, list[SavedQueue]] = defaultdict(list)
    for queue in queues:
        for key in _keys(queue):
            by_key[key].append(queue)
    seen: set[int] = set()
    for first in queues:
        found, pending = [], [first] if first.family else []
        while pending:
            if (queue := pending.pop()).id not in seen:
                seen.add(queue.id)
                found.append(queue)
                pending += [other for key in _keys(queue) for other in by_key.pop(key, ())]
        if found:
            yield found


def _keys(queue: SavedQueue) -> list[int | str]:
    return [key for key in (queue.name, queue.config.get("colocate_with"), queue.family) if key]


class RestorePlacement:
    """Tracks the groups of the related queues that exist so far, and derives where the next must go."""

    def __init__(self, queues: Sequence[SavedQueue]) -> None:
        self.related: dict[int, list[SavedQueue]] = {}
        """By saved id. A queue is related to itself."""
        self._sets: dict[int, list[int]] = {}
        """By saved id, a number for each partition. Those with the same number belong in one group."""
        self._groups: dict[int, int] = {}
        """By such a number."""
        self._members: dict[int, int] = {}
        """For each saved `family` (queues that share transactions), the id of one of them in the cluster."""
        numbers: dict[tuple[int, int, int], int] = {}
        for related in _related(queues):
            first = related[0]
            by_number = all(q.reach <= _ONE_NUMBER and q.groups == first.groups for q in related)
            for queue in related:
                self.related[queue.id] = related
                self._sets[queue.id] = [
                    numbers.setdefault((first.id, group, at if by_number else 0), len(numbers))
                    for at, group in enumerate(queue.groups)
                ]

    def ties(self, saved: SavedQueue) -> ops.QueueTies | None:
        """Return the placement constraints to create the queue with; None if it has none."""
        if (sets := self._sets.get(saved.id)) is None:
            return None
        return {
            "sets": sets,
            "groups": [self._groups.get(each, 0) for each in sets],
            "used_with": self._members.get(saved.family, 0),
            "reach": saved.reach,
        }

    def add(self, saved: SavedQueue, queue: ops.QueueDefinition, *, ties: bool = True) -> bool:
        """Note the cluster's queue that stands for `saved`. Returns whether it is where it belongs.

        Without `ties`, later queues are placed with it, but moves need not keep them together.
        """
        if saved.family and ties:
            self._members.setdefault(saved.family, queue["id"])
        pairs = zip(self._sets.get(saved.id, ()), queue["partitions"], strict=False)
        fits = [self._groups.setdefault(at, each["group"]) == each["group"] for at, each in pairs]
        return all(fits)
