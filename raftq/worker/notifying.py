"""Reports a worker command's readiness and heartbeat to its service manager.

The heartbeat comes from the client's event loop, which runs no handler. So a long job does not stop it.
"""

import asyncio
from collections.abc import Iterator
from contextlib import AsyncExitStack, closing, contextmanager, suppress
from typing import Final

from raftq.base.env.service_manager import ServiceManager
from raftq.base.task_groups import cancel_all
from raftq.worker.health import WorkerHealth
from raftq.worker.watchdog import ProcessWatchdog

_CLUSTER_SECONDS: Final = 3.0
"""How long readiness waits for the cluster, so that a wrong login or a missing queue fails the start."""

_POLL_SECONDS: Final = 0.05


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
