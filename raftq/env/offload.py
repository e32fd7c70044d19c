"""Runs CPU-bound work off the event loop."""

import asyncio
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any, TypeVar

from raftq.env.threads import is_own_thread, run_on_thread

Result = TypeVar("Result")


def set_threads(count: int) -> None:
    """Let the running loop offload `count` calls at a time, for work that mostly waits."""
    asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(count, "raftq-offload"))


async def offload(work: Callable[..., Result], *arguments: Any) -> Result:
    """Call `work` on a thread; inline where there is none, in the simulator or at interpreter exit."""
    if is_own_thread():  # An executor's threads delay the exit, and are greenlets under gevent.
        return await run_on_thread(partial(work, *arguments), name="raftq-offload")
    try:
        pending = asyncio.get_running_loop().run_in_executor(None, work, *arguments)
    except RuntimeError:
        return work(*arguments)
    return await pending
