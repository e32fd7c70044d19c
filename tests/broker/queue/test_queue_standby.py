"""A standby partition in the state machine: runs, generations, deltas and promotion."""

from random import Random

import pytest
from queue_world import copy_of

from raftq.base.ids import Index, Micros, Term
from raftq.broker.queue import commands
from raftq.broker.queue.commands import move_commands
from raftq.broker.queue.commands.core import encode_activate_level
from raftq.broker.queue.config import QueueConfig
from raftq.broker.queue.machine import QueueMachine
from raftq.broker.queue.moving import state_stream
from raftq.errors import Corrupted, ProducerFenced, QueueInStandby, QueueNotEmpty
from raftq.log.machine import Meta

PRIMARY, STANDBY = 4, 9


class Group:
    """It restores itself from a snapshot after every command."""

    def __init__(self, queue):
        self.machine, self.index = QueueMachine(), 0
        self.apply(encode_activate_level())
        self.apply(commands.encode_configure(queue, 0, 1, QueueConfig()))

    def apply(self, header, body=b""):
        self.index += 1
        reply = self.machine.apply(Meta(Index(self.index), Term(1), Micros(1), 0), header, body)[0]
        digest, self.machine = self.machine.digest(), copy_of(self.machine)
        assert self.machine.digest() == digest
        return reply

    def step(self, action, run, body=b"", **fields):
        return self.apply(move_commands.encode_move(move_commands.Move(action, STANDBY, 0, run, True, **fields)), body)

    def follow(self, run, committed):
        return self.step(move_commands.FOLLOW, run, origin=committed, stream=PRIMARY)

    def save(self, run, generation, committed, state=None):
        (data,) = state_stream.encode_delta(state or state_with(f"run-{run}-{generation}"), b"")
        self.step(move_commands.STAGE, run, data, stream=generation)
        return self.step(move_commands.SAVE, run, stream=generation, origin=committed)

    def promote(self, generation):
        """Returns the label of the state that is in service."""
        self.step(move_commands.ACTIVATE, 1_000, origin=generation + 1)
        (partition,) = self.machine.partitions_of(STANDBY)
        return next(iter(partition.cursors), None)


def state_with(label):
    machine = Group(PRIMARY).machine
    (partition,) = machine.partitions_of(PRIMARY)
    partition.cursors[label] = 0
    captures = machine.captures()
    captures.add(partition, 1)
    return b"".join(captures.stream(partition))


@pytest.fixture
def group():
    group = Group(STANDBY)
    group.follow(1, 0)
    group.save(1, 1, 0)
    return group


@pytest.mark.parametrize(("generation", "label"), [(1, "run-1-1"), (2, "run-1-1"), (3, "run-1-3"), (9, "run-1-3")])
def test_the_newest_state_up_to_the_committed_generation_is_promoted(group, generation, label):
    group.save(1, 2, 1)
    group.save(1, 3, 1)
    assert isinstance(group.machine.unavailable(STANDBY, 0), QueueInStandby)
    assert group.promote(generation) == label


def test_a_partition_without_a_committed_state_opens_empty(group):
    assert group.promote(0) is None
    assert group.machine.without_subscription(STANDBY, "default") == ()


def test_a_new_run_drops_what_was_not_committed_and_fences_the_old_one(group):
    group.save(1, 2, 1)
    group.follow(2, 1)
    assert isinstance(group.save(1, 3, 2), ProducerFenced)
    assert isinstance(group.follow(1, 2), ProducerFenced)
    assert group.promote(3) == "run-1-1"


def test_late_duplicates_change_nothing(group):
    group.save(1, 2, 1)
    digest = group.machine.digest()
    group.follow(1, 0)
    group.save(1, 1, 0)
    group.save(1, 2, 1, state_with("other"))
    assert group.machine.digest() == digest


def test_a_damaged_state_leaves_the_last_one(group):
    assert isinstance(group.save(1, 2, 1, state_with("damaged")[:-1]), Corrupted)
    assert group.promote(1) == "run-1-1"


@pytest.mark.parametrize("was_followed", [True, False])
def test_no_run_reaches_a_promoted_partition(group, was_followed):
    group = group if was_followed else Group(STANDBY)
    label = group.promote(1)
    assert isinstance(group.follow(2_000, 1), QueueNotEmpty)
    assert isinstance(group.save(1, 2, 1), ProducerFenced)
    assert group.promote(2) == label


@pytest.mark.parametrize("seed", range(5))
def test_a_delta_is_small_and_expands_to_its_data(seed):
    random = Random(seed)
    base = random.randbytes(random.randrange(2 * state_stream.PART_BYTES, 3 * state_stream.PART_BYTES))
    data = bytearray(base)
    for _ in range(10):
        at = random.randrange(len(data))
        data[at : at + random.randrange(5_000)] = random.randbytes(random.randrange(100))
    parts = [state_stream.expand_delta(each, []) for each in state_stream.encode_delta(base, b"")]
    deltas = list(state_stream.encode_delta(bytes(data), base))
    assert b"".join(state_stream.expand_delta(each, parts) for each in deltas) == data
    assert sum(map(len, deltas)) < 10_000
    for damaged, known in (deltas[0][:-1], parts), (deltas[-1], parts[:1]), (deltas[0] * 2, parts):
        with pytest.raises(Corrupted):
            state_stream.expand_delta(damaged, known)


def test_a_new_run_does_not_need_what_an_uncommitted_state_had_settled():
    group, primary = Group(STANDBY), Group(PRIMARY).machine
    (partition,) = primary.partitions_of(PRIMARY)
    partition.backlog.publish([5], [50])
    subscription = partition.subscriptions["default"]
    partition.discard(subscription, 1, 4, "purged")
    (captures := primary.captures()).add(partition, 1)
    group.follow(1, 0)
    transit = group.machine.transit(STANDBY, 0)
    transit.offsets.add(0, 5)
    transit.copied = 5
    group.save(1, 1, 0, b"".join(captures.stream(partition)))
    for run in 1, 2:
        group.follow(run, 0)
        assert [group.machine.first_needed(STANDBY, 0, start, 9) for start in (0, 1)] == [0, 4]


def test_imported_offsets_are_needed_only_after_a_saved_state_lists_them():
    group, primary = Group(STANDBY), Group(PRIMARY).machine
    group.follow(1, 0)
    transit = group.machine.transit(STANDBY, 0)
    transit.offsets.add(0, 5)
    transit.copied = 5
    group.apply(group.machine.release_past_command(1, bytes(16), ()))
    assert group.machine.first_needed(STANDBY, 0, 0, 9) is None
    assert not group.machine.settled(STANDBY, 0, 0, 5)
    (partition,) = primary.partitions_of(PRIMARY)
    partition.backlog.publish([5], [50])
    (captures := primary.captures()).add(partition, 1)
    group.save(1, 1, 0, b"".join(captures.stream(partition)))
    assert group.machine.first_needed(STANDBY, 0, 0, 9) == 0
