"""A worker's job counters, and the rules of its liveness and readiness checks. `admin.py` serves both.

The client's thread writes, and the admin port's thread reads. A restart cures no outage of the
cluster, so nothing that an outage can cause fails liveness.
"""

import asyncio
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterable
from typing import Final

from raftq.base.env import ambient
from raftq.base.observability.histogram import Histogram
from raftq.errors import RaftqError
from raftq.worker.shutdown import ShutdownDeadline

OUTCOMES: Final = ("succeeded", "failed", "abandoned")
"""The outcomes that every worker reports. "aborted" appears with the first abort."""

_CHECK_INTERVAL_SECONDS: Final = 2.0
_CHECK_SECONDS: Final = 5.0
_BLOCKED_SECONDS: Final = 30.0
_TASKS_MAX: Final = 500
_OTHER_TASKS: Final = "__other__"


class EndedJobs:
    """Handler calls by their outcome, and their durations."""

    def __init__(self) -> None:
        self.ended = dict.fromkeys(OUTCOMES, 0)
        self.durations = Histogram()

    def add(self, outcome: str, duration_us: int) -> None:
        if outcome not in self.ended:  # The admin port's thread may be iterating over it.
            self.ended = self.ended | {outcome: 0}
        self.ended[outcome] += 1
        self.durations.observe(duration_us)


class QueueJobs(EndedJobs):
    """The handler calls for one queue."""

    def __init__(self) -> None:
        super().__init__()
        self.running = 0
        self.stuck = 0
        """Running handlers that have exceeded their time limit and cannot be stopped."""
        self.storing = 0
        """Jobs that have ended, and wait until their results are stored."""
        self.by_task = defaultdict[str, EndedJobs](EndedJobs)

    def of_task(self, name: str) -> EndedJobs:
        """Return a task's counters. Names come from messages, so their number is bounded to protect the metrics."""
        is_full = name not in self.by_task and len(self.by_task) >= _TASKS_MAX
        return self.by_task[_OTHER_TASKS if is_full else name]


class WorkerHealth:
    """Tracks whether a worker is live and ready. Its reasons are shown without a login, so they quote no errors."""

    def __init__(self, queues: Iterable[str], slots: int, deadline: ShutdownDeadline) -> None:
        self.queues = defaultdict(QueueJobs, {name: QueueJobs() for name in queues})
        self.slots = slots
        self.is_consuming = False
        self.is_connected = False
        self._deadline = deadline
        self._checked_at: float | None = None

    async def watch(self, look_up: Callable[[], Awaitable[object]]) -> None:
        """Keep looking up a queue. This also shows that the client's event loop is running."""
        while True:
            self._checked_at = ambient.monotonic_seconds()
            try:
                async with asyncio.timeout(_CHECK_SECONDS):
                    self.is_connected = await look_up() is not None
            except RaftqError, TimeoutError:
                self.is_connected = False
            await asyncio.sleep(_CHECK_INTERVAL_SECONDS)

    def not_live(self) -> list[str]:
        if self._checked_at is not None and ambient.monotonic_seconds() - self._checked_at > _BLOCKED_SECONDS:
            return ["the thread that receives messages is blocked"]
        # During an outage, the handlers may be waiting for the cluster.
        if self.is_connected and sum(each.stuck for each in self.queues.values()) >= self.slots:
            return ["every handler has exceeded its time limit and cannot be stopped"]
        return []

    def not_ready(self) -> list[str]:
        if self._deadline.is_started:
            return ["the worker is stopping"]
        reasons = self.not_live()
        if not self.is_consuming:
            reasons.append("the worker is starting")
        if not self.is_connected:
            reasons.append("the cluster has not responded")
        return reasons
