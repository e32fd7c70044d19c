"""Runs a search through stored messages in short time slices, so that it does not delay the node's requests.

A search is a generator that yields after each step, which takes about a millisecond at most. The slices come
from a `BackgroundAllowance`, which limits the share of the event loop's time that background work gets.
"""

import asyncio
from collections.abc import Callable, Generator
from typing import TypeVar

from raftq.log.host.background import BackgroundAllowance

Result = TypeVar("Result")
Search = Generator[None, None, Result]


async def run_in_turns(
    allowance: BackgroundAllowance, search: Search[Result], before_turn: Callable[[], None]
) -> Result:
    """Run the search to its end, and return its result. `before_turn` may raise before a slice to abandon it."""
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
    """Wait for a time slice, and use it up for work of this length that the caller is about to cause."""
    woken = asyncio.Event()
    while not allowance.reserve(woken.set, micros):
        await woken.wait()
        woken.clear()
