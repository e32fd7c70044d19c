"""Keeps a producer's calls in order while one of them looks up `max_message_bytes`.

A message above the cached limit waits for the current one. A later message of its key must not overtake it.
"""

import asyncio
from collections.abc import Awaitable, Callable


class LimitLookups:
    """The calls of one producer that wait for a lookup, in the order in which they began."""

    def __init__(self) -> None:
        self.waiting = 0
        """The number of calls in `wait_turn`. While there is one, every later call must join them."""
        self._turn = asyncio.Lock()
        self._calls = 0
        self._answered_calls = 0
        """The calls up to this number began before the last lookup, and so need none of their own."""

    async def wait_turn(self, look_up: Callable[[], Awaitable[None]] | None) -> None:
        """Wait for the earlier calls, and with `look_up` for a current limit. Raises: as `look_up` does."""
        self._calls += 1
        number = self._calls
        self.waiting += 1
        try:
            async with self._turn:
                if look_up is not None and number > self._answered_calls:
                    begun_calls = self._calls
                    await look_up()
                    self._answered_calls = begun_calls
        finally:
            self.waiting -= 1
