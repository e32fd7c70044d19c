"""Implements `Jobs.testing`: it records enqueued calls in memory, and runs them when the test calls `drain`.

It needs no cluster, and imitates a queue's priorities, order by key, retries, expiry and deduplication.

In place of a worker it has a fake message for middleware, a fake store of progress, and an event loop for async tasks.
A flow advances whenever the test calls `drain()`, or asks for the flow's status or result.
"""

import asyncio
import inspect
import itertools
import math
from collections import defaultdict, deque
from collections.abc import Callable, Coroutine, Iterator, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import AsyncExitStack, ExitStack, closing, contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from typing import Any, Final, Protocol, TypeVar

from msgspec.structs import replace

from raftq import BlockingMessage, MessageStatus
from raftq.base.endings import CANCELLED, REJECTED, UNHANDLED
from raftq.base.env import ambient
from raftq.base.env.threads import Promise
from raftq.base.ids import DEFAULT_SUBSCRIPTION, GroupId, Micros, Offset, PartitionNumber, QueueId, SessionId
from raftq.base.limits import SECOND
from raftq.base.text.parsing import Duration, duration_us
from raftq.client.internal.message_copies import CopiedSource, NackOptions, Target, check_nack
from raftq.errors import InvalidArgument, InvalidCall, StaleReceipt, Timeout
from raftq.jobs.calls.flows.flow_journal import FailedMember
from raftq.jobs.calls.flows.flow_plan import FlowPlan
from raftq.jobs.calls.format import FLOW_TASK, InFlow, decode
from raftq.jobs.calls.job_messages import JobId, not_found
from raftq.jobs.calls.job_progress import Progress
from raftq.jobs.calls.log_names import FLOWS_QUEUE
from raftq.jobs.coalescing_rules import (
    JOBS_COMPARED_MAX,
    QueueRules,
    UniqueCallProperties,
    choose_job,
    has_been_run_early,
    may_be_overtaking,
    originals_in_batch,
)
from raftq.jobs.context import Context, ProgressReporter, Retry, progress_in, running
from raftq.jobs.core.app_settings import Settings
from raftq.jobs.core.attempts import refuse_generator
from raftq.jobs.core.task_queues import OutgoingCall, ignored_key, uses_keys
from raftq.jobs.definitions import TaskDefinition, TaskRegistry, promises_result
from raftq.jobs.flows.flow import outgoing_of
from raftq.jobs.flows.member_outcomes import EndedJob, describe_failures
from raftq.jobs.job import Job, JobBackend, JobOf, PreviousStep
from raftq.jobs.on_failure import (
    Failure,
    call_bytes_max,
    check_call_size,
    failure_call,
    failure_in,
    log_on_failure,
    with_failure,
)
from raftq.jobs.outcomes import UNFINISHED, FinishedJob, JobOutcome, decode_outcome, describe_unfinished, trace_of
from raftq.worker.control import JobControl, Report, is_abort
from raftq.worker.hooks import AsyncSteps, Hooks
from raftq.worker.worker_log import describe

Result = TypeVar("Result")

_WAITING: Final = frozenset({"ready", "delayed"})

_ROUNDS_MAX: Final = 2_000
"""More than a job's most attempts. Without a bound, a task that enqueues itself would hang a test."""


def recorded_source(
    queue: str, offset: Offset, key: bytes | None, *, delivery_count: int, failures: int
) -> CopiedSource:
    """Return the source of a message that no cluster has stored, as if it were sent and delivered now."""
    now = Micros(int(ambient.wall_seconds() * SECOND))
    return CopiedSource(
        Target(queue, QueueId(0), DEFAULT_SUBSCRIPTION, GroupId(0), SessionId(0)),
        PartitionNumber(0),
        offset,
        key=key,
        headers={},
        time_us=now,
        log_time=now,
        delivery=delivery_count,
        delivery_count=delivery_count,
        failures=failures,
    )


class RecordedMessage(BlockingMessage):
    """A message that only notes how it is settled."""

    settled_as: str = ""
    nacked: NackOptions | None = None

    def ack(self) -> None:
        self._settle("acknowledged")

    def nack(self, *, delay: Duration = 0.0, reason: str = "", count: bool = True, reject: bool = False) -> None:
        check_nack(delay=delay, reason=reason, reject=reject)
        self._settle("rejected" if reject else "nacked" if count else "requeued")
        self.nacked = self.nacked or NackOptions(delay=delay, reason=reason, count=count, reject=reject)

    def _settle(self, kind: str) -> None:
        self.settled_as = self.settled_as or kind
        if kind != self.settled_as:
            raise StaleReceipt(f"the message is already {self.settled_as}", reason="already_settled")

    def extend(self, seconds: Duration) -> None:
        del seconds  # Nothing times out here.


class RecordedControl(JobControl):
    """The `JobControl` of one attempt in a test. It keeps the latest progress report in memory."""

    def __init__(self, previous: Report | None) -> None:
        self.listener = self
        self.latest = previous
        self._previous = Promise[Report | None]()
        self._previous.set_result(previous)

    def reported(self) -> None:
        """Do nothing, because `Job.progress` reads the latest report directly."""

    def previous(self) -> Promise[Report | None]:
        return self._previous


class DrainLoop:
    """The event loop of one `drain`. It runs only while a job waits for it, so a plain task may run its own."""

    def __init__(self) -> None:
        self._runner = asyncio.Runner(loop_factory=asyncio.new_event_loop)
        self._thread = ThreadPoolExecutor(1)
        """Runs the loop if the caller's thread already has one."""

    def call(self, hooks: Hooks, message: RecordedMessage, task: Callable[[], object]) -> object:
        """Call the task inside the middleware, and return its value."""
        steps = AsyncSteps(self._runner.get_loop, set(), wait=self._wait)
        with ExitStack() as stack:
            hooks.enter(stack, message, steps.enter)
            value = task()
            return steps.finish(value) if inspect.isawaitable(value) else value

    def close(self) -> None:
        with self._thread:
            self._without_running_loop(self._runner.close)

    def _wait(self, future: Future[Result]) -> Result:
        loop = self._runner.get_loop()
        done = asyncio.wrap_future(future, loop=loop)
        return self._without_running_loop(lambda: loop.run_until_complete(done))

    def _without_running_loop(self, work: Callable[[], Result]) -> Result:
        if asyncio._get_running_loop() is None:  # noqa: SLF001 - the documented form that does not raise.
            return work()
        return self._thread.submit(work).result()


async def call_on_this_loop(hooks: Hooks, message: RecordedMessage, task: Callable[[], object]) -> object:
    """Call the task inside the middleware on the caller's event loop, and return its value."""
    async with AsyncExitStack() as stack:
        await hooks.enter_async(stack, message)
        value = task()
        return await value if inspect.isawaitable(value) else value


class RecordedMember(Protocol):
    """What a flow needs of a job in the testing mode."""

    id: str
    task_name: str
    now: MessageStatus  # Its present status.
    outcome: JobOutcome | None

    def expire_if_due(self) -> None: ...
    async def abort(self, seconds: float | None) -> bool: ...


class RecordedFlow:
    """One flow in the testing mode, as the `JobTracker` behind its public `Job`."""

    task_name = FLOW_TASK
    keeps_result = True
    has_ended = False

    def __init__(
        self,
        flow_id: str,
        plan: FlowPlan,
        *,
        send: Callable[[OutgoingCall], RecordedMember],
        send_on_failure: Callable[[OutgoingCall, Failure], None],
    ) -> None:
        self.id = flow_id
        self.step_count = len(plan.step_sizes)
        self.steps: list[list[RecordedMember]] = []
        """The jobs of the steps that have begun."""
        self._plan = plan
        self._members = plan.steps  # For each step, the indexes of its calls in `plan.calls`.
        self._send = send
        self._send_on_failure = send_on_failure
        self._ending = FinishedJob(MessageStatus("in_flight"), None)
        self._is_aborted = False

    def advance(self) -> None:
        """Begin the next step, or end the flow, if the jobs of the present step have ended."""
        if self._ending.status.state not in UNFINISHED:
            return
        jobs = self.steps[-1] if self.steps else []
        for job in jobs:
            job.expire_if_due()
        if any(job.now.state in UNFINISHED for job in jobs):
            return
        failed = [job for job in jobs if job.now.state != "acked"]
        if self._is_aborted:
            self._ending = FinishedJob(MessageStatus("discarded", CANCELLED), None)
        elif failed:
            self._die(failed)
        elif len(self.steps) < self.step_count:
            self._begin_step()
        else:
            last = jobs[-1].outcome if jobs else None
            outcome = last or JobOutcome(task=FLOW_TASK, id=self.id)
            outcome = replace(outcome, task=FLOW_TASK, id=self.id, returned_by=outcome.task)
            self._ending = FinishedJob(MessageStatus("acked"), outcome)

    def _begin_step(self) -> None:
        step = len(self.steps)
        jobs = []
        for member in self._members[step]:
            planned = self._plan.calls[member]
            call = replace(planned.call, flow=InFlow(id=self.id, step=step))
            jobs.append(self._send(outgoing_of(planned, call, dedup_id=None, headers=None)))
        self.steps.append(jobs)

    def _die(self, jobs: list[RecordedMember]) -> None:
        failed = [
            FailedMember(id=job.id, task=job.task_name, reason=job.now.reason, error=job.now.error) for job in jobs
        ]
        cause = describe_failures(len(self.steps) - 1, failed)
        self._ending = FinishedJob(MessageStatus("dead", REJECTED, cause), None)
        if (planned := self._plan.on_failure) is not None:
            outgoing = outgoing_of(planned, planned.call, dedup_id=None, headers=None)
            self._send_on_failure(outgoing, Failure(job_id=self.id, task=FLOW_TASK, error=cause))

    async def status(self) -> MessageStatus:
        self.advance()
        return self._ending.status

    async def wait(self, seconds: float | None) -> FinishedJob:
        del seconds  # Nothing would run its jobs meanwhile.
        if (await self.status()).state in UNFINISHED:
            raise Timeout(f"the flow {self.id} has not ended: in `jobs.testing()`, call `drain()`")
        return self._ending

    async def cancel(self) -> bool:
        return (await self.status()).reason == CANCELLED

    async def abort(self, seconds: float | None) -> bool:
        if (await self.status()).state in UNFINISHED:
            self._is_aborted = True
            for job in self.steps[-1]:
                await job.abort(seconds)
        return await self.cancel()

    async def run_now(self) -> bool:
        return False

    async def progress(self) -> Progress:
        done = sum(job.now.state == "acked" for jobs in self.steps for job in jobs)
        return Progress(done, len(self._plan.calls))


@dataclass(frozen=True, slots=True, kw_only=True)
class RecordedCall:
    """One `enqueue` in `Jobs.testing`.

    Attributes:
        task: The name of the task.
        args: The positional arguments, as a worker would get them; plain JSON for a remote task.
        kwargs: The keyword arguments, in the same form.
        id: The id of the job.
        queue: The name of its queue, without the prefix.
        priority: Its priority.
        key: Its key, or None.
        delay: The `delay` of `using`, in seconds, or None.
        deliver_at: When it is due, in seconds since 1970; None if at once.
    """

    task: str
    args: list[Any]
    kwargs: dict[str, Any]
    id: str
    queue: str
    priority: int
    key: bytes | None
    delay: float | None
    deliver_at: float | None


class _RecordedJob:
    """One job in the testing mode. It runs its own attempts, and is the `JobTracker` behind its public `Job`."""

    has_ended = False

    def __init__(
        self,
        job_id: JobId,
        outgoing: OutgoingCall,
        task: TaskDefinition,
        attempts_max: int,
        *,
        tasks: TaskRegistry,
        backend: Callable[[], JobBackend],
        send_on_failure: Callable[[OutgoingCall, Failure], None],
        discards_expired: bool,
        can_run_early: bool,
    ) -> None:
        self.id = str(job_id)
        self._job_id = job_id
        self.task_name = task.name
        self.keeps_result = task.keep_result or promises_result(outgoing.call)
        self.is_remote = task.is_remote  # Another service runs it, so `drain` does not.
        self._tasks = tasks
        self.priority = outgoing.call.priority
        self.queue_name = outgoing.queue_name
        self.key = outgoing.key
        self.now = MessageStatus("ready")
        if outgoing.call.run_after is not None:
            self.now = MessageStatus("delayed", until=outgoing.call.run_after)
        self._body = outgoing.body
        self._failure = failure_in(outgoing.call)  # Set if this is an `on_failure` call.
        flow = outgoing.call.flow  # Set if the job is part of a step of a workflow.
        self._previous = PreviousStep(flow, backend, tasks) if flow else None
        self._task = task
        self._attempts_max = attempts_max
        self._send_on_failure = send_on_failure
        self._can_run_early = can_run_early
        self._failures = 0
        self._control = RecordedControl(None)  # The attempt's abort flag and latest progress.
        self.outcome: JobOutcome | None = None
        self._expires_at = (outgoing.call.run_after or ambient.wall_seconds()) + (outgoing.expires or math.inf)
        self._discards_expired = discards_expired

    def skip_wait(self) -> None:
        """Skip the job's delay for `drain`. The skipped time still counts toward the job's expiry."""
        self._expires_at -= max((self.now.until or 0) - ambient.wall_seconds(), 0)
        self.expire_if_due()

    def expire_if_due(self) -> None:
        if self.now.state in _WAITING and ambient.wall_seconds() >= self._expires_at:
            state: Final = "discarded" if self._discards_expired else "dead"
            self.now = MessageStatus(state, "expired", self.now.error)
            if state == "dead":
                self._report_failure()

    async def status(self) -> MessageStatus:
        self.expire_if_due()
        return self.now

    async def cancel(self) -> bool:
        if self.now.state in _WAITING:
            self.now = MessageStatus("discarded", "cancelled")
        return self.now.reason == "cancelled"

    async def run_now(self) -> bool:
        if not self._can_run_early:
            raise InvalidArgument("a queue with timestamp order or SQS semantics cannot run a job early")
        self.expire_if_due()
        if self.now.state != "delayed":
            return False
        self.now = MessageStatus("ready", "", self.now.error, self.now.delivery_count)
        return True

    async def abort(self, seconds: float | None) -> bool:
        del seconds  # The caller may be the one that runs the job.
        if self.now.state == "in_flight":
            self._control.abort()
        return await self.cancel()

    async def progress(self) -> Progress | None:
        return progress_in(self._control.latest)

    async def wait(self, seconds: float | None) -> FinishedJob:
        del seconds  # Nothing would run the job meanwhile.
        self.expire_if_due()
        if self.now.state in UNFINISHED and self.now.error:
            problem = describe_unfinished(self.now)
            raise Timeout(f"the job {self.id} needs another `drain()`: {problem}")
        if self.now.state in UNFINISHED:
            raise Timeout(f"the job {self.id} has not run: in `jobs.testing()`, call `drain()` first")
        return FinishedJob(self.now, self.outcome if self.keeps_result else None)

    @contextmanager
    def attempt(self) -> Iterator[RecordedMessage]:
        """Run one attempt around `call` and `succeed`. Its error is raised only if the job will not be retried."""
        deliveries = self.now.delivery_count + 1
        control = self._control = RecordedControl(self._control.latest)
        self.now = MessageStatus("in_flight", delivery_count=deliveries)
        context = Context(
            id=self.id,
            task=self.task_name,
            attempt=self._failures + 1,
            message=None,
            failure=self._failure,
            _reporter=ProgressReporter(control),
            _previous=self._previous,
        )
        offset = Offset(self._job_id.offset)
        source = recorded_source(
            self._job_id.queue, offset, self.key, delivery_count=deliveries, failures=self._failures
        )
        message = RecordedMessage(self._body, offset, source)
        try:
            with running(context):
                yield message
        except BaseException as error:
            self._fail(message.nacked or _nack_for(error), deliveries, trace_of(error))
            is_expected = is_abort(error, control) or (control.is_aborted and isinstance(error, Retry))
            if self.now.state not in UNFINISHED and not is_expected:
                raise
        else:
            if message.nacked is not None:
                self._fail(message.nacked, deliveries, "")

    def _fail(self, nack: NackOptions, deliveries: int, trace: str) -> None:
        self._failures += nack["count"]
        if self._control.is_aborted:
            self.now = MessageStatus("discarded", "cancelled")
        elif nack["reject"] or 0 < self._attempts_max <= self._failures:
            self.now = MessageStatus("dead", "rejected", nack["reason"], deliveries)
            self.outcome = self._new_outcome().failed("rejected", nack["reason"], trace)
            self._report_failure()
        else:
            until = ambient.wall_seconds() + duration_us(nack["delay"], "delay") / SECOND
            self.now = MessageStatus("delayed", "", nack["reason"], deliveries, until)

    def _report_failure(self) -> None:
        if self._task.on_failure is not None:
            outgoing = failure_call(self._task.on_failure, decode(self._body), self._tasks, is_encrypted=False)
            failure = Failure(job_id=self.id, task=self.task_name, error=self.now.error or self.now.reason)
            self._send_on_failure(outgoing, failure)

    def call(self) -> object:
        call = self._tasks.read(decode(self._body))  # Each attempt gets arguments of its own.
        value = self._control.call(partial(self._task.function, *call.args, **call.kwargs))
        return self._control.wait_for(value) if inspect.isawaitable(value) else value

    def succeed(self, value: object) -> None:
        refuse_generator(value)
        if self.keeps_result:
            record = self._new_outcome().encode_with(value, self._task.returns)
            self.outcome = decode_outcome(record)
        self.now = MessageStatus("acked")

    def _new_outcome(self) -> JobOutcome:
        return JobOutcome(task=self.task_name, id=self.id, delivery_count=self.now.delivery_count)


class Recorded:
    """The calls that were enqueued inside `Jobs.testing`, which yields this object. `drain` runs them.

    Attributes:
        calls: Each `enqueue` so far, in order, except those that `dedup_id` or `unique` has dropped.
    """

    def __init__(self) -> None:
        self._hooks = Hooks()  # The application's middleware.
        self.calls: list[RecordedCall] = []
        self._jobs: dict[str, _RecordedJob] = {}
        self._flows: dict[str, RecordedFlow] = {}

    def drain(self, *, delayed: bool = True, queue: str | None = None) -> int:
        """Run the waiting jobs on this thread, and those that they enqueue. Returns the number of attempts.

        Higher priorities run first, and jobs with one key in order. A job that raises `Retry` runs again.
        Any other exception makes its job dead and propagates, so that the test fails; call `drain` again for
        the rest.
        The async tasks and middleware of one call share an event loop.

        Args:
            delayed: Also run jobs that have a delay or have raised `Retry`, without waiting.
            queue: Run only the jobs of this queue.

        Raises:
            InvalidArgument: The jobs keep enqueueing more, or retry without end.
        """
        attempts = 0
        with closing(DrainLoop()) as loop:
            for job in self._due(delayed=delayed, queue=queue):
                attempts += 1
                with job.attempt() as message:
                    job.succeed(loop.call(self._hooks, message, job.call))
        return attempts

    async def adrain(self, *, delayed: bool = True, queue: str | None = None) -> int:
        """As `drain`, but async tasks run on the caller's event loop, and can use what that has opened.

        Args:
            delayed: As for `drain`.
            queue: As for `drain`.
        """
        attempts = 0
        for job in self._due(delayed=delayed, queue=queue):
            attempts += 1
            with job.attempt() as message:
                job.succeed(await call_on_this_loop(self._hooks, message, job.call))
        return attempts

    def _due(self, *, delayed: bool, queue: str | None) -> Iterator[_RecordedJob]:
        states = {"ready", "delayed"} if delayed else {"ready"}
        for rounds in itertools.count():
            flows = list(self._flows.values())
            if rounds >= _ROUNDS_MAX + max((flow.step_count for flow in flows), default=0):
                break
            for flow in flows:
                flow.advance()
            due = [key_group for key_group in self._key_groups(queue) if key_group[0].now.state in states]
            if not due:
                return
            due.sort(key=lambda key_group: (key_group[0].now.until or 0, -key_group[0].priority))
            for key_group in due:
                for job in key_group:
                    if job.now.state in states:  # An earlier job may have cancelled it.
                        job.skip_wait()
                    if job.now.state in states:
                        yield job
                    if job.now.state in UNFINISHED:
                        break
        raise InvalidArgument(
            f"jobs are still being enqueued or retried after {_ROUNDS_MAX} rounds; "
            "if a task repeats itself with a delay, use drain(delayed=False)"
        )

    def _key_groups(self, queue: str | None) -> list[list[_RecordedJob]]:
        """The unfinished jobs, grouped so that each must wait for those before it in its group."""
        by_key: dict[object, list[_RecordedJob]] = {}
        for job in list(self._jobs.values()):
            if job.now.state in UNFINISHED and queue in {None, job.queue_name} and not job.is_remote:
                by_key.setdefault((job.queue_name, job.key or job.id), []).append(job)
        return list(by_key.values())


class RecordingBackend:
    """The `JobBackend` of the testing mode. It keeps jobs in memory, so its coroutines never wait."""

    def __init__(self, settings: Settings, tasks: TaskRegistry, hooks: Hooks) -> None:
        self.recorded = Recorded()
        self.recorded._hooks = hooks  # noqa: SLF001
        self._jobs = self.recorded._jobs  # noqa: SLF001 - the public class hides them from users.
        self._flows = self.recorded._flows  # noqa: SLF001
        self._settings = settings
        self._tasks = tasks
        self.has_keys = False  # Its results are not encrypted.
        self._originals: dict[tuple[str, str], _RecordedJob] = {}
        """By queue and dedup id."""
        self._original_flows: dict[str | None, RecordedFlow] = {}
        self._unique_jobs: dict[object, deque[tuple[UniqueCallProperties, _RecordedJob]]] = defaultdict(
            lambda: deque(maxlen=JOBS_COMPARED_MAX)
        )
        """The latest jobs of each ordered key, or else of each value, newest first."""

    def run(self, work: Coroutine[Any, Any, Result]) -> Result:
        try:
            work.send(None)
        except StopIteration as end:
            result: Result = end.value
            return result
        raise AssertionError("a coroutine of the testing mode has waited")

    async def run_async(self, work: Coroutine[Any, Any, Result]) -> Result:
        return await work

    def _send_on_failure(self, outgoing: OutgoingCall, failure: Failure) -> None:
        bytes_max = call_bytes_max(self.options_of(outgoing.queue_name))
        outgoing = with_failure(outgoing, failure, bytes_max)
        count = len(self._jobs)
        self.run(self.send(outgoing))
        log_on_failure(outgoing, failure.job_id, is_dropped=len(self._jobs) == count)

    def check_size(self, outgoing: OutgoingCall) -> None:
        check_call_size(outgoing, self.options_of(outgoing.queue_name))

    def check_key(self, outgoing: OutgoingCall) -> None:
        if outgoing.checks_key and not uses_keys(self.options_of(outgoing.queue_name)):
            raise ignored_key(outgoing.call.task, outgoing.queue_name)

    def options_of(self, queue_name: str) -> Mapping[str, Any]:
        return self._tasks.new_queue(self._settings, queue_name)

    def may_be_encrypted(self, queue_name: str) -> bool:
        return self._settings.may_be_encrypted(queue_name)

    async def read_options(self, queue_names: Sequence[str]) -> list[Mapping[str, Any] | None]:
        return [None] * len(queue_names)

    async def send_flow(self, plan: FlowPlan, dedup_id: str | None = None) -> RecordedFlow:
        original = self._original_flows.get(dedup_id) if dedup_id else None
        if original is not None and (await original.status()).reason not in UNHANDLED:
            return original
        queue = self._settings.queue(FLOWS_QUEUE)
        flow_id = str(JobId(queue, 0, len(self._flows), ambient.random_hex(16)))
        flow = RecordedFlow(flow_id, plan, send=self._record, send_on_failure=self._send_on_failure)
        self._flows[flow_id] = self._original_flows[dedup_id] = flow
        flow.advance()
        return flow

    async def previous_step(self, flow: InFlow, job_of: JobOf) -> list[Job[Any]]:
        jobs = self._flows[flow["id"]].steps[flow["step"] - 1]
        records = [job.outcome.encode() for job in jobs if job.outcome is not None]
        return [job_of(EndedJob(record, self.find)) for record in records]

    async def is_held_up_by(self, job_id: str, *, running_id: str) -> bool:
        del job_id, running_id  # No wait blocks here.
        return False

    def send_blocking(self, outgoing: OutgoingCall) -> _RecordedJob:
        return self.run(self.send(outgoing))

    async def send(self, outgoing: OutgoingCall) -> _RecordedJob:
        self.check_size(outgoing)
        self.check_key(outgoing)
        if outgoing.unique is not None:
            return self._send_unique(outgoing)
        if outgoing.dedup_id is None:
            return self._record(outgoing)
        shared_id = outgoing.queue_name, outgoing.dedup_id
        original = self._originals.get(shared_id)
        if original is None or (await original.status()).reason in UNHANDLED:
            self._originals[shared_id] = self._record(outgoing)
        return self._originals[shared_id]

    def _send_unique(self, outgoing: OutgoingCall) -> _RecordedJob:
        queue = self._rules(outgoing.queue_name)
        # Coalescing could move the call ahead of another task's job with the same key.
        if may_be_overtaking(self._tasks, outgoing, queue):
            return self._record(outgoing)
        terms = UniqueCallProperties.of(outgoing, queue, ambient.wall_seconds())
        key = outgoing.key if queue.is_ordered else None
        earlier = self._unique_jobs[outgoing.queue_name, key or outgoing.unique]
        # The job whose due time, priority and key suit the call, if any.
        position = choose_job([each for each, _ in earlier], terms, queue)
        if position is not None:
            _, job = earlier[position]
            if job.now.state in _WAITING and not has_been_run_early(job.now, terms):
                return job
        job = self._record(outgoing)
        earlier.appendleft((terms, job))
        return job

    def _rules(self, queue_name: str) -> QueueRules:
        options = self._tasks.new_queue(self._settings, queue_name)
        delay = duration_us(options.get("delay") or 0, "delay") / SECOND
        return QueueRules(is_ordered=options.get("ordering") == "key", delay=delay)

    def _record(self, outgoing: OutgoingCall) -> _RecordedJob:
        call = decode(outgoing.body)
        task = self._tasks.sender_of(outgoing.queue_name, call.task)
        if not task.is_remote:
            with suppress(InvalidCall):  # An `on_failure` may get a value that has become invalid.
                call = self._tasks.read(call)
        assert call.id is not None
        options = self._tasks.new_queue(self._settings, outgoing.queue_name)
        job_id = JobId(self._settings.queue(outgoing.queue_name), 0, len(self._jobs), call.id)
        limits = filter(None, (task.options.delivery_limit, options["delivery_limit"]))
        job = self._jobs[str(job_id)] = _RecordedJob(
            job_id,
            outgoing,
            task,
            min(limits, default=0),
            tasks=self._tasks,
            backend=lambda: self,
            send_on_failure=self._send_on_failure,
            discards_expired=options.get("on_expiry") == "discard",
            can_run_early=options.get("ordering") != "timestamp" and options.get("semantics") != "sqs",
        )
        self.recorded.calls.append(
            RecordedCall(
                task=call.task,
                args=call.args,
                kwargs=call.kwargs,
                id=job.id,
                queue=outgoing.queue_name,
                priority=call.priority,
                key=outgoing.key,
                delay=outgoing.delay,
                deliver_at=call.run_after,
            )
        )
        return job

    async def send_many(self, calls: Sequence[OutgoingCall]) -> list[_RecordedJob]:
        """Record the calls in their order. `Batch.add` has checked them."""
        original_of: dict[int, int] = {}
        for queue_name in {call.queue_name for call in calls}:
            own = {position: call for position, call in enumerate(calls) if call.queue_name == queue_name}
            original_of |= originals_in_batch(own, self._rules(queue_name), ambient.wall_seconds())
        jobs: list[_RecordedJob] = []
        for position, call in enumerate(calls):
            original = original_of[position]
            jobs.append(await self.send(call) if original == position else jobs[original])
        return jobs

    async def find(self, job_id: str) -> _RecordedJob | RecordedFlow:
        job_id = str(JobId.parse(job_id))
        job = self._jobs.get(job_id) or self._flows.get(job_id)
        if job is None:
            raise not_found(job_id)
        return job


def _nack_for(error: BaseException) -> NackOptions:
    if isinstance(error, Retry):
        return NackOptions(delay=error.delay, reason=describe(error), count=error.count, reject=False)
    return NackOptions(delay=0, reason=describe(error), count=True, reject=True)
