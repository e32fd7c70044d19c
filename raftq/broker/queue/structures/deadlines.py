"""The heap of all timers of one queue group. It tells the leader when to propose a TICK, and a TICK what is due.

Rules:
1. The heap is not in snapshots. The state itself has each time (a visibility deadline, the first retry or
   schedule entry, an idle check). An entry that disagrees with the state is stale, and is dropped when it reaches
   the top. So replicas may have different heaps and still behave the same.
2. Entries are totally ordered by their integers and names, never by object identity.
3. Stale entries are purged without a pause. Whenever the heap has doubled in size, a new one is started, and
   each push moves some live entries to it.
"""

from collections import deque
from collections.abc import Callable, Sequence
from heapq import heappop, heappush
from itertools import repeat
from typing import Final, NamedTuple

# The kinds of timers. Among timers with the same time, the lower kind fires first.
DELIVERY: Final = 0  # A delivery's visibility timeout ends.
DELAYED: Final = 1  # A retry is due.
SESSION: Final = 2  # Check whether a session is idle.
PRODUCER: Final = 3  # Check whether a producer is idle.
SCHEDULED: Final = 4  # A scheduled message is due.
LIFETIME: Final = 5  # A message's time to live ends.
SUBSCRIPTION: Final = 6  # Check whether a subscription is idle.
SWEEP: Final = 7  # Continue a large purge, redrive or similar operation.
REQUEUEING: Final = 8  # Continue requeuing a disconnected session's deliveries.
UNSORTED: Final = 9  # Continue sorting a new subscription's backlog.
REFILL: Final = 10  # An empty token bucket gets a token.
FOLDING: Final = 11  # Continue replacing the records of finished messages by totals.

_CLEARED_MIN: Final = 1_024
"""A smaller heap is not worth purging of stale entries."""
_MOVED_PER_PUSH: Final = 4
_FOLDING_MAX: Final = 64
"""The most entries that `is_only_folding_due` looks past."""
_PASSED_MAX: Final = 64
"""Likewise for `first_with_slack`."""


class Deadline(NamedTuple):
    """One timer. `number` is a delivery's id, the first offset of a range, or a session's or producer's id."""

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
        """The entries moved from `_old`, so that an entry that was pushed many times is moved once."""
        self._is_live = is_live
        self._clear_at = _CLEARED_MIN
        """The size beyond which a new heap is started (rule 3)."""

    def push(self, deadline: Deadline) -> None:
        heappush(self._heap, deadline)
        if self._old:
            self._move_some()
        elif len(self._heap) > self._clear_at:
            self._old = self._heap
            self._heap = []
            self._moved = set()
            self._move_some()

    def push_all(self, rows: Sequence[tuple[int, int, int, int, int, str]]) -> None:
        """Push many deadlines, given as tuples of their fields, without a Python call for each."""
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
        """Return whichever of the two heaps starts with the earliest live entry, or an empty one."""
        heap = self._heap
        old = self._old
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

    def first_with_slack(self, slack_of: Callable[[Deadline], int]) -> int | None:
        """The earliest time by which a live entry must fire, if each may be late by its slack."""
        heap = self._earliest()
        if not heap or not slack_of(heap[0]):
            return heap[0].time if heap else None
        passed: list[Deadline] = []
        latest = heap[0].time + slack_of(heap[0])
        while (entry := self.pop_until(latest)) is not None:
            if entry not in passed[-1:]:  # It was pushed several times.
                passed.append(entry)
            latest = min(latest, entry.time + (slack_of(entry) if len(passed) < _PASSED_MAX else 0))
            if latest == entry.time:
                break
        for entry in passed:
            heappush(self._heap, entry)
        return latest

    def is_only_folding_due(self, time: int) -> bool:
        """Whether a few FOLDING timers are due at `time`, and no timer of another kind."""
        folding: list[Deadline] = []
        while len(folding) < _FOLDING_MAX:
            heap = self._earliest()
            if not heap or heap[0].kind != FOLDING:
                break
            folding.append(heappop(heap))
        first_other = self.first()
        for deadline in folding:
            heappush(self._heap, deadline)
        return bool(folding) and (first_other is None or first_other > time)

    def pop_until(self, time: int) -> Deadline | None:
        """Remove and return the earliest live entry at or before `time`."""
        heap = self._earliest()
        return heappop(heap) if heap and heap[0].time <= time else None
