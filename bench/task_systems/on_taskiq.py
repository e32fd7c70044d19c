"""The application on Taskiq. A setting is its broker: a `stream`, or a `list`, which has no acks."""

import asyncio
import sys
from pathlib import Path
from typing import Any, Final

import uvloop
from redis import Redis
from taskiq import AsyncBroker
from taskiq_redis import ListQueueBroker, RedisAsyncResultBackend, RedisStreamBroker

from bench.task_systems.application import ASYNC_AT_ONCE, TIMEOUT_SECONDS, Work, worker_arguments

_POLL_SECONDS: Final = 0.005
"""How often a caller looks for its result. The default is 0.2."""
_SENDERS: Final = 16


class OnTaskiq:
    """Implements `Application`. A broker stores the results of all its tasks or of none, so there are two."""

    def __init__(self, url: str, done: Path, setting: str) -> None:
        self._url = url
        self._work = work = Work(done)
        self._runner = asyncio.Runner(loop_factory=uvloop.new_event_loop)
        self._results = RedisAsyncResultBackend[Any](url, socket_timeout=None)
        self.broker = _broker(url, setting)
        self.with_results = _broker(url, setting).with_result_backend(self._results)

        async def count(number: int) -> int:  # A plain function would cost a thread's wake-up.
            return work.count(number)

        async def waits(number: int) -> None:
            await work.wait(number)

        async def timed(milliseconds: int) -> float:
            return work.sleep(milliseconds)

        self._tasks: dict[str, Any] = {
            "no-op": self.broker.register_task(count, "no-op"),
            "result": self.with_results.register_task(count, "result"),
            "async": self.broker.register_task(waits, "async"),
            "timed": self.with_results.register_task(timed, "timed"),
        }

    @staticmethod
    def settings(task: str) -> tuple[str, ...]:
        del task
        return "stream", "list"

    def worker_command(self, task: str) -> list[str]:
        name = "broker" if self._tasks[task].broker is self.broker else "with_results"
        at_once = ASYNC_AT_ONCE if task == "async" else 32
        worker = [sys.executable, "-m", "taskiq", "worker", f"{__name__}:{name}", "--workers=1"]
        tuning = ["--log-level=WARNING", "--no-parse", "--max-prefetch=100"]
        return [*worker, *tuning, f"--max-async-tasks={at_once}"]

    async def _enqueue(self, task: str, count: int, *, senders: int) -> None:
        numbers = iter(range(count))

        async def send() -> None:
            for number in numbers:
                await self._tasks[task].kiq(number)

        await asyncio.gather(*(send() for _ in range(senders)))

    def enqueue_each(self, task: str, count: int) -> None:
        self._runner.run(self._enqueue(task, count, senders=1))

    def enqueue_many(self, task: str, count: int) -> None:
        """Taskiq has no batches, but concurrent calls share wake-ups."""
        self._runner.run(self._enqueue(task, count, senders=_SENDERS))

    def run_timed(self, milliseconds: int) -> float:
        job = self._runner.run(self._tasks["timed"].kiq(milliseconds))
        result = self._runner.run(job.wait_result(_POLL_SECONDS, TIMEOUT_SECONDS))
        return float(result.return_value)

    def close(self) -> None:
        with self._runner, Redis.from_url(self._url) as redis:
            self._runner.run(self.broker.shutdown())
            self._runner.run(self.with_results.shutdown())
            redis.flushdb()
        self._work.close()


def _broker(url: str, setting: str) -> AsyncBroker:
    if setting == "list":
        return ListQueueBroker(url, socket_timeout=None)
    return RedisStreamBroker(url, consumer_id="0", socket_timeout=None)


if arguments := worker_arguments():
    application = OnTaskiq(*arguments)
    broker, with_results = application.broker, application.with_results
