"""The base class of the tasks (workers) that make up the simulator's main workload.

It paces a worker, and reports each call's outcome to the `Workload`. Workers share nothing else, and each has
its own random generator. They have nothing to do with `raftq worker`.
"""

import asyncio
import random
from collections.abc import Awaitable
from typing import Any, Final, TypeVar

from raftq.client.client import AsyncClient
from raftq.client.producing.receipts import Receipt
from raftq.errors import QueueFull, RaftqError
from raftq.sim.workloads.headers import draw_headers
from raftq.sim.workloads.queues import QueuePlan
from raftq.sim.workloads.workload import Workload

Result = TypeVar("Result")
Errors = tuple[type[RaftqError], ...]

KEYS: Final = 5
REST_SECONDS_MAX: Final = 1.0
"""An idle worker checks this often whether the workload is ending."""


class WorkloadWorker:
    """Calls `work` until the workload ends. Every completed client call counts as an operation."""

    name = "worker"
    share = 0.05
    """The approximate fraction of all operations that this worker performs."""

    produces = False
    """Whether it stops when the queues begin to be drained, rather than when they are empty."""
    is_ordered = True
    """Whether its sends have a defined order. Concurrent sends have none."""

    is_named = False
    """Whether that order continues across restarts of its process."""

    needs: tuple[str, ...] = ()
    """It uses only queues with one of these features, and idles if there is none. () allows any."""

    def __init__(self, workload: Workload, client: AsyncClient, host: str) -> None:
        self.workload = workload
        self.client = client
        self.host = host
        self.done = 0
        self.choose: random.Random = workload.generator(self.name)
        self.payloads = workload.payloads(self.name, self.choose, ordered=self.is_ordered, lasting=self.is_named)
        self.plans = [
            plan for plan in workload.queues if not self.needs or any(need in plan.features for need in self.needs)
        ]

    @property
    def is_active(self) -> bool:
        workload = self.workload
        return not (workload.is_ending if self.produces else workload.is_drained)

    async def run(self) -> None:
        producing = self.workload.producing
        producing[self.host] += self.produces
        while self.is_active and self.plans:
            before = self.done
            await self.work()
            await self.rest(max(1, self.done - before))
        await self.close()
        producing[self.host] -= self.produces

    async def work(self) -> None:
        """Do one unit of work."""
        raise NotImplementedError

    async def close(self) -> None:
        """Clean up after the last unit of work."""

    async def rest(self, operations: int) -> None:
        """Sleep for the time allotted to that many operations, but wake soon once the workload ends."""
        pause = self.workload.pause_seconds(self.choose, operations, self.share)
        while pause > 0 and self.is_active:
            await asyncio.sleep(min(pause, REST_SECONDS_MAX))
            if self.workload.is_ending:
                return  # With few operations, one pause could outlast the time allowed to drain.
            pause -= REST_SECONDS_MAX

    def queue(self) -> QueuePlan:
        return self.choose.choice(self.plans)

    def key(self) -> bytes | None:
        number = self.choose.randrange(KEYS + 1)
        return f"key-{number}".encode() if number else None

    def delivery_options(self, plan: QueuePlan, count: int = 0) -> dict[str, Any]:
        """Draw delivery options and headers for the next message, or for a batch of `count`."""
        now = self.workload.wall_seconds
        if count:
            options = plan.batch_delivery_options(self.choose, now, count)
        else:
            options = plan.delivery_options(self.choose, now)
        if self.workload.has_filters:
            headers = [draw_headers(self.choose) for _ in range(count)]
            options["headers"] = headers or draw_headers(self.choose)
        return options

    # --- Operations ----------------------------------------------------------------------------

    async def call(self, kind: str, work: Awaitable[Result], allowed: Errors = ()) -> Result | None:
        """Run one operation. Return None if it fails with a fault-related or `allowed` error."""
        try:
            result = await work
        except RaftqError as error:
            self.failed(kind, error, allowed)
            return None
        self.succeeded(kind)
        return result

    async def call_ok(self, kind: str, work: Awaitable[object], allowed: Errors = ()) -> bool:
        """Like `call`, for an operation without a result. Return whether it succeeded."""

        async def done() -> bool:
            await work
            return True

        return await self.call(kind, done(), allowed) is not None

    def succeeded(self, kind: str) -> None:
        self.done += 1
        self.workload.succeeded(kind)

    def failed(self, kind: str, error: RaftqError, allowed: Errors = ()) -> None:
        self.done += 1
        self.workload.failed(kind, error, allowed)

    async def send(self, kind: str, queue: str, body: bytes, work: Awaitable[Receipt], allowed: Errors = ()) -> bool:
        """Await one send and report its outcome to the ledger. Return whether it succeeded."""
        try:
            receipt = await work
        except RaftqError as error:
            self.failed(kind, error, allowed)
            if isinstance(error, QueueFull):
                self.workload.was_full(queue)
            if error.outcome == "not_applied":
                self.workload.refused(body)
            return False
        self.workload.acknowledged(queue, receipt, body)
        self.succeeded(kind)
        return True
