"""The failover benchmark: kills a queue's leader, and measures the pause in acknowledgements and any loss.

1. Each publisher has one numbered message in flight. An unacknowledged message has an unknown
   outcome: it is not retried, and not counted as lost.
2. A publisher that gets no response reconnects to the current leader, as often as it takes.
3. Afterwards the queue is drained. Every acknowledged message must be in it.
4. `longest_gap_ms` is the longest pause from the kill until every publisher is served again. `other_gap_ms` is the
   longest before or after that: if it is similar, a stalled disk or processor has distorted the result.
5. `Driver.kill_leader` must not block the loop while the process exits, which takes about 50 ms. Responses that are
   read only afterwards would split the pause in two.
"""

import asyncio
import struct
import time
from contextlib import suppress
from functools import partial
from itertools import pairwise
from typing import Final

from raftq.bench.brokers import load_generation
from raftq.bench.brokers.driver import ConsumerLink, Driver, NotMeasured, PublisherLink, WorkloadParameters
from raftq.bench.client_tasks import background
from raftq.bench.metering import CaseResult
from raftq.bench.result_rows import Stopwatch
from raftq.errors import RaftqError

_ACK_TIMEOUT_SECONDS: Final = 0.5
"""A publisher that waits this long for an acknowledgement reconnects."""
_PAUSE_SECONDS: Final = 0.005
"""The pause between attempts to connect."""
_RECOVERY_SECONDS: Final = 60.0
"""The longest wait for the queue to be served again."""
_QUIET_SECONDS: Final = 10.0
"""A queue that delivers nothing for this long is empty."""
_NUMBER: Final = struct.Struct(">IQ")


async def failover(broker: Driver, work: WorkloadParameters, seconds: float) -> CaseResult:
    """Kill the leader under load, and count the acknowledged messages that are missing."""
    await broker.prepare()
    publishers = [_RetryingPublisher(broker, number, work) for number in range(work.connections)]
    watch = Stopwatch()
    async with background(*(each.run() for each in publishers)):
        await _until_served(publishers, watch.begin, "before the kill")
        await asyncio.sleep(seconds / 2)
        killing = time.perf_counter()
        await broker.kill_leader()
        killed = time.perf_counter()
        await _until_served(publishers, killed, "after the kill")
        served = time.perf_counter()
        await asyncio.sleep(seconds / 2)
    timed = watch.measured(0, 0)
    times = sorted(at for each in publishers for at in each.ack_times)
    acknowledged = {body for each in publishers for body in each.acknowledged}
    measured = timed._replace(messages=len(acknowledged), bytes=sum(map(len, acknowledged)))
    lost = await _missing(broker, acknowledged)
    return CaseResult(measured).adding(**gaps(times, killing, served), lost=lost)


def gaps(times: list[float], begin: float, end: float) -> dict[str, float]:
    """The longest pause between the ascending times that overlaps [begin, end], and the longest other one."""
    longest = {"longest_gap_ms": 0.0, "other_gap_ms": 0.0}
    for earlier, later in pairwise(times):
        name = "longest_gap_ms" if later > begin and earlier < end else "other_gap_ms"
        longest[name] = max(longest[name], round((later - earlier) * 1_000, 1))
    return longest


async def _until_served(publishers: "list[_RetryingPublisher]", since: float, when: str) -> None:
    """Wait until each publisher has an acknowledgement for a message that it sent since then."""
    while min(each.last_sent_at for each in publishers) < since:
        if time.perf_counter() > since + _RECOVERY_SECONDS:
            raise NotMeasured(f"it did not serve the queue within {_RECOVERY_SECONDS:g} s {when}")
        await asyncio.sleep(_PAUSE_SECONDS)


class _RetryingPublisher:
    """Publishes one message at a time, and reconnects after any failure."""

    def __init__(self, broker: Driver, number: int, work: WorkloadParameters) -> None:
        self.broker = broker
        self._number = number
        self._message_bytes = work.message_bytes
        self._count = 0
        self.last_sent_at = 0.0
        """The send time of the last acknowledged message."""
        self.ack_times: list[float] = []
        self.acknowledged: list[bytes] = []

    async def run(self) -> None:
        """Publish until cancelled."""
        while True:
            try:
                async with asyncio.timeout(_ACK_TIMEOUT_SECONDS):
                    publisher = await self.broker.connect(self._message_bytes)
            except OSError, RaftqError:
                await asyncio.sleep(_PAUSE_SECONDS)
                continue
            try:
                await self._publish(publisher)
            except OSError, RaftqError:
                pass  # The outcome of the last message is unknown.
            finally:
                await publisher.close()

    async def _publish(self, publisher: PublisherLink) -> None:
        """Publish on one connection until it fails. Raises: ConnectionFailed, TimeoutError."""
        responded = asyncio.Event()
        publisher.acknowledged = lambda _count: responded.set()
        publisher.ended.add_done_callback(lambda _ended: responded.set())
        while True:
            self._count += 1
            body = _NUMBER.pack(self._number, self._count).ljust(self._message_bytes, b"x")
            responded.clear()
            sent_at = time.perf_counter()
            publisher.send([body])
            async with asyncio.timeout(_ACK_TIMEOUT_SECONDS):
                await responded.wait()
            if publisher.ended.done():
                publisher.ended.result()
            self.last_sent_at = sent_at
            self.ack_times.append(time.perf_counter())
            self.acknowledged.append(body)


async def _missing(broker: Driver, acknowledged: set[bytes]) -> int:
    """How many of these messages are not in the queue. Raises: NotMeasured if it cannot be read."""
    missing = set(acknowledged)
    last = time.perf_counter()

    def received(consumer: ConsumerLink, bodies: list[bytes]) -> None:
        nonlocal last
        last = time.perf_counter()
        missing.difference_update(bodies)
        consumer.settle(len(bodies))

    while time.perf_counter() < last + _RECOVERY_SECONDS:
        with suppress(OSError, RaftqError):
            async with load_generation.consumers(broker, 1) as (consumer,):
                consumer.received = partial(received, consumer)
                await consumer.start()
                started = time.perf_counter()
                while not consumer.ended.done():
                    if not missing or time.perf_counter() > max(last, started) + _QUIET_SECONDS:
                        return len(missing)
                    await asyncio.sleep(_PAUSE_SECONDS)
        await asyncio.sleep(_PAUSE_SECONDS)
    raise NotMeasured(f"its queue could not be read for {_RECOVERY_SECONDS:g} s after the kill")
