"""One simulated program: it runs activities on a new client, checks their errors, cancels some, and closes.

An *activity* is one thing that the program does with its client. It ends at its first error, or when it is cancelled.
A call's mutable arguments are overwritten at the first moment at which a program could reuse them.
"""

import asyncio
import random
import types
from collections.abc import Awaitable, Callable, Coroutine, Generator, Iterator, Sequence
from contextlib import AsyncExitStack, contextmanager, suppress
from functools import partial
from typing import Any, Final, NamedTuple, TypeVar

from raftq import errors
from raftq.base.task_groups import finish_all, together
from raftq.client.client import AsyncClient
from raftq.client.consuming.consumer import Consumer
from raftq.client.message import Message
from raftq.client.producing.producer import Producer
from raftq.client.transactions.transaction import Transaction
from raftq.errors import Conflict, MessageTooLarge, RaftqError, StaleReceipt
from raftq.sim.programs import program_model
from raftq.sim.programs.program_model import (
    EVENTS,
    JOBS,
    LIMITED,
    LOW_LIMIT_BYTES,
    RECREATED,
    RESULTS,
    VISIBILITY_SECONDS,
    ClientModel,
    Disruption,
    GivenMessage,
    ProducerHistory,
    Submission,
    check_flushed,
)

Activity = Callable[["ClientProgram"], Awaitable[None]]

UNAVAILABLE: Final = (
    errors.Timeout,
    errors.ConnectionFailed,
    errors.NoQuorum,
    errors.Busy,
    errors.StorageFull,
    errors.ReplicaDamaged,
    errors.SessionExpired,
)
_DELIVERY_ENDED: Final = (errors.StaleReceipt, errors.TransactionAborted)
_CLOSED: Final = (errors.ConnectionFailed, errors.InvalidArgument, *_DELIVERY_ENDED)

BURST_SECONDS: Final = 0.2
"""The time between a program's bursts of activities."""
BURSTS: Final = 3
HANG_SECONDS: Final = 60
"""Far longer than all calls of an activity may take together."""
_CANCEL_ONE_IN: Final = 5
_KEYS: Final = tuple(b"key-%d" % number for number in range(8))
_FIRST_TIMESTAMP: Final = 1_700_000_000.0

Result = TypeVar("Result")

_WRONG_NUMBER: Final = 999_999

_TARGETS: Final = (EVENTS, EVENTS, EVENTS, JOBS, LIMITED, LIMITED, *RECREATED)
_WAIT_SECONDS: Final = 0.2
_POLL_SECONDS: Final = 0.1
_HOLD_SECONDS: Final = (0.1, 0.1, 0.5, 2.5 * VISIBILITY_SECONDS)
"""The last is enough for a delivery to expire, and for the longest overlap of two holders after that."""
_UNWRITTEN_VERSION: Final = 1_000_000


def draw_pause(choose: random.Random) -> float:
    """Draw seconds, with equal chances for each order of magnitude from a packet's delay to a third of a second."""
    return float(10 ** choose.uniform(-4, -0.5))


class ProgramCall(NamedTuple):
    """A call. If it belongs to a producer, that was opened when the call `began`."""

    name: str
    queue: str
    messages: Sequence[GivenMessage]
    began: float


class ClientProgram:
    """A client, and what its activities share. Without `reuses_buffers`, only its dicts are mutable."""

    def __init__(
        self,
        client: AsyncClient,
        model: ClientModel,
        choose: random.Random,
        *,
        reuses_buffers: bool,
        has_versions: bool,
    ) -> None:
        self.client = client
        self.model = model
        self.choose = choose
        self.has_versions = has_versions
        """Whether the cluster's feature level allows `expected_versions`."""
        self.producers: list[program_model.ProducerHistory] = []
        self.warnings: list[program_model.FailureCount] = []
        self.is_closing = False
        self._has_close_raised = False
        self.began = model.now()
        self._reuses_buffers = reuses_buffers
        self._flushes_on_close = choose.randrange(4) > 0

    # --- Messages ------------------------------------------------------------------------------

    def draw_messages(self, call: str, queue: str, count: int, *, key: bytes | None = None) -> list[GivenMessage]:
        choose = self.choose
        keys = choose.choice(((None,), _KEYS, _KEYS, (None, *_KEYS)))
        has_headers = choose.randrange(4) > 0
        has_timestamps = "append" not in call and choose.randrange(4) == 0
        messages = []
        for _ in range(count):
            number = len(self.model.messages)
            sizes = (10, 10, LOW_LIMIT_BYTES, LOW_LIMIT_BYTES + 1) if queue == LIMITED else (10,)
            message = GivenMessage(
                call,
                queue,
                body=(b"%d" % number).ljust(choose.choice(sizes), b"."),
                key=key or choose.choice(keys),
                headers={"customer": f"c{number}", "number": number} if has_headers else {},
                timestamp=_FIRST_TIMESTAMP + number if has_timestamps else None,
            )
            self.model.messages[message.body] = message
            messages.append(message)
        return messages

    def arguments_of(self, message: GivenMessage) -> dict[str, Any]:
        """Return new arguments for `send` or `submit`."""
        body = self._buffer(message.body)
        arguments = {"body": body, "key": message.key, "headers": dict(message.headers)}
        if message.timestamp is not None:
            arguments["timestamp"] = message.timestamp
        return arguments

    def columns_of(self, messages: Sequence[GivenMessage]) -> dict[str, Any]:
        """Return new arguments for `send_many` or `append`. The messages may get the first one's headers."""
        column = list if self._reuses_buffers else tuple
        columns: dict[str, Any] = {"bodies": column(self._buffer(each.body) for each in messages)}
        if any(each.key for each in messages):
            columns["keys"] = column(each.key for each in messages)
        if messages[0].timestamp is not None:
            columns["timestamp"] = column(each.timestamp for each in messages)
        if self.choose.randrange(2):
            columns["headers"] = column(dict(each.headers) for each in messages)
        elif messages[0].headers:
            columns["headers"] = dict(messages[0].headers)
            for message in messages:
                message.headers = messages[0].headers
        return columns

    def _buffer(self, body: bytes) -> object:
        if not self._reuses_buffers:
            return body
        return self.choose.choice((body, bytearray(body), memoryview(bytearray(body))))

    # --- Calls ---------------------------------------------------------------------------------

    @contextmanager
    def calling(
        self, name: str, queue: str, messages: Sequence[GivenMessage] = (), *, opened: float | None = None
    ) -> Iterator[float]:
        """Yield the time, and check the block's error before it is raised. A producer passes `opened`."""
        began = self.model.now()
        self.model.counters[f"program {name}"] += 1
        try:
            yield began
        except RaftqError as error:
            call = ProgramCall(name, queue, messages, opened or began)
            self._check_error(call, error, is_interrupted=self.is_closing)
            raise

    def _check_error(self, call: ProgramCall, error: RaftqError, *, is_interrupted: bool) -> None:
        model = self.model
        model.counters[f"program {type(error).__name__} {error.outcome}"] += 1
        model.failed(call.messages, error)
        explained: tuple[type[RaftqError], ...] = _CLOSED if is_interrupted else ()
        if model.worst_since(self.began) is not Disruption.NONE:
            explained += UNAVAILABLE + _DELIVERY_ENDED
        if isinstance(error, errors.QueueNotFound):
            # An append that a deleted queue may have stored must not be repeated in its successor.
            is_in_doubt = call.name == "append" and error.outcome == "unknown"
            began = self.began if is_in_doubt else call.began
            model.check_missing(call.queue, f"a call of {call.name}", began)
        elif isinstance(error, errors.MessageTooLarge):
            model.check_too_large(call.messages, self.began - BURST_SECONDS)
        elif not isinstance(error, explained):
            rule = f"unexplained {type(error).__name__}"
            model.report(rule, f"{call.name} on {call.queue}: {error}")

    # --- The program's life --------------------------------------------------------------------

    async def run(self, activities: Sequence[Activity]) -> None:
        """Run bursts of activities, and close the client during or after the last one."""
        choose = self.choose
        tasks = []
        for burst in range(choose.choice((1, BURSTS, BURSTS))):
            if burst:
                await asyncio.sleep(BURST_SECONDS)
            copies = [each for each in activities for _ in range(choose.randint(2, 3))]
            choose.shuffle(copies)
            tasks += [asyncio.create_task(self._perform(activity)) for activity in copies]
        if choose.randrange(2):
            await together(tasks)
        else:
            await asyncio.sleep(draw_pause(choose))
        await together(self._close() for _ in range(choose.choice((1, 1, 2))))
        await together(tasks)
        self._check_submissions()
        program_model.check_warnings(self.model, self.producers, self.warnings)
        if self._flushes_on_close:
            program_model.check_raised(self.model, self.producers, has_raised=self._has_close_raised)

    async def _perform(self, activity: Activity) -> None:
        choose = self.choose
        if choose.randrange(3) == 0:
            await asyncio.sleep(draw_pause(choose) / 10)
        is_cancelled = choose.randrange(_CANCEL_ONE_IN) == 0
        try:
            async with asyncio.timeout(draw_pause(choose) if is_cancelled else HANG_SECONDS):
                with suppress(RaftqError):  # `calling` has checked it.
                    await activity(self)
        except TimeoutError:
            self.model.counters["program cancellations"] += 1
            if not is_cancelled:
                self.model.report("hang", f"{activity.__name__} does not end")
        except asyncio.CancelledError:
            task = asyncio.current_task()
            if task is not None and task.cancelling():
                raise  # Another activity has crashed.
            self.model.report("stray cancellation", f"nobody has cancelled {activity.__name__}")

    async def _close(self) -> None:
        self.is_closing = True
        self.model.counters["program close"] += 1
        if self.choose.randrange(_CANCEL_ONE_IN) == 0:
            if await self._close_within(draw_pause(self.choose) / 10):
                return
            self._flushes_on_close = False  # A cancelled close may give up what is buffered.
        if not await self._close_within(HANG_SECONDS):
            self.model.report("hang", "close does not end")

    async def _close_within(self, seconds: float) -> bool:
        try:
            async with asyncio.timeout(seconds):
                await self.client.close(flush=self._flushes_on_close)
        except ExceptionGroup:
            self._has_close_raised = True
        except RaftqError as error:
            self.model.report("close raised", repr(error))
        except TimeoutError:
            return False
        program_model.check_closed(self.model, self.producers)
        return True

    def _check_submissions(self) -> None:
        for producer in self.producers:
            self.model.ordered.append([each.message for each in producer.submissions])
            for submission in producer.submissions:
                messages = [submission.message]
                if error := submission.error:
                    call = ProgramCall("submit", producer.queue, messages, producer.opened)
                    is_owed = self._flushes_on_close and submission.is_before_close
                    self._check_error(call, error, is_interrupted=not is_owed)
                elif submission.pending.done():
                    receipts = [submission.pending.result()]
                    self.model.acknowledged(messages, receipts, submission.began)
                else:
                    self.model.report("hang", f"{submission.message} never gets a result")


@types.coroutine
def overwriting(
    method: Callable[..., Coroutine[Any, Any, Result]], *arguments: object, **options: object
) -> Generator[Any, None, Result]:
    """Await the method, and overwrite its arguments as soon as it has ended or first suspended.

    A callback would come too late: a task that the call has started could copy the arguments before it.
    """
    call = method(*arguments, **options)
    given = [*arguments, *options.values()]
    resume: Callable[[], object] = partial(call.send, None)
    while True:
        try:
            awaited = resume()
        except StopIteration as end:
            result: Result = end.value
            return result
        finally:
            while given:
                _overwrite(given.pop())
        try:
            yield awaited
        except BaseException as error:
            resume = partial(call.throw, error)
        else:
            resume = partial(call.send, None)


def _overwrite(value: object) -> None:
    """Put in wrong values of valid types, which the client would store instead of refusing them."""
    if isinstance(value, (bytearray, memoryview)):
        value[:] = b"!" * len(value)
    elif isinstance(value, dict):
        for name, old in value.items():
            value[name] = "overwritten" if isinstance(old, str) else _WRONG_NUMBER
    elif isinstance(value, list):
        for item in value:
            _overwrite(item)
        value[:] = value[-1:] * len(value)


class _AbortError(Exception):
    """A program's own error, which ends a block."""


# --- Sending -----------------------------------------------------------------------------------


async def send(program: ClientProgram) -> None:
    queue = program.choose.choice(_TARGETS)

    async def send_one(message: GivenMessage) -> None:
        with program.calling("send", queue, [message]) as began:
            receipt = await overwriting(program.client.send, queue, **program.arguments_of(message))
        program.model.acknowledged([message], [receipt], began)

    messages = program.draw_messages("send", queue, program.choose.randint(1, 3))
    await finish_all(map(send_one, messages))


async def send_many(program: ClientProgram) -> None:
    queue = program.choose.choice(_TARGETS)
    messages = program.draw_messages("send_many", queue, program.choose.randint(2, 6))
    columns = program.columns_of(messages)
    with program.calling("send_many", queue, messages) as began:
        receipts = await overwriting(program.client.send_many, queue, **columns)
    program.model.acknowledged(messages, receipts, began)
    program.model.ordered.append(messages)


async def produce(program: ClientProgram) -> None:
    """Use a producer from two tasks. Then leave its block, with or without an error, or leave it open."""
    choose = program.choose
    history = ProducerHistory(choose.choice(_TARGETS), program.model.now())
    program.producers.append(history)
    name = choose.choice((None, None, None, f"only-{choose.getrandbits(64)}"))
    linger = choose.choice((None, 0.01, 5))
    window = choose.choice((1, 16))
    block = AsyncExitStack()
    with program.calling("open", history.queue):
        producer = program.client.producer(history.queue, name=name, linger=linger, window=window)
        await block.enter_async_context(producer)
    uses = (_submit, choose.choice((_submit, _submit, _send_through)))
    await finish_all(use(program, producer, history) for use in uses)
    ending = choose.choice(("leave", "raise", "stay open", "stay open"))
    if ending == "leave":
        await _flush(program, history, block.aclose)
    elif ending == "raise":
        with suppress(_AbortError):
            async with block:
                raise _AbortError


async def _submit(program: ClientProgram, producer: Producer, history: ProducerHistory) -> None:
    choose = program.choose
    for message in program.draw_messages("submit", history.queue, choose.randint(1, 4)):
        calling = program.calling("submit", history.queue, [message], opened=history.opened)
        with suppress(MessageTooLarge), calling as began:
            pending = await overwriting(producer.submit, **program.arguments_of(message))
            submission = Submission(message, pending, began, is_before_close=not program.is_closing)
            history.submissions.append(submission)
        if choose.randrange(4) == 0:
            await asyncio.sleep(draw_pause(choose))
    if choose.randrange(4) == 0:
        await _flush(program, history, producer.flush)


async def _send_through(program: ClientProgram, producer: Producer, history: ProducerHistory) -> None:
    count = program.choose.choice((1, 4))
    call = "producer.send" if count == 1 else "producer.send_many"
    messages = program.draw_messages(call, history.queue, count)
    with program.calling(call, history.queue, messages, opened=history.opened) as began:
        if count == 1:
            receipts = [await overwriting(producer.send, **program.arguments_of(messages[0]))]
        else:
            receipts = list(await overwriting(producer.send_many, **program.columns_of(messages)))
    program.model.acknowledged(messages, receipts, began)


async def _flush(program: ClientProgram, history: ProducerHistory, flush: Callable[[], Awaitable[None]]) -> None:
    # A close that began first may have reported the failures already.
    owed = [] if program.is_closing else list(history.submissions)
    try:
        with program.calling("flush", history.queue, opened=history.opened):
            await flush()
    except ExceptionGroup:
        history.flush_raised(is_closing=program.is_closing)
    check_flushed(program.model, owed)


# --- Appends and transactions ------------------------------------------------------------------


async def append(program: ClientProgram) -> None:
    """Append with a new key, so that the result of a condition on its version is known."""
    choose, model = program.choose, program.model
    queue = choose.choice((RESULTS, RESULTS, LIMITED, LIMITED, RECREATED[0]))
    key = choose.randbytes(8)
    messages = program.draw_messages("append", queue, choose.randint(1, 3), key=key)
    model.atomic.append(messages)
    model.ordered.append(messages)
    columns = program.columns_of(messages)
    version = None
    if queue == RESULTS and program.has_versions:
        version = choose.choice((None, None, _UNWRITTEN_VERSION))
        columns["expected_versions"] = {key: version}
    with program.calling("append", queue, messages) as began:
        try:
            receipts = await overwriting(program.client.append, queue, **columns)
        except Conflict as conflict:
            if version is None:
                raise
            model.failed(messages, conflict)
            return
    if version is not None:
        model.report("condition ignored", f"{messages[0]} was acknowledged")
    model.acknowledged(messages, receipts, began)


async def transact(program: ClientProgram) -> None:
    """Send and append in a transaction, which may also acknowledge jobs, and may be aborted."""
    choose, model = program.choose, program.model
    queue = choose.choice((RESULTS, RESULTS, LIMITED))
    (sent,) = program.draw_messages("transaction.send", queue, 1)
    appended = program.draw_messages("transaction.append", queue, 2, key=b"appended")
    takes_jobs = queue == RESULTS and choose.randrange(3) > 0
    # Any other key could select a partition in another group.
    sent.key = None if takes_jobs else appended[0].key
    messages = [sent] if takes_jobs else [sent, *appended]
    model.atomic.append(messages)
    sent.outcome = "not_applied"
    with suppress(_AbortError), program.calling("transaction", queue, messages) as began:
        async with program.client.transaction() as transaction:
            if takes_jobs:
                await _take_jobs(program, transaction, sent)
            await overwriting(transaction.send, queue, **program.arguments_of(sent))
            if not takes_jobs:
                await overwriting(transaction.append, queue, **program.columns_of(appended))
            if choose.randrange(6) == 0:
                raise _AbortError
            sent.outcome = "unknown"
        model.acknowledged(messages, transaction.receipts, began)


async def _take_jobs(program: ClientProgram, transaction: Transaction[Message], result: GivenMessage) -> None:
    jobs = await transaction.receive(JOBS, max_messages=2)
    program.model.delivered(jobs)
    for job in jobs:
        program.model.begin_ack(job, result)
    await overwriting(transaction.ack, list(jobs))


# --- Receiving ---------------------------------------------------------------------------------


async def receive(program: ClientProgram) -> None:
    wait = program.choose.choice((0, _WAIT_SECONDS))
    with program.calling("receive", JOBS):
        jobs = await program.client.receive(JOBS, max_messages=3, wait=wait)
        program.model.delivered(jobs)
        more = await program.client.receive(JOBS)  # It may be of another group.
        program.model.delivered(more)
    jobs += more
    if jobs and program.choose.randrange(4):
        await _acknowledge(program, jobs)
    elif jobs:
        with program.calling("nack", JOBS):
            await overwriting(program.client.nack, jobs)


async def _acknowledge(program: ClientProgram, jobs: Sequence[Message]) -> None:
    acks = {job.receipt: program.model.begin_ack(job) for job in jobs}
    try:
        with program.calling("ack", JOBS):
            await overwriting(program.client.ack, list(jobs))
    except RaftqError as error:
        for receipt in error.failed or acks:
            acks[receipt].outcome = error.outcome
        raise
    for ack in acks.values():
        ack.outcome = "stored"


async def consume(program: ClientProgram) -> None:
    """Acknowledge a few jobs, and close the consumer or leave that to the client."""
    choose, model = program.choose, program.model
    with program.calling("consumer", JOBS):
        consumer = await program.client.consumer(JOBS, prefetch=choose.choice((1, 3))).open()
        acks = []
        for _ in range(choose.randint(1, 3)):
            job = await _next_job(program, consumer)
            if job is None:
                break
            acks.append(model.begin_ack(job))
            await job.ack()
            with suppress(StaleReceipt):
                await job.nack()
                model.report("second settlement", f"{job!r} was nacked after its ack")
        if choose.randrange(2):
            await consumer.flush()
            for ack in acks:
                ack.outcome = "stored"
        if choose.randrange(4):
            await consumer.close()


async def hold(program: ClientProgram) -> None:
    """Work on a job until it is done or lost."""
    model = program.model
    with program.calling("hold", JOBS) as began:
        async with program.client.consumer(JOBS, prefetch=1) as consumer:
            job = await _next_job(program, consumer)
            if job is None:
                return
            try:
                async with job.cancel_if_lost():
                    await _work_on(program, job)
            except StaleReceipt as error:
                model.counters["lost jobs of programs"] += 1
                is_explained = program.is_closing or model.worst_since(began) is Disruption.OUTAGE
                if not (job.is_lost and is_explained):
                    model.report("false loss", str(error))
            else:
                model.begin_ack(job)
                await job.ack()


async def _work_on(program: ClientProgram, job: Message) -> None:
    model = program.model
    until = model.now() + program.choose.choice(_HOLD_SECONDS)
    while model.now() < until:
        was_lost = job.is_lost
        if not was_lost:
            model.check_held(job)
        await asyncio.sleep(_POLL_SECONDS)
        if was_lost:
            model.report("not cancelled", f"the work on the lost {job!r} goes on")


async def _next_job(program: ClientProgram, consumer: Consumer[Message]) -> Message | None:
    try:
        async with asyncio.timeout(_WAIT_SECONDS):
            job = await anext(consumer)
    except TimeoutError, StopAsyncIteration:
        return None
    program.model.delivered([job])
    return job


# --- Queues ------------------------------------------------------------------------------------


async def list_queues(program: ClientProgram) -> None:
    with program.calling("list_queues", EVENTS) as began:
        queues = await program.client.list_queues()
    program.model.check_listing({queue.name: queue.id for queue in queues}, began)


async def look_up(program: ClientProgram) -> None:
    """Make a call whose only interest is whether it finds a recreated queue."""
    client = program.client
    calls: dict[str, Callable[[str], Awaitable[object]]] = {
        "get_queue": client.get_queue,
        "describe_queue": client.describe_queue,
        "queue_stats": client.queue_stats,
        "dead_letters": client.dead_letters,
        "receive": client.receive,
        "partition_of": partial(client.partition_of, key=b"key"),
    }
    name = program.choose.choice(list(calls))
    queue = program.choose.choice(RECREATED)
    with program.calling(name, queue):
        await calls[name](queue)


ACTIVITIES: Final[tuple[Activity, ...]] = (
    send,
    send_many,
    produce,
    append,
    transact,
    receive,
    consume,
    hold,
    list_queues,
    look_up,
)
