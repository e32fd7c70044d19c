"""The audit fails on the files of a broker that breaks a promise, although it imports the same bug.

`tools/soak --tests tests/spark/test_spark_lying_broker.py -s` runs the bugs that CI leaves out.
"""

import json
from pathlib import Path

import pytest
from lying_broker.bugs import BUGS, Chooser
from lying_broker.planting import PACKAGE, PackageCopy, with_bug
from lying_broker.running import audit_arguments, run_scenario
from typer.testing import CliRunner

from raftq.cli.main import app

each_bug = pytest.mark.parametrize("bug", BUGS, ids=lambda bug: bug.name)
soak_bugs = pytest.mark.soak_cases(*(bug.name for bug in BUGS if not bug.runs_in_ci))


@pytest.fixture(scope="module")
def package_copy(tmp_path_factory):
    copy = PackageCopy(tmp_path_factory.mktemp("package"))
    # With the healthy package, the audit would find a bug by its own replay.
    imported = copy.python("-c", "import raftq; print(raftq.__file__)")
    assert imported.stdout.strip() == str(copy.root / "raftq" / "__init__.py"), imported.stderr
    return copy


@each_bug
def test_each_bug_still_applies_to_the_source(bug):
    healthy = (PACKAGE / bug.file).read_text("utf-8")
    planted = with_bug(healthy, bug)
    compile(planted, bug.file, "exec")
    assert planted != healthy
    assert bug.broken != bug.promised
    assert [each.name for each in BUGS].count(bug.name) == 1


def test_the_manual_has_the_scores():
    page = (Path(__file__).parents[2] / "docs/benchmarks.md").read_text("utf-8")
    section = page.partition("### Planted bugs")[2].partition("\n#")[0]
    for chooser in Chooser.BLIND, Chooser.BLIND_LATER:
        blind = [bug for bug in BUGS if bug.chosen_by is chooser]
        caught_at_first = sum(not bug.was_missed_at_first for bug in blind)
        assert f"{caught_at_first} of {len(blind)} blind bugs" in section
    # `test_a_lying_broker_fails` confirms this score.
    caught = sum(not bug.is_beyond_the_audit for bug in BUGS)
    assert f"catches {caught} of {len(BUGS)}." in section


@each_bug
def test_a_healthy_broker_keeps_the_promise_and_passes(bug, tmp_path):
    assert run_scenario(bug, tmp_path) == bug.promised
    audit = CliRunner().invoke(app, audit_arguments(tmp_path))
    assert audit.exit_code == 0, audit.output
    report = json.loads(audit.stdout)
    assert report["verdict"] == "passed"
    assert report["is_whole"]


@soak_bugs
@each_bug
def test_a_lying_broker_fails(bug, package_copy, tmp_path, seed_offset):
    with package_copy.planted(bug):
        run = package_copy.python("-m", "lying_broker.running", bug.name, tmp_path, 1 + seed_offset)
        assert run.returncode == 0, run.stderr
        assert json.loads(run.stdout) == bug.broken, "the consumer does not see the bug"
        audit = package_copy.python("-m", "raftq", *audit_arguments(tmp_path))
    # Neither a crash nor the verdict "incomplete" counts as finding the bug.
    assert audit.stdout, audit.stderr
    report = json.loads(audit.stdout)
    print(f"\n{bug.name}: {report['verdict']}, with {report['violations']} violations")
    if bug.is_beyond_the_audit:
        assert report["verdict"] == "passed", "the audit has learned to catch it, so update the table and the manual"
        return
    assert report["verdict"] == "failed", f"the audit missed a breach of: {bug.breaks.value}"
    assert audit.returncode == 1
