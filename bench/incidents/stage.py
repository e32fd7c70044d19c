"""What an incident's script can do: wait, switch the fault, and start, stop or kill workers."""

import asyncio
import signal
import subprocess
import sys
import time
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from bench.incidents import notes
from bench.incidents.parts import Pool
from raftq import AsyncClient

FAULT_FILE: Final = "fault"
"""Handlers see the fault for as long as this file exists."""

_ROOT: Final = Path(__file__).parents[2]
_POLL_SECONDS: Final = 0.2
_START_SECONDS: Final = 120.0
"""It only ends a hang: a dozen plays may be starting their processes at once."""


@dataclass(frozen=True)
class WorkerProcess:
    name: str
    pool: Pool
    process: subprocess.Popen[bytes]


class Stage:
    """The workers and the clock of one play. It notes everything that it does."""

    def __init__(self, incident: str, client: AsyncClient, *, url: str, sqs_url: str, directory: Path) -> None:
        self.client = client
        self.directory = directory
        self.began_at = 0.0
        self.workers: list[WorkerProcess] = []
        self._incident = incident
        self._urls = (url, sqs_url)

    def begin(self) -> None:
        self.began_at = time.time()

    @property
    def now(self) -> float:
        """Seconds since the play began."""
        return time.time() - self.began_at

    async def until(self, second: float) -> None:
        await asyncio.sleep(max(0.0, second - self.now))

    def note(self, action: str, **fields: object) -> None:
        notes.write(self.directory, "action", action=action, **fields)

    def begin_fault(self) -> None:
        (self.directory / FAULT_FILE).touch()
        self.note("fault begins")

    def end_fault(self) -> None:
        (self.directory / FAULT_FILE).unlink()
        self.note("fault ends")

    def running(self, pool: Pool) -> list[WorkerProcess]:
        return [each for each in self.workers if each.pool == pool and each.process.poll() is None]

    def start(self, pool: Pool) -> WorkerProcess:
        number = 1 + sum(each.pool == pool for each in self.workers)
        name = f"{pool.name}-{number}"
        arguments = [self._incident, pool.name, name, str(self.directory), *self._urls]
        with (self.directory / f"{name}.log").open("ab") as log:
            process = subprocess.Popen(
                [sys.executable, "-m", "bench.incidents.worker", *arguments],
                cwd=_ROOT,
                stdin=subprocess.PIPE,
                stdout=log,
                stderr=log,
                # Linux shares the cores by session, so in one the workers would starve together.
                start_new_session=True,
            )
        worker = WorkerProcess(name, pool, process)
        self.workers.append(worker)
        self.note("start", worker=name)
        return worker

    async def ready(self, worker: WorkerProcess) -> None:
        """Wait until a worker has loaded its code."""
        async with asyncio.timeout(_START_SECONDS):
            while not (self.directory / f"{worker.name}.ready").exists():
                if worker.process.poll() is not None:
                    log = (self.directory / f"{worker.name}.log").read_text()
                    raise RuntimeError(f"the worker {worker.name} did not start:\n{log}")
                await asyncio.sleep(_POLL_SECONDS)

    def stop(self, worker: WorkerProcess) -> None:
        """Let a worker finish its running jobs and exit."""
        worker.process.terminate()
        self.note("stop", worker=worker.name)

    def kill(self, worker: WorkerProcess) -> None:
        worker.process.kill()
        self.note("kill", worker=worker.name)

    async def deploy(self, pool: Pool) -> None:
        """Replace the pool's workers one by one, each once its successor is ready."""
        for old in self.running(pool):
            await self.ready(self.start(pool))
            self.stop(old)

    def freeze(self) -> None:
        """Halt the workers with their connections open, so that the log shows no shutdown."""
        for worker in self.workers:
            worker.process.send_signal(signal.SIGSTOP)

    def close(self) -> None:
        for worker in self.workers:
            worker.process.kill()
            worker.process.communicate()
