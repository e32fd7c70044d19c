"""`raftq.jobs` against Procrastinate, Dramatiq and Taskiq. It prints one JSON line for each measurement.

    python -m bench.jobs_worker

It needs Linux, `redis-server` and PostgreSQL. The peers on Redis are faster after
`pip install hiredis`. docs/benchmarks.md describes the method.
"""

import argparse
import json

from redis import Redis

from bench.postgres_server import find_postgres, postgres_server
from bench.redis_server import redis_server
from bench.task_rounds import libraries
from bench.task_systems.on_dramatiq import OnDramatiq, OnSyncedDramatiq
from bench.task_systems.on_procrastinate import OnProcrastinate
from bench.task_systems.on_raftq import OnRaftq
from bench.task_systems.on_taskiq import OnTaskiq
from bench.task_systems.rounds import run_rounds
from bench.task_systems.shared_cases import System
from raftq.bench.brokers.driver import blocking_cluster, find_program
from raftq.bench.brokers.raftq_client import Raftq
from raftq.bench.result_rows import provenance


def _redis_version(url: str) -> str:
    with Redis.from_url(url) as redis:
        return str(redis.info("server")["redis_version"])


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
    programs = find_postgres()
    if programs is None:
        parser.error("PostgreSQL's initdb was not found; install it with apt or from conda-forge")
    with (
        redis_server() as redis,
        redis_server(syncs=True) as synced,
        postgres_server(programs) as postgres,
        blocking_cluster(Raftq()) as ours,
    ):
        about = provenance() | {
            "libraries": libraries("procrastinate", "psycopg", "dramatiq", "taskiq", "hiredis"),
            "servers": [f"PostgreSQL {postgres.version}", f"Redis {_redis_version(redis.url)}"],
        }
        systems = {
            "raftq": System(OnRaftq, ours.url, ours.process_ids()),
            "Procrastinate": System(OnProcrastinate, postgres.url, [postgres.process_id]),
            "Dramatiq, synced": System(OnSyncedDramatiq, synced.url, [synced.process_id]),
            "Dramatiq": System(OnDramatiq, redis.url, [redis.process_id]),
            "Taskiq": System(OnTaskiq, redis.url, [redis.process_id]),
        }
        tunes = not options.no_tuning
        for row in run_rounds(systems, tasks=options.tasks, rounds=options.rounds, tunes=tunes):
            print(json.dumps(row | about), flush=True)


if __name__ == "__main__":
    main()
