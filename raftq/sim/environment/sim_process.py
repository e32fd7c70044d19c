"""A simulated process: a set of callbacks and tasks that can be paused and killed together.

Every asyncio callback and task carries a context. A process stores itself in the context of the
work that it starts, and everything scheduled from there inherits it, so the loop knows each
callback's process. A paused process's callbacks wait until it resumes; a dead one's never run.

Rules

1. No object of a dead process is finalized before the loop closes, because its `finally` blocks
   must not affect live processes. The loop keeps such objects referenced.
2. A process is never reused: a restart is a new process.

A `SimTask` hashes by serial number, so that asyncio's task sets iterate in the same order in every run. It takes its
process from the context that it was created with.
"""

import asyncio
import contextvars
from collections.abc import Callable, Coroutine
from typing import Any, ParamSpec, Protocol, TypeVar

Parameters = ParamSpec("Parameters")
Result = TypeVar("Result")

RUNNING = 0
PAUSED = 1
DEAD = 2


class TimerOwner(Protocol):
    """What a handle needs from its loop."""

    def timer_cancelled(self) -> None: ...


class SimHandle(asyncio.TimerHandle):
    """A ready or scheduled callback: asyncio's TimerHandle without its debugging support."""

    __slots__ = ()

    def __init__(
        self,
        callback: Callable[..., object],
        args: tuple[object, ...],
        loop: TimerOwner,
        context: contextvars.Context,
        when: float,
    ) -> None:
        # asyncio's constructor is not called: it costs more than running a small callback.
        self._callback = callback
        self._args = args
        self._cancelled = False
        self._loop = loop
        self._context = context
        self._source_traceback = None
        self._repr = None
        self._when = when
        self._scheduled = False

    def cancel(self) -> None:
        if not self._cancelled:
            self._cancelled = True
            # Free the callback's references now, not when its timer would have fired.
            self._callback = None  # type: ignore[assignment]
            self._args = None  # type: ignore[assignment]
            if self._scheduled:
                self._loop.timer_cancelled()


class ProcessLoop(Protocol):
    """What a process needs from the loop."""

    def create_task(
        self, coro: Coroutine[Any, Any, Result], *, name: str | None, context: contextvars.Context
    ) -> asyncio.Task[Result]: ...

    def resume_callbacks(self, backlog: list[SimHandle]) -> None: ...

    def retain_process(self, process: "Process") -> None: ...


class Process:
    """One simulated process, usually named after its host."""

    def __init__(self, loop: ProcessLoop, name: str) -> None:
        self.name = name
        self.state = RUNNING
        self.backlog: list[SimHandle] = []
        self.context = contextvars.copy_context()
        self.context.run(PROCESS.set, self)
        self._loop = loop

    @property
    def is_paused(self) -> bool:
        return self.state == PAUSED

    def call(
        self, function: Callable[Parameters, Result], *args: Parameters.args, **kwargs: Parameters.kwargs
    ) -> Result:
        """Call `function` immediately, in this process's context."""
        assert self.state == RUNNING, f"{self.name} is not running"
        return self.context.copy().run(function, *args, **kwargs)

    def spawn(self, work: Coroutine[Any, Any, Result], *, name: str | None = None) -> "asyncio.Task[Result]":
        assert self.state == RUNNING, f"{self.name} is not running"
        return self._loop.create_task(work, name=name, context=self.context.copy())

    def pause(self) -> None:
        """Pause, like SIGSTOP: timers fire late, and incoming data waits in the kernel."""
        assert self.state == RUNNING, f"{self.name} is not running"
        self.state = PAUSED

    def resume(self) -> None:
        assert self.state == PAUSED, f"{self.name} is not paused"
        self.state = RUNNING
        self._loop.resume_callbacks(self.backlog)
        self.backlog = []

    def kill(self) -> None:
        """Kill, like SIGKILL: the process's objects stay referenced, and its code never runs again.

        The simulated network and disk close its connections and files.
        """
        assert self.state != DEAD, f"{self.name} is dead already"
        self.state = DEAD
        self._loop.retain_process(self)


PROCESS: contextvars.ContextVar[Process | None] = contextvars.ContextVar("PROCESS", default=None)
"""The process whose code is running; None for the simulator itself."""


class SimTask(asyncio.Task[Any]):
    """A task that hashes by serial number and knows its process."""

    __slots__ = ("process", "serial")

    def __init__(
        self,
        serial: int,
        work: Coroutine[Any, Any, Any],
        *,
        loop: asyncio.AbstractEventLoop,
        name: str,
        context: contextvars.Context,
    ) -> None:
        # Before asyncio's constructor, which puts the task into a set.
        self.serial = serial
        self.process = context.get(PROCESS)
        super().__init__(work, loop=loop, name=name, context=context)

    def __hash__(self) -> int:
        return self.serial

    def silence(self) -> None:
        """Suppress asyncio's warning about a task that is destroyed while pending."""
        setattr(self, "_log_destroy_pending", False)  # noqa: B010 - unknown to the type stubs.
