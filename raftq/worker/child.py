"""The main program of a handler process (`processes=`): it imports the handler, and calls it for the worker's messages.

As in a worker without processes, handlers get the main thread, its loop or threads of their own, and a
separate thread does the I/O. A stop signal only asks the worker to replace this process: systemd
signals every process of a service, and running handlers should still finish.
"""

import asyncio
import itertools
import os
import pickle
import signal
import socket
import sys
import time
import traceback
from collections.abc import Callable, Coroutine, Sequence
from contextlib import nullcontext, suppress
from functools import partial
from multiprocessing import spawn
from typing import Any, Final, Unpack

from raftq import BlockingFederatedMessage, BlockingMessage, FederatedMessage, Message
from raftq.base.env.process import never_finalize, resident_bytes
from raftq.base.env.service_output import buffer_output, drain_output, dropped_lines
from raftq.base.env.signals import survive_hangup
from raftq.base.env.stdio import prepare_streams
from raftq.base.env.threads import RealThread
from raftq.base.installation import require_own_parent
from raftq.base.text.display import escape
from raftq.base.text.parsing import Duration
from raftq.client import tracing
from raftq.client.internal.client_thread import Bridge
from raftq.client.internal.message_copies import BaseMessage, CopiedSource, NackOptions, Settler
from raftq.errors import RaftqError
from raftq.federation.internal.message_cluster import on_cluster
from raftq.worker import channel
from raftq.worker.dispatch import DispatchedJob, Outcome, settle_span
from raftq.worker.handlers import CrossLoopSettler, HandlerRunner, Submit, clean_up_loop, run_loop
from raftq.worker.hooks import Hooks
from raftq.worker.job_relay import RelayedControl, StatusReceiver
from raftq.worker.jobs import JobOptions, JobReport, allows_async_middleware
from raftq.worker.loading import Handler, NamedHandler, check_handler, is_async, loaded
from raftq.worker.main_thread import MainThread, gets_main_thread, saved_signals, uninterrupted
from raftq.worker.soft_limits import before_expiry
from raftq.worker.watchdog import STOP_SIGNALS, descendants, kill_session
from raftq.worker.worker import default_signals_in_forks, refusing_workers
from raftq.worker.worker_log import log_to_stderr, logs_json

_FLUSH_SECONDS: Final = 0.3
_REPORT_SECONDS: Final = 1.0
_LISTING_SECONDS: Final = 0.02
"""Jobs whose limits expire within this time share one listing of the subprocesses, which is slow."""
_CLEAN_UP_SECONDS: Final = 10.0
"""The worker kills this process sooner if it is in a hurry."""

_NO_REPORT: Final = JobReport()

_Sender = channel.ProcessChannel | channel.DirectChannel
"""The I/O thread serves the first. The second is for handlers on the main thread, which reads it itself."""


class _JobSource(CopiedSource):
    """The source of a job's message, whose batch stays in the worker."""

    __slots__ = ("is_settled", "job")

    job: int
    is_settled: bool


class _RemoteSettler:
    """Forwards the handler's acks, nacks and extensions to the worker, which has the connection."""

    def __init__(self, worker: _Sender) -> None:
        self._worker = worker
        self._loop = asyncio.get_running_loop()
        self._numbers = itertools.count(1)
        self._requests: dict[int, asyncio.Future[Exception | None]] = {}

    async def settle_ack(self, messages: Sequence[BaseMessage]) -> None:
        await self._request("settle_ack", messages)

    async def settle_nack(self, messages: Sequence[BaseMessage], **how: Unpack[NackOptions]) -> None:
        await self._request("settle_nack", messages, **how)

    async def settle_extend(self, messages: Sequence[BaseMessage], seconds: Duration) -> None:
        await self._request("settle_extend", messages, seconds=seconds)

    def settled(self, messages: Sequence[BaseMessage]) -> None:
        """Tell the worker that the handler has settled these messages through a client of its own."""
        for message in messages:
            if isinstance(source := message.source, _JobSource):
                source.is_settled = True
                notice = channel.SettleCall(source.job, 0, "settled", {})
                _send_from_thread(self._worker, self._loop, notice)

    def ack_nowait(self, message: BaseMessage) -> bool:
        del message
        return False

    async def _request(self, method: str, messages: Sequence[BaseMessage], **arguments: Any) -> None:
        for message in messages:
            source, number = message.source, next(self._numbers)
            assert isinstance(source, _JobSource)
            settles = method != "settle_extend"
            with source.settling() if settles else nullcontext():
                self._worker.send(channel.SettleCall(source.job, number, method, arguments))
                response = self._requests[number] = self._loop.create_future()
                if error := await response:
                    raise error
            source.is_settled |= settles

    def respond(self, response: channel.SettleReply) -> None:
        future = self._requests.pop(response.request, None)
        if future is not None and not future.done():
            future.set_result(response.error)


class _HandlerServer:
    """Serves the worker's requests in a handler process.

    All methods but `run_jobs`, `retire` and `report_soft_limit` run on the I/O thread.
    """

    def __init__(
        self,
        direct: channel.DirectChannel | None,
        runner: HandlerRunner,
        bridge: Bridge,
        is_async: bool,
        setup: channel.Setup,
        on_exit: Callable[[], object],
    ) -> None:
        self._reports_memory = setup.limits.memory is not None
        self._relays_control = setup.relays_control
        self._statuses = StatusReceiver()
        self._on_exit = on_exit
        self._loop = asyncio.get_running_loop()
        self.requests = channel.ProcessChannel(self._receive)
        self._worker = direct or self.requests
        self._runner = runner
        self._remote = _RemoteSettler(self._worker)
        self._kinds: dict[str | None, type[BaseMessage]] = {None: Message if is_async else BlockingMessage}
        """The class of messages, by their cluster."""
        self._federated_kind = FederatedMessage if is_async else BlockingFederatedMessage
        self._settler: Settler = CrossLoopSettler(self._remote) if is_async else bridge.wrap(self._remote)
        self._running: dict[int, BaseMessage] = {}
        self._controls: dict[int, RelayedControl] = {}
        self._tasks: set[asyncio.Task[None]] = set()
        self._next_listing = 0.0

    def run_jobs(self, jobs: channel.DirectChannel) -> None:
        """Read jobs from the socket and run them one by one, on the main thread."""
        restore_signals = saved_signals()
        if self._relays_control:
            RelayedControl.install_signal_handler()
        while True:
            uninterrupted(jobs.wait)
            if (request := jobs.receive()) is None:
                return
            job = self._accept(request)
            outcome = self._runner.call_here(job)
            restore_signals()
            self._done(request.job, outcome, job)

    def retire(self) -> None:
        self._loop.call_soon_threadsafe(self._worker.send, channel.Retire())

    def report_soft_limit(self) -> None:
        """List the subprocesses now. The job may kill a shell, whose children are then hard to find."""
        subprocesses: set[int] = set()
        if time.monotonic() >= self._next_listing:
            subprocesses = descendants(os.getpid(), session=True)
            self._next_listing = time.monotonic() + _LISTING_SECONDS
        _send_from_thread(self._worker, self._loop, channel.SoftLimitExpired(subprocesses))

    async def serve(self) -> None:
        self._worker.send(channel.HandlerLoaded())
        await self.requests.ended.wait()
        kill_session(os.getpid())  # The worker is gone.

    def _spawn(self, work: Coroutine[Any, Any, None]) -> None:
        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    def report_dropped_lines(self, reported: int = 0) -> None:
        """Send the count of dropped output lines to the worker for its metrics, now and at intervals."""
        dropped = dropped_lines()
        if dropped > reported:
            self._worker.send(channel.DroppedLines(dropped - reported))
        self._loop.call_later(_REPORT_SECONDS, self.report_dropped_lines, dropped)

    def _receive(self, item: object) -> None:
        match item:
            case channel.RunHandler(number):
                self._worker.send(channel.Started(number))
                # uvloop writes at the end of this iteration, and the handler may crash at once.
                self._loop.call_soon(self._start, number, self._accept(item))
            case channel.DeliveryStatus():
                self._statuses.update(item)
            case channel.SettleReply():
                self._remote.respond(item)
            case channel.PreviousProgress(number) if control := self._controls.get(number):
                control.resolve_previous(item.report, item.error)
            case channel.Abort(number, is_forced) if control := self._controls.get(number):
                control.abort()
                if is_forced:
                    control.force()
            case channel.Overdue(number) if message := self._running.get(number):
                self._spawn(self._time_out(number, message))
            # Another process has died with this message, so this one reports its trace span.
            case channel.Lost(copy, started_ns, error_type, reason) if tracing.is_enabled:
                tracing.process_lost(self._message(-1, copy), started_ns, error_type, reason)
            case channel.Exit():
                self._on_exit()

    def _message(self, number: int, copy: channel.MessageCopy) -> BaseMessage:
        if copy.cluster is not None and copy.cluster not in self._kinds:
            self._kinds[copy.cluster] = on_cluster(self._federated_kind, copy.cluster)
        source = _JobSource(
            copy.target,
            copy.partition,
            copy.offset,
            key=copy.key,
            headers=copy.headers,
            time_us=copy.time_us,
            log_time=copy.log_time,
            delivery=copy.delivery,
            delivery_count=copy.delivery_count,
            failures=copy.failures,
            settler=self._settler,
        )
        source.job = number
        source.is_settled = False
        return self._kinds[copy.cluster](copy.body, copy.offset, source)

    def _accept(self, request: channel.RunHandler) -> DispatchedJob:
        message = self._running[request.job] = self._message(request.job, request.message)
        if request.status is not None:
            assert isinstance(message.source, _JobSource)
            self._statuses.begin(request.status, message.source)
        job = DispatchedJob(message, None, _is_unsettled, options=JobOptions(request.name))
        if self._relays_control:
            control = RelayedControl(request.job, self._worker.send, self._loop)
            job.report.control = self._controls[request.job] = control
        return job

    def _start(self, number: int, job: DispatchedJob) -> None:
        def ended(outcome: asyncio.Future[Outcome]) -> None:
            reason = "CancelledError" if outcome.cancelled() else outcome.result()
            self._done(number, reason, job)

        self._runner.start(job).add_done_callback(ended)

    def _done(self, number: int, reason: Outcome, job: DispatchedJob) -> None:
        if control := self._controls.pop(number, None):
            control.close()
        if lost := self._statuses.end(number):
            self._worker.send(lost)
        report = job.report
        message = self._running.pop(number)
        memory = resident_bytes() if self._reports_memory else 0
        done = channel.Done(number, reason, memory, None if report == _NO_REPORT else report, job.location)
        with settle_span(message, reason) if _is_unsettled(message) else nullcontext():
            self._worker.send(done)

    async def _time_out(self, number: int, message: BaseMessage) -> None:
        is_cancelled = await self._runner.time_out(message)
        if tracing.is_enabled and not is_cancelled:
            # This process is about to be killed. An exporter may block for longer than it is told.
            flush_spans = partial(tracing.flush, _FLUSH_SECONDS)
            RealThread(flush_spans, name="raftq-flush").join(_FLUSH_SECONDS)
        self._worker.send(channel.Alive(number, is_cancelled))


def _send_from_thread(worker: _Sender, loop: asyncio.AbstractEventLoop, item: object) -> None:
    if isinstance(worker, channel.DirectChannel):
        worker.send(item)  # Or `Done` would overtake it.
    else:
        loop.call_soon_threadsafe(worker.send, item)


def _is_unsettled(message: BaseMessage) -> bool:
    return isinstance(message.source, _JobSource) and not message.source.is_settled


def _load(setup: channel.Setup) -> tuple[Handler, Hooks]:
    if setup.is_tracing:
        tracing.enable_tracing(create_spans=setup.has_create_spans)
    with refusing_workers():
        spawn.prepare(setup.main)
        handler: Handler = pickle.loads(setup.handler)  # noqa: S301 - it comes from the worker.
        is_command = setup.logs_to_stderr or isinstance(handler, NamedHandler)
        handler = loaded(handler)
        hooks: Hooks = pickle.loads(setup.hooks).loaded()  # noqa: S301
        if is_command:  # Only now, because any of these modules may configure logging.
            log_to_stderr()
    check_handler(handler)
    hooks.check(allows_async_middleware=allows_async_middleware(handler))
    return handler, hooks


async def _serve(
    connection: socket.socket,
    direct: channel.DirectChannel,
    handler: Handler,
    hooks: Hooks,
    setup: channel.Setup,
    submit: Submit | None,
) -> None:
    loop, exiting, bridge = asyncio.get_running_loop(), asyncio.Event(), Bridge()
    runner = HandlerRunner(handler, setup.concurrency, hooks, submit)
    try:
        await runner.run_on_start()
    except RaftqError as error:
        _fail_to_start(connection, str(error))

    def on_exit() -> None:
        direct.stop_reading()
        with suppress(RuntimeError):  # The loop is closed.
            loop.call_soon_threadsafe(exiting.set)

    sender = None if submit is None else direct
    server = bridge.call(lambda: _HandlerServer(sender, runner, bridge, is_async(handler), setup, on_exit))
    bridge.run(server.requests.open(connection))
    before_expiry.append(server.report_soft_limit)  # Before a soft time limit interrupts a job.
    bridge.call(server.report_dropped_lines)

    def begin() -> None:
        """Install the signal handlers and start serving. This runs on the main thread."""
        for number in STOP_SIGNALS:
            signal.signal(number, lambda *_: server.retire())
        # The I/O thread runs until the process ends, so that it notices if the worker dies meanwhile.
        serving = bridge.call(lambda: asyncio.create_task(server.serve()))
        never_finalize((bridge, serving, direct))

    if submit is None:
        begin()
    else:
        submit(begin)
        submit(partial(server.run_jobs, direct))
    await exiting.wait()
    await runner.close(_CLEAN_UP_SECONDS)
    await clean_up_loop(_CLEAN_UP_SECONDS)


def _fail_to_start(connection: socket.socket, reason: str) -> None:
    drain_output()
    with suppress(OSError):
        connection.sendall(channel.encode(channel.HandlerLoaded(reason)))
    kill_session(os.getpid())  # Threads that the application has started must not keep it alive.


def main(parent_version: str | None = None) -> None:
    """Run a handler process. The first two arguments are the descriptors of the sockets to the worker."""
    connection, second = (socket.socket(fileno=int(each)) for each in sys.argv[1:3])
    for each in (connection, second):
        each.set_inheritable(False)
        each.setblocking(True)
    direct = channel.DirectChannel(second)
    signal.pthread_sigmask(signal.SIG_SETMASK, ())
    survive_hangup()
    prepare_streams()
    buffer_output(as_json=logs_json())
    with default_signals_in_forks():
        try:
            require_own_parent(parent_version)
            setup = channel.receive_blocking(connection)
            handler, hooks = _load(setup)
        except Exception as error:
            reason = str(error)
            if not isinstance(error, (RaftqError, EOFError)):
                sys.stderr.write(escape(traceback.format_exc(), keep="\n"))
                reason = f"{type(error).__name__}: {error}"
            _fail_to_start(connection, reason)
        else:
            serve = partial(_serve, connection, direct, handler, hooks, setup)
            if gets_main_thread(handler, setup.concurrency, hooks):
                thread = MainThread()
                thread.serve_during(serve(thread.submit))
            else:
                run_loop(serve(None))
