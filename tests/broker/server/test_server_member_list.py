"""Every node reports a --cluster list that differs from its cluster's."""

import pytest
from support.server_world import NAMES, PEER_PORT, ServerCluster


@pytest.mark.parametrize("first", NAMES)
def test_extending_the_list_of_a_single_node_is_reported_everywhere(first, caplog):
    with ServerCluster(start=False) as world:
        world.names = (first,)
        world.start()
        world.leader(1)
        world.kill(first)
        world.names = NAMES
        world.start()
        bootstrap = world.nodes[first].host.bootstrap_state
        bootstrap.check_members({first: f"{first}:{PEER_PORT}"})
        assert bootstrap.warnings() == []
        bootstrap.check_members({name: f"{name}:{PEER_PORT}" for name in NAMES})
        assert "the cluster has 1 node." in caplog.text
        world.run(5)
        for name in set(NAMES) - {first}:
            problem = world.connect(name).control(do="status")["problem"]
            assert f"differs from the members stored on node {first!r} ({first})" in problem
        assert world.leader(1) == first


def test_founders_report_different_lists_until_they_agree():
    with ServerCluster(start=False) as world:
        world.start("n1")
        world.names = NAMES[:2]
        world.start("n2")
        world.run(5)
        for node in world.nodes.values():
            assert "another list of members" in node.host.bootstrap_state.problem
        world.kill("n2")
        world.names = NAMES
        world.start("n2", "n3")
        world.leader(1)
        assert [node.host.bootstrap_state.problem for node in world.nodes.values()] == [None] * 3
