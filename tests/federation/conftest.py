"""Fixtures of the federation tests."""

import pytest

from raftq.federation import admin


@pytest.fixture
def without_admin(monkeypatch):
    """Moves publish the messages again although the clusters are at feature level 3."""

    async def obstacle(source, target):
        return "the user lacks the admin permission"

    monkeypatch.setattr(admin, "obstacle", obstacle)
