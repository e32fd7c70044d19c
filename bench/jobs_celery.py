"""Jobs per second of `raftq.jobs`, against Celery on RabbitMQ, without results and with them.

    python -m bench.jobs_celery

It measures as `bench.django_worker` does. Celery runs with its defaults, and with the prefetch
multiplier that suits it best here. Either way it has a classic queue on one node, early acks and no
confirms, and its results go to one Redis that does not sync. raftq syncs every job, result and ack on
a majority. It needs `redis-server` on the PATH, and `pip install redis`.
"""

import argparse
import os
import sys
from collections.abc import Callable
from functools import partial
from importlib import import_module
from pathlib import Path

from bench import celery_tasks
from bench.celery_tasks import Started
from bench.redis_server import redis_server
from bench.task_rounds import compare, measure_worker, read_options
from raftq.bench.brokers.driver import blocking_cluster
from raftq.bench.brokers.rabbitmq import NewRabbitMQ
from raftq.bench.brokers.raftq_client import Raftq
from raftq.bench.result_rows import Row

_MULTIPLIERS = {"celery-defaults": 4, "celery-prefetch-250": 250}


def enqueue(url: str, done: Path, count: int) -> None:
    os.environ.update(BENCH_BROKER=url, BENCH_DONE=str(done))
    task = import_module("bench.jobs_app").count
    for _ in range(count):
        task.enqueue()


def measure_jobs(broker: Started, options: argparse.Namespace) -> Row:
    command = [sys.executable, "-m", "raftq", "worker", "--app", "bench.jobs_app:jobs"]
    return measure_worker(broker, [*command, f"--processes={options.concurrency}"], enqueue, options)


def main() -> None:
    options = read_options("Jobs per second; one JSON line per run.")
    celery_tasks.require_rabbitmq()
    os.environ["BENCH_DEFAULTS"] = "1"
    with redis_server() as redis, blocking_cluster(Raftq()) as ours, blocking_cluster(NewRabbitMQ()) as theirs:
        workers: dict[str, Callable[[argparse.Namespace], Row]] = {
            "jobs": partial(measure_jobs, (ours.url, ours.process_ids()))
        }
        rabbitmq = theirs.url, theirs.process_ids()
        for name, multiplier in _MULTIPLIERS.items():
            workers[name] = partial(celery_tasks.measure, rabbitmq, "prefork", multiplier)
        for results in ("", redis.url):
            os.environ["BENCH_RESULTS"] = results
            compare(workers, options, {"results": bool(results)})


if __name__ == "__main__":
    main()
