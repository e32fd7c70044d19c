"""Lets a job that runs on a worker thread enter async middleware, and await what its function returns.

The thread passes each such step to the worker's event loop, and blocks until the step is done.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterator
from concurrent.futures import Future
from contextlib import AbstractAsyncContextManager, AsyncExitStack, ExitStack, contextmanager
from contextvars import Context, copy_context
from functools import partial
from typing import Any, NamedTuple

from raftq.worker.hooks import enter_async_context

Work = Callable[[], Awaitable[object]]


class _StepResult(NamedTuple):
    """How a step has ended. A future's own exception would replace some errors, and lose their causes."""

    value: object = None
    error: BaseException | None = None


class _AsyncStep(NamedTuple):
    """One piece of async work for the event loop, and the future on which the job's thread waits for it."""

    work: Work
    reply: Future[_StepResult]


class AsyncSteps:
    """The async parts of one job. The job's thread calls the public methods, which block.

    They share one task of the event loop, because timeouts, task groups and context variables must
    be left by the task that has entered them. Each side sees the variables that the other has set.

    Args:
        get_loop: Returns the event loop. A job without async parts needs none.
        tasks: Holds the task while it runs, for whoever must cancel it.
        limit: Wraps each step to which a time limit applies.
        wait: Blocks until a future has its result, and returns that.
    """

    def __init__(
        self,
        get_loop: Callable[[], asyncio.AbstractEventLoop],
        tasks: set[asyncio.Task[Any]],
        *,
        limit: Callable[[Awaitable[Any]], Awaitable[Any]] = lambda work: work,
        wait: Callable[[Future[Any]], Any] = Future.result,
    ) -> None:
        self._get_loop = get_loop
        self._tasks = tasks
        self._limit = limit
        self._wait = wait
        self._steps: asyncio.Queue[_AsyncStep] | None = None
        """What the task has yet to do; None without a task."""
        self._entered: list[AsyncExitStack] = []
        self._interruption: BaseException | None = None
        """What has ended the task between two steps. Each later step raises it."""

    def enter(self, stack: ExitStack, middleware: AbstractAsyncContextManager[object]) -> None:
        """Enter the context manager now, and leave it with `stack`."""

        def leave(*error: Any) -> None:
            self._run(partial(self._leave, *error))

        variables = self._run(partial(self._enter, middleware, copy_context()))
        stack.push(leave)
        stack.enter_context(_adopting(variables))

    def finish(self, result: Awaitable[object]) -> object:
        """Await what the job's function has returned."""
        return self._run(partial(self._finish, result, copy_context()))

    def _run(self, work: Work) -> Any:
        step = _AsyncStep(work, Future())
        self._get_loop().call_soon_threadsafe(self._accept, step)
        reply: _StepResult = self._wait(step.reply)
        if reply.error is not None:
            raise reply.error
        return reply.value

    # --- On the event loop -------------------------------------------------------------------

    async def _enter(self, middleware: AbstractAsyncContextManager[object], variables: Context) -> Context:
        async with AsyncExitStack() as stack:
            stack.enter_context(_adopting(variables))
            await self._limit(enter_async_context(stack, middleware))
            self._entered.append(stack.pop_all())
        return copy_context()

    async def _finish(self, result: Awaitable[object], variables: Context) -> object:
        with _adopting(variables):
            return await self._limit(result)

    async def _leave(self, *error: Any) -> None:
        await self._entered.pop().__aexit__(*error)

    def _accept(self, step: _AsyncStep) -> None:
        if self._interruption is not None:
            step.reply.set_result(_StepResult(error=self._interruption))
            return
        if self._steps is None:
            self._steps = asyncio.Queue()
            task = asyncio.create_task(self._serve(self._steps))
            self._tasks.add(task)
            task.add_done_callback(partial(self._task_ended, self._steps))
        self._steps.put_nowait(step)

    async def _serve(self, steps: asyncio.Queue[_AsyncStep]) -> None:
        """Run steps for as long as any middleware is entered."""
        try:
            while self._steps is not None:
                step = await steps.get()
                reply = await _reply_of(step.work)
                if not self._entered:
                    self._steps = None
                step.reply.set_result(reply)
        except asyncio.CancelledError as cancellation:
            # The thread cannot be stopped, and a worker that stops must not wait for it.
            reply = await _reply_of(partial(self._leave_all, cancellation))
            self._interruption = reply.error

    async def _leave_all(self, error: BaseException) -> None:
        async with AsyncExitStack() as stack:
            for entered in self._entered:
                stack.push_async_exit(entered)
            raise error

    def _task_ended(self, steps: asyncio.Queue[_AsyncStep], task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        if task.cancelled():
            self._interruption = asyncio.CancelledError()
        while not steps.empty():
            self._accept(steps.get_nowait())


async def _reply_of(work: Work) -> _StepResult:
    try:
        return _StepResult(await work())
    except BaseException as error:
        return _StepResult(error=error)


@contextmanager
def _adopting(variables: Context) -> Iterator[None]:
    """Copy the context variables' values for the block, because two threads cannot be inside one `Context`."""
    tokens = [variable.set(value) for variable, value in variables.items()]
    try:
        yield
    finally:
        for token in tokens:
            token.var.reset(token)
