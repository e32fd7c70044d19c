"""Holds the letters that a move task cannot return, so that it gets to those behind them."""

import time
from contextlib import suppress
from typing import Final

from raftq.calls.returns import Kept
from raftq.client.message import BaseMessage
from raftq.errors import RaftqError, StaleReceipt
from raftq.gateway.federation import GatewayClient, partition_name
from raftq.limits import MIB
from raftq.plurals import counted

_LETTERS_MAX: Final = 50_000
_BYTES_MAX: Final = 64 * MIB


class KeptLetters:
    """They stay in flight until the task ends, and are then requeued without a failure."""

    def __init__(self, client: GatewayClient, visibility_seconds: float) -> None:
        self._client = client
        self._visibility_seconds = visibility_seconds
        self._letters: dict[tuple[str, int], BaseMessage] = {}
        """By position, because one that has timed out is received again."""
        self._bytes = 0
        self._extended_at = time.monotonic()
        self._first_reason = ""

    def __len__(self) -> int:
        return len(self._letters)

    @property
    def is_full(self) -> bool:
        return len(self) >= _LETTERS_MAX or self._bytes >= _BYTES_MAX

    @property
    def summary(self) -> str:
        return f"left {counted(len(self), 'letter')} dead: {self._first_reason}"

    def add(self, kept: Kept) -> None:
        for letter, reason in kept.items():
            self._letters[partition_name(letter, letter.partition), letter.offset] = letter
            self._bytes += len(letter.body)
            self._first_reason = self._first_reason or reason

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
