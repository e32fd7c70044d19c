"""The benchmarks' throughput workloads, for any broker: publishing, draining or replaying a backlog, and both at once.

A workload creates its own queues. Its costs cover only the measured time, not filling a queue or
connecting.

A backlog of *singles* is sent one message at a time, which takes a hundred times as long as reading it. So it is sent
once and read many times, each time by a new client, unless the broker deletes what is acknowledged.
"""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final

from raftq.base.env.threads import run_on_thread
from raftq.bench.brokers import load_generation
from raftq.bench.brokers.broker_processes import ResourceUsage
from raftq.bench.brokers.driver import ConsumerLink, Driver, NotMeasured, WorkloadParameters
from raftq.bench.client_tasks import background
from raftq.bench.metering import CaseResult, metered
from raftq.bench.result_rows import Measurement, Stopwatch

WARM_UP_SHARE: Final = 0.1
"""The first part of a timed case is not measured."""
_ROUND_TRIPS_MAX: Final = 2_000
"""Per second, roughly; sizes the backlog of a consumer with a small prefetch."""
_SLOW_PER_SECOND: Final = 1_000
_SLOW_ACK_SECONDS: Final = 0.1

_BACKLOG_PER_SECOND: Final = 50_000
"""Limits the backlog of a short run."""
_IN_FLIGHT: Final = 1_000


async def publish(broker: Driver, work: WorkloadParameters, seconds: float) -> CaseResult:
    """Publish as many messages as the work allows.

    On a slow link or disk, both the warm-up and the measurement last until an acknowledgement.
    """
    await broker.prepare(work.queues)
    async with load_generation.publishing(broker, work) as publishers:
        await publishers.measure(seconds * WARM_UP_SHARE, at_least=work.connections)
        timed = seconds * (1 - WARM_UP_SHARE)
        result = await metered(broker, publishers.measure(timed, at_least=1))
    return result.adding(connections=work.connections, in_flight=work.in_flight)


async def native(broker: Driver, work: WorkloadParameters, seconds: float) -> CaseResult:
    """Publish and then drain with the vendor's load generator. The rate is that of publishing."""
    await broker.prepare()
    messages, published, read = await broker.generate_load(work.message_bytes, seconds)
    measured = Measurement(messages, messages * work.message_bytes, messages / published, 0.0)
    return CaseResult(measured).adding(
        published_per_second=round(published),
        read_per_second=round(read),
        client_share=None,
        client_us_per_message=None,
    )


async def drain(consumers: int, broker: Driver, work: WorkloadParameters, seconds: float) -> CaseResult:
    """Measure consumers that share a backlog, which they receive and acknowledge."""
    backlog = int(seconds * broker.drained_per_second)
    await load_generation.fill(broker, work, backlog)
    async with load_generation.consumers(broker, consumers) as opened:
        return await metered(broker, load_generation.drain(opened, backlog), consumers=consumers)


async def blocking(prefetch: int, broker: Driver, work: WorkloadParameters, seconds: float) -> CaseResult:
    """Measure a blocking consumer with that prefetch, which acknowledges each message of a backlog."""
    consume = broker.blocking_consumer()
    backlog = int(seconds * min(broker.drained_per_second / 2, prefetch * _ROUND_TRIPS_MAX))
    await load_generation.fill(broker, work, backlog)
    # After Ctrl-C, the loop's own executor would wait for a consumer whose nodes are gone.
    consuming = run_on_thread(lambda: consume(prefetch, backlog, seconds), name="raftq-bench")
    return await metered(broker, consuming)


async def slow_consumer(broker: Driver, work: WorkloadParameters, seconds: float) -> CaseResult:
    """Compare the publish rate with and without a consumer that handles 1,000 messages a second."""
    await broker.prepare()
    async with load_generation.publishing(broker, work) as publishers:
        await publishers.run(seconds * WARM_UP_SHARE)
        before = await publishers.measure(seconds / 4)
        async with (
            load_generation.consumers(broker, 1) as (consumer,),
            background(_handle_slowly(consumer)) as (handling,),
        ):
            await publishers.run(seconds * WARM_UP_SHARE)
            result = await metered(broker, publishers.measure(seconds / 2))
            if handling.done():
                handling.result()
        # Once more, because a broker's rate drifts over time.
        after = await publishers.measure(seconds / 4)
    alone = (before.messages + after.messages) / (before.seconds + after.seconds)
    if not alone:
        raise NotMeasured("no message was done without the consumer; give it more --seconds")
    return result.adding(kept_share=round(result.measured.rate / alone, 2))


async def _handle_slowly(consumer: ConsumerLink) -> None:
    """Prefetch all that the broker allows. Raises: ConnectionFailed when the connection ends."""
    unacknowledged = 0

    def received(bodies: list[bytes]) -> None:
        nonlocal unacknowledged
        unacknowledged += len(bodies)

    consumer.received = received
    await consumer.start()
    while not consumer.ended.done():
        await asyncio.sleep(_SLOW_ACK_SECONDS)
        if count := min(unacknowledged, int(_SLOW_PER_SECOND * _SLOW_ACK_SECONDS)):
            unacknowledged -= count
            consumer.settle(count)
    consumer.ended.result()


async def mixed(broker: Driver, work: WorkloadParameters, seconds: float) -> CaseResult:
    """One consumer drains a backlog while new messages are published; both are counted."""
    backlog = int(seconds * broker.drained_per_second)
    await load_generation.fill(broker, work, backlog)
    published = 0
    async with load_generation.publishing(broker, work) as publishers, load_generation.consumers(broker, 1) as opened:
        await publishers.run(seconds * WARM_UP_SHARE)

        async def both() -> Measurement:
            nonlocal published
            before = publishers.acknowledged
            read = await load_generation.drain(opened, backlog)
            published = publishers.acknowledged - before
            size = read.bytes + published * work.message_bytes
            return read._replace(messages=read.messages + published, bytes=size)

        result = await metered(broker, both())
    return result.adding(
        published_per_second=round(published / result.measured.seconds),
        read_per_second=round((result.measured.messages - published) / result.measured.seconds),
    )


def backlog_of(work: WorkloadParameters, seconds: float) -> int:
    """The number of messages that are sent."""
    return min(work.backlog, round(seconds * _BACKLOG_PER_SECOND))


async def fill_log(broker: Driver, work: WorkloadParameters, seconds: float) -> None:
    """Send the backlog to a log, unless it is still there."""
    if broker.singles != (backlog := backlog_of(work, seconds)):
        await broker.prepare_singles()
        connections, in_flight = broker.singles_shape
        sends = work._replace(connections=connections, in_flight=in_flight)
        async with load_generation.publishing(broker, sends) as publishers:
            await publishers.measure(0, at_least=backlog)
        broker.singles = backlog


async def fill_queue(broker: Driver, work: WorkloadParameters, seconds: float) -> None:
    """Make the whole backlog available to the next consumer."""
    if broker.deletes_acknowledged:
        broker.singles = 0
        await load_generation.fill(broker, work._replace(in_flight=_IN_FLIGHT), backlog_of(work, seconds))
    else:
        await fill_log(broker, work, seconds)
        await broker.rewind()


async def drain_singles(broker: Driver, work: WorkloadParameters, seconds: float) -> CaseResult:
    """One consumer receives and acknowledges the backlog."""

    async def connect() -> ConsumerLink:
        await fill_queue(broker, work, seconds)
        return await broker.consume()

    return await _passes(broker, connect, backlog_of(work, seconds), seconds)


async def replay_singles(broker: Driver, work: WorkloadParameters, seconds: float) -> CaseResult:
    """One reader reads the backlog without consuming it."""
    await fill_log(broker, work, seconds)
    return await _passes(broker, broker.reader, backlog_of(work, seconds), seconds)


async def _passes(
    broker: Driver, connect: Callable[[], Awaitable[ConsumerLink]], backlog: int, seconds: float
) -> CaseResult:
    """Read the backlog until the time is up, and at least once. Connecting is not measured."""
    watch, passes = Stopwatch(), list[CaseResult]()
    while not passes or watch.seconds < seconds:
        link = await connect()
        try:
            passes.append(await metered(broker, load_generation.drain([link], backlog)))
        finally:
            await link.close()
    return _total(passes).adding(backlog=backlog, passes=len(passes))


def _total(passes: list[CaseResult]) -> CaseResult:
    measured = Measurement(
        sum(each.measured.messages for each in passes),
        sum(each.measured.bytes for each in passes),
        sum(each.measured.seconds for each in passes),
        sum(each.measured.client_cpu_seconds for each in passes),
    )
    spent = [each.spent for each in passes if each.spent]
    costs = ResourceUsage(sum(each.cpu_seconds for each in spent), spent[-1].resident_bytes)
    result = CaseResult(measured, costs)
    if "jit_share" not in passes[0].fields:
        return result
    compiling = sum(each.fields["jit_share"] * each.measured.seconds for each in passes)
    return result.adding(jit_share=round(compiling / measured.seconds, 2))
