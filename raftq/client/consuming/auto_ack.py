"""Implements a consumer's `auto_ack`: it acknowledges messages before the application gets them.

That gives at-most-once delivery.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Final

from raftq.client.consuming.confirmations import receipts_in
from raftq.client.consuming.feed import ConsumerFeed
from raftq.client.consuming.prefetch import PrefetchBuffer
from raftq.client.consuming.reconnect import Reconnector
from raftq.client.message import AnyMessage
from raftq.errors import RaftqError, StaleReceipt

AHEAD_MAX: Final = 1_000
"""The most messages acknowledged together."""

Ack = Callable[[Sequence[AnyMessage]], Awaitable[None]]


async def acknowledge_ahead(
    feed: ConsumerFeed[AnyMessage],
    asked: asyncio.Event,
    ack: Ack[AnyMessage],
    reconnect: Reconnector,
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
        await reconnect.run(partial(_attempt, buffer, some, ack, wake))
        done = now()
        took = done - begun
        asked.clear()
        wake()


async def _attempt(
    buffer: PrefetchBuffer[AnyMessage], unconfirmed: list[AnyMessage], ack: Ack[AnyMessage], wake: Callable[[], None]
) -> None:
    """Acknowledge the messages, and move the confirmed ones from the list to the application.

    That holds after an error too. A second ack would find them stale, and nobody would ever get them.

    Raises: RaftqError, unless all others are stale.
    """
    try:
        await ack(unconfirmed)
    except RaftqError as error:
        failed = set(receipts_in(error)) or {message.receipt for message in unconfirmed}
        buffer.acked += [message for message in unconfirmed if message.receipt not in failed]
        unconfirmed[:] = [message for message in unconfirmed if message.receipt in failed]
        if not isinstance(error, StaleReceipt):
            buffer.acking = len(unconfirmed)
            wake()
            raise
    else:
        buffer.acked += unconfirmed
    buffer.acking = 0
