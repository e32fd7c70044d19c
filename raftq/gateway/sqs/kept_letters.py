"""Lets a move task get to the letters behind those that it cannot return."""

import time
from collections.abc import AsyncIterator, Mapping
from contextlib import suppress
from typing import Final

from raftq.calls.returns import Kept
from raftq.client.client import AsyncClient
from raftq.client.held import Held, HeldMessages
from raftq.client.message import BaseMessage
from raftq.errors import RaftqError, StaleReceipt
from raftq.gateway.federation import GatewayClient, partition_name
from raftq.limits import MIB
from raftq.plurals import counted

_LETTERS_MAX: Final = 50_000
_BYTES_MAX: Final = 64 * MIB


class KeptLetters:
    """Counts the letters that stay dead. Received ones stay in flight, and are later requeued without a failure."""

    def __init__(self, client: GatewayClient, visibility_seconds: float) -> None:
        self._client = client
        self._visibility_seconds = visibility_seconds
        self._letters: dict[tuple[str, int], BaseMessage] = {}
        """By position, because one that has timed out is received again."""
        self._seen: set[tuple[str, int]] = set()
        self._bytes = 0
        self._extended_at = time.monotonic()
        self._first_reason = ""

    def __len__(self) -> int:
        return len(self._seen)

    def __contains__(self, letter: BaseMessage) -> bool:
        return _position(letter) in self._seen

    @property
    def is_full(self) -> bool:
        return len(self) >= _LETTERS_MAX or self._bytes >= _BYTES_MAX

    @property
    def summary(self) -> str:
        return f"left {counted(len(self), 'letter')} dead: {self._first_reason}"

    def count(self, kept: Kept) -> None:
        for letter, reason in kept.items():
            self._seen.add(_position(letter))
            self._first_reason = self._first_reason or reason

    def hold(self, kept: Kept) -> None:
        self.count(kept)
        for letter in kept:
            self._letters[_position(letter)] = letter
            self._bytes += len(letter.body)

    async def extend_if_due(self) -> None:
        now = time.monotonic()
        if self._letters and now >= self._extended_at + self._visibility_seconds / 3:
            self._extended_at = now
            with suppress(StaleReceipt):
                await self._client.extend(list(self._letters.values()), self._visibility_seconds)

    async def requeue(self) -> None:
        if self._letters:
            with suppress(RaftqError):  # Their timeout requeues them too.
                await self._client.nack(list(self._letters.values()), count=False)
            self._letters.clear()


def _position(letter: BaseMessage) -> tuple[str, int]:
    return partition_name(letter, letter.partition), letter.offset


async def read_ready(
    client: AsyncClient, queue: str, ends: Mapping[int, int]
) -> AsyncIterator[list[Held]]:
    """Yield pages of the ready letters below each partition's end, even those that no receive gets to."""
    messages = await HeldMessages.open(client, queue)
    for partition, end in ends.items():
        steps = messages.walk(
            partition, range(end), tried=None, keeps=lambda each: each.state == "ready"
        )
        async for step in steps:
            yield step.found
