"""Ranks what nodes and clients were doing during the slowest single jobs. Needs Linux.

    python -m bench.tail [--seconds S] [--creating | --neighbour KIND]

By default it sends 100 jobs a second to five waiting workers, as `jobs-5` does. With `--creating` it
times single sends while eight connections create queues, as `raftq bench queues` does. With `--neighbour`
it times the sends of `raftq bench neighbours`.
"""

import argparse
import asyncio
import atexit
import itertools
import json
import os
import sys
import tempfile
import time
from bisect import bisect_left, bisect_right
from collections import Counter
from collections.abc import Iterable, Sequence
from functools import partial
from pathlib import Path
from typing import Any, Final, NamedTuple

from bench.activity import Recorder, Span
from raftq.base.env.loop import run
from raftq.bench.brokers.job_queue import QueueFeatures, job_body, job_numbers
from raftq.bench.brokers.raftq_client import RaftqQueue
from raftq.bench.client_tasks import ParentHandle, background, child
from raftq.bench.isolation import NEIGHBOURS, Neighbour, beside
from raftq.bench.latency_workloads import JOBS_PER_SECOND
from raftq.bench.many_queues import CREATORS
from raftq.bench.result_rows import percentile
from raftq.broker.server.node import Node
from raftq.cli import main as command_line
from raftq.embedded.launcher.processes import Processes

SPANS_VARIABLE: Final = "BENCH_TAIL_SPANS"
"""Names the directory where each node writes its spans at exit."""
SLOW_SHARE: Final = 0.02
"""The p99 is the median of these jobs."""
WORKERS: Final = 5
WARM_UP_JOBS: Final = 100
PAUSE_SECONDS: Final = 0.005
ROWS: Final = 20

Job = tuple[int, int]
"""When it began and ended, in nanoseconds."""


class Cause(NamedTuple):
    """Times are in nanoseconds, summed over processes."""

    name: str
    slow: float
    """The mean during a slow job."""
    usual: float
    """The mean during a job of the faster half."""
    longest: int
    """Its longest span that met a slow job."""


def _overlaps(jobs: Iterable[Job], spans: Iterable[Span]) -> tuple[Counter[str], Counter[str]]:
    """By cause: its total time during the jobs, and its longest span that met one."""
    jobs = sorted(jobs)
    begins = [begin for begin, _ in jobs]
    ends = list(itertools.accumulate((end for _, end in jobs), max))
    total, longest = Counter[str](), Counter[str]()
    for begin, end, cause in spans:
        for called, returned in jobs[bisect_right(ends, begin) : bisect_left(begins, end)]:
            if returned > begin:
                total[cause] += min(end, returned) - max(begin, called)
                longest[cause] = max(longest[cause], end - begin)
    return total, longest


def rank(jobs: Sequence[Job], spans: Sequence[Span]) -> list[Cause]:
    """The causes, ordered by how much more time they took during slow jobs than during usual ones."""
    ordered = sorted(jobs, key=lambda job: job[1] - job[0])
    slow, usual = ordered[int(len(jobs) * (1 - SLOW_SHARE)) :], ordered[: (len(jobs) + 1) // 2]
    (in_slow, longest), (in_usual, _) = _overlaps(slow, spans), _overlaps(usual, spans)
    causes = [
        Cause(name, total / len(slow), in_usual[name] / len(usual), longest[name]) for name, total in in_slow.items()
    ]
    return sorted(causes, key=lambda cause: cause.usual - cause.slow)


class RecordedProcesses(Processes):
    """Starts the nodes through this module."""

    def command(self, name: str) -> list[str]:
        python, _, _, *arguments = super().command(name)
        return [python, "-m", "bench.tail", *arguments]


def _run_node() -> None:
    build = Node.__init__

    def build_recorded(*arguments: Any, **named: Any) -> None:
        recorder, file = Recorder(), Path(os.environ[SPANS_VARIABLE], f"{os.getpid()}.spans")
        atexit.register(lambda: file.write_text(json.dumps(recorder.spans())))
        build(*arguments, **named)

    Node.__init__ = build_recorded  # type: ignore[method-assign]
    command_line()


async def _work(queue: RaftqQueue, parent: ParentHandle) -> tuple[dict[bytes, int], list[Span]]:
    recorder, handled = Recorder(), dict[bytes, int]()

    def handle(body: bytes) -> None:
        handled[body] = time.monotonic_ns()

    async with background(*(queue.work(n, handle, lambda: None) for n in range(WORKERS))) as tasks:
        parent.ready()
        await parent.wait_until_stopped(tasks)
    return handled, recorder.spans()


async def _to_workers(queue: RaftqQueue, seconds: float) -> tuple[list[Job], list[Span]]:
    """A slow job delays the next one, so that each pause counts once."""
    sent = []
    async with child(partial(_work, queue)) as workers, queue.sender() as sender:
        for number in range(WARM_UP_JOBS + round(seconds * JOBS_PER_SECOND)):
            sent.append(time.monotonic_ns())
            await sender.send(job_body(number))
            await asyncio.sleep(1 / JOBS_PER_SECOND - (time.monotonic_ns() - sent[-1]) / 1e9)
        handled, spans = await workers.result()
    arrivals = zip(job_numbers(list(handled)), handled.values(), strict=True)
    return [(sent[number], at) for number, at in arrivals if number >= WARM_UP_JOBS], spans


async def _create(nodes: Processes) -> None:
    async with nodes.client() as client:
        while True:
            await client.create_queue(f"queue-{time.time_ns()}", partitions=1)


async def _beside_creates(nodes: Processes, queue: RaftqQueue, seconds: float) -> list[Job]:
    jobs: list[Job] = []
    async with queue.sender() as sender, background() as tasks:
        for _ in range(WARM_UP_JOBS):
            await sender.send(job_body(0))
        tasks += [asyncio.create_task(_create(nodes)) for _ in range(CREATORS)]
        end = time.monotonic_ns() + seconds * 1e9
        while (begin := time.monotonic_ns()) < end:
            await sender.send(job_body(0))
            jobs.append((begin, time.monotonic_ns()))
            await asyncio.sleep(PAUSE_SECONDS)
        for failed in filter(asyncio.Task.done, tasks):
            failed.result()
    return jobs


async def record(data: Path, seconds: float, *, creating: bool) -> tuple[list[Job], list[Span]]:
    """The jobs, and the spans of the clients."""
    recorder, spans = Recorder(), list[Span]()
    async with RecordedProcesses(data=data) as nodes:
        queue = RaftqQueue(nodes.url, f"jobs-{time.time_ns()}")
        await queue.create(QueueFeatures())
        if creating:
            jobs = await _beside_creates(nodes, queue, seconds)
        else:
            jobs, spans = await _to_workers(queue, seconds)
    return jobs, [Span(*span[:2], f"client: {span.cause}") for span in spans + recorder.spans()]


async def record_beside(neighbour: Neighbour, data: Path, seconds: float) -> list[Job]:
    async with RecordedProcesses(data=data, groups=1, erase_within=neighbour.erase_within) as nodes:
        sample = await beside(neighbour, nodes, seconds)
    return [(round(job.began_at * 1e9), round(job.sent_at * 1e9)) for job in sample.jobs]


def main() -> None:
    if sys.argv[1:2] == ["node"]:
        _run_node()
        return
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seconds", type=int, default=15)
    workload = parser.add_mutually_exclusive_group()
    workload.add_argument("--creating", action="store_true")
    workload.add_argument("--neighbour", choices=NEIGHBOURS)
    options = parser.parse_args()
    if options.seconds < 1:
        parser.error("--seconds is at least 1")
    with tempfile.TemporaryDirectory(prefix="raftq-tail-") as directory:
        os.environ[SPANS_VARIABLE] = directory
        spans: list[Span] = []
        if options.neighbour:
            jobs = run(record_beside(NEIGHBOURS[options.neighbour], Path(directory), options.seconds))
        else:
            jobs, spans = run(record(Path(directory), options.seconds, creating=options.creating))
        for file in Path(directory).glob("*.spans"):
            spans += itertools.starmap(Span, json.loads(file.read_text()))
    p50, p99 = (percentile([(end - begin) / 1e6 for begin, end in jobs], q) for q in (0.5, 0.99))
    print(f"{len(jobs)} jobs: p50 {p50:.2f} ms, p99 {p99:.2f} ms. Times in us:\n")
    print(f"{'slow job':>9} {'usual job':>9} {'longest':>9}")
    for name, *nanos in rank(jobs, spans)[:ROWS]:
        print(*(f"{each / 1e3:9.0f}" for each in nanos), "", name)


if __name__ == "__main__":
    main()
