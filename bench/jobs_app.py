"""The application that `bench.jobs_celery` runs. It does the same work as `bench.celery_tasks`."""

import os
from pathlib import Path

from raftq.jobs import Jobs

DONE = Path(os.environ["BENCH_DONE"])

jobs = Jobs(os.environ["BENCH_BROKER"], queue_prefix=f"{DONE.name}.")


@jobs.task(keep_result=bool(os.environ.get("BENCH_RESULTS")))
def count() -> str:
    with DONE.open("ab") as file:
        file.write(b".")
    return "counted"
