"""After a jump, no offset, receipt or epoch of the lost time means anything."""

import pytest
from queue_chosen import new_log, redeliver, skip
from queue_groups import Group, Transfer
from queue_world import NOON, QUEUE, SECOND, Client, copy_of, offsets

from raftq.base.batch import encode, encode_stamp
from raftq.base.batch.conditions import AppendCondition, encode_conditions
from raftq.base.jumps import FIRST_FLOOR, LAST_FLOOR, Jumps, floor_at
from raftq.broker.queue import commands
from raftq.broker.queue.administration.message_status import UNKNOWN, statuses
from raftq.broker.queue.commands import move_commands
from raftq.broker.queue.commands.core import encode_commit
from raftq.broker.queue.commands.offset_commands import encode_cancel
from raftq.broker.queue.commands.recovery_commands import at_floor, encode_jump
from raftq.broker.queue.config import QueueConfig
from raftq.broker.queue.moving import backups, state_stream
from raftq.broker.queue.structures import message_bytes
from raftq.errors import Conflict, UnsupportedVersion
from raftq.log.machine import Admitted, Later

FLOOR = floor_at(NOON)
CONFIG = QueueConfig.from_user({"partitions": 1})


def state_of(world):
    return world.machine.partition_state(QUEUE, 0)


def with_queue(origin, *, floor=0, queue=QUEUE, messages=0, **options):
    group = Group(origin, **options)
    group.send(at_floor(floor, commands.encode_configure(queue, 0, 1, CONFIG)))
    if messages:
        group.send(b"\x01", encode([b"x"] * messages, queue=queue, partition=0))
    return group


def test_positions_at_the_ends_of_adjacent_jumps_are_not_lost():
    jumps = Jumps.of([(3, 10), (10, 20), (25, 40)])
    assert [each for each in range(42) if jumps.covers(each) and not jumps.has_lost(each)] == [3, 10, 25]
    assert [each for each in range(42) if jumps.is_at_end(each, 20)] == [3, 10, 20]
    assert (jumps.skip(3), jumps.skip_back(20), jumps.messages_between(1, 42)) == (20, 3, 9)
    assert list(jumps.missing(1, 42)) == [(1, 3), (20, 25), (40, 42)]


def test_the_floor_is_exact_in_json_whatever_the_clock():
    assert floor_at(0) == FIRST_FLOOR
    assert floor_at(2**62) == LAST_FLOOR < 2**53


def test_a_jump_needs_level_10():
    world = new_log(level=9)
    assert isinstance(world.apply(encode_jump(FLOOR)), UnsupportedVersion)
    assert isinstance(world.apply(at_floor(FLOOR, commands.encode_configure(2, 0, 1, CONFIG))), UnsupportedVersion)


def test_a_repeated_jump_changes_nothing_but_one_by_a_slow_clock_goes_forward():
    world = new_log()
    world.apply(encode_jump(FLOOR))
    world.publish(2)
    digest = world.machine.digest()
    world.apply(encode_jump(FLOOR))
    assert world.machine.digest() == digest
    world.apply(encode_jump(FLOOR - 1))
    assert world.publish().base_offset > FLOOR + 10**12


def test_a_publish_waits_for_a_jump_in_flight():
    world = new_log()
    world.admission.admit(encode_jump(FLOOR), b"", world.index + 1, world.now)
    assert world.admit(encode([b"x"], queue=QUEUE, partition=0), index=world.index + 2) == Later(world.index + 1)


def test_receipts_and_epochs_of_the_lost_time_are_not_given_out_again():
    world = new_log()
    client = Client(world)
    world.publish(1)
    backup = copy_of(world.machine)
    deliveries, epochs = [], []
    for floor in 0, FLOOR, floor_at(NOON + SECOND):
        world.machine = copy_of(backup)
        world.admission = world.machine.admission()
        if floor:
            world.apply(encode_jump(floor))
        delivery = client.take()
        assert all(client.ack(each).stale for each in deliveries)
        deliveries.append(delivery)
        epochs.append(world.apply(commands.encode_open_producer(QUEUE, 0, 5, epoch=0, opener=9)).epoch)
    assert deliveries[0].delivery < deliveries[1].delivery < deliveries[2].delivery
    assert len(set(epochs)) == 3


def test_the_start_of_a_jump_is_the_expected_offset_until_a_message_follows():
    def matches(offset):
        conditions = encode_conditions([AppendCondition(QUEUE, 0, offset, ())])
        rest = [(b"\x01", encode([b"x"], queue=QUEUE, partition=0))]
        header = encode_commit(client.by(), [], [encode_stamp(QUEUE, 0, 0, 1)])
        verdict = world.machine.admission().admit(header, conditions, world.index + 1, world.now, rest)
        assert isinstance(verdict, Admitted | Conflict)
        return isinstance(verdict, Admitted)

    world = new_log()
    client = Client(world)
    world.publish(3)
    world.apply(encode_jump(FLOOR))
    world.apply(encode_jump(FLOOR + 50))
    candidates = (2, 3, 4, FLOOR, FLOOR + 1, FLOOR + 50, FLOOR + 51)
    assert list(filter(matches, candidates)) == [3, FLOOR, FLOOR + 50]
    world.publish(1)
    assert list(filter(matches, candidates)) == [FLOOR + 51]


def test_a_lost_offset_names_no_message():
    world = new_log()
    world.publish(3)
    world.apply(encode_jump(FLOOR))
    world.publish(3)
    lost = (3, 4, FLOOR - 1)
    assert skip(world, *lost) == redeliver(world, *lost) == ["unknown"] * 3
    assert statuses(state_of(world), state_of(world).subscriptions["default"], list(lost)) == [UNKNOWN] * 3
    cancel = encode_cancel(commands.SESSIONLESS, queue=QUEUE, partition=0, offsets=lost, ready=True)
    assert world.apply(cancel).count == 0
    assert offsets(*Client(world).take().ranges) == [0, 1, 2, FLOOR, FLOOR + 1, FLOOR + 2]


@pytest.mark.parametrize("retain", ["log", "until_settled"])
def test_an_idle_partition_stays_idle(retain):
    world = new_log(retain=retain)
    world.apply(encode_jump(FLOOR))
    assert world.machine.active_queues() == copy_of(world.machine).active_queues() == []
    assert not state_of(world).has_had_messages


def test_coarser_sizes_give_no_bytes_to_a_jump(monkeypatch):
    monkeypatch.setattr(message_bytes, "THINNED_MARKS", 8)
    world = new_log()
    for batch in range(40):
        world.publish(1, size=100)
        if batch == 3:
            world.apply(encode_jump(FLOOR))
    partition = state_of(world)
    assert len(partition.sizes) < 30
    assert (partition.sizes.between(0, 4), partition.bounds.retained_bytes) == (400, 4_000)


@pytest.mark.parametrize("is_cancelled", [True, False])
def test_a_partition_in_transit_jumps_when_it_opens(is_cancelled):
    source, target = with_queue(1, messages=3), Group(2)
    transfer = Transfer(1, source, target, QUEUE).prepare()
    group = source if is_cancelled else target
    group.send(encode_jump(FLOOR))
    group.restart()
    assert (transfer.unfence if is_cancelled else transfer.activate)().phase
    assert group.machine.partition_state(QUEUE, 0).jumps == ((3, FLOOR),)


@pytest.mark.parametrize("is_cancelled", [True, False])
def test_an_import_keeps_the_floor_of_the_partition_that_it_replaces(is_cancelled):
    source, target = with_queue(1, messages=3), with_queue(2, floor=FLOOR, queue=9)
    transfer = Transfer(1, source, target, QUEUE, new_queue=9).prepare()
    target.restart()
    assert (transfer.abort if is_cancelled else transfer.activate)().phase
    assert target.machine.partition_state(9, 0).jumps == ((0 if is_cancelled else 3, FLOOR),)


def test_a_standby_does_not_jump():
    group = with_queue(1, floor=FLOOR)
    assert group.send(
        move_commands.encode_move(move_commands.Move(move_commands.FOLLOW, QUEUE, 0, 1, is_external=True, stream=7))
    ).phase
    group.send(encode_jump(FLOOR + 50))
    assert group.machine.transit(QUEUE, 0).copied == 0


def test_level_9_refuses_a_state_with_a_jump():
    source, target = with_queue(1, floor=FLOOR, messages=3), with_queue(2, queue=9, level=9)
    transfer = Transfer(1, source, target, QUEUE, new_queue=9)
    transfer.begin()
    transfer.fence()
    transfer.copy()
    assert state_stream.needed_level([transfer.encoded_state()]) == 10
    list(transfer.state_steps(transfer.encoded_state()))
    assert isinstance(transfer.verify(), UnsupportedVersion)


@pytest.mark.parametrize("options", [{}, {"retain": "log", "ordering": "key"}])
def test_the_replacement_of_a_lost_state_that_had_jumped_counts_no_messages(options):
    empty = backups.empty((QUEUE, 0), QueueConfig.from_user(options), (), end=FLOOR + 7, now=NOON)
    partition = backups.decoded(list(state_stream.encode(empty))).partition
    assert (partition.next_offset, partition.published, partition.bounds.retained_messages) == (FLOOR + 7, 0, 0)
