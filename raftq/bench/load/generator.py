"""Runs one process's share of a load's producers and consumers, and answers its coordinator.

A producer sends on a schedule that does not wait for the cluster. A consumer receives, handles and acknowledges.
"""

import asyncio
import gc
import math
import time
from collections.abc import Callable, Coroutine
from contextlib import AsyncExitStack, suppress
from functools import partial
from itertools import cycle
from typing import Any, Final

from raftq.base.ids import DEFAULT_SUBSCRIPTION
from raftq.base.limits import MIB
from raftq.base.task_groups import cancel_all
from raftq.bench.load.generator_protocol import (
    Channel,
    Collect,
    Fill,
    Measure,
    Outcome,
    Pause,
    Progress,
    Share,
    Start,
    Stop,
)
from raftq.bench.load.meter import TIMER_SECONDS, Clock, ConsumerLedger, Meter
from raftq.bench.load.workload import UNSCHEDULED, Bodies, Workload, choose_key, read_stamp
from raftq.client.client import AsyncClient
from raftq.client.consuming.consumer import Consumer
from raftq.client.producing.producer import BUFFER_BYTES, Producer
from raftq.errors import Corrupted, RaftqError, StaleReceipt, StorageFull

_GRACE_SECONDS: Final = 2.0
"""How long a producer that is behind its schedule may go on after the end."""
_SLEEP_SECONDS_MAX: Final = 1.0
"""A producer that waits for its next message notices the end of the load within this time."""
_ROUNDING_SECONDS: Final = 1e-7
"""More than the error of a sum of times, which must not add a message that is due at the very end."""
_MESSAGES_PER_TURN: Final = 100
"""After this many, the process's other producers and consumers get a turn."""
_FILL_BATCH: Final = 1_000
_UNSENT_GROUPS: Final = 200
_ALL_IN_FLIGHT_BYTES: Final = 1_024 * MIB
"""Of all producers together, so that many of them do not exhaust the memory."""

_BY_KEY: Final = ("fair", "max_in_flight_per_key", "delivery_rate_per_key")
"""The queue options with which one key may overtake another."""

_CLIENTS_MAX: Final = 1_000
"""Of all generators together. Further producers and consumers share clients."""
_PROBED_PARTITIONS_MAX: Final = 32
"""Enough to meet every leader of most clusters."""


class Sender:
    """The producer with this `number` among all of the load's."""

    def __init__(self, producer: Producer, number: int, workload: Workload, bodies: Bodies, meter: Meter) -> None:
        self._producer = producer
        self._number = number
        self._workload = workload
        self._bodies = bodies
        self._meter = meter
        self._acknowledged = meter.ledger.acknowledged[number]
        self._sequence = 0
        self._in_flight = 0
        self._has_result = asyncio.Event()
        self._fatal: RaftqError | None = None
        self._calls: set[asyncio.Task[object]] = set()

    async def fill(self, messages: int) -> None:
        """Store a backlog. Raises: RaftqError if any send fails."""
        batch = min(max(MIB // self._workload.message_size, 1), _FILL_BATCH)
        while self._sequence < messages:
            await self._until_in_flight(3 * batch)
            self._send_batch(min(batch, messages - self._sequence), UNSCHEDULED)
        await self._finish()

    async def run(self, start: float) -> None:
        """Send from `start` until the meter's end. Raises: RaftqError if a send can never succeed."""
        workload = self._workload
        await asyncio.sleep(start - self._meter.clock())
        if workload.rate is None:
            await self._run_unlimited()
        else:
            await self._run_at_rate(start, workload.rate)
        await self._finish()

    async def _run_unlimited(self) -> None:
        room = self._window() - self._workload.batch
        while True:
            await self._until_in_flight(room)
            now = self._meter.clock()
            if now >= self._meter.until and self._sequence:  # However late it starts, it sends once.
                return
            await self._send(now)

    async def _run_at_rate(self, start: float, rate: float) -> None:
        """The calls of all producers are evenly spaced, and the producers take turns."""
        workload, meter = self._workload, self._meter
        spacing = workload.batch / rate
        room = self._window() - workload.batch
        call = self._number
        while (scheduled := start + call * spacing) < meter.until - _ROUNDING_SECONDS:
            await self._until_in_flight(room)
            now = meter.clock()
            if now < scheduled:
                await asyncio.sleep(min(max(scheduled - now, TIMER_SECONDS), _SLEEP_SECONDS_MAX))
            elif now > meter.until + _GRACE_SECONDS:
                all_calls = math.ceil((meter.until - _ROUNDING_SECONDS - start) / spacing)
                self._count_unsent(range(call, all_calls, workload.all_producers), start, spacing)
                return
            else:
                await self._send(scheduled)
                call += workload.all_producers

    def _count_unsent(self, calls: range, start: float, spacing: float) -> None:
        """There may be billions, so neighbors share the time of the last of them."""
        group_size = max(math.ceil(len(calls) / _UNSENT_GROUPS), 1)
        workload = self._workload
        receivers = workload.subscriptions if workload.consumers else 0
        for first in range(0, len(calls), group_size):
            group = calls[first : first + group_size]
            scheduled = start + group[-1] * spacing
            self._meter.record_unsent(scheduled, len(group) * workload.batch, receivers)

    def _window(self) -> int:
        """The most messages in flight."""
        workload = self._workload
        room = min(BUFFER_BYTES, _ALL_IN_FLIGHT_BYTES // workload.all_producers)
        buffered = max(room // workload.message_size, workload.batch)
        return min(workload.in_flight, buffered)

    async def _until_in_flight(self, most: int) -> None:
        while self._in_flight > most and self._fatal is None:
            self._has_result.clear()
            await self._has_result.wait()
        if self._fatal is not None:
            raise self._fatal

    async def _finish(self) -> None:
        await self._until_in_flight(0)
        try:
            await self._producer.flush()
        except* RaftqError:
            pass  # Each was counted.

    async def _send(self, scheduled: float) -> None:
        if self._workload.batch > 1:
            self._send_batch(self._workload.batch, scheduled)
            await asyncio.sleep(0)
            return
        sequences = self._take(1)
        body = self._bodies.make(self._number, sequences.start, scheduled)
        pending = await self._producer.submit(body, key=self._key(sequences.start))
        pending.when_done(partial(self._count, sequences, scheduled, pending.result))
        if sequences.stop % _MESSAGES_PER_TURN == 0:
            await asyncio.sleep(0)

    def _send_batch(self, count: int, scheduled: float) -> None:
        sequences = self._take(count)
        bodies = self._bodies.make_many(self._number, sequences, scheduled)
        keys = [self._key(each) for each in sequences] if self._workload.keys else None
        call = asyncio.create_task(self._producer.send_many(bodies, keys=keys))
        self._calls.add(call)
        call.add_done_callback(partial(self._count_call, sequences, scheduled))

    def _take(self, count: int) -> range:
        """Number the next messages, which are in flight from now on."""
        self._sequence += count
        self._in_flight += count
        return range(self._sequence - count, self._sequence)

    def _key(self, sequence: int) -> bytes | None:
        workload = self._workload
        if not workload.keys:
            return None
        return b"key-%d" % choose_key(workload.key_choice, workload.keys, self._number + sequence)

    def _count_call(self, sequences: range, scheduled: float, call: asyncio.Task[object]) -> None:
        self._calls.discard(call)
        if not call.cancelled():
            self._count(sequences, scheduled, call.result)

    def _count(self, sequences: range, scheduled: float, result: Callable[[], object]) -> None:
        tally = self._meter.tally
        self._in_flight -= len(sequences)
        self._has_result.set()
        try:
            result()
        except RaftqError as error:
            tally.failed += len(sequences)
            tally.failure = tally.failure or f"{type(error).__name__}: {error}"
            # A full disk also refuses the sends of the cluster's other users.
            if scheduled == UNSCHEDULED or not error.retriable or isinstance(error, StorageFull):
                self._fatal = error
            return
        self._acknowledged.add_range(sequences)
        self._meter.record(tally.sent, scheduled, len(sequences))


def subscription_name(number: int) -> str:
    return f"subscription-{number + 1}" if number else DEFAULT_SUBSCRIPTION


class Handler:
    """Stands for an application that spends `seconds` on each message, without using a core."""

    def __init__(self, seconds: float, clock: Clock) -> None:
        self._seconds = seconds
        self._clock = clock
        self._owed_seconds = 0.0
        """A timer's error is made up with the next messages. Otherwise 2 ms would last nearly 3."""

    async def handle(self) -> float:
        """Wait for one message, and return how long that took."""
        self._owed_seconds += self._seconds
        if self._owed_seconds < TIMER_SECONDS:
            return 0.0
        began = self._clock()
        await asyncio.sleep(self._owed_seconds)
        took = self._clock() - began
        self._owed_seconds -= took
        return took


async def receive(consumer: Consumer[Any], subscription: int, workload: Workload, meter: Meter) -> None:
    """Consume until cancelled. Raises: RaftqError."""
    options = workload.create_options()
    is_by_key = options.get("ordering") == "key" or any(map(options.get, _BY_KEY))
    ledger = ConsumerLedger(meter.ledger, subscription)
    handler = Handler(workload.handling_time, meter.clock)
    async for message in consumer:
        body = message.body
        if len(body) != workload.message_size:
            raise Corrupted(f"queue {message.queue!r} has a message that the load did not send")
        producer, sequence, scheduled = read_stamp(body)
        lane = (is_by_key and message.key) or message.partition
        # It counts only afterwards, because a message whose handling is cancelled stays in the queue.
        handled_seconds = await handler.handle() if workload.handling_time else 0.0
        if ledger.deliver(producer, sequence, lane):
            meter.record(meter.tally.received, scheduled, handled_seconds=handled_seconds)
        try:
            await message.ack()
        except StaleReceipt:
            pass  # It is delivered again, and then counts as duplicated.
        if meter.ledger.deliveries % _MESSAGES_PER_TURN == 0:
            await asyncio.sleep(0)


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
