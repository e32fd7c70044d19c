"""A node is ready only when it has caught up, and stays ready under load."""

import logging

import pytest
from support.server_world import NAMES, ServerCluster

from raftq.embedded.readiness import not_ready


@pytest.mark.parametrize("outage", ["restart", "partition"])
def test_a_follower_is_not_ready_until_it_has_caught_up(outage, caplog):
    caplog.set_level(logging.INFO, "raftq")
    with ServerCluster(groups=1) as world:
        leader = world.leader(1)
        wire = world.connect(leader)
        queue = wire.create("jobs")
        follower = next(name for name in NAMES if name not in {leader, world.leader(0)})
        world.run(1)
        for _ in range(30):
            wire.publish(queue, [b"steady load"])
            assert not_ready(world.nodes[follower]) == []
        (world.kill if outage == "restart" else world.isolate)(follower)
        world.run(1.5)
        for _ in range(30):
            wire.publish(queue, [bytes(100_000)])
        committed, seen = world.group(leader, 1).applied_index, []
        if outage == "restart":
            world.start(follower)
        else:
            world.fabric.heal()

        def is_ready():
            reasons = not_ready(world.nodes[follower])
            seen.extend(reasons)
            return not reasons

        world.until(is_ready)
        assert world.group(follower, 1).applied_index >= committed
        assert any(reason.endswith(f" of {committed}") for reason in seen)
        assert "recovering log" in caplog.text
