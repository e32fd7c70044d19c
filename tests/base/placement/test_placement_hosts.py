"""The planner on nodes that share hosts. A node's name begins with its host."""

import random
from collections import Counter
from itertools import combinations

import pytest

from raftq.base.placement.replica_planner import (
    NodeState,
    host_of,
    plan_metadata_voters,
    plan_replicas,
    with_racks_of_hosts,
)


def cluster(*sizes):
    return [
        NodeState(f"{host}{number}", host=host)
        for host, size in zip("abcdef", sizes, strict=False)
        for number in range(size)
    ]


def shares(names):
    return sorted(Counter(name[0] for name in names).values(), reverse=True)


def placed_blindly(nodes, factor=3):
    blind = [node._replace(host="") for node in nodes]
    return plan_replicas(blind, dict.fromkeys(range(1, 10), ()), factor)


def converge(nodes, placement, factor=3):
    """Replan after every move, as the controller does."""
    for _ in range(3 * len(placement)):
        if not (plan := plan_replicas(nodes, placement, factor)):
            return placement
        assert plan_replicas(nodes, placement | plan, factor) == {}
        placement = placement | dict([next(iter(plan.items()))])
    raise AssertionError("the moves do not end")


@pytest.mark.parametrize(
    ("peer", "host"), [("db.example:7500", "db.example"), ("[fd00::1]:7500", "fd00::1"), ("fd00::1:7500", "fd00::1")]
)
def test_the_host_of_a_peer_address(peer, host):
    assert host_of(peer) == host


@pytest.mark.parametrize(
    ("sizes", "factor", "replicas", "voters"),
    [
        ((3, 3, 3), 3, [1, 1, 1], [2, 2, 1]),
        ((3, 3, 3), 5, [2, 2, 1], [2, 2, 1]),
        ((4, 1, 1), 3, [1, 1, 1], [1, 1, 1]),
        ((4, 1, 1), 5, [3, 1, 1], [3, 1, 1]),
        ((4, 2, 1), 3, [1, 1, 1], [2, 2, 1]),
        ((3, 3), 3, [2, 1], [3, 2]),
        ((16, 16, 16), 3, [1, 1, 1], [2, 2, 1]),
    ],
)
def test_a_placement_that_disregards_hosts_is_repaired(sizes, factor, replicas, voters):
    nodes = cluster(*sizes)
    before = placed_blindly(nodes, factor)
    assert plan_replicas(nodes, before, factor, balance=False) == {}
    assert [shares(names) for names in converge(nodes, before, factor).values()] == [replicas] * 9
    first = tuple(sorted(node.name for node in nodes[:5]))
    assert plan_metadata_voters(nodes, first, factor=factor, over_hosts=False) == first
    after = plan_metadata_voters(nodes, first, factor=factor)
    assert shares(after) == voters
    assert plan_metadata_voters(nodes, after, factor=factor, over_hosts=False) == after


@pytest.mark.parametrize(("sizes", "factor"), [((6,), 3), ((1,) * 6, 3), ((4, 1, 1), 1)])
def test_nothing_moves_in_vain(sizes, factor):
    nodes = cluster(*sizes)
    assert plan_replicas(nodes, placed_blindly(nodes, factor), factor) == {}


def test_a_node_without_a_rack_is_in_the_rack_of_its_host():
    racks = {"a0": "left", "b0": "right", "c0": "right"}
    nodes = [node._replace(rack=racks.get(node.name, "")) for node in cluster(2, 1, 1)]
    assert shares(converge(with_racks_of_hosts(nodes), {1: ("a0", "a1", "b0")})[1]) == [1, 1, 1]


def crowding(nodes):
    pairs = list(combinations(nodes, 2))
    return sum(a.rack == b.rack for a, b in pairs), sum(a.host == b.host for a, b in pairs)


def test_no_choice_of_nodes_is_better_by_racks_and_then_hosts():
    for seed in range(150):
        draw = random.Random(seed)
        racks = {host: draw.choice(("", "x", "y")) for host in "abcd"}
        sizes, factor = [2, *(draw.randint(1, 3) for _ in range(3))], draw.choice((3, 5))
        nodes = [node._replace(rack=racks[node.host]) for node in cluster(*sizes)]
        before = {g: tuple(node.name for node in draw.sample(nodes, factor)) for g in range(1, 6)}
        best = min(map(crowding, combinations(nodes, factor)))
        for names in converge(nodes, before, factor).values():
            assert crowding([node for node in nodes if node.name in names]) == best, seed


def test_voters_settle_step_by_step_even_if_racks_cut_across_hosts():
    for seed in range(2_000):
        draw = random.Random(seed)
        sizes = [3, *(draw.randint(1, 3) for _ in range(draw.randint(2, 4)))]
        nodes = [
            node._replace(rack=draw.choice("wxyz"[: 1 + seed % 4]), is_up=draw.random() < 0.9)
            for node in cluster(*sizes)
        ]
        voters = {node.name for node in draw.sample(nodes, 5)}
        for _ in range(20):
            wanted = set(plan_metadata_voters(nodes, sorted(voters)))
            if wanted == voters:
                break
            voters = voters | wanted if wanted - voters else voters - {min(voters - wanted)}
        else:
            raise AssertionError(f"the voters of seed {seed} keep changing")
