"""Finds the messages of a delivery that must be requeued along with another, to keep the order per key.

If a delivery has the offsets 3, 5 and 8 of one key and 5 is nacked, 8 must return to the queue too.
"""

from typing import Final

from raftq.broker.queue.ordering.traits import MessageColumn
from raftq.broker.queue.structures.spans import MessageSpan

_STOP: Final = 1
"""The position of the stop in a (start, stop) pair."""


class KeySuccessors:
    """Finds successors for one ready queue. It caches the last delivery's ranges by key, for further nacks."""

    __slots__ = ("_column", "_delivery", "_runs_by_key")

    def __init__(self, column: MessageColumn) -> None:
        self._column = column
        """Each message's key hash."""
        self._delivery: list[MessageSpan] | None = None
        """The message ranges of the delivery that `_runs_by_key` describes; None if nothing is cached."""
        self._runs_by_key: dict[int, list[tuple[int, int]]] | None = None
        """Its ascending (start, stop) ranges, by key, without those that were returned as successors."""

    def forget(self) -> None:
        self._delivery = None
        self._runs_by_key = None

    def of(self, in_flight: list[MessageSpan], requeued: list[MessageSpan]) -> list[tuple[int, int]]:
        """Return the ranges of `in_flight` that follow a message of `requeued` with the same key.

        `in_flight` is the rest of a whole delivery, which only shrinks. The caller removes the result from it.
        """
        if self._runs_by_key is None or self._delivery is not in_flight:
            self._delivery = in_flight
            self._runs_by_key = {}
            for span in in_flight:
                for start, stop, key in self._column.runs(span.start, span.stop):
                    self._runs_by_key.setdefault(key, []).append((start, stop))
        found = []
        for span in requeued:
            for first, _, key in self._column.runs(span.start, span.stop):
                runs = self._runs_by_key.get(key)
                while runs and runs[-1][_STOP] > first:
                    start, stop = runs.pop()
                    found.append((max(start, first), stop))
                    if start < first:
                        runs.append((start, first))
        if not in_flight:
            self._delivery = None
            self._runs_by_key = None
        return sorted(found)
