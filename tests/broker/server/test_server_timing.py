"""Election and heartbeat settings, on slow links in virtual time."""

from dataclasses import replace

import pytest
from support.server_world import QUIET, SHORT_LOGS, ServerCluster

from raftq import InvalidArgument
from raftq.log.host.tuning import DEFAULT_TUNING, read_tuning


def slow_world(one_way_ms, election_timeout):
    timing = read_tuning(election_timeout, None, None).timing
    world = ServerCluster(start=False, groups=1, tuning=replace(SHORT_LOGS, timing=timing))
    micros = one_way_ms * 1_000
    world.fabric.set_latency(QUIET._replace(micros_min=micros, micros_max=micros + 5_000))
    world.start()
    world.carry_out(lambda client: client.create_queue("jobs"))
    return world


@pytest.mark.parametrize(("one_way_ms", "election_timeout"), [(50, None), (50, "1s"), (120, "3s")])
def test_leaders_are_stable_and_fail_over(one_way_ms, election_timeout):
    with slow_world(one_way_ms, election_timeout) as world:
        leader = world.leader(1)
        term = world.group(leader, 1).raft.term
        world.run(5)
        assert world.group(leader, 1).raft.term == term
        world.kill(leader)
        world.carry_out(lambda client: client.send("jobs", b"x"), seconds=8)


@pytest.mark.parametrize(("election_timeout", "survives"), [(None, False), ("3s", True)])
def test_a_leader_survives_an_outage_shorter_than_the_timeout(election_timeout, survives):
    with slow_world(1, election_timeout) as world:
        leader = world.leader(1)
        world.isolate(leader)
        world.run(2)
        leaders = [name for name in world.names if world.group(name, 1).leading]
        assert (leaders == [leader]) == survives


def test_the_heartbeat_follows_the_election_timeout():
    assert read_tuning(None, None, None) == DEFAULT_TUNING
    assert read_tuning("1200ms", None, None).timing == (200_000, 1_200_000)
    assert read_tuning(1, "100ms", None).timing == (100_000, 1_000_000)


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ((1000, None, None), "like 500ms"),
        ((None, "200ms", None), "three times"),
        ((None, 0, None), "heartbeat_interval"),
        ((None, None, -1), "0 or more"),
    ],
)
def test_bad_settings_are_refused(settings, message):
    with pytest.raises(InvalidArgument, match=message):
        read_tuning(*settings)
