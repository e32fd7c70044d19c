"""To whom a leader hands over, and the wishes it has by itself."""

import pytest
from host_world import NAMES, HostCluster

from raftq.base.limits import DISK_RESERVE_BYTES, MIB
from raftq.log.host.leader.transfer import FULL_RETRY_US, choose_transferee


@pytest.fixture
def world():
    with HostCluster() as world:
        world.start()
        yield world


def others(leader):
    return [name for name in NAMES if name != leader]


def replica_on(group, node):
    return next(replica for replica, name in group.nodes.items() if name == node)


def test_groups_spread_over_those_that_lack_nothing(world):
    leader = world.led()
    world.run(0.2)
    group = world.group(leader)
    found = [choose_transferee(group.raft, rotation=rotation) for rotation in range(4)]
    assert sorted(found[:2]) == sorted(replica_on(group, each) for each in others(leader))
    assert found[2:] == found[:2]


def test_a_follower_that_lacks_committed_entries_is_the_last_choice(world):
    leader = world.led()
    late, good = others(leader)
    world.machines[late].disk.stall(5_000_000, times=100)
    for number in range(3):
        acked = world.propose(leader, b"%d" % number)
        world.until(lambda acked=acked: acked)
    world.run(1)
    group = world.group(leader)
    assert {choose_transferee(group.raft, rotation=rotation) for rotation in range(4)} == {replica_on(group, good)}
    heirs = [node for node in NAMES if group.leadership.transfer.has_transferee_on(node)]
    assert heirs == [good]
    only_late = {replica_on(group, late)}
    assert choose_transferee(group.raft, among=only_late) == replica_on(group, late)
    world.isolate(late)
    world.run(0.4)
    assert choose_transferee(group.raft, among=only_late) is None, "it was not heard for too long"
    assert not group.leadership.transfer.begin(reachable=[late])
    assert not group.leadership.transfer.begin(reachable=[])
    assert world.machines[leader].process.call(group.leadership.transfer.begin, reachable=[good])
    world.until(lambda: world.group(good).leading)


def test_a_deferred_follower_can_take_over(world):
    leader = world.led()
    world.run(0.2)
    group = world.group(leader)
    lacked = 0
    for number in range(200):
        acked = world.propose(leader, b"%d" % number)
        world.until(lambda acked=acked: acked)
        followers = group.raft.status().followers
        lacked += any(each.match_index < group.raft.commit_index for each in followers)
        assert all(group.leadership.transfer.has_transferee_on(node) for node in others(leader))
        assert len({choose_transferee(group.raft, rotation=rotation) for rotation in range(2)}) == 2
    assert lacked


def test_a_follower_hands_nothing_over(world):
    leader = world.led()
    follower = others(leader)[0]
    assert not world.group(follower).leadership.transfer.begin(reachable=NAMES)
    assert not any(world.group(follower).leadership.transfer.has_transferee_on(node) for node in NAMES)


def test_a_full_disk_is_said_now_and_then_and_by_the_leader_alone(world):
    leader = world.led()
    for name in NAMES:
        disk = world.machines[name].disk
        disk.capacity_bytes = disk.used_bytes + DISK_RESERVE_BYTES - MIB
    world.until(lambda: world.group(leader).log.is_full)

    def said():
        return [world.nodes[name].events.count(("disk_full", 1)) for name in (leader, *others(leader))]

    world.run(0.1)
    assert said() == [1, 0, 0]
    world.run(FULL_RETRY_US / 1e6)
    assert said() == [2, 0, 0]
