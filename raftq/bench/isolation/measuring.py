"""Times the jobs of a quiet queue, alone and beside a noisy neighbour, for `raftq bench neighbours`.

`kinds.py` has the neighbours. An episode is one period of a neighbour's work.

Rules

1. Time is cut into slices, and one counts only if the neighbour did some work in it. Otherwise a
   neighbour that has finished, or never began, would look harmless.
2. There is no result until each of the neighbour's counters has grown.
3. The queue is timed alone on a cluster of its own, which has no background work of the neighbour.
"""

import asyncio
import os
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Final, NamedTuple

from raftq.bench.brokers.job_queue import WAIT_SECONDS, job_body
from raftq.bench.brokers.ours import Raftq
from raftq.bench.clusters import cluster
from raftq.bench.isolation.kinds import NEIGHBOURS, Meter, Neighbour
from raftq.bench.neighbours import QUIET
from raftq.bench.results import Row, percentile, provenance
from raftq.bench.tasks import receive_and_ack
from raftq.client.client import AsyncClient
from raftq.embedded.launcher.processes import Processes
from raftq.errors import RaftqError

COLUMNS: Final = {
    "alone_send_p99_ms": "send p99 ms alone",
    "send_p99_ms": "beside it",
    "send_factor": "ratio",
    "alone_job_p99_ms": "job p99 ms alone",
    "job_p99_ms": "beside it",
    "job_factor": "ratio",
    "longest_job_ms": "longest job ms",
}
"""The headings of a row's figures."""
_PAUSE_SECONDS: Final = 0.005
_SLICE_SECONDS: Final = 0.25
_IDLE_SLICES_MAX: Final = 16
"""An episode ends after this many slices in a row without work."""
_OVERTIME_SECONDS: Final = 20.0
"""A neighbour has this much more time to satisfy rule 2."""


class JobTimes(NamedTuple):
    """When one message's send began, when that returned, and when its ack did, by the monotonic clock."""

    began_at: float
    sent_at: float
    acked_at: float


async def _jobs_for(client: AsyncClient, seconds: float) -> list[JobTimes]:
    jobs = []
    ends_at = time.monotonic() + seconds
    while True:
        await asyncio.sleep(_PAUSE_SECONDS)
        began_at = time.monotonic()
        await client.send(QUIET, job_body(0))
        sent_at = time.monotonic()
        await receive_and_ack(client, QUIET, 1, batch=1)
        jobs.append(JobTimes(began_at, sent_at, time.monotonic()))
        if jobs[-1].acked_at >= ends_at:
            return jobs


@dataclass
class NeighbourSample:
    """The slices in which a neighbour was at work."""

    wanted_seconds: float
    takes_whole_episodes: bool = False
    seconds: float = 0.0
    jobs: list[JobTimes] = field(default_factory=list)
    work: Counter[str] = field(default_factory=Counter)
    longest_job_seconds: float = 0.0
    """It covers the other slices too, because a stall may also stop the neighbour's counters."""

    @property
    def is_complete(self) -> bool:
        return self.seconds >= self.wanted_seconds and all(self.work.values())

    async def add_episode(self, meter: Meter, run_slice: Callable[[], Awaitable[list[JobTimes]]]) -> None:
        """Time slices until the sample is complete or the episode ends.

        Raises: RaftqError if the neighbour does nothing, or leaves out a part of its work.
        """
        jobs_before = len(self.jobs)
        idle_slices = 0
        counters = await meter()
        while idle_slices < _IDLE_SLICES_MAX:
            if self.is_complete and not self.takes_whole_episodes:
                break
            if not self.is_complete and self.seconds > self.wanted_seconds + _OVERTIME_SECONDS:
                raise self._not_at_work()
            jobs = await run_slice()
            longest = max(job.acked_at - job.began_at for job in jobs)
            self.longest_job_seconds = max(self.longest_job_seconds, longest)
            before = counters
            counters = await meter()
            growth = {name: max(counters[name] - before[name], 0) for name in counters}
            self.work.update(growth)
            if any(growth.values()):
                idle_slices = 0
                self.jobs += jobs
                self.seconds += jobs[-1].acked_at - jobs[0].began_at
            else:
                idle_slices += 1
        if len(self.jobs) == jobs_before:
            raise self._not_at_work()

    def _not_at_work(self) -> RaftqError:
        return RaftqError(f"the neighbour was not at work ({describe_work(self.work)}); try an idle machine")


def describe_work(work: dict[str, int]) -> str:
    return ", ".join(f"{amount:,} {counted}" for counted, amount in work.items())


async def _warm_up(client: AsyncClient) -> None:
    await client.create_queue(QUIET, partitions=1)
    await asyncio.to_thread(os.sync)
    await _jobs_for(client, 2 * _SLICE_SECONDS)


async def beside(neighbour: Neighbour, nodes: Processes, seconds: float) -> NeighbourSample:
    """Time jobs for `seconds` of the neighbour's work, on new nodes. Raises: RaftqError."""
    sample = NeighbourSample(seconds, takes_whole_episodes=neighbour.has_phases)
    async with (
        AsyncClient(nodes.url, timeout=WAIT_SECONDS) as quiet,
        AsyncClient(nodes.url, timeout=WAIT_SECONDS) as noisy,
    ):
        await neighbour.prepare(noisy)
        await _warm_up(quiet)
        while not sample.is_complete:
            async with neighbour.episode(nodes, noisy) as meter:
                await sample.add_episode(meter, partial(_jobs_for, quiet, _SLICE_SECONDS))
    return sample


def figures(alone: Sequence[JobTimes], sample: NeighbourSample) -> Row:
    durations: dict[str, Callable[[JobTimes], float]] = {
        "send": lambda job: 1_000 * (job.sent_at - job.began_at),
        "job": lambda job: 1_000 * (job.acked_at - job.began_at),
    }
    row: Row = {"alone_jobs": len(alone), "jobs": len(sample.jobs)}
    for name, milliseconds in durations.items():
        alone_p99 = percentile(list(map(milliseconds, alone)), 0.99)
        p99 = percentile(list(map(milliseconds, sample.jobs)), 0.99)
        row[f"alone_{name}_p99_ms"] = round(alone_p99, 3)
        row[f"{name}_p99_ms"] = round(p99, 3)
        row[f"{name}_factor"] = round(p99 / alone_p99, 2)
    row["longest_job_ms"] = round(1_000 * sample.longest_job_seconds, 1)
    return row | {"seconds": round(sample.seconds, 2), "neighbour_work": dict(sample.work)}


async def measure(seconds: float, name: str) -> Row:
    """Measure one kind of neighbour. Raises: RaftqError."""
    neighbour = NEIGHBOURS[name]
    async with cluster(Raftq(groups=1)) as broker, broker.setup_client() as client:
        await _warm_up(client)
        alone = await _jobs_for(client, seconds)
    async with cluster(Raftq(groups=1, erase_within=neighbour.erase_within)) as broker:
        sample = await beside(neighbour, broker.nodes, seconds)
    return provenance() | figures(alone, sample)
