"""The CPU time of each feature through each interface, on few and on many messages, as JSON lines.

    python -m bench.interfaces.run > bench/results/interfaces.jsonl
    python -m bench.interfaces.run --interfaces async command --features cancel --large 50000

CPU is that of the caller, its child processes, the gateway and three nodes. A row has the least of its rounds,
which leaves out the first use of a connection or of Spark.
"""

import argparse
import asyncio
import json
import math
import os
import random
import resource
import subprocess
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterator, Sequence
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager, closing, contextmanager, suppress
from functools import partial
from itertools import count
from pathlib import Path
from typing import Any, Final

import psutil

from bench.gateway import server
from bench.interfaces import tasks
from bench.interfaces.features import BASELINE, ENCRYPTION_KEY, ENCRYPTION_KEYS, FEATURES, Feature, Trial
from raftq import AsyncClient, Client
from raftq.base.connection_variables import KEYS_VARIABLE
from raftq.base.env.loop import loop_factory
from raftq.bench.brokers.broker_processes import cpu_seconds_of
from raftq.bench.brokers.driver import HOST, blocking_cluster
from raftq.bench.brokers.elasticmq import SqsConnection
from raftq.bench.brokers.raftq_client import Raftq
from raftq.bench.result_rows import Row

_BODY_BYTES: Final = 120
_KEYS: Final = {"*": ENCRYPTION_KEY}
_SETTLING_SECONDS: Final = 0.06
"""In this time, the followers finish the work that the preparation has caused."""

Work = Callable[[Trial], int | None]
"""Returns the number of affected messages, if the interface tells it."""
Interface = Callable[[Feature], Work | None]
"""Returns None if the interface lacks the feature."""


class _AsyncCalls(AsyncClient):
    async def count_read(self, log: str) -> int:
        async with self.reader(log, start="earliest", follow=False) as reader:
            return len([message.body async for message in reader])

    async def enqueue_jobs(self, trial: Trial) -> int:
        async with tasks.jobs.batch() as batch:
            trial.add_jobs(batch)
        return len(batch.jobs)

    async def run_jobs(self) -> int:
        worker = tasks.jobs.worker(burst=True)
        await worker.serve()
        return worker.stats.succeeded


class _Awaitable:
    """Lets a feature await the methods of a blocking object, which have finished when they return."""

    def __init__(self, blocking: Any) -> None:
        self._blocking = blocking

    def __getattr__(self, name: str) -> Any:
        attribute = getattr(self._blocking, name)

        async def call(*arguments: Any, **options: Any) -> Any:
            return attribute(*arguments, **options)

        return call if callable(attribute) else attribute


class _BlockingCalls(_Awaitable):
    @asynccontextmanager
    async def transaction(self) -> AsyncIterator[_Awaitable]:
        with self._blocking.transaction() as transaction:
            yield _Awaitable(transaction)

    async def count_read(self, log: str) -> int:
        with self._blocking.reader(log, start="earliest", follow=False) as reader:
            return len([message.body for message in reader])

    async def enqueue_jobs(self, trial: Trial) -> int:
        with tasks.jobs.batch() as batch:
            trial.add_jobs(batch)
        return len(batch.jobs)

    async def run_jobs(self) -> int:
        worker = tasks.jobs.worker(burst=True)
        worker.run()
        return worker.stats.succeeded


def _without_loop(work: Coroutine[Any, Any, int]) -> int:
    try:
        work.send(None)
    except StopIteration as done:
        return int(done.value)
    raise AssertionError("a blocking call has waited for an event loop")


async def _awaited(work: Awaitable[int]) -> int:
    return await work


@contextmanager
def _async_client(url: str) -> Iterator[Interface]:
    with asyncio.Runner(loop_factory=loop_factory()) as runner:
        client = _AsyncCalls(url, encryption_keys=_KEYS)
        runner.run(client.connect())
        try:
            yield lambda feature: (call := feature.client) and (lambda trial: runner.run(_awaited(call(client, trial))))
        finally:
            runner.run(client.close())


@contextmanager
def _blocking_client(url: str) -> Iterator[Interface]:
    with Client(url, encryption_keys=_KEYS) as client:
        calls = _BlockingCalls(client)
        yield lambda feature: (call := feature.client) and (lambda trial: _without_loop(_awaited(call(calls, trial))))


def _run_command(feature: Feature, template: str, trial: Trial) -> None:
    positions = " ".join(f"{partition}:{offset}" for partition, offset in trial.positions)
    arguments = template.format(queue=trial.queue, count=trial.count, positions=positions).split()
    command = [sys.executable, "-m", "raftq", *arguments, "--url", trial.url]
    lines = b"\n".join(trial.bodies) if arguments[0] == "send" else b""
    # With a key, a command imports the cryptography package, which would raise the baseline.
    variables = os.environ | ({KEYS_VARIABLE: ENCRYPTION_KEYS} if feature.options.get("encrypted") else {})
    done = subprocess.run(
        command, input=lines, env=variables, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, check=False
    )
    if done.returncode:
        raise RuntimeError(f"raftq {template} has failed: {done.stderr.decode()}")


@contextmanager
def _command_line(_url: str) -> Iterator[Interface]:
    yield lambda feature: partial(_run_command, feature, feature.command) if feature.command else None


@contextmanager
def _sqs(url: str) -> Iterator[Interface]:
    stack = AsyncExitStack()
    with asyncio.Runner(loop_factory=loop_factory()) as runner, tempfile.NamedTemporaryFile("w") as key_file:
        print(ENCRYPTION_KEY.hex(), file=key_file, flush=True)
        options = ("--url", url, "--encryption-key-file", key_file.name, f"--listen={HOST}:")
        gateway = server(sys.executable, "-m", "raftq", "gateway", *options)
        port, _ = runner.run(stack.enter_async_context(gateway))

        async def call(work: Callable[[SqsConnection, Trial], Awaitable[int]], trial: Trial) -> int:
            with closing(SqsConnection(port)) as sqs:
                return await work(sqs, trial)

        try:
            yield lambda feature: (work := feature.sqs) and (lambda trial: runner.run(call(work, trial)))
        finally:
            runner.run(stack.aclose())


@contextmanager
def _spark(_url: str) -> Iterator[Interface]:
    from raftq.spark.session import session  # noqa: PLC0415 - only this interface needs the extra.
    from raftq.spark.source import register  # noqa: PLC0415

    with session(app_name="raftq benchmark", master="local[2]") as spark:
        register(spark)
        yield lambda feature: feature.spark and partial(feature.spark, spark)


INTERFACES: Final = {
    "async": _async_client,
    "blocking": _blocking_client,
    "command": _command_line,
    "sqs": _sqs,
    "spark": _spark,
}


def _cpu_seconds_of_descendants() -> float:
    """It includes those that have ended."""
    ended = resource.getrusage(resource.RUSAGE_CHILDREN)
    total = ended.ru_utime + ended.ru_stime
    for child in psutil.Process().children(recursive=True):
        with suppress(psutil.Error):
            times = child.cpu_times()
            total += cpu_seconds_of(child.pid) + times.children_user + times.children_system
    return total


class _Trials:
    """Gives each trial a new queue, and deletes all queues afterwards."""

    def __init__(self, admin: Client, url: str, folder: Path) -> None:
        self._admin = admin
        self._url = url
        self._folder = folder
        self._numbers = count()

    def cpu_seconds(self, feature: Feature, work: Work, messages: int) -> float:
        draw = random.Random(messages)
        bodies = [draw.randbytes(_BODY_BYTES // 2).hex().encode() for _ in range(messages)]
        trial = Trial(self._url, f"trial-{next(self._numbers)}", bodies, self._folder)
        feature.prepare(self._admin, trial)
        time.sleep(_SETTLING_SECONDS)
        others_before = _cpu_seconds_of_descendants()
        own_before = time.process_time()
        affected = work(trial)
        spent = time.process_time() - own_before
        spent += _cpu_seconds_of_descendants() - others_before
        audited = feature.audit and feature.audit(self._admin, trial)
        for number in (affected, audited):
            if number not in {None, messages}:
                raise RuntimeError(f"a trial has affected {number} of {messages} messages")
        tasks.jobs.close()
        for queue in self._admin.list_queues():
            self._admin.delete_queue(queue.name, force=True)
        return spent


def measure(*, interfaces: Sequence[str], features: Sequence[str], sizes: Sequence[int], rounds: int) -> Iterator[Row]:
    """Yield a row for each interface, feature and size. Its `ratio` is to a plain send of as many messages."""
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="raftq-interfaces-")))
        url = stack.enter_context(blocking_cluster(Raftq())).url
        trials = _Trials(stack.enter_context(Client(url, encryption_keys=_KEYS)), url, folder)
        for interface in interfaces:
            with INTERFACES[interface](url) as work_of:
                works = {name: work for name in (BASELINE, *features) if (work := work_of(FEATURES[name]))}
                for size in sizes:
                    least = dict.fromkeys(works, math.inf)
                    for _ in range(rounds):  # Features take turns, so that a busy moment harms them alike.
                        for name, work in works.items():
                            least[name] = min(least[name], trials.cpu_seconds(FEATURES[name], work, size))
                    for name, seconds in least.items():
                        row = {"interface": interface, "feature": name, "messages": size}
                        yield row | {"cpu_ms": round(seconds * 1e3, 2), "ratio": round(seconds / least[BASELINE], 4)}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--interfaces", nargs="+", choices=INTERFACES, default=list(INTERFACES))
    parser.add_argument("--features", nargs="+", choices=FEATURES, default=list(FEATURES), metavar="FEATURE")
    parser.add_argument("--small", type=int, default=3, help="messages of the small input")
    parser.add_argument("--large", type=int, default=10_000, help="messages of the large input")
    parser.add_argument("--rounds", type=int, default=3)
    given = parser.parse_args()
    sizes = (given.small, given.large)
    for row in measure(interfaces=given.interfaces, features=given.features, sizes=sizes, rounds=given.rounds):
        print(json.dumps(row), flush=True)


if __name__ == "__main__":
    main()
