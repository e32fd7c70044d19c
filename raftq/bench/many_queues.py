"""Measures what a number of queues costs a broker, for `raftq bench queues`.

The costs are those of creating the queues, keeping them idle, finding them, and restarting.

Each count has three fresh nodes. The first nine tenths of the queues are created beside a sender, whose
latency is timed. The last tenth is created alone, so that the nodes' CPU time is that of the creates.

In a federation, the registry says which cluster has each queue, and a shard is a cluster that stores part of it.
`measure_shards` shows how evenly the shards share the lookups of queues.
"""

import asyncio
import os
import random
import time
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import AsyncExitStack
from itertools import takewhile
from statistics import median
from typing import Final, NamedTuple

from raftq.base.env import loop
from raftq.base.env.process import raise_open_file_limit
from raftq.bench.brokers.broker_processes import ResourceUsage
from raftq.bench.brokers.driver import Driver, NotMeasured, PublisherLink, QueueCatalogLink, cluster
from raftq.bench.brokers.job_queue import JOB_BYTES, WAIT_SECONDS
from raftq.bench.brokers.raftq_client import Raftq
from raftq.bench.client_tasks import background
from raftq.bench.latency_workloads import idle_share
from raftq.bench.quiet_queue import quiet_sends, sends_for
from raftq.bench.result_rows import Row, Stopwatch, percentile
from raftq.errors import RaftqError, Timeout
from raftq.federation.client import AsyncFederatedClient

CASE: Final = "queues"
CREATORS: Final = 8
"""Connections, each with one create in flight."""
COUNT_MIN: Final = 10
COUNT_MAX: Final = 1_000_000
FIGURES: Final = (
    *("queues", "creating_seconds", "creates_per_second", "node_cpu_ms_per_create", "elections"),
    *("alone_p99_ms", "creating_p99_ms", "p99_factor", "creating_sends"),
    *("bytes_per_queue", "node_rss_megabytes_max", "idle_cpu_share"),
    *("lookup_ms", "page_ms", "page_queues", "restart_seconds", "restart_cpu_seconds"),
)
"""Every row has them all, with None for what was not measured."""
REASONS: Final = ("not_reached", "not_measured")

_CALLS_MAX: Final = 200
_WARM_UP_SHARE: Final = 0.2
_NODE_BYTES_MAX: Final = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") // 5
"""So that three nodes leave memory for the last creates, and the machine does not run out of memory."""
_MEMORY_CHECK_QUEUES: Final = 1_000
_FAILURES: Final = (RaftqError, OSError, NotMeasured)

SHARDS_CASE: Final = "shards"
SHARDED_QUEUES_MAX: Final = 1_000
"""More would only make the run longer."""


class QueueCountPlan(NamedTuple):
    """The settings of a run, which are the same for every broker."""

    counts: Sequence[int]
    """The numbers of queues to measure, ascending."""
    time_limit: float
    """Seconds for creating the queues of one count."""
    seconds: float
    """The length of each timed measurement."""


class _LinkSender(NamedTuple):
    link: PublisherLink

    async def send(self, body: bytes) -> None:
        """Send one message, and await its acknowledgement. Raises: the error that ended the link, or Timeout."""
        stored: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self.link.acknowledged = lambda _count: stored.set_result(None)
        self.link.send([body])
        either = [stored, self.link.ended]
        await asyncio.wait(either, timeout=WAIT_SECONDS, return_when=asyncio.FIRST_COMPLETED)
        if self.link.ended.done():
            self.link.ended.result()
        if not stored.done():
            raise Timeout(f"a send was not acknowledged within {WAIT_SECONDS:g} s")


class _Creators:
    """Creates queues in the order of their numbers. Queue 0, the busy one, exists already."""

    def __init__(self, catalogs: Sequence[QueueCatalogLink], costs: Callable[[], ResourceUsage]) -> None:
        self._catalogs = catalogs
        self._costs = costs
        self.is_out_of_memory = False
        self.numbers = [0]
        """The numbers of the queues that exist."""
        self.failure: str | None = None

    async def grow(self, count: int, seconds: float) -> None:
        """Create queues until there are `count`, `seconds` have passed, one fails, or memory first runs short.

        Creates in flight are awaited.
        """
        numbers, watch = range(len(self.numbers), count), Stopwatch()
        wanted = takewhile(self._has_memory, numbers)

        async def create(catalog: QueueCatalogLink) -> None:
            while not self.failure and watch.seconds < seconds and (number := next(wanted, 0)):
                try:
                    await catalog.create(number)
                    self.numbers.append(number)
                except _FAILURES as error:
                    self.failure = self.failure or f"a create failed: {_reason(error)}"

        await asyncio.gather(*map(create, self._catalogs))

    def _has_memory(self, number: int) -> bool:
        if self.is_out_of_memory or number % _MEMORY_CHECK_QUEUES:
            return True
        self.is_out_of_memory = self._costs().resident_bytes > _NODE_BYTES_MAX
        return not self.is_out_of_memory


def _reason(error: Exception) -> str:
    return str(error) or repr(error)


async def _beside_sender(broker: Driver, creators: _Creators, count: int, plan: QueueCountPlan) -> Row:
    """Time the busy queue's sends, alone and then while the cluster grows to `count` queues."""
    link = await broker.connect(JOB_BYTES)  # A connection that publishes to queue 0.
    try:
        sender = _LinkSender(link)
        await sends_for(sender, _WARM_UP_SHARE * plan.seconds)
        alone = percentile((await sends_for(sender, plan.seconds)).latencies, 0.99)
        row: Row = {"alone_p99_ms": round(alone * 1_000, 3)}
        watch = Stopwatch()
        async with background(creators.grow(count, plan.time_limit)) as (growing,):
            try:
                latencies = (await quiet_sends(sender, growing.done)).latencies
            except _FAILURES as error:
                latencies = ()
                row["not_measured"] = f"a send to the busy queue failed: {_reason(error)}"
            await growing
    finally:
        await link.close()
    if latencies and not creators.failure:  # A client retries a refusal, while nothing is created.
        p99 = percentile(latencies, 0.99)
        row["creating_p99_ms"] = round(p99 * 1_000, 3)
        row["p99_factor"] = round(p99 / alone, 2)
        row["creating_sends"] = len(latencies)
    return row | {"creating_seconds": round(watch.seconds, 2)}


async def _create(broker: Driver, creators: _Creators, count: int, plan: QueueCountPlan) -> Row:
    """Create `count` queues, and return the figures.

    A broker that runs out of time or memory still gets `plan.seconds`, for the cost of a create there.
    """
    tenth = count // 10
    row = await _beside_sender(broker, creators, count - tenth, plan)
    await asyncio.sleep(plan.seconds)  # raftq throttles creates until shortly after the last send.
    first, before, watch = len(creators.numbers), broker.costs(), Stopwatch()
    left = 0 if creators.is_out_of_memory else plan.time_limit - row["creating_seconds"]
    await creators.grow(first + tenth, max(left, plan.seconds))
    seconds, created = watch.seconds, len(creators.numbers) - first
    row["creating_seconds"] = round(row["creating_seconds"] + seconds, 2)
    if created and not creators.failure:
        cpu_seconds = broker.costs().since(before).cpu_seconds
        row["creates_per_second"] = round(created / seconds, 1)
        row["node_cpu_ms_per_create"] = round(cpu_seconds / created * 1_000, 3)
    return row


async def _median_ms(call: Callable[[], Awaitable[object]], seconds: float) -> float:
    times: list[float] = []
    while len(times) < _CALLS_MAX and sum(times) < seconds:
        begin = time.perf_counter()
        await call()
        times.append(time.perf_counter() - begin)
    return round(median(times) * 1_000, 3)


async def _read(catalog: QueueCatalogLink, numbers: Sequence[int], seconds: float) -> Row:
    draw = random.Random(0).choice
    row: Row = {"lookup_ms": await _median_ms(lambda: catalog.look_up(draw(numbers)), seconds)}
    if (listed := await catalog.first_page()) is not None:
        row |= {"page_ms": await _median_ms(catalog.first_page, seconds), "page_queues": listed}
    return row


async def _restart(broker: Driver, catalog: QueueCatalogLink, last: int, seconds: float) -> Row:
    """Restart the nodes, and return the time and the CPU that it takes.

    The CPU time includes `seconds` more, for the work that nodes put off until they serve.
    """
    watch = Stopwatch()
    if not await broker.restart():
        return {}
    await catalog.look_up(last)
    row = {"restart_seconds": round(watch.seconds, 2)}
    await asyncio.sleep(seconds)
    return row | {"restart_cpu_seconds": round(broker.costs().cpu_seconds, 2)}


async def _measure(broker: Driver, count: int, plan: QueueCountPlan, row: Row) -> None:
    """Measure one count of queues on running nodes.

    Figures go to `row` as they are measured, so that a later failure keeps them.
    """
    await broker.until_balanced()
    await broker.prepare(1)
    async with AsyncExitStack() as stack:
        # A catalog is a connection that creates and finds queues.
        catalogs = [await stack.enter_async_context(broker.catalog(n)) for n in range(CREATORS)]
        creators = _Creators(catalogs, broker.costs)
        elections, empty = await broker.count_elections(), broker.costs()
        try:
            row |= await _create(broker, creators, count, plan)
        finally:
            row["queues"] = queues = len(creators.numbers)
    if queues < count:
        limit = f"the time limit of {plan.time_limit:g} s passed"
        if creators.is_out_of_memory:
            limit = "a node took a fifth of the machine's memory"
        row["not_reached"] = creators.failure or limit
    await asyncio.sleep(plan.seconds)
    row["idle_cpu_share"] = await idle_share(broker, plan.seconds)
    resident = broker.costs().resident_bytes
    row["node_rss_megabytes_max"] = round(resident / 1e6, 1)
    if queues > 1:
        row["bytes_per_queue"] = round((resident - empty.resident_bytes) / (queues - 1))
    async with broker.catalog(CREATORS) as catalog:
        row |= await _read(catalog, creators.numbers, plan.seconds)
        if elections is not None:
            row["elections"] = (await broker.count_elections() or 0) - elections
        row |= await _restart(broker, catalog, creators.numbers[-1], plan.seconds)


async def measure(broker: Driver, count: int, plan: QueueCountPlan, *, users: bool) -> Row:
    """Measure one count on fresh nodes. What the broker refuses or fails to do is in the row."""
    raise_open_file_limit()  # Nodes inherit it, and other brokers keep files open for each queue.
    row: Row = dict.fromkeys(FIGURES + REASONS)
    try:
        async with cluster(broker, secured=users):
            await _measure(broker, count, plan, row)
    except _FAILURES as error:
        row["not_measured"] = _reason(error)
    return row


def title(row: Row) -> str:
    return f"{row['broker']}{' with users' if row['users'] else ''}"


def rows(
    driver: Callable[[], Driver], plan: QueueCountPlan, begin: Callable[[str], None], *, users: bool
) -> Iterator[Row]:
    """One row per count. After a count that was not reached, the larger ones are not tried."""
    for position, count in enumerate(plan.counts, 1):
        broker = driver()
        about: Row = {"case": CASE, "broker": broker.name, "users": users, "count": count}
        begin(f"{title(about)}, {count:,} queues")
        row = loop.run(measure(broker, count, plan, users=users))
        about["version"] = broker.version
        yield about | row
        if row["not_reached"]:
            reason = f"not tried, because it did not reach {count:,}"
            row = dict.fromkeys(row) | {"queues": row["queues"], "not_reached": reason}
            yield from (about | {"count": larger} | row for larger in plan.counts[position:])
            return


async def _lookups(client: AsyncFederatedClient) -> list[int]:
    return [shard["lookups"] or 0 for shard in (await client.status())["shards"]]


async def measure_shards(shards: int, queues: int) -> Row:
    """Look every queue up once with a new client, and count each shard's lookups. A shard has one node."""
    names = [f"queue-{number}" for number in range(min(queues, SHARDED_QUEUES_MAX))]
    async with AsyncExitStack() as stack:
        urls = [(await stack.enter_async_context(cluster(Raftq(nodes=1)))).url for _ in range(shards)]
        admin = await stack.enter_async_context(AsyncFederatedClient(urls[0]))
        for number, url in enumerate(urls):
            await admin.add_cluster(f"c{number}", url)
            await admin.add_shard(f"c{number}")
        for number, name in enumerate(names):
            await admin.create_queue(name, clusters=[f"c{number % shards}"])
        before = await _lookups(admin)
        async with AsyncFederatedClient(urls[-1]) as client:
            for name in names:
                await client.get_queue(name)
        served = [now - then for now, then in zip(await _lookups(admin), before, strict=True)]
    return {
        "case": SHARDS_CASE,
        "shards": shards,
        "queues": len(names),
        "lookups": sum(served),
        "smallest_share": round(min(served) / sum(served), 3),
        "largest_share": round(max(served) / sum(served), 3),
    }
