"""Asyncio helpers for the benchmarks: background tasks, and filling or draining a queue in batches."""

import asyncio
import os
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine
from contextlib import asynccontextmanager
from typing import Any, Final

from raftq.base.limits import MIB
from raftq.base.task_groups import cancel_all
from raftq.client.client import AsyncClient
from raftq.errors import RaftqError

_RECEIVE_SECONDS: Final = 30.0


@asynccontextmanager
async def background(*work: Coroutine[Any, Any, None]) -> AsyncIterator[list[asyncio.Task[None]]]:
    """Run coroutines as tasks, and cancel them at the end of the block."""
    tasks = [asyncio.create_task(each) for each in work]
    try:
        yield tasks
    finally:
        await cancel_all(tasks)


async def in_batches(
    send: Callable[[range], Awaitable[object]], messages: int, *, batch: int, in_flight: int = 1
) -> None:
    """Call `send` with the numbers of each batch, for up to `in_flight` batches at a time."""
    starts = iter(range(0, messages, batch))

    async def publish() -> None:
        for start in starts:
            await send(range(start, min(start + batch, messages)))

    await asyncio.gather(*(publish() for _ in range(in_flight)))


async def receive_and_ack(client: AsyncClient, queue: str, messages: int, *, batch: int) -> None:
    """Receive and acknowledge `messages`, one batch at a time.

    Raises: RaftqError if they do not arrive.
    """
    while messages > 0:
        found = await client.receive(queue, max_messages=min(batch, messages), wait=_RECEIVE_SECONDS)
        if not found:
            raise RaftqError(f"{messages} messages were not delivered")
        await client.ack(found)
        messages -= len(found)


async def create_filled(client: AsyncClient, queue: str, messages: int, message_bytes: int, *, partitions: int) -> None:
    """Create a queue, and send it random messages in batches of about 1 MiB."""
    largest = max(message_bytes, MIB)
    await client.create_queue(queue, partitions=partitions, max_message_bytes=largest)
    bodies = [os.urandom(message_bytes) for _ in range(largest // message_bytes)]
    await in_batches(
        lambda numbers: client.send_many(queue, bodies[: len(numbers)]), messages, batch=len(bodies), in_flight=4
    )
