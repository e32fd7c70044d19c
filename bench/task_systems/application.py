"""The tasks that every system runs, and the interface through which they are measured."""

import asyncio
import os
import time
from pathlib import Path
from typing import Final, Protocol

ASYNC_AT_ONCE: Final = 1_000
TIMEOUT_SECONDS: Final = 120


class Work:
    """The bodies of the tasks. Each run appends a byte to the file `done`."""

    def __init__(self, done: Path) -> None:
        self._file = done.open("ab", buffering=0)

    def count(self, number: int) -> int:
        self._file.write(b".")
        return number

    async def wait(self, number: int) -> None:
        await asyncio.sleep(0.1)
        self.count(number)

    def sleep(self, milliseconds: int) -> float:
        """Return the time at which the task ends. All processes share the monotonic clock."""
        time.sleep(milliseconds / 1_000)
        self.count(milliseconds)
        return time.monotonic()

    def close(self) -> None:
        self._file.close()


class Application(Protocol):
    """A new queue with the tasks `no-op`, `result`, `async` and `timed`. A *setting* tunes its worker."""

    def __init__(self, url: str, done: Path, setting: str) -> None: ...

    @staticmethod
    def settings(task: str) -> tuple[str, ...]:
        """The settings that are worth trying for a task."""

    def worker_command(self, task: str) -> list[str]:
        """The command that runs jobs in one process."""

    def enqueue_each(self, task: str, count: int) -> None:
        """Enqueue jobs one after the other."""

    def enqueue_many(self, task: str, count: int) -> None:
        """Enqueue jobs in the cheapest way that the system offers."""

    def run_timed(self, milliseconds: int) -> float:
        """Enqueue the task `timed`, and wait for its result."""

    def close(self) -> None:
        """Delete the queue and the results, and disconnect."""


def worker_arguments() -> tuple[str, Path, str] | None:
    """In a worker, the arguments of its application."""
    if "BENCH_SETTING" not in os.environ:
        return None
    return os.environ["BENCH_BROKER"], Path(os.environ["BENCH_DONE"]), os.environ["BENCH_SETTING"]
