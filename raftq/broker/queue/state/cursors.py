"""A partition's cursors: the stored positions of its readers, and the markers that raftq keeps beside them."""

from collections.abc import Iterable


class Cursors(dict[str, int]):
    """Offsets by name. Change it only by assigning or deleting an item, or `starting_with` would be out of date."""

    __slots__ = ("_by_prefix",)

    def __init__(self, offsets: Iterable[tuple[str, int]] = ()) -> None:
        super().__init__(offsets)
        self._by_prefix: dict[str, tuple[str, ...]] | None = None

    def __setitem__(self, name: str, offset: int) -> None:
        if name not in self:
            self._by_prefix = None
        super().__setitem__(name, offset)

    def __delitem__(self, name: str) -> None:
        self._by_prefix = None
        super().__delitem__(name)

    def starting_with(self, prefix: str) -> tuple[str, ...]:
        """The names of one kind of marker. They are remembered, so that a read need not visit every reader's cursor."""
        if not self:
            return ()  # Most partitions have no cursor, and then need no memory for this.
        if self._by_prefix is None:
            self._by_prefix = {}
        if prefix not in self._by_prefix:
            self._by_prefix[prefix] = tuple([name for name in self if name.startswith(prefix)])
        return self._by_prefix[prefix]
