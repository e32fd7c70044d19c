"""Fixtures of the federation tests."""

import pytest
from federation_world import never_exact

from raftq.federation import admin


@pytest.fixture
def without_admin(monkeypatch):
    """Moves publish the messages again."""
    monkeypatch.setattr(admin, "obstacle", never_exact)
