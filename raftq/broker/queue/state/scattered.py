"""A cheaper form of a delivery whose new messages are scattered over many short ranges, as with mixed priorities.

DELIVER creates it instead of a plain `InFlight`. It keeps two lists of integers. Most such deliveries are
acknowledged whole, so `MessageSpan` objects are created only when something reads them, and the reply's ranges
only on the leader. Which form a delivery has is not part of the replicated state.
"""

from collections.abc import Iterator
from itertools import repeat

from raftq.broker.queue.replies import Range
from raftq.broker.queue.state.deliveries import InFlight
from raftq.broker.queue.structures.lazy_tuple import LazyTuple
from raftq.broker.queue.structures.spans import MessageSpan, as_spans


class ScatteredRanges(LazyTuple[Range]):
    """Disjoint ranges in delivery order, each delivered for the first time."""

    __slots__ = ("starts", "stops")

    def __init__(self, starts: list[int], stops: list[int]) -> None:
        super().__init__()
        self.starts = starts
        self.stops = stops

    def __len__(self) -> int:
        return len(self.starts)

    def _create(self) -> Iterator[Range]:
        return map(tuple.__new__, repeat(Range), zip(self.starts, self.stops, repeat(1)))


class ScatteredFlight(InFlight):
    """An `InFlight` whose `held` is built on first use."""

    __slots__ = ("_spans", "whole")

    def __init__(self, session: int, *, since: int, visibility: int, deadline: int, ranges: ScatteredRanges) -> None:
        super().__init__(session, since=since, visibility=visibility, deadline=deadline, held=[])
        self.whole: ScatteredRanges | None = ranges
        """Its ranges, until `held` is used."""

    @property
    def held(self) -> list[MessageSpan]:
        if self.whole is not None:
            starts, stops = sorted(self.whole.starts), sorted(self.whole.stops)
            self.held = as_spans(zip(starts, stops, repeat(1), repeat(0), repeat(())))
        return self._spans

    @held.setter
    def held(self, spans: list[MessageSpan]) -> None:
        self._spans = spans
        self.whole = None

    @property
    def span_count(self) -> int:
        return len(self._spans if self.whole is None else self.whole)
