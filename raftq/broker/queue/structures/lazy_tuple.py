"""A read-only sequence whose rows are created on first use.

Large acks and deliveries keep their ranges as columns of integers, and most are never read row by row.
"""

from abc import abstractmethod
from collections.abc import Iterator, Sequence
from typing import TypeVar, overload

Row = TypeVar("Row")


class LazyTuple(Sequence[Row]):
    """A sequence of the rows that a subclass yields from `_create`. It equals a tuple or list of the same rows."""

    __slots__ = ("_rows",)

    def __init__(self) -> None:
        self._rows: tuple[Row, ...] | None = None

    @abstractmethod
    def _create(self) -> Iterator[Row]: ...

    def _all(self) -> tuple[Row, ...]:
        if self._rows is None:
            self._rows = tuple(self._create())
        return self._rows

    def __iter__(self) -> Iterator[Row]:
        return iter(self._all())

    @overload
    def __getitem__(self, at: int) -> Row: ...
    @overload
    def __getitem__(self, at: slice) -> Sequence[Row]: ...
    def __getitem__(self, at: int | slice) -> Row | Sequence[Row]:
        return self._all()[at]

    def __eq__(self, other: object) -> bool:
        return isinstance(other, (tuple, list, LazyTuple)) and self._all() == tuple(other)

    def __hash__(self) -> int:
        return hash(self._all())

    def __repr__(self) -> str:
        return repr(self._all())
