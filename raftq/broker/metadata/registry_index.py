"""Indexes for reading the federation registry: its queues by revision and name, and its recent changes.

The registry lists the queues that span several clusters. Each replica derives the indexes as it applies
commands. No command reads them, and no snapshot holds them.
"""

from bisect import bisect_left, bisect_right, insort
from collections import deque
from collections.abc import Iterable, Iterator
from itertools import takewhile
from operator import attrgetter
from typing import Final, NamedTuple

from raftq.base.placement.federation import QueueRecord
from raftq.broker.metadata.name_index import NameIndex

RECENT_CHANGES: Final = 1_000
"""The changes that are kept. A client that is further behind rereads its own queues, usually less data."""
_REVISION: Final = attrgetter("revision")


class RegistryChange(NamedTuple):
    """A change of the queue or cluster `name`. A queue's rows are None where it did not exist."""

    name: str
    before: QueueRecord | None = None
    after: QueueRecord | None = None
    is_cluster: bool = False


def _position(queue: QueueRecord) -> tuple[int, str]:
    return queue.revision, queue.name


class RegistryIndex:
    """The federated queues by revision and by name, and the latest changes.

    It is built from the registry's `queues`, given in the order of their names, at the metadata `version`.
    """

    def __init__(self, queues: Iterable[QueueRecord], version: int) -> None:
        self._queues = sorted(queues, key=_REVISION)
        self._names: NameIndex | None = None
        self._recent: deque[tuple[int, str, bool]] = deque()
        self._complete_after = version
        """`_recent` has every change with a higher version."""

    def note(self, change: RegistryChange, version: int) -> None:
        if change.before is not None:
            del self._queues[bisect_left(self._queues, _position(change.before), key=_position)]
        if change.after is not None:
            insort(self._queues, change.after, key=_position)
        if self._names and not change.is_cluster:
            self._names.put(change.name, 1 if change.after else None)
        self._recent.append((version, change.name, change.is_cluster))
        if len(self._recent) > RECENT_CHANGES:
            self._complete_after = self._recent.popleft()[0]

    def queues_after(self, revision: int) -> Iterator[QueueRecord]:
        """Return the records with a higher revision, in order. Do not keep the iterator across a change."""
        start = bisect_right(self._queues, revision, key=_REVISION)
        return map(self._queues.__getitem__, range(start, len(self._queues)))

    def names_from(self, start: str) -> Iterator[str]:
        self._names = self._names or NameIndex({each.name: 1 for each in self._queues})
        return self._names.names(start)

    def changed_since(self, version: int) -> tuple[set[str], set[str]] | None:
        """The names of the clusters and of the queues that changed later; None if that is unknown."""
        if version < self._complete_after:
            return None
        clusters: set[str] = set()
        queues: set[str] = set()
        for _, name, is_cluster in takewhile(lambda row: row[0] > version, reversed(self._recent)):
            (clusters if is_cluster else queues).add(name)
        return clusters, queues
