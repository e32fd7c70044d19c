"""Tracks the dead letters that an SQS move task holds in flight, and those that it cannot return.

A dead letter stays if it cannot be returned, as when its subscription's filter no longer matches it, or if it
arrived after the task's start. The task keeps it in flight, so that its next receive gets the messages behind it.
"""

import asyncio
from collections.abc import AsyncIterator, Iterable, Mapping
from contextlib import suppress
from typing import Final

from raftq import AsyncClient
from raftq.base.limits import MIB
from raftq.base.text.plurals import counted
from raftq.client.internal.message_walk import MessageWalker, WalkStep
from raftq.client.internal.messages import BaseMessage
from raftq.errors import RaftqError
from raftq.gateway.federation import GatewayClient, partition_name
from raftq.jobs.calls.returns import Kept

_MESSAGES_MAX: Final = 50_000
_BYTES_MAX: Final = 64 * MIB


class HeldDeadLetters:
    """The dead letters that a task has received and not removed. In the end it requeues them without a failure."""

    def __init__(self, client: GatewayClient, visibility_seconds: float) -> None:
        self._client = client
        self._visibility_seconds = visibility_seconds
        self._in_flight: dict[tuple[str, int], BaseMessage] = {}
        """By position, because one that has timed out is received again."""
        self._bytes = 0

    def __len__(self) -> int:
        return len(self._in_flight)

    @property
    def is_full(self) -> bool:
        return len(self) >= _MESSAGES_MAX or self._bytes >= _BYTES_MAX

    def add(self, messages: Iterable[BaseMessage]) -> None:
        for message in messages:
            if _position(message) not in self._in_flight:
                self._bytes += len(message.body)
            self._in_flight[_position(message)] = message

    async def remove(self, messages: list[BaseMessage]) -> None:
        """Acknowledge dead letters. Raises: RaftqError."""
        await self._client.ack(messages)
        for message in messages:
            del self._in_flight[_position(message)]
            self._bytes -= len(message.body)

    async def keep_extending(self) -> None:
        """Extend the visibility timeouts until this is cancelled."""
        while True:
            await asyncio.sleep(self._visibility_seconds / 3)
            if self._in_flight:
                with suppress(RaftqError):  # An ack reports a delivery that has ended.
                    await self._client.extend(list(self._in_flight.values()), self._visibility_seconds)

    async def requeue(self) -> None:
        if self._in_flight:
            with suppress(RaftqError):  # Their timeout requeues them too.
                await self._client.nack(list(self._in_flight.values()), count=False)
            self._in_flight.clear()
            self._bytes = 0


class UnmovedDeadLetters:
    """Counts the dead letters that could not be returned."""

    def __init__(self) -> None:
        self._seen: set[tuple[str, int]] = set()
        self._first_reason = ""

    def __len__(self) -> int:
        return len(self._seen)

    def __contains__(self, message: BaseMessage) -> bool:
        return _position(message) in self._seen

    @property
    def summary(self) -> str:
        return f"left {counted(len(self), 'letter')} dead: {self._first_reason}"

    def count(self, kept: Kept) -> None:
        for message, reason in kept.items():
            self._seen.add(_position(message))
            self._first_reason = self._first_reason or reason


def _position(message: BaseMessage) -> tuple[str, int]:
    return partition_name(message, message.partition), message.offset


async def has_ready(client: AsyncClient, queue: str, ends: Mapping[int, int]) -> bool:
    """Whether a message below its partition's end is ready, even one that no receive gets to."""
    messages = await MessageWalker.open(client, queue)
    for partition, end in ends.items():
        start, has_more = 0, True
        while has_more and start < end:
            rows, start, has_more = await messages.states_from(partition, start)
            if any(row.state == "ready" and row.start < end for row in rows):
                return True
    return False


async def read_unfinished(client: AsyncClient, queue: str, ends: Mapping[int, int]) -> AsyncIterator[WalkStep]:
    """Yield pages of the messages below each partition's end that are ready, delayed or in flight."""
    messages = await MessageWalker.open(client, queue)
    for partition, end in ends.items():
        steps = messages.walk(partition, range(end), tried=None, keeps=lambda each: each.state != "dead")
        async for step in steps:
            yield step
