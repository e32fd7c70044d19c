"""Implements a consumer's `auto_ack`: it acknowledges messages before the application gets them.

That gives at-most-once delivery.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from typing import Final

from raftq.client.consuming.confirmations import receipts_in
from raftq.client.consuming.feed import ConsumerFeed
from raftq.client.message import AnyMessage, DeliveryReceipt
from raftq.errors import StaleReceipt

AHEAD_MAX: Final = 1_000
"""The most messages acknowledged together."""


async def acknowledge_ahead(
    feed: ConsumerFeed[AnyMessage],
    asked: asyncio.Event,
    ack: Callable[[Sequence[AnyMessage]], Awaitable[None]],
    now: Callable[[], int],
    wake: Callable[[], None],
) -> None:
    """Acknowledge the next buffered messages each time `asked` signals that the application waits. Never returns.

    The number at once doubles while the application handles them faster than their ack took, and else halves.

    Raises: RaftqError.
    """
    buffer, count = feed.buffer, 1
    done = took = 0
    while True:
        await asked.wait()
        asked.clear()
        if not buffer.pending or buffer.acked:
            continue
        begun = now()
        count = min(2 * count, AHEAD_MAX) if begun - done < took else max(count // 2, 1)
        some = [buffer.pending.popleft() for _ in range(min(count, len(buffer.pending)))]
        feed.unacked.end(some)
        buffer.acking = len(some)
        stale: set[DeliveryReceipt] = set()
        try:
            await ack(some)
        except StaleReceipt as error:
            stale = set(receipts_in(error))
        buffer.acked += [message for message in some if message.receipt not in stale]
        buffer.acking = 0
        done = now()
        took = done - begun
        asked.clear()
        wake()
