"""Receives and acknowledges one consumer's messages of a load."""

import asyncio
from typing import Any, Final

from raftq.base.ids import DEFAULT_SUBSCRIPTION
from raftq.bench.load.bodies import read_stamp
from raftq.bench.load.ledger import ConsumerLedger
from raftq.bench.load.meter import Meter
from raftq.bench.load.workload import Workload
from raftq.client.consuming.consumer import Consumer
from raftq.errors import Corrupted, StaleReceipt

_BY_KEY: Final = ("fair", "max_in_flight_per_key", "delivery_rate_per_key")
"""The queue options with which one key may overtake another."""
_MESSAGES_PER_TURN: Final = 100
"""After this many, the process's other producers and consumers get a turn."""


def subscription_name(number: int) -> str:
    return f"subscription-{number + 1}" if number else DEFAULT_SUBSCRIPTION


async def receive(consumer: Consumer[Any], subscription: int, workload: Workload, meter: Meter) -> None:
    """Consume until cancelled. Raises: RaftqError."""
    options = workload.create_options()
    is_by_key = options.get("ordering") == "key" or any(map(options.get, _BY_KEY))
    ledger = ConsumerLedger(meter.ledger, subscription)
    async for message in consumer:
        body = message.body
        if len(body) != workload.message_size:
            raise Corrupted(f"queue {message.queue!r} has a message that the load did not send")
        producer, sequence, scheduled = read_stamp(body)
        lane = (is_by_key and message.key) or message.partition
        if ledger.deliver(producer, sequence, lane):
            meter.record(meter.tally.received, scheduled)
        try:
            await message.ack()
        except StaleReceipt:
            pass  # It is delivered again, and then counts as duplicated.
        if meter.ledger.deliveries % _MESSAGES_PER_TURN == 0:
            await asyncio.sleep(0)
