"""Lets workers for tasks take turns, and compares their rates within each round."""

import argparse
import json
import tempfile
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from importlib.metadata import version
from importlib.util import find_spec
from pathlib import Path
from statistics import median

from bench import celery_tasks
from bench.celery_tasks import Started
from raftq.bench.comparison import flush
from raftq.bench.result_rows import Row, paired, provenance


def read_options(description: str) -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=description)
    parser.add_argument("--tasks", type=int, default=10_000)
    parser.add_argument("--publishers", type=int, default=8)
    parser.add_argument("--processes", type=int, default=4, dest="concurrency")
    parser.add_argument("--rounds", type=int, default=3)
    return parser.parse_args()


def libraries(*names: str) -> list[str]:
    """The name and version of each one that is installed."""
    return [f"{name} {version(name)}" for name in names if find_spec(name)]


def measure_worker(
    broker: Started, command: Sequence[str], enqueue: Callable[[str, Path, int], None], options: argparse.Namespace
) -> Row:
    """Fill a new queue with `enqueue`, and drain it with `command`."""
    each = max(options.tasks // options.publishers, 1)
    tasks = each * options.publishers
    with tempfile.NamedTemporaryFile(prefix="tasks-bench-") as file:
        done = Path(file.name)
        seconds = celery_tasks.fill(broker[0], done, each, options.publishers, enqueue)
        drained = celery_tasks.drain(broker, done, tasks, command)
    return {"tasks": tasks, "published_per_second": round(tasks / seconds), **drained}


def compare(
    workers: Mapping[str, Callable[[argparse.Namespace], Row]], options: argparse.Namespace, labels: Row
) -> None:
    """Print each run, and then the median rates and the first worker's ratios to the others."""
    labels = labels | provenance() | {"libraries": libraries("celery", "django")}
    rates: dict[str, dict[int, float]] = defaultdict(dict)
    order = list(workers)
    for number in range(options.rounds):
        for name in order:
            flush()
            row = workers[name](options)
            rates[name][number] = row["tasks_per_second"]
            print(json.dumps({"worker": name, "round": number, **labels, **row}), flush=True)
        order.reverse()
    print(json.dumps(labels | _summary(rates, ours=next(iter(workers)))), flush=True)


def _summary(rates: dict[str, dict[int, float]], *, ours: str) -> Row:
    """`rates` is by worker and round."""
    row: Row = {"tasks_per_second": {}, "ratio": {}, "ratio_range": {}}
    for name, by_round in rates.items():
        row["tasks_per_second"][name] = median(by_round.values())
        if name != ours and (ratio := paired(rates[ours], by_round)):
            row["ratio"][name] = round(ratio.median, 2)
            row["ratio_range"][name] = [round(ratio.low, 2), round(ratio.high, 2)]
    return row
