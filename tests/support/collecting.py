"""A pytest plugin that makes collection compile each module at most once.

pytest rewrites the asserts of every package that provides a plugin, and so of all of raftq. In a
fresh checkout each worker would do that, although `tools/setup` has already compiled the package.
"""

import fcntl
import sys
from importlib.machinery import PathFinder

import pytest


class ProductFinder:
    """A finder that loads raftq's modules as they are, ahead of pytest's import hook."""

    @staticmethod
    def find_spec(name, path=None, target=None):
        if not name.startswith("raftq."):
            return None
        return PathFinder.find_spec(name, path, target)


# `pytest_configure` is too late: the `conftest.py` of a directory on the command line imports raftq before it.
# A rewritten assert has another message, so an audit's findings would differ from those of Spark's workers.
sys.meta_path.insert(0, ProductFinder)


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(collector):
    """Let one worker at a time import a test module, so that the others find its bytecode."""
    if not isinstance(collector, pytest.Module):
        return (yield)
    with collector.path.open("rb") as source:
        fcntl.flock(source, fcntl.LOCK_EX)
        return (yield)
