"""The rules of tests/conftest.py that choose the tests of a run."""

import json
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from support import default_run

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
LIST = """
# A comment.
test_a.py::test_cheap
test_a.py::test_cluster
test_a.py::test_new

test_b.py
"""
TIMES = {
    "test_cheap": {"": [1, 1]},
    "test_costly": {"": [90, 90]},
    "fixture server": {"": [90, 90]},
}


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


def test_every_line_of_the_list_selects_a_test():
    """CI runs `--all`, and would not notice a listed test that was renamed or marked `soak`."""
    pytest.importorskip("pyspark", reason="the list has tests that need the spark extra")
    command = [sys.executable, "-m", "pytest", "--default", "--collect-only", "-q"]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr + done.stdout[-2000:]
    names = [entry.removeprefix(f"{ROOT}/") for entry in default_run.entries()]
    assert [name for name in names if name not in done.stdout] == []
    for file in default_run.excluded_files():
        assert file.exists()
        assert f"/{file.name}::" not in done.stdout


@pytest.mark.parametrize(
    ("options", "passed"),
    [
        ("--quick", "cheap new[1] listed"),
        ("--default -n 1", "cheap cluster new[1] listed"),
        ("--quick tests/test_a.py tests/test_c.py", "cheap costly served new[1] unlisted"),
        ("--all", "cheap costly served cluster new[1] listed unlisted"),
    ],
    ids=["quick", "default", "paths", "all"],
)
def test_a_run_collects_only_what_is_listed(tmp_path, options, passed):
    files = {
        "test_a.py": SAMPLE,
        "test_b.py": "def test_listed(): pass",
        "test_c.py": "open('imported', 'w').close()\ndef test_unlisted(): pass",
        "default.txt": LIST,
    }
    write_project(tmp_path, files, {})
    output = run_pytest(tmp_path, "-rp", *options.split())
    assert re.findall(r"PASSED .*::test_(\S+)", output) == passed.split()
    assert (tmp_path / "imported").exists() == ("unlisted" in passed)
    assert f"{len(passed.split())} passed" in output.splitlines()[-1]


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


def test_the_page_on_releasing_lists_the_steps_of_the_release_check():
    script = (ROOT / "tools/release-check").read_text()
    page = (ROOT / "docs/developing/releasing.md").read_text()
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
    write_project(tmp_path, {"test_a.py": sample}, {"tests/test_a.py": TIMES, "gone.py": TIMES})
    run_pytest(tmp_path, "--record-times", "-n", "1", "--dist", "loadgroup")
    [stored] = json.loads((tmp_path / "tests/timings.json").read_text()).values()
    cpu = {name: cases[""][0] for name, cases in stored.items()}
    assert cpu.get("test_served", 0) < 0.4 < cpu["fixture server"] < 1
    assert 0.4 < cpu["test_cheap"] < 1
    assert cpu["test_costly"] == 90


def test_recorded_times_alone_decide_which_files_share_a_worker(tmp_path):
    files = {f"test_{name}.py": "def test_costly(): pass" for name in "abcd"}
    write_project(tmp_path, files, {"tests/test_c.py": TIMES})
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
