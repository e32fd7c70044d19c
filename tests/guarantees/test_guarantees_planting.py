"""A bug counts as caught only if its check fails with it, for the stated reason, and passes without it."""

import pytest
from support.guarantees.planting import Prover, TreeCopy
from support.guarantees.table import Bug, Edit

PRODUCT = "def answer():\n    return 42\n"
CHECKS = """
import subprocess, sys
import pytest
import raftq

def test_in_a_child(tmp_path):
    command = [sys.executable, "-c", "import raftq; print(raftq.answer())"]
    assert int(subprocess.check_output(command, cwd=tmp_path)) == 42

def test_here():
    assert raftq.answer() == 42

def test_always_fails():
    assert raftq.answer() == 0

def test_skips():
    pytest.skip("no server")
"""


@pytest.fixture
def prover(tmp_path, monkeypatch):
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    source = tmp_path / "source"
    (source / "raftq").mkdir(parents=True)
    (source / "raftq" / "__init__.py").write_text(PRODUCT)
    (source / "test_sample.py").write_text(CHECKS)
    return Prover(TreeCopy(source, tmp_path / "scratch"))


def bug(test, wrong, failure):
    edits = (Edit("raftq/__init__.py", "42", wrong),) if wrong else ()
    return Bug("name", "part", "It answers wrongly.", ["quote"], f"test_sample.py::{test}", failure, edits)


def test_a_bug_reaches_the_processes_that_a_check_starts(prover):
    assert prover.objection_to(bug("test_in_a_child", "41", "41 == 42")) is None


@pytest.mark.parametrize(
    ("test", "wrong", "failure", "objection"),
    [
        ("test_here", "6 * 7", "== 42", "with the bug, the check passed"),
        ("test_here", "41", "lost", "the check failed, but not with 'lost'"),
        ("test_here", "unknown", "unknown", "the edit does not fit its code"),
        ("test_always_fails", "41", "== 0", "in the unchanged tree, the check failed"),
        ("test_skips", "", "", "in the unchanged tree, the check was skipped: no server"),
        ("test_missing", "41", "== 42", "with the bug, the check did not run"),
    ],
)
def test_what_proves_nothing_is_not_counted(prover, test, wrong, failure, objection):
    assert prover.objection_to(bug(test, wrong, failure)).startswith(objection)
