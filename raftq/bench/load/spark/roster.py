"""The side of the driver: admits each generator once, tells it the time, and notices its loss.

A generator's counts are lost with it, so its messages would look lost, and its absence would lighten the
load. So the loss of one ends the run without figures, and a repeated task cannot take its place.
"""

import asyncio
import math
import time
from collections.abc import Sequence
from contextlib import closing, suppress

from raftq.base.addresses import Address
from raftq.bench.load.spark.assignment import Assignment
from raftq.bench.load.spark.link import Hello, Link, SignedStream, TimeRequest, TimeResponse
from raftq.client.transport.outage_notice import are_local
from raftq.client.transport.url import parse_url
from raftq.errors import ConnectionFailed, InvalidArgument, RaftqError


class Roster:
    """The generators of one run."""

    def __init__(self, assignment: Assignment) -> None:
        self._assignment = assignment
        self._streams: list[SignedStream] = []
        self._admitted: set[int] = set()
        self._links: dict[int, Link] = {}
        self._failure: RaftqError | None = None
        self._decided = asyncio.Event()
        self.clock_error = 0.0
        """The most seconds by which a generator's time may have differed from the driver's."""

    @property
    def joined(self) -> int:
        return len(self._links)

    async def links(self) -> Sequence[Link]:
        """Wait until all generators have joined. Raises: the error that was given to `fail`."""
        await self._decided.wait()
        if self._failure is not None:
            raise self._failure
        return [self._links[number] for number in sorted(self._links)]

    def fail(self, error: RaftqError) -> None:
        """End the run. Only the first error counts, because the others follow from it."""
        if self._failure is None:
            self._failure = error
            self._decided.set()
            for link in self._links.values():
                link.fail(error)

    def close(self) -> None:
        """Hang up, which ends the generators."""
        for stream in self._streams:
            stream.close()

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Handle one connection. A stranger's or a repeated one is closed, and changes nothing."""
        stream = SignedStream(reader, writer, self._assignment.key, "driver")
        self._streams.append(stream)
        with closing(stream), suppress(ConnectionFailed):
            hello: Hello = await stream.read()
            if hello.number in self._admitted:
                return
            self._admitted.add(hello.number)
            own, other = (writer.get_extra_info(end)[0] for end in ("sockname", "peername"))
            try:
                check_reach(self._assignment.connection.url, hello.host, own=own, other=other)
                await self._attend(stream, hello.number)
            except InvalidArgument as error:
                self.fail(error)
            except ConnectionFailed as error:
                self.fail(lost_executor(f"the generator on {hello.host} is gone: {error}"))

    async def _attend(self, stream: SignedStream, number: int) -> None:
        def tell_time(request: TimeRequest) -> None:
            stream.write(TimeResponse(request.asked, time.monotonic()))
            if math.isfinite(request.clock_error):
                self.clock_error = max(self.clock_error, request.clock_error)

        while (request := await stream.read()) is not None:
            tell_time(request)
        link = self._links[number] = Link(stream)
        if self.joined == len(self._assignment.shares):
            self._decided.set()
        await link.listen(tell_time)


def check_reach(url: str, executor: str, *, own: str, other: str) -> None:
    """Refuse a loopback cluster for an executor that connected from `other` to the driver's `own` address.

    Raises: InvalidArgument.
    """
    is_remote = own != other and not are_local([Address(other, 0)])
    loopback = [each for each in parse_url(url).addresses if are_local([each])]
    if is_remote and loopback:
        raise InvalidArgument(
            f"the executor on {executor} cannot reach the cluster at {loopback[0]}, which only this "
            "machine reaches; give --url with addresses that all executors reach"
        )


def lost_executor(reason: str) -> RaftqError:
    return RaftqError(
        f"a Spark executor was lost, so there is no result ({reason}). "
        "This says nothing about the raftq cluster; run the load again"
    )
