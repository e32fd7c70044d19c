"""The released code, taken from git history."""

import io
import shutil
import subprocess
import zipfile

import pytest
from compat_processes import CURRENT, FIRST, SECOND


def _extract(tmp_path_factory, commit, *paths):
    git = shutil.which("git")
    if git is None:
        pytest.skip("needs git, to take the released code from history")
    command = [git, "archive", "--format=zip", commit, *paths]
    done = subprocess.run(command, cwd=CURRENT, capture_output=True, check=False)
    if done.returncode:
        pytest.skip(f"needs commit {commit} in the git history; run `git fetch --unshallow`")
    tree = tmp_path_factory.mktemp("release")
    with zipfile.ZipFile(io.BytesIO(done.stdout)) as archive:
        archive.extractall(tree)
    return tree


@pytest.fixture(scope="session")
def release(tmp_path_factory):
    """A directory that holds the `raftq` package of release 0.1.0."""
    return _extract(tmp_path_factory, FIRST, "raftq")


@pytest.fixture(scope="session")
def second_release(tmp_path_factory):
    """The same for release 0.2.0."""
    return _extract(tmp_path_factory, SECOND, "raftq", "tools/api_reference.py")
