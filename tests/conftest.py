"""The shared Spark session, and the split of campaigns between the default run and soak tests."""

import pytest

from raftq.spark.java import SparkUnavailableError
from raftq.spark.session import session


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(items):
    """`@pytest.mark.campaign("seed")` marks all values of `seed` but the first as `soak`."""
    first = {}
    for item in items:
        for mark in item.iter_markers("campaign"):
            [name] = mark.args
            value = item.callspec.params[name]
            if first.setdefault((item.function, name), value) != value:
                item.add_marker(pytest.mark.soak)


@pytest.fixture(scope="session")
def spark():
    """The session that all tests share: they must not stop it, nor change its settings."""
    try:
        starting = session(app_name="raftq tests", master="local[1]", memory="1g", short_job=True)
        running = starting.__enter__()
    except SparkUnavailableError as error:
        pytest.skip(str(error))
    try:
        yield running
    finally:
        starting.__exit__(None, None, None)
