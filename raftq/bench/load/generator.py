"""Runs one process's share of a load, and answers its coordinator."""

import asyncio
import gc
import math
import time
from collections.abc import Coroutine
from contextlib import AsyncExitStack, suppress
from itertools import cycle
from typing import Any, Final

from raftq.base.task_groups import cancel_all
from raftq.bench.load.bodies import Bodies
from raftq.bench.load.meter import TIMER_SECONDS, Clock, Meter
from raftq.bench.load.protocol import Channel, Collect, Fill, Measure, Outcome, Pause, Progress, Share, Start, Stop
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
        self._fillers: list[tuple[Sender, int]] = []
        """Each with its number of messages."""
        self._consumers: list[Consumer[Any]] = []
        self._tasks: list[asyncio.Task[None]] = []
        self._failure: BaseException | None = None
        self._preparing = self._spawn(self._prepare())
        self._sending: list[asyncio.Task[None]] | None = None
        self._knows_begin = False

    async def answer(self, request: object) -> Progress | Outcome:
        """Carry out the request. Raises: the error of any producer or consumer."""
        if self._failure is not None:
            raise self._failure
        meter = self._meter
        match request:
            case Start(at, measure):
                self._measure(measure)
                self._sending = [self._spawn(sender.run(at)) for sender in self._senders]
            case Measure():
                self._measure(request)
            case Pause():
                self._set_prefetch(0)
            case Fill():
                self._preparing = self._spawn(self._fill())
            case Stop():
                await self._stop()
        if isinstance(request, (Collect, Stop)):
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
            self._fillers.append((filler, len(range(queue, workload.backlog, workload.queues))))
        gc.freeze()  # A full collection over hundreds of clients would show up as latency.

    async def _fill(self) -> None:
        for filler, messages in self._fillers:
            await filler.fill(messages)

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
            prefetch=0 if workload.backlog and not workload.warm_up else workload.prefetch,
            reconnect=True,
        )
        self._consumers.append(await consumer.open())
        self._spawn(receive(consumer, subscription, workload, self._meter))

    def _set_prefetch(self, prefetch: int | None) -> None:
        for consumer in self._consumers:
            consumer.prefetch = prefetch

    def _measure(self, measure: Measure) -> None:
        self._meter.measure_between(measure.begin, measure.end, timed_from=measure.timed_from)
        if self._knows_begin or measure.begin == math.inf:
            return
        self._knows_begin = True
        self._spawn(self._meter.watch_strain())
        if self._workload.backlog:
            self._spawn(self._resume_at(measure.begin))

    async def _resume_at(self, begin: float) -> None:
        while (now := self._meter.clock()) < begin:  # noqa: ASYNC110 - an early delivery would not be measured.
            await asyncio.sleep(max(begin - now, TIMER_SECONDS))
        self._set_prefetch(self._workload.prefetch)

    async def _stop(self) -> None:
        """Commit the consumers' acknowledgements, so that the queues hold only what was not received."""
        await cancel_all(self._tasks)
        await asyncio.gather(*map(_close, self._consumers))


async def _close(consumer: Consumer[Any]) -> None:
    with suppress(StaleReceipt):
        await consumer.close()


def _has_succeeded(task: asyncio.Task[None]) -> bool:
    return task.done() and not task.cancelled() and task.exception() is None
