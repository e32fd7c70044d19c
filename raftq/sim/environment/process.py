"""A simulated process: a set of callbacks and tasks that can be paused and killed together.

Every asyncio callback and task carries a context. A process stores itself in the context of the
work that it starts, and everything scheduled from there inherits it, so the loop knows each
callback's process. A paused process's callbacks wait until it resumes; a dead one's never run.

Rules

1. No object of a dead process is finalized before the loop closes, because its `finally` blocks
   must not affect live processes. The loop keeps such objects referenced.
2. A process is never reused: a restart is a new process.
"""

import asyncio
import contextvars
from collections.abc import Callable, Coroutine
from typing import Any, ParamSpec, Protocol, TypeVar

from raftq.sim.environment.handle import SimHandle

Parameters = ParamSpec("Parameters")
Result = TypeVar("Result")

RUNNING = 0
PAUSED = 1
DEAD = 2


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
