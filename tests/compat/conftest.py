"""The released code, taken from git history."""

import fcntl
import io
import shutil
import subprocess
import sys
import zipfile
from functools import partial

import pytest
from compat_processes import CURRENT, LAST


def _extract(commit, tree):
    git = shutil.which("git")
    if git is None:
        pytest.skip("needs git, to take the released code from history")
    command = [git, "archive", "--format=zip", commit, "raftq", "tools/api_reference.py"]
    done = subprocess.run(command, cwd=CURRENT, capture_output=True, check=False)
    if done.returncode:
        pytest.skip(f"needs commit {commit} in the git history; run `git fetch --unshallow`")
    with zipfile.ZipFile(io.BytesIO(done.stdout)) as archive:
        archive.extractall(tree)


def _shared_tree(directory, commit):
    """The first worker that needs a release extracts and compiles it for all.

    Otherwise nodes that start together would each compile it, and would write into a tree that
    another worker may be copying.
    """
    tree = directory / f"release-{commit}"
    with tree.with_suffix(".lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not tree.exists():
            unfinished = tree.with_suffix(".new")
            _extract(commit, unfinished)
            subprocess.run([sys.executable, "-m", "compileall", "-q", unfinished], check=True)
            unfinished.rename(tree)
    return tree


@pytest.fixture(scope="session")
def tree_of(tmp_path_factory, pytestconfig):
    """A function from a release's commit to a directory that holds its `raftq` package.

    Tests must not change that directory.
    """
    directory = tmp_path_factory.getbasetemp()
    if hasattr(pytestconfig, "workerinput"):
        directory = directory.parent  # pytest-xdist gives each worker a folder in that of the run.
    return partial(_shared_tree, directory)


@pytest.fixture(scope="session")
def release(tree_of):
    """The tree of the last release."""
    return tree_of(LAST)
