"""The cost of flows, beside batches and Celery. It prints one JSON line for each measurement.

    python -m bench.flows
    python -m bench.flows raftq waiting

It needs Linux, and `redis-server` for Celery. docs/benchmarks.md describes the method.
"""

import argparse
import gc
import json
import secrets
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager
from functools import partial
from pathlib import Path
from statistics import median
from typing import Final, NamedTuple

import raftq
from bench.flow_systems.on_celery import OnCelery
from bench.flow_systems.on_raftq import OnRaftq
from bench.redis_server import redis_server
from bench.task_rounds import libraries
from raftq.base.limits import MIB
from raftq.bench.brokers.broker_processes import BrokerProcesses, costs_of
from raftq.bench.brokers.driver import blocking_cluster, find_program
from raftq.bench.brokers.raftq_client import Raftq
from raftq.bench.result_rows import Row, provenance
from raftq.jobs.calls.log_names import FLOWS_QUEUE

_CHAIN_STEPS: Final = 20
"""Celery sends the rest of a chain with each step, so long chains would be unfair to it."""
_NEW_FLOWS: Final = 9
_WAIT_SECONDS: Final = 300


class Site(NamedTuple):
    """Where an application runs. `name` keeps its queues apart from those of earlier ones."""

    url: str
    servers: Sequence[int]
    name: str


def _new_site(url: str, servers: Sequence[int]) -> Site:
    return Site(url, servers, f"flows-{secrets.token_hex(4)}")


@contextmanager
def _worker(site: Site, command: Sequence[str]) -> Iterator[int]:
    """Start a worker, yield its process id, and end it with SIGKILL."""
    environment = {
        "BENCH_FLOWS_URL": site.url,
        "BENCH_FLOWS_NAME": site.name,
        "PYTHONPATH": str(Path(__file__).resolve().parents[1]),
    }
    with tempfile.TemporaryDirectory(prefix="flows-bench-") as directory:
        children = BrokerProcesses(Path(directory))
        children.start("worker", command, environment)
        try:
            yield children.process_id("worker")
        except Exception:
            sys.stderr.write(Path(directory, "worker.log").read_text(errors="replace")[-4000:])
            raise
        finally:
            children.kill_all()


def _cost(work: Callable[[], object], site: Site, worker: int) -> dict[str, float]:
    """Return the seconds that the work takes, and the CPU seconds of each party."""

    def clocks() -> dict[str, float]:
        return {"worker_cpu": costs_of([worker]).cpu_seconds, "server_cpu": costs_of(site.servers).cpu_seconds}

    gc.collect()  # Celery's earlier results unsubscribe when they are freed.
    before = clocks()
    began, began_cpu = time.perf_counter(), time.process_time()
    work()
    own = {"time": time.perf_counter() - began, "sender_cpu": time.process_time() - began_cpu}
    others = {name: seconds - before[name] for name, seconds in clocks().items()}
    return own | others | {"cpu": own["sender_cpu"] + sum(others.values())}


def _per_job(
    system: type[OnRaftq | OnCelery], url: str, servers: Sequence[int], options: argparse.Namespace
) -> Iterator[Row]:
    """Yield each case's median microseconds for a job, with each setting. The cases take turns."""
    for setting in system.SETTINGS[: 1 if options.no_tuning else None]:
        site = _new_site(url, servers)
        with closing(system(url, site.name)) as app, _worker(site, [*system.WORKER, setting]) as worker:
            cases = {"fan-in": (app.fan_in, options.members), "chain": (app.chain, _CHAIN_STEPS)}
            if isinstance(app, OnRaftq):
                cases["batch"] = (app.batch, options.members)
            for run, count in cases.values():
                run(min(count, _CHAIN_STEPS))  # This warms the worker up, and creates the queues.
            costs: dict[str, list[dict[str, float]]] = {case: [] for case in cases}
            for _ in range(options.rounds):
                for case, (run, count) in cases.items():
                    costs[case].append(_cost(partial(run, count), site, worker))
        for case, rounds in costs.items():
            count = cases[case][1]
            medians = {name: median(each[name] for each in rounds) for name in rounds[0]}
            micros = {f"{name}_micros": round(each / count * 1e6) for name, each in medians.items()}
            yield {"case": case, "setting": setting, "jobs": count, **micros}


def measure_raftq(options: argparse.Namespace) -> Iterator[Row]:
    with blocking_cluster(Raftq()) as nodes:
        yield from _per_job(OnRaftq, nodes.url, nodes.process_ids(), options)


def measure_celery(options: argparse.Namespace, *, syncs: bool) -> Iterator[Row]:
    with redis_server(syncs=syncs) as redis:
        yield from _per_job(OnCelery, redis.url, [redis.process_id], options)


def _wait_until(condition: Callable[[], bool]) -> None:
    deadline = time.monotonic() + _WAIT_SECONDS
    while not condition():
        if time.monotonic() > deadline:
            raise TimeoutError(f"the worker did not take the flows within {_WAIT_SECONDS} s")
        time.sleep(0.05)


def _new_flow_millis(app: OnRaftq) -> float:
    began = time.perf_counter()
    app.chain(2)
    return round((time.perf_counter() - began) * 1e3, 1)


def _typical_flow_millis(app: OnRaftq) -> float:
    return median(_new_flow_millis(app) for _ in range(_NEW_FLOWS))


@contextmanager
def _application() -> Iterator[tuple[Site, OnRaftq, raftq.Client]]:
    with blocking_cluster(Raftq()) as nodes, raftq.Client(nodes.url) as client:
        site = _new_site(nodes.url, nodes.process_ids())
        with closing(OnRaftq(site.url, site.name)) as app:
            yield site, app, client


def _wait_for_members(site: Site, client: raftq.Client, count: int) -> None:
    _wait_until(lambda: client.describe_queue(f"{site.name}.default").delayed == count)


def measure_waiting(options: argparse.Namespace) -> Iterator[Row]:
    """Yield the cost of an idle worker without flows, and with many that wait."""
    with _application() as (site, app, client), _worker(site, OnRaftq.WORKER) as worker:
        app.chain(2)  # This creates the queues.
        for count, seconds in (0, options.seconds / 6), (options.waiting, options.seconds):
            app.start_waiting_flows(count)
            _wait_for_members(site, client, count)
            new_flow_millis = _typical_flow_millis(app)
            cost = _cost(partial(time.sleep, seconds), site, worker)
            yield {
                "flows": count,
                "held": client.describe_queue(f"{site.name}.{FLOWS_QUEUE}").in_flight,
                "worker_cores": round(cost["worker_cpu"] / cost["time"], 4),
                "server_cores": round(cost["server_cpu"] / cost["time"], 4),
                "worker_mib": round(costs_of([worker]).resident_bytes / MIB),
                "new_flow_millis": new_flow_millis,
            }


def measure_takeover(options: argparse.Namespace) -> Iterator[Row]:
    """Kill the worker of many waiting flows, and run new ones until its successor has them all."""
    with _application() as (site, app, client):
        plans = f"{site.name}.{FLOWS_QUEUE}"
        last = app.start_waiting_flows(options.waiting)[-1]
        client.update_queue(plans, visibility_timeout=options.seconds)
        with _worker(site, OnRaftq.WORKER):
            _wait_for_members(site, client, options.waiting)
        killed_at = time.perf_counter()
        millis = []

        def is_taken_over() -> bool:
            millis.append(_new_flow_millis(app))
            return last.status().delivery_count > 1 and not client.describe_queue(plans).ready

        with _worker(site, OnRaftq.WORKER):
            first_millis = _new_flow_millis(app)
            _wait_until(is_taken_over)
        yield {
            "flows": options.waiting,
            "takeover_seconds": round(time.perf_counter() - killed_at, 1),
            "first_flow_millis": first_millis,
            "new_flow_millis": median(millis),
            "slowest_flow_millis": max(millis),
        }


_PARTS: Final[dict[str, Callable[[argparse.Namespace], Iterator[Row]]]] = {
    "raftq": measure_raftq,
    "celery": partial(measure_celery, syncs=False),
    "celery-synced": partial(measure_celery, syncs=True),
    "waiting": measure_waiting,
    "takeover": measure_takeover,
}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.split("\n", 1)[0])
    parser.add_argument("parts", nargs="*", metavar="PART", help=", ".join(_PARTS))
    parser.add_argument("--members", type=int, default=2_000, help="jobs of a batch or a fan-in")
    parser.add_argument("--waiting", type=int, default=10_000, help="flows that wait")
    parser.add_argument("--seconds", type=float, default=30, help="idle time, and that of a lease")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--no-tuning", action="store_true", help="try only the first setting")
    options = parser.parse_args()
    parts = options.parts or list(_PARTS)
    if not set(parts) <= set(_PARTS):
        parser.error(f"the parts are {', '.join(_PARTS)}")
    if min(options.members - 1, options.waiting, options.seconds, options.rounds) < 1:
        parser.error("--members must be at least 2, and the other numbers at least 1")
    if any(part.startswith("celery") for part in parts) and not find_program("redis-server"):
        parser.error("redis-server is not on the PATH; install it with apt or from conda-forge")
    about = provenance() | {"libraries": libraries("celery", "redis", "hiredis")}
    for part in parts:
        for row in _PARTS[part](options):
            print(json.dumps({"part": part} | row | about), flush=True)


if __name__ == "__main__":
    main()
