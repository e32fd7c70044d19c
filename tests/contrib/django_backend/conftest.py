"""Provides the plugin's fixtures even if the checkout's entry point is not installed."""

import gc
import sys

import pytest

from raftq.contrib.pytest_plugin import raftq_client, raftq_cluster  # noqa: F401


@pytest.fixture(scope="module", autouse=True)
def _close_shared_clients():
    """A backend's clients last as long as the process, and would dial later tests' ports."""
    yield
    if queues := sys.modules.get("raftq.contrib.django.queues"):
        queues._shared.clear()
        gc.collect()  # A client closes once it is unused.
