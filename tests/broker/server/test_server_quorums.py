"""Counting the replicas that can vote, from the status of current and of released nodes."""

from raftq.broker.metadata.records import Group, Replica
from raftq.broker.server.stats.quorums import QuorumReport

NODES = {1: "n1", 2: "n2", 3: "n3", 4: "n4"}
GROUP = Group(1, "active", tuple(Replica(each, name, 1, "created") for each, name in NODES.items()))


def status(*, up=("n1", "n2", "n3"), replicas=None, **fields):
    """What release 0.1.0 reports, plus `fields`."""
    replicas = replicas or [{"replica": each, "node": NODES[each]} for each in (1, 2, 3)]
    row = {"group": 1, "role": "follower", "term": 1, "last_index": 1, "replicas": replicas}
    return {
        "nodes": [{"name": name, "up": name in up} for name in NODES.values()],
        "groups": [row | {"quarantined": None, "health": ""} | fields],
    }


def members(*voters):
    return [{"replica": each, "node": NODES[each], "voter": each in voters} for each in NODES]


def test_a_released_node_reports_lost_state_only_in_words():
    statuses = {"n1": status(), "n2": status(), "n3": status(health="amnesiac: it may have")}
    quorum = QuorumReport(statuses).quorum(GROUP)
    assert (quorum.able(), quorum.is_lost) == ({1, 2}, False)


def test_a_learner_does_not_make_a_majority():
    own = status(up=("n1", "n4"), replicas=members(1, 2, 3))
    quorum = QuorumReport({"n1": own, "n4": own}).quorum(GROUP)
    assert (quorum.able(), quorum.is_lost) == ({1}, True)


def test_a_joint_configuration_needs_both_majorities():
    own = status(replicas=members(1, 2, 3, 4), majorities=[[2, 3, 4], [1, 2, 3]])
    quorum = QuorumReport(dict.fromkeys(NODES.values(), own)).quorum(GROUP)
    assert quorum.is_majority(quorum.able(without=["n1", "n4"]))
    assert not quorum.is_majority(quorum.able(without=["n1", "n2"]))


def test_a_node_that_only_others_reach_is_neither_counted_nor_given_up():
    quorum = QuorumReport({"n1": status()}).quorum(GROUP)
    assert (quorum.able(), quorum.is_lost) == ({1}, False)
