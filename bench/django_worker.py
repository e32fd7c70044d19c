"""Django tasks per second on raftq, against Celery on RabbitMQ.

    python -m bench.django_worker

It starts three nodes of each broker in turn, and measures as `bench.celery_tasks` does. Each worker
has four processes and otherwise its defaults. Celery's are a classic queue on one node, early acks
and no confirms, so it also runs with raftq's guarantees: a quorum queue, late acks and confirms.
The last line has the medians of the rounds, and raftq's ratio to each.
"""

import argparse
import json
import os
import sys
import tempfile
from collections.abc import Callable
from functools import partial
from importlib import import_module
from pathlib import Path
from statistics import median

import django

from bench import celery_tasks
from bench.celery_tasks import Started
from raftq.bench.brokers.ours import Raftq
from raftq.bench.brokers.rabbitmq import NewRabbitMQ
from raftq.bench.clusters import blocking_cluster
from raftq.bench.results import Row

SETTINGS = "bench.django_project.settings"


def enqueue(url: str, done: Path, count: int) -> None:
    os.environ.update(BENCH_BROKER=url, BENCH_DONE=str(done), DJANGO_SETTINGS_MODULE=SETTINGS)
    django.setup()
    task = import_module("bench.django_project.tasks").count
    for _ in range(count):
        task.enqueue()


def measure_django(broker: Started, options: argparse.Namespace) -> Row:
    each = max(options.tasks // options.publishers, 1)
    command = [sys.executable, "-m", "django", "raftq_worker", f"--settings={SETTINGS}"]
    command += [f"--processes={options.concurrency}"]
    with tempfile.NamedTemporaryFile(prefix="django-bench-") as file:
        done, tasks = Path(file.name), each * options.publishers
        seconds = celery_tasks.fill(broker[0], done, each, options.publishers, enqueue)
        drained = celery_tasks.drain(broker, done, tasks, command)
    return {"tasks": tasks, "published_per_second": round(tasks / seconds), **drained}


def measure_celery(broker: Started, options: argparse.Namespace, *, defaults: bool) -> Row:
    os.environ["BENCH_DEFAULTS"] = "1" if defaults else ""
    return celery_tasks.measure(broker, "prefork", 4, options)


def main() -> None:
    parser = argparse.ArgumentParser(description="Django tasks per second; one JSON line per run.")
    parser.add_argument("--tasks", type=int, default=10_000)
    parser.add_argument("--publishers", type=int, default=8)
    parser.add_argument("--processes", type=int, default=4, dest="concurrency")
    parser.add_argument("--rounds", type=int, default=3)
    options = parser.parse_args()
    celery_tasks.require_rabbitmq()
    rates: dict[str, float] = {}

    def run(name: str, measure: Callable[..., Row], driver: Raftq | NewRabbitMQ) -> None:
        rows = []
        for _ in range(options.rounds):
            rows.append(measure((driver.url, driver.process_ids()), options))
            print(json.dumps({"worker": name, **rows[-1]}), flush=True)
        rates[name] = median(row["tasks_per_second"] for row in rows)

    with blocking_cluster(ours := Raftq()):
        run("django", measure_django, ours)
    with blocking_cluster(theirs := NewRabbitMQ()):
        run("celery-defaults", partial(measure_celery, defaults=True), theirs)
        run("celery-quorum", partial(measure_celery, defaults=False), theirs)
    ratios = {name: round(rates["django"] / rates[name], 2) for name in rates if name != "django"}
    print(json.dumps({"tasks_per_second": rates, "ratio": ratios}))


if __name__ == "__main__":
    main()
