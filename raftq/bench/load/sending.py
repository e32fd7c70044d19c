"""Sends one producer's messages of a load, on a schedule that does not wait for the cluster."""

import asyncio
import math
from collections.abc import Callable
from functools import partial
from typing import Final

from raftq.base.limits import MIB
from raftq.bench.load.bodies import UNSCHEDULED, Bodies
from raftq.bench.load.keys import choose_key
from raftq.bench.load.meter import TIMER_SECONDS, Meter
from raftq.bench.load.workload import Workload
from raftq.client.producing.producer import BUFFER_BYTES, Producer
from raftq.errors import RaftqError, StorageFull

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
