"""Celery tasks per second on raftq and RabbitMQ.

    python -m bench.celery_tasks
    python -m bench.celery_tasks raftq://127.0.0.1:7400 amqp://guest:guest@127.0.0.1:5672//

Without URLs, it starts three nodes of each broker in turn. RabbitMQ uses a quorum queue whose
leader is the node that clients connect to, so both brokers sync every change on a majority.

Each run fills a new queue with `delay()`, and only then starts one worker with late acks. The clock
runs from the end of the first tenth of the tasks until the last has run. Every pool and prefetch
multiplier is tried on each broker, and the last line compares the brokers' best runs.
"""

import argparse
import itertools
import json
import multiprocessing
import os
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from celery import Celery
from kombu import Exchange, Queue

import raftq.contrib.kombu  # noqa: F401
from raftq.bench.brokers.broker_processes import BrokerProcesses, costs_of
from raftq.bench.brokers.driver import blocking_cluster
from raftq.bench.brokers.rabbitmq import NewRabbitMQ
from raftq.bench.brokers.raftq_client import Raftq
from raftq.bench.result_rows import Row
from raftq.worker.watchdog import descendants

Started = tuple[str, Sequence[int]]
"""A broker's URL, and the ids of its processes if they are known."""


def create(url: str, done: Path) -> Any:
    """An application whose task appends one byte to `done`.

    BENCH_DEFAULTS drops the guarantees, and BENCH_RESULTS is the URL of a store for results.
    """
    name = done.name
    app = Celery(broker=url, backend=os.environ.get("BENCH_RESULTS") or None)
    app.conf.update(task_default_queue=name, worker_enable_remote_control=False)
    if not os.environ.get("BENCH_DEFAULTS"):
        quorum = Queue(name, Exchange(name), name, queue_arguments={"x-queue-type": "quorum"})
        app.conf.update(task_queues=[quorum], task_acks_late=True, broker_transport_options={"confirm_publish": True})

    @app.task(name="count", shared=False)
    def count() -> str:
        with done.open("ab") as file:
            file.write(b".")
        return "counted"

    return app


def publish(url: str, done: Path, count: int) -> None:
    with create(url, done) as app:
        for _ in range(count):
            app.tasks["count"].delay()


def fill(url: str, done: Path, each: int, publishers: int, send: Callable[[str, Path, int], None] = publish) -> float:
    """Return the seconds that publishing took."""
    with multiprocessing.get_context("fork").Pool(publishers) as pool:
        start = time.perf_counter()
        pool.starmap(send, [(url, done, each)] * publishers, chunksize=1)
        return time.perf_counter() - start


def wait_for(done: Path, tasks: int) -> None:
    """Wait until this many tasks have run."""
    deadline = time.monotonic() + 120
    while done.stat().st_size < tasks:
        if time.monotonic() > deadline:
            raise SystemExit("the worker did not finish within 120 s")
        time.sleep(0.01)


def drain(broker: Started, done: Path, tasks: int, command: Sequence[str]) -> Row:
    url, nodes = broker
    checkout = Path(__file__).resolve().parents[1]
    env = {"BENCH_BROKER": url, "BENCH_DONE": str(done), "PYTHONPATH": str(checkout)}
    with tempfile.TemporaryDirectory(prefix="celery-bench-") as directory:
        children = BrokerProcesses(Path(directory))
        children.start("worker", command, env)
        try:
            wait_for(done, tasks // 10)
            worker = children.process_id("worker")
            # Each of raftq's handler processes leads a session of its own.
            sessions = {"worker": [worker, *descendants(worker)]}
            sessions |= {"broker": list(nodes)} if nodes else {}
            before = {name: costs_of(ids).cpu_seconds for name, ids in sessions.items()}
            start, timed = time.perf_counter(), max(tasks - done.stat().st_size, 1)
            wait_for(done, tasks)
            row = {"tasks_per_second": round(timed / (time.perf_counter() - start))}
            for name, ids in sessions.items():
                seconds = costs_of(ids).cpu_seconds - before[name]
                row[f"{name}_cpu_micros_per_task"] = round(seconds / timed * 1e6)
            return row
        except SystemExit:
            sys.stderr.write(Path(directory, "worker.log").read_text(errors="replace")[-4000:])
            raise
        finally:
            children.kill_all()


def measure(broker: Started, pool: str, multiplier: int, options: argparse.Namespace) -> Row:
    each = max(options.tasks // options.publishers, 1)
    tasks = each * options.publishers
    command = [sys.executable, "-m", "celery", "-q", "-A", "bench.celery_tasks", "worker"]
    command += ["--without-mingle", "--without-gossip", "--without-heartbeat"]
    command += [f"--pool={pool}", f"--concurrency={options.concurrency}"]
    with tempfile.NamedTemporaryFile(prefix="celery-bench-") as file:
        done = Path(file.name)
        published = fill(broker[0], done, each, options.publishers)
        drained = drain(broker, done, tasks, [*command, f"--prefetch-multiplier={multiplier}"])
    with create(broker[0], done).connection_for_write() as connection:
        connection.default_channel.queue_delete(done.name)
        connection.default_channel.exchange_delete(done.name)
        return {
            "broker": connection.as_uri(),
            "pool": pool,
            "prefetch_multiplier": multiplier,
            "tasks": tasks,
            "published_per_second": round(tasks / published),
            **drained,
        }


def best_of(broker: Started, options: argparse.Namespace) -> Row:
    rows = []
    for pool, multiplier in itertools.product(options.pool, options.prefetch_multiplier):
        rows.append(measure(broker, pool, multiplier, options))
        print(json.dumps(rows[-1]), flush=True)
    return max(rows, key=lambda row: row["tasks_per_second"])


def require_rabbitmq() -> None:
    if NewRabbitMQ.missing():
        raise SystemExit(f"RabbitMQ is not installed; run {' '.join(NewRabbitMQ.install_command())}")


def main() -> None:
    parser = argparse.ArgumentParser(description="Celery tasks per second; one JSON line per run.")
    parser.add_argument("urls", nargs="*", metavar="URL", help="raftq://... or amqp://...")
    parser.add_argument("--tasks", type=int, default=6_000)
    parser.add_argument("--publishers", type=int, default=8)
    parser.add_argument("--concurrency", type=int, default=2)
    parser.add_argument("--pool", type=lambda text: text.split(","), default="prefork,solo", help="comma-separated")
    parser.add_argument(
        "--prefetch-multiplier",
        type=lambda text: [int(each) for each in text.split(",")],
        default="4,250",
        help="comma-separated",
    )
    options = parser.parse_args()
    for url in options.urls:
        best_of((url, ()), options)
    if options.urls:
        return
    require_rabbitmq()
    best = {}
    drivers: dict[str, Raftq | NewRabbitMQ] = {"raftq": Raftq(), "rabbitmq": NewRabbitMQ()}
    for name, driver in drivers.items():
        with blocking_cluster(driver):
            best[name] = best_of((driver.url, driver.process_ids()), options)["tasks_per_second"]
    print(json.dumps({"best": best, "ratio": round(best["raftq"] / best["rabbitmq"], 2)}))


if __name__ == "__main__":
    main()
elif "BENCH_BROKER" in os.environ:
    app = create(os.environ["BENCH_BROKER"], Path(os.environ["BENCH_DONE"]))
