"""Starts Spark, and launches the generators of each run as the tasks of one job."""

import asyncio
import pickle
import re
import secrets
import signal
import socket
import threading
import time
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from concurrent.futures import Future
from contextlib import asynccontextmanager, contextmanager, suppress
from dataclasses import replace
from typing import TYPE_CHECKING, Any, Final

from raftq.base.addresses import Address
from raftq.base.text.plurals import counted
from raftq.bench.load.protocol import Channel, Share, Target
from raftq.bench.load.report import Report
from raftq.bench.load.run import run_load
from raftq.bench.load.spark.assignment import Assignment, connection_of
from raftq.bench.load.spark.roster import Roster, lost_executor
from raftq.bench.load.workload import Workload
from raftq.errors import InvalidArgument, RaftqError
from raftq.spark.session import session
from raftq.version import VERSION

if TYPE_CHECKING:
    from pyspark.sql import SparkSession

WAIT_SECONDS: Final = 90.0
"""How long executors get to start, and then how long their tasks get."""
_SETTLE_SECONDS: Final = 5.0
"""Executors start together, so after this long without a new one, none is expected."""
_POLL_SECONDS: Final = 0.1
_END_SECONDS: Final = 10.0
_KEY_BYTES: Final = 32
_SETTINGS: Final = {
    # A generator runs once.
    "spark.task.maxFailures": "1",
    "spark.speculation": "false",
    # All generators need their slots at once, and again for the next run.
    "spark.dynamicAllocation.enabled": "false",
}


@contextmanager
def spark_executors(master: str) -> Iterator["Executors"]:
    """Start Spark for the block. Raises: what `session` does."""
    on_interrupt = signal.getsignal(signal.SIGINT)
    with session(app_name="raftq bench load", master=master, short_job=True, settings=_SETTINGS) as spark:
        # With pyspark's handler, Ctrl-C would not let the run delete its queues.
        signal.signal(signal.SIGINT, on_interrupt)
        yield Executors(spark)


class Executors:
    """The executors of a Spark session."""

    def __init__(self, spark: "SparkSession", wait_seconds: float = WAIT_SECONDS) -> None:
        self._context = spark.sparkContext
        self._wait_seconds = wait_seconds
        self._clock_error = 0.0
        """That of the last run's worst generator."""

    def reserve(self, generators: int | None) -> int:
        """Wait for a task slot for each generator, and return their number. None takes all slots.

        Raises: InvalidArgument if there are too few.
        """
        wanted, is_fixed = generators or 1, self._context._jsc.sc().isLocal()  # noqa: SLF001
        slots, changed_at = self._count_slots(), time.monotonic()
        deadline = changed_at + (0 if is_fixed else self._wait_seconds)
        settle_seconds = 0 if generators else _SETTLE_SECONDS
        while time.monotonic() < deadline:
            if slots >= wanted and time.monotonic() >= changed_at + settle_seconds:
                break
            time.sleep(_POLL_SECONDS)
            if (now := self._count_slots()) != slots:
                slots, changed_at = now, time.monotonic()
        if slots < wanted:
            advice = f", or use --generators {slots}" if slots else ", and check the master's URL"
            raise InvalidArgument(
                f"Spark has {counted(slots, 'task slot')} for {counted(wanted, 'generator')}, which "
                f"must all run at once; give the application more cores{advice}"
            )
        return generators or slots

    def _count_slots(self) -> int:
        # `defaultParallelism` is a setting, and is 2 even without executors.
        context = self._context._jsc.sc()  # noqa: SLF001
        profile = context.resourceProfileManager().defaultResourceProfile()
        return int(context.maxNumConcurrentTasks(profile))

    async def run_load(self, workload: Workload, target: Target, **options: Any) -> Report:
        """As `run.run_load`, with the generators on the executors."""
        report = await run_load(workload, target, launcher=self._launch, **options)
        # One generator's clock may be behind the driver's, and another's ahead.
        between_two = 2 * self._clock_error if len(report.strains) > 1 else 0
        return replace(report, clock_error_ms=round(between_two * 1_000, 2))

    @asynccontextmanager
    async def _launch(self, shares: Sequence[Share]) -> AsyncIterator[Sequence[Channel]]:
        """Run a task for each share. Raises: RaftqError if one does not start."""
        settings = self._context.getConf()
        host = settings.get("spark.driver.host", "")
        connection = connection_of(shares[0].target)
        with _listen(settings.get("spark.driver.bindAddress", host)) as listener:
            driver = Address(host, listener.getsockname()[1])
            assignment = Assignment(shares, driver, secrets.token_bytes(_KEY_BYTES), connection)
            roster = Roster(assignment)
            server = await asyncio.start_server(roster.serve, sock=listener.dup())
            group = f"raftq-load-{driver.port}"
            job = asyncio.wrap_future(self._submit(assignment, group))
            job.add_done_callback(lambda ended: roster.fail(ended.result()))
            try:
                yield await self._links(roster, len(shares))
            finally:
                self._clock_error = roster.clock_error
                server.close()
                roster.close()
                if roster.joined == len(shares):
                    await asyncio.wait([job], timeout=_END_SECONDS)
                if not job.done():
                    with suppress(Exception):  # The JVM may be gone.
                        self._context.cancelJobGroup(group)

    async def _links(self, roster: Roster, count: int) -> Sequence[Channel]:
        try:
            async with asyncio.timeout(self._wait_seconds):
                return await roster.links()
        except TimeoutError:
            raise RaftqError(
                f"Spark started only {roster.joined} of {counted(count, 'generator')} within "
                f"{self._wait_seconds:g} seconds; look for lost executors in its logs"
            ) from None

    def _submit(self, assignment: Assignment, group: str) -> Future[RaftqError]:
        """Start the job. The result is what its end means for a run that is still going on."""
        ended: Future[RaftqError] = Future()
        count = len(assignment.shares)

        def run() -> None:
            try:
                self._context.setJobGroup(group, "raftq bench load")
                self._context.parallelize(range(count), count).foreach(task_of(assignment))
            except Exception as error:
                ended.set_result(explain(error))
            else:
                ended.set_result(lost_executor("its task has ended"))

        threading.Thread(target=run, name=group, daemon=True).start()
        return ended


def _listen(host: str) -> socket.socket:
    family, *_, address = socket.getaddrinfo(host.strip("[]"), 0, type=socket.SOCK_STREAM)[0]
    return socket.create_server(address, family=family, backlog=socket.SOMAXCONN)


def task_of(assignment: Assignment) -> Callable[[int], None]:
    """The function that Spark runs. It refers to nothing of raftq, so it can report that raftq is missing."""
    pickled, version = pickle.dumps(assignment), VERSION

    def run(number: int) -> None:
        import sys  # noqa: PLC0415

        def refuse(reason: object) -> RuntimeError:
            return RuntimeError(f"no generator starts on {socket.gethostname()}: {reason}")

        advice = f"install raftq {version} for {sys.executable}, or set spark.pyspark.python"
        try:
            from raftq.version import VERSION as INSTALLED  # noqa: PLC0415

            if version != INSTALLED:
                raise refuse(f"it has raftq {INSTALLED}; {advice}")
            from raftq.bench.load.spark.task import run_generator  # noqa: PLC0415
            from raftq.errors import ConnectionFailed  # noqa: PLC0415
        except ImportError as error:
            raise refuse(f"it cannot import {error.name}; {advice}") from None
        try:
            run_generator(pickle.loads(pickled), number)  # noqa: S301 - the driver's own.
        except ConnectionFailed as error:
            raise refuse(error) from None

    return run


def explain(error: Exception) -> RaftqError:
    """Turn the failure of the job into an error for the user."""
    text = "the JVM has exited"
    with suppress(Exception):  # The text of Java's exception is in the JVM.
        text = str(error)
    if refusal := re.search(r"RuntimeError: (no generator starts on .*)", text):
        return RaftqError(refusal[1])
    if loss := re.search(r"ExecutorLostFailure \((.*?)\)", text):
        return lost_executor(loss[1])
    lines = [line for line in text.splitlines() if line and not line[0].isspace()]
    return RaftqError(f"Spark failed, so there is no result: {' '.join(lines[:4])}")
