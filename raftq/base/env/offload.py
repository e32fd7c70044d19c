"""Runs CPU-bound or blocking work on threads, so that it does not stall the event loop."""

import asyncio
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any, TypeVar

from raftq.base.env.threads import is_own_thread, run_on_thread

Item = TypeVar("Item")
Result = TypeVar("Result")
_ITEMS_PER_THREAD = 16


def set_threads(count: int) -> None:
    """Let the running loop offload `count` calls at a time, for work that mostly waits."""
    asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(count, "raftq-offload"))


def map_on_threads(work: Callable[[Item], Result], items: Sequence[Item], threads: int) -> Iterator[Result]:
    """Yield `work` of each item in order, for blocking work. Only a window of results is in memory."""
    window = threads * _ITEMS_PER_THREAD
    with ThreadPoolExecutor(threads, "raftq-map") as pool:
        for start in range(0, len(items), window):
            yield from pool.map(work, items[start : start + window])


async def offload(work: Callable[..., Result], *arguments: Any) -> Result:
    """Call `work` on a thread; inline where there is none, in the simulator or at interpreter exit."""
    if is_own_thread():  # An executor's threads delay the exit, and are greenlets under gevent.
        return await run_on_thread(partial(work, *arguments), name="raftq-offload")
    try:
        pending = asyncio.get_running_loop().run_in_executor(None, work, *arguments)
    except RuntimeError:
        return work(*arguments)
    return await pending
