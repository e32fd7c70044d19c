"""Sorted indexes of names, with which the metadata lists and counts queues by prefix.

`RegistryIndex` serves reads of the federation registry, which lists the queues that span several clusters. It also has
them by revision, and the recent changes. Each replica derives these indexes as it applies commands. No command reads
them, and no snapshot holds them.
"""

from bisect import bisect_left, bisect_right, insort
from collections import deque
from collections.abc import Iterable, Iterator, Mapping
from itertools import takewhile
from operator import attrgetter
from typing import Final, NamedTuple

from raftq.base.placement.federation_layout import QueueRecord

RECENT_CHANGES: Final = 1_000
"""The changes that are kept. A client that is further behind rereads its own queues, usually less data."""
_REVISION: Final = attrgetter("revision")


class NameIndex:
    """Names in sorted order, each with a size, such as its queue's number of partitions."""

    def __init__(self, sizes: Mapping[str, int]) -> None:
        self._names = sorted(sizes)
        self._sizes = [sizes[name] for name in self._names]

    def put(self, name: str, size: int | None) -> None:
        """Add the name or update its size. A `size` of None removes the name."""
        span = slice(bisect_left(self._names, name), bisect_right(self._names, name))
        self._names[span], self._sizes[span] = ([], []) if size is None else ([name], [size])

    def names(self, start: str, prefix: str = "") -> Iterator[str]:
        """Yield the names with this prefix, from `start` on. The index may change between two items."""
        at = bisect_left(self._names, max(start, prefix))
        while at < len(self._names) and (name := self._names[at]).startswith(prefix):
            yield name
            at = bisect_right(self._names, name)

    def count(self, prefix: str) -> tuple[int, int]:
        """Return the number of names with this prefix, and their total size."""
        start, stop = bisect_left(self._names, prefix), bisect_left(self._names, prefix + "\x7f")
        return stop - start, sum(self._sizes[start:stop])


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
