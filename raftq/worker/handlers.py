"""Runs a worker's handler function, with its middleware and time limit, on threads or on an event loop.

The handler never runs on the client's thread, which must stay free to extend the messages' visibility timeouts.
A worker without processes uses `HandlerRunner` directly, and otherwise each handler process has one.

There are two thread pools: one for plain (not async) handlers, and one for what async ones pass to `to_thread`.
"""

import asyncio
import inspect
import os
import sysconfig
import threading
import traceback
from collections import deque
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import AbstractContextManager, AsyncExitStack, ExitStack, nullcontext, suppress
from contextvars import ContextVar, copy_context
from functools import partial
from queue import SimpleQueue
from types import FrameType
from typing import Any, Final, TypeVar, Unpack

from raftq import BlockingMessage, Message
from raftq.base.env import ambient
from raftq.base.env.process import never_finalize
from raftq.base.env.threads import is_patched
from raftq.base.text.display import escape
from raftq.base.text.parsing import Duration
from raftq.client import tracing
from raftq.client.internal.client_thread import nack_async
from raftq.client.internal.message_copies import BaseMessage, NackOptions, Settler
from raftq.worker.control import is_abort
from raftq.worker.dispatch import NOT_STARTED, DispatchedJob, Outcome
from raftq.worker.hooks import AsyncSteps, Hooks, Lifespan
from raftq.worker.jobs import Postponed, allows_async_middleware, around_job, as_supervised
from raftq.worker.loading import Handler, is_async
from raftq.worker.monitoring import ABORTED
from raftq.worker.shutdown import flush_output
from raftq.worker.worker_log import describe, enable_loggers, log, log_error, log_superseded

thread_calls: Final[ContextVar[set[Future[Any]] | None]] = ContextVar("raftq_thread_calls", default=None)
"""The unfinished calls that the current job has passed to the default executor, if it keeps track of them."""

_LENGTH_MAX: Final = 300
_STANDARD_LIBRARY: Final = (sysconfig.get_path("stdlib"), "<frozen ")

UserHandler = Callable[[Message], object] | Callable[[BlockingMessage], object]
Submit = Callable[[Callable[[], None]], None]
Result = TypeVar("Result")

CANCEL_SECONDS: Final = 1.0
"""How long a cancelled handler gets to clean up."""


class TrackingExecutor(ThreadPoolExecutor):
    """The default executor of the handlers' event loop. It notes each call in the caller's `thread_calls`."""

    def submit(self, fn: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Future[Any]:
        future = super().submit(fn, *args, **kwargs)
        if (calls := thread_calls.get()) is not None:
            calls.add(future)
            future.add_done_callback(calls.discard)
        return future


class HandlerThreads:
    """A pool of at most `size` threads. They are daemons, so a hung handler cannot keep the process alive.

    The last idle thread starts another when it takes work. `submit` starts none, because that waits
    for busy threads, and its caller must keep extending visibility timeouts meanwhile.
    """

    def __init__(self, size: int) -> None:
        self._size = size
        self._work: SimpleQueue[Callable[[], None] | None] = SimpleQueue()
        self._counting = threading.Lock()
        self._started = 0
        self._busy = 0
        self._start_thread()

    def submit(self, work: Callable[[], None]) -> None:
        self._work.put(work)

    def close(self) -> None:
        """Let each thread end once it is idle."""
        self._work.put(None)

    def _start_thread(self) -> None:
        name = f"raftq-worker-{self._started}"
        threading.Thread(target=self._serve, name=name, daemon=True).start()
        self._started += 1

    def _serve(self) -> None:
        while work := self._work.get():
            if self._started == self._size:
                work()
                continue
            self._keep_one_idle()
            work()
            with self._counting:
                self._busy -= 1
        self.close()  # Passes the signal on to the next thread.

    def _keep_one_idle(self) -> None:
        with self._counting:
            self._busy += 1
            if self._busy == self._started < self._size:
                try:
                    self._start_thread()
                except RuntimeError as error:
                    log.warning("only %d handlers can run at once: %s", self._started, error)


def location_of(error: BaseException, task_name: str) -> str:
    """Return text like "/app/shop.py:17 in charge", or "" if only raftq's own code has run.

    It is the application's innermost frame. That of a library would be the same for all its callers.
    """
    frames = _frames(error)
    # A time limit cancels an async task. That cancellation has the line that it was waiting in.
    while not frames and isinstance(error, TimeoutError) and error.__context__ is not None:
        error = error.__context__
        frames = _frames(error)
    if not frames:
        return ""
    package = task_name.partition(".")[0]
    own = [each for each in frames if _package(each[0]) == package or not _is_installed(each[0])]
    frame, line = (own or frames)[-1]
    return escape(f"{frame.f_code.co_filename}:{line} in {frame.f_code.co_name}")[-_LENGTH_MAX:]


def _frames(error: BaseException) -> list[tuple[FrameType, int]]:
    return [
        (frame, line)
        for frame, line in traceback.walk_tb(error.__traceback__)
        if _package(frame) != "raftq" and not _is_standard(frame)
    ]


def _package(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__")).partition(".")[0]


def _is_installed(frame: FrameType) -> bool:
    path = frame.f_code.co_filename
    # Libraries generate functions, such as a dataclass's `__init__`, under the name "<string>".
    return "site-packages" in path or "dist-packages" in path or path == "<string>"


def _is_standard(frame: FrameType) -> bool:
    return frame.f_code.co_filename.startswith(_STANDARD_LIBRARY) and not _is_installed(frame)


async def run_on(loop: asyncio.AbstractEventLoop, work: Coroutine[Any, Any, Result]) -> Result:
    """Await `work` on the loop of another thread."""
    return await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(work, loop))


class HandlerRunner:
    """Runs an async handler on the loop that creates this object, and any other on threads.

    "Plain" means not async. The async tasks of `Jobs` run on that loop too, although its handler is plain, unless
    a middleware is plain: a lock that it holds around one job would then stop them all.
    With `submit`, which passes work to the main thread, it starts no threads.
    """

    is_isolated = False

    def __init__(
        self, handler: Handler, concurrency: int, hooks: Hooks | None = None, submit: Submit | None = None
    ) -> None:
        self._submit = submit
        self.free = concurrency
        """Constant, because the dispatcher counts the running handlers."""
        self._handler = handler
        self._supervised = as_supervised(handler)
        """The handler if it has hooks around each job, as those of `Jobs` and Django do; otherwise None."""
        worker_hooks = hooks or Hooks()
        self._layers = [worker_hooks]
        if self._supervised is not None:
            self._layers.insert(0, self._supervised.hooks)
        self._middleware = Hooks([each for layer in self._layers for each in layer.middleware])
        self._middleware_may_block = self._middleware.may_block or worker_hooks.has_plain_form
        """A worker's middleware that is both plain and async runs as plain: existing programs rely on that."""
        self._thread_context = copy_context() if submit else ambient.empty_context()
        """What a job on a thread starts with. Only the main thread has the variables set at import."""
        self._allows_async_middleware = allows_async_middleware(handler)
        self._lifespan: Lifespan | None = None
        self._process = os.getpid()
        self._loop = asyncio.get_running_loop()
        self._timeouts: dict[BaseMessage, asyncio.Timeout] = {}
        self._tasks: dict[asyncio.Future[Outcome], asyncio.Task[None]] = {}
        self._awaited: set[asyncio.Task[Any]] = set()
        """The tasks that run the async parts of jobs on threads."""
        self._is_closed = False
        self._ended: deque[tuple[asyncio.Future[Outcome], Outcome]] = deque()
        """Outcomes that the client's thread has yet to collect."""
        self._is_resolving_soon = False
        self._thread_spans: dict[BaseMessage, Any] = {}
        """The spans of running plain functions, which cannot be cancelled."""
        self._is_async = is_async(handler)
        self._threads: HandlerThreads | None = None
        # `is_patched` means that gevent has replaced threads with greenlets.
        if not (submit or self._is_async or is_patched()):
            self._threads = HandlerThreads(concurrency)
            self._submit = self._threads.submit

    async def open(self, wake: Callable[[], None], fail: Callable[[Exception], None]) -> None:
        del wake, fail  # Threads are always ready, and do not fail.
        await self.run_on_start()

    async def run_on_start(self) -> None:
        """Call the `on_start` hooks. Raises: InvalidArgument if one fails."""
        if any(each.on_start is not None or each.on_stop is not None for each in self._layers):
            self._lifespan = Lifespan(self._layers)
            was_enabled = not log.disabled
            await run_on(self._loop, self._lifespan.start())
            if was_enabled:  # The hook may have configured logging.
                enable_loggers()

    def start(self, job: DispatchedJob) -> asyncio.Future[Outcome]:
        """Start the job's handler, and return the future of its outcome. Called on the client's thread."""
        outcome: asyncio.Future[Outcome] = asyncio.get_running_loop().create_future()
        if self._runs_on_loop(job):
            outcome.add_done_callback(self._abandon_task)
            self._loop.call_soon_threadsafe(self._start_task, job, outcome)
        elif self._submit is not None:
            self._submit(partial(self._run, job, outcome))
        else:
            self._loop.call_soon_threadsafe(self._start_greenlet, job, outcome)
        return outcome

    def _runs_on_loop(self, job: DispatchedJob) -> bool:
        if self._supervised is None or self._middleware_may_block:
            return self._is_async
        return self._supervised.is_async_job(job.options.name)

    async def is_stuck(self, job: DispatchedJob, outcome: asyncio.Future[Outcome]) -> bool:
        assert job.time_limit is not None
        await asyncio.wait([outcome], timeout=job.time_limit)
        if not outcome.done() and (self._runs_on_loop(job) or job.message in self._timeouts):
            await asyncio.wait([outcome], timeout=CANCEL_SECONDS)
        if outcome.done() or not job.is_unsettled(job.message):
            return False
        self._end_span(job.message, TimeoutError(job.overdue_reason))
        return True

    def _end_span(self, message: BaseMessage, error: BaseException) -> None:
        if (span := self._thread_spans.pop(message, None)) is not None:
            tracing.end_early(span, error)

    async def time_out(self, message: BaseMessage) -> bool:
        """Cancel the message's handler if it is async, and return whether it is.

        This returns only once the handlers' event loop has run.
        """

        async def expire() -> bool:
            timeout = self._timeouts.get(message)
            if timeout is not None and not timeout.expired():
                timeout.reschedule(self._loop.time())
            return timeout is not None

        return await run_on(self._loop, expire())

    def stop(self) -> None:
        """Do nothing, because threads are never restarted."""

    async def close(self, seconds: float) -> None:
        """Abandon running handlers, whose threads cannot be stopped, and give `on_stop` at most `seconds`."""
        self._is_closed = True
        if self._threads is not None:
            self._threads.close()
        if self._awaited:
            with suppress(RuntimeError):  # The handlers' loop has closed.
                self._loop.call_soon_threadsafe(_cancel, self._awaited)
        for message in list(self._thread_spans):
            self._end_span(message, asyncio.CancelledError("abandoned at shutdown"))
        lifespan, self._lifespan = self._lifespan, None
        if lifespan is not None:
            try:
                async with asyncio.timeout(seconds):
                    await run_on(self._loop, self._run_on_stop(lifespan))
            except TimeoutError:
                log.error("stopping without waiting for on_start or on_stop to return")

    async def _run_on_stop(self, lifespan: Lifespan) -> None:
        """Call `on_stop`, after cancelling async handlers: their middleware may still use what it closes."""
        if tasks := [*self._tasks.values(), *self._awaited]:
            _cancel(tasks)
            await asyncio.wait(tasks, timeout=CANCEL_SECONDS / 2)
        await lifespan.stop()

    def _start_task(self, job: DispatchedJob, outcome: asyncio.Future[Outcome]) -> None:
        if not outcome.cancelled():
            # Otherwise async tasks would share mutable values, such as the precision of decimals.
            context = None if self._is_async else self._thread_context.copy()
            task = self._loop.create_task(self._run_async(job, outcome), context=context)
            self._tasks[outcome] = task
            task.add_done_callback(partial(self._task_ended, outcome))

    async def _run_async(self, job: DispatchedJob, outcome: asyncio.Future[Outcome]) -> None:
        self._report(outcome, await self._call_async(job, outcome))

    def _task_ended(self, outcome: asyncio.Future[Outcome], task: asyncio.Task[None]) -> None:
        del self._tasks[outcome]
        if task.cancelled():
            with suppress(RuntimeError):  # It was abandoned, and the client's loop has closed.
                outcome.get_loop().call_soon_threadsafe(outcome.cancel)

    def _abandon_task(self, outcome: asyncio.Future[Outcome]) -> None:
        """Cancel the handler's task if its outcome was cancelled. Called on the client's thread."""
        if outcome.cancelled():
            with suppress(RuntimeError):  # The handlers' loop has closed.
                self._loop.call_soon_threadsafe(self._cancel_task, outcome)

    def _cancel_task(self, outcome: asyncio.Future[Outcome]) -> None:
        if task := self._tasks.get(outcome):
            task.cancel()

    def _start_greenlet(self, job: DispatchedJob, outcome: asyncio.Future[Outcome]) -> None:
        """Start the job in a greenlet: under gevent a thread is a greenlet of the thread that starts it."""
        threading.Thread(target=self._run, args=(job, outcome), daemon=True).start()

    def _run(self, job: DispatchedJob, outcome: asyncio.Future[Outcome]) -> None:
        if not outcome.cancelled():
            self._report(outcome, self.call_here(job))

    def _report(self, outcome: asyncio.Future[Outcome], reason: Outcome) -> None:
        """Pass an outcome to the client's thread. Handlers that end together wake that thread once."""
        self._ended.append((outcome, reason))
        if not self._is_resolving_soon:
            self._is_resolving_soon = True
            with suppress(RuntimeError):  # It was abandoned, and the client's loop has closed.
                outcome.get_loop().call_soon_threadsafe(self._resolve_ended)

    def _resolve_ended(self) -> None:
        """Resolve the pending outcomes. The flag is cleared first, so that none added meanwhile stays behind."""
        self._is_resolving_soon = False
        for _ in range(len(self._ended)):
            outcome, reason = self._ended.popleft()
            if not outcome.done():
                outcome.set_result(reason)

    def call_here(self, job: DispatchedJob) -> Outcome:
        """Run a plain handler on the calling thread."""
        try:
            with _span(job.message) as span:
                if span is not None:
                    self._thread_spans[job.message] = span
                    tracing.name_task(span, job.name)
                with around_job(self._supervised, job.message, job.report):
                    if self._middleware.middleware:
                        self._call_in_middleware(job)
                    else:
                        self._call_plain(job, None)
        except Postponed as postponed:  # It goes back to its queue, without a failure.
            return self._requeue(job, postponed)
        except BaseException as error:
            return self._outcome(job, error)
        finally:
            self._thread_spans.pop(job.message, None)
        return self._outcome(job, None)

    def _call_in_middleware(self, job: DispatchedJob) -> None:
        steps = self._async_steps(job)
        enter_async = steps.enter if self._allows_async_middleware else None
        with ExitStack() as stack:
            self._middleware.enter(stack, job.message, enter_async)
            self._call_plain(job, steps)

    def _call_plain(self, job: DispatchedJob, steps: AsyncSteps | None) -> None:
        """Call the handler. Keep this a frame of its own: freezegun gives real time to code near `threading`'s."""
        try:
            result = self._handler(job.message)
            # A lambda or decorator around an async function returns an awaitable.
            if result is not None and inspect.isawaitable(result):
                (steps or self._async_steps(job)).finish(result)
        except BaseException as error:
            self._end_fork(None, error, None)
            raise
        self._end_fork(None, None, None)

    def _async_steps(self, job: DispatchedJob) -> AsyncSteps:
        """Return what lets a job on a thread run its async parts on the handlers' loop."""
        return AsyncSteps(lambda: self._loop, self._awaited, limit=partial(self._limited, job))

    async def _call_async(self, job: DispatchedJob, outcome: asyncio.Future[Outcome]) -> Outcome:
        try:
            with _span(job.message) as span, around_job(self._supervised, job.message, job.report):
                if span is not None:
                    tracing.name_task(span, job.name)
                # Middleware is entered within the time limit and left outside it, so that it sees
                # the `TimeoutError` and not a cancellation.
                async with AsyncExitStack() as stack:
                    await self._limited(job, self._enter_and_call(stack, job))
        except Postponed as postponed:
            return await self._requeue_async(job, postponed)
        except BaseException as error:
            if isinstance(error, asyncio.CancelledError) and outcome.cancelled():
                return describe(error)  # It was abandoned, which the dispatcher has logged.
            return self._outcome(job, error)
        return self._outcome(job, None)

    def _requeue(self, job: DispatchedJob, postponed: Postponed) -> Outcome:
        try:
            if postponed.requeue is not None:
                assert isinstance(job.message, BlockingMessage)
                job.message.nack(**postponed.requeue)
        except Exception as error:
            return self._outcome(job, error)
        return self._outcome(job, postponed)

    async def _requeue_async(self, job: DispatchedJob, postponed: Postponed) -> Outcome:
        try:
            if postponed.requeue is not None:
                await nack_async(job.message, postponed.requeue)
        except Exception as error:
            return self._outcome(job, error)
        return self._outcome(job, postponed)

    async def _enter_and_call(self, stack: AsyncExitStack, job: DispatchedJob) -> None:
        await self._middleware.enter_async(stack, job.message)
        stack.push(self._end_fork)
        result = self._handler(job.message)
        if inspect.isawaitable(result):
            await result

    async def _limited(self, job: DispatchedJob, result: Awaitable[object]) -> None:
        calls: set[Future[Any]] = set()
        thread_calls.set(calls)
        try:
            async with asyncio.timeout(job.time_limit) as self._timeouts[job.message]:
                await result
        except TimeoutError as error:
            if job.time_limit is not None and self._timeouts[job.message].expired():
                # Cancelling `to_thread` leaves its thread running, and the next attempt would overlap with it.
                await asyncio.gather(*map(asyncio.wrap_future, calls.copy()), return_exceptions=True)
                raise TimeoutError(job.overdue_reason) from error.__cause__
            raise
        finally:
            self._timeouts.pop(job.message, None)

    def _end_fork(self, _kind: object, error: BaseException | None, _traceback: object) -> None:
        """Exit if this is a forked child: its middleware would commit or close what the parent uses."""
        if os.getpid() != self._process:
            _exit_fork(error)

    def _outcome(self, job: DispatchedJob, error: BaseException | None) -> Outcome:
        self._end_fork(None, error, None)
        job.supervised = self._supervised  # A handler process has no dispatcher to set it.
        if error is not None and is_abort(error, job.control):
            return ABORTED
        if job.control.loss:  # A result or a failure would be taken for that of its successor.
            log_superseded(job.label, job.control.loss, error)
            return NOT_STARTED
        if error is None:
            return None
        if isinstance(error, Postponed):
            return NOT_STARTED
        if isinstance(error, asyncio.CancelledError) and self._is_closed:
            return NOT_STARTED  # It was abandoned, which the dispatcher has logged.
        if self._supervised is not None:
            job.location = location_of(error, job.name)
        if job.report.retry_delay is None:
            log_error(job.label, error)
        else:
            log.warning("the handler asks for a retry of %s: %s", job.label, escape(str(error)))
        return describe(error)


def _cancel(tasks: Iterable[asyncio.Task[Any]]) -> None:
    for task in tasks:
        if not task.cancelling():
            task.cancel()


def _exit_fork(error: BaseException | None) -> None:
    """End a child of `os.fork` that has left the handler. It must not go on as a second worker."""
    code = error.code if isinstance(error, SystemExit) else error
    if isinstance(code, BaseException):
        log.error("a forked child of the handler failed", exc_info=code)
    flush_output()
    os._exit(code if isinstance(code, int) else int(code is not None))


def _span(message: BaseMessage) -> AbstractContextManager[object]:
    return tracing.process_span(message) if tracing.is_enabled else nullcontext()


def run_loop(main: Coroutine[Any, Any, None], loop: asyncio.AbstractEventLoop | None = None) -> None:
    """Like `asyncio.run`, but it waits for no task or thread. `main` calls `clean_up_loop`."""
    loop = loop or asyncio.new_event_loop()
    loop.set_default_executor(TrackingExecutor(thread_name_prefix="asyncio"))
    try:
        asyncio.set_event_loop(loop)
        task = loop.create_task(main)
        while not task.done():
            try:
                loop.run_until_complete(task)
            except SystemExit, KeyboardInterrupt:
                # Any task that raises these stops the loop. Whoever awaits it gets them as well.
                continue
        task.result()
    finally:
        # Finalizing a task that ignores cancellation could loop forever.
        if stuck := asyncio.all_tasks(loop):
            never_finalize(stuck)
        asyncio.set_event_loop(None)
        loop.close()


async def clean_up_loop(seconds: float) -> None:
    """Cancel the other tasks and close async generators, which flushes unclosed clients."""
    loop = asyncio.get_running_loop()
    deadline = loop.time() + seconds
    if others := asyncio.all_tasks() - {asyncio.current_task()}:
        for task in others:
            if not task.cancelling():
                task.cancel()
        await asyncio.wait(others, timeout=seconds)
    closing = loop.create_task(loop.shutdown_asyncgens())
    await asyncio.wait([closing], timeout=max(deadline - loop.time(), CANCEL_SECONDS / 10))


class CrossLoopSettler:
    """Lets an async handler settle a message that belongs to the client's loop."""

    def __init__(self, settler: Settler) -> None:
        self._settler = settler
        self._loop = asyncio.get_running_loop()
        self.ack_nowait = settler.ack_nowait
        self.settled = settler.settled

    async def settle_ack(self, messages: Sequence[BaseMessage]) -> None:
        await run_on(self._loop, self._settler.settle_ack(messages))

    async def settle_nack(self, messages: Sequence[BaseMessage], **how: Unpack[NackOptions]) -> None:
        await run_on(self._loop, self._settler.settle_nack(messages, **how))

    async def settle_extend(self, messages: Sequence[BaseMessage], seconds: Duration) -> None:
        await run_on(self._loop, self._settler.settle_extend(messages, seconds))
