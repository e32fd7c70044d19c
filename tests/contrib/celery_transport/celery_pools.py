"""The pools of Celery that the transport supports, as parameters of a test."""

import os
from pathlib import Path

import celery
import pytest

HAS_SPAWN_OPTION = celery.VERSION >= (5, 7)
POOLS = {
    "prefork": (),
    "spawn": ("--pool-start-method", "spawn") if HAS_SPAWN_OPTION else ("-I", "celery_spawning"),
    "threads": ("-P", "threads"),
    "gevent": ("-P", "gevent"),
    "solo": ("-P", "solo"),
}
"""The options of `celery worker` for each."""
PROCESSES = ("prefork", "spawn")
CONCURRENT = (*PROCESSES, "threads", "gevent")

_HERE = Path(__file__).parent
PYTHONPATH = os.pathsep.join(filter(None, [str(_HERE), str(_HERE.parents[2]), os.environ.get("PYTHONPATH")]))
"""Gives a worker the applications, this checkout, and the release of Celery that the test has."""


def on_pools(names=tuple(POOLS), *, default=()):
    """Run a test on these pools. Those that are not in `default` are soak tests."""
    cases = [pytest.param(each, marks=() if each in default else pytest.mark.soak) for each in names]
    return pytest.mark.parametrize("pool", cases)


@pytest.fixture
def pool():
    return "prefork"
