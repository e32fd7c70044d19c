"""Sorted names, for listing and counting those with a prefix."""

from bisect import bisect_left, bisect_right
from collections.abc import Iterator, Mapping


class NameIndex:
    """Each name has a size, such as its queue's number of partitions."""

    def __init__(self, sizes: Mapping[str, int]) -> None:
        self._names = sorted(sizes)
        self._sizes = [sizes[name] for name in self._names]

    def put(self, name: str, size: int | None) -> None:
        """None removes the name."""
        span = slice(bisect_left(self._names, name), bisect_right(self._names, name))
        self._names[span], self._sizes[span] = ([], []) if size is None else ([name], [size])

    def names(self, start: str, prefix: str = "") -> Iterator[str]:
        """From `start` on. The caller may pause while names change."""
        at = bisect_left(self._names, max(start, prefix))
        while at < len(self._names) and (name := self._names[at]).startswith(prefix):
            yield name
            at = bisect_right(self._names, name)

    def count(self, prefix: str) -> tuple[int, int]:
        """The number of names, and their total size."""
        start, stop = bisect_left(self._names, prefix), bisect_left(self._names, prefix + "\x7f")
        return stop - start, sum(self._sizes[start:stop])
