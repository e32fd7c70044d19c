"""Paces a queue's bulk publishes on their leader, so that they do not delay the node's other queues.

Whatever has entered a log is ahead of later requests on the event loop, the peer links and the disk, which
all groups of a node share. So while other queues are in use, a queue may have only a window of publishes in
flight on each node. The rest waits here in arrival order, where other queues overtake it.

Rules:
1. A queue that is alone has no window.
2. Beside other bulk publishers, the window is `WINDOW_BYTES` for each partition in use.
3. Beside a quiet queue, one with far less traffic (`neighbours.py`), it is `QUIET_WINDOW_BYTES` for all
   partitions together. A queue with a quota then also starts its publishes no faster than the quota's rate,
   instead of in bursts.
4. Pacing must not make a publish time out. Once the oldest is overdue, the window doubles at intervals,
   and a quota's pauses are halved. The pauses end once it has waited twice as long.
"""

from asyncio import AbstractEventLoop, Handle
from collections import Counter, deque
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from raftq.base.limits import IN_LOG_BYTES_MAX, KIB, MIB, SECOND
from raftq.broker.server.handlers.neighbours import NeighbourTraffic
from raftq.errors import Busy

WINDOW_BYTES: Final = 2 * MIB
QUIET_WINDOW_BYTES: Final = 128 * KIB

WAIT_US: Final = 1 * SECOND
"""A publish is overdue after this long, or after a quarter of its timeout."""
DOUBLINGS_PER_WAIT: Final = 4

SPACED_BYTES_MIN: Final = 32 * KIB
SPACING_US_MAX: Final = 100_000
"""The longest average pause after a publish of at least that size under a quota."""

_RECHECK_US: Final = 20_000
_STARTS_MAX: Final = 2
"""Without a window, this many start for each that arrives or ends, so a backlog drains gradually."""


class PacedPublish(NamedTuple):
    """A publish to pace. Call `PublishPacer.finished` once after `start` was called."""

    queue: int
    partition: int
    size: int
    arrived: int
    timeout: int
    """In microseconds; 0 is none."""
    spacing: int
    """Microseconds until the next may start beside a quiet queue; 0 without a quota."""
    start: Callable[[], None]


def _overdue_after(publish: PacedPublish) -> int:
    """Microseconds after which a waiting publish is overdue."""
    return min(WAIT_US, publish.timeout // 4 or WAIT_US)


@dataclass(slots=True)
class _QueuePublishes:
    """One queue's publishes on this node."""

    in_flight_bytes: int = 0
    waiting_bytes: int = 0
    largest_bytes: int = 0
    waiting: deque[PacedPublish] = field(default_factory=deque)
    partitions: Counter[int] = field(default_factory=Counter)
    """The number of publishes in flight or waiting, for each partition that has any."""
    next_start: int = 0
    timer: Handle | None = None


class PublishPacer:
    """The publishes in flight and waiting on one node, by queue."""

    def __init__(
        self, loop: AbstractEventLoop, now: Callable[[], int], neighbours: Callable[[int, int], NeighbourTraffic]
    ) -> None:
        self._loop = loop
        self._now = now
        self._neighbours = neighbours
        self._queues: dict[int, _QueuePublishes] = {}

    def submit(self, publish: PacedPublish) -> None:
        """Start the publish now, or when its queue's window allows.

        Raises:
            Busy: Too much is waiting already.
        """
        state = self._queues.get(publish.queue) or self._queues.setdefault(publish.queue, _QueuePublishes())
        if state.waiting and state.waiting_bytes >= IN_LOG_BYTES_MAX * len(state.partitions):
            raise Busy(
                "this queue's share of its leader's disk and links is full: "
                f"{state.waiting_bytes // MIB} MiB of sends wait for their turn; slow down",
                retry_after=0.02,
            )
        state.partitions[publish.partition] += 1
        state.waiting.append(publish)
        state.waiting_bytes += publish.size
        state.largest_bytes = max(state.largest_bytes, publish.size)
        self._advance(publish.queue, state)

    def finished(self, queue: int, partition: int, size: int) -> None:
        """Record that a started publish has ended, successfully or not."""
        state = self._queues[queue]
        state.in_flight_bytes -= size
        state.partitions[partition] -= 1
        if not state.partitions[partition]:
            del state.partitions[partition]
        if state.waiting:
            self._loop.call_soon(self._advance, queue, state)
        else:
            self._forget(queue, state)

    def arriving_bytes(self, queue: int) -> int:
        """A bound on the size of each of the queue's publishes that are in flight."""
        state = self._queues.get(queue)
        return 0 if state is None else min(state.largest_bytes, state.in_flight_bytes)

    def stop(self) -> None:
        """Drop the waiting publishes without a response; their connections are closing."""
        for state in self._queues.values():
            state.waiting.clear()
            state.next_start = 0
            if state.timer is not None:
                state.timer.cancel()

    def _advance(self, queue: int, state: _QueuePublishes) -> None:
        """Start the publishes that may start, and set a timer for the others."""
        started, now = 0, self._now()
        while state.waiting:
            if pause := self._pause(queue, state, now, started):
                self._wake_in(pause, queue, state)
                return
            publish = state.waiting.popleft()
            state.waiting_bytes -= publish.size
            state.in_flight_bytes += publish.size
            if publish.spacing:
                is_overdue = now - publish.arrived >= _overdue_after(publish)
                state.next_start = now + publish.spacing // (2 if is_overdue else 1)
            started += 1
            publish.start()

    def _pause(self, queue: int, state: _QueuePublishes, now: int, started: int) -> int:
        """Microseconds until the oldest waiting publish should be considered again; 0 to start it."""
        if state.in_flight_bytes < QUIET_WINDOW_BYTES and now >= state.next_start:
            return 0
        neighbours = self._neighbours(queue, now)
        if neighbours is NeighbourTraffic.NONE:
            return _RECHECK_US if started >= _STARTS_MAX and state.in_flight_bytes else 0
        oldest = state.waiting[0]
        wait = _overdue_after(oldest)
        overdue = now - oldest.arrived - wait
        window = QUIET_WINDOW_BYTES
        if neighbours is NeighbourTraffic.BULK:
            window = WINDOW_BYTES * len(state.partitions)
        elif overdue < wait and now < state.next_start:
            return min(state.next_start - now, wait - overdue)
        if overdue >= 0:
            window <<= min(1 + DOUBLINGS_PER_WAIT * overdue // wait, 32)
        return 0 if state.in_flight_bytes < window else _RECHECK_US

    def _wake_in(self, micros: int, queue: int, state: _QueuePublishes) -> None:
        if state.timer is not None:
            state.timer.cancel()
        # The loop's timers have a resolution of 1 ms.
        state.timer = self._loop.call_later(max(micros, 1_000) / SECOND, self._wake, queue, state)

    def _wake(self, queue: int, state: _QueuePublishes) -> None:
        state.timer = None
        self._advance(queue, state)
        self._forget(queue, state)

    def _forget(self, queue: int, state: _QueuePublishes) -> None:
        """Drop the state of a queue without publishes, once its next one need not wait."""
        if state.partitions or self._queues.get(queue) is not state:
            return
        if state.next_start and (left := state.next_start - self._now()) > 0:
            self._wake_in(left, queue, state)
            return
        if state.timer is not None:
            state.timer.cancel()
        del self._queues[queue]
