"""The benchmarks' throughput workloads, for any broker: publishing, draining a backlog, and both at once.

A workload creates its own queues. Its costs cover only the measured time, not filling a queue or
connecting.
"""

import asyncio
from typing import Final

from raftq.base.env.threads import run_on_thread
from raftq.bench.brokers import load
from raftq.bench.brokers.driver import ConsumerLink, Driver, NotMeasured, WorkloadParameters
from raftq.bench.metering import CaseResult, metered
from raftq.bench.results import Measurement
from raftq.bench.tasks import background

WARM_UP_SHARE: Final = 0.1
"""The first part of a timed case is not measured."""
_ROUND_TRIPS_MAX: Final = 2_000
"""Per second, roughly; sizes the backlog of a consumer with a small prefetch."""
_SLOW_PER_SECOND: Final = 1_000
_SLOW_ACK_SECONDS: Final = 0.1


async def publish(broker: Driver, work: WorkloadParameters, seconds: float) -> CaseResult:
    """Publish as many messages as the work allows.

    On a slow link or disk, both the warm-up and the measurement last until an acknowledgement.
    """
    await broker.prepare(work.queues)
    async with load.publishing(broker, work) as publishers:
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
    await load.fill(broker, work, backlog)
    async with load.consumers(broker, consumers) as opened:
        return await metered(broker, load.drain(opened, backlog), consumers=consumers)


async def blocking(prefetch: int, broker: Driver, work: WorkloadParameters, seconds: float) -> CaseResult:
    """Measure a blocking consumer with that prefetch, which acknowledges each message of a backlog."""
    consume = broker.blocking_consumer()
    backlog = int(seconds * min(broker.drained_per_second / 2, prefetch * _ROUND_TRIPS_MAX))
    await load.fill(broker, work, backlog)
    # After Ctrl-C, the loop's own executor would wait for a consumer whose nodes are gone.
    consuming = run_on_thread(lambda: consume(prefetch, backlog, seconds), name="raftq-bench")
    return await metered(broker, consuming)


async def slow_consumer(broker: Driver, work: WorkloadParameters, seconds: float) -> CaseResult:
    """Compare the publish rate with and without a consumer that handles 1,000 messages a second."""
    await broker.prepare()
    async with load.publishing(broker, work) as publishers:
        await publishers.run(seconds * WARM_UP_SHARE)
        before = await publishers.measure(seconds / 4)
        async with load.consumers(broker, 1) as (consumer,), background(_handle_slowly(consumer)) as (handling,):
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
    await load.fill(broker, work, backlog)
    published = 0
    async with load.publishing(broker, work) as publishers, load.consumers(broker, 1) as opened:
        await publishers.run(seconds * WARM_UP_SHARE)

        async def both() -> Measurement:
            nonlocal published
            before = publishers.acknowledged
            read = await load.drain(opened, backlog)
            published = publishers.acknowledged - before
            size = read.bytes + published * work.message_bytes
            return read._replace(messages=read.messages + published, bytes=size)

        result = await metered(broker, both())
    return result.adding(
        published_per_second=round(published / result.measured.seconds),
        read_per_second=round((result.measured.messages - published) / result.measured.seconds),
    )
