"""The CPU and the modules that a fresh process needs until its first message is acknowledged.

    python -m bench.start [--against CHECKOUT ...] [--rounds R]

The CPU includes the interpreter's own start, and all threads. A first round compiles the bytecode into a
temporary directory, and is not counted. The checkouts take turns, and a figure is the least of its rounds,
because a busy machine only adds to it.
"""

import argparse
import json
import os
import platform
import subprocess
import sys
import tempfile
from collections import defaultdict
from pathlib import Path
from typing import NamedTuple

from raftq.embedded import Node

THIS_CHECKOUT = Path(__file__).resolve().parent.parent
QUEUE = "orders"

PROGRAMS = {
    "Python and `asyncio` alone": "import asyncio",
    "a client": f"""
from raftq import Client
client = Client(url)
client.send({QUEUE!r}, b"first")
""",
    "`Jobs`": """
from raftq.jobs import Jobs
jobs = Jobs(url)

@jobs.task(name="export")
def export(rows: int) -> None: ...

export.enqueue(500)
""",
    "an embedded node": f"""
from raftq.embedded import Node
node = Node(data="data").open()
client = node.client()
client.create_queue({QUEUE!r})
client.send({QUEUE!r}, b"first")
""",
}
"""Each runs in an empty directory. `url` names a running node that has the queue."""

_FRAME = """
import os, sys, time
url = sys.argv[1]
{program}
cpu_seconds, modules = time.process_time(), list(sys.modules)
import json
print(json.dumps([cpu_seconds, modules]), flush=True)
os._exit(0)
"""


class Start(NamedTuple):
    """What one process had used when its program ended."""

    cpu_seconds: float
    modules: list[str]

    @property
    def own_modules(self) -> list[str]:
        return [name for name in self.modules if name.partition(".")[0] == "raftq"]


def run(program: str, url: str, checkout: Path, bytecode: Path) -> Start:
    """Run a program in a fresh process, which imports raftq from `checkout`."""
    variables = {**os.environ, "PYTHONPATH": str(checkout), "PYTHONPYCACHEPREFIX": str(bytecode)}
    variables.pop("PYTHONDONTWRITEBYTECODE", None)
    command = [sys.executable, "-c", _FRAME.format(program=program), url]
    with tempfile.TemporaryDirectory() as directory:
        output = subprocess.check_output(command, cwd=directory, env=variables, timeout=300)
    return Start(*json.loads(output))


def measure(checkouts: list[Path], rounds: int) -> dict[tuple[str, Path], Start]:
    """The cheapest start of each program in each checkout."""
    starts = defaultdict(list)
    with tempfile.TemporaryDirectory() as scratch, Node(data=Path(scratch, "data")) as node:
        with node.client() as client:
            client.create_queue(QUEUE)
        for _ in range(1 + rounds):
            for name, program in PROGRAMS.items():
                for checkout in checkouts:
                    start = run(program, node.url, checkout, Path(scratch, "bytecode"))
                    starts[name, checkout].append(start)
    return {case: min(runs[1:]) for case, runs in starts.items()}


def describe(start: Start) -> str:
    modules = f"{len(start.own_modules)} of {len(start.modules):,} modules"
    return f"{start.cpu_seconds * 1000:.0f} ms, {modules}"


def checkout_at(text: str) -> Path:
    """Refuse a directory without the package, in whose place the installed one would be measured."""
    if not Path(text, "raftq", "__init__.py").is_file():
        raise argparse.ArgumentTypeError(f"{text} is not a checkout of raftq")
    return Path(text).resolve()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.split("\n", 1)[0])
    parser.add_argument("--against", type=checkout_at, nargs="+", default=[], metavar="CHECKOUT")
    parser.add_argument("--rounds", type=int, default=15)
    options = parser.parse_args()
    if options.rounds < 1:
        parser.error("--rounds is at least 1")
    cheapest = measure([THIS_CHECKOUT, *options.against], options.rounds)
    headings = ["this checkout"]
    for other in options.against:
        headings += [other.name, "CPU ratio"]
    print(f"Python {platform.python_version()}, load average {os.getloadavg()[0]:.1f}\n")
    print("| |", " | ".join(headings), "|")
    print("|---|" + "---|" * len(headings))
    for name in PROGRAMS:
        ours = cheapest[name, THIS_CHECKOUT]
        cells = [name, describe(ours)]
        for other in options.against:
            theirs = cheapest[name, other]
            cells += [describe(theirs), f"{ours.cpu_seconds / theirs.cpu_seconds:.2f}"]
        print("|", " | ".join(cells), "|")


if __name__ == "__main__":
    main()
