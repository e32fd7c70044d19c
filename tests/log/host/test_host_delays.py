"""Which delays count as recurring, and when a slow disk moves leadership."""

import pytest
from host_world import NAMES, SECOND, HostCluster

from raftq.base.env.pauses import OwnPauses, Pauses
from raftq.base.limits import SLOW_MEMORY_US
from raftq.log.host.delays.samples import DelaySamples


def sampled(*pauses):
    """Samples from (start, duration) in seconds, and the time at which the last one ended."""
    samples = DelaySamples()
    for start, duration in pauses:
        now = round((start + duration) * SECOND)
        samples.add(round(duration * SECOND), now)
    return samples, now


@pytest.mark.parametrize(
    ("pauses", "seconds"),
    [
        ([(0, 3)], 0),
        ([(0, 3), (0.1, 3), (0.2, 3), (0.3, 3)], 0),
        ([(0, 2), (5, 2), (10, 2)], 0),
        ([(0, 0.9), (1, 0.8)], 0.8),
        ([(0, 3), (3, 0.12)], 0.12),
        ([(0, 0.5), (5, 0.4), (10, 0.3), (15, 0.2)], 0.2),
        ([(start, 0.05) for start in range(20)], 0),
        ([(0, 0.6), *((start, 0.15) for start in range(1, 17))], 0.6),
    ],
)
def test_only_a_pattern_recurs_and_it_is_forgotten(pauses, seconds):
    samples, now = sampled(*pauses)
    assert samples.recurring(now) == round(seconds * SECOND)
    assert samples.expected(now + SLOW_MEMORY_US + 1) == 0


def test_the_latest_sample_is_expected_until_a_fast_one_follows():
    samples, now = sampled((0, 2))
    assert samples.expected(now) == 2 * SECOND
    samples.add(1_000, now + 1_000)
    assert samples.expected(now + 1_000) == 0


@pytest.mark.parametrize(("pause", "is_slow"), [(0.09, False), (0.25, True)])
def test_the_skipped_heartbeats_of_an_idle_group_count_as_no_pause(pause, is_slow):
    with HostCluster() as world:
        world.start()
        leader = world.led()
        world.run(2)
        term = world.group(leader).raft.term
        for _ in range(12):
            world.machines[leader].pause()
            world.run(pause)
            world.machines[leader].resume()
            world.run(0.517)
        for name in {*NAMES} - {leader}:
            assert (leader in world.nodes[name].host.delays.current.silences) == is_slow
        assert world.group(leader).raft.term == term


@pytest.mark.parametrize(
    ("pauses", "seconds", "once_steady"),
    [
        ([(start, 3) for start in range(0, 24, 4)], 0, 0),
        ([(0, 0.9), (1, 0.8)], 0.8, 0),
        ([(start, 0.3) for start in range(0, 20, 5)], 0.3, 0.3),
        ([(0, 3), (5, 0.6), *((start, 0.15) for start in range(7, 23))], 0.6, 0.6),
    ],
)
def test_starvation_recurs_and_failures_do_not(pauses, seconds, once_steady):
    found = Pauses()
    for start, duration in pauses:
        now = round((start + duration) * SECOND)
        found.add(round(duration * SECOND), now)
    assert found.recurring(now) == round(seconds * SECOND)
    found.ran_at = now = now + 3 * SECOND
    assert found.recurring(now) == round(once_steady * SECOND)
    assert found.recurring(now + SLOW_MEMORY_US) == 0


@pytest.mark.parametrize("has_timer_fired", [False, True])
def test_a_wait_leaves_out_a_freeze(has_timer_fired):
    own = OwnPauses()
    own.timer_set(SECOND, SECOND + 100_000)
    if has_timer_fired:
        own.timer_set(21 * SECOND, 21 * SECOND + 100_000)
    assert own.deduct(21 * SECOND, 21 * SECOND) == SECOND


def starve(world, name, *, until):
    for _ in range(10):
        world.machines[name].pause()
        world.run(0.9)
        world.machines[name].resume()
        world.run(0.1)
        if until():
            return
    pytest.fail("the starvation went unnoticed")


def test_a_starved_follower_blames_nobody_and_votes_at_once():
    with HostCluster() as world:
        world.start()
        leader = world.led()
        world.run(1)
        starved, fast = (name for name in NAMES if name != leader)
        delays, seen = world.nodes[starved].host.delays, world.nodes[leader].host.delays
        starve(world, starved, until=lambda: starved in seen.current.silences)
        assert delays.silence_limit(leader) > 2 * SECOND
        assert (delays.current.silences, delays.current.sync) == ({}, 0)
        assert world.group(leader).raft.delays.exchange == 0, "its quorum is fast"
        world.machines[leader].pause()
        world.run(0.7)
        assert world.group(fast).leading


def write_for(world, seconds):
    """Commit one command after the other, and return how many."""
    count, until = 0, world.loop.time() + seconds
    while world.loop.time() < until:
        heard = world.propose(world.led(), b"%d" % count)
        world.until(lambda heard=heard: heard)
        count += 1
    return count


def test_a_leader_stays_if_all_disks_are_slow_and_says_so():
    with HostCluster() as world:
        world.start()
        leader = world.led()
        world.run(1)
        host, term = world.nodes[leader].host, world.group(leader).raft.term
        assert host.slowness() == []
        for name in NAMES:
            world.machines[name].disk.stall(SECOND // 2, times=10_000)
        assert write_for(world, 10) >= 18
        assert world.group(leader).raft.term == term
        assert [str(each) for each in host.slowness()] == [f"node {leader} has a slow disk (a sync takes 0.5 s)"]


def test_a_leader_whose_disk_alone_is_slow_transfers_once():
    with HostCluster() as world:
        world.start()
        leader = world.led()
        world.run(1)
        term = world.group(leader).raft.term
        world.machines[leader].disk.stall(SECOND, times=10_000)
        world.propose(leader, b"first")
        world.run(0.5)
        assert world.leaders() not in ([], [leader])
        write_for(world, 0.2)
        world.run(5)
        assert world.group(world.led()).raft.term == term + 1


def test_one_slow_voter_costs_an_election_time_but_no_further_term():
    with HostCluster() as world:
        world.start()
        leader = world.led()
        world.run(1)
        slow, fast = (name for name in NAMES if name != leader)
        term = world.group(fast).raft.term
        world.machines[slow].disk.stall(2 * SECOND, times=10_000)
        world.kill(leader)
        assert world.group(world.led()).raft.term == term + 1


@pytest.mark.parametrize("loses_power", [False, True])
def test_a_silence_is_a_pause_only_if_the_same_process_returns(loses_power):
    with HostCluster() as world:
        world.start()
        leader = world.led()
        world.run(1)
        peer = next(name for name in NAMES if name != leader)
        host, machine = world.nodes[leader].host, world.machines[peer]
        for _ in range(3):
            (machine.power_loss if loses_power else machine.pause)()
            world.run(3)
            world.start(peer) if loses_power else machine.resume()
            world.until(lambda: host.links.link(peer).is_responsive)
            world.run(0.2)
        longest = max((each.micros for each in host.delays.link(peer).pauses._recent), default=0)
        assert (longest > 2 * SECOND) != loses_power


def test_an_election_deadline_shrinks_with_the_timeout():
    with HostCluster() as world:
        world.start()
        leader = world.led()
        world.run(1)
        monitors = [world.nodes[name].host.delays for name in NAMES if name != leader]
        for delays in monitors:
            delays.record(delays.syncs, 5 * SECOND)
        world.machines[leader].pause()
        world.run(1)
        assert {*world.leaders()} <= {leader}
        for delays in monitors:
            delays.record(delays.syncs, 1_000)
            delays.update()
        for name in {*NAMES} - {leader}:
            group = world.group(name)
            left = group.raft.election_deadline - group.delays.clock.monotonic()
            assert left <= group.raft.timing.election_max
        world.until(lambda: {*world.leaders()} - {leader}, seconds=1)
