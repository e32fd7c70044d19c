"""Receives, handles and acknowledges one consumer's messages of a load."""

import asyncio
from typing import Any, Final

from raftq.base.ids import DEFAULT_SUBSCRIPTION
from raftq.bench.load.bodies import read_stamp
from raftq.bench.load.ledger import ConsumerLedger
from raftq.bench.load.meter import TIMER_SECONDS, Clock, Meter
from raftq.bench.load.workload import Workload
from raftq.client.consuming.consumer import Consumer
from raftq.errors import Corrupted, StaleReceipt

_BY_KEY: Final = ("fair", "max_in_flight_per_key", "delivery_rate_per_key")
"""The queue options with which one key may overtake another."""
_MESSAGES_PER_TURN: Final = 100
"""After this many, the process's other producers and consumers get a turn."""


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
