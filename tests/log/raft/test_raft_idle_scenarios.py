"""An idle group skips every other heartbeat, and stops doing so as soon as anything happens."""

import pytest
from raft_scenarios import led

from raftq.base.ids import ReplicaId
from raftq.base.limits import ELECTION_US_MAX, HEARTBEAT_US, IDLE_GROUP_US, SECOND
from raftq.log.raft import Role
from raftq.log.raft.messages import Heartbeat
from raftq.log.raft.timing import MeasuredDelays, Timing

USUAL = SECOND // HEARTBEAT_US


def idle():
    """A group that has just sent a heartbeat, and will skip the next."""
    cluster = led()
    cluster.advance(IDLE_GROUP_US + SECOND)
    cluster.advance(cluster.core(1).heartbeat_at - cluster.now + 5_000)
    assert cluster.core(1).heartbeat_at - cluster.now > HEARTBEAT_US
    return cluster


def heartbeats(cluster, micros):
    """How many heartbeats replica 2 is sent in this time."""
    sent = []
    cluster.drop = sent.append
    cluster.advance(micros)
    return sum(type(each) is Heartbeat and each.to == 2 for each in sent)


def test_an_idle_group_sends_half_as_many_heartbeats_and_keeps_its_leader():
    cluster = idle()
    term = cluster.core(1).term
    assert heartbeats(cluster, 10 * SECOND) == 10 * USUAL // 2
    assert (cluster.leader(), cluster.core(1).term) == (1, term)


def test_followers_learn_of_the_first_commit_within_the_usual_interval():
    cluster = idle()
    index = cluster.propose(1, b"x")
    cluster.advance(HEARTBEAT_US)
    assert [cluster.core(each).commit_index for each in (1, 2, 3)] == [index] * 3
    assert heartbeats(cluster, SECOND // 2) == USUAL // 2


@pytest.mark.parametrize("trouble", ["a silent follower", "a slow link"])
def test_trouble_brings_the_usual_rate_back(trouble):
    cluster = idle()
    if trouble == "a silent follower":
        cluster.isolate(3)
    else:
        cluster.core(1).delays = MeasuredDelays({}, round_trip=200_000)
    cluster.advance(4 * HEARTBEAT_US)
    assert heartbeats(cluster, SECOND) == USUAL


def test_an_idle_leader_that_is_cut_off_is_replaced_and_steps_down_in_the_usual_time():
    cluster = idle()
    cluster.isolate(1)
    cluster.advance(ELECTION_US_MAX + HEARTBEAT_US)
    assert cluster.core(1).role is not Role.LEADER
    assert cluster.leader() in {ReplicaId(2), ReplicaId(3)}


@pytest.mark.parametrize(
    ("heartbeat", "election", "expected"),
    [(50, 300, 100), (20, 120, 40), (50, 200, 50), (100, 300, 100), (100, 600, 100)],
)
def test_only_frequent_heartbeats_are_skipped_and_three_always_fit(heartbeat, election, expected):
    assert Timing(heartbeat * 1_000, election * 1_000).idle_heartbeat == expected * 1_000
