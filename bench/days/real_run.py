"""Plays five minutes of four incidents on a real node with real workers, and in the model, and compares them.

    python -m bench.days.real_run DIRECTORY

The node's data stays in DIRECTORY, for `raftq analyze DIRECTORY --slo 10s`.
"""

import argparse
import asyncio
import logging
import random
import statistics
import time
from pathlib import Path
from typing import Final

from bench.days.fleet import Fleet
from bench.days.plans import Incident, Job, QueuePlan
from raftq.embedded import Cluster
from raftq.jobs import Jobs

_SECONDS: Final = 300
_SLO: Final = 10
_INCIDENTS: Final = {
    "healthy": Incident("none", 0, 0),
    "failing": Incident("failing dependency", 125, 165, task="plain"),
    "slow-task": Incident("slow task", 125, 185, strength=8, task="plain"),
    "all-slow": Incident("all twice as slow", 100, 225, strength=2.5),
    "hot-key": Incident("hot key", 125, 165, key=b"hot"),
}


def _plan(name: str, incident: Incident) -> QueuePlan:
    draw = random.Random(1)
    jobs = []
    for number in range(_SECONDS):
        job = Job(draw.uniform(0, _SECONDS), "plain", draw.uniform(1, 3))
        jobs.append(job if number % 2 else job._replace(task="keyed", key=b"%d" % number))
        if incident.key and incident.hits(job.task, job.sent):
            jobs.append(job._replace(task="keyed", key=incident.key))
    return QueuePlan(name=name, jobs=jobs, workers=2, concurrency=2, incident=incident)


async def _play(url: str, plan: QueuePlan, incident: Incident) -> list[float]:
    """The time from each job's send to its success."""
    jobs = Jobs(url)
    completions: list[float] = []
    all_done = asyncio.Event()
    began = time.monotonic() + 5

    async def handle(number: int, customer: str) -> None:  # noqa: ARG001 - it is the key.
        job = plan.jobs[number]
        is_hit = incident.hits(job.task, time.monotonic() - began)
        if is_hit and incident.kind == "failing dependency":
            await asyncio.sleep(job.seconds / 2)
            raise ConnectionError("no answer")
        await asyncio.sleep(job.seconds * (incident.strength if is_hit else 1))
        completions.append(time.monotonic() - began - job.sent)
        if len(completions) == len(plan.jobs):
            all_done.set()

    tasks = {
        "plain": jobs.task(name="plain", queue=plan.name, keep_result=True)(handle),
        "keyed": jobs.task(name="keyed", queue=plan.name, key="{customer}")(handle),
    }

    async def send(number: int, job: Job) -> None:
        await asyncio.sleep(began + job.sent - time.monotonic())
        await tasks[job.task].aenqueue(number, (job.key or b"").decode())

    workers = [jobs.worker(concurrency=plan.concurrency) for _ in range(plan.workers)]
    async with asyncio.TaskGroup() as group:
        for worker in workers:
            group.create_task(worker.serve())
        for number, job in enumerate(plan.jobs):
            group.create_task(send(number, job))
        await all_done.wait()
        for worker in workers:
            worker.stop()
    await jobs.aclose()
    return completions


def _figures(completions: list[float]) -> str:
    percentiles = statistics.quantiles(completions, n=100)
    late = sum(seconds > _SLO for seconds in completions)
    return f"p50 {percentiles[49]:5.2f} s, p99 {percentiles[98]:5.2f} s, {late:3} late"


async def _compare(directory: Path) -> None:
    plans = [_plan(name, incident) for name, incident in _INCIDENTS.items()]
    cluster = Cluster(1, data=directory, groups=1)
    await cluster.start()
    try:
        runs = await asyncio.gather(*(_play(cluster.url, each, _INCIDENTS[each.name]) for each in plans))
    finally:
        await cluster.stop()
    for plan, real in zip(plans, runs, strict=True):
        messages = Fleet(plan, queue=1, seed=1, until=10 * _SECONDS).messages
        modelled = [each.finished - each.due for each in messages if each.finished is not None]
        print(f"{plan.name:10} real: {_figures(real)}   model: {_figures(modelled)}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("directory", type=Path)
    logging.disable(logging.ERROR)
    asyncio.run(_compare(parser.parse_args().directory))


if __name__ == "__main__":
    main()
