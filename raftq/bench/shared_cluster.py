"""The default cases of `raftq bench run`, which share one cluster: local nodes, or one at a URL.

The publishing cases are workloads of `raftq bench load`. The drains are not: a load checks and times each
delivery, which costs as much as the delivery itself, and would halve their figures. Node costs cover a whole
case, with its setup.
"""

import secrets
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any, Final

from raftq.bench.brokers.broker_processes import ResourceUsage
from raftq.bench.brokers.job_queue import BATCHES_IN_FLIGHT
from raftq.bench.brokers.raftq_client import BATCH_MESSAGES, RECEIVE_MESSAGES, Raftq
from raftq.bench.client_tasks import in_batches, receive_and_ack
from raftq.bench.load.coordinator import run_load
from raftq.bench.load.generator_protocol import Target
from raftq.bench.load.load_report import Report
from raftq.bench.load.workload import Workload
from raftq.bench.metering import costs_row
from raftq.bench.result_rows import Measurement, Row, Stopwatch, row_of
from raftq.bench.throughput import WARM_UP_SHARE
from raftq.client.client import AsyncClient
from raftq.client.transport.url import parse_url
from raftq.errors import QueueNotFound, RaftqError

_SMALL_BYTES: Final = 100
_CONTENT: Final = b"x"
_PERCENTILES: Final = {"p50_ms": 50, "p99_ms": 99, "p999_ms": 99.9}


class SharedRaftq(Raftq):
    """Uses one queue with a random name, so that a cluster at `url` is left as it was.

    Publishers of batches record them in `ledger`, a file that `raftq audit` checks for losses.
    """

    def __init__(self, url: str | None, ledger: Path | None = None, **settings: Any) -> None:
        super().__init__(**settings)
        self._url = url
        self._ledger = ledger
        self.queue = f"bench-{secrets.token_hex(4)}"
        self._has_queue = False

    @property
    def url(self) -> str:
        return self._url or super().url

    async def start(self, directory: Path, **settings: Any) -> None:
        if self._url is None:
            await super().start(directory, **settings)

    async def stop(self) -> None:
        """Delete the queue from a cluster at a URL, or stop local nodes gracefully, as their data may be kept."""
        if self._nodes is not None:
            await self._nodes.stop()
        else:
            await self._delete_queue()

    async def _delete_queue(self) -> None:
        if self._has_queue:
            async with self.client() as client:
                with suppress(QueueNotFound):
                    await client.delete_queue(self.queue, force=True)

    async def prepare(self, _queues: int = 1) -> None:
        await self._delete_queue()
        async with self.client() as client:
            self._has_queue = True
            await client.create_queue(self.queue, partitions=1)

    async def run(self, workload: Workload) -> Report:
        """Run the workload from one process. Raises: RaftqError, also if a message went missing."""
        options = {
            "tls_ca": self._nodes.tls_ca if self._nodes else None,
            "ledger": self._ledger if workload.batch > 1 else None,
        }
        target = Target(self.url, options=options)
        report = await run_load(workload, target, generators=1, prepared=(self.queue,))
        if report.failed:
            raise RaftqError(f"{report.failed:,} sends failed, the first with {report.failure}")
        if report.lost:
            raise RaftqError(f"{report.lost:,} acknowledged messages were lost")
        return report

    async def totals(self) -> tuple[ResourceUsage, int]:
        """The costs and syncs of local nodes so far."""
        return self.costs(), await self.nodes.count_syncs() if self._nodes else 0

    async def costs_since(self, before: tuple[ResourceUsage, int], messages: int) -> Row:
        """The fields of a row on local nodes; none for a cluster at a URL."""
        if self._nodes is None:
            return {}
        costs, syncs = await self.totals()
        spent = costs.since(before[0])
        row = {"node_cpu_seconds": round(spent.cpu_seconds, 2), "node_syncs": syncs - before[1]}
        return row | costs_row(spent, messages)


def _row(report: Report, messages: int, seconds: float) -> Row:
    size = messages * report.workload.message_size
    return row_of(Measurement(messages, size, seconds, report.strains[0].cpu_seconds))


async def _publish(broker: SharedRaftq, seconds: float, **shape: Any) -> Row:
    warm_up = seconds * WARM_UP_SHARE
    workload = Workload(**shape, consumers=0, payload=_CONTENT, warm_up=warm_up, seconds=seconds)
    report = await broker.run(workload)
    if not report.sent_per_second:  # On a slow link or disk, all acknowledgements come later.
        return _row(report, report.sent, report.timeline[-1].second)
    row = _row(report, round(report.sent_per_second * seconds), seconds)
    if workload.in_flight == 1:
        row |= {name: report.acknowledge.percentile_ms(at) for name, at in _PERCENTILES.items()}
    return row


async def _ack_each(client: AsyncClient, queue: str, messages: int, *, batch: int) -> None:
    async with client.consumer(queue, prefetch=batch) as consumer:
        async for message in consumer:
            await message.ack()
            messages -= 1
            if not messages:
                break


async def _drain(broker: SharedRaftq, seconds: float, *, each: bool) -> Row:
    """Acknowledge a backlog in batches, or with `each` message by message in `async for`."""
    batch, queue = RECEIVE_MESSAGES, broker.queue
    backlog = max(int(seconds * (100_000 if each else 200_000)) // batch, 1) * batch
    bodies = [_CONTENT * _SMALL_BYTES] * batch
    async with broker.client() as client:
        await in_batches(lambda _: client.send_many(queue, bodies), backlog, batch=batch)
        watch = Stopwatch()
        await (_ack_each if each else receive_and_ack)(client, queue, backlog, batch=batch)
        return row_of(watch.measured(backlog, backlog * _SMALL_BYTES))


_Case = Callable[[SharedRaftq, float], Awaitable[Row]]


def _batches_of(message_size: int) -> _Case:
    batch = BATCH_MESSAGES[message_size]
    in_flight = BATCHES_IN_FLIGHT * batch
    return partial(_publish, message_size=message_size, batch=batch, in_flight=in_flight)


SHARED: Final[dict[str, _Case]] = {
    "publish-100": _batches_of(_SMALL_BYTES),
    "publish-1k": _batches_of(1_024),
    "publish-16k": _batches_of(16_384),
    "publishers-1": partial(_publish, message_size=_SMALL_BYTES, producers=1, in_flight=1),
    "publishers-64": partial(_publish, message_size=_SMALL_BYTES, producers=64, in_flight=1),
    "drain": partial(_drain, each=False),
    "drain-each": partial(_drain, each=True),
}


async def measure(broker: SharedRaftq, seconds: float, name: str) -> Row:
    """Run one case."""
    before = await broker.totals()
    await broker.prepare()
    row = {"tls": parse_url(broker.url).tls} | await SHARED[name](broker, seconds)
    return row | await broker.costs_since(before, row["messages"])
