"""Compares the CPU time of a message in two versions of raftq.

    python -m bench.paired                       this checkout against the last release
    python -m bench.paired --old main --new HEAD --workloads drain-singles

Each version runs its own three nodes and clients, and both run at the same time, so that whatever else
slows the machine slows both. A ratio is the median over the rounds of new divided by old. The exit
status is 1 if the total of a workload has risen by more than the tolerance, or the part of the nodes or of
the clients by more than three times that. It needs Linux.
"""

import argparse
import compileall
import io
import os
import re
import shutil
import statistics
import subprocess
import sys
import tempfile
import zipfile
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Final, NamedTuple

from bench.paired.side import WORKLOADS
from raftq.bench.brokers.broker_processes import costs_of
from raftq.bench.result_rows import Ratio, paired

ROOT: Final = Path(__file__).resolve().parents[2]
RELEASE_WORKLOADS: Final = ("single-calls", "batches", "tasks")
TOLERANCE: Final = 0.05
PART_TOLERANCES: Final = 3
"""Clients can be a tenth of the total, which would hide their slowdown. A part alone varies more."""


class Cost(NamedTuple):
    """The CPU time of one message, in microseconds. Workers count as clients."""

    nodes: float
    clients: float

    @property
    def total(self) -> float:
        return self.nodes + self.clients


class Comparison(NamedTuple):
    """The costs of one workload in each round."""

    workload: str
    old: Sequence[Cost]
    new: Sequence[Cost]

    def ratio(self, part: str) -> Ratio:
        old = {number: getattr(cost, part) for number, cost in enumerate(self.old)}
        new = {number: getattr(cost, part) for number, cost in enumerate(self.new)}
        ratio = paired(new, old)
        assert ratio is not None, "each round uses CPU time"
        return ratio

    def is_slower(self, tolerance: float) -> bool:
        worst_part = max(self.ratio(part).median for part in Cost._fields)
        is_part_slower = worst_part > 1 + PART_TOLERANCES * tolerance
        return is_part_slower or self.ratio("total").median > 1 + tolerance

    def line(self, part: str) -> str:
        old = statistics.median(getattr(cost, part) for cost in self.old)
        new = statistics.median(getattr(cost, part) for cost in self.new)
        ratio = self.ratio(part)
        return (
            f"{self.workload:14} {part:8} {old:9,.1f} {new:9,.1f}"
            f"  {ratio.median:.3f} ({ratio.low:.2f} to {ratio.high:.2f})"
        )


class Side:
    """A running `side.py`."""

    def __init__(self, process: "subprocess.Popen[str]") -> None:
        self._process = process
        self._nodes = list(map(int, self._answer().split()))

    def _answer(self) -> str:
        assert self._process.stdout is not None
        return self._process.stdout.readline() or sys.exit("a side of the comparison has failed")

    def measure(self, workload: str, seconds: float) -> Cost:
        clients = [self._process.pid]
        nodes_before, clients_before = costs_of(self._nodes), costs_of(clients)
        print(workload, seconds, file=self._process.stdin, flush=True)
        millions = int(self._answer()) / 1e6
        return Cost(
            nodes=costs_of(self._nodes).since(nodes_before).cpu_seconds / millions,
            clients=costs_of(clients).since(clients_before).cpu_seconds / millions,
        )


def last_release() -> str:
    """The commit that the newest page of the changelog names."""
    pages = ROOT.glob("changelog/*.md")
    newest = max(pages, key=lambda page: tuple(map(int, page.stem.split("."))))
    return str(re.findall(r"Commit `(\w+)`", newest.read_text("utf-8"))[0])


def unpack(version: str, tree: Path) -> None:
    """Put the package of a directory or a commit into `tree`, beside this checkout's workloads."""
    if Path(version, "raftq").is_dir():
        shutil.copytree(Path(version, "raftq"), tree / "raftq")
    else:
        command = ["git", "archive", "--format=zip", "--end-of-options", version, "raftq"]
        archived = subprocess.run(command, cwd=ROOT, stdout=subprocess.PIPE, check=False)
        if archived.returncode:
            sys.exit(f"{version} is neither a commit nor a directory that holds raftq")
        with zipfile.ZipFile(io.BytesIO(archived.stdout)) as archive:
            archive.extractall(tree)
    shutil.copytree(ROOT / "bench" / "paired", tree / "bench" / "paired")
    (tree / "bench" / "__init__.py").touch()
    # Otherwise each node compiles everything, and on a busy machine starts too late.
    compileall.compile_dir(tree, quiet=1)


@contextmanager
def running(version: str) -> Iterator["subprocess.Popen[str]"]:
    """Start a side. It stops its nodes when its input closes."""
    with tempfile.TemporaryDirectory(prefix="raftq-paired-") as directory:
        unpack(version, Path(directory))
        environment = {
            name: value
            for name, value in os.environ.items()
            if name == "RAFTQ_EVENT_LOOP" or not name.startswith("RAFTQ_")
        }
        with subprocess.Popen(
            [sys.executable, "-m", "bench.paired.side", "data"],
            cwd=directory,
            env=environment | {"PYTHONPATH": directory},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            start_new_session=True,
        ) as process:
            try:
                yield process
            finally:
                process.communicate()


def compare(sides: Sequence[Side], workload: str, rounds: int, seconds: float) -> Comparison:
    with ThreadPoolExecutor(len(sides)) as threads:

        def measure_both(length: float) -> list[Cost]:
            return list(threads.map(lambda side: side.measure(workload, length), sides))

        measure_both(0)  # One side may take longer to prepare.
        measure_both(seconds)  # The warm-up.
        old, new = zip(*(measure_both(seconds) for _ in range(rounds)), strict=True)
    return Comparison(workload, old, new)


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="python -m bench.paired", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--old", default=last_release(), help="a commit or a checkout")
    parser.add_argument("--new", default=str(ROOT), help="a commit or a checkout")
    parser.add_argument("--workloads", nargs="+", choices=WORKLOADS, default=RELEASE_WORKLOADS)
    parser.add_argument("--rounds", type=int, default=15)
    parser.add_argument("--seconds", type=float, default=2.0, help="the length of a round")
    parser.add_argument("--tolerance", type=float, default=TOLERANCE, help="0.05 allows 5%% more")
    options = parser.parse_args()
    if options.rounds < 1:
        parser.error("--rounds is at least 1")
    return options


def main() -> None:
    options = parse_options()
    print(f"CPU for a message in µs. Old: {options.old}. New: {options.new}.")
    print(f"{'workload':14} {'of':8} {'old':>9} {'new':>9}  ratio (range of the rounds)", flush=True)
    slower = []
    with ExitStack() as stack:
        processes = [stack.enter_context(running(each)) for each in (options.old, options.new)]
        sides = [Side(process) for process in processes]
        for workload in options.workloads:
            comparison = compare(sides, workload, options.rounds, options.seconds)
            print(*map(comparison.line, ("nodes", "clients", "total")), sep="\n", flush=True)
            if comparison.is_slower(options.tolerance):
                slower.append(workload)
    if slower:
        sys.exit(f"More than {options.tolerance:.0%} slower: {', '.join(slower)}")


if __name__ == "__main__":
    main()
