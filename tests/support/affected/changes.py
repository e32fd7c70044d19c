"""Asks git for the files of the checkout, and for those that changed."""

import subprocess


class GitError(Exception):
    """Git cannot say what changed."""


def all_files(root):
    """Return the tracked and untracked files, without the ignored ones."""
    return _paths(root, "ls-files", "--cached", "--others", "--exclude-standard")


def changed_files(root, base):
    """Return what differs from the commit where HEAD left `base`. A renamed file counts under both names."""
    fork = _git(root, "merge-base", "--", base, "HEAD").strip()
    diff = ("diff", "--name-only", "--no-renames", "--relative", fork)
    untracked = _paths(root, "ls-files", "--others", "--exclude-standard")
    return _paths(root, *diff) | untracked


def _paths(root, command, *arguments):
    return set(_git(root, command, "-z", *arguments).split("\0")) - {""}


def _git(root, *arguments):
    try:
        done = subprocess.run(["git", *arguments], cwd=root, capture_output=True, errors="surrogateescape", check=False)
    except OSError as error:
        raise GitError(f"git does not start: {error}") from error
    if done.returncode:
        raise GitError(done.stderr.strip() or "the commits have no common ancestor")
    return done.stdout
