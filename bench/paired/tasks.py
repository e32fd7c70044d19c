"""The application of the workload `tasks`. Its worker reports each job as a byte on standard output."""

import os
import sys

from raftq.jobs import Jobs

jobs = Jobs(os.environ["RAFTQ_URL"])


@jobs.task(name="report", queue="tasks")
def report() -> None:
    os.write(sys.stdout.fileno(), b".")
