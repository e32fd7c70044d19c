"""The task whose jobs are timed. It has a module of its own, because `raftq worker --app` imports it."""

from typing import Final

from raftq.jobs import Jobs

QUEUE: Final = "jobs"

jobs = Jobs()


@jobs.task(name="handle", queue=QUEUE)
def handle(body: str) -> None:
    """Do nothing, so that all CPU time is raftq's."""
