"""The core of a `Worker`: starts a handler for each received message, and then acks or nacks the message.

It applies the concurrency limit, time limits, retry backoff and graceful shutdown. A *suspect* is a message whose
earlier consumer died with it. Its start is committed first, so that another crash counts against it. A
supervised handler is that of `Jobs` or Django. Its hook `job_ended` stores a result, and `job_dying` runs before
a job fails for good; see `jobs.py`. A *slot* is room for one running handler.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AbstractContextManager, nullcontext, suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final, Protocol, runtime_checkable

from raftq import Consumer
from raftq.base.env import ambient
from raftq.base.failure_texts import OVERDUE
from raftq.base.limits import SECOND
from raftq.base.task_groups import cancel_all
from raftq.base.text.display import escape
from raftq.base.text.parsing import duration_us
from raftq.base.worker_errors import WORKER_DIED
from raftq.client import tracing
from raftq.client.internal.external_deliveries import MessageScheduler
from raftq.client.internal.message_copies import BaseMessage, NackOptions, check_nack
from raftq.errors import RaftqError, StaleReceipt
from raftq.federation.internal.worker_client import PolledParts
from raftq.worker import worker_log
from raftq.worker.burst import BurstWaiter
from raftq.worker.control import JobControl
from raftq.worker.health import QueueJobs, WorkerHealth
from raftq.worker.jobs import (
    JobEnding,
    JobOptions,
    JobReport,
    ProcessDied,
    SupervisedHandler,
    close,
    has_expired,
    is_last_attempt,
    options_of,
    runs_alone,
)
from raftq.worker.monitoring import AbortsAndProgress, queue_of
from raftq.worker.recurring import ScheduleSender
from raftq.worker.retry_rules import queue_limit, queue_pause, with_spared_limit, worker_backoff
from raftq.worker.shutdown import ShutdownDeadline
from raftq.worker.worker_log import describe, log

ISOLATION_SECONDS: Final = 20.0
"""How long a suspect, or a handler that it waits for, may keep a worker's other slots idle."""

_OPTIONS_SECONDS: Final = 2.0
"""How often the queues' options are read again."""

_NAME_LENGTH_MAX: Final = 200

_SETTLING_MAX: Final = 256
"""How many finished jobs may wait for their last writes without taking a slot. A crash repeats them."""

_DYING_SECONDS: Final = 1.0
"""After this time in `job_dying`, a job frees its slot."""

PolledConsumer = Consumer[Any] | PolledParts  # The latter consumes a federated queue.

Outcome = str | None
"""Why a handler failed, or None if it succeeded."""

NOT_STARTED: Final = ""
"""The outcome of a job that was postponed, or whose handler was not called. It is no failure."""


class KilledOutcome(str):
    """The outcome of a handler whose process has ended."""

    __slots__ = ("error",)
    error: Exception

    @classmethod
    def by(cls, error: Exception) -> "KilledOutcome":
        outcome = cls(error)
        outcome.error = error
        return outcome


class _OverdueOutcome(str):
    """The outcome of a handler that has ended long after its message was settled as failed."""

    __slots__ = ()


@dataclass(slots=True)
class WorkerStats:
    """Counts of handler calls that returned, that raised, and that were unfinished at shutdown.

    A call whose result was not stored yet counts as unfinished.
    """

    succeeded: int = 0
    failed: int = 0
    abandoned: int = 0


@dataclass(frozen=True, slots=True)
class DispatchOptions:
    """The options of `Worker` that a dispatcher needs; times in seconds."""

    slots: int
    backoff: float | None
    max_backoff: float | None
    max_handling_time: float | None
    uniform: Callable[[float, float], float] = ambient.uniform
    """Draws the jitter of retries. The simulator passes a seeded one."""
    fetches_ahead: bool = True
    supervised: SupervisedHandler | None = None


@dataclass(eq=False, slots=True)
class DispatchedJob:
    """A message to handle, within `time_limit` seconds."""

    message: BaseMessage
    time_limit: float | None
    is_unsettled: Callable[[BaseMessage], bool]
    confirm: Callable[[], Awaitable[bool]] | None = None
    """Commits the START command of a suspect, and returns whether it may run. From then on a crash counts
    against the message, so a runner with processes calls this only once it has a process for it.
    """
    options: JobOptions = field(default_factory=JobOptions)
    report: JobReport = field(default_factory=JobReport)
    """What the handler tells besides returning or raising. Its `control` has the abort flag and the progress."""
    location: str = ""
    """Where in the application's code the job has failed."""
    own_nack: NackOptions | None = None
    """How the application has nacked the message by itself, if it has."""
    supervised: SupervisedHandler | None = None
    delivery_limit: int = 0
    """The lower of the task's limit and the queue's; 0 for none."""

    @property
    def control(self) -> JobControl:
        return self.report.control

    @property
    def name(self) -> str:
        """The name of its task, if it has one. That may come from the message."""
        return escape(self.options.name[:_NAME_LENGTH_MAX])

    @property
    def label(self) -> worker_log.JobLabel:
        """How log lines name this attempt."""
        job_id = "" if self.supervised is None else self.supervised.job_id(self.message)
        return worker_log.JobLabel(self.message, self.name, escape(job_id), self.delivery_limit)

    @property
    def overdue_reason(self) -> str:
        return f"{OVERDUE}{self.time_limit:g} s"


class JobRunner(Protocol):
    """Runs handlers, in this process or in others."""

    is_isolated: bool
    """Whether it survives a handler's crash, and kills one that exceeds its time limit."""

    @property
    def free(self) -> int:
        """At most this many handlers can start now."""
        ...

    async def open(self, wake: Callable[[], None], fail: Callable[[Exception], None]) -> None:
        """Wait until it is ready. It calls `fail` if it gives up.

        It calls `wake` when `free` grows, but need not for a handler that has succeeded.
        """
        ...

    def start(self, job: DispatchedJob) -> asyncio.Future[Outcome]:
        """Start the handler, and return the future of its outcome. Cancelling that abandons the handler."""
        ...

    async def is_stuck(self, job: DispatchedJob, outcome: asyncio.Future[Outcome]) -> bool:
        """Wait to see whether a handler exceeds its time limit and cannot be stopped."""
        ...

    def stop(self) -> None:
        """The worker is stopping: restart nothing."""
        ...

    async def close(self, seconds: float) -> None: ...


@runtime_checkable
class IsolatingRunner(Protocol):
    """What a runner with processes adds: a limit on the processes that suspects occupy, and forced aborts."""

    deferred: int
    """How many jobs wait for that limit, such as after their process has died. They take no slot."""

    def admits(self, message: BaseMessage) -> bool:
        """Whether the limit lets the message start now."""
        ...

    def abort(self, message: BaseMessage) -> None:
        """Pass an abort on to the job's process."""
        ...


def settle_span(message: BaseMessage, reason: Outcome) -> AbstractContextManager[None]:
    """The span of the ack or nack that follows a handler."""
    if not tracing.is_enabled:
        return nullcontext()
    return tracing.settle_span("ack" if reason is None else "nack", message, is_automatic=True)


class JobDispatcher:
    """Schedules handlers and settles their messages, on the client's thread.

    The consumers must not be open yet; `prepare` runs before they open.
    """

    def __init__(
        self,
        consumers: Sequence[PolledConsumer],
        runner: JobRunner,
        policy: DispatchOptions,
        stats: WorkerStats,
        deadline: ShutdownDeadline,
        schedules: ScheduleSender | None = None,
        *,
        health: WorkerHealth | None = None,
        prepare: Callable[[], Awaitable[None]] | None = None,
        burst: BurstWaiter | None = None,
    ) -> None:
        self._prepare = prepare
        self._burst = burst
        self._health = health or WorkerHealth((), policy.slots, deadline)
        self._schedules = schedules
        self._consumers = consumers
        self._queues: dict[str, PolledConsumer] = {}
        """The consumers that are open."""
        self._runner = runner
        self._policy = policy
        self._stats = stats
        self._deadline = deadline
        self._loop = asyncio.get_running_loop()
        self._isolation = runner if isinstance(runner, IsolatingRunner) else None
        self._scheduler = MessageScheduler(
            self._now,
            isolates=not runner.is_isolated,
            isolation_us=int(ISOLATION_SECONDS * SECOND),
            fetches_ahead=policy.fetches_ahead,
            admits=self._isolation.admits if self._isolation else self._admits,
            runs_alone=partial(runs_alone, policy.supervised),
            on_isolation=self._log_isolation,
        )
        """Picks the next prefetched message, and decides how many each consumer (feed) fetches."""
        for consumer in consumers:
            consumer.join(self._scheduler, self._schedule, self._defers_nack)
        self._is_due = False
        self._running: set[asyncio.Task[None]] = set()
        self._settling: set[DispatchedJob] = set()
        """The jobs that have freed their slots, and wait for a write before they are settled."""
        self._last_chances: set[DispatchedJob] = set()
        """The running suspects that one more crash would dead-letter."""
        self._in_handler: dict[BaseMessage, DispatchedJob] = {}
        """The supervised jobs that have not ended. A nack of one is the application's own."""
        self._monitoring: AbortsAndProgress | None = None
        self._background: list[asyncio.Task[None]] = []
        self._is_stopping = False
        self._finished = asyncio.Event()
        self._error: Exception | None = None

    def stop(self) -> None:
        """Start no more handlers, and let the running ones finish until the deadline."""
        self._deadline.start()
        if not self._is_stopping:
            self._is_stopping = True
            for consumer in self._consumers:
                consumer.prefetch = 0
            self._runner.stop()
            log.info("stopping; %d handlers are still running", len(self._running))
        self._loop.call_later(self._deadline.left() if self._running else 0, self._finished.set)

    async def run(self) -> None:
        """Return after `stop`, or raise an error that reconnecting cannot cure."""
        self._run_in_background(self._open, self._follow_options)
        try:
            await self._finished.wait()
        finally:
            self._is_stopping = True
            await cancel_all([*self._background, *self._running])
            if self._monitoring is not None:
                await self._monitoring.close(self._deadline.closing_seconds() / 2)
            seconds = self._deadline.closing_seconds()
            await asyncio.gather(
                self._runner.close(seconds),
                self._end_deliveries(seconds),
                close(self._policy.supervised, seconds),
            )
        if self._error is not None:
            raise self._error

    async def _end_deliveries(self, seconds: float) -> None:
        end = self._loop.time() + seconds
        await self._close_consumers(seconds)
        if self._policy.supervised is not None:
            await self._policy.supervised.end_other_work(max(end - self._loop.time(), 0))

    async def _close_consumers(self, seconds: float) -> None:
        try:
            async with asyncio.timeout(seconds):
                await asyncio.gather(*(consumer.close() for consumer in self._consumers))
        except TimeoutError:
            log.warning("the cluster did not respond; unacknowledged messages will be redelivered")

    def _run_in_background(self, *works: Callable[[], Awaitable[None]]) -> None:
        self._background += [asyncio.create_task(self._stop_on_error(work)) for work in works]

    async def _stop_on_error(self, work: Callable[[], Awaitable[None]]) -> None:
        try:
            await work()
        except Exception as error:
            self._fail(error)

    def _fail(self, error: Exception) -> None:
        self._error = self._error or error
        self.stop()

    def _now(self) -> int:
        return int(self._loop.time() * SECOND)

    async def _open(self) -> None:
        await self._runner.open(self._schedule_soon, self._fail)
        if self._prepare is not None:
            await self._prepare()
        await self._start_monitoring()
        if self._schedules is not None:
            await self._schedules.open()
        left_out = self._policy.supervised.left_out if self._policy.supervised else ()
        for consumer in self._consumers:
            if left_out and queue_of(consumer) in left_out:
                continue
            await consumer.open()
            self._queues[consumer.info.name] = consumer
            log.info("consuming %r with concurrency %d", consumer.info.name, self._policy.slots)
            self._schedule()
        self._health.is_consuming = True
        if self._burst is not None:
            await self._run_burst(self._burst)
        elif self._schedules is not None:
            await self._schedules.run()

    async def _start_monitoring(self) -> None:
        handler = self._policy.supervised
        if handler is None or handler.monitor is None:
            return
        interrupt = self._isolation.abort if self._isolation else lambda _: None
        monitoring = AbortsAndProgress(handler.monitor, self._consumers, interrupt)
        self._monitoring = monitoring
        self._run_in_background(monitoring.follow_aborts, monitoring.cancel_prefetched)
        await monitoring.wait_until_ready()

    async def _run_burst(self, burst: BurstWaiter) -> None:
        """Empty the queues, and stop. Raises: RaftqError afterwards if a queue refused a schedule's message."""
        refusals = await self._send_ticks_and_drain(burst)
        if refusals:  # A queue that was full may accept the tick now.
            refusals = await self._send_ticks_and_drain(burst)
        if refusals:
            raise refusals[0]
        log.info("nothing is ready or running")
        self.stop()

    async def _send_ticks_and_drain(self, burst: BurstWaiter) -> list[RaftqError]:
        refusals = [] if self._schedules is None else await self._schedules.send_due()
        # While a process is being replaced, ready messages wait although nothing blocks them.
        await burst.wait(lambda: bool(self._running) or self._runner.free <= 0)
        return refusals

    async def _follow_options(self) -> None:
        while True:
            await asyncio.sleep(_OPTIONS_SECONDS)
            for consumer in list(self._queues.values()):
                consumer.info = await consumer.current_info() or consumer.info

    def _free(self) -> int:
        deferred = self._isolation.deferred if self._isolation else 0
        taken = len(self._running) - len(self._settling) - deferred
        return min(self._policy.slots - taken, self._runner.free)

    def _schedule_soon(self) -> None:
        """Schedule in the next loop iteration, so that handlers that end together share one receive."""
        if not self._is_due:
            self._is_due = True
            self._loop.call_soon(self._schedule)

    def _schedule(self) -> None:
        self._is_due = False
        if self._is_stopping:
            return
        try:
            while start := self._scheduler.next(free := self._free()):
                self._scheduler.started(*start)
                self._start(self._queues[start.feed.queue], start.message)
            self._scheduler.share(max(free, 0))
            for consumer in self._queues.values():
                consumer.review()  # It carries out what the scheduler has decided.
        except Exception as error:
            self._fail(error)

    def _admits(self, message: BaseMessage) -> bool:
        """Keep a likely poison message away from a suspect's last attempt, however long that runs.

        A suspect without a failure may only have been prefetched, and a crash leaves hundreds of those.
        """
        return not (self._last_chances and message.source.suspicion and message.failures)

    def _log_isolation(self, suspect: BaseMessage) -> None:
        if self._policy.slots > 1:
            handler = self._policy.supervised
            job_id = "" if handler is None else handler.job_id(suspect)
            worker_log.log_isolation(worker_log.JobLabel(suspect, job_id=escape(job_id)), ISOLATION_SECONDS)

    def _start(self, consumer: PolledConsumer, message: BaseMessage) -> None:
        seconds = self._policy.max_handling_time or consumer.info.max_handling_us / SECOND
        confirm = partial(self._confirm, consumer, message) if message.source.suspicion else None
        config = consumer.info.config
        options = options_of(self._policy.supervised, message)
        if self._policy.supervised is not None:
            options = with_spared_limit(options, config, message)
        time_limit = options.time_limit or seconds or None
        job = DispatchedJob(message, time_limit, consumer.is_unsettled, confirm, options)
        if self._policy.supervised is not None:
            self._supervise(consumer, job)
        if confirm and (options.is_last_attempt or is_last_attempt(message, queue_limit(config, message))):
            self._last_chances.add(job)
        outcome: asyncio.Future[Outcome] | None = None
        if (without_run := _outcome_without_run(consumer, job)) is not None:
            job.confirm = None
            job.time_limit = None
            outcome = self._loop.create_future()
            outcome.set_result(without_run)
        elif self._runner.is_isolated or not confirm:
            outcome = self._runner.start(job)
        self._running.add(self._loop.create_task(self._handle(consumer, job, outcome)))

    def _supervise(self, consumer: PolledConsumer, job: DispatchedJob) -> None:
        job.supervised = self._policy.supervised
        own, of_queue = job.options.delivery_limit, _queue_limit(consumer, job)
        job.delivery_limit = min(own, of_queue or own) if own else of_queue
        self._in_handler[job.message] = job
        if self._monitoring is not None:
            self._monitoring.begin(job.message, job.control)
        if job.message.source.suspicion and not (job.options.is_lost or job.control.is_aborted):
            worker_log.log_return(job.label)

    async def _handle(
        self, consumer: PolledConsumer, job: DispatchedJob, outcome: asyncio.Future[Outcome] | None
    ) -> None:
        message = job.message
        try:
            if job.options.is_lost:
                await self._is_aborted_suspect(message)
            if outcome is None and await self._confirm(consumer, message):
                outcome = self._runner.start(job)
            reason = await self._counted(consumer, job, outcome) if outcome else NOT_STARTED
            if not isinstance(reason, _OverdueOutcome):
                await self._end(consumer, job, reason)
            if job.confirm and outcome and not self._runner.is_isolated:
                await consumer.finish_suspect(message)
        except Exception as error:
            self._fail(error)
        finally:
            self._in_handler.pop(message, None)
            if self._monitoring is not None and not self._finished.is_set():
                self._monitoring.forget(message)  # An abandoned job has yet to store its progress.
            self._settling.discard(job)
            self._last_chances.discard(job)
            self._scheduler.ended(message)
            self._running -= {asyncio.current_task(self._loop)}
            self._schedule_soon()
            if self._is_stopping and not self._running:
                self._finished.set()

    async def _confirm(self, consumer: PolledConsumer, suspect: BaseMessage) -> bool:
        if await self._is_aborted_suspect(suspect):
            return False
        return await consumer.start_suspect(suspect) and not self._is_stopping

    async def _is_aborted_suspect(self, suspect: BaseMessage) -> bool:
        return self._monitoring is not None and await self._monitoring.check_suspect(suspect)

    async def _counted(self, consumer: PolledConsumer, job: DispatchedJob, outcome: asyncio.Future[Outcome]) -> Outcome:
        jobs, began, is_stuck = self._health.queues[consumer.info.name], self._now(), False
        jobs.running += 1
        try:
            if job.time_limit is not None and await self._runner.is_stuck(job, outcome):
                is_stuck = True
                jobs.stuck += 1
            # A nack would let another worker run the task's key beside it.
            if is_stuck and job.supervised is not None and consumer.info.is_by_key:
                worker_log.log_held_key(job.label, job.overdue_reason)
            # An aborted job must not be shown as cancelled while it is still running.
            elif is_stuck and not job.control.is_aborted:
                self._count(jobs, job, "failed", began)
                await self._fail_stuck(consumer, job)
                await outcome  # It keeps its slot and its key.
                return _OverdueOutcome(job.overdue_reason)
            reason = await outcome
        except asyncio.CancelledError:
            outcome.cancel()
            self._count(jobs, job, "abandoned", began)
            log.warning("abandoned the handler of %s; the message will be redelivered", job.label)
            raise
        finally:
            jobs.running -= 1
            jobs.stuck -= is_stuck
        if reason is not None and job.control.is_aborted:
            self._count(jobs, job, "aborted", began)
        elif reason != NOT_STARTED:
            self._count(jobs, job, "succeeded" if reason is None else "failed", began)
        return reason

    def _count(self, jobs: QueueJobs, job: DispatchedJob, outcome: str, began: int) -> None:
        if outcome != "aborted":
            setattr(self._stats, outcome, getattr(self._stats, outcome) + 1)
        elapsed_us = self._now() - began
        jobs.add(outcome, elapsed_us)
        if name := job.name:
            jobs.of_task(name).add(outcome, elapsed_us)
            log.debug("%s %r: %s after %.3f s", name, job.message, outcome, elapsed_us / SECOND)

    async def _fail_stuck(self, consumer: PolledConsumer, job: DispatchedJob) -> None:
        loss = TimeoutError(job.overdue_reason)
        worker_log.log_loss(job.label, loss, is_running=True)
        self._scheduler.overdue(job.message)
        self._schedule_soon()
        await self._end(consumer, job, KilledOutcome.by(loss), is_stuck=True)

    async def _end(
        self, consumer: PolledConsumer, job: DispatchedJob, reason: Outcome, *, is_stuck: bool = False
    ) -> None:
        """Run the end-of-job hooks, and then settle the message. A crash then leaves no ack without its result."""
        loss = reason.error if isinstance(reason, KilledOutcome) else None
        # A handler that could not be stopped may still write to its report.
        report = job.report if loss is None else JobReport()
        if (handler := self._policy.supervised) is not None:
            del self._in_handler[job.message]
            if self._monitoring is not None and job.control.latest is not None:
                if not is_stuck:
                    self._free_slot(job)
                has_succeeded = reason is None and job.own_nack is None
                await self._monitoring.store_progress(job.message, has_succeeded=has_succeeded)
            has_failed = reason not in {None, NOT_STARTED} and not job.control.is_aborted
            dead_reason = _dead_reason(consumer, job, report) if has_failed else ""
            ending = JobEnding(reason, dead_reason, report.details, loss, job.location)
            if (work := handler.job_ended(job.message, ending)) is not None:
                # A suspect's start is committed, so a crash of the next job would count against it.
                if reason is None and not job.message.source.suspicion:
                    self._free_slot(job)
                problem = await self._store(consumer, job, work)
                reason = problem or reason
        if job.control.is_aborted and (reason is not None or job.own_nack is not None):
            assert self._monitoring is not None
            log.info("%s was aborted", job.label, extra=job.label.extra())
            if job.own_nack is not None and consumer.is_unsettled(job.message):
                # The cancellation replaces the nack that was kept back.
                job.message.source.withdraw_claim(job.message.offset)
            await self._monitoring.cancel(job.message)
            return
        delay = self._next_delay(consumer, job, report, reason)
        if handler is not None and _log_ending(consumer, job, report, reason):
            await self._before_dead_letter(consumer, job, reason, is_stuck=is_stuck)
        nack = job.own_nack
        with suppress(StaleReceipt):  # The handler's own settlement is under way, and stands.
            if nack is not None and consumer.is_unsettled(job.message):
                await consumer.settle_nack([job.message], **(nack | {"reason": _reason_of(nack)}))
            else:
                await self._settle(consumer, job, report, reason, delay)

    def _defers_nack(self, message: BaseMessage, how: NackOptions) -> bool:
        """Log the application's own nack. If `job_dying` must come first, keep it until the job's end."""
        job = self._in_handler.get(message)
        if job is None or not job.is_unsettled(message):
            return False
        assert job.supervised is not None
        consumer = self._queues[message.queue]
        # Raise in the job. At the job's end, an invalid nack would stop the worker.
        check_nack(delay=how["delay"], reason=how["reason"], reject=how["reject"])
        if job.control.is_aborted:  # It is cancelled instead, once it has stopped.
            job.own_nack = how
            return True
        delay = duration_us(how["delay"], "delay") / SECOND
        if job.own_nack is None:
            job.own_nack = how
            if _is_fatal(consumer, job, how):
                worker_log.log_death(job.label, _reason_of(how), is_rejected=how["reject"])
            elif how["count"]:
                _log_retry(consumer, job, _reason_of(how), delay)
        return _is_fatal(consumer, job, job.own_nack) and job.supervised.job_dying(message) is not None

    async def _before_dead_letter(
        self, consumer: PolledConsumer, job: DispatchedJob, reason: Outcome, *, is_stuck: bool
    ) -> None:
        """Await the work of `job_dying`, and free the slot if that is slow.

        The work may wait on a full queue that only this worker empties.
        """
        assert job.supervised is not None
        work = job.supervised.job_dying(job.message)
        if work is None:
            return

        def free_slot() -> None:
            if not is_stuck and self._free_slot(job):
                self._scheduler.overdue(job.message)

        timer = self._loop.call_later(_DYING_SECONDS, free_slot)
        try:
            error = str(reason) if job.own_nack is None else _reason_of(job.own_nack)
            await self._store(consumer, job, work(error))
        finally:
            timer.cancel()

    async def _store(self, consumer: PolledConsumer, job: DispatchedJob, work: Awaitable[None]) -> str | None:
        """Await the work of `job_ended` or `job_dying`. If that fails, return why, so that the worker goes on."""
        jobs = self._health.queues[consumer.info.name]
        jobs.storing += 1
        try:
            await work
        except asyncio.CancelledError:
            self._stats.abandoned += 1
            log.warning("abandoned the result of %s; the message will be redelivered", job.label)
            raise
        except Exception as error:
            log.exception("cannot store the result of %s", job.label)
            return describe(error)
        finally:
            jobs.storing -= 1
        return None

    def _free_slot(self, job: DispatchedJob) -> bool:
        """Let another job start while this one waits for a write, and return whether its slot is free.

        It keeps its key. Its successor could otherwise be acknowledged first, and a crash would then repeat
        the two out of order.
        """
        if len(self._settling) < _SETTLING_MAX:
            self._settling.add(job)
            self._scheduler.slot_freed(job.message)
            self._schedule_soon()
        return job in self._settling

    async def _settle(
        self, consumer: PolledConsumer, job: DispatchedJob, report: JobReport, reason: Outcome, delay: float
    ) -> None:
        message = job.message
        if not consumer.is_unsettled(message):
            return
        if reason == NOT_STARTED:
            await consumer.settle_nack([message], delay=delay, reason="", count=False, reject=False)
            return
        # A handler process has the application's tracer, so it reports this span itself.
        with nullcontext() if self._runner.is_isolated else settle_span(message, reason):
            if reason is None:
                await consumer.settle_ack([message])
                return
            is_rejected = report.is_rejected or job.options.is_last_attempt
            error = str(reason)
            if job.supervised is not None and not _dead_reason(consumer, job, report):
                _log_retry(consumer, job, reason, delay)
            # A thread that has exceeded its time limit may still be working on it.
            message.source.lose(message.offset, "the worker has nacked it")
            await consumer.settle_nack([message], delay=delay, reason=error, count=True, reject=is_rejected)

    def _next_delay(self, consumer: PolledConsumer, job: DispatchedJob, report: JobReport, reason: Outcome) -> float:
        """Return the delay of the worker's nack, if one follows."""
        if reason is None or job.own_nack is not None or not consumer.is_unsettled(job.message):
            return 0.0
        if reason == NOT_STARTED:
            return report.retry_delay or 0.0
        if report.is_rejected or job.options.is_last_attempt:
            return 0.0
        return report.retry_delay or self._delay(consumer, job)

    def _delay(self, consumer: PolledConsumer, job: DispatchedJob) -> float:
        """The seconds until the next attempt. With 0, the queue applies its own backoff."""
        policy = self._policy
        config = consumer.info.config
        backoff = worker_backoff(config, job.options, backoff=policy.backoff, max_backoff=policy.max_backoff)
        if backoff is None:
            return 0.0
        delay = backoff.pause(job.message.failures) * policy.uniform(0.5, 1)
        # A named backoff of 0 must not select the queue's.
        return max(delay, 1 / SECOND) if config.get("backoff_us") else delay


def _outcome_without_run(consumer: PolledConsumer, job: DispatchedJob) -> Outcome:
    """Return the outcome of a job that must not run, or None if it may."""
    options = job.options
    if job.control.is_aborted:
        return NOT_STARTED
    if options.is_lost:  # Its worker died during its last attempt.
        loss = ProcessDied(WORKER_DIED)
        worker_log.log_loss(job.label, loss)
        return KilledOutcome.by(loss)
    if has_expired(job.message, options, consumer.info.config):
        job.report.retry_delay = 1 / SECOND  # The queue's timers run before it can return.
        return NOT_STARTED
    return None


def _dead_reason(consumer: PolledConsumer, job: DispatchedJob, report: JobReport) -> str:
    """Why the job's failure makes its message a dead letter; empty if it does not."""
    if report.is_rejected or job.options.is_last_attempt:
        return "rejected"
    return "delivery_limit" if is_last_attempt(job.message, _queue_limit(consumer, job)) else ""


def _queue_limit(consumer: PolledConsumer, job: DispatchedJob) -> int:
    return queue_limit(consumer.info.config, job.message)


def _is_fatal(consumer: PolledConsumer, job: DispatchedJob, nack: NackOptions) -> bool:
    is_last = is_last_attempt(job.message, _queue_limit(consumer, job))
    return nack["reject"] or (nack["count"] and is_last)


def _reason_of(nack: NackOptions) -> str:
    return nack["reason"] or "the application has nacked its message"


def _log_ending(consumer: PolledConsumer, job: DispatchedJob, report: JobReport, reason: Outcome) -> bool:
    """Log a dead-lettered job or a late failure, and return whether the job has failed for good.

    Error trackers are told only of a final failure without an exception, because they know of the others.
    """
    if job.own_nack is not None:
        is_final = _is_fatal(consumer, job, job.own_nack)
        if is_final and reason is None:
            worker_log.tell_trackers(job.label, worker_log.JobDied(_reason_of(job.own_nack)))
        return is_final
    if not reason:
        return False
    is_dead = bool(_dead_reason(consumer, job, report))
    if not consumer.is_unsettled(job.message):
        worker_log.log_late_failure(job.label, reason)
    elif is_dead:
        worker_log.log_death(job.label, reason, is_rejected=report.is_rejected)
    if is_dead and report.retry_delay is not None:
        worker_log.tell_trackers(job.label, worker_log.JobDied(reason))
    return is_dead


def _log_retry(consumer: PolledConsumer, job: DispatchedJob, reason: str, delay: float) -> None:
    """Log when the failed job runs again. With a `delay` of 0, the queue chooses the backoff and its jitter."""
    of_queue = queue_pause(consumer.info.config, job.message)
    if delay or not of_queue:
        worker_log.log_retry(job.label, reason, delay, is_exact=True)
    else:
        worker_log.log_retry(job.label, reason, of_queue, is_exact=False)
