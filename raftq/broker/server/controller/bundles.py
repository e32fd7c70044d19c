"""Finds the bundles of partitions that must move together, for the planner and the checks of partition moves.

A transaction cannot span Raft groups. So partitions stay together if their queues are colocated, or if
transactions use them together. Queues that transactions have linked form a family
(`broker/metadata/transactions.py`). If a family's partitions match by number, those of one number stay together.
In any other family, all its partitions that share a group stay together.
"""

from collections.abc import Hashable, Iterable, Iterator, Sequence

from raftq.base.ids import GroupId, PartitionNumber, QueueId
from raftq.base.placement.partitions import Part
from raftq.base.text.plurals import abridged
from raftq.broker.metadata import MetadataMachine, Queue, transactions


class _DisjointSets:
    """Union-find."""

    def __init__(self) -> None:
        self._parents: dict[Hashable, Hashable] = {}

    def root(self, key: Hashable) -> Hashable:
        path = []
        while key in self._parents:
            path.append(key)
            key = self._parents[key]
        self._parents.update(dict.fromkeys(path, key))
        return key

    def join(self, one: Hashable, other: Hashable) -> None:
        if (one := self.root(one)) != (other := self.root(other)):
            self._parents[one] = other


class PartitionTies:
    """Which partitions must stay in one group, in one version of the metadata."""

    def __init__(self, metadata: MetadataMachine, *, of_transactions: bool = True) -> None:
        self._queues = metadata.queues()
        self._use = dict(metadata.transaction_use) if of_transactions else {}
        self._colocations = _DisjointSets()
        self._colocated: set[str] = set()
        self._families: dict[QueueId, list[Queue]] = {}
        for queue in [q for q in self._queues if "colocate_with" in q.config or q.queue in self._use]:
            if base := queue.config.get("colocate_with"):
                self._colocations.join(queue.name, base)
                self._colocated |= {queue.name, base}
            if (row := self._use.get(queue.queue)) is not None:
                self._families.setdefault(row.family, []).append(queue)
        self._whole = {key for key, queues in self._families.items() if not self._match(queues)}

    def _match(self, queues: Sequence[Queue]) -> bool:
        """Whether it is enough that these queues' partitions of the same number stay together."""
        first, reach = queues[0], self._use[queues[0].queue].reach
        if reach == transactions.ANY_NUMBERS or any(q.groups != first.groups for q in queues):
            return False
        # A program that asked for colocation expects its batches to come from one group.
        roots = {self._colocations.root(queue.name) for queue in queues}
        is_colocated = len(roots) == 1 and first.name in self._colocated
        return reach == transactions.ONE_NUMBER or is_colocated

    def bundles(self) -> Iterator[tuple[GroupId, tuple[Part, ...]]]:
        """Every partition once, with those that move with it."""
        return self._bundles(self._queues)

    def _bundles(self, queues: Sequence[Queue]) -> Iterator[tuple[GroupId, tuple[Part, ...]]]:
        classes, tied = _DisjointSets(), []
        for queue in queues:
            row, base = self._use.get(queue.queue), queue.config.get("colocate_with")
            for number, group in enumerate(queue.groups):
                part = (queue.queue, PartitionNumber(number))
                if row is None and queue.name not in self._colocated:
                    yield group, (part,)
                    continue
                tied.append((group, part))
                for name in (queue.name, base or queue.name):
                    classes.join(part, (name, number, group))
                if row is not None:
                    is_whole = row.family in self._whole
                    classes.join(part, (row.family, None if is_whole else number, group))
        found: dict[tuple[GroupId, Hashable], list[Part]] = {}
        for group, part in tied:
            found.setdefault((group, classes.root(part)), []).append(part)
        yield from ((group, tuple(parts)) for (group, _), parts in found.items())

    def bundle_of(self, part: Part) -> tuple[Part, ...]:
        tied = [q for q in self._queues if q.queue in self._use or q.name in self._colocated]
        return next((parts for _, parts in self._bundles(tied) if part in parts), (part,))

    def notes(self) -> Iterator[str]:
        """What transactions keep together, beyond what `colocate_with` does."""
        for family, queues in self._families.items():
            names = listed(queue.name for queue in queues)
            if family in self._whole and any(len(queue.groups) > 1 for queue in queues):
                yield f"the partitions of {names} stay together, because transactions span them"
            elif len({self._colocations.root(queue.name) for queue in queues}) > 1:
                yield f"matching partitions of {names} stay together, because transactions span them"


def listed(names: Iterable[str]) -> str:
    """At most five of the queue names, for a message."""
    quoted = [repr(name) for name in dict.fromkeys(names)]
    return abridged(quoted, 5)
