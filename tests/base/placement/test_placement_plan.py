"""Properties of the planner, over seeded random clusters."""

import random
from collections import Counter
from math import ceil

import pytest

from raftq.base.placement.replica_planner import NodeState, plan_leaders, plan_metadata_voters, plan_replicas


def cluster(count, racks=1):
    return [NodeState(f"n{number:02}", f"r{number % racks}") for number in range(count)]


def placed(nodes, groups, factor=3):
    return plan_replicas(nodes, dict.fromkeys(range(1, groups + 1), ()), factor)


def converge(nodes, placement, factor=3):
    """Replan after every move, as the controller does; returns the replicas copied."""
    copies = 0
    while plan := plan_replicas(nodes, placement, factor):
        group, target = next(iter(plan.items()))
        copies += len(set(target) - set(placement[group]))
        placement[group] = target
        assert copies < 1_000
    return copies


def imbalance(nodes, placement):
    loads = [sum(node.name in names for names in placement.values()) for node in nodes]
    return max(loads) - min(loads)


@pytest.mark.parametrize(("factor", "racks"), [(1, 1), (3, 1), (5, 1), (3, 3)])
@pytest.mark.parametrize("groups", [3, 17, 64])
def test_growth_to_50_nodes_keeps_the_movement_bound(factor, racks, groups):
    placement = placed(cluster(factor, racks), groups, factor)
    for count in range(factor + 1, 51):
        nodes = cluster(count, racks)
        assert converge(nodes, placement, factor) <= ceil(1.3 * groups * factor / count)
        for rack in range(racks):
            assert imbalance(nodes[rack::racks], placement) <= 1


def test_random_clusters_converge_without_losing_replicas():
    for seed in range(300):
        draw = random.Random(seed)
        nodes = []
        for node in cluster(draw.randint(5, 12), draw.randint(1, 4)):
            up, draining, failed = draw.random() < 0.8, draw.random() < 0.15, draw.random() < 0.5
            nodes.append(node._replace(is_up=up, is_draining=draining, has_failed=failed and not up))
        names, factor = [node.name for node in nodes], draw.choice((1, 3, 5))
        before = {g: tuple(draw.sample(names, draw.randint(1, 5))) for g in range(1, 12)}
        plan = plan_replicas(nodes, before, factor)
        assert plan == plan_replicas(nodes[::-1], dict(reversed(before.items())), factor)
        staying = sum(not node.is_draining for node in nodes)
        for group, target in plan.items():
            assert min(len(before[group]), factor, staying) <= len(set(target)) <= factor
            assert set(target) - set(before[group]) <= {n.name for n in nodes if n.accepts_replicas}
        assert plan_replicas(nodes, before | plan, factor) == {}, seed


def test_replicas_spread_over_racks():
    nodes = cluster(9, racks=3)
    plan = plan_replicas(nodes, dict.fromkeys(range(1, 7), ("n00", "n03", "n06")), 3)
    assert [len({int(name[1:]) % 3 for name in names}) for names in plan.values()] == [3] * 6
    assert imbalance(nodes, plan) == 0


def test_a_down_node_keeps_its_replicas_until_it_has_failed():
    first, *others = cluster(4)
    placement, down = {1: ("n00", "n01", "n02")}, first._replace(is_up=False)
    assert plan_replicas([down, *others], placement, 3) == {}
    failed = down._replace(has_failed=True)
    assert plan_replicas([failed, *others], placement, 3) == {1: ("n01", "n02", "n03")}
    assert plan_replicas([failed, *others[:2]], placement, 3) == {}


@pytest.mark.parametrize(("nodes", "voters"), [(1, 1), (2, 1), (3, 3), (4, 3), (5, 5), (50, 5)])
def test_metadata_voters(nodes, voters):
    planned = plan_metadata_voters(cluster(nodes), ["n00"])
    assert len(planned) == voters
    assert "n00" in planned


def test_leaders_even_out_on_50_nodes():
    placement = placed(cluster(50), 100)
    leaders = {group: names[0] for group, names in placement.items()}
    leaders |= plan_leaders(placement, leaders)
    assert set(Counter(leaders.values()).values()) == {2}
    assert all(leader in placement[group] for group, leader in leaders.items())
