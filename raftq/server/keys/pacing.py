"""Runs a search for removable messages in the turns of an allowance of time.

A search is a generator that yields after each *step*, which takes about a millisecond at most.
"""

import asyncio
from collections.abc import Callable, Generator
from typing import TypeVar

from raftq.host.background import BackgroundAllowance

Result = TypeVar("Result")
Search = Generator[None, None, Result]


async def run_in_turns(
    allowance: BackgroundAllowance, search: Search[Result], before_turn: Callable[[], None]
) -> Result:
    """Return the search's result. `before_turn` raises to abandon the search."""
    results: list[Result] = []
    woken = asyncio.Event()

    def step() -> bool:
        try:
            next(search)
        except StopIteration as end:
            results.append(end.value)
        return not results

    while True:
        before_turn()
        allowance.take_turn(woken.set, step)
        if results:
            return results[0]
        await woken.wait()
        woken.clear()


async def reserve_turn(allowance: BackgroundAllowance, micros: int) -> None:
    """Wait for a turn, and use it up for work of this length that the caller is about to cause."""
    woken = asyncio.Event()
    while not allowance.reserve(woken.set, micros):
        await woken.wait()
        woken.clear()
