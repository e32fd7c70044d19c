"""Idle groups go quiet, wake when anything happens, and fail over as fast as with heartbeats."""

from collections import Counter

import pytest
from host_world import NAMES, HostCluster

from raftq.base.ids import NEVER, NOBODY
from raftq.base.limits import ELECTION_US_MAX, HEARTBEAT_US, SECOND
from raftq.base.wire.frames import FrameKind
from raftq.log.host.group import Group
from raftq.log.host.transport.link import Link
from raftq.log.host.tuning import Tuning
from raftq.log.raft import Role
from raftq.log.raft.timing import Timing
from raftq.sim.environment import stream
from raftq.sim.environment.network import Latency

GROUPS = 3


def quiet(world, group=1):
    return [world.group(name, group).raft.is_quiet for name in world.nodes]


def settle(world):
    """Run until all groups are quiet, and return the leader of the first."""
    world.led()
    groups = range(1, world.groups + 1)
    world.until(lambda: all(all(quiet(world, group)) for group in groups))
    return world.leaders()[0]


def others(leader):
    return [name for name in NAMES if name != leader]


def calls(monkeypatch, owner, name, key):
    """Counts the calls of a method from now on, by `key` of their arguments."""
    counts, original = Counter(), getattr(owner, name)

    def counted(*arguments):
        counts[key(*arguments)] += 1
        return original(*arguments)

    monkeypatch.setattr(owner, name, counted)
    return counts


def messages(monkeypatch):
    return calls(monkeypatch, Link, "add_raft", lambda _, __, message: type(message).__name__)


@pytest.fixture
def whole_frames(monkeypatch):
    """A frame that arrives in pieces looks like a slow link, which rightly extends every timeout."""
    monkeypatch.setattr(stream, "SPLIT_ONE_IN", 10**12)


@pytest.fixture
def world():
    with HostCluster(groups=GROUPS) as made:
        made.start()
        settle(made)
        yield made


def test_a_quiet_group_keeps_its_leader_with_one_round_a_second(world, monkeypatch):
    world.run(1.05 - world.loop.now % SECOND / SECOND)
    terms = [world.group("n1", group + 1).raft.term for group in range(GROUPS)]
    sent, iterations = messages(monkeypatch), calls(monkeypatch, Group, "iterate", id)
    world.run(10)
    assert (set(sent), sent["Heartbeat"]) == ({"Heartbeat", "HeartbeatReply"}, 20 * GROUPS)
    assert max(iterations.values()) <= 20
    assert [world.group("n1", group + 1).raft.term for group in range(GROUPS)] == terms


def test_a_proposal_needs_no_heartbeat_first_and_wakes_only_its_group(world, monkeypatch):
    leader, sent = settle(world), messages(monkeypatch)
    world.until(lambda: sent["HeartbeatReply"])
    world.run(0.333)
    sent.clear()
    answer = world.propose(leader, b"x")
    world.until(lambda: answer, seconds=0.015)
    assert set(sent) == {"Append", "AppendReply"}
    index = answer[0][1].index
    world.run(HEARTBEAT_US / SECOND)
    assert [world.group(name).applied_index for name in NAMES] == [index] * 3
    world.run(0.4)
    assert (quiet(world), quiet(world, 2)) == ([False] * 3, [True] * 3)
    assert settle(world) == leader


def test_a_read_is_confirmed_by_responses_and_never_by_beats(world, monkeypatch):
    leader = settle(world)
    answer = world.read(leader)
    world.until(lambda: answer, seconds=0.005)
    assert not isinstance(answer[0][0], Exception)
    monkeypatch.setattr(Link, "add_raft", lambda *_: None)
    answer = world.read(leader)
    world.until(lambda: answer)
    assert isinstance(answer[0][0], Exception)


def test_a_quiet_leader_has_a_current_log_time_and_transfers_at_once(world):
    leader = settle(world)
    group = world.group(leader)
    for _ in range(7):
        world.run(0.17)
        assert world.machines[leader].clock.monotonic() - group.raft.now <= 101_000
        assert all(group.leadership.transfer.has_transferee_on(name) for name in others(leader))
    world.machines[leader].process.call(group.transfer, others(leader)[0])
    world.until(lambda: world.leaders() == others(leader)[:1], seconds=0.05)


def test_a_jump_of_the_clocks_reaches_log_time_soon(world):
    raft = world.group(settle(world)).raft
    before = raft.log_time()
    for machine in world.machines.values():
        machine.clock.jump_wall(60 * SECOND)
    world.run(0.17)
    assert raft.log_time() - before >= 60 * SECOND


def test_a_quiet_follower_still_compares_digests(world):
    leader = settle(world)
    follower = world.group(others(leader)[0])
    follower.raft.checkpoint(1, b"a" * 16)
    world.group(leader).raft.checkpoint(1, b"b" * 16)
    world.until(lambda: follower.quarantined, seconds=1.1)
    world.until(lambda: not world.group(leader).raft.is_quiet, seconds=0.3)
    assert not follower.raft.is_quiet


def test_a_quiet_follower_refuses_a_pre_vote(world):
    leader = settle(world)
    term = world.group(leader).raft.term
    world.run(0.5)
    world.fabric.partition([leader], others(leader)[:1])
    world.run(3)
    assert (world.leaders(), world.group(leader).raft.term) == ([leader], term)


@pytest.mark.parametrize("phase", [0.0, 0.03, 0.06, 0.09])
def test_a_short_pause_of_a_quiet_leader_starts_no_campaign(world, monkeypatch, phase):
    leader, sent = settle(world), messages(monkeypatch)
    world.run(phase)
    for name in others(leader):
        world.group(name).raft.election_timeout = Timing().election_min
    world.machines[leader].pause()
    world.run(0.19)
    world.machines[leader].resume()
    world.run(1)
    assert "VoteRequest" not in sent
    assert all(quiet(world))


def step_down(group):
    group.raft.become_follower(group.raft.term, NOBODY)
    group.raft.election_deadline = NEVER  # So only its followers can end the term.


FAULTS = {
    "killed": (lambda world, name: world.kill(name), 0.1),
    "paused": (lambda world, name: world.machines[name].pause(), 0.6),
    "unheard": (lambda world, name: [world.fabric.block(name, to) for to in others(name)], 0.6),
    "deaf": (lambda world, name: [world.fabric.block(by, name) for by in others(name)], 1.2),
    "removed": (lambda world, name: world.nodes[name].host.remove_group(1), 0.6),
    "stopped": (lambda world, name: world.group(name).stop(), 0.6),
    "quarantined": (lambda world, name: world.group(name).quarantine("a test"), 0.6),
    "stepped down": (lambda world, name: step_down(world.group(name)), 0.6),
}


@pytest.mark.parametrize("name", FAULTS)
def test_a_quiet_leader_is_replaced_in_the_usual_time(whole_frames, world, name):
    leader, (fault, seconds) = settle(world), FAULTS[name]
    world.run(1.25)
    fault(world, leader)
    world.until(lambda: set(world.leaders()) - {leader}, seconds=seconds + 0.02)


def test_a_quiet_leader_without_running_followers_steps_down_in_the_usual_time(whole_frames, world):
    leader = settle(world)
    for name in others(leader):
        world.nodes[name].host.remove_group(1)
    world.run((ELECTION_US_MAX + 2 * HEARTBEAT_US) / SECOND)
    assert world.group(leader).raft.role is not Role.LEADER
    assert all(quiet(world, 2))


def test_a_restarted_follower_finds_its_quiet_leader(world):
    leader = settle(world)
    world.kill(follower := others(leader)[0])
    world.start(follower)
    world.until(lambda: world.group(follower).leader_node == leader, seconds=0.2)
    assert settle(world) == leader


def test_a_malformed_beat_closes_the_link_and_the_groups_recover(world):
    link = world.nodes["n1"].host.links.link("n2")
    world.machines["n1"].process.call(link.send, FrameKind.QUIET, b"short")
    world.until(lambda: "n1" in world.nodes["n2"].lost_links, seconds=0.1)
    settle(world)


@pytest.mark.parametrize(("heartbeat", "election"), [(17, 100), (100, 300), (500, 3_000)])
def test_groups_stay_quiet_with_other_timeouts(heartbeat, election):
    with HostCluster(tuning=Tuning(timing=Timing(heartbeat * 1_000, election * 1_000))) as world:
        world.start()
        settle(world)
        for _ in range(30):
            world.run(0.13)
            assert all(quiet(world))


def test_groups_go_quiet_on_slow_links_too():
    with HostCluster() as world:
        world.fabric.set_latency(Latency(90_000, 110_000, spike_one_in=1_000_000_000))
        world.start()
        leader = settle(world)
        for _ in range(30):
            world.run(0.13)
            assert all(quiet(world))
        assert world.group(leader).raft.delays.round_trip
        answer = world.propose(leader, b"x")
        world.until(lambda: answer, seconds=0.25)
