"""Measures the CPU that a message costs in whole applications, for `raftq bench applications`.

The workloads are single SQS requests, a transaction for each message, and saves of the `eventsourcing` library.

A *variant* is one way to do the work: with raftq, or with what it is compared with. In a *turn*, it handles a fixed
number of messages, and then checks that each has arrived. The variants alternate, so that each round has a pair.
"""

import asyncio
import os
import secrets
import shlex
import sqlite3
import sys
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager, closing
from dataclasses import dataclass
from functools import partial
from importlib.util import find_spec
from pathlib import Path
from typing import Any, Final, NamedTuple

from raftq.bench.brokers.broker_processes import BrokerProcesses, costs_of, free_ports
from raftq.bench.brokers.driver import HOST
from raftq.bench.brokers.elasticmq import ElasticMQ, SqsConnection, serves_sqs
from raftq.bench.brokers.raftq_client import Raftq
from raftq.bench.client_tasks import background, in_batches
from raftq.bench.optional_packages import library
from raftq.bench.result_rows import CaseSummary, Measurement, Ratio, Row, Stopwatch, row_of
from raftq.client.client import AsyncClient
from raftq.client.message import Message
from raftq.errors import RaftqError

OURS: Final = "raftq"
FIGURE: Final = "cpu_us_per_message"
BODY_BYTES: Final = 100

_SETTLE_SECONDS: Final = 0.2
"""Servers finish the work of a turn's preparation in this time, so that it is not counted."""
_STALL_SECONDS: Final = 60.0
_STALL_SECONDS_PER_MESSAGE: Final = 0.1

SQS_CASE: Final = "sqs-singles"
SENDERS: Final = 16
WORKERS: Final = 16

_POLL_SECONDS: Final = 20
_VISIBILITY_SECONDS: Final = 600
"""No message is delivered twice because a busy machine has stalled its worker."""
_DEPTHS: Final = ("ApproximateNumberOfMessages", "ApproximateNumberOfMessagesNotVisible")
_EMPTY_SECONDS: Final = 10.0
"""The counts of SQS are approximate, so they get this long to reach 0."""

_WARM_UP_SECONDS: Final = 90.0
_WARM_UP_MESSAGES: Final = 4_000
_WARM_JIT_SHARE: Final = 0.05
_WARM_GAIN: Final = 0.05
"""A JVM is warm once its compilers use this share of a core, and a turn gains less than this."""

TRANSACTIONS_CASE: Final = "transactions"
TASKS: Final = 64

_SOURCE: Final = "source"
_TARGET: Final = "target"
_RECEIVE_MESSAGES: Final = 10
_BULK_MESSAGES: Final = 1_000
_WAIT_SECONDS: Final = 5

_Forward = Callable[[AsyncClient, list[Message]], Awaitable[None]]

EVENT_SAVES_CASE: Final = "event-saves"
THREADS: Final = 16


class TurnCosts(NamedTuple):
    """What one turn has cost."""

    client: Measurement
    server_cpu_seconds: float
    compiler_cpu_seconds: float | None = None
    """A JVM's JIT compilers used this much more. It is left out, because it ends in time."""


class Variant(NamedTuple):
    """One way to do a workload."""

    name: str
    turn: Callable[[int], Awaitable[TurnCosts]]
    """Handles this many messages. It raises RaftqError if the result is wrong."""
    version: str = ""
    counts_client: bool = True
    """False if the client is only a load generator, whose cost is not the product's."""


@dataclass(frozen=True, kw_only=True)
class ApplicationBenchPlan:
    """What to measure, and where to report it."""

    messages: int
    rounds: int
    has_peers: bool
    """Whether other products are measured too."""
    begin: Callable[[str], None]
    add: Callable[[Row], None]

    def skip(self, case: str, variant: str, reason: str) -> None:
        self.add({"case": case, "variant": variant, "not_measured": reason})


async def metered(work: Callable[[], Awaitable[object]], messages: int, servers: Sequence[int]) -> TurnCosts:
    """Do the work, and measure this process, and the `servers` with their child processes.

    Raises: RaftqError if it does not end, as when a message is lost.
    """
    await asyncio.to_thread(os.sync)
    await asyncio.sleep(_SETTLE_SECONDS)
    seconds = _STALL_SECONDS + messages * _STALL_SECONDS_PER_MESSAGE
    before = costs_of(servers)
    watch = Stopwatch()
    try:
        async with asyncio.timeout(seconds):
            await work()
    except TimeoutError as error:
        raise RaftqError(f"{messages} messages were not handled in {seconds:.0f} s") from error
    client = watch.measured(messages, messages * BODY_BYTES)
    return TurnCosts(client, costs_of(servers).since(before).cpu_seconds)


def numbered_body(number: int) -> str:
    return str(number).zfill(BODY_BYTES)


def check_each_once(bodies: Iterable[str | bytes], messages: int) -> None:
    """Check that these are the `numbered_body` of each message, once and in any order. Raises: RaftqError."""
    numbers = [int(body) for body in bodies]
    if sorted(numbers) != list(range(messages)):
        missing = len(set(range(messages)).difference(numbers))
        raise RaftqError(
            f"the result is wrong: {len(numbers)} messages arrived in place of {messages}, and {missing} are missing"
        )


async def take_turns(case: str, variants: Sequence[Variant], plan: ApplicationBenchPlan) -> None:
    """Give each variant a turn that warms it up, and then one in each round."""
    for variant in variants:
        plan.begin(f"{case}: warming up {variant.name}")
        await variant.turn(max(plan.messages // 4, 1))
    for number in range(plan.rounds):
        first = number % len(variants)
        for variant in (*variants[first:], *variants[:first]):
            plan.begin(f"{case}, round {number + 1}: {variant.name}")
            spent = await variant.turn(plan.messages)
            plan.add({"case": case, "round": number} | _row(variant, spent))


def _row(variant: Variant, spent: TurnCosts) -> Row:
    client = spent.client
    cpu_seconds = spent.server_cpu_seconds
    if variant.counts_client:
        cpu_seconds += client.client_cpu_seconds
    row = {"variant": variant.name, "version": variant.version} | row_of(client)
    row["server_us_per_message"] = round(spent.server_cpu_seconds / client.messages * 1e6, 1)
    row[FIGURE] = round(cpu_seconds / client.messages * 1e6, 1)
    if spent.compiler_cpu_seconds is not None:
        row["jit_share"] = round(spent.compiler_cpu_seconds / client.seconds, 2)
    return row


class VariantSummary(NamedTuple):
    """The rounds of one variant of one workload."""

    case: str
    variant: str
    rounds: CaseSummary
    ratio: Ratio | None
    """The figure of raftq divided by this variant's. None for raftq itself."""


def summarise_variants(rows: Sequence[Row]) -> list[VariantSummary]:
    """Summarise the rounds of each variant: by workload in the order of the rows, and with raftq first."""
    by_case: dict[str, dict[str, list[Row]]] = {}
    for row in rows:
        variants = by_case.setdefault(row["case"], {OURS: []})
        variants.setdefault(row["variant"], []).append(row)
    summaries = []
    for case, variants in by_case.items():
        ours = CaseSummary(variants.pop(OURS))
        summaries.append(VariantSummary(case, OURS, ours, ratio=None))
        for variant, its_rows in variants.items():
            theirs = CaseSummary(its_rows)
            summaries.append(VariantSummary(case, variant, theirs, ours.ratio(theirs, FIGURE)))
    return summaries


class _Endpoint(NamedTuple):
    port: int
    servers: Sequence[int]
    """The processes that serve it."""


async def measure_sqs(nodes: Raftq, directory: Path, plan: ApplicationBenchPlan) -> None:
    """Benchmarks single SQS requests through raftq's gateway and to ElasticMQ (`raftq bench applications`).

    In each turn (one timed run of one server), 16 senders send, and 16 workers receive with long polls and delete.
    The figure is the CPU of the servers: the gateway and three nodes, or ElasticMQ. The client is a minimal
    load generator, because an SDK in Python would take the cores from the servers.
    """
    async with AsyncExitStack() as stack:
        gateway = await stack.enter_async_context(_gateway(nodes, directory))
        variants = [Variant(OURS, partial(_sqs_turn, gateway), nodes.version, counts_client=False)]
        if plan.has_peers and (missing := ElasticMQ.missing()):
            command = shlex.join(ElasticMQ.install_command())
            reason = f"not installed: {', '.join(missing)}; with Java and Maven, run: {command}"
            plan.skip(SQS_CASE, ElasticMQ.name, f"{reason} (or add --install)")
        elif plan.has_peers:
            peer = ElasticMQ()
            stack.callback(peer.stop)
            plan.begin(f"{SQS_CASE}: waiting for the JIT compiler of {peer.name}")
            await peer.start(directory)
            await _warm_up(peer)
            turn = partial(_peer_turn, peer)
            variants.append(Variant(peer.name, turn, peer.version, counts_client=False))
        await take_turns(SQS_CASE, variants, plan)


@asynccontextmanager
async def _gateway(nodes: Raftq, directory: Path) -> AsyncIterator[_Endpoint]:
    [port] = await free_ports(1)
    command = [sys.executable, "-m", "raftq", "gateway", "--url", nodes.url]
    children = BrokerProcesses(directory)
    try:
        children.start("gateway", [*command, "--listen", f"{HOST}:{port}"], {})
        await children.until(partial(serves_sqs, port))
        yield _Endpoint(port, [children.process_id("gateway"), *nodes.process_ids()])
    finally:
        children.kill_all()


async def _warm_up(peer: ElasticMQ) -> None:
    deadline = time.monotonic() + _WARM_UP_SECONDS
    least_cpu_seconds = float("inf")
    while time.monotonic() < deadline:
        spent = await _peer_turn(peer, _WARM_UP_MESSAGES)
        jit_share = (spent.compiler_cpu_seconds or 0) / spent.client.seconds
        has_gained = spent.server_cpu_seconds < (1 - _WARM_GAIN) * least_cpu_seconds
        if jit_share < _WARM_JIT_SHARE and not has_gained:
            return
        least_cpu_seconds = min(least_cpu_seconds, spent.server_cpu_seconds)


async def _peer_turn(peer: ElasticMQ, messages: int) -> TurnCosts:
    before = peer.compiler_seconds()
    spent = await _sqs_turn(_Endpoint(peer.port, peer.process_ids()), messages)
    compiling = peer.compiler_seconds() - before
    return TurnCosts(spent.client, max(spent.server_cpu_seconds - compiling, 0), compiling)


async def _sqs_turn(endpoint: _Endpoint, messages: int) -> TurnCosts:
    """Measure one turn. It has a new queue, because the last turn's abandoned polls could take messages."""
    with closing(SqsConnection(endpoint.port)) as sqs:
        created = await sqs.call(
            "CreateQueue",
            QueueName=f"singles-{secrets.token_hex(4)}",
            Attributes={"VisibilityTimeout": str(_VISIBILITY_SECONDS)},
        )
    load = _SqsLoad(endpoint.port, created["QueueUrl"], messages)
    spent = await metered(load.run, messages, endpoint.servers)
    check_each_once(load.deleted, messages)
    with closing(SqsConnection(endpoint.port)) as sqs:
        await _check_empty(sqs, created["QueueUrl"])
        await sqs.call("DeleteQueue", QueueUrl=created["QueueUrl"])
    return spent


async def _check_empty(sqs: SqsConnection, url: str) -> None:
    """Check that no deleted message is still in the queue. Raises: RaftqError."""
    deadline = time.monotonic() + _EMPTY_SECONDS
    while True:
        reply = await sqs.call("GetQueueAttributes", QueueUrl=url, AttributeNames=_DEPTHS)
        left = sum(int(reply["Attributes"][name]) for name in _DEPTHS)
        if not left:
            return
        if time.monotonic() > deadline:
            raise RaftqError(f"the result is wrong: {left} deleted messages are still in the queue")
        await asyncio.sleep(0.1)


class _SqsLoad:
    """The senders and workers of one turn. Each has a connection of its own."""

    def __init__(self, port: int, url: str, messages: int) -> None:
        self._port = port
        self._url = url
        self._messages = messages
        self.deleted: list[str] = []
        """The bodies of the messages that the workers have deleted."""

    async def run(self) -> None:
        numbers = iter(range(self._messages))
        async with background(*(self._work() for _ in range(WORKERS))) as workers:
            await asyncio.gather(*(self._send(numbers) for _ in range(SENDERS)))
            ended, _ = await asyncio.wait(workers, return_when=asyncio.FIRST_COMPLETED)
            for worker in ended:
                worker.result()

    async def _send(self, numbers: Iterator[int]) -> None:
        with closing(SqsConnection(self._port)) as sqs:
            for number in numbers:
                await sqs.call("SendMessage", QueueUrl=self._url, MessageBody=numbered_body(number))

    async def _work(self) -> None:
        """Receive and delete. Only the worker that deletes the last message is sure to return."""
        with closing(SqsConnection(self._port)) as sqs:
            while len(self.deleted) < self._messages:
                reply = await sqs.call(
                    "ReceiveMessage", QueueUrl=self._url, WaitTimeSeconds=_POLL_SECONDS, AttributeNames=["All"]
                )
                for message in reply.get("Messages", ()):
                    handle = message["ReceiptHandle"]
                    await sqs.call("DeleteMessage", QueueUrl=self._url, ReceiptHandle=handle)
                    self.deleted.append(message["Body"])


async def measure_transactions(nodes: Raftq, _directory: Path, plan: ApplicationBenchPlan) -> None:
    """Benchmarks a transaction for each message against a plain send and ack (`raftq bench applications`).

    64 tasks share a client, and pass messages from one queue to another in the same Raft group. Each receives ten
    at a time. It commits a transaction for each of them, or sends each and then acknowledges the ten. The figure
    is the CPU of the client and three nodes.
    """
    async with nodes.setup_client() as client:
        await client.create_queue(_SOURCE, partitions=1, visibility_timeout="10m")
        await client.create_queue(_TARGET, partitions=1, colocate_with=_SOURCE)
        variants = [
            Variant(OURS, partial(_transactions_turn, nodes, client, _in_transactions), nodes.version),
            Variant("plain", partial(_transactions_turn, nodes, client, _send_and_ack), nodes.version),
        ]
        await take_turns(TRANSACTIONS_CASE, variants, plan)


async def _in_transactions(client: AsyncClient, messages: list[Message]) -> None:
    for message in messages:
        async with client.transaction() as transaction:
            await transaction.send(_TARGET, message.body)
            await transaction.ack(message)


async def _send_and_ack(client: AsyncClient, messages: list[Message]) -> None:
    for message in messages:
        await client.send(_TARGET, message.body)
    await client.ack(messages)


async def _transactions_turn(nodes: Raftq, client: AsyncClient, forward: _Forward, messages: int) -> TurnCosts:
    async def fill(numbers: range) -> None:
        await client.send_many(_SOURCE, [numbered_body(number).encode() for number in numbers])

    async def pass_on(numbers: range) -> None:
        left = len(numbers)
        while left:
            received = await client.receive(_SOURCE, max_messages=left, wait=_WAIT_SECONDS)
            await forward(client, received)
            left -= len(received)

    await in_batches(fill, messages, batch=_BULK_MESSAGES)
    work = partial(in_batches, pass_on, messages, batch=_RECEIVE_MESSAGES, in_flight=TASKS)
    spent = await metered(work, messages, nodes.process_ids())
    await _check(client, messages)
    return spent


async def _check(client: AsyncClient, messages: int) -> None:
    """Empty the target. Raises: RaftqError unless each message has moved there exactly once."""
    bodies: list[bytes] = []
    while received := await client.receive(_TARGET, max_messages=_BULK_MESSAGES, wait=0):
        bodies += [message.body for message in received]
        await client.ack(received)
    check_each_once(bodies, messages)
    if left := (await client.describe_queue(_SOURCE)).depth:
        raise RaftqError(f"the result is wrong: {left} messages were not acknowledged")


async def measure_event_saves(nodes: Raftq, directory: Path, plan: ApplicationBenchPlan) -> None:
    """Benchmarks saves of the `eventsourcing` library to raftq and to SQLite (`raftq bench applications`).

    16 threads share an application, and each saves its own aggregate. A save has one event. The figure is the CPU
    of the application, and for raftq also of three nodes.
    """
    if find_spec("eventsourcing") is None:
        reason = "not installed: eventsourcing; run: pip install '.[eventsourcing]' in a checkout"
        plan.skip(EVENT_SAVES_CASE, OURS, reason)
        return
    application = library("eventsourcing.application").Application
    with ExitStack() as stack:
        settings = {"PERSISTENCE_MODULE": "raftq.contrib.eventsourcing", "RAFTQ_URL": nodes.url}
        ours = stack.enter_context(await asyncio.to_thread(application, env=settings))
        variants = [Variant(OURS, partial(_event_saves_turn, ours, nodes.process_ids()), nodes.version)]
        if plan.has_peers:
            settings = {"PERSISTENCE_MODULE": "eventsourcing.sqlite", "SQLITE_DBNAME": str(directory / "events.sqlite")}
            theirs = stack.enter_context(application(env=settings))
            variants.append(Variant("sqlite", partial(_event_saves_turn, theirs, ()), sqlite3.sqlite_version))
        await take_turns(EVENT_SAVES_CASE, variants, plan)


async def _event_saves_turn(application: Any, servers: Sequence[int], messages: int) -> TurnCosts:
    from raftq.bench.saved_order import Order  # noqa: PLC0415 - it needs the library.

    orders = [Order() for _ in range(THREADS)]

    def change(thread: int) -> None:
        for number in range(thread, messages, THREADS):
            orders[thread].add(numbered_body(number))
            application.save(orders[thread])

    def change_all() -> None:
        with ThreadPoolExecutor(THREADS) as pool:
            list(pool.map(change, range(THREADS)))

    def stored_items() -> list[str]:
        return [item for order in orders for item in application.repository.get(order.id).items]

    await asyncio.to_thread(application.save, *orders)
    spent = await metered(partial(asyncio.to_thread, change_all), messages, servers)
    check_each_once(await asyncio.to_thread(stored_items), messages)
    return spent
