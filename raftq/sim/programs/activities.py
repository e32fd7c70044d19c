"""What a simulated program does with its client. An activity ends at its first error, or when it is cancelled."""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AsyncExitStack, suppress
from functools import partial
from typing import Final

from raftq.base.task_groups import finish_all
from raftq.client.consuming.consumer import Consumer
from raftq.client.message import Message
from raftq.client.producing.producer import Producer
from raftq.client.transactions.transaction import Transaction
from raftq.errors import Conflict, MessageTooLarge, RaftqError, StaleReceipt
from raftq.sim.programs.arguments import overwriting
from raftq.sim.programs.closing import ProducerHistory, Submission, check_flushed
from raftq.sim.programs.model import (
    EVENTS,
    JOBS,
    LIMITED,
    RECREATED,
    RESULTS,
    VISIBILITY_SECONDS,
    Disruption,
    GivenMessage,
)
from raftq.sim.programs.program import Activity, ClientProgram, draw_pause

_TARGETS: Final = (EVENTS, EVENTS, EVENTS, JOBS, LIMITED, LIMITED, *RECREATED)
_WAIT_SECONDS: Final = 0.2
_POLL_SECONDS: Final = 0.1
_HOLD_SECONDS: Final = (0.1, 0.1, 0.5, 2.5 * VISIBILITY_SECONDS)
"""The last is enough for a delivery to expire, and for the longest overlap of two holders after that."""
_UNWRITTEN_VERSION: Final = 1_000_000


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
