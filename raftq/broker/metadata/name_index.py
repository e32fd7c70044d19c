"""A sorted index of names, with which the metadata lists and counts queues by prefix."""

from bisect import bisect_left, bisect_right
from collections.abc import Iterator, Mapping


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
