"""Runs a benchmark's clients concurrently: as background tasks, in batches, or in a child process.

A client in a process of its own does not share a loop with the measured one.
"""

import asyncio
import gc
import multiprocessing
import os
import signal
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine
from contextlib import asynccontextmanager
from ctypes import c_longlong
from multiprocessing.connection import Connection
from multiprocessing.process import BaseProcess
from typing import Any, Final, Generic, TypeVar

from raftq.base.env import loop
from raftq.base.env.process import raise_open_file_limit
from raftq.base.limits import MIB
from raftq.base.task_groups import cancel_all
from raftq.client.client import AsyncClient
from raftq.errors import ConnectionFailed, RaftqError

_RECEIVE_SECONDS: Final = 30.0

Result = TypeVar("Result")


@asynccontextmanager
async def background(*work: Coroutine[Any, Any, None]) -> AsyncIterator[list[asyncio.Task[None]]]:
    """Run coroutines as tasks, and cancel them at the end of the block."""
    tasks = [asyncio.create_task(each) for each in work]
    try:
        yield tasks
    finally:
        await cancel_all(tasks)


async def in_batches(
    send: Callable[[range], Awaitable[object]], messages: int, *, batch: int, in_flight: int = 1
) -> None:
    """Call `send` with the numbers of each batch, for up to `in_flight` batches at a time."""
    starts = iter(range(0, messages, batch))

    async def publish() -> None:
        for start in starts:
            await send(range(start, min(start + batch, messages)))

    await asyncio.gather(*(publish() for _ in range(in_flight)))


async def receive_and_ack(client: AsyncClient, queue: str, messages: int, *, batch: int) -> None:
    """Receive and acknowledge `messages`, one batch at a time.

    Raises: RaftqError if they do not arrive.
    """
    while messages > 0:
        found = await client.receive(queue, max_messages=min(batch, messages), wait=_RECEIVE_SECONDS)
        if not found:
            raise RaftqError(f"{messages} messages were not delivered")
        await client.ack(found)
        messages -= len(found)


async def create_filled(client: AsyncClient, queue: str, messages: int, message_bytes: int, *, partitions: int) -> None:
    """Create a queue, and send it random messages in batches of about 1 MiB."""
    largest = max(message_bytes, MIB)
    await client.create_queue(queue, partitions=partitions, max_message_bytes=largest)
    bodies = [os.urandom(message_bytes) for _ in range(largest // message_bytes)]
    await in_batches(
        lambda numbers: client.send_many(queue, bodies[: len(numbers)]), messages, batch=len(bodies), in_flight=4
    )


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
