"""Chooses the task to which a shuffle sends each row, so that all tasks get work.

Spark would hash the keys. Of N numbers hashed into N tasks, over a third collide, and as many tasks stay idle.
Here each row has a *route*, and goes to the task whose number is the route modulo the number of tasks.
"""

from collections.abc import Sequence
from itertools import count
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from pyspark.sql import DataFrame

_ROUTED_PARTS: Final = 3
_PRIME: Final = 1_000_003
_WORD: Final = 1 << 32


def route_of(key: Sequence[int]) -> int:
    """Keys that count up in one of their first three parts take turns among the tasks. Further parts only sort."""
    route = 0
    for part in key[:_ROUTED_PARTS]:
        route = route * _PRIME + int(part)
    return route % (1 << 63)


def routed(rows: "DataFrame", route: str, tasks: int) -> "DataFrame":
    """Divide the rows among this many tasks, by the SQL expression `route`."""
    from pyspark.sql.functions import expr  # noqa: PLC0415 - this process needs no pyspark.

    # Spark 4.0 has no `repartitionById`, so each task gets a label that Spark hashes to it.
    labels: dict[int, int] = {}
    candidates = count()
    while len(labels) < tasks:
        label = next(candidates)
        labels.setdefault(_spark_hash(label) % tasks, label)
    listed = ", ".join(str(labels[task]) for task in range(tasks))
    return rows.repartition(tasks, expr(f"array({listed})[int(pmod({route}, {tasks}))]"))


def _spark_hash(number: int) -> int:
    """Spark's `hash` of an INT, which is 32-bit MurmurHash3 with the seed 42. Stored bucketed tables fix it."""
    block = _rotated(number * 0xCC9E2D51 % _WORD, 15) * 0x1B873593 % _WORD
    state = (_rotated(42 ^ block, 13) * 5 + 0xE6546B64) % _WORD ^ 4
    for shift, factor in ((16, 0x85EBCA6B), (13, 0xC2B2AE35), (16, 1)):
        state = (state ^ state >> shift) * factor % _WORD
    return state - _WORD if state >= _WORD // 2 else state


def _rotated(word: int, bits: int) -> int:
    return (word << bits | word >> 32 - bits) % _WORD
