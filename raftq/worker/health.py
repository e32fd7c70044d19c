"""A worker's job counters, and the rules of its liveness and readiness checks. `admin.py` serves both.

The client's thread writes, and the admin port's thread reads. A restart cures no outage of the
cluster, so nothing that an outage can cause fails liveness.

A worker command also reports its readiness and a heartbeat to its service manager.
The heartbeat comes from the client's event loop, which runs no handler. So a long job does not stop it.
"""

import asyncio
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterable, Iterator
from contextlib import AsyncExitStack, closing, contextmanager, suppress
from typing import Final

from raftq.base.env import ambient
from raftq.base.env.service_manager import ServiceManager
from raftq.base.observability.histogram import Histogram
from raftq.base.task_groups import cancel_all
from raftq.errors import RaftqError
from raftq.worker.shutdown import ShutdownDeadline
from raftq.worker.watchdog import ProcessWatchdog

OUTCOMES: Final = ("succeeded", "failed", "abandoned")
"""The outcomes that every worker reports. "aborted" appears with the first abort."""

_CHECK_INTERVAL_SECONDS: Final = 2.0
_CHECK_SECONDS: Final = 5.0
_BLOCKED_SECONDS: Final = 30.0
_TASKS_MAX: Final = 500
_OTHER_TASKS: Final = "__other__"

_CLUSTER_SECONDS: Final = 3.0
"""How long readiness waits for the cluster, so that a wrong login or a missing queue fails the start."""

_POLL_SECONDS: Final = 0.05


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


class WorkerNotifier:
    """Reports nothing outside `reporting_to`, which only commands use."""

    def __init__(self, health: WorkerHealth) -> None:
        self._service = ServiceManager()
        self._health = health
        self._handlers_started = asyncio.Event()
        self._watchdog: ProcessWatchdog | None = None

    @contextmanager
    def reporting_to(self, service: ServiceManager, *, runs_handlers_here: bool) -> Iterator[None]:
        """Enter it on the main thread, the only one on which gevent can start a process."""
        self._service = service
        if service.address is None or not service.watchdog_us or not runs_handlers_here:
            yield
            return
        # A handler that computes with the GIL stops every thread, so only another process can vouch for it.
        self._watchdog = ProcessWatchdog("busy", service.address, service.watchdog_us)
        self._watchdog.socket.setblocking(False)
        with closing(self._watchdog):
            yield

    def start(self, stack: AsyncExitStack) -> None:
        """Begin the heartbeat, and report readiness unless `stack` ends first. Call it on the client's thread."""
        if self._service.address is not None:
            self._service.start_heartbeat(also=self._tell_watchdog)
            stack.push_async_callback(cancel_all, [asyncio.create_task(self._report_ready())])

    def _tell_watchdog(self) -> None:
        if self._watchdog is not None:
            self._watchdog.send("")

    def note_stopping(self) -> None:
        """Any thread may call this."""
        self._service.stopping()

    def note_handlers_started(self) -> None:
        """The handlers are imported, and `on_start` has returned."""
        self._handlers_started.set()

    async def _report_ready(self) -> None:
        await self._handlers_started.wait()
        # An outage of the cluster is no failure of the start: the worker reconnects without limit.
        with suppress(TimeoutError):
            async with asyncio.timeout(_CLUSTER_SECONDS):
                while not self._health.is_consuming:  # noqa: ASYNC110 - the dispatcher only sets it.
                    await asyncio.sleep(_POLL_SECONDS)
        self._service.ready()
