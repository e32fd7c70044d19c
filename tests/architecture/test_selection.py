"""The rules of tests/conftest.py that choose the tests of a run."""

import json
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
import tiers
from timings import Time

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
TIMES = {
    "test_cheap": {"": [1, 1]},
    "test_costly": {"": [90, 90]},
    "fixture server": {"": [90, 90]},
}


def write_project(folder, files, times):
    (folder / "tests").mkdir()
    shutil.copy(ROOT / "pyproject.toml", folder)
    for module in (ROOT / "tests").glob("*.py"):
        shutil.copy(module, folder / "tests")
    for name, text in {**files, "timings.json": json.dumps(times)}.items():
        (folder / "tests" / name).write_text(text)


def run_pytest(folder, *options):
    """Without `--basetemp`, pytest would spend minutes on deleting the files of earlier runs."""
    command = [sys.executable, "-m", "pytest", f"--basetemp={folder / '.temporary'}", *options]
    return subprocess.check_output(command, cwd=folder, text=True)


def test_a_tier_pays_for_its_list_and_then_prefers_new_functions_to_further_cases():
    seconds = {"listed": 40, "a[1]": 4, "a[2]": 4, "b": 5, "c": 37}
    times = {key: Time(cpu, cpu) for key, cpu in seconds.items()} | {"waits": Time(0, 30)}
    assert tiers.too_costly(times, tiers.Tier(0.5, ("listed",))) == {"a[2]", "c", "waits"}


@pytest.mark.parametrize("prefix", tiers.DEFAULT.always)
def test_what_always_runs_exists(prefix):
    file, _, name = prefix.partition("::")
    assert f"def {name.partition('[')[0]}" in (ROOT / file).read_text("utf-8")


@pytest.mark.parametrize(
    ("options", "passed", "said"),
    [
        ("--quick", "cheap new[1]", "3 of 5 tests"),
        ("--default -n 1", "cheap cluster new[1]", "2 of 5 tests"),
        ("--all", "cheap costly served cluster new[1]", "2 long campaigns"),
    ],
    ids=["quick", "default", "all"],
)
def test_a_tier_says_what_it_leaves_out(tmp_path, options, passed, said):
    write_project(tmp_path, {"test_a.py": SAMPLE}, {"tests/test_a.py": TIMES})
    output = run_pytest(tmp_path, "-rp", *options.split())
    assert re.findall(r"PASSED .*::test_(\S+)", output) == passed.split()
    assert said in output
    assert f"{len(passed.split())} passed" in output.splitlines()[-1]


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


@pytest.mark.skipif(not shutil.which("git"), reason="needs git")
def test_a_changed_file_runs_whole(tmp_path, monkeypatch):
    for name in ("GIT_DIR", "GIT_INDEX_FILE", "GIT_WORK_TREE"):  # Set in a commit hook.
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("GIT_CONFIG_GLOBAL", os.devnull)
    files = {"test_a.py": SAMPLE, "test_b.py": SAMPLE}
    write_project(tmp_path, files, {f"tests/{name}": TIMES for name in files})
    for command in ("init", "add .", "-c user.name=a -c user.email=a@example.org commit -m a"):
        subprocess.run(["git", *command.split()], cwd=tmp_path, check=True)
    (tmp_path / "tests/test_b.py").write_text(SAMPLE + "\n")
    assert re.findall(r"(\w).py::test_costly", run_pytest(tmp_path, "--default", "-v")) == ["b"]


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


@pytest.mark.parametrize(
    ("options", "dropped"),
    [
        ("-n 1 -k cheap", {"test_renamed", "test_new[2]", "test_long", "fixture archive"}),
        ("tests/test_a.py::test_cheap", set()),
    ],
    ids=["whole file", "one test"],
)
def test_recording_drops_the_times_of_soak_tests_and_of_tests_that_are_gone(
    tmp_path, options, dropped
):
    soak = """
@pytest.fixture(scope="module")
def archive(): pass

@pytest.mark.soak
def test_long(archive, server): pass
"""
    once = {"": [1, 1]}
    times = {"test_new": {"[1]": [1, 1], "[2]": [1, 1]}, "fixture server": once}
    times |= dict.fromkeys(["test_costly", "test_renamed", "test_long", "fixture archive"], once)
    files = {"test_a.py": SAMPLE + soak, "test_b.py": "import pytest; pytest.importorskip('no')"}
    write_project(tmp_path, files, {f"tests/{name}": times for name in files})

    def names(functions):
        return {function + case for function, cases in functions.items() for case in cases}

    run_pytest(tmp_path, "--record-times", *options.split())
    stored = json.loads((tmp_path / "tests/timings.json").read_text())
    assert names(times) - names(stored["tests/test_a.py"]) == dropped
    assert stored["tests/test_b.py"] == times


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
