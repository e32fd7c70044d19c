"""Runs a worker's handlers in child processes, restarts those, and decides which message has caused a crash.

The worker keeps each message until its handler has ended, so a dead process loses none.

1. A process that dies with one started message fails that message.
2. If it dies with several, none fails. Each runs again, alone in a process.
3. A handler that exceeds its time limit fails, and its process is killed unless the handler can be
   cancelled. The process's other messages run again: together the first time, and then alone.
4. If that process does not respond, any of its handlers may be blocking the rest, so rule 2 applies.
5. A message that has killed a process runs alone when it is redelivered, as does one that the
   cluster suspects of crashing consumers. Such messages leave one process to the others, if there are several.
6. A process over `max_memory` finishes its handlers beside its replacement, but only while that at
   most doubles the number of processes. Otherwise each long job could keep one such process alive.
7. A process that has subprocesses after a soft or hard time limit is replaced, which ends them.
8. An aborted job is asked to stop, then interrupted, and at last killed with its process. That
   process's other jobs first get as long to finish as at a shutdown. Rule 7 applies too.
9. A process whose other slots have been idle for `ISOLATION_SECONDS` for a message that runs alone is replaced,
   and finishes its handlers. Sharing it instead would hide which message crashes it.
10. If a process is needed after raftq's files were replaced, the worker stops as after a signal, and then fails.
"""

import asyncio
import itertools
import time
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final, Protocol

from raftq.base.backoff import Backoff
from raftq.base.env.service_output import count_dropped_by_child
from raftq.base.text.display import escape
from raftq.base.worker_errors import HANDLER_DIED
from raftq.client.internal.external_deliveries import DeliveryWatch
from raftq.client.internal.message_copies import BaseMessage
from raftq.errors import InvalidArgument, StaleReceipt, UnsupportedVersion
from raftq.worker import channel
from raftq.worker.control import Report
from raftq.worker.dispatch import ISOLATION_SECONDS, NOT_STARTED, DispatchedJob, KilledOutcome, Outcome
from raftq.worker.handler_process import HandlerProcess, describe_exit
from raftq.worker.handlers import CANCEL_SECONDS
from raftq.worker.jobs import ProcessDied
from raftq.worker.monitoring import ABORTED
from raftq.worker.watchdog import ProcessWatchdog
from raftq.worker.worker_log import FIELDS, log, log_loss

_RESTART_SECONDS: Final = Backoff(first=0.1, limit=10.0)
_CRASH_RESTART_SECONDS_MAX: Final = 1.0
"""A message is the likely cause of a crash, and its retry has a backoff of its own."""

_HEALTHY_SECONDS: Final = 10.0
"""A process that has lived this long, or has finished a handler, resets the restart delay."""

_FAILED_STARTS_MAX: Final = 6
"""After this many in a row, the worker ends unless another process is running."""

_SLOW_START_SECONDS: Final = 30.0
_EXIT_SECONDS: Final = 10.0
_CULPRITS_MAX: Final = 10_000

_ABORT_REPEAT_SECONDS: Final = 0.25
_ABORT_FORCE_SECONDS: Final = 1.0
"""A task that reports within this time stops at a point of its own choice."""
_ABORT_KILL_SECONDS: Final = 6.0


class ChildProcess(Protocol):
    """A `HandlerProcess`, which documents these methods, or a simulated one."""

    pid: int

    async def run(self, setup: channel.Setup, receive: Callable[[Any], None]) -> int: ...
    def send(self, item: object) -> None: ...
    def note_subprocesses(self, known: Iterable[int] = ()) -> bool: ...
    def kill(self) -> None: ...


@dataclass(eq=False, slots=True)
class _HandlerCall:
    """One message's run in a child process, including its reruns after that process has died."""

    job: DispatchedJob
    outcome: asyncio.Future[Outcome]
    is_alone: bool
    may_have_started: bool = False
    """Never cleared, so that a message is excused for not having started only once."""
    was_interrupted: bool = False
    is_overdue: bool = False
    may_leave_subprocesses: bool = False
    """A soft limit has expired, and it may be that of this call."""
    started_ns: int = 0
    resumes_from: Report | None = None
    """The progress that the job had reported when its last process died."""
    timer: asyncio.TimerHandle | None = None
    delivery_watch: DeliveryWatch | None = None

    def end_run(self) -> None:
        """Stop what serves its run in one process."""
        if self.timer is not None:
            self.timer.cancel()
        if self.delivery_watch is not None:
            self.delivery_watch.close()


@dataclass(eq=False, slots=True)
class _ChildState:
    """What the pool knows about one child process, and the calls that it is running."""

    process: ChildProcess
    calls: dict[int, _HandlerCall] = field(default_factory=dict)
    ready_at: float | None = None
    start_error: str | None = None
    finished_calls: int = 0
    is_exclusive: bool = False
    """Its latest message runs alone."""
    is_retiring: bool = False
    """It gets no more messages, and its end is no surprise."""
    is_over_memory: bool = False
    is_killed: bool = False
    """The worker has killed it, so its death says nothing about a message that is not overdue."""
    is_responsive: bool = False
    isolation_timer: asyncio.TimerHandle | None = None
    """It runs while a message that runs alone holds the other slots (rule 9)."""
    replace: asyncio.Event = field(default_factory=asyncio.Event)


class ProcessPool:
    """A `JobRunner` with `size` processes. It runs on the client's thread."""

    is_isolated = True

    def __init__(
        self,
        setup: channel.Setup,
        size: int,
        grace_seconds: float,
        new_process: Callable[[], ChildProcess] | None = None,
        *,
        runs_alone: Callable[[BaseMessage], bool] = lambda message: message.source.must_run_alone,
    ) -> None:
        self._is_isolated_suspect = runs_alone
        self._new_process = new_process
        self._grace_seconds = grace_seconds
        self._setup = setup
        self._size = size
        self._children: list[_ChildState] = []
        self._waiting: list[_HandlerCall] = []
        self._open_to_all: list[_ChildState] = []
        """The children that take messages, except those reserved for one that must run alone."""
        self._may_isolate = True
        self.deferred = 0
        self._culprits: dict[tuple[int, int, int], None] = {}
        """The messages that have killed a process (rule 5), as an ordered set."""
        self._lost: list[channel.Lost] = []
        """Messages whose process has died. A live process reports their trace spans."""
        self._numbers = itertools.count()
        self._supervisors: list[asyncio.Task[None]] = []
        self._tasks: set[asyncio.Task[None]] = set()
        self._is_stopping = False
        self._all_ready = asyncio.Event()
        self._child_ended = asyncio.Event()
        self._watchdog: ProcessWatchdog | None = None

    async def open(self, wake: Callable[[], None], fail: Callable[[Exception], None]) -> None:
        self._loop = asyncio.get_running_loop()
        self._wake, self._fail = wake, fail
        if (new_process := self._new_process) is None:
            self._watchdog = ProcessWatchdog("groups")  # It kills the children if this worker dies.
            new_process = partial(HandlerProcess, self._watchdog)
        self._supervisors = [self._loop.create_task(self._supervise(new_process)) for _ in range(self._size)]
        while not self._all_ready.is_set():
            try:
                await asyncio.wait_for(self._all_ready.wait(), _SLOW_START_SECONDS)
            except TimeoutError:
                log.warning("the handler processes are still importing the handler or in on_start")

    def stop(self) -> None:
        self._is_stopping = True
        for task in self._supervisors:
            task.cancel()
        self._assign()

    async def close(self, seconds: float) -> None:
        self.stop()
        for child in self._children:
            self._dismiss(child, CANCEL_SECONDS if child.calls else seconds)
        if self._tasks:
            await asyncio.wait(self._tasks, timeout=seconds + CANCEL_SECONDS / 2)
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._supervisors, *self._tasks, return_exceptions=True)
        if self._watchdog is not None:
            self._watchdog.close()
            self._watchdog = None

    def _spawn(self, work: Any) -> None:
        task = self._loop.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    # --- Assigning messages ------------------------------------------------------------------

    @property
    def free(self) -> int:
        return sum(map(self._free_slots, self._open_to_all))

    def _free_slots(self, child: _ChildState) -> int:
        if child.is_exclusive and child.calls:
            return 0
        slots, most = self._setup.concurrency, self._setup.limits.tasks
        return (min(slots, most - child.finished_calls) if most else slots) - len(child.calls)

    def _runs_alone(self, message: BaseMessage) -> bool:
        return self._is_isolated_suspect(message) or _identity(message) in self._culprits

    def admits(self, message: BaseMessage) -> bool:
        return self._may_isolate or not self._runs_alone(message)

    def _free_for_isolation(self) -> int:
        """How many more processes may be given to messages that run alone."""
        taken = sum([child.is_exclusive for child in self._children if child.calls])
        return max(self._size - 1, 1) - taken

    def start(self, job: DispatchedJob) -> asyncio.Future[Outcome]:
        call = _HandlerCall(job, self._loop.create_future(), self._runs_alone(job.message))
        self._waiting.append(call)
        self._assign()
        return call.outcome

    async def is_stuck(self, job: DispatchedJob, outcome: asyncio.Future[Outcome]) -> bool:
        del job, outcome  # Any handler can be killed.
        return False

    def _assign(self) -> None:
        children = [
            child
            for child in self._children
            if child.ready_at is not None
            and not child.is_retiring
            and not any(call.is_overdue for call in child.calls.values())
        ]
        waiting, self._waiting = self._waiting, []
        drained = []
        isolation_slots, self.deferred = self._free_for_isolation(), 0
        for call in waiting:
            # `confirm` is pending for a suspected message, whose start the cluster must commit before it runs.
            if self._is_stopping and call.job.confirm and not call.outcome.done():
                call.outcome.set_result(NOT_STARTED)
            elif self._is_stopping:
                call.outcome.cancel()
            if call.outcome.done():
                continue
            if call.is_alone and isolation_slots <= 0:
                self._waiting.append(call)
                self.deferred += 1
                continue
            isolation_slots -= call.is_alone
            child = min(filter(self._free_slots, children), key=lambda it: len(it.calls), default=None)
            if child is None or (call.is_alone and child.calls):
                self._waiting.append(call)
                if child is not None:
                    children.remove(child)
                    drained.append(child)
            else:
                self._run(child, call)
        self._open_to_all, self._may_isolate = children, isolation_slots > 0 or self._size == 1
        while self._lost and children:
            children[0].process.send(self._lost.pop())
        for child in self._children if self._setup.concurrency > 1 else ():
            self._time_isolation(child, child in drained or (child.is_exclusive and bool(child.calls)))

    def _time_isolation(self, child: _ChildState, is_held: bool) -> None:
        if is_held and child.isolation_timer is None:
            reason = "a message that runs alone keeps its other slots idle"
            child.isolation_timer = self._loop.call_later(ISOLATION_SECONDS, self._replace, child, reason)
        elif not is_held and child.isolation_timer is not None:
            child.isolation_timer.cancel()
            child.isolation_timer = None

    def _run(self, child: _ChildState, call: _HandlerCall) -> None:
        number = next(self._numbers)
        child.calls[number] = call
        child.is_exclusive = call.is_alone
        if call.job.confirm:
            self._spawn(self._confirm(child, number, call.job.confirm))
        else:
            self._send(child, number)

    async def _confirm(self, child: _ChildState, number: int, confirm: Callable[[], Awaitable[bool]]) -> None:
        call, is_confirmed = child.calls[number], await confirm()
        if child not in self._children:  # It has died, and `_recover` has taken the call.
            return
        if is_confirmed:
            call.job.confirm = None
            self._send(child, number)
        else:
            self._receive(child, channel.Done(number, NOT_STARTED))

    def _send(self, child: _ChildState, number: int) -> None:
        call = child.calls[number]
        call.started_ns = time.time_ns()
        message = call.job.message
        status = None
        if message.source.state is not None:
            call.delivery_watch = DeliveryWatch(message, partial(_send_status, child.process, number))
            deadline_us, loss = call.delivery_watch.status()
            status = channel.DeliveryStatus(number, deadline_us, loss)
        copy = channel.MessageCopy.of(message)
        child.process.send(channel.RunHandler(number, copy, call.job.options.name, status))
        if call.job.time_limit is not None:
            call.timer = self._loop.call_later(call.job.time_limit, self._overdue, child, number)

    # --- What processes send -----------------------------------------------------------------

    def _receive(self, child: _ChildState, item: object) -> None:
        match item:
            case channel.Started(number):
                child.calls[number].may_have_started = True
                if self._setup.concurrency > 1:  # Its other slots must not wait for a long job.
                    self._recycle(child, 0)
                return
            case channel.Reported(number, progress):
                if progress is not None and number in child.calls:
                    child.calls[number].job.control.post(progress)
                return
            case channel.AskProgress(number) if number in child.calls:
                self._spawn(self._send_progress(child, number, child.calls[number]))
            case channel.Done(number, reason, memory, report, location):
                child.calls[number].job.location = location
                if report is not None:
                    report.control = child.calls[number].job.control
                    child.calls[number].job.report = report
                self._done(child, number, reason)
                self._recycle(child, memory)
                if reason is None and not self._waiting:
                    self._assign()
                    return  # The dispatcher fills the slot once it has the outcome.
            case channel.SettleCall():
                self._spawn(self._settle(child, child.calls.get(item.job), item))
            # The response to `Overdue`: the process is not blocked.
            case channel.Alive(number, is_cancelled) if number in child.calls:
                child.is_responsive = True
                if not is_cancelled:
                    self._kill(child)
            # A soft time limit interrupts the handler, but does not kill its process.
            case channel.SoftLimitExpired(subprocesses):
                self._soft_limit_expired(child, subprocesses)
            case channel.HandlerLoaded(None):
                child.ready_at = self._loop.time()
                log.info("handler process %d is ready", child.process.pid)
                if sum(each.ready_at is not None for each in self._children) >= self._size:
                    self._all_ready.set()
            case channel.HandlerLoaded(error):
                child.start_error = error
            case channel.DeliveryStatus(number, _, loss):
                message = child.calls[number].job.message
                message.source.lose(message.offset, loss)
            case channel.DroppedLines(lines):
                count_dropped_by_child(lines)
            case channel.Retire():  # It got a stop signal.
                self._retire(child)
                self._loop.call_later(self._grace_seconds + CANCEL_SECONDS, self._kill, child)
        self._assign()
        self._wake()

    def _done(self, child: _ChildState, number: int, reason: Outcome) -> None:
        call = child.calls.pop(number)
        child.finished_calls += reason != NOT_STARTED
        call.end_run()
        if call.is_overdue and not child.is_killed:
            child.is_responsive = False
        if (call.is_overdue or call.may_leave_subprocesses) and not child.is_retiring:
            self._end_subprocesses(child)
        if not call.outcome.done():
            is_timeout = call.is_overdue and reason is not None
            call.outcome.set_result(call.job.overdue_reason if is_timeout else reason)
        if child.is_retiring and not child.calls:
            self._dismiss(child, _EXIT_SECONDS)

    async def _settle(self, child: _ChildState, call: _HandlerCall | None, request: channel.SettleCall) -> None:
        error = None
        try:
            if call is not None:
                message = call.job.message
                result = getattr(message.source.settler, request.method)([message], **request.arguments)
                if result is not None:
                    await result
            elif request.method in {"settle_nack", "settle_extend"}:
                raise StaleReceipt("the message was settled when its handler ended")
        except Exception as caught:
            error = caught
        child.process.send(channel.SettleReply(request.request, error))

    async def _send_progress(self, child: _ChildState, number: int, call: _HandlerCall) -> None:
        report, listener = call.resumes_from, call.job.control.listener
        try:
            if report is None and listener is not None:
                report = await listener.previous().get()
        except Exception as error:
            child.process.send(channel.PreviousProgress(number, None, error))
        else:
            child.process.send(channel.PreviousProgress(number, report))

    # --- Aborting jobs -----------------------------------------------------------------------

    def abort(self, message: BaseMessage) -> None:
        for call in self._waiting:
            if call.job.message is message and not call.outcome.done():
                call.outcome.set_result(NOT_STARTED)
        for child in self._children:
            for number, call in child.calls.items():
                if call.job.message is message:
                    call.may_leave_subprocesses = True
                    child.process.note_subprocesses()
                    self._spawn(self._stop_aborted(child, number, call))
        self._assign()

    async def _stop_aborted(self, child: _ChildState, number: int, call: _HandlerCall) -> None:
        """Escalate an abort: ask the job to stop, then interrupt it, and at last kill its process (rule 8)."""
        began = self._loop.time()
        while not call.outcome.done() and not child.is_killed:
            waited = self._loop.time() - began
            child.process.send(channel.Abort(number, is_forced=waited >= _ABORT_FORCE_SECONDS))
            if waited >= _ABORT_KILL_SECONDS:
                self._retire(child)
                self._assign()
                has_others = any(not each.job.control.is_aborted for each in child.calls.values())
                if not has_others or waited >= _ABORT_KILL_SECONDS + self._grace_seconds:
                    log.warning("killing the process of %s, which ignores its abort", call.job.label)
                    child.is_responsive = True  # Its other jobs are not at fault.
                    self._kill(child)
            await asyncio.wait([call.outcome], timeout=_ABORT_REPEAT_SECONDS)

    # --- Ending processes --------------------------------------------------------------------

    def _overdue(self, child: _ChildState, number: int) -> None:
        call = child.calls[number]
        call.is_overdue = True
        child.process.note_subprocesses()
        child.process.send(channel.Overdue(number))
        call.timer = self._loop.call_later(CANCEL_SECONDS, self._kill, child)
        self._assign()

    def _soft_limit_expired(self, child: _ChildState, subprocesses: set[int]) -> None:
        """Note the subprocesses at a soft limit. The handler may still end them, so the decision comes later."""
        if subprocesses:
            child.process.note_subprocesses(subprocesses)
        if subprocesses or len(child.calls) == 1:
            for call in child.calls.values():
                call.may_leave_subprocesses = True

    def _end_subprocesses(self, child: _ChildState) -> None:
        if child.process.note_subprocesses():
            self._replace(child, "it has subprocesses after a time limit or an abort")

    def _kill(self, child: _ChildState) -> None:
        child.is_killed = child.is_retiring = True
        child.process.kill()

    def _recycle(self, child: _ChildState, memory: int) -> None:
        child.is_over_memory |= self._setup.limits.is_over_memory(memory)
        reason = self._setup.limits.reached(child.finished_calls + len(child.calls), memory)
        if reason:
            self._replace(child, reason)

    def _replace(self, child: _ChildState, reason: str) -> None:
        if child in self._children and not child.is_retiring and not self._is_stopping:
            log.info("replacing handler process %d: %s", child.process.pid, reason)
            self._retire(child)

    def _retire(self, child: _ChildState) -> None:
        """Replace the process now, and end it when its handlers have finished."""
        child.is_retiring = True
        child.replace.set()
        if not child.calls:
            self._dismiss(child, _EXIT_SECONDS)

    def _dismiss(self, child: _ChildState, seconds: float) -> None:
        child.is_retiring = True
        child.process.note_subprocesses()
        child.process.send(channel.Exit())
        self._loop.call_later(0 if child.ready_at is None else seconds, self._kill_late, child)

    def _kill_late(self, child: _ChildState) -> None:
        if child in self._children and child.ready_at is not None:
            log.warning("killing handler process %d, which has not exited in time", child.process.pid)
        child.process.kill()

    async def _watch(self, child: _ChildState) -> None:
        status = await child.process.run(self._setup, partial(self._receive, child))
        ending = describe_exit(status)
        self._children.remove(child)
        self._child_ended.set()
        if child.ready_at is None:
            child.start_error = child.start_error or f"it {ending}"
        elif not child.is_retiring:
            # The crash of a process with one job is that job's failure, which trackers get once.
            extra = {FIELDS: {"pid": child.process.pid}} if len(child.calls) == 1 else None
            log.error("handler process %d %s", child.process.pid, ending, extra=extra)
        self._recover(child, ending)
        child.replace.set()
        self._assign()
        self._wake()

    def _recover(self, child: _ChildState, ending: str) -> None:
        """Fail or rerun the messages of a dead process."""
        is_clear = child.is_killed and child.is_responsive
        started = [call for call in child.calls.values() if call.may_have_started]
        reruns = []
        for call in child.calls.values():
            message = call.job.message
            call.end_run()
            if call.outcome.done():
                continue
            is_only = started == [call]
            if call.job.control.is_aborted:
                call.outcome.set_result(ABORTED)
            elif call.is_overdue and (is_clear or is_only):
                self._blame(call, TimeoutError(call.job.overdue_reason))
            elif (is_only and not child.is_killed) or not call.job.is_unsettled(message):
                self._blame(call, ProcessDied(f"{HANDLER_DIED}{ending}"))
            else:
                log.warning("the handler of %s was interrupted, and will run again", call.job.label)
                call.is_alone |= call.was_interrupted or (call.may_have_started and not is_clear)
                call.may_have_started = True
                call.was_interrupted, call.is_overdue = True, False
                call.resumes_from = call.job.control.latest
                reruns.append(call)
        self._waiting[:0] = reruns

    def _blame(self, call: _HandlerCall, error: Exception) -> None:
        message = call.job.message
        log_loss(call.job.label, error)
        self._culprits[_identity(message)] = None
        if len(self._culprits) > _CULPRITS_MAX:
            del self._culprits[next(iter(self._culprits))]
        copy = channel.MessageCopy.of(message)._replace(body=b"")
        self._lost.append(channel.Lost(copy, call.started_ns, type(error).__name__, str(error)))
        call.outcome.set_result(KilledOutcome.by(error))

    # --- Restarting processes ----------------------------------------------------------------

    async def _supervise(self, new_process: Callable[[], ChildProcess]) -> None:
        """Keep one process running."""
        delay, failed_starts = 0.0, 0
        while not self._is_stopping:
            await asyncio.sleep(delay)
            await self._wait_for_memory()
            longer = _RESTART_SECONDS.after(delay)
            try:
                child = _ChildState(new_process())
            except UnsupportedVersion as error:
                self._fail(error)
                return
            except (OSError, RuntimeError) as error:  # Out of processes or threads.
                problem = str(error)
            else:
                self._children.append(child)
                self._spawn(self._watch(child))
                await child.replace.wait()
                if child.ready_at is not None:
                    delay, failed_starts = self._restart_delay(child, child.ready_at, longer), 0
                    continue
                problem = str(child.start_error)
            delay, failed_starts = longer, failed_starts + 1
            problem = f"a handler process could not start: {escape(problem)}"
            is_hopeless = failed_starts >= _FAILED_STARTS_MAX and all(each.ready_at is None for each in self._children)
            if is_hopeless or not self._all_ready.is_set():
                self._fail(InvalidArgument(problem))
            else:
                log.error("%s; retrying in %g s", problem, delay)

    async def _wait_for_memory(self) -> None:
        """Wait until few enough processes are over `max_memory` to start another (rule 6)."""
        busy = [child for child in self._children if child.is_over_memory and child.calls]
        if self._is_full() and len(busy) > self._size:
            log.warning(
                "%d handler processes are over max_memory and still have jobs; "
                "the next one starts when one of them has ended",
                len(busy),
            )
        while self._is_full():
            self._child_ended.clear()
            await self._child_ended.wait()

    def _is_full(self) -> bool:
        counted = [child for child in self._children if child.is_over_memory or not child.is_retiring]
        return len(counted) >= 2 * self._size

    def _restart_delay(self, child: _ChildState, ready_at: float, longer: float) -> float:
        is_healthy = child.finished_calls or self._loop.time() - ready_at >= _HEALTHY_SECONDS
        if is_healthy or child.is_killed or (child.is_retiring and child.calls):
            return 0.0
        return min(longer, _CRASH_RESTART_SECONDS_MAX) if child.calls else longer


def _send_status(process: ChildProcess, job: int, deadline_us: int, loss: str) -> None:
    process.send(channel.DeliveryStatus(job, deadline_us, loss))


def _identity(message: BaseMessage) -> tuple[int, int, int]:
    return message.source.target.queue_id, message.partition, message.offset
