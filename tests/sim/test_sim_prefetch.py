"""The prefetch checker finds a client that asks for more than it has room for."""

import pytest

from raftq.client.consuming.feed import ConsumerFeed
from raftq.sim.simulation import SimPlan, run_plan

pytestmark = pytest.mark.simulation

PLAN = SimPlan(nodes=3, seconds=5, operations=400, faults=0)


def test_taking_too_many_and_requeuing_the_surplus_is_found(monkeypatch):
    wanted = ConsumerFeed.wanted
    monkeypatch.setattr(ConsumerFeed, "wanted", lambda feed: 2 * wanted(feed))
    found = (" ".join(run_plan(seed, PLAN).violations) for seed in range(1, 20))
    assert any("in flight to a consumer whose prefetch is" in each for each in found)
