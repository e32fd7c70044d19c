"""Benchmarks single SQS requests through raftq's gateway and to ElasticMQ (`raftq bench applications`).

In each turn (one timed run of one server), 16 senders send, and 16 workers receive with long polls and delete.
The figure is the CPU of the servers: the gateway and three nodes, or ElasticMQ. The client is a minimal
load generator, because an SDK in Python would take the cores from the servers.
"""

import asyncio
import secrets
import shlex
import sys
import time
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, closing
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

from raftq.bench.applications.turns import (
    OURS,
    ApplicationBenchPlan,
    TurnCosts,
    Variant,
    check_each_once,
    metered,
    numbered_body,
    take_turns,
)
from raftq.bench.brokers.elasticmq import ElasticMQ
from raftq.bench.brokers.links import HOST
from raftq.bench.brokers.ours import Raftq
from raftq.bench.brokers.processes import BrokerProcesses, free_ports
from raftq.bench.brokers.sqs_client import SqsConnection, serves_sqs
from raftq.bench.tasks import background
from raftq.errors import RaftqError

CASE: Final = "sqs-singles"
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


class _Endpoint(NamedTuple):
    port: int
    servers: Sequence[int]
    """The processes that serve it."""


async def measure(nodes: Raftq, directory: Path, plan: ApplicationBenchPlan) -> None:
    async with AsyncExitStack() as stack:
        gateway = await stack.enter_async_context(_gateway(nodes, directory))
        variants = [Variant(OURS, partial(_turn, gateway), nodes.version, counts_client=False)]
        if plan.has_peers and (missing := ElasticMQ.missing()):
            command = shlex.join(ElasticMQ.install_command())
            reason = f"not installed: {', '.join(missing)}; with Java and Maven, run: {command}"
            plan.skip(CASE, ElasticMQ.name, f"{reason} (or add --install)")
        elif plan.has_peers:
            peer = ElasticMQ()
            stack.callback(peer.stop)
            plan.begin(f"{CASE}: waiting for the JIT compiler of {peer.name}")
            await peer.start(directory)
            await _warm_up(peer)
            turn = partial(_peer_turn, peer)
            variants.append(Variant(peer.name, turn, peer.version, counts_client=False))
        await take_turns(CASE, variants, plan)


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
    spent = await _turn(_Endpoint(peer.port, peer.process_ids()), messages)
    compiling = peer.compiler_seconds() - before
    return TurnCosts(spent.client, max(spent.server_cpu_seconds - compiling, 0), compiling)


async def _turn(endpoint: _Endpoint, messages: int) -> TurnCosts:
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
