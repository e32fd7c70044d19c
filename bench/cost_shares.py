"""The CPU time of `raftq audit` and `raftq analyze`, as shares of what a node spent on the same jobs. Linux only.

    python -m bench.cost_shares DIRECTORY [--jobs N] [--rounds R] [--checkout PATH]

Unless DIRECTORY exists, a real node first serves the jobs there. Each is one message of 100 B with a key, which
is sent, received and acknowledged by itself. The node's CPU time is kept with its data and the client's ledger,
so that later runs compare with the same figure. A command's time is the median over the rounds, and includes its
start, and a JVM and Python workers if it has any. --checkout measures the commands in another directory.
"""

import argparse
import asyncio
import json
import os
import statistics
import sys
from pathlib import Path
from typing import Any

from bench.audit import BODY, ROOT, run_sampled
from bench.machines import Machines
from raftq import AsyncClient
from raftq.bench.brokers.broker_processes import costs_of

KEYS = 1_000


async def serve_jobs(machines: Machines, jobs: int) -> float:
    """Pass the jobs through the node, and return the CPU seconds that it spent meanwhile."""
    node = [machines.supervisors["n1"].pid]
    url = f"raftq://{machines.addresses}"
    async with AsyncClient(url, timeout=300, ledger=machines.directory / "ledger") as client:
        await client.create_queue("jobs", partitions=1)
        before = costs_of(node).cpu_seconds
        for number in range(jobs):
            await client.send("jobs", BODY, key=b"%d" % (number % KEYS))
            await client.ack(await client.receive("jobs", max_messages=1, wait=60))
        return costs_of(node).cpu_seconds - before


def record(directory: Path, jobs: int) -> None:
    directory.mkdir(parents=True)
    with Machines(directory, count=1) as machines:
        machines.start("n1", 1)
        seconds = asyncio.run(serve_jobs(machines, jobs))
        machines.stop("n1")
    served = {"jobs": jobs, "node_cpu_seconds": round(seconds, 1)}
    (directory / "served.json").write_text(json.dumps(served))


def measure(
    arguments: list[str], checkout: Path, rounds: int, node_seconds: float
) -> tuple[dict[str, Any], dict[str, Any]]:
    """The report of a command, and the costs of its median round. A first run only fills the caches."""
    command = [sys.executable, "-m", "raftq", *arguments, "--json"]
    report, _ = run_sampled(command, checkout)
    costs = [run_sampled(command, checkout)[1] for _ in range(rounds)]
    totals = [sum(each["cpu_seconds"].values()) for each in costs]
    median = statistics.median_low(totals)
    return report, {
        "percent_of_node": round(100 * median / node_seconds, 1),
        "cpu_seconds": costs[totals.index(median)]["cpu_seconds"],
        "rounds": [round(total, 1) for total in totals],
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("directory", type=Path)
    parser.add_argument("--jobs", type=int, default=24_000)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--checkout", type=Path, default=ROOT)
    options = parser.parse_args()
    directory = options.directory.resolve()
    if not directory.exists():
        record(directory, options.jobs)
    served = json.loads((directory / "served.json").read_text())
    print(json.dumps(served), flush=True)
    # An installed package has bytecode, so the commands must not compile at each start.
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
    os.environ["PYTHONPYCACHEPREFIX"] = str(directory / "bytecode")
    data = str(directory / "n1")
    method = options.checkout, options.rounds, served["node_cpu_seconds"]

    ledger = str(directory / "ledger")
    report, costs = measure(["audit", data, "--ledger", ledger, "--complete"], *method)
    results = {name: report[name] for name in ("verdict", "messages")}
    print(json.dumps({"command": "audit", **results, **costs}), flush=True)

    report, costs = measure(["analyze", data], *method)
    attempts = sum(queue["attempts"] for queue in report["queues"])
    print(json.dumps({"command": "analyze", "attempts": attempts, **costs}))


if __name__ == "__main__":
    main()
