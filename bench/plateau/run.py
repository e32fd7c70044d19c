"""Ages real nodes, a gateway and a worker under the mix, and prints where their memory is.

    python -m bench.plateau.run --hours 0 --thinned-days 28 --sample-every 14
    python -m bench.plateau.run --hours 0.3 --real-time --nodes 3
    python -m bench.plateau.run --hours 72

A minute's operations run as fast as they can, and then the clock moves on to the next minute. In
the thinned days that follow the hours at the full rate, it moves on by 12 hours.
"""

import argparse
import asyncio
import json
import os
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from typing import Final, NamedTuple

import psutil

from bench.plateau.clock import SharedClock
from bench.plateau.mix import Mix
from bench.plateau.observed import ACCOUNT_SIGNAL, account_path
from bench.plateau.tasks import jobs
from raftq.bench.brokers.broker_processes import BrokerProcesses, free_ports
from raftq.bench.brokers.elasticmq import serves_sqs
from raftq.embedded.launcher.processes import Processes

MINUTE: Final = 60
HOUR: Final = 60 * MINUTE
THINNED_STEP: Final = 12 * HOUR
_ROOT: Final = Path(__file__).parents[2]
_HEARTBEATS_SECONDS: Final = 0.15
_SHOWN_BYTES_MIN: Final = 100_000


class Sample(NamedTuple):
    """The memory of one process, in bytes."""

    process: str
    hours: float
    resident: int
    structures: dict[str, int]


def _observed(directory: Path, arguments: Sequence[str]) -> list[str]:
    return [sys.executable, "-m", "bench.plateau.observed", str(directory), *arguments]


class _ObservedNodes(Processes):
    def command(self, name: str) -> list[str]:
        usual = super().command(name)
        return _observed(self.data.parent, usual[usual.index("node") :])


class Deployment:
    def __init__(self, directory: Path, nodes: Processes, processes: dict[str, int], mix: Mix) -> None:
        self._directory = directory
        self._nodes = nodes
        self._processes = processes
        self._mix = mix
        self._clock = SharedClock(directory)
        self._started_at = time.time()

    async def run_minute(self, step: float, *, is_real_time: bool = False) -> None:
        """Run a minute's operations and a scrape of the metrics, in `step` seconds of the clock."""
        began = time.monotonic()
        for second in range(1, MINUTE + 1):
            await self._mix.run_second()
            if is_real_time:
                await asyncio.sleep(began + second - time.monotonic())
        for name in self._nodes.names:
            await self._nodes.ask(name, "/metrics")
        self._clock.advance(max(began + step - time.monotonic() - _HEARTBEATS_SECONDS, 0))
        await asyncio.sleep(_HEARTBEATS_SECONDS)  # Leaders learn their followers' time.

    async def sample(self) -> list[Sample]:
        return [await self._sample(name, process) for name, process in self._processes.items()]

    async def _sample(self, name: str, process: int) -> Sample:
        path = account_path(self._directory, process)
        path.unlink(missing_ok=True)
        os.kill(process, ACCOUNT_SIGNAL)
        async with asyncio.timeout(5 * MINUTE):
            while not path.exists():  # noqa: ASYNC110
                await asyncio.sleep(0.05)
        hours = (time.time() - self._started_at) / HOUR
        return Sample(name, hours, psutil.Process(process).memory_info().rss, json.loads(path.read_bytes()))


@asynccontextmanager
async def deployed(directory: Path, node_count: int) -> AsyncIterator[Deployment]:
    """Start the processes. The working directory must be the repository's root."""
    async with AsyncExitStack() as stack:
        stack.enter_context(SharedClock(directory).installed())
        nodes = await stack.enter_async_context(_ObservedNodes(node_count, data=directory / "data"))
        processes = {name: nodes.process_id(name) for name in nodes.names}
        children = BrokerProcesses(directory)
        stack.callback(children.kill_all)
        [port] = await free_ports(1)
        environment = {"RAFTQ_URL": nodes.url, "PYTHONPATH": str(_ROOT)}
        for name, *options in (
            ("gateway", "--listen", f"127.0.0.1:{port}"),
            ("worker", "--app", "bench.plateau.tasks:jobs"),
        ):
            children.start(name, _observed(directory, [name, *options]), environment)
            processes[name] = children.process_id(name)
        await children.until(lambda: serves_sqs(port))
        jobs.configure(nodes.url)
        stack.push_async_callback(jobs.aclose)
        mix = Mix(await stack.enter_async_context(nodes.client()), nodes.url, port)
        await mix.prepare()
        await mix.run_second()
        yield Deployment(directory, nodes, processes, mix)


def _print(samples: list[Sample], *, as_json: bool) -> None:
    for sample in samples:
        print(json.dumps(sample._asdict()) if as_json else _describe(sample), flush=True)


def _describe(sample: Sample) -> str:
    sizes = sample.structures
    heading = (
        f"{sample.process} after {sample.hours:.2f} hours: {sample.resident / 1e6:.1f} MB resident, "
        f"{sum(sizes.values()) / 1e6:.1f} MB in objects"
    )
    lines = [heading]
    for name in sorted(sizes, key=sizes.__getitem__, reverse=True):
        if sizes[name] >= _SHOWN_BYTES_MIN:
            lines.append(f"{sizes[name] / 1e6:8.1f} MB  {name}")
    return "\n".join(lines)


async def _run(options: argparse.Namespace, directory: Path) -> None:
    steps = [MINUTE] * round(options.hours * HOUR / MINUTE)
    steps += [THINNED_STEP] * (options.thinned_days * 24 * HOUR // THINNED_STEP)
    async with deployed(directory, options.nodes) as deployment:
        _print(await deployment.sample(), as_json=options.json)
        for minutes, step in enumerate(steps, 1):
            await deployment.run_minute(step, is_real_time=options.real_time)
            if minutes % options.sample_every == 0 or minutes == len(steps):
                _print(await deployment.sample(), as_json=options.json)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--hours", type=float, default=1, help="at the full rate")
    parser.add_argument("--thinned-days", type=int, default=0, help="at 1/720 of it, afterwards")
    parser.add_argument("--real-time", action="store_true", help="take a minute for each minute")
    parser.add_argument("--nodes", type=int, default=1)
    parser.add_argument("--sample-every", type=int, default=60, help="minutes of operations")
    parser.add_argument("--json", action="store_true", help="print each sample as one object")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as directory:
        asyncio.run(_run(options, Path(directory)))


if __name__ == "__main__":
    main()
