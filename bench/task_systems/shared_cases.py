"""What is measured on every system: enqueueing, draining a backlog, and the delay of a result."""

import os
import signal
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from pathlib import Path
from statistics import median
from typing import NamedTuple

import psutil

from bench.task_systems.application import TIMEOUT_SECONDS, Application
from raftq.bench.brokers.broker_processes import BrokerProcesses, costs_of
from raftq.bench.result_rows import Row
from raftq.worker.watchdog import descendants


class System(NamedTuple):
    """A task queue and its running servers."""

    application: type[Application]
    url: str
    server_ids: Sequence[int]


def _servers_cpu(server_ids: Sequence[int]) -> float:
    """The CPU seconds of the servers and their children, also of those that have ended.

    Each child of PostgreSQL leads a session of its own, and some of them live only briefly.
    """
    sessions = set(server_ids)
    ended_seconds = 0.0
    for server in server_ids:
        sessions |= descendants(server)
        times = psutil.Process(server).cpu_times()
        ended_seconds += times.children_user + times.children_system
    return costs_of(list(sessions)).cpu_seconds + ended_seconds


class Meter:
    """Measures time and CPU from its creation: of the servers, and of a worker or else this process."""

    def __init__(self, server_ids: Sequence[int], worker_id: int | None = None) -> None:
        self._server_ids = server_ids
        self._worker_id = worker_id
        self._server_seconds = _servers_cpu(server_ids)
        self._client_seconds = self._client_cpu()
        self._began = time.perf_counter()

    def _client_cpu(self) -> float:
        if self._worker_id is None:
            return time.process_time()
        return costs_of([self._worker_id]).cpu_seconds

    def per(self, count: float) -> Row:
        """The rate of `count` operations, and the CPU of each."""
        seconds = time.perf_counter() - self._began
        client = self._client_cpu() - self._client_seconds
        servers = _servers_cpu(self._server_ids) - self._server_seconds
        return {
            "per_second": round(count / seconds, 1),
            "ms": round(seconds / count * 1e3, 4),
            "client_cpu_micros": round(client / count * 1e6, 1),
            "server_cpu_micros": round(servers / count * 1e6, 1),
            "cpu_micros": round((client + servers) / count * 1e6, 1),
        }


@contextmanager
def done_file() -> Iterator[Path]:
    """Yields an empty file with a unique name, in a directory of its own."""
    with tempfile.TemporaryDirectory(prefix="tasks-bench-") as directory:
        done = Path(directory, Path(directory).name)
        done.touch()
        yield done


class _Worker:
    """A worker's process, in a session of its own."""

    def __init__(self, command: Sequence[str], url: str, done: Path, setting: str) -> None:
        self._done = done
        self._children = BrokerProcesses(done.parent)
        environment = {
            "BENCH_BROKER": url,
            "BENCH_DONE": str(done),
            "BENCH_SETTING": setting,
            "PYTHONPATH": str(Path(__file__).resolve().parents[2]),
        }
        self._children.start("worker", command, environment)
        self.id = self._children.process_id("worker")

    def wait_for(self, jobs: int) -> None:
        """Wait until this many jobs have run."""
        deadline = time.monotonic() + TIMEOUT_SECONDS
        while self._done.stat().st_size < jobs:
            if time.monotonic() > deadline or not self._children.is_running("worker"):
                log = self._done.with_name("worker.log").read_text(errors="replace")
                raise SystemExit(f"the worker did not run {jobs} jobs:\n{log[-4000:]}")
            time.sleep(0.005)

    def threads(self) -> int:
        process_ids = [self.id, *descendants(self.id)]
        return sum(psutil.Process(each).num_threads() for each in process_ids)

    def close(self) -> None:
        self._children.kill_all()


@contextmanager
def _warmed_up(system: System, task: str, setting: str, jobs: int) -> Iterator[tuple[Application, _Worker]]:
    """Yields a new application, and its worker once that has run this many jobs."""
    with done_file() as done, closing(system.application(system.url, done, setting)) as application:
        application.enqueue_many(task, jobs)
        command = application.worker_command(task)
        with closing(_Worker(command, system.url, done, setting)) as worker:
            worker.wait_for(jobs)
            yield application, worker


def enqueue(system: System, setting: str, *, count: int, in_bulk: bool) -> Row:
    with done_file() as done, closing(system.application(system.url, done, setting)) as application:
        send = application.enqueue_many if in_bulk else application.enqueue_each
        send("no-op", count // 10 + 1)
        meter = Meter(system.server_ids)
        send("no-op", count)
        return meter.per(count)


def drain(system: System, setting: str, *, task: str, count: int) -> Row:
    """The worker is suspended while the queue fills, so neither its start nor a prefetch distorts the time."""
    warm_up = count // 10 + 1
    with _warmed_up(system, task, setting, warm_up) as (application, worker):
        os.killpg(worker.id, signal.SIGSTOP)
        application.enqueue_many(task, count)
        meter = Meter(system.server_ids, worker.id)
        os.killpg(worker.id, signal.SIGCONT)
        worker.wait_for(warm_up + count)
        return meter.per(count) | {"threads": worker.threads()}


def result_delay(system: System, setting: str, *, count: int) -> Row:
    """The median time from a task's return until its caller has the result."""
    delays = []
    with _warmed_up(system, "timed", setting, 1) as (application, _):
        for number in range(count):
            # The durations differ, so that they do not keep step with a caller that polls.
            ended = application.run_timed(200 + 23 * number)
            delays.append(time.monotonic() - ended)
    return {"ms": round(median(delays) * 1e3, 2)}
