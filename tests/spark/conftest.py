"""One Spark for all tests that need it.

A test marked `spark`, or one that asks for the fixture `spark`, needs no other mark: it gets the
time that a JVM takes to start, and all of them run in one pytest-xdist worker, because every
worker would start a JVM of its own.
"""

from pathlib import Path

import pytest


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    for item in items:
        # This hook is asked about the tests of all directories.
        if not item.path.is_relative_to(Path(__file__).parent):
            continue
        if "spark" in getattr(item, "fixturenames", ()):
            item.add_marker(pytest.mark.spark)
        if item.get_closest_marker("spark"):
            item.add_marker(pytest.mark.xdist_group("spark"))
            item.add_marker(pytest.mark.timeout(180))
