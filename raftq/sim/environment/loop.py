"""The simulator's asyncio event loop, which is deterministic and has virtual time.

The loop has a FIFO queue of ready callbacks and a heap of timers, ordered by (time, sequence). When
no callback is ready, time jumps to the earliest timer, and all timers of that instant become ready
in creation order. Callbacks take no virtual time. There is no selector and no thread: the simulated
network and disk use timers too.

Rules

1. The order of callbacks depends only on the seed. Tasks hash by serial number, so that asyncio's
   task sets iterate in the same order in every process. The garbage collector, which finalizes
   tasks and generators in cycles, is disabled until `close` and runs only at fixed virtual times.
2. An unhandled exception ends `run_*` with SimulationError.
3. Callbacks belong to processes (`process.py`). Those of a paused process wait, those of a dead one
   never run, and no object of a dead one is finalized before `close`.
4. Socket, thread and signal methods raise NotImplementedError: simulated code must not use them.
"""
# ruff: noqa: SLF001 - a loop works on the private fields of asyncio's handles and tasks.

import asyncio
import collections
import contextlib
import contextvars
import gc
import heapq
import random
import sys
from collections.abc import AsyncGenerator, Callable, Coroutine, Iterator
from typing import Any, Self, TypeVar

from raftq.base.ids import Micros
from raftq.sim.environment import collector
from raftq.sim.environment.handle import SimHandle
from raftq.sim.environment.process import DEAD, PROCESS, Process
from raftq.sim.environment.task import SimTask
from raftq.sim.environment.trace import Trace

Result = TypeVar("Result")

MICROS = 1_000_000
NO_SLACK = Micros(0)
COLLECT_EVERY_US = 4 * MICROS
COLLECT_ALL_EVERY = 4
"""One collection in this many is full. The others scan only young objects, which is far cheaper."""

YOUNG = 1
ALL = 2

_CLOSES_MAX = 10
"""A coroutine must be closed again for each `await` in its cleanup."""
CALLBACKS_PER_INSTANT_MAX = 2_000_000
"""More callbacks than this at one instant indicate a livelock."""

CANCELLED_TIMERS_MAX = 1_000
"""Cancelled timers are purged when they exceed both this number and half of the heap."""


class SimulationError(Exception):
    """The run failed. If an exception went unhandled, it is the `__cause__`."""


class SimLoop(asyncio.AbstractEventLoop):
    """The loop controls the garbage collector until `close`; use it as a context manager.

    With `timer_slack`, timers fire up to that many microseconds late, drawn from `seed`.
    """

    def __init__(self, *, seed: int = 0, timer_slack: Micros = NO_SLACK, trace: Trace | None = None) -> None:
        self.now = Micros(0)
        self.callbacks = 0
        self.trace = trace if trace is not None else Trace()
        self._ready: collections.deque[SimHandle] = collections.deque()
        self._timers: list[tuple[int, int, SimHandle]] = []
        self._timers_cancelled = 0
        self._sequence = 0
        self._tasks_created = 0
        self._timer_slack = timer_slack
        self._random = random.Random(seed)
        self._failure: BaseException | None = None
        self._failure_message = ""
        self._stopping = False
        self._running = False
        self._closed = False
        self._collect_at = COLLECT_EVERY_US
        self._collections = 0
        self._retained: list[object] = []
        self._generators: dict[int, Process | None] = {}
        self._collector_was_on = collector.begin()

    # --- The asyncio interface -----------------------------------------------------------------

    def time(self) -> float:
        return self.now / MICROS

    def get_debug(self) -> bool:
        return False

    def is_running(self) -> bool:
        return self._running

    def is_closed(self) -> bool:
        return self._closed

    def stop(self) -> None:
        self._stopping = True

    def call_soon(
        self, callback: Callable[..., object], *args: object, context: contextvars.Context | None = None
    ) -> SimHandle:
        if context is None:
            context = contextvars.copy_context()
        handle = SimHandle(callback, args, self, context, 0.0)
        if not self._closed:
            self._ready.append(handle)
        return handle

    call_soon_threadsafe = call_soon

    def call_later(
        self, delay: float, callback: Callable[..., object], *args: object, context: contextvars.Context | None = None
    ) -> SimHandle:
        when = self.now + max(0, round(delay * MICROS))
        return self.call_at_us(Micros(when), callback, *args, context=context)

    def call_at(
        self, when: float, callback: Callable[..., object], *args: object, context: contextvars.Context | None = None
    ) -> SimHandle:
        return self.call_at_us(Micros(round(when * MICROS)), callback, *args, context=context)

    def call_at_us(
        self, when: Micros, callback: Callable[..., object], *args: object, context: contextvars.Context | None = None
    ) -> SimHandle:
        """Like `call_at`, with the time in microseconds."""
        deadline: int = self.now
        if when > deadline:
            deadline = when
            if self._timer_slack:
                deadline += int(self._random.random() * self._timer_slack)
        if context is None:
            context = contextvars.copy_context()
        handle = SimHandle(callback, args, self, context, deadline / MICROS)
        if not self._closed:
            handle._scheduled = True
            self._sequence += 1
            heapq.heappush(self._timers, (deadline, self._sequence, handle))
        return handle

    def call_after(
        self, micros: int, callback: Callable[..., object], *args: object, context: contextvars.Context | None = None
    ) -> SimHandle:
        """Like `call_later`, with the delay in microseconds."""
        return self.call_at_us(Micros(self.now + micros), callback, *args, context=context)

    def create_future(self) -> "asyncio.Future[Any]":
        return asyncio.Future(loop=self)

    def create_task(
        self,
        coro: Coroutine[Any, Any, Result],
        *,
        name: str | None = None,
        context: contextvars.Context | None = None,
        eager_start: bool | None = None,
    ) -> "asyncio.Task[Result]":
        assert not eager_start, "eager tasks are not supported"
        self._tasks_created += 1
        serial = self._tasks_created
        if context is None:
            context = contextvars.copy_context()
        task = SimTask(serial, coro, loop=self, name=name or f"task-{serial}", context=context)
        if self._closed:
            # `close` runs `finally` blocks, and a task that one of them starts will never run.
            task.silence()
            coro.close()
        return task

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        """Record the first unhandled exception, which ends the run."""
        subject = context.get("task") or context.get("future")
        process = subject.process if isinstance(subject, SimTask) else PROCESS.get()
        is_dead = process is not None and process.state == DEAD
        if self._closed or is_dead or self._failure is not None:
            return
        failure = context.get("exception")
        self._failure_message = context.get("message", "unhandled")
        self._failure = failure or SimulationError(repr(context.get("task", context)))

    async def shutdown_asyncgens(self) -> None:
        """Do nothing: asyncio.Runner calls this, but `close` does the work."""

    async def shutdown_default_executor(self, *_: object) -> None:
        """There is no executor."""

    # --- Running -------------------------------------------------------------------------------

    def record(self, text: str, node: str = "") -> None:
        """Add an event of a node, or else of the whole cluster, to the trace."""
        self.trace.event(self.now, node, text)

    def run_until(self, deadline: Micros) -> None:
        """Run all callbacks up to and including the time `deadline`."""
        assert deadline >= self.now, "time does not go back"
        self._run(deadline)
        if self.now < deadline and not self._stopping:
            self.now = deadline
            if deadline >= self._collect_at:
                self._collect()
                self._run(deadline)

    def run_for(self, duration: Micros) -> None:
        self.run_until(Micros(self.now + duration))

    def run_until_true(self, predicate: Callable[[], bool], *, limit: Micros) -> None:
        """Run until `predicate` holds. It is evaluated each time before time advances.

        Raises: SimulationError if it does not hold within `limit` microseconds.
        """
        deadline = Micros(self.now + limit)
        if not self._run(deadline, predicate):
            raise SimulationError(
                f"at {self.time():.6f} s: the awaited condition did not hold within {limit / MICROS} s"
            )

    def run_until_complete(self, future: Any) -> Any:
        """Run a coroutine or future to completion, however much virtual time that takes."""
        task = asyncio.ensure_future(future, loop=self)
        if not self._run(None, task.done) and not task.done():
            raise SimulationError(f"at {self.time():.6f} s: nothing is left to happen")
        return task.result()

    def run_forever(self) -> None:
        """Run until `stop`, or until no callback or timer is left."""
        self._run(None)

    def _run(self, deadline: Micros | None, predicate: Callable[[], bool] | None = None) -> bool:
        """Run until the predicate holds (True), or time would pass `deadline` (False)."""
        assert not self._running, "the loop is already running"
        assert not self._closed, "the loop is closed"
        self._stopping = False
        with self._set_up():
            instant, began = self.now, self.callbacks
            while True:
                if self.now != instant:
                    instant, began = self.now, self.callbacks
                self._run_ready(CALLBACKS_PER_INSTANT_MAX - (self.callbacks - began))
                if predicate is not None and predicate():
                    return True
                if self._stopping or not self._advance(deadline):
                    return False

    def _run_ready(self, most: int) -> None:
        """Run callbacks until none is ready, without advancing time."""
        ready = self._ready
        budget = most
        while ready:
            handle = ready.popleft()
            if handle._cancelled:
                continue
            context = handle._context
            process = context.get(PROCESS)
            if process is not None and process.state:
                self._withhold(process, handle)
                continue
            budget -= 1
            try:
                context.run(handle._callback, *handle._args)
            except Exception as error:
                details = {"message": "a callback raised", "exception": error}
                context.run(self.call_exception_handler, details)
            if self._failure is not None:
                self._raise_failure()
            if not budget:
                raise SimulationError(f"at {self.time():.6f} s: livelock, virtual time does not advance")
        self.callbacks += most - budget

    def _advance(self, deadline: Micros | None) -> bool:
        """Jump to the next timer unless it is after `deadline`, and make that instant's timers ready."""
        timers = self._timers
        while timers and timers[0][2]._cancelled:
            heapq.heappop(timers)
            self._timers_cancelled -= 1
        if not timers:
            return False
        when = timers[0][0]
        if deadline is not None and when > deadline:
            return False
        self.now = Micros(when)
        if when >= self._collect_at:
            self._collect()
        while timers and timers[0][0] == when:
            handle = heapq.heappop(timers)[2]
            handle._scheduled = False
            if handle._cancelled:
                self._timers_cancelled -= 1
            else:
                self._ready.append(handle)
        return True

    def _collect(self) -> None:
        self._collect_at = self.now + COLLECT_EVERY_US
        self.trace.mix(self.now, self.callbacks, self._sequence)
        self._collections += 1
        gc.collect(ALL if self._collections % COLLECT_ALL_EVERY == 0 else YOUNG)
        self._raise_failure()

    def timer_cancelled(self) -> None:
        """Called by a handle in the heap when it is cancelled."""
        self._timers_cancelled += 1
        if self._timers_cancelled > max(CANCELLED_TIMERS_MAX, len(self._timers) // 2):
            # Heap entries are unique, so the remaining timers keep their order.
            self._timers[:] = [timer for timer in self._timers if not timer[2]._cancelled]
            heapq.heapify(self._timers)
            self._timers_cancelled = 0

    def _raise_failure(self) -> None:
        failure, self._failure = self._failure, None
        if failure is not None:
            message = f"at {self.time():.6f} s: {self._failure_message}: {failure!r}"
            raise SimulationError(message) from failure

    @contextlib.contextmanager
    def _set_up(self) -> Iterator[None]:
        hooks = sys.get_asyncgen_hooks()
        sys.set_asyncgen_hooks(firstiter=self._generator_begun, finalizer=self._generator_dropped)
        asyncio._set_running_loop(self)
        self._running = True
        try:
            yield
        finally:
            self._running = False
            asyncio._set_running_loop(None)
            sys.set_asyncgen_hooks(*hooks)

    # --- Processes -----------------------------------------------------------------------------

    def _withhold(self, process: Process, handle: SimHandle) -> None:
        if process.state == DEAD:
            self._retained.append(handle)
        else:
            process.backlog.append(handle)

    def resume_callbacks(self, backlog: list[SimHandle]) -> None:
        """Queue the callbacks that were withheld while their process was paused."""
        self._ready.extend(backlog)

    def work_of(self, process: Process | None) -> list[object]:
        """The unfinished tasks and the timers of a process."""
        tasks = [each for each in asyncio.all_tasks(self) if isinstance(each, SimTask)]
        timers = [each for _, _, each in self._timers if not each.cancelled()]
        return [
            *(each for each in tasks if each.process is process),
            *(each for each in timers if each._context.get(PROCESS) is process),
        ]

    def retain_process(self, process: Process) -> None:
        """Keep a dead process and its tasks referenced, so that none of them is finalized."""
        self._retained.append(process)
        for task in self._tasks():
            if task.process is process:
                self._retained.append(task)

    def _tasks(self) -> list[SimTask]:
        """Unfinished tasks in creation order."""
        tasks = [task for task in asyncio.all_tasks(self) if isinstance(task, SimTask)]
        return sorted(tasks, key=lambda task: task.serial)

    # --- Asynchronous generators ---------------------------------------------------------------

    def _generator_begun(self, generator: AsyncGenerator[Any, Any]) -> None:
        # Keyed by id, to hold no reference. A finished generator leaves a stale entry, which the
        # next generator at that address overwrites.
        self._generators[id(generator)] = PROCESS.get()

    def _generator_dropped(self, generator: AsyncGenerator[Any, Any]) -> None:
        """Finalize an unfinished generator: its `finally` blocks run in a task of their own."""
        process = self._generators.pop(id(generator), None)
        if self._closed:
            return
        if process is None:
            self.create_task(_close_generator(generator))
        elif process.state == DEAD:
            self._retained.append(generator)
        else:
            self.create_task(_close_generator(generator), context=process.context.copy())

    # --- Closing -------------------------------------------------------------------------------

    def close(self) -> None:
        """Close unfinished tasks quietly, in creation order, and restore the garbage collector."""
        if self._closed:
            return
        assert not self._running, "cannot close a running loop"
        self._closed = True
        tasks = self._tasks()  # Only the ready queue refers to a task that has not started.
        self._ready.clear()
        self._timers.clear()
        for task in tasks:
            task.silence()
            coroutine = task.get_coro()
            # The run is over, so errors from closing a coroutine do not matter.
            for _ in range(_CLOSES_MAX):
                with contextlib.suppress(Exception):
                    if isinstance(coroutine, Coroutine):
                        coroutine.close()
                    break
        # The loop was frozen when the run began, so whatever it still refers to would outlive the run.
        self._retained.clear()
        self._generators.clear()
        collector.end(was_on=self._collector_was_on)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


async def _close_generator(generator: AsyncGenerator[Any, Any]) -> None:
    await generator.aclose()
