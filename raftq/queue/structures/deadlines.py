"""The heap of a group's timers, with lazy deletion.

Rules:
1. The heap is derived. The state itself holds each time (a visibility deadline, the first retry or schedule
   entry, an idle check), and an entry that disagrees with it is stale and is dropped when it reaches the top.
   So replicas may have different heaps and still behave the same.
2. Entries are totally ordered by their integers and names, never by object identity.
3. Whenever the heap has doubled in size, a new one is started, and each push moves some live entries to it.
"""

from collections import deque
from collections.abc import Callable, Sequence
from heapq import heappop, heappush
from itertools import repeat
from typing import Final, NamedTuple

DELIVERY: Final = 0
DELAYED: Final = 1
SESSION: Final = 2
PRODUCER: Final = 3
SCHEDULED: Final = 4
LIFETIME: Final = 5
SUBSCRIPTION: Final = 6
SWEEP: Final = 7
REQUEUEING: Final = 8
UNSORTED: Final = 9
REFILL: Final = 10
FOLDING: Final = 11

_CLEARED_MIN: Final = 1_024
"""A smaller heap is not worth compacting."""
_MOVED_PER_PUSH: Final = 4
_FOLDING_MAX: Final = 64


class Deadline(NamedTuple):
    """`number` is a delivery, the first offset of a span, a session or a producer."""

    time: int
    kind: int
    number: int
    queue: int = 0
    partition: int = 0
    subscription: str = ""


class Deadlines:
    """A min-heap of deadlines. `is_live` checks an entry against the state."""

    __slots__ = ("_clear_at", "_heap", "_is_live", "_moved", "_old")

    def __init__(self, is_live: Callable[[Deadline], bool]) -> None:
        self._heap: list[Deadline] = []
        self._old: list[Deadline] = []
        """What is left of the previous heap."""
        self._moved: set[Deadline] = set()
        """Entries moved from it. One that stays first in its schedule is pushed many times."""
        self._is_live = is_live
        self._clear_at = _CLEARED_MIN

    def push(self, deadline: Deadline) -> None:
        heappush(self._heap, deadline)
        if self._old:
            self._move_some()
        elif len(self._heap) > self._clear_at:
            self._old, self._heap, self._moved = self._heap, [], set()
            self._move_some()

    def push_all(self, rows: Sequence[tuple[int, int, int, int, int, str]]) -> None:
        """`push` for the fields of many deadlines, without a Python call for each."""
        deque(map(heappush, repeat(self._heap), map(tuple.__new__, repeat(Deadline), rows)), 0)
        self._clear_at += len(rows)

    def _move_some(self) -> None:
        for entry in self._old[-_MOVED_PER_PUSH:]:
            if entry not in self._moved and self._is_live(entry):
                self._moved.add(entry)
                heappush(self._heap, entry)
        del self._old[-_MOVED_PER_PUSH:]  # A heap without its last entries is still a heap.
        if not self._old:
            self._moved.clear()
            self._clear_at = max(_CLEARED_MIN, 2 * len(self._heap))

    def _earliest(self) -> list[Deadline]:
        """The heap that starts with the earliest live entry; empty if there is none."""
        heap, old = self._heap, self._old
        while heap and not self._is_live(heap[0]):
            heappop(heap)
        if not old:
            return heap
        while old and not self._is_live(old[0]):
            heappop(old)
        return old if old and (not heap or old[0] < heap[0]) else heap

    def first(self) -> int | None:
        """The time of the earliest live entry."""
        heap = self._earliest()
        return heap[0].time if heap else None

    def is_only_folding_due(self, time: int) -> bool:
        """Whether a few steps of folding are due at `time`, and nothing else."""
        folding: list[Deadline] = []
        while (
            len(folding) < _FOLDING_MAX and (heap := self._earliest()) and heap[0].kind == FOLDING
        ):
            folding.append(heappop(heap))
        first_other = self.first()
        for deadline in folding:
            heappush(self._heap, deadline)
        return bool(folding) and (first_other is None or first_other > time)

    def pop_until(self, time: int) -> Deadline | None:
        """Remove and return the earliest live entry at or before `time`."""
        heap = self._earliest()
        return heappop(heap) if heap and heap[0].time <= time else None
