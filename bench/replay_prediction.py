"""How well the command that a finding prints predicts the waits of real workers, as JSON lines.

    python -m bench.replay_prediction
    python -m bench.replay_prediction campaign

A `raftq.jobs` worker with two slots falls behind a load. Its node is archived and analyzed, and a shell
runs the finding's command against a second node. Then a worker with as many slots as the replay has played
gets the same load. Each job notes how long it waited, which is the truth.
"""

import argparse
import json
import os
import random
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager
from itertools import groupby
from operator import attrgetter
from pathlib import Path
from typing import Any, NamedTuple

from pyspark.sql import SparkSession

import raftq
from bench.replay_consumers import summary
from raftq.bench.brokers.driver import blocking_cluster
from raftq.bench.brokers.raftq_client import Raftq
from raftq.jobs import Jobs
from raftq.spark.analysis.analyze import analyze
from raftq.spark.replay_names import TARGET_PLACEHOLDER
from raftq.spark.task_runner import own_session

SLOTS = 2
SLO_SECONDS = 3
QUEUE = "work"
_PATIENCE_SECONDS = 300
_RAFTQ = (sys.executable, "-m", "raftq")

_TASKS = """
import asyncio, os, time
from raftq.jobs import Jobs, current

jobs = Jobs(os.environ["RAFTQ_URL"])

@jobs.task(name="work", queue="work")
async def work(seconds: float, delay: float) -> None:
    message = current().message
    print(time.time() - message.source.log_time_us(message.offset) / 1e6 - delay, flush=True)
    await asyncio.sleep(seconds)
"""
"""The worker's module. Each job prints its wait."""


class Call(NamedTuple):
    """A job that is enqueued `at` seconds into the load."""

    at: float
    seconds: float
    delay: float = 0.0
    key: str | None = None


def _lengths(mean: float) -> Callable[[], float]:
    chance = random.Random(1)
    return lambda: mean * chance.uniform(0.5, 1.5)


def _campaign() -> list[Call]:
    """Jobs that were scheduled for one time, and so were sent before the period of the finding."""
    length = _lengths(0.4)
    return [Call(0, length(), delay=3) for _ in range(55)]


def _overload() -> list[Call]:
    """Random arrivals at three times the capacity."""
    length = _lengths(0.2)
    chance = random.Random(2)
    return sorted(Call(chance.uniform(0, 6), length()) for _ in range(180))


def _quick_jobs() -> list[Call]:
    """A burst of jobs of which the worker prefetches many."""
    length = _lengths(0.04)
    return [Call(0, length()) for _ in range(550)]


def _hot_key() -> list[Call]:
    """A burst in which every third job has one key."""
    length = _lengths(0.2)
    return [Call(0, length(), key=f"k{number % 3 and number}") for number in range(110)]


LOADS = {"campaign": _campaign, "overload": _overload, "quick": _quick_jobs, "hot-key": _hot_key}


@contextmanager
def _worker(url: str, slots: int, directory: Path) -> Iterator[Path]:
    """Run a worker for the length of the block. The file has a line for each job that it has started."""
    (directory / "tasks.py").write_text(_TASKS)
    notes = directory / f"waits-{slots}"
    command = [*_RAFTQ, "worker", "--app", "tasks:jobs", "--concurrency", str(slots)]
    with notes.open("w") as output:
        environment = os.environ | {"RAFTQ_URL": url}
        worker = subprocess.Popen(command, cwd=directory, env=environment, stdout=output)
    try:
        yield notes
    finally:
        worker.terminate()
        worker.wait()


def _until(condition: Callable[[], object], what: str) -> None:
    deadline = time.monotonic() + _PATIENCE_SECONDS
    while not condition():
        if time.monotonic() > deadline:
            raise TimeoutError(f"waited in vain for {what}")
        time.sleep(0.2)


def real_waits(url: str, calls: Sequence[Call], slots: int, directory: Path) -> list[float]:
    """Give a worker with so many slots the load, and return how long each job waited."""
    jobs = Jobs(url)

    @jobs.task(name="work", queue=QUEUE)
    def work(seconds: float, delay: float) -> None: ...

    with _worker(url, slots, directory) as notes, raftq.Client(url) as client, closing(jobs):
        # The load must not wait for the worker to start.
        _until(lambda: _has_consumer(client), "the worker to start")
        begun = time.monotonic()
        for at, together in groupby(calls, attrgetter("at")):
            time.sleep(max(begun + at - time.monotonic(), 0))
            keyed = []
            with jobs.batch() as batch:
                for call in together:
                    if call.key is None:
                        batch.add(work.using(delay=call.delay or None), call.seconds, call.delay)
                    else:
                        keyed.append(call)
            if keyed:  # The worker keeps a key's jobs apart in a queue without order, where `enqueue` takes no key.
                bodies = [json.dumps({"task": "work", "args": [call.seconds, 0]}).encode() for call in keyed]
                client.send_many(QUEUE, bodies, keys=[str(call.key).encode() for call in keyed])
        _until(lambda: not client.describe_queue(QUEUE).depth, "the jobs to end")
        return [float(line) for line in notes.read_text().splitlines()]


def _has_consumer(client: raftq.Client) -> bool:
    try:
        return bool(client.describe_queue(QUEUE).outlook.waiting_consumers)
    except raftq.QueueNotFound:
        return False


def printed_command(url: str, archive: Path, spark: SparkSession) -> str:
    """Archive the cluster, and return the command of the first finding that has one."""
    subprocess.run([*_RAFTQ, "archive", archive, "--url", url], check=True, capture_output=True)
    report = analyze(archive, slo=SLO_SECONDS, spark=spark)
    findings = report.to_map()["findings"]
    commands: list[str] = [each["replay_command"] for each in findings if each["replay_command"]]
    if not commands:
        raise RuntimeError(f"no finding has a command: {findings}")
    return commands[0]


def pasted(command: str) -> subprocess.CompletedProcess[str]:
    """Run a command in a shell, whose `raftq` is that of this Python."""
    script = f'raftq() {{ "$0" -m raftq "$@"; }}; {command}'
    shell = ["/bin/sh", "-c", script, sys.executable]
    return subprocess.run(shell, capture_output=True, text=True, check=False)


def replayed(command: str, url: str) -> dict[str, Any]:
    """The report of the command, with this URL in place of its placeholder."""
    result = pasted(f"{command.replace(TARGET_PLACEHOLDER, url)} --json")
    if result.returncode:
        raise RuntimeError(f"{command} failed: {result.stderr}")
    report: dict[str, Any] = json.loads(result.stdout)
    return report


def comparison(original: Sequence[float], report: dict[str, Any], achieved: Sequence[float]) -> dict[str, Any]:
    [subscription] = report["subscriptions"]
    truth = summary(achieved)
    predicted = subscription["replayed"]["wait_seconds"]
    return {
        "jobs": {"true": len(original), "replayed": subscription["messages"]},
        "slots": {side: subscription[side]["slots"] for side in ("recorded", "replayed")},
        "keys_in_turn": subscription["keys_in_turn"],
        "wait_seconds": {
            "original": summary(original),
            "predicted": {name: round(predicted[name], 3) for name in truth},
            "achieved": truth,
        },
        "notes": report["notes"],
    }


def measure(calls: Sequence[Call], spark: SparkSession) -> dict[str, Any]:
    with (
        tempfile.TemporaryDirectory() as name,
        blocking_cluster(Raftq(nodes=1)) as production,
        blocking_cluster(Raftq(nodes=1)) as staging,
    ):
        directory = Path(name)
        original = real_waits(production.url, calls, SLOTS, directory)
        command = printed_command(production.url, directory / "archive", spark)
        report = replayed(command, staging.url)
        slots = report["subscriptions"][0]["replayed"]["slots"]
        achieved = real_waits(production.url, calls, slots, directory)
    return {"command": command, **comparison(original, report, achieved)}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("loads", nargs="*", help=f"of {', '.join(LOADS)}; by default all")
    names = parser.parse_args().loads or list(LOADS)
    if unknown := set(names) - LOADS.keys():
        parser.error(f"there is no load {min(unknown)!r}")
    with own_session("local[1]", "raftq benchmark") as spark:
        for name in names:
            print(json.dumps({"load": name, **measure(LOADS[name](), spark)}), flush=True)


if __name__ == "__main__":
    main()
