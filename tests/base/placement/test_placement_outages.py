"""A node's absence gives no host a majority of a group. A node's name begins with its host."""

import random
from collections import Counter

import pytest

from raftq.base.placement.replica_planner import NodeState, awaited_nodes, plan_metadata_voters, plan_replicas


def cluster(*sizes, failed=(), draining=()):
    names = [f"{host}{n}" for host, size in zip("abcdef", sizes, strict=False) for n in range(size)]
    return [
        NodeState(name, host=name[0], is_up=name not in failed, has_failed=name in failed, is_draining=name in draining)
        for name in names
    ]


def majority(names):
    """The hosts with a majority of these voters: one or none."""
    counts = Counter(name[0] for name in names)
    return {host for host, count in counts.items() if 2 * count > len(names)}


def has_quorum(nodes, voters):
    return 2 * sum(node.is_up and node.name in voters for node in nodes) > len(voters)


def random_cluster(draw):
    """Hosts of unequal sizes, without racks, within racks, or across racks."""
    nodes = cluster(2, *(draw.randint(1, 4) for _ in range(draw.randint(2, 4))))
    racks = "xyz"[: draw.randint(1, 3)]
    rack_of = {host: draw.choice(racks) for host in "abcde"}
    crosses_hosts = draw.random() < 0.3
    return [n._replace(rack=draw.choice(racks) if crosses_hosts else rack_of[n.host]) for n in nodes]


def with_a_failure(draw, nodes):
    """Fail a node or its whole host. Some disks fill up."""
    victim, is_whole_host = draw.choice(nodes), draw.random() < 0.5
    return [
        node._replace(is_up=False, has_failed=True)
        if node == victim or (is_whole_host and node.host == victim.host)
        else node._replace(is_full=draw.random() < 0.1)
        for node in nodes
    ]


def test_failures_in_turn_give_no_host_a_majority_and_all_other_replicas_are_rebuilt():
    outcomes = Counter()
    for seed in range(200):
        draw = random.Random(seed)
        nodes = random_cluster(draw)
        factor = draw.choice((3, 5)) if len(nodes) >= 5 else 3
        names = [node.name for node in nodes]
        placement = {group: tuple(draw.sample(names, factor)) for group in range(1, 7)}
        for _ in range(3):
            nodes, balance = with_a_failure(draw, nodes), draw.random() < 0.5
            plan = plan_replicas(nodes, placement, factor, balance=balance)
            assert plan_replicas(nodes, placement | plan, factor, balance=balance) == {}, seed
            awaited = awaited_nodes(nodes, placement | plan, factor)
            for group, after in (placement | plan).items():
                assert len(after) == factor, seed
                assert majority(after) <= majority(placement[group]), seed
                failed = [node.name for node in nodes if node.has_failed and node.name in after]
                free = [n.name for n in nodes if n.accepts_replicas and n.name not in after]
                for replaced in ({*after} ^ {old, new} for old in failed for new in free):
                    assert majority(replaced) - majority(after), seed
                assert awaited.get(group, []) == (failed if free else []), seed
            outcomes.update(moved=len(plan), waiting=len(awaited))
            # Only some moves have started when the next node fails.
            placement |= {group: after for group, after in plan.items() if draw.random() < 0.7}
    assert min(outcomes["moved"], outcomes["waiting"]) > 200


def test_no_step_of_the_metadata_group_gives_a_host_a_majority():
    for seed in range(600):
        draw = random.Random(seed)
        nodes, factor = random_cluster(draw), draw.choice((3, 5))
        voters = {node.name for node in draw.sample(nodes, 3)}
        if draw.random() < 0.7:
            voters = set(plan_metadata_voters(nodes, sorted(voters), factor=factor))
        for _ in range(2):
            nodes = with_a_failure(draw, nodes)
            for _ in range(20):
                wanted = set(plan_metadata_voters(nodes, sorted(voters), factor=factor))
                if wanted == voters:
                    break
                if majority(wanted) - majority(voters):
                    # Only another number of voters may do that, if it would with all nodes up too.
                    all_up = [node._replace(is_up=True, has_failed=False) for node in nodes]
                    assert len(wanted) != len(voters), seed
                    ideal = plan_metadata_voters(all_up, sorted(voters), factor=factor)
                    assert majority(ideal) or not has_quorum(nodes, voters), seed
                voters = wanted if wanted - voters else voters - {min(voters - wanted)}
            else:
                raise AssertionError(f"the voters of seed {seed} keep changing")


def test_giving_up_the_failed_nodes_ends_every_wait():
    for seed in range(200):
        draw = random.Random(seed)
        nodes = random_cluster(draw)
        placement = plan_replicas(nodes, dict.fromkeys(range(1, 7), ()), 3)
        voters = plan_metadata_voters(nodes, ["a0"])
        host = draw.choice("bc")
        lost = [node.name for node in nodes if node.host == host]
        nodes = [n._replace(is_up=n.host != host, has_failed=n.host == host) for n in nodes]
        for name in draw.sample(lost, len(lost)):
            nodes = [node._replace(is_draining=node.name == name) for node in nodes]
            placement |= plan_replicas(nodes, placement, 3)
            voters = plan_metadata_voters(nodes, voters)
            assert not any(name in names for names in (voters, *placement.values())), seed
            nodes = [node for node in nodes if node.name != name]


@pytest.mark.parametrize(
    ("nodes", "before", "factor", "after"),
    [
        (cluster(2, 2, 2, failed=["c0"]), "a0 b0 c0", 3, "a0 b0 c1"),
        (cluster(2, 2, 2, failed=["c0", "c1"]), "a0 b0 c0", 3, "a0 b0 c0"),
        (cluster(2, 1, 1, 1, failed=["c0"]), "a0 b0 c0", 3, "a0 b0 d0"),
        (cluster(3, 3, 2, failed=["c0", "c1"]), "a0 a1 b0 c0 c1", 5, "a0 a1 b0 b1 c1"),
        (cluster(3, 1, failed=["b0"]), "a0 a1 b0", 3, "a0 a1 a2"),
        (cluster(4, failed=["a0"]), "a0 a1 a2", 3, "a1 a2 a3"),
        (cluster(2, 1, 1, draining=["c0"]), "a0 b0 c0", 3, "a0 a1 b0"),
        (cluster(2, 1, 1, failed=["c0"]), "", 3, "a0 a1 b0"),
        (cluster(2, 2, 1, failed=["c0"]), "a0 a1 b0 b1 c0", 3, "a0 b0 c0"),
        (cluster(3, 1, 2, failed=["c0", "c1"]), "a0 b0 c0", 5, "a0 b0 c0"),
        (cluster(3, 1, 1), "a0 b0 c0", 5, "a0 a1 a2 b0 c0"),
        (cluster(1, 2, 1, failed=["c0"]), "a0", 3, "a0 b0 b1"),
    ],
    ids=[
        "a process fails",
        "a host fails",
        "a fourth host",
        "one of two is rebuilt",
        "it had the majority",
        "one host",
        "a drain",
        "a new group",
        "fewer replicas",
        "more replicas wait",
        "more replicas fit no better",
        "a single replica grows",
    ],
)
def test_which_changes_wait(nodes, before, factor, after):
    placement = {1: tuple(before.split())}
    planned = placement | plan_replicas(nodes, placement, factor, balance=False)
    assert planned == {1: tuple(after.split())}


def test_growth_names_the_node_that_it_waits_for():
    nodes = cluster(3, 1, 1, 1, failed=["d0"])
    assert awaited_nodes(nodes, {1: ("a0", "b0", "c0")}, 5) == {1: ["d0"]}


def test_the_metadata_group_does_not_grow_onto_one_host_while_another_restarts():
    nodes = [node._replace(is_up=node.host != "c") for node in cluster(3, 1, 2)]
    assert plan_metadata_voters(nodes, ["a0", "b0", "c0"]) == ("a0", "b0", "c0")
