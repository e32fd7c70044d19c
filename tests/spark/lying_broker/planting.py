"""A copy of the package that has one bug at a time, and the processes that import it."""

import os
import shutil
import subprocess
import sys
from contextlib import contextmanager
from importlib.util import cache_from_source
from pathlib import Path

import raftq

PACKAGE = Path(raftq.__file__).parent
_SPARK_TESTS = Path(__file__).resolve().parents[1]


def with_bug(text, bug):
    """Return a module's text with the bug in it."""
    found = text.count(bug.right)
    assert found == 1, f"{bug.file} has the text of {bug.name} {found} times, so plant it anew"
    return text.replace(bug.right, bug.wrong)


class PackageCopy:
    """The bugs share one copy, so that each module is compiled once."""

    def __init__(self, root):
        self.root = root
        shutil.copytree(PACKAGE, root / "raftq")

    @contextmanager
    def planted(self, bug):
        path = self.root / "raftq" / bug.file
        healthy = path.read_text("utf-8")
        _rewrite(path, with_bug(healthy, bug))
        try:
            yield
        finally:
            _rewrite(path, healthy)

    def python(self, *arguments):
        """Run Python so that it imports this copy."""
        search_path = os.pathsep.join(map(str, (self.root, _SPARK_TESTS, _SPARK_TESTS.parent)))
        environment = {**os.environ, "PYTHONPATH": search_path, "PYTHONDONTWRITEBYTECODE": ""}
        return subprocess.run(
            [sys.executable, *map(str, arguments)],
            cwd=self.root,
            env=environment,
            capture_output=True,
            text=True,
            check=False,
        )


def _rewrite(path, text):
    path.write_text(text, "utf-8")
    # Python would use the old bytecode after a change of the same size within one second.
    Path(cache_from_source(path)).unlink(missing_ok=True)
