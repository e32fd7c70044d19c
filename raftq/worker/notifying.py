"""Reports a worker command's readiness and heartbeat to its service manager.

The heartbeat comes from the client's event loop, which runs no handler. So a long job does not stop it.
"""

import asyncio
from contextlib import AsyncExitStack, suppress
from functools import partial
from typing import Final

from raftq.env.service_manager import ServiceManager
from raftq.task_groups import cancel_all
from raftq.worker.health import WorkerHealth
from raftq.worker.watchdog import ProcessWatchdog

_CLUSTER_SECONDS: Final = 3.0
"""How long readiness waits for the cluster, so that a wrong login or a missing queue fails the start."""

_POLL_SECONDS: Final = 0.05


class WorkerNotifier:
    """Reports nothing until a command sets `service`. Call its methods on the client's thread."""

    def __init__(self, health: WorkerHealth) -> None:
        self.service = ServiceManager()
        self._health = health
        self._handlers_started = asyncio.Event()

    def start(self, stack: AsyncExitStack, *, runs_handlers_here: bool) -> None:
        """Report until `stack` ends."""
        service = self.service
        if service.address is None:
            return
        stack.push_async_callback(cancel_all, [asyncio.create_task(self._report_ready())])
        if not (runs_handlers_here and service.watchdog_micros):
            service.start_heartbeat()
            return
        # A handler that computes with the GIL stops every thread, so only another process can vouch for it.
        watchdog = ProcessWatchdog("busy", service.address, service.watchdog_micros)
        stack.callback(watchdog.close)
        watchdog.socket.setblocking(False)
        service.start_heartbeat(also=partial(watchdog.send, ""))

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
        self.service.ready()
