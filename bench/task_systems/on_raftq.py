"""The application on `raftq.jobs`. A setting is the worker's concurrency."""

import sys
from pathlib import Path
from typing import Any

import raftq
from bench.task_systems.application import ASYNC_AT_ONCE, TIMEOUT_SECONDS, Work, worker_arguments
from raftq.jobs import Jobs


class OnRaftq:
    """Implements `Application`."""

    def __init__(self, url: str, done: Path, setting: str) -> None:
        self._url = url
        self._queue = done.name
        self._concurrency = setting
        self.work = work = Work(done)
        self.jobs = jobs = Jobs(url)

        @jobs.task(name="no_op", queue=self._queue)
        def no_op(number: int) -> None:
            work.count(number)

        @jobs.task(name="result", queue=self._queue, keep_result=True)
        def result(number: int) -> int:
            return work.count(number)

        @jobs.task(name="waits", queue=self._queue)
        async def waits(number: int) -> None:
            await work.wait(number)

        @jobs.task(name="timed", queue=self._queue, keep_result=True)
        def timed(milliseconds: int) -> float:
            return work.sleep(milliseconds)

        self.tasks: dict[str, Any] = {"no-op": no_op, "result": result, "async": waits, "timed": timed}

    @staticmethod
    def settings(task: str) -> tuple[str, ...]:
        return (str(ASYNC_AT_ONCE),) if task == "async" else ("1", "8", "64")

    def worker_command(self, task: str) -> list[str]:
        del task
        return self._command(f"--app={__name__}:jobs")

    def _command(self, *arguments: str) -> list[str]:
        concurrency = f"--concurrency={self._concurrency}"
        return [sys.executable, "-m", "raftq", "worker", *arguments, concurrency]

    def enqueue_each(self, task: str, count: int) -> None:
        for number in range(count):
            self.tasks[task].enqueue(number)

    def enqueue_many(self, task: str, count: int) -> None:
        with self.jobs.batch() as batch:
            for number in range(count):
                batch.add(self.tasks[task], number)

    def run_timed(self, milliseconds: int) -> float:
        return float(self.tasks["timed"].enqueue(milliseconds).result(timeout=TIMEOUT_SECONDS))

    def close(self) -> None:
        self.jobs.close()
        self.work.close()
        with raftq.Client(self._url) as client:
            for queue in client.list_queues():
                if self._queue in queue.name:
                    client.delete_queue(queue.name, force=True)


class OnPlainHandler(OnRaftq):
    """Gives the messages of the async task to a plain async handler, which does the same work."""

    def worker_command(self, task: str) -> list[str]:
        del task
        return self._command(f"{__name__}:handle", f"--queue={self._queue}", f"--url={self._url}")


if arguments := worker_arguments():
    application = OnRaftq(*arguments)
    jobs = application.jobs

    async def handle(_: object) -> None:
        await application.work.wait(0)
