"""The cost of each hot function, compared with its budget and the last saved results.

    python -m bench.regressions [--keep] [--json FILE]

The steps of bench/micro are repeated until none gets faster, and longer while one seems to have regressed.
The fastest time counts, in nanoseconds per unit: a message, a batch or a call. A step's `extra_info` gives
the `units` per call, and `budget_ns`, the cost allowed on the machine of the published figures. No test
enforces the budgets.

    pytest -o addopts= --benchmark-only bench/micro/bench_batch.py      one file alone, in more detail
"""

import argparse
import json
import os
import subprocess
import sys
import tempfile
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Any, NamedTuple

ROOT = Path(__file__).parents[1]
KEPT = ROOT / "bench" / "results" / "micro.jsonl"
PASSES_MAX = 8
LOOP = "fixed loop"
"""The calibration step, which measures the machine's current speed."""
SLOWER = 0.25


class Results(NamedTuple):
    """The fastest time of each step, and where it was measured."""

    at: str
    commit: str
    python: str
    machine: str
    ns: dict[str, float]


class StepResult(NamedTuple):
    """One step. `change` is relative to the last results, after calibration."""

    step: str
    ns: float
    budget_ns: int
    last_ns: float | None
    change: float | None

    @property
    def is_slower(self) -> bool:
        return self.change is not None and self.change > SLOWER

    @property
    def marks(self) -> str:
        over = self.ns > self.budget_ns
        return ", ".join(["slower"] * self.is_slower + ["over budget"] * over)


def run_steps(*, backwards: bool) -> dict[str, Any]:
    """One pass, as pytest-benchmark reports it."""
    with tempfile.TemporaryDirectory(prefix="raftq-micro-") as directory:
        report = Path(directory, "report.json")
        options = [
            "-q", "-o", "addopts=", "-p", "no:cacheprovider", "--benchmark-only", "--benchmark-quiet",
            "--benchmark-max-time=0.02", f"--benchmark-json={report}",
        ]  # fmt: skip
        files = sorted(map(str, ROOT.glob("bench/micro/bench_*.py")), reverse=backwards)
        command = [sys.executable, "-m", "pytest", *options, *files]
        subprocess.run(command, cwd=ROOT, stdout=sys.stderr, check=True)
        found: dict[str, Any] = json.loads(report.read_text())
    return found


def summarise(reports: Sequence[dict[str, Any]]) -> tuple[Results, dict[str, int]]:
    """The results of several passes, and the budgets."""
    fastest: dict[str, float] = {}
    budgets: dict[str, int] = {}
    for step in (step for report in reports for step in report["benchmarks"]):
        name = step["name"].removeprefix("test_").replace("_", " ").replace("[", " [", 1)
        about = step["extra_info"]
        took = round(step["stats"]["min"] * 1e9 / about["units"], 1)
        fastest[name] = min(took, fastest.get(name, took))
        if name != LOOP:
            budgets[name] = about["budget_ns"]
    last = reports[-1]
    machine, commit = last["machine_info"], last["commit_info"]
    results = Results(
        last["datetime"][:19] + "Z",
        commit["id"][:12] + "-dirty" * commit["dirty"],
        machine["python_version"],
        f"{machine['cpu'].get('brand_raw', machine['machine'])}, {machine['cpu']['count']} cores",
        fastest,
    )
    return results, budgets


def is_settled(reports: Sequence[dict[str, Any]]) -> bool:
    """Whether no step got much faster in the last two passes."""
    if len(reports) < 4:
        return False
    before, now = summarise(reports[:-2])[0].ns, summarise(reports)[0].ns
    return all(now[step] > 0.9 * before[step] for step in now)


def last_of(machine: str, lines: Iterable[str]) -> Results | None:
    """The newest saved results from the same kind of machine."""
    kept = [Results(**json.loads(line)) for line in lines]
    return next((each for each in reversed(kept) if each.machine == machine), None)


def compare(now: Results, budgets: dict[str, int], last: Results | None) -> list[StepResult]:
    rows = []
    for step, budget in budgets.items():
        took, before = now.ns[step], last.ns.get(step) if last else None
        change = None
        if last and before:
            change = took / now.ns[LOOP] / (before / last.ns[LOOP]) - 1
        rows.append(StepResult(step, took, budget, before, change))
    return rows


def measure(kept: Sequence[str]) -> tuple[Results, Results | None, list[StepResult]]:
    """The current results, the last saved ones, and their comparison."""
    reports: list[dict[str, Any]] = []
    while True:
        # Alternate the order, so that periodic load does not always hit the same steps.
        reports.append(run_steps(backwards=len(reports) % 2 == 1))
        now, budgets = summarise(reports)
        last = last_of(now.machine, kept)
        rows = compare(now, budgets, last)
        is_clear = is_settled(reports) and not any(row.is_slower for row in rows)
        if is_clear or len(reports) == PASSES_MAX:
            return now, last, rows


def table(rows: Sequence[StepResult]) -> str:
    width = max(len(row.step) for row in rows)
    lines = [f"{'step':{width}} {'ns now':>12} {'budget':>12} {'ns last':>12} {'change':>7}"]
    for row in rows:
        before = "-" if row.last_ns is None else f"{row.last_ns:,.0f}"
        change = "-" if row.change is None else f"{row.change:+.0%}"
        line = f"{row.step:{width}} {row.ns:12,.0f} {row.budget_ns:12,} {before:>12} {change:>7}"
        lines.append(f"{line}  {row.marks}".rstrip())
    return "\n".join(lines)


def about(now: Results, last: Results | None) -> str:
    """Describe the calibration and the results used for comparison."""
    loop = f"A turn of a fixed loop takes {now.ns[LOOP]:.0f} ns"
    if last is None:
        return f"{loop}. No results of such a machine ({now.machine}) were kept."
    return (
        f"{loop}, and took {last.ns[LOOP]:.0f} in the last results ({last.at}, {last.commit}, "
        f"Python {last.python}).\nChanges are those of the times divided by it."
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.split("\n", 1)[0])
    parser.add_argument("--keep", action="store_true", help=f"append to {KEPT.relative_to(ROOT)}")
    parser.add_argument("--json", type=Path, metavar="FILE", help="also write the rows to FILE")
    options = parser.parse_args()
    now, last, rows = measure(KEPT.read_text().splitlines() if KEPT.exists() else [])
    print(table(rows))
    print(about(now, last))
    load, processors = os.getloadavg()[0], os.cpu_count() or 1
    if load > processors:
        print(f"The machine is busy (load {load:.1f} of {processors}), which may cause the marks.")
    if options.json:
        options.json.write_text("".join(json.dumps(row._asdict()) + "\n" for row in rows))
    if options.keep:
        with KEPT.open("a") as kept:
            kept.write(json.dumps(now._asdict()) + "\n")


if __name__ == "__main__":
    main()
