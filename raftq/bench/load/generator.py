"""Runs one process's share of a load, and answers its coordinator."""

import asyncio
import gc
import time
from collections.abc import Coroutine
from contextlib import AsyncExitStack, suppress
from itertools import cycle
from typing import Any, Final

from raftq.base.task_groups import cancel_all
from raftq.bench.load.bodies import Bodies
from raftq.bench.load.meter import Clock, Meter
from raftq.bench.load.protocol import Channel, Collect, Outcome, Progress, Share, Start, Stop
from raftq.bench.load.receiving import receive, subscription_name
from raftq.bench.load.sending import Sender
from raftq.client.client import AsyncClient
from raftq.client.consuming.consumer import Consumer
from raftq.errors import RaftqError, StaleReceipt

_CLIENTS_MAX: Final = 1_000
"""Of all generators together. Further producers and consumers share clients."""
_PROBED_PARTITIONS_MAX: Final = 32
"""Enough to meet every leader of most clusters."""


async def generate(share: Share, channel: Channel, clock: Clock = time.monotonic) -> None:
    """Run the share until the coordinator stops it. Raises: ConnectionFailed if that is gone."""
    generator = _Generator(share, Meter(clock))
    try:
        while True:
            request = await channel.receive()
            try:
                reply: object = await generator.answer(request)
            except RaftqError as error:
                reply = error
            await channel.send(reply)
            if isinstance(request, Stop):
                return
    finally:
        await generator.close()


class _Generator:
    """The producers and consumers of a share. Each has its own client, as separate programs would."""

    def __init__(self, share: Share, meter: Meter) -> None:
        workload = share.workload
        self._share = share
        self._workload = workload
        self._meter = meter
        self._bodies = Bodies(
            workload.message_size,
            payload=workload.payload,
            random_share=workload.random_share,
            body_pool=workload.body_pool,
        )
        self._clients: dict[int, AsyncClient] = {}
        self._client_slots = cycle(range(max(_CLIENTS_MAX // share.count, 1)))
        self._open_clients = AsyncExitStack()
        self._senders: list[Sender] = []
        self._consumers: list[tuple[Consumer[Any], int]] = []
        """Each with the number of its subscription."""
        self._tasks: list[asyncio.Task[None]] = []
        self._failure: BaseException | None = None
        self._preparing = self._spawn(self._prepare())
        self._sending: list[asyncio.Task[None]] | None = None

    async def answer(self, request: object) -> Progress | Outcome:
        """Carry out the request. Raises: the error of any producer or consumer."""
        if self._failure is not None:
            raise self._failure
        meter = self._meter
        if isinstance(request, Start):
            self._start(request.at)
        if isinstance(request, Stop):
            await self._stop()
        if isinstance(request, Collect | Stop):
            return Outcome(meter.take_tally(), meter.ledger, meter.strain)
        has_sent = self._sending is not None and all(map(_has_succeeded, self._sending))
        return Progress(meter.take_tally(), _has_succeeded(self._preparing), has_sent)

    async def close(self) -> None:
        await cancel_all(self._tasks)
        await self._open_clients.aclose()

    def _spawn(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        task = asyncio.create_task(work)
        task.add_done_callback(self._note_failure)
        self._tasks.append(task)
        return task

    def _note_failure(self, task: asyncio.Task[None]) -> None:
        if not task.cancelled():
            self._failure = task.exception() or self._failure

    async def _prepare(self) -> None:
        workload = self._workload
        for number in self._share.producers:
            self._senders.append(await self._sender(number, number // workload.producers))
        for number in self._share.consumers:
            await self._add_consumer(number)
        first_filler = workload.all_producers + workload.all_consumers
        for number in self._share.fillers:
            queue = number - first_filler
            filler = await self._sender(number, queue)
            await filler.fill(len(range(queue, workload.backlog, workload.queues)))
        gc.freeze()  # A full collection over hundreds of clients would show up as latency.

    async def _next_client(self, queue: int) -> AsyncClient:
        """Return a client that has logged in to the queue's leaders, so that no message waits for that."""
        slot = next(self._client_slots)
        if slot not in self._clients:
            client = self._share.target.client()
            self._clients[slot] = await self._open_clients.enter_async_context(client)
        partitions = range(min(self._workload.partitions, _PROBED_PARTITIONS_MAX))
        places = [(partition, 0) for partition in partitions]
        await self._clients[slot].message_status(self._share.queues[queue], places)
        return self._clients[slot]

    async def _sender(self, number: int, queue: int) -> Sender:
        client = await self._next_client(queue)
        producer = await client.producer(self._share.queues[queue]).open()
        return Sender(producer, number, self._workload, self._bodies, self._meter)

    async def _add_consumer(self, number: int) -> None:
        workload = self._workload
        position = (number - workload.all_producers) // workload.consumers
        queue, subscription = divmod(position, workload.subscriptions)
        client = await self._next_client(queue)
        consumer = client.consumer(
            self._share.queues[queue],
            subscription=subscription_name(subscription),
            prefetch=workload.prefetch,
            reconnect=True,
        )
        if not workload.backlog:  # It would fetch a part of that before the start.
            await consumer.open()
        self._consumers.append((consumer, subscription))

    def _start(self, start: float) -> None:
        measured_from = start + self._workload.warm_up
        self._meter.measure_between(measured_from, measured_from + self._workload.seconds)
        self._spawn(self._meter.watch_strain())
        self._sending = [self._spawn(sender.run(start)) for sender in self._senders]
        for consumer, subscription in self._consumers:
            self._spawn(self._consume(consumer, subscription, start))

    async def _consume(self, consumer: Consumer[Any], subscription: int, start: float) -> None:
        if self._workload.backlog:
            await asyncio.sleep(start - self._meter.clock())
            await consumer.open()
        await receive(consumer, subscription, self._workload, self._meter)

    async def _stop(self) -> None:
        """Commit the consumers' acknowledgements, so that the queues hold only what was not received."""
        await cancel_all(self._tasks)
        await asyncio.gather(*(_close(consumer) for consumer, _ in self._consumers))


async def _close(consumer: Consumer[Any]) -> None:
    with suppress(StaleReceipt):
        await consumer.close()


def _has_succeeded(task: asyncio.Task[None]) -> bool:
    return task.done() and not task.cancelled() and task.exception() is None
