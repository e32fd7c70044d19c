"""Lets `raftq bench load` delete its queues, however often it is interrupted."""

import asyncio
import signal
from collections.abc import Coroutine
from typing import Any, TypeVar

from raftq.base.env import loop
from raftq.base.env.signals import stop_on_signal
from raftq.cli.framework.output import print_note

Result = TypeVar("Result")


def run_to_cleanup(work: Coroutine[Any, Any, Result]) -> Result:
    """Run `work`. Only the first Ctrl-C cancels it. Raises: KeyboardInterrupt, once it has ended."""
    try:
        return loop.run(_cancel_once(work))
    except asyncio.CancelledError:
        raise KeyboardInterrupt from None


async def _cancel_once(work: Coroutine[Any, Any, Result]) -> Result:
    task = asyncio.create_task(work)
    is_interrupted = False

    def interrupt() -> None:
        nonlocal is_interrupted
        if is_interrupted:
            print_note("Still deleting the load's queues. That gives up after --timeout.")
        else:
            is_interrupted = True
            task.cancel()

    with stop_on_signal(interrupt, seconds=None, numbers=[signal.SIGINT]):
        return await task
