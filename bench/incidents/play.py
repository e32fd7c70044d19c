"""Play public incidents of job queues on real nodes, and record their logs.

    python -m bench.incidents.play recordings
    python -m bench.incidents.play recordings gitlab drake

Each play takes four minutes, on a node of its own and beside healthy queues. It leaves a log archive
in DIR/NAME/archive, what really happened in truth.json, and the notes behind that in notes.jsonl.
"""

import argparse
import asyncio
import json
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from contextlib import AsyncExitStack
from pathlib import Path
from random import Random

from bench.incidents import notes
from bench.incidents.catalog import INCIDENTS
from bench.incidents.incident import Incident
from bench.incidents.neighbours import Neighbours
from bench.incidents.sender import Sender
from bench.incidents.sqs import gateway
from bench.incidents.stage import Stage
from bench.incidents.truth import truth_of
from raftq.embedded.launcher.processes import Processes


async def play(name: str, destination: Path, *, scale: float = 1.0) -> None:
    """Play one incident, and record it in a new directory. `scale` multiplies its length."""
    incident = INCIDENTS[name](scale)
    neighbours = Neighbours(scale)
    tasks = incident.tasks + neighbours.tasks
    queues = {task.queue.name: task.queue for task in tasks}.values()
    async with AsyncExitStack() as stack:
        scratch = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="incident-")))
        node = await stack.enter_async_context(Processes(1, data=scratch / "data"))
        client = await stack.enter_async_context(node.client())
        sqs_url = ""
        if any(queue.kind == "sqs" for queue in queues):
            sqs_url = await stack.enter_async_context(gateway(node.url))
        stage = Stage(name, client, url=node.url, sqs_url=sqs_url, directory=scratch)
        stack.callback(stage.close)
        sender = Sender(tasks, stage, url=node.url, sqs_url=sqs_url)
        stack.push_async_callback(sender.close)
        for queue in queues:
            await sender.create(queue)
        pools = incident.pools + neighbours.pools
        for worker in [stage.start(pool) for pool in pools for _ in range(pool.size)]:
            await stage.ready(worker)

        await _perform(name, incident, neighbours, stage, sender)

        stage.freeze()
        truth = await truth_of(incident, neighbours, stage, ended_at=time.time())
        await asyncio.to_thread(destination.mkdir, parents=True)
        await _archive(node.url, destination / "archive")
        shutil.copy(scratch / notes.FILE_NAME, destination)
        (destination / "truth.json").write_text(json.dumps(truth, indent=1) + "\n")


async def _perform(name: str, incident: Incident, neighbours: Neighbours, stage: Stage, sender: Sender) -> None:
    def seeded(purpose: str) -> Random:
        return Random(f"{name} {purpose}")

    stage.begin()
    async with asyncio.TaskGroup() as group:
        for application in (incident, neighbours):
            for task in application.tasks:
                arrivals = application.arrivals(task, seeded(task.name))
                group.create_task(sender.send_all(task, arrivals))
        group.create_task(neighbours.unfold(stage, seeded("deploy")))
        await stage.until(incident.start)
        await incident.unfold(stage)
        await stage.until(incident.end)


async def _archive(url: str, destination: Path) -> None:
    command = [sys.executable, "-m", "raftq", "archive", str(destination), "--url", url]
    await asyncio.to_thread(subprocess.run, command, check=True, stdout=subprocess.DEVNULL)


async def _play_all(names: Sequence[str], directory: Path, *, at_once: int, scale: float) -> None:
    places = asyncio.Semaphore(at_once)

    async def play_in_turn(position: int, name: str) -> None:
        # Plays that start their processes together would disturb each other's calm.
        await asyncio.sleep(5.0 * position)
        async with places:
            await play(name, directory / name, scale=scale)
        print(f"recorded {directory / name}", flush=True)

    plays = [play_in_turn(position, name) for position, name in enumerate(names)]
    results = await asyncio.gather(*plays, return_exceptions=True)
    if errors := [result for result in results if result is not None]:
        raise BaseExceptionGroup("some plays failed; the others are recorded", errors)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("directory", type=Path, metavar="DIR")
    parser.add_argument("names", nargs="*", metavar="NAME", help=f"of {', '.join(INCIDENTS)}")
    parser.add_argument("--at-once", type=int, default=6, help="plays that run side by side")
    parser.add_argument("--scale", type=float, default=1.0, help="multiplies each play's length")
    options = parser.parse_args()
    names = list(dict.fromkeys(options.names or INCIDENTS))
    if options.at_once < 1 or not options.scale > 0:
        parser.error("--at-once and --scale must be positive")
    for name in names:
        if name not in INCIDENTS:
            parser.error(f"no incident is called {name!r}; choose from {', '.join(INCIDENTS)}")
        if (options.directory / name).exists():
            parser.error(f"{options.directory / name} exists; remove it, or choose another DIR")
    asyncio.run(_play_all(names, options.directory, at_once=options.at_once, scale=options.scale))


if __name__ == "__main__":
    main()
