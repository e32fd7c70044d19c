"""Leases in the queue state machine. `CheckedQueue` checks its invariants after every command."""

import random

import pytest
from queue_world import DEFAULT, QUEUE, CheckedQueue, copy_of, replay

from raftq.base.limits import SECOND
from raftq.broker.queue.commands import lease_commands
from raftq.broker.queue.commands.core import encode_activate_level
from raftq.broker.queue.commands.lease_commands import ACK, PURGE
from raftq.errors import ProtocolError, UnsupportedVersion


def world_with(count, **options):
    world = CheckedQueue(**options)
    world.apply(encode_activate_level())
    world.publish(count)
    return world


def take_command(count=10, seconds=10, request=b""):
    return lease_commands.encode_take(
        lease_commands.TakeLeases(QUEUE, DEFAULT, count, seconds * SECOND, request, b"k" * 16)
    )


def take(world, count=10, seconds=10, request=None):
    return world.apply(take_command(count, seconds, request or b"%d" % world.index)).leases


def change(world, action, *taken):
    changes = tuple(lease_commands.LeaseChange(*lease[:3], action) for lease in taken)
    return world.apply(lease_commands.encode_settle(lease_commands.SettleLeases(QUEUE, DEFAULT, changes))).results


def offsets(taken):
    return [lease.offset for lease in taken]


def test_level_1_refuses_leases():
    assert isinstance(CheckedQueue().apply(take_command()), UnsupportedVersion)


def test_truncated_commands_are_refused():
    world = world_with(1)
    settle = lease_commands.SettleLeases(QUEUE, DEFAULT, (lease_commands.LeaseChange(0, 1, 0, ACK),))
    for header in (take_command(), lease_commands.encode_settle(settle)):
        for length in range(len(header)):
            assert isinstance(world.apply(header[:length]), ProtocolError)


def test_each_message_has_its_own_deadline():
    world = world_with(3)
    first, _, third = take(world)
    change(world, 20 * SECOND, first)
    change(world, SECOND, third)
    for seconds, expected in ((0, []), (1, [2]), (8, []), (1, [1]), (10, [0])):
        world.tick(seconds)
        assert offsets(take(world, seconds=100)) == expected


def test_a_retry_gets_the_same_leases_and_restarts_their_timeout():
    world = world_with(4)
    taken = take(world, 2, request=b"same")
    world.tick(9)
    assert [each[:4] for each in take(world, 2, request=b"same")] == [each[:4] for each in taken]
    world.tick(9)
    assert offsets(take(world)) == [2, 3]


def test_a_late_ack_removes_only_a_message_that_nobody_holds():
    world = world_with(2)
    old = take(world)
    world.tick(10)
    take(world, 1)
    assert change(world, ACK, *old) == ("expired", "acked_late")
    assert change(world, ACK, *old) == ("expired", "gone")
    assert (world.stats().in_flight, world.stats().ready) == (1, 0)


def test_a_key_is_blocked_until_all_its_leases_end():
    world = world_with(3, ordering="key")
    first, second = take(world, 2)
    change(world, 0, first)
    assert take(world) == ()
    assert change(world, ACK, first) == ("expired",)
    change(world, 0, second)
    assert offsets(take(world)) == [0, 1, 2]


@pytest.mark.parametrize("options", [{}, {"ordering": "key"}, {"priorities": 3}, {"message_ttl": 8, "backoff": 1}])
def test_a_restored_snapshot_continues_like_the_original(options):
    world, choose = world_with(5, partitions=2, **options), random.Random(1)
    taken = list(take(world))
    for _ in range(40):
        copy, start = copy_of(world.machine), len(world.log)
        world.publish(2, partition=choose.randrange(2))
        taken += take(world, 4, choose.choice((0, 1, 5)), b"%d" % choose.randrange(5))
        change(world, choose.choice((ACK, PURGE, 0, SECOND)), *choose.choices(taken[-8:], k=3))
        world.tick(choose.randrange(3))
        for line in world.log[start:]:
            replay(copy, *line)
        assert copy.digest() == world.machine.digest()
