"""Closes the clients that the backend shares."""

import gc
import sys

import pytest


@pytest.fixture(scope="module", autouse=True)
def _close_shared_clients():
    """A backend's clients last as long as the process, and would dial later tests' ports."""
    yield
    if queues := sys.modules.get("raftq.contrib.django.backend_queues"):
        queues._shared.clear()
        gc.collect()  # A client closes once it is unused.
