"""The side of an executor: joins the driver, learns its time, and runs one generator."""

import asyncio
import socket
import time
from contextlib import closing, suppress
from typing import Final

from raftq.base.env import loop
from raftq.bench.load.generator import generate
from raftq.bench.load.spark.assignment import Assignment
from raftq.bench.load.spark.driver_clock import DriverClock
from raftq.bench.load.spark.link import Hello, Link, SignedStream, TimeRequest, TimeResponse
from raftq.bench.tasks import background
from raftq.errors import ConnectionFailed, RaftqError

_CONNECT_SECONDS: Final = 20.0
_FIRST_EXCHANGES: Final = 50
_EXCHANGE_SECONDS: Final = 0.2


def run_generator(assignment: Assignment, number: int) -> None:
    """Run a share until the driver hangs up. Raises: ConnectionFailed if it cannot be reached."""
    # Frequent garbage collections would show up as latency.
    loop.run(_run(assignment, number), server=True)


async def _run(assignment: Assignment, number: int) -> None:
    with closing(await _connect(assignment)) as stream, suppress(ConnectionFailed):
        stream.write(Hello(number, socket.gethostname()))
        clock = DriverClock(time.monotonic)
        for _ in range(_FIRST_EXCHANGES):
            _ask_time(stream, clock)
            _use_time(await stream.read(), clock)
        clock.settle()
        stream.write(None)  # The clock is set.
        link = Link(stream)
        work = _generate(assignment, number, link, clock)
        async with background(_keep_asking_time(stream, clock), work):
            await link.listen(lambda response: _use_time(response, clock))


async def _connect(assignment: Assignment) -> SignedStream:
    try:
        async with asyncio.timeout(_CONNECT_SECONDS):
            reader, writer = await asyncio.open_connection(*assignment.driver)
    except OSError as error:
        raise ConnectionFailed(
            f"it cannot reach the driver at {assignment.driver} ({error.strerror or 'no answer'}); "
            "let executors connect to any port of spark.driver.host"
        ) from None
    return SignedStream(reader, writer, assignment.key, "generator")


async def _generate(assignment: Assignment, number: int, link: Link, clock: DriverClock) -> None:
    """An error goes to the driver, where its text is redacted, and not to Spark."""
    try:
        with assignment.share(number) as share:
            await generate(share, link, clock.now)
    except Exception as error:
        await link.send(RaftqError(f"the generator on {socket.gethostname()} failed: {error!r}"))


def _ask_time(stream: SignedStream, clock: DriverClock) -> None:
    stream.write(TimeRequest(asked=clock.own_clock(), clock_error=clock.error))


def _use_time(response: TimeResponse, clock: DriverClock) -> None:
    clock.add_exchange(asked=response.asked, driver_time=response.driver_time, answered=clock.own_clock())


async def _keep_asking_time(stream: SignedStream, clock: DriverClock) -> None:
    while True:
        _ask_time(stream, clock)
        await asyncio.sleep(_EXCHANGE_SECONDS)
