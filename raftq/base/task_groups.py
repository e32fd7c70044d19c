"""Task groups: run awaitables concurrently, and return only when all of them have ended.

`asyncio.TaskGroup` cancels its tasks in the order of a set, which a simulation cannot repeat, and it
raises an ExceptionGroup, which no caller of raftq expects. A plain `asyncio.gather` leaves the other
tasks running after an error. Here tasks start and are cancelled in the order given, and the first
error is raised as it is.
"""

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Sequence
from typing import Any, TypeVar, cast

Result = TypeVar("Result")


async def together(work: Iterable[Awaitable[Result]]) -> list[Result]:
    """Run all at once, and return their results in order. The first error cancels the others."""
    tasks: list[asyncio.Future[Result]] = []
    ended: list[asyncio.Future[Result]] = []
    decided = asyncio.Event()

    def on_end(task: asyncio.Future[Result]) -> None:
        ended.append(task)
        if task.cancelled() or task.exception() is not None or len(ended) == len(tasks):
            decided.set()

    try:
        for each in work:
            tasks.append(asyncio.ensure_future(each))
            tasks[-1].add_done_callback(on_end)
        if tasks:
            await decided.wait()
        for task in ended:
            task.result()  # Raises the earliest error.
    except Exception, asyncio.CancelledError:  # Not GeneratorExit, which forbids an await.
        await cancel_all(tasks)
        raise
    return [task.result() for task in tasks]


async def at_most(most: int, work: Iterable[Awaitable[object]]) -> None:
    """As `together`, with `most` at a time. Nothing starts after an error.

    Pass a generator, so that a coroutine is created only when its turn has come.
    """
    remaining, is_over = iter(work), False

    async def serve() -> None:
        nonlocal is_over
        try:
            while not is_over and (each := next(remaining, None)) is not None:
                await each
        finally:
            is_over = True

    await together(serve() for _ in range(most))


async def finish_all(work: Iterable[Awaitable[Result]]) -> list[Result]:
    """As `together`, but an error stops no other. Raises: the error that is first in `work`."""
    results = await asyncio.gather(*work, return_exceptions=True)
    for each in results:
        if isinstance(each, BaseException):
            raise each
    return cast("list[Result]", results)


def start_task(work: Awaitable[Result]) -> asyncio.Future[Result]:
    """Start a task without asyncio's warning if nobody reads its error."""
    task = asyncio.ensure_future(work)
    task.add_done_callback(lambda done: done.cancelled() or done.exception())
    return task


async def shielded(future: asyncio.Future[Result]) -> Result:
    """Wait for a future that goes on if the caller is cancelled.

    On Python 3.14, `asyncio.shield` then logs the future's error as unhandled, even if another waiter handles it.
    """
    if future.done():
        return future.result()
    ended = asyncio.Event()

    def on_end(_future: asyncio.Future[Result]) -> None:
        ended.set()

    future.add_done_callback(on_end)
    try:
        await ended.wait()
    finally:
        future.remove_done_callback(on_end)
        if future.done() and not future.cancelled():
            future.exception()  # Otherwise asyncio warns of an error that came together with the cancellation.
    return future.result()


async def cancel_all(tasks: Iterable[asyncio.Future[Any]]) -> None:
    """Cancel the tasks and wait for their ends. Their errors are discarded."""
    tasks = list(tasks)
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)


async def race(waiters: Sequence[Callable[[], Coroutine[Any, Any, object]]]) -> None:
    """Run the waiters until the first ends. The others are cancelled before they take another step."""

    async def run(waiter: Callable[[], Coroutine[Any, Any, object]]) -> None:
        try:
            await waiter()
        finally:
            for task in tasks:
                if task is not asyncio.current_task() and not task.cancelling():
                    task.cancel()

    tasks = [asyncio.create_task(run(each)) for each in waiters]
    for result in await asyncio.gather(*tasks, return_exceptions=True):
        if isinstance(result, Exception):
            raise result
