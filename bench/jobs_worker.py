"""`raftq.jobs` against Dramatiq and Taskiq on Redis. It prints one JSON line for each measurement.

    python -m bench.jobs_worker

It needs Linux and `redis-server`. The peers are faster after `pip install hiredis`.
docs/benchmarks.md describes the method.
"""

import argparse
import json
import os
import platform
from importlib.metadata import version
from importlib.util import find_spec

from bench.redis_server import redis_server
from bench.task_systems.on_dramatiq import OnDramatiq
from bench.task_systems.on_raftq import OnRaftq
from bench.task_systems.on_taskiq import OnTaskiq
from bench.task_systems.rounds import run_rounds
from bench.task_systems.shared_cases import System
from raftq.bench.brokers.driver import find_program
from raftq.bench.brokers.ours import Raftq
from raftq.bench.clusters import blocking_cluster


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.split("\n", 1)[0])
    parser.add_argument("--tasks", type=int, default=3_000, help="jobs in each backlog")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--no-tuning", action="store_true", help="try only the first setting")
    options = parser.parse_args()
    if min(options.tasks, options.rounds) < 1:
        parser.error("--tasks and --rounds must be at least 1")
    if find_program("redis-server") is None:
        parser.error("redis-server is not on the PATH; install it with apt or from conda-forge")
    about = {
        "python": platform.python_version(),
        "machine": f"{platform.system()} {platform.machine()}, {os.cpu_count()} cores",
        "libraries": [
            f"{name} {version(name)}"
            for name in ("dramatiq", "taskiq", "hiredis")
            if find_spec(name)
        ],
    }
    with redis_server() as redis, blocking_cluster(Raftq()) as ours:
        systems = {
            "raftq": System(OnRaftq, ours.url, ours.process_ids()),
            "Dramatiq": System(OnDramatiq, redis.url, [redis.process_id]),
            "Taskiq": System(OnTaskiq, redis.url, [redis.process_id]),
        }
        tunes = not options.no_tuning
        for row in run_rounds(systems, tasks=options.tasks, rounds=options.rounds, tunes=tunes):
            print(json.dumps(row | about), flush=True)


if __name__ == "__main__":
    main()
