"""Stands in for a worker when `drain()` runs the jobs that `Jobs.testing` has recorded.

It has the fake message that middleware sees, a fake store of progress, and the event loop for async tasks.
"""

import asyncio
import inspect
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import AsyncExitStack, ExitStack
from typing import TypeVar

from raftq import BlockingMessage
from raftq.base.env import ambient
from raftq.base.env.threads import Promise
from raftq.base.ids import DEFAULT_SUBSCRIPTION, GroupId, Micros, Offset, PartitionNumber, QueueId, SessionId
from raftq.base.limits import SECOND
from raftq.base.text.parsing import Duration
from raftq.client.internal.messages import CopiedSource, NackOptions, Target, check_nack
from raftq.errors import StaleReceipt
from raftq.worker.async_steps import AsyncSteps
from raftq.worker.control import JobControl, Report
from raftq.worker.hooks import Hooks

Result = TypeVar("Result")


def recorded_source(
    queue: str, offset: Offset, key: bytes | None, *, delivery_count: int, failures: int
) -> CopiedSource:
    """Return the source of a message that no cluster has stored, as if it were sent and delivered now."""
    now = Micros(int(ambient.wall_seconds() * SECOND))
    return CopiedSource(
        Target(queue, QueueId(0), DEFAULT_SUBSCRIPTION, GroupId(0), SessionId(0)),
        PartitionNumber(0),
        offset,
        key=key,
        headers={},
        time_us=now,
        log_time=now,
        delivery=delivery_count,
        delivery_count=delivery_count,
        failures=failures,
    )


class RecordedMessage(BlockingMessage):
    """A message that only notes how it is settled."""

    settled_as: str = ""
    nacked: NackOptions | None = None

    def ack(self) -> None:
        self._settle("acknowledged")

    def nack(self, *, delay: Duration = 0.0, reason: str = "", count: bool = True, reject: bool = False) -> None:
        check_nack(delay=delay, reason=reason, reject=reject)
        self._settle("rejected" if reject else "nacked" if count else "requeued")
        self.nacked = self.nacked or NackOptions(delay=delay, reason=reason, count=count, reject=reject)

    def _settle(self, kind: str) -> None:
        self.settled_as = self.settled_as or kind
        if kind != self.settled_as:
            raise StaleReceipt(f"the message is already {self.settled_as}", reason="already_settled")

    def extend(self, seconds: Duration) -> None:
        del seconds  # Nothing times out here.


class RecordedControl(JobControl):
    """The `JobControl` of one attempt in a test. It keeps the latest progress report in memory."""

    def __init__(self, previous: Report | None) -> None:
        self.listener = self
        self.latest = previous
        self._previous = Promise[Report | None]()
        self._previous.set_result(previous)

    def reported(self) -> None:
        """Do nothing, because `Job.progress` reads the latest report directly."""

    def previous(self) -> Promise[Report | None]:
        return self._previous


class DrainLoop:
    """The event loop of one `drain`. It runs only while a job waits for it, so a plain task may run its own."""

    def __init__(self) -> None:
        self._runner = asyncio.Runner(loop_factory=asyncio.new_event_loop)
        self._thread = ThreadPoolExecutor(1)
        """Runs the loop if the caller's thread already has one."""

    def call(self, hooks: Hooks, message: RecordedMessage, task: Callable[[], object]) -> object:
        """Call the task inside the middleware, and return its value."""
        steps = AsyncSteps(self._runner.get_loop, set(), wait=self._wait)
        with ExitStack() as stack:
            hooks.enter(stack, message, steps.enter)
            value = task()
            return steps.finish(value) if inspect.isawaitable(value) else value

    def close(self) -> None:
        with self._thread:
            self._without_running_loop(self._runner.close)

    def _wait(self, future: Future[Result]) -> Result:
        loop = self._runner.get_loop()
        done = asyncio.wrap_future(future, loop=loop)
        return self._without_running_loop(lambda: loop.run_until_complete(done))

    def _without_running_loop(self, work: Callable[[], Result]) -> Result:
        if asyncio._get_running_loop() is None:  # noqa: SLF001 - the documented form that does not raise.
            return work()
        return self._thread.submit(work).result()


async def call_on_this_loop(hooks: Hooks, message: RecordedMessage, task: Callable[[], object]) -> object:
    """Call the task inside the middleware on the caller's event loop, and return its value."""
    async with AsyncExitStack() as stack:
        await hooks.enter_async(stack, message)
        value = task()
        return await value if inspect.isawaitable(value) else value
