"""Goal: the report on hot functions says what got slower, and blames the machine for what is the machine's.

Method: made-up reports of pytest-benchmark, and one untimed run of the steps.
"""

import json
import subprocess
import sys

from bench.regressions import ROOT, about, compare, last_of, summarise, table


def report(machine="Abacus", **seconds):
    """One pass: the fastest call of each step, which does ten units and may take 100 ns for each."""
    return {
        "datetime": "2026-12-17T14:00:00.123+00:00",
        "commit_info": {"id": "0123456789abcdef", "dirty": True},
        "machine_info": {"python_version": "3.11.7", "machine": "x86_64", "cpu": {"brand_raw": machine, "count": 2}},
        "benchmarks": [
            {"name": f"test_{name}", "stats": {"min": took}, "extra_info": {"units": 10, "budget_ns": 100}}
            for name, took in seconds.items()
        ],
    }


def results(*reports):
    return summarise(reports)[0]


def test_the_fastest_pass_counts_for_one_unit():
    passes = [report(fixed_loop=1e-6, ack=9e-7), report(fixed_loop=2e-6, ack=8e-7)]
    found, budgets = summarise(passes)
    assert found.ns == {"fixed loop": 100, "ack": 80}
    assert budgets == {"ack": 100}
    assert (found.machine, found.commit) == ("Abacus, 2 cores", "0123456789ab-dirty")


def test_a_slower_machine_is_not_slower_code():
    last = results(report(fixed_loop=1e-6, ack=4e-7, send=4e-7, gone=1e-6))
    now, budgets = summarise([report(fixed_loop=2e-6, ack=8e-7, send=1.2e-6, new=1e-7)])
    assert table(compare(now, budgets, last)).splitlines() == [
        "step       ns now       budget      ns last  change",
        "ack            80          100           40     +0%",
        "send          120          100           40    +50%  slower, over budget",
        "new            10          100            -       -",
    ]
    assert "takes 200 ns, and took 100 in the last results" in about(now, last)


def test_only_results_of_such_a_machine_are_compared():
    kept = [
        results(report("Abacus", fixed_loop=1e-6)),
        results(report("Abacus", fixed_loop=2e-6)),
        results(report("Engine", fixed_loop=3e-6)),
    ]
    lines = [json.dumps(each._asdict()) for each in kept]
    assert last_of("Abacus, 2 cores", lines) == kept[1]
    assert last_of("Loom, 2 cores", lines) is None
    assert "No results of such a machine" in about(kept[0], None)


def test_every_step_runs(tmp_path):
    """The steps use fakes of internal classes, which a change to those classes can outdate."""
    options = ["-q", "-o", "addopts=", "-p", "no:cacheprovider", "--benchmark-disable"]
    files = sorted(ROOT.glob("bench/micro/bench_*.py"))
    command = [sys.executable, "-m", "pytest", f"--basetemp={tmp_path}", *options, *files]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout
