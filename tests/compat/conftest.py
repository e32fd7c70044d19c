"""The released code, taken from git history."""

import io
import shutil
import subprocess
import zipfile
from functools import cache, partial
from importlib import import_module

import pytest
from compat_processes import CURRENT, FIFTH, FIRST, SECOND, load_client


def _extract(tmp_path_factory, commit):
    git = shutil.which("git")
    if git is None:
        pytest.skip("needs git, to take the released code from history")
    paths = ["raftq"] if commit == FIRST else ["raftq", "tools/api_reference.py"]
    command = [git, "archive", "--format=zip", commit, *paths]
    done = subprocess.run(command, cwd=CURRENT, capture_output=True, check=False)
    if done.returncode:
        pytest.skip(f"needs commit {commit} in the git history; run `git fetch --unshallow`")
    tree = tmp_path_factory.mktemp("release")
    with zipfile.ZipFile(io.BytesIO(done.stdout)) as archive:
        archive.extractall(tree)
    return tree


@pytest.fixture(scope="session")
def tree_of(tmp_path_factory):
    """A function from a release's commit to a directory that holds its `raftq` package."""
    return cache(partial(_extract, tmp_path_factory))


@pytest.fixture(scope="session")
def release(tree_of):
    """The tree of release 0.1.0."""
    return tree_of(FIRST)


@pytest.fixture(scope="session")
def second_release(tree_of):
    """The tree of release 0.2.0."""
    return tree_of(SECOND)


@pytest.fixture(scope="session")
def released(tree_of, tmp_path_factory):
    """A function from a module's name, below `raftq`, to that module of release 0.5.0."""
    package = "raftq_before_splitting"
    with pytest.MonkeyPatch.context() as monkeypatch:
        load_client(tree_of(FIFTH), package, tmp_path_factory.mktemp("package"), monkeypatch)
    return lambda name: import_module(f"{package}.{name}")
