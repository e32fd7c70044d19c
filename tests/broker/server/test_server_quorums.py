"""Counting the replicas that can vote, from the status of the nodes."""

from raftq.broker.metadata.table_rows import Group, Replica
from raftq.broker.server.stats.group_health import QuorumReport

NODES = {1: "n1", 2: "n2", 3: "n3", 4: "n4"}
GROUP = Group(1, "active", tuple(Replica(each, name, 1, "created") for each, name in NODES.items()))


def status(replica, *, up=("n1", "n2", "n3"), replicas=None, **fields):
    replicas = replicas or members(1, 2, 3)[:3]
    row = {"group": 1, "role": "follower", "term": 1, "last_index": 1, "replicas": replicas}
    row |= {"quarantined": None, "may_vote": True, "is_writable": True, "majorities": [[1, 2, 3]]}
    return {
        "nodes": [{"name": name, "up": name in up} for name in NODES.values()],
        "groups": [row | {"replica": replica} | fields],
    }


def members(*voters):
    return [{"replica": each, "node": NODES[each], "voter": each in voters} for each in NODES]


def test_a_replica_that_has_lost_state_cannot_vote():
    statuses = {"n1": status(1), "n2": status(2), "n3": status(3, may_vote=False)}
    quorum = QuorumReport(statuses).quorum(GROUP)
    assert (quorum.able(), quorum.is_lost) == ({1, 2}, False)


def test_a_learner_does_not_make_a_majority():
    fields = {"up": ("n1", "n4"), "replicas": members(1, 2, 3)}
    quorum = QuorumReport({"n1": status(1, **fields), "n4": status(4, **fields)}).quorum(GROUP)
    assert (quorum.able(), quorum.is_lost) == ({1}, True)


def test_a_joint_configuration_needs_both_majorities():
    fields = {"replicas": members(1, 2, 3, 4), "majorities": [[2, 3, 4], [1, 2, 3]]}
    quorum = QuorumReport({name: status(each, **fields) for each, name in NODES.items()}).quorum(GROUP)
    assert quorum.is_majority(quorum.able(without=["n1", "n4"]))
    assert not quorum.is_majority(quorum.able(without=["n1", "n2"]))


def test_a_node_that_only_others_reach_is_neither_counted_nor_given_up():
    quorum = QuorumReport({"n1": status(1)}).quorum(GROUP)
    assert (quorum.able(), quorum.is_lost) == ({1}, False)
