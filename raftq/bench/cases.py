"""The table of benchmark cases, which are the same for every broker.

A case is a named workload with its parameters, and gives one row of results. `raftq bench compare` runs it on several
brokers. `measure_feature` runs it on raftq alone, on a new local cluster, to show what a feature costs.
"""

from collections.abc import Awaitable, Callable
from functools import partial
from typing import Final, Literal, NamedTuple

from raftq.bench import backlogs, keyed_logs, throughput
from raftq.bench.brokers.driver import Driver, NotMeasured, WorkloadParameters, cluster
from raftq.bench.brokers.job_queue import Failure, QueueFeatures
from raftq.bench.brokers.load_generation import tune
from raftq.bench.brokers.raftq_client import Raftq
from raftq.bench.failover import failover
from raftq.bench.latency_workloads import jobs, latency
from raftq.bench.metering import CaseResult
from raftq.bench.quiet_queue import QUIET, flood
from raftq.bench.result_rows import Row
from raftq.bench.throughput import blocking, drain, mixed, native, publish, slow_consumer
from raftq.errors import RaftqError

RATE: Final = "messages_per_second"
_SMALL: Final = 100
_QUEUES: Final = 100

FEATURE_BASELINE: Final = "fifo"


class BenchCase(NamedTuple):
    """A workload with its parameters."""

    work: WorkloadParameters
    # The float is the duration in seconds.
    run: Callable[[Driver, WorkloadParameters, float], Awaitable[CaseResult]]
    figure: str = RATE
    """The field of its rows by which brokers are compared."""
    features: QueueFeatures | None = None
    """The features that its job queue needs. A broker that lacks them need not be started."""
    nodes: Literal["shared", "own", "secured", "last"] = "shared"
    """With "own" and "secured" it gets fresh nodes if the broker starts quickly. With "last" it kills a node."""
    fill: Callable[[Driver, WorkloadParameters, float], Awaitable[None]] | None = None
    """Sends a backlog that several runs share. Without this call, the first run sends it."""

    def sized(self, messages: int | None) -> "BenchCase":
        """The same case with another size of backlog, if it has one."""
        if messages and self.work.backlog:
            return self._replace(work=self.work._replace(backlog=messages))
        return self

    async def measure(self, broker: Driver, seconds: float) -> CaseResult:
        """Tune the work for this broker, and run it once."""
        if self.fill:
            await self.fill(broker, self.work, seconds)
        return await self.run(broker, await tune(broker, self.work, seconds), seconds)

    @property
    def is_saturated(self) -> bool:
        """Whether the broker runs at full load, so that its rate may be compared."""
        return self.figure == RATE

    @property
    def is_publishing(self) -> bool:
        """Whether it only writes as many bytes as it can."""
        # Without `in_flight`, tuning finds the broker's best value.
        return self.run is publish and self.work.in_flight is None


def _jobs(workers: int, *, partitions: int = 1, idle: bool = False) -> BenchCase:
    work = WorkloadParameters(_SMALL, workers, in_flight=1, queues=partitions)
    return BenchCase(work, partial(jobs, idle=idle), "p50_ms", QueueFeatures())


def _flood(features: QueueFeatures) -> BenchCase:
    work, run = WorkloadParameters(1_024, 1, in_flight=1), partial(flood, features)
    nodes: Literal["own", "secured"] = "secured" if features.quota_bytes_per_second else "own"
    return BenchCase(work, run, "p99_ms", features, nodes=nodes)


def _backlog(features: QueueFeatures) -> BenchCase:
    work = WorkloadParameters(_SMALL, 1, in_flight=1, backlog=1_000_000)
    return BenchCase(work, partial(backlogs.backlog, features), features=features, nodes="own")


def _failing(failure: Failure) -> BenchCase:
    work, run = (WorkloadParameters(_SMALL, 1, in_flight=1, backlog=500_000), partial(backlogs.failed_jobs, failure))
    return BenchCase(work, run, features=QueueFeatures(failure=failure), nodes="own")


_KEYED: Final = WorkloadParameters(_SMALL, 1, in_flight=1, backlog=1_000_000)
_SINGLES: Final = WorkloadParameters(_SMALL, 1, in_flight=1, one_by_one=True, backlog=50_000)
_QUOTA: Final = 10_000_000

JOBS: Final = {"jobs-5": _jobs(5), "jobs-100x6": _jobs(100, partitions=6), "jobs-500": _jobs(500, idle=True)}
FLOODS: Final = {  # These time sends to the queue `QUIET` while another is flooded.
    "flood": _flood(QueueFeatures()),
    "flood-colocated": _flood(QueueFeatures(colocate_with=QUIET)),
    "flood-quota": _flood(QueueFeatures(colocate_with=QUIET, quota_bytes_per_second=_QUOTA)),
    "flood-6": _flood(QueueFeatures(partitions=6)),
    "flood-6-quota": _flood(QueueFeatures(partitions=6, quota_bytes_per_second=_QUOTA)),
}
BACKLOGS: Final = {
    "fifo": _backlog(QueueFeatures()),
    "keys": _backlog(QueueFeatures(key_order=True)),
    "priorities": _backlog(QueueFeatures(priorities=5)),
    "delays": _backlog(QueueFeatures(delays=True)),
    "dedup": _backlog(QueueFeatures(dedup=True)),
}
FAILED_JOBS: Final = {"failed-retry": _failing("retry"), "failed-reject": _failing("reject")}
CASES: Final = {
    **JOBS,
    "publish-100": BenchCase(WorkloadParameters(_SMALL, 1), publish),
    "publish-1k": BenchCase(WorkloadParameters(1_024, 1), publish),
    "publish-16k": BenchCase(WorkloadParameters(16_384, 1), publish),
    "publishers-1": BenchCase(WorkloadParameters(_SMALL, 1, in_flight=1), publish),
    "publishers-64": BenchCase(WorkloadParameters(_SMALL, 64, in_flight=1), publish),
    "callers-64": BenchCase(WorkloadParameters(_SMALL, 1, in_flight=64, one_by_one=True), publish),
    **{f"appends-{n}": BenchCase(WorkloadParameters(_SMALL, n, in_flight=1), keyed_logs.appends) for n in (1, 64)},
    "append-callers-64": BenchCase(WorkloadParameters(_SMALL, 1, in_flight=64, one_by_one=True), keyed_logs.appends),
    # The number is that of the consumers which share the backlog.
    "drain": BenchCase(WorkloadParameters(_SMALL, 1), partial(drain, 1)),
    "drain-4": BenchCase(WorkloadParameters(_SMALL, 1), partial(drain, 4)),
    "drain-singles": BenchCase(_SINGLES, throughput.drain_singles, fill=throughput.fill_queue),
    "replay-singles": BenchCase(_SINGLES, throughput.replay_singles, fill=throughput.fill_log),
    **{f"blocking-{n}": BenchCase(WorkloadParameters(_SMALL, 1), partial(blocking, n)) for n in (1, 10, 1_000)},
    # With the vendor's own load generator.
    "native-100": BenchCase(WorkloadParameters(_SMALL, 1, in_flight=1), native),
    "mixed": BenchCase(WorkloadParameters(_SMALL, 1), mixed),
    "slow-consumer": BenchCase(WorkloadParameters(_SMALL, 1), slow_consumer),
    "latency": BenchCase(WorkloadParameters(_SMALL, 1, in_flight=1_000), latency, "p50_ms"),
    "queues-100": BenchCase(WorkloadParameters(_SMALL, _QUEUES, in_flight=100, queues=_QUEUES), publish),
    "key-read": BenchCase(_KEYED._replace(backlog=10_000_000), keyed_logs.key_reads, nodes="own"),
    "key-memory": BenchCase(_KEYED, keyed_logs.key_memory, nodes="own"),
    "failover": BenchCase(WorkloadParameters(_SMALL, 16, in_flight=1), failover, "longest_gap_ms", nodes="last"),
    **FLOODS,
    **FAILED_JOBS,
    **BACKLOGS,
}
"""In running order. Brokers without job queues run only the cases after `JOBS`, up to "failover"."""

FEATURE_WORKLOADS: Final = (
    *BACKLOGS,
    *("blocking-1", "blocking-10", "blocking-1000", "publishers-64", "callers-64"),
    *("drain-singles", "replay-singles"),
    *JOBS,
    *FLOODS,
    *FAILED_JOBS,
)


async def measure_feature(messages: int | None, seconds: float, name: str) -> Row:
    """Run one case. `messages` replaces the size of its backlog."""
    case = CASES[name].sized(messages)
    try:
        async with cluster(Raftq(), secured=case.nodes == "secured") as broker:
            return (await case.measure(broker, seconds)).row()
    except NotMeasured as reason:
        raise RaftqError(f"{name} failed: {reason}") from reason
