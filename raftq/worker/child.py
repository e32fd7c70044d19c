"""The program of a handler process: it imports the handler, and calls it for the worker's messages.

As in a worker without processes, handlers get the main thread's loop or threads of their own, and a
separate thread does the I/O. A stop signal only asks the worker to replace this process: systemd
signals every process of a service, and running handlers should still finish.
"""

import asyncio
import io
import itertools
import os
import pickle
import signal
import socket
import sys
import traceback
from collections.abc import Callable, Sequence
from contextlib import nullcontext, suppress
from functools import partial
from multiprocessing import spawn
from typing import Any, Final, Unpack

from raftq.client import tracing
from raftq.client.blocking.bridge import Bridge
from raftq.client.blocking.message import BlockingMessage, BridgedSettler
from raftq.client.message import BaseMessage, Message, Nack, Settler, Source
from raftq.env.process import never_finalize
from raftq.env.signals import survive_hangup
from raftq.env.stdio import prepare_streams
from raftq.env.threads import RealThread
from raftq.errors import RaftqError
from raftq.federation.message import BlockingFederatedMessage, FederatedMessage, on_cluster
from raftq.ids import Offset
from raftq.parsing import Duration
from raftq.worker import channel
from raftq.worker.dispatch import Job, Outcome, settle_span
from raftq.worker.forks import default_signals_in_forks
from raftq.worker.handlers import CrossLoopSettler, HandlerRunner, clean_up_loop, run_loop
from raftq.worker.hooks import Hooks
from raftq.worker.jobs import JobOptions
from raftq.worker.loading import Handler, NamedHandler, check_handler, is_async, loaded
from raftq.worker.logs import escape, log_to_stderr
from raftq.worker.watchdog import STOP_SIGNALS, kill_session
from raftq.worker.worker import refusing_workers

_FLUSH_SECONDS: Final = 0.3
_CLEAN_UP_SECONDS: Final = 10.0
"""The worker kills this process sooner if it is in a hurry."""


class _CopiedSource(Source):
    """The source of one message whose batch stays in the worker."""

    __slots__ = ("_copy", "is_settled", "job")

    def __init__(self, job: int, copy: channel.MessageCopy, settler: Settler) -> None:
        self.job = job
        self.is_settled = False
        self._copy = copy
        self.target = copy.target
        self.settler = settler
        self.partition = copy.partition
        self.delivery = copy.delivery
        self.delivery_count = copy.delivery_count
        self.failures = copy.failures
        self.start = self.base_offset = copy.offset
        self.stop = Offset(copy.offset + 1)
        self.suspicion = 0

    def key(self, offset: Offset) -> bytes | None:  # noqa: ARG002
        return self._copy.key

    def headers(self, offset: Offset) -> dict[str, Any]:  # noqa: ARG002
        return self._copy.headers

    def time_us(self, offset: Offset) -> int:  # noqa: ARG002
        return self._copy.time_us


class _RemoteSettler:
    """Settles messages through the worker."""

    def __init__(self, worker: channel.ProcessChannel) -> None:
        self._worker = worker
        self._loop = asyncio.get_running_loop()
        self._numbers = itertools.count(1)
        self._requests: dict[int, asyncio.Future[Exception | None]] = {}

    async def settle_ack(self, messages: Sequence[BaseMessage]) -> None:
        await self._request("settle_ack", messages)

    async def settle_nack(self, messages: Sequence[BaseMessage], **how: Unpack[Nack]) -> None:
        await self._request("settle_nack", messages, **how)

    async def settle_extend(self, messages: Sequence[BaseMessage], seconds: Duration) -> None:
        await self._request("settle_extend", messages, seconds=seconds)

    def settled(self, messages: Sequence[BaseMessage]) -> None:
        """The handler has used a client of its own, on any thread."""
        for message in messages:
            if isinstance(source := message.source, _CopiedSource):
                source.is_settled = True
                notice = channel.SettleCall(source.job, 0, "settled", {})
                self._loop.call_soon_threadsafe(self._worker.send, notice)

    def ack_nowait(self, message: BaseMessage) -> bool:
        del message
        return False

    async def _request(
        self, method: str, messages: Sequence[BaseMessage], **arguments: Any
    ) -> None:
        for message in messages:
            source, number = message.source, next(self._numbers)
            assert isinstance(source, _CopiedSource)
            self._worker.send(channel.SettleCall(source.job, number, method, arguments))
            response = self._requests[number] = self._loop.create_future()
            if error := await response:
                raise error
            source.is_settled |= method != "settle_extend"

    def respond(self, response: channel.SettleReply) -> None:
        future = self._requests.pop(response.request, None)
        if future is not None and not future.done():
            future.set_result(response.error)


class _Server:
    """Does what the worker asks for. It runs on the I/O thread."""

    def __init__(
        self, worker: channel.ProcessChannel, runner: HandlerRunner, bridge: Bridge, is_async: bool
    ) -> None:
        self._worker = worker
        self._runner = runner
        self._remote = _RemoteSettler(worker)
        self._kinds: dict[str | None, type[BaseMessage]] = {
            None: Message if is_async else BlockingMessage
        }
        """The class of messages, by their cluster."""
        self._federated_kind = FederatedMessage if is_async else BlockingFederatedMessage
        self._settler: Settler = (
            CrossLoopSettler(self._remote) if is_async else BridgedSettler(bridge, self._remote)
        )
        self._running: dict[int, BaseMessage] = {}
        self._tasks: set[asyncio.Task[None]] = set()

    async def serve(self, on_exit: Callable[[], object]) -> None:
        self._worker.send(channel.HandlerLoaded())
        async for item in self._worker:
            match item:
                case channel.RunHandler(number, copy, name):
                    self._running[number] = self._message(number, copy)
                    self._worker.send(channel.Started(number))
                    # uvloop writes at the end of this iteration, and the handler may crash at once.
                    asyncio.get_running_loop().call_soon(self._start, number, name)
                case channel.SettleReply():
                    self._remote.respond(item)
                case channel.Overdue(number) if number in self._running:
                    task = asyncio.create_task(self._time_out(number, self._running[number]))
                    self._tasks.add(task)
                    task.add_done_callback(self._tasks.discard)
                case channel.Lost(copy, started_ns, error_type, reason) if tracing.is_enabled:
                    tracing.process_lost(self._message(-1, copy), started_ns, error_type, reason)
                case channel.Exit():
                    on_exit()
        kill_session(os.getpid())  # The worker is gone.

    def _message(self, number: int, copy: channel.MessageCopy) -> BaseMessage:
        if copy.cluster is not None and copy.cluster not in self._kinds:
            self._kinds[copy.cluster] = on_cluster(self._federated_kind, copy.cluster)
        source = _CopiedSource(number, copy, self._settler)
        return self._kinds[copy.cluster](copy.body, copy.offset, source)

    def _start(self, number: int, name: str) -> None:
        outcome = self._runner.start(
            Job(self._running[number], None, _is_unsettled, options=JobOptions(name))
        )
        outcome.add_done_callback(partial(self._done, number))

    def _done(self, number: int, outcome: asyncio.Future[Outcome]) -> None:
        message = self._running.pop(number)
        reason = "CancelledError" if outcome.cancelled() else outcome.result()
        with settle_span(message, reason) if _is_unsettled(message) else nullcontext():
            self._worker.send(channel.Done(number, reason))

    async def _time_out(self, number: int, message: BaseMessage) -> None:
        is_cancelled = await self._runner.time_out(message)
        if tracing.is_enabled and not is_cancelled:
            # This process is about to be killed. An exporter may block for longer than it is told.
            flush = partial(tracing.flush, _FLUSH_SECONDS)
            RealThread(flush, name="raftq-flush").join(_FLUSH_SECONDS)
        self._worker.send(channel.Alive(number, is_cancelled))


def _is_unsettled(message: BaseMessage) -> bool:
    return isinstance(message.source, _CopiedSource) and not message.source.is_settled


def _load(setup: channel.Setup) -> tuple[Handler, Hooks]:
    if setup.is_tracing:
        tracing.enable_tracing(create_spans=setup.has_create_spans)
    with refusing_workers():
        spawn.prepare(setup.main)
        handler: Handler = pickle.loads(setup.handler)  # noqa: S301 - it comes from the worker.
        is_command = isinstance(handler, NamedHandler)
        handler = loaded(handler)
        hooks: Hooks = pickle.loads(setup.hooks).loaded()  # noqa: S301
        if is_command:  # Only now, because any of these modules may configure logging.
            log_to_stderr()
    check_handler(handler)
    hooks.check(handler)
    return handler, hooks


async def _serve(
    connection: socket.socket, handler: Handler, hooks: Hooks, concurrency: int
) -> None:
    loop, exiting, bridge = asyncio.get_running_loop(), asyncio.Event(), Bridge()
    runner = HandlerRunner(handler, concurrency, hooks)
    try:
        await runner.run_on_start()
    except RaftqError as error:
        _fail_to_start(connection, str(error))
    io_loop = bridge.call(asyncio.get_running_loop)
    worker = bridge.run(channel.ProcessChannel.open(connection))
    server = bridge.call(lambda: _Server(worker, runner, bridge, is_async(handler)))

    def on_exit() -> None:
        with suppress(RuntimeError):  # The loop is closed.
            loop.call_soon_threadsafe(exiting.set)

    for number in STOP_SIGNALS:
        signal.signal(
            number, lambda *_: io_loop.call_soon_threadsafe(worker.send, channel.Retire())
        )
    # The I/O thread runs until the process ends, so that it notices if the worker dies meanwhile.
    never_finalize((bridge, bridge.call(lambda: asyncio.create_task(server.serve(on_exit)))))
    await exiting.wait()
    await runner.close(_CLEAN_UP_SECONDS)
    await clean_up_loop(_CLEAN_UP_SECONDS)


def _fail_to_start(connection: socket.socket, reason: str) -> None:
    with suppress(OSError):
        connection.sendall(channel.encode(channel.HandlerLoaded(reason)))
    kill_session(os.getpid())  # Threads that the application has started must not keep it alive.


def main() -> None:
    """The first argument is the descriptor of the socket to the worker."""
    connection = socket.socket(fileno=int(sys.argv[1]))
    connection.set_inheritable(False)
    signal.pthread_sigmask(signal.SIG_SETMASK, ())
    survive_hangup()
    prepare_streams()
    if isinstance(sys.stdout, io.TextIOWrapper):  # A killed process would lose its buffer.
        sys.stdout.reconfigure(line_buffering=True)
    with default_signals_in_forks():
        try:
            setup = channel.receive_blocking(connection)
            handler, hooks = _load(setup)
        except Exception as error:
            reason = str(error)
            if not isinstance(error, RaftqError | EOFError):
                sys.stderr.write(escape(traceback.format_exc(), keep="\n"))
                reason = f"{type(error).__name__}: {error}"
            _fail_to_start(connection, reason)
        else:
            run_loop(_serve(connection, handler, hooks, setup.concurrency))
