"""Django tasks per second on raftq, against Celery on RabbitMQ.

    python -m bench.django_worker

It starts three nodes of each broker, and measures as `bench.celery_tasks` does. Each worker
has four processes and otherwise its defaults. Celery's are a classic queue on one node, early acks
and no confirms, so it also runs with raftq's guarantees: a quorum queue, late acks and confirms.
The three take turns. The last line has their median rates, and the median and range of raftq's
ratios within each round.
"""

import argparse
import os
import sys
from functools import partial
from importlib import import_module
from pathlib import Path

import django

from bench import celery_tasks
from bench.celery_tasks import Started
from bench.task_rounds import compare, measure_worker, read_options
from raftq.bench.brokers.driver import blocking_cluster
from raftq.bench.brokers.rabbitmq import NewRabbitMQ
from raftq.bench.brokers.raftq_client import Raftq
from raftq.bench.result_rows import Row

SETTINGS = "bench.django_project.settings"


def enqueue(url: str, done: Path, count: int) -> None:
    os.environ.update(BENCH_BROKER=url, BENCH_DONE=str(done), DJANGO_SETTINGS_MODULE=SETTINGS)
    django.setup()
    task = import_module("bench.django_project.tasks").count
    for _ in range(count):
        task.enqueue()


def measure_django(broker: Started, options: argparse.Namespace) -> Row:
    command = [sys.executable, "-m", "django", "raftq_worker", f"--settings={SETTINGS}"]
    return measure_worker(broker, [*command, f"--processes={options.concurrency}"], enqueue, options)


def measure_celery(broker: Started, options: argparse.Namespace, *, defaults: bool) -> Row:
    os.environ["BENCH_DEFAULTS"] = "1" if defaults else ""
    return celery_tasks.measure(broker, "prefork", 4, options)


def main() -> None:
    options = read_options("Django tasks per second; one JSON line per run.")
    celery_tasks.require_rabbitmq()
    with blocking_cluster(Raftq()) as ours, blocking_cluster(NewRabbitMQ()) as theirs:
        rabbitmq = theirs.url, theirs.process_ids()
        workers = {
            "django": partial(measure_django, (ours.url, ours.process_ids())),
            "celery-defaults": partial(measure_celery, rabbitmq, defaults=True),
            "celery-quorum": partial(measure_celery, rabbitmq, defaults=False),
        }
        compare(workers, options, {})


if __name__ == "__main__":
    main()
