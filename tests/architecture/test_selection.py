"""The rules of tests/conftest.py that choose the tests of a run."""

import json
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from scratch_repository import commit_all

ROOT = Path(__file__).resolve().parents[2]
SAMPLE = """
import pytest

@pytest.fixture(scope="module")
def server(): pass

def test_cheap(): pass
def test_costly(): pass
def test_served(server): pass

@pytest.mark.cluster
def test_cluster(): pass

@pytest.mark.campaign("seed")
@pytest.mark.parametrize("seed", [1, 2])
def test_new(seed): pass

@pytest.mark.soak_cases("b-1")
@pytest.mark.parametrize("size", [1])
@pytest.mark.parametrize("kind", ["b"])
def test_matrix(kind, size): pass
"""
MARKED = """
import pytest

@pytest.mark.end_to_end
@pytest.mark.cluster
def test_scenario(): pass

@pytest.mark.end_to_end("a")
@pytest.mark.parametrize("case", "ab")
def test_cases(case): pass

def test_waits(): pass
"""
TIMES = {"test_cheap": {"": [0.05, 0.1]}, "test_costly": {"": [90, 90]}, "fixture server": {"": [90, 90]}}


def write_project(folder, files, times):
    (folder / "tests").mkdir()
    shutil.copy(ROOT / "pyproject.toml", folder)
    shutil.copy(ROOT / "tests/conftest.py", folder / "tests")
    shutil.copytree(ROOT / "tests/support", folder / "tests/support")
    for name, text in {**files, "timings.json": json.dumps(times)}.items():
        (folder / "tests" / name).write_text(text)


def run_pytest(folder, *options):
    """Without `--basetemp`, pytest would spend minutes on deleting the files of earlier runs."""
    command = [sys.executable, "-m", "pytest", f"--basetemp={folder / '.temporary'}", *options]
    return subprocess.check_output(command, cwd=folder, text=True)


@pytest.mark.parametrize(
    ("options", "passed"),
    [
        ("--quick", "cheap new[1] cases[a]"),
        ("--default -n 1", "cheap new[1] scenario cases[a]"),
        ("--quick tests/test_a.py", "cheap costly served new[1]"),
        ("--all", "cheap costly served cluster new[1] scenario cases[a] waits"),
    ],
    ids=["quick", "default", "paths", "all"],
)
def test_the_default_run_takes_cheap_tests_new_tests_and_scenarios(tmp_path, options, passed):
    times = {
        "test_a.py": TIMES,
        "test_b.py": {"test_cases": {"[a]": [9, 9], "[b]": [9, 9]}, "test_waits": {"": [0, 9]}},
    }
    write_project(tmp_path, {"test_a.py": SAMPLE, "test_b.py": MARKED}, times)
    output = run_pytest(tmp_path, "-rp", *options.split())
    assert re.findall(r"PASSED .*::test_(\S+)", output) == passed.split()
    assert f"{len(passed.split())} passed" in output.splitlines()[-1]


def test_a_slow_new_test_runs_until_its_time_is_recorded_wherever_it_moves(tmp_path):
    slow = "import time\ndef test_slow(): time.sleep(1.1)"
    write_project(tmp_path, {"test_a.py": slow, "test_b.py": "def test_other(): pass"}, {})
    output = run_pytest(tmp_path, "--default", "-k", "slow")
    assert "ran because they have no recorded time: 1." in output
    run_pytest(tmp_path, "--default", "--record-times", "-k", "slow")
    (tmp_path / "tests/moved").mkdir()
    (tmp_path / "tests/test_a.py").rename(tmp_path / "tests/moved/test_a.py")
    assert "1 passed, 1 deselected" in run_pytest(tmp_path, "--default")


def test_the_scenarios_try_each_test_and_named_value_that_ci_does_not(tmp_path):
    sample = """
import pytest

@pytest.mark.campaign("fault")
@pytest.mark.parametrize("seed", [1, 2])
@pytest.mark.parametrize("fault", ["kill", "freeze", print])
def test_faults(fault, seed): pass

@pytest.mark.soak
@pytest.mark.parametrize("pool", ["threads", "solo"])
@pytest.mark.parametrize("secure", [False, True])
def test_pools(secure, pool): pass

@pytest.mark.soak
@pytest.mark.parametrize("seeds", [(1, 2), (3, 4)])
def test_long(seeds): pass
"""
    write_project(tmp_path, {"test_a.py": SAMPLE, "test_b.py": sample}, {})
    output = run_pytest(tmp_path, "-rp", "-m", "soak", "--scenarios")
    assert re.findall(r"PASSED .*::test_(\S+)", output) == [
        "matrix[b-1]",
        "faults[freeze-1]",
        "faults[print-1]",
        "pools[False-threads]",
        "pools[True-solo]",
        "long[seeds0]",
    ]


@pytest.mark.parametrize(
    ("options", "passed"),
    [
        ("--all", "0 1 3 4 5"),
        ("-m soak --scenarios", "2 6"),
        ("--all tests/test_a.py", "0 1 2 3 4 5 6"),
        ("--all --seed-offset 1", "0 1 2 3 4 5 6"),
    ],
    ids=["ci", "release check", "paths", "seeds"],
)
def test_costly_cases_beyond_the_budget_of_their_test_wait_for_the_release_check(tmp_path, options, passed):
    """Case 3 is cheap, 4 is new, and 5 is in the default run."""
    sample = """
import pytest

@pytest.mark.end_to_end("5")
@pytest.mark.parametrize("number", range(7))
def test_cases(number): pass
"""
    times = {f"[{number}]": [1, 1.5] for number in (0, 1, 2, 5, 6)} | {"[3]": [0.05, 0.1]}
    write_project(tmp_path, {"test_a.py": sample}, {"test_a.py": {"test_cases": times}})
    output = run_pytest(tmp_path, "-rp", *options.split())
    assert re.findall(r"PASSED .*::test_cases\[(\d)", output) == passed.split()


def test_the_page_on_releasing_lists_the_steps_of_the_release_check():
    script = (ROOT / "tools/release-check").read_text()
    page = (ROOT / "docs/developing/compatibility.md").read_text().partition("# The release check")[2]
    [default_steps] = re.findall(r"then steps=\((.*)\)", script)
    listed_steps = re.findall(r"^\| `(\w+)` \|", page, re.MULTILINE)
    assert listed_steps == default_steps.split()
    assert set(listed_steps) == set(re.findall(r"^check_(\w+)\(\)", script, re.MULTILINE))


def test_a_sample_takes_each_function_before_a_second_case(tmp_path):
    sample = """
import pytest

@pytest.mark.parametrize("seed", range(100))
def test_many(seed): pass

def test_one(): pass
"""
    write_project(tmp_path, {"test_a.py": sample}, {})
    drawn = []
    for seed in "ab":
        output = run_pytest(tmp_path, "-rp", "--sample", "3", "--sample-seed", seed)
        drawn.append(re.findall(r"PASSED .*::test_(\S+)", output))
        assert len(drawn[-1]) == 3
        assert "one" in drawn[-1]
    assert drawn[0] != drawn[1]


def test_a_seed_offset_gives_the_draws_of_the_later_seed(tmp_path):
    sample = """
import random
from raftq.sim.environment.entropy import SimEntropy, generator

def test_draws():
    print("drawn", random.Random({0}).random(), generator({0}, "a").random(), SimEntropy({0}).bits(60))
"""
    files = {"test_early.py": sample.format(1), "test_late.py": sample.format(8)}
    write_project(tmp_path, files, {})
    early, late = re.findall("drawn.*", run_pytest(tmp_path, "-s"))
    shifted, _ = re.findall("drawn.*", run_pytest(tmp_path, "-s", "--seed-offset", "7"))
    assert early != shifted == late


def test_recording_counts_children_and_fixtures_and_keeps_other_times(tmp_path):
    sample = """
import subprocess, sys, pytest

def burn():
    subprocess.run([sys.executable, "-c", "import time\\nwhile time.process_time() < 0.5: pass"])

@pytest.fixture(scope="module")
def server(): burn()

def test_served(server): pass
def test_cheap(): burn()
def test_costly(): pytest.skip()
"""
    write_project(tmp_path, {"test_a.py": sample}, {"test_a.py": TIMES, "gone.py": TIMES})
    run_pytest(tmp_path, "--record-times", "-n", "1", "--dist", "loadgroup")
    [stored] = json.loads((tmp_path / "tests/timings.json").read_text()).values()
    cpu = {name: cases[""][0] for name, cases in stored.items()}
    assert cpu.get("test_served", 0) < 0.4 < cpu["fixture server"] < 1
    assert 0.4 < cpu["test_cheap"] < 1
    assert cpu["test_costly"] == 90


def test_recorded_times_alone_decide_which_files_share_a_worker(tmp_path):
    files = {f"test_{name}.py": "def test_costly(): pass" for name in "abcd"}
    write_project(tmp_path, files, {"test_c.py": TIMES})
    output = run_pytest(tmp_path, "-n", "2", "--dist", "loadgroup", "-v")
    workers = {name: worker for worker, name in re.findall(r"(gw\d).*PASSED.*test_(\w).py", output)}
    assert workers["a"] == workers["b"] == workers["d"] != workers["c"]


def test_a_spark_logger_leaves_later_captured_logs_as_text(tmp_path):
    sample = """
import logging
from pyspark.logger import PySparkLogger

def test_first():
    PySparkLogger.getLogger("sql").propagate = False

def test_later(caplog):
    logging.getLogger("app").error("plain")
    assert caplog.text.endswith(" plain\\n")
"""
    pytest.importorskip("pyspark", reason="needs the spark extra")
    write_project(tmp_path, {"test_sample.py": sample}, {})
    assert "2 passed" in run_pytest(tmp_path)


def test_changed_runs_what_the_work_since_a_base_can_affect(tmp_path):
    files = {f"test_{name}.py": f"def test_{name}(): pass" for name in ("old", "committed")}
    write_project(tmp_path, files, {})
    shutil.copy(ROOT / ".gitignore", tmp_path)
    commit_all(tmp_path)
    nothing = run_pytest(tmp_path, "--changed", "-n", "1").splitlines()
    assert nothing[-2] == "The changes affect no test."
    assert "no tests ran" in nothing[-1]

    (tmp_path / "tests/test_committed.py").write_text("def test_committed(): assert True")
    commit_all(tmp_path)
    (tmp_path / "tests/test_untracked.py").write_text("def test_untracked(): pass")
    output = run_pytest(tmp_path, "-rp", "--changed", "HEAD~", "-n", "1")
    assert re.findall(r"PASSED .*::test_(\S+)", output) == ["committed", "untracked"]

    with pytest.raises(subprocess.CalledProcessError) as refusal:
        run_pytest(tmp_path, "--changed", "misspelt")
    assert refusal.value.returncode == pytest.ExitCode.USAGE_ERROR
