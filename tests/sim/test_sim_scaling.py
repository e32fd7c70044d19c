"""Joins, drains and removals under load, with crashes after drawn steps."""

import pytest

from raftq.sim.simulation import simulate

pytestmark = pytest.mark.simulation


@pytest.mark.parametrize(("nodes", "kind"), [(1, "remove"), (3, "drain")])
def test_the_members_change_while_nodes_crash(nodes, kind):
    for seed in range(1, 20):  # A seed may draw no crash.
        result = simulate(seed, nodes=nodes, kinds=[kind], faults=1, seconds=10, operations=100)
        assert result.violations == ()
        assert result.counters["nodes joined"] == 4 - nodes
        if any(name.startswith("crashes at") for name in result.counters):
            return
    pytest.fail("no seed draws a crash")


def test_a_replacement_ends_although_its_node_is_no_longer_wanted_as_a_metadata_voter():
    """In this seed one of five nodes is removed while another one's disk is being replaced."""
    kinds = ["join", "drain", "remove", "partition", "lose_disk", "pause"]
    assert simulate(1391, kinds=kinds, faults=4, seconds=14, operations=150).violations == ()
