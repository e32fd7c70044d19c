"""Runs checks in a copy of the tree, with one bug at a time."""

import os
import re
import shutil
import subprocess
import sys
from contextlib import contextmanager
from enum import Enum
from importlib.util import cache_from_source
from typing import NamedTuple
from xml.etree import ElementTree as ET

_LINKED = (".git", ".venv")
_LEFT_OUT = (*_LINKED, ".mypy_cache", ".ruff_cache", ".hypothesis", "build", "site")
_MISFIT = re.compile(r"\b(Name|UnboundLocal|Type|Attribute|Import|ModuleNotFound|Syntax)Error\b")
"""An edit that does not fit its code raises one of these. That fails any test, so it proves nothing about a check."""


class Outcome(Enum):
    PASSED = "passed"
    FAILED = "failed"
    SKIPPED = "was skipped"
    NOT_RUN = "did not run"


class Result(NamedTuple):
    outcome: Outcome
    message: str = ""


class TreeCopy:
    """Real nodes that a check starts import the copy too."""

    def __init__(self, source, scratch):
        self.root = scratch / "tree"
        self._scratch = scratch
        shutil.copytree(
            source, self.root, symlinks=True, ignore=lambda folder, _: _LEFT_OUT if folder == str(source) else ()
        )
        for name in _LINKED:
            if (source / name).exists():
                (self.root / name).symlink_to(source / name)

    @contextmanager
    def planted(self, bug):
        healthy = {edit.file: self._read(edit.file) for edit in bug.edits}
        try:
            for edit in bug.edits:
                self._write(edit.file, edit.applied_to(self._read(edit.file)))
            yield
        finally:
            for file, source in healthy.items():
                self._write(file, source)

    def run(self, check):
        """Run one test, or its cases up to the first that fails."""
        report = self._scratch / "report.xml"
        report.unlink(missing_ok=True)
        options = ("-x", "-q", "-m", "", f"--junitxml={report}", f"--basetemp={self._scratch / 'tmp'}")
        done = subprocess.run(
            [sys.executable, "-m", "pytest", *options, check],
            cwd=self.root,
            env={**os.environ, "PYTHONPATH": str(self.root), "PYTHONDONTWRITEBYTECODE": ""},
            capture_output=True,
            text=True,
            check=False,
        )
        if done.returncode not in {0, 1} or not report.exists():
            return Result(Outcome.NOT_RUN, done.stdout + done.stderr)
        return _result_in(ET.fromstring(report.read_bytes()))

    def _read(self, file):
        return (self.root / file).read_text("utf-8")

    def _write(self, file, source):
        path = self.root / file
        path.write_text(source, "utf-8")
        # Python would use the old bytecode after a change of the same size within one second.
        (self.root / cache_from_source(path)).unlink(missing_ok=True)


def _result_in(report):
    problems = [*report.iter("failure"), *report.iter("error")]
    if problems:
        return Result(Outcome.FAILED, "\n".join(problem.get("message", "") for problem in problems))
    if skips := list(report.iter("skipped")):
        return Result(Outcome.SKIPPED, skips[0].get("message", ""))
    return Result(Outcome.PASSED)


class Prover:
    def __init__(self, tree):
        self._tree = tree
        self._healthy_results = {}

    def objection_to(self, bug):
        """Return why the check is not shown to catch the bug, or None."""
        if not bug.is_planted_by_its_check and (objection := self._objection_when_planted(bug)):
            return objection
        if bug.check not in self._healthy_results:
            self._healthy_results[bug.check] = self._tree.run(bug.check)
        result = self._healthy_results[bug.check]
        if result.outcome is not Outcome.PASSED:
            return f"in the unchanged tree, the check {result.outcome.value}: {result.message}"
        return None

    def _objection_when_planted(self, bug):
        with self._tree.planted(bug):
            result = self._tree.run(bug.check)
        if result.outcome is not Outcome.FAILED:
            return f"with the bug, the check {result.outcome.value}. {result.message}".strip()
        if not re.search(bug.failure, result.message):
            return f"the check failed, but not with {bug.failure!r}: {result.message}"
        if _MISFIT.search(result.message):
            return f"the edit does not fit its code: {result.message}"
        return None
