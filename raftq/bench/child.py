"""Runs a benchmark's client in a process of its own, so that it does not share a loop with the measured one."""

import asyncio
import gc
import multiprocessing
import os
import signal
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from ctypes import c_longlong
from multiprocessing.connection import Connection
from multiprocessing.process import BaseProcess
from typing import Any, Generic, TypeVar

from raftq.base.env import loop
from raftq.base.env.descriptors import raise_open_file_limit
from raftq.errors import ConnectionFailed

Result = TypeVar("Result")


def _readable(pipe: Connection) -> asyncio.Future[None]:
    """Done when the pipe has a message or was closed."""
    running, descriptor = asyncio.get_running_loop(), pipe.fileno()
    done: asyncio.Future[None] = running.create_future()
    running.add_reader(descriptor, lambda: None if done.done() else done.set_result(None))
    os.set_blocking(descriptor, True)  # uvloop has changed that, and `Connection` depends on it.
    done.add_done_callback(lambda _: running.remove_reader(descriptor))
    return done


class ParentHandle:
    """The child's view of its parent."""

    def __init__(self, pipe: Connection, progress: c_longlong) -> None:
        self._pipe = pipe
        self.progress = progress
        """A count that the parent can read at any time."""
        self.stopped = _readable(pipe)
        """Done when the parent asks for the result, or has ended."""

    def ready(self) -> None:
        gc.freeze()  # A full collection over hundreds of clients would show up as latency.
        self._pipe.send(None)

    async def wait_until_stopped(self, tasks: list[asyncio.Task[None]]) -> None:
        """Wait until the parent requests the result. If one of the tasks fails first, raise its error."""
        waited: list[asyncio.Future[None]] = [self.stopped, *tasks]
        done, _ = await asyncio.wait(waited, return_when=asyncio.FIRST_COMPLETED)
        for each in done:
            each.result()


class ChildHandle(Generic[Result]):
    """The parent's view of a child. Its methods raise ConnectionFailed if the child failed."""

    def __init__(self, process: BaseProcess, pipe: Connection, progress: c_longlong) -> None:
        self._process = process
        self._pipe = pipe
        self.progress = progress

    async def receive(self) -> Any:
        await _readable(self._pipe)
        try:
            message = self._pipe.recv()
        except (EOFError, OSError) as error:
            self._process.join(1)
            status = self._process.exitcode
            raise ConnectionFailed(f"a client process ended with status {status}") from error
        if isinstance(message, ConnectionFailed):
            raise message
        return message

    async def result(self) -> Result:
        """Stop the child, and return what its task returned."""
        if not self._pipe.poll():
            self._pipe.send(None)
        result: Result = await self.receive()
        return result


def _main(task: Callable[[ParentHandle], Awaitable[object]], pipe: Connection, count: c_longlong) -> None:
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # The parent ends us.
    raise_open_file_limit()

    async def run() -> None:
        try:
            result = await task(ParentHandle(pipe, count))
        except Exception as error:
            result = ConnectionFailed(f"a client process failed: {error!r}")
        pipe.send(result)

    loop.run(run())


@asynccontextmanager
async def child(task: Callable[[ParentHandle], Awaitable[Result]]) -> AsyncIterator[ChildHandle[Result]]:
    """Run `task`, which must be picklable, in a new process; enter when it has called `ready`."""
    context = multiprocessing.get_context("spawn")
    ours, theirs = context.Pipe()
    progress = context.RawValue(c_longlong, 0)
    process = context.Process(target=_main, args=(task, theirs, progress), daemon=True)
    with theirs:
        process.start()
    try:
        started: ChildHandle[Result] = ChildHandle(process, ours, progress)
        await started.receive()
        yield started
    finally:
        process.kill()
        process.join()
        await asyncio.sleep(0)  # A cancelled wait removes its reader before the pipe closes.
        ours.close()
