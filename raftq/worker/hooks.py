"""Validates and runs a worker's `middleware` around each handler, and its `on_start` and `on_stop` functions.

A job that runs on a worker thread can enter async middleware, and await what its function returns.
The thread passes each such step to the worker's event loop, and blocks until the step is done.
"""

import asyncio
import inspect
import threading
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from concurrent.futures import Future
from contextlib import AbstractAsyncContextManager, AbstractContextManager, AsyncExitStack, ExitStack, contextmanager
from contextvars import Context, copy_context
from dataclasses import dataclass
from functools import partial
from queue import Queue, SimpleQueue
from typing import Any, Final, NamedTuple

from raftq.base.env.threads import is_patched
from raftq.base.text.display import escape
from raftq.errors import InvalidArgument
from raftq.worker.loading import check_call, is_async, loaded
from raftq.worker.worker_log import describe, log

Middleware = Callable[[Any], AbstractContextManager[object] | AbstractAsyncContextManager[object]]
Hook = Callable[[], object]
EnterAsync = Callable[[ExitStack, AbstractAsyncContextManager[object]], None]
_HookCall = tuple[Hook, Future[object]] | None

_SLOW_START_SECONDS: Final = 30.0
_NEEDS_ASYNC: Final = "an async context manager needs a handler that is an `async def`"

Work = Callable[[], Awaitable[object]]


@dataclass(frozen=True, slots=True)
class Hooks:
    """The `middleware`, `on_start` and `on_stop` of a `Worker`, which documents them, or of an application."""

    middleware: Sequence[Middleware] = ()
    on_start: Hook | None = None
    on_stop: Hook | None = None

    @classmethod
    def read(cls, middleware: object, on_start: Hook | None, on_stop: Hook | None) -> "Hooks":
        """Collect the hooks that a user has given. Raises: InvalidArgument if `middleware` is no list."""
        if not isinstance(middleware, Iterable) or isinstance(middleware, str):
            raise InvalidArgument(f"middleware is a list, not {type(middleware).__name__}")
        return cls(list(middleware), on_start, on_stop)

    def loaded(self) -> "Hooks":
        """Import those that are given by name. Raises: InvalidArgument."""
        return Hooks([*map(loaded, self.middleware)], loaded(self.on_start), loaded(self.on_stop))

    def check(self, *, allows_async_middleware: bool) -> None:
        """Refuse a hook that would fail, or do nothing, each time."""
        for name, hook in ("on_start", self.on_start), ("on_stop", self.on_stop):
            if hook is not None:
                check_hook(hook, name)
        for each in self.middleware:
            if inspect.isgeneratorfunction(each) or inspect.isasyncgenfunction(each) or is_async(each):
                raise InvalidArgument(
                    f"the middleware {each!r} must return a context manager: use `yield`, and "
                    "`@contextlib.contextmanager` or `@contextlib.asynccontextmanager`"
                )
            check_call(each, "a middleware", takes_message=True)
            if not allows_async_middleware and _is_only_async(each):
                raise InvalidArgument(f"{_NEEDS_ASYNC}: {each!r}")

    @property
    def may_block(self) -> bool:
        """Whether any middleware may lack an async form, and so could hold up an event loop."""
        return not all(hasattr(each, "__aenter__") or _is_only_async(each) for each in self.middleware)

    @property
    def has_plain_form(self) -> bool:
        """Whether any middleware may be a synchronous context manager, even if it is an async one too."""
        return not all(map(_is_only_async, self.middleware))

    def enter(self, stack: ExitStack, message: object, enter_async: EnterAsync | None = None) -> None:
        """Enter the middleware from a thread. Async ones fail without `enter_async`."""
        for each in self.middleware:
            context = each(message)
            is_plain = isinstance(context, AbstractContextManager)
            if enter_async and not is_plain and isinstance(context, AbstractAsyncContextManager):
                enter_async(stack, context)
            else:
                _enter(stack, each, context)

    async def enter_async(self, stack: AsyncExitStack, message: object) -> None:
        for each in self.middleware:
            context = each(message)
            if isinstance(context, AbstractAsyncContextManager):
                await enter_async_context(stack, context)
            else:
                _enter(stack, each, context)


def check_hook(hook: Hook, name: str) -> None:
    check_call(hook, name, takes_message=False)
    inner = inspect.unwrap(hook)
    if inspect.isgeneratorfunction(inner) or inspect.isasyncgenfunction(inner):
        raise InvalidArgument(
            f"{name} is called and not entered, so it cannot be a context manager: split it into on_start and on_stop"
        )


def _is_only_async(middleware: Middleware) -> bool:
    if isinstance(middleware, partial):
        return _is_only_async(middleware.func)
    if isinstance(middleware, type):
        return hasattr(middleware, "__aenter__") and not hasattr(middleware, "__enter__")
    return inspect.isasyncgenfunction(inspect.unwrap(middleware))


def _enter(stack: ExitStack | AsyncExitStack, middleware: Middleware, context: object) -> None:
    """Enter a plain middleware. What `__exit__` returns is ignored, so that it cannot swallow a failure."""
    if not isinstance(context, AbstractContextManager):
        if isinstance(context, AbstractAsyncContextManager):
            raise TypeError(f"{_NEEDS_ASYNC}: {middleware!r}")
        raise TypeError(f"{middleware!r} returned {type(context).__name__}, not a context manager")

    def leave(*error: Any) -> None:
        context.__exit__(*error)

    context.__enter__()
    stack.push(leave)


async def enter_async_context(stack: AsyncExitStack, context: AbstractAsyncContextManager[object]) -> None:
    async def leave(*error: Any) -> None:
        await context.__aexit__(*error)

    await context.__aenter__()
    stack.push_async_exit(leave)


class Lifespan:
    """Calls `on_start`, and later `on_stop` if that has succeeded. It runs on the handlers' loop.

    Async hooks share one task and plain ones share one thread, because some resources must be closed
    where they were opened. The `layers` start in order, and stop in reverse.
    """

    def __init__(self, layers: Sequence[Hooks]) -> None:
        self._layers = layers
        self._stopping = asyncio.Event()
        self._task: asyncio.Task[None] | None = None
        # A greenlet that waits on a `SimpleQueue` blocks all the others.
        self._calls: Queue[_HookCall] | SimpleQueue[_HookCall] = Queue() if is_patched() else SimpleQueue()

    async def start(self) -> None:
        """Call the `on_start` hooks, and warn while they are slow. Raises: InvalidArgument if one fails."""
        started = asyncio.get_running_loop().create_future()
        self._task = asyncio.create_task(self._run(started))
        while not (await asyncio.wait([started], timeout=_SLOW_START_SECONDS))[0]:
            log.warning("on_start has not returned yet, so this process takes no messages")
        if error := started.result():
            raise InvalidArgument(f"on_start failed: {escape(describe(error))}") from error

    async def stop(self) -> None:
        """Call the `on_stop` hooks. Cancelling this cancels the hook that is running, if it is async."""
        self._stopping.set()
        if self._task is not None:
            await self._task

    async def _run(self, started: asyncio.Future[BaseException | None]) -> None:
        threading.Thread(target=self._serve, name="raftq-hooks", daemon=True).start()
        running: list[Hooks] = []
        error = None
        try:
            for hooks in self._layers:
                error = await self._call("on_start", hooks.on_start)
                if error is not None:
                    break
                running.append(hooks)
            if error is None:
                started.set_result(None)
                await self._stopping.wait()
            for hooks in reversed(running):
                await self._call("on_stop", hooks.on_stop)
            if error is not None:
                started.set_result(error)
        finally:
            self._calls.put(None)

    async def _call(self, name: str, hook: Hook | None) -> BaseException | None:
        if hook is None:
            return None
        try:
            if is_async(hook):
                result = hook()
            else:
                self._calls.put((hook, done := Future[object]()))
                result = await asyncio.wrap_future(done)
            if isinstance(result, _RaisedError):
                raise result.error
            if inspect.isawaitable(result):
                await result
        except BaseException as error:
            if isinstance(error, asyncio.CancelledError) and self._task and self._task.cancelling():
                raise
            log.error("%s failed", name, exc_info=error)
            return error
        return None

    def _serve(self) -> None:
        while item := self._calls.get():
            hook, done = item
            if done.set_running_or_notify_cancel():
                try:
                    done.set_result(hook())
                except BaseException as error:
                    done.set_result(_RaisedError(error))


@dataclass(frozen=True, slots=True)
class _RaisedError:
    """An exception as a result, because a future cannot carry `StopIteration`."""

    error: BaseException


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
