"""Records what a process does: its loop's callbacks, garbage collections, syncs and disk threads.

The loop's thread reads three clocks whenever it changes its activity: wall time, CPU time, and the
time that it has waited for a core. The last needs Linux. Records are integers in arrays, so that they
cause no garbage collection themselves.
"""

import asyncio
import gc
import os
import threading
import time
from array import array
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Any, Final, NamedTuple

from raftq.base.env.background_io import DiskThreads
from raftq.base.env.disk import RealFile
from raftq.broker.server.context import NodeEvent
from raftq.broker.server.listener import ClientConnection
from raftq.client.transport.connection import Connection
from raftq.log.host.group import Group
from raftq.log.host.snapshots.kept_files import KeptFileMaintainer
from raftq.log.host.snapshots.retention import ReplicaRetention
from raftq.log.host.transport.peer_connection import PeerConnection

IDLE: Final = "idle"
NO_CORE: Final = "waiting for a core"
BLOCKED: Final = "blocked by the GIL, the kernel or the hypervisor"
_STEPS: Final = ((ReplicaRetention, "tick"), (KeptFileMaintainer, "tick"), (Group, "_apply"))
"""These parts of a Ready loop are recorded by themselves."""


class Span(NamedTuple):
    """Times are nanoseconds of the monotonic clock, which all processes share."""

    begin: int
    end: int
    cause: str


def loop_spans(marks: Sequence[int], names: Sequence[str]) -> Iterator[Span]:
    """`marks` repeats: wall time, CPU time, time without a core, and the activity that ends there."""
    for at in range(4, len(marks), 4):
        begin, cpu_before, waited_before, _, end, cpu, waited, name = marks[at - 4 : at + 4]
        runnable = max(begin, end - (waited - waited_before))
        spans = [Span(runnable, end, NO_CORE)]
        if names[name] != IDLE:
            ran = min(runnable, begin + cpu - cpu_before)
            spans += [Span(begin, ran, names[name]), Span(ran, runnable, BLOCKED)]
        yield from (span for span in spans if span.begin < span.end)


def _name_of(callback: Any) -> str:
    while isinstance(callback, partial):
        callback = callback.func
    if isinstance(task := getattr(callback, "__self__", None), asyncio.Task):
        callback = task.get_coro()
    return str(getattr(callback, "__qualname__", type(callback).__name__))


def _patch(owner: Any, name: str, wrapper: Callable[..., Any]) -> None:
    """`wrapper` gets the original function as its first argument."""
    original = getattr(owner, name)
    setattr(owner, name, lambda *arguments, **named: wrapper(original, *arguments, **named))


class Recorder:
    """Create it on the running loop, before any node or client. It patches their classes for good."""

    def __init__(self) -> None:
        self._names = {IDLE: 0}
        self._stack = [0]
        self._marks = array("q")
        self._background = array("q")
        self._thread = threading.get_ident()
        self._scheduler = os.open("/proc/thread-self/schedstat", os.O_RDONLY)
        loop = asyncio.get_running_loop()
        for name in ("call_soon", "call_soon_threadsafe"):
            _patch(loop, name, partial(self._register, 0))
        for name in ("call_later", "add_reader"):
            _patch(loop, name, partial(self._register, 1))
        for protocol in (ClientConnection, PeerConnection, Connection):
            _patch(protocol, "buffer_updated", partial(self._run, f"{protocol.__name__} reads"))
        _patch(NodeEvent, "listen", partial(self._register, 1))
        _patch(Group, "iterate", self._iterate)
        for owner, method in _STEPS:
            _patch(owner, method, partial(self._run, f"{owner.__name__}.{method}"))
        _patch(RealFile, "sync", self._sync)
        _patch(DiskThreads, "submit", self._submit)
        gc.callbacks.append(self._collect)

    def spans(self) -> list[Span]:
        marks, background, names = self._marks[:], self._background[:], list(self._names)
        causes = (names[number] for number in background[2::3])
        return [*loop_spans(marks, names), *map(Span, background[::3], background[1::3], causes)]

    def _number(self, name: str) -> int:
        return self._names.setdefault(name, len(self._names))

    def _mark(self) -> None:
        waited = int(os.pread(self._scheduler, 64, 0).split()[1])
        self._marks.extend((time.monotonic_ns(), time.thread_time_ns(), waited, self._stack[-1]))

    def _enter(self, name: str) -> None:
        self._mark()
        self._stack.append(self._number(name))

    def _leave(self) -> None:
        self._mark()
        self._stack.pop()

    def _run(self, name: str, function: Any, *arguments: Any) -> Any:
        self._enter(name)
        try:
            return function(*arguments)
        finally:
            self._leave()

    def _register(self, place: int, register: Any, *arguments: Any, **named: Any) -> Any:
        timed = partial(self._run, _name_of(arguments[place]), arguments[place])
        return register(*arguments[:place], timed, *arguments[place + 1 :], **named)

    def _iterate(self, iterate: Any, group: Group) -> None:
        self._run(f"Ready loop of {'a queue' if group.group else 'the metadata'} group", iterate, group)

    def _collect(self, phase: str, facts: dict[str, int]) -> None:
        if threading.get_ident() != self._thread:
            return
        if phase == "start":
            self._enter(f"garbage collection, generation {facts['generation']}")
        else:
            self._leave()

    def _until_done(self, name: str, done: Any) -> Any:
        begin = time.monotonic_ns()

        def finished(error: OSError | None) -> None:
            self._background.extend((begin, time.monotonic_ns(), self._number(name)))
            done(error)

        return finished

    def _sync(self, sync: Any, file: RealFile, done: Any) -> None:
        sync(file, self._until_done(f"sync of {file.path.partition('/')[0]}", done))

    def _submit(self, submit: Any, threads: DiskThreads, work: Any, done: Any) -> None:
        submit(threads, work, self._until_done(f"thread: {_name_of(work)}", done))
