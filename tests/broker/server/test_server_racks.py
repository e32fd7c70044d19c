"""The status warnings about racks, and a cluster that gains racks in a rolling restart."""

import pytest
from support.growing_world import Growing

from raftq.broker.server.admin.racks import RackedNode, rack_warnings
from raftq.broker.server.controller import cluster
from raftq.cli.cluster.commands import unavailable
from raftq.gateway.ui.health import problems

THREE_RACKS = "nodes in at least three racks"
REBALANCE = "run: raftq cluster rebalance"


def warnings(racks, *groups, factor=3, draining=""):
    """Node "0" is in the first rack, and "-" is no rack. Each group is a string of its voters."""
    nodes = [
        RackedNode(str(number), rack.strip("-"), is_draining=str(number) in draining)
        for number, rack in enumerate(racks)
    ]
    return rack_warnings(nodes, dict(enumerate(groups)), factor)


@pytest.mark.parametrize(
    ("racks", "groups"),
    [("---", ["012", "012"]), ("abc", ["012", "012"]), ("abca", ["012", "123"]), ("aabbcc", ["01234", "024", "135"])],
)
def test_a_cluster_without_racks_or_with_a_safe_placement_gets_no_warning(racks, groups):
    assert warnings(racks, *groups) == []


@pytest.mark.parametrize(
    ("racks", "groups", "loss", "remedy"),
    [
        ("aaa", ["012", "012"], "rack 'a' would stop groups 0 (metadata), 1;", THREE_RACKS),
        ("abb", ["012"], "rack 'b' would stop group 0 (metadata);", THREE_RACKS),
        ("ab", ["01"], "any of the racks 'a', 'b' would stop group 0", THREE_RACKS),
        ("abca", ["012", "013", "123"], "rack 'a' would stop group 1;", REBALANCE),
        ("abca", ["012", "0123"], "rack 'a' would stop group 1;", REBALANCE),
        ("aaabc", ["01234", "034"], "rack 'a' would stop group 0 (metadata);", "2 of 5 voters"),
        ("aab", ["012"] * 500, "6, 7 and 492 more;", THREE_RACKS),
    ],
)
def test_a_warning_names_the_rack_the_groups_and_the_remedy(racks, groups, loss, remedy):
    [warning] = warnings(racks, *groups)
    assert loss in warning
    assert remedy in warning


def test_a_draining_node_is_no_remedy():
    [warning] = warnings("abca", "012", "013", draining="2")
    assert THREE_RACKS in warning


def test_single_replicas_share_one_warning():
    [warning] = warnings("abc", "012", "0", "1", "2", factor=1)
    assert "any of the racks 'a', 'b', 'c' would stop some of the groups 1, 2, 3;" in warning
    assert warning.endswith("--replication-factor 3")


def test_nodes_without_a_rack_are_named_and_not_taken_for_a_rack():
    [unknown] = warnings("a--", "012")
    assert unknown.startswith("no rack is set for 1, 2,")
    certain, unknown = warnings("aa-", "012")
    assert certain.startswith("losing rack 'a' would stop group 0")


def test_the_status_warns_until_a_third_rack_has_voters():
    with Growing("n1", start=False) as world:
        world.boot("n1", join=None, labels={"rack": "a"})
        world.fill()
        world.boot("n2", labels={"rack": "a"})
        world.boot("n3", labels={"rack": "b"})
        world.grow()
        status = world.call(world.client.status())
        [warning] = status["warnings"]
        assert warning.startswith("losing rack 'a' would stop groups 0 (metadata), 1, 2, 3;")
        assert [problem.text for problem in problems(status)] == [warning]
        assert unavailable(status) == []

        world.boot("n4", labels={"rack": "c"})
        world.grow()
        # Rack a has two of the four replicas of group 0, but one of them is a learner.
        for name in world.nodes:
            wire = world.connect(name)
            world.until(lambda name=name: world.nodes[name].router.leaders.of(4))
            world.run(1)
            assert wire.control(do="status")["warnings"] == []


def restart_in_rack(world, name, rack):
    world.kill(name)
    world.boot(name, join=None, labels={"rack": rack})
    world.until(lambda: metadata(world).node(name).labels == {"rack": rack})


def metadata(world):
    return world.nodes["n1"].metadata.machine


def placement(world):
    return [group.planned_nodes for group in metadata(world).groups()[1:]]


@pytest.fixture
def four():
    with Growing() as world:
        world.fill().grow("n4")
        yield world


def test_replicas_stay_until_a_rolling_restart_has_given_every_node_its_rack(four):
    racks = {"n4": "c", "n3": "b", "n2": "a"}
    before = placement(four)
    for name, rack in racks.items():
        restart_in_rack(four, name, rack)
        four.run(12)
        assert placement(four) == before
    restart_in_rack(four, "n1", "a")
    four.until(lambda: all({"n3", "n4"} < set(nodes) for nodes in placement(four)), 60)
    four.call(four.admin.wait())
    four.check_messages()


def test_a_cluster_that_stays_partly_labelled_is_rebalanced_in_the_end(four, monkeypatch):
    monkeypatch.setattr(cluster, "RACK_ROLLOUT_US", 15_000_000)
    restart_in_rack(four, "n4", "c")
    four.until(lambda: all("n4" in nodes for nodes in placement(four)), 60)
