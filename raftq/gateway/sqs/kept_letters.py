"""Tracks the dead letters that an SQS move task has to leave in the dead-letter queue.

A dead letter stays if it cannot be returned, as when its subscription's filter no longer matches it. The task
keeps it in flight, so that its next receive gets the messages behind it.
"""

import time
from collections.abc import AsyncIterator, Mapping
from contextlib import suppress
from typing import Final

from raftq import AsyncClient
from raftq.base.limits import MIB
from raftq.base.text.plurals import counted
from raftq.client.internal.message_walk import MessageWalker, WalkedMessage
from raftq.client.internal.messages import BaseMessage
from raftq.errors import RaftqError, StaleReceipt
from raftq.gateway.federation import GatewayClient, partition_name
from raftq.jobs.calls.returns import Kept

_MESSAGES_MAX: Final = 50_000
_BYTES_MAX: Final = 64 * MIB


class UnmovedDeadLetters:
    """Counts the dead letters that stay. Received ones are kept in flight, and later requeued without a failure."""

    def __init__(self, client: GatewayClient, visibility_seconds: float) -> None:
        self._client = client
        self._visibility_seconds = visibility_seconds
        self._in_flight: dict[tuple[str, int], BaseMessage] = {}
        """By position, because one that has timed out is received again."""
        self._seen: set[tuple[str, int]] = set()
        self._bytes = 0
        self._extended_at = time.monotonic()
        self._first_reason = ""

    def __len__(self) -> int:
        return len(self._seen)

    def __contains__(self, message: BaseMessage) -> bool:
        return _position(message) in self._seen

    @property
    def is_full(self) -> bool:
        return len(self) >= _MESSAGES_MAX or self._bytes >= _BYTES_MAX

    @property
    def summary(self) -> str:
        return f"left {counted(len(self), 'letter')} dead: {self._first_reason}"

    def count(self, kept: Kept) -> None:
        for message, reason in kept.items():
            self._seen.add(_position(message))
            self._first_reason = self._first_reason or reason

    def hold(self, kept: Kept) -> None:
        self.count(kept)
        for message in kept:
            self._in_flight[_position(message)] = message
            self._bytes += len(message.body)

    async def extend_if_due(self) -> None:
        now = time.monotonic()
        if self._in_flight and now >= self._extended_at + self._visibility_seconds / 3:
            self._extended_at = now
            with suppress(StaleReceipt):
                await self._client.extend(list(self._in_flight.values()), self._visibility_seconds)

    async def requeue(self) -> None:
        if self._in_flight:
            with suppress(RaftqError):  # Their timeout requeues them too.
                await self._client.nack(list(self._in_flight.values()), count=False)
            self._in_flight.clear()


def _position(message: BaseMessage) -> tuple[str, int]:
    return partition_name(message, message.partition), message.offset


async def read_ready(client: AsyncClient, queue: str, ends: Mapping[int, int]) -> AsyncIterator[list[WalkedMessage]]:
    """Yield pages of the ready messages below each partition's end, even those that no receive gets to."""
    messages = await MessageWalker.open(client, queue)
    for partition, end in ends.items():
        steps = messages.walk(partition, range(end), tried=None, keeps=lambda each: each.state == "ready")
        async for step in steps:
            yield step.found
