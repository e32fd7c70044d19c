"""Copies a large set of compressed rows in steps, changing each row.

`shift` and `rebase` use it to adapt the times and session ids of a partition that arrives in another group.
"""

from collections.abc import Callable, Generator
from typing import Final, TypeVar

from raftq.broker.queue.structures.chunks import Steps, batches
from raftq.broker.queue.structures.integer_rows import IntegerRows, Integers
from raftq.broker.queue.structures.packed_rows import PackedRows, Row

Rows = TypeVar("Rows", bound=PackedRows)

STEP_ROWS: Final = 256
SORT_COLUMN: Final = 0
"""The column that an index is named after, such as the time in `_by_time`."""


def rewritten(old: PackedRows, new: Rows, change: Callable[[Row], Row]) -> Generator[None, None, Rows]:
    """Fill the empty set `new` with the changed rows of `old`, which must have distinct keys."""
    for some in batches(old, STEP_ROWS):
        new.add(map(change, some))
        yield
    return new


def rewrite_column(table: IntegerRows, column: int, change: Callable[[int], int]) -> Steps:
    """Change one column of every row. The rows are added anew, because their order may change."""

    def changed(row: Integers) -> Integers:
        return (*row[:column], change(row[column]), *row[column + 1 :])

    for some in batches(table.take_all(), STEP_ROWS):
        table.add(map(changed, some))
        yield
