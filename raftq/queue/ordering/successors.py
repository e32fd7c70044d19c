"""With order per key: which messages of a delivery must be requeued behind another."""

from raftq.queue.ordering.traits import Column
from raftq.queue.structures.spans import Span


class Successors:
    """Caches the ranges by key of the last delivery that it was asked about."""

    __slots__ = ("_column", "_runs")

    def __init__(self, column: Column) -> None:
        self._column = column
        self._runs: tuple[list[Span], dict[int, list[tuple[int, int]]]] | None = None

    def forget(self) -> None:
        self._runs = None

    def of(self, held: list[Span], given: list[Span]) -> list[tuple[int, int]]:
        """`held` is the rest of a whole delivery, which only shrinks. The caller removes the result from it."""
        if self._runs is None or self._runs[0] is not held:
            self._runs = held, {}
            for span in held:
                for start, stop, key in self._column.runs(span.start, span.stop):
                    self._runs[1].setdefault(key, []).append((start, stop))
        found = []
        for span in given:
            for first, _, key in self._column.runs(span.start, span.stop):
                runs = self._runs[1].get(key)
                while runs and runs[-1][1] > first:
                    start, stop = runs.pop()
                    found.append((max(start, first), stop))
                    if start < first:
                        runs.append((start, first))
        if not held:
            self._runs = None
        return sorted(found)
