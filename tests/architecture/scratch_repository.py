"""A git repository in a temporary folder, which the developer's own settings do not reach."""

import os
import shutil
import subprocess

import pytest


def git(folder, *arguments):
    program = shutil.which("git") or pytest.skip("needs git")
    author = ("-c", "user.name=test", "-c", "user.email=test@example.com")
    variables = {"HOME": str(folder), "PATH": os.environ["PATH"], "GIT_CONFIG_NOSYSTEM": "1"}
    command = [program, *author, *arguments]
    subprocess.run(command, cwd=folder, env=variables, check=True, capture_output=True)


def commit_all(folder):
    git(folder, "init")
    git(folder, "add", "--all")
    git(folder, "commit", "--message", "Change")
