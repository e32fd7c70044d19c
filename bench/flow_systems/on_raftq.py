"""Batches, flows and chains on `raftq.jobs`."""

import asyncio
import os
import sys
from typing import Any, Final

from raftq.base.task_groups import at_most
from raftq.jobs import Job, Jobs

_WAIT_SECONDS: Final = 120
_STORED_AT_ONCE: Final = 256


def _echo(number: int) -> int:
    return number


class OnRaftq:
    """Each method that returns nothing waits until its jobs have run."""

    WORKER: Final = (sys.executable, "-m", "raftq", "worker", f"--app={__name__}:jobs")
    SETTINGS: Final = ("--concurrency=64", "--concurrency=256")

    def __init__(self, url: str, name: str) -> None:
        self.jobs = Jobs(url, queue_prefix=f"{name}.")
        self._echo = self.jobs.task(name="echo", keep_result=True)(_echo)

    def batch(self, count: int) -> None:
        """Run jobs that store their results. Only the last result is read."""
        with self.jobs.batch() as batch:
            for number in range(count):
                batch.add(self._echo, number)
        batch.jobs[-1].result(_WAIT_SECONDS)

    def fan_in(self, count: int) -> None:
        with self.jobs.flow() as flow:
            for number in range(count - 1):
                flow.add(self._echo, number)
            flow.then(self._echo, count)
        flow.job.result(_WAIT_SECONDS)

    def chain(self, count: int) -> None:
        with self.jobs.flow() as flow:
            for number in range(count):
                flow.then(self._echo, number)
        flow.job.result(_WAIT_SECONDS)

    def start_waiting_flows(self, count: int) -> list[Job[Any]]:
        """Store flows whose first member is due in a day."""
        tomorrow = self._echo.using(delay="1d")
        stored = []

        async def store(number: int) -> None:
            async with self.jobs.flow() as flow:
                flow.add(tomorrow, number)
                flow.then(self._echo, number)
            stored.append(flow.job)

        asyncio.run(at_most(_STORED_AT_ONCE, map(store, range(count))))
        return stored

    def close(self) -> None:
        self.jobs.close()


if "BENCH_FLOWS_URL" in os.environ:
    jobs = OnRaftq(os.environ["BENCH_FLOWS_URL"], os.environ["BENCH_FLOWS_NAME"]).jobs
