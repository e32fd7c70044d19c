"""Copies a large set of rows in steps, changing each row."""

from collections.abc import Callable, Generator
from itertools import islice
from typing import Final, TypeVar

from raftq.queue.structures.chunks import Steps
from raftq.queue.structures.integer_rows import IntegerRows, Integers
from raftq.queue.structures.packed_rows import PackedRows, Row

Rows = TypeVar("Rows", bound=PackedRows)

STEP_ROWS: Final = 256


def rewritten(
    old: PackedRows, new: Rows, change: Callable[[Row], Row]
) -> Generator[None, None, Rows]:
    """Fill the empty set `new`. The changed rows must have distinct keys."""
    remaining = iter(old)
    while some := list(islice(remaining, STEP_ROWS)):
        new.add(map(change, some))
        yield
    return new


def rewrite_column(table: IntegerRows, column: int, change: Callable[[int], int]) -> Steps:
    def changed(row: Integers) -> Integers:
        return (*row[:column], change(row[column]), *row[column + 1 :])

    remaining = iter(table.take_all())
    while some := list(islice(remaining, STEP_ROWS)):
        table.add(map(changed, some))
        yield
