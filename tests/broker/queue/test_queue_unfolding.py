"""A folded partition is captured without folding for tools and standbys below feature level 5."""

from dataclasses import replace

import pytest
from queue_folded import CHURNED, KINDS, FoldedTwins, behind_a_dead_letter, churn
from queue_twins import use_same_draws
from queue_world import QUEUE, check_invariants, offsets

from raftq.broker.queue import commands
from raftq.broker.queue.administration.statuses import statuses
from raftq.broker.queue.commands.losses import DiscardLost, encode_discard_lost
from raftq.broker.queue.moving import backups, compat, state_stream
from raftq.broker.queue.structures import chunks
from raftq.broker.queue.structures.chunks import run
from raftq.log.machine import finish


def partition_of(world):
    (partition, *_) = world.machine.partitions_of(QUEUE)
    return partition


def folded_world(**options):
    world, client = behind_a_dead_letter(**CHURNED, **options)
    churn(world, client, 3)
    world.expire((0, world.partition().next_offset))
    world.release_past()
    assert partition_of(world).bounds.folded
    return world, client


def capture(world, level):
    captures = world.machine.captures()
    captures.add(partition_of(world), world.now, level=level)
    return captures.stream(partition_of(world))


def needs_level_5(parts):
    return state_stream.needed_level(parts) == 5


def loaded(parts):
    return finish(state_stream.decode(parts)).partition


@pytest.mark.parametrize("options", [{}, {"retain": "log"}, *KINDS[1:5]], ids=str)
def test_only_a_lower_level_gets_an_unfolded_state(options):
    world, _ = folded_world(**options)
    digest, folded = world.machine.digest(), list(capture(world, 5))
    unfolded = list(capture(world, 4))
    assert needs_level_5(folded)
    assert not needs_level_5(unfolded)
    assert b"folded" not in b"".join(unfolded)
    assert list(capture(world, 5)) == folded
    assert world.machine.digest() == digest
    check_invariants(world.machine)


def test_a_copy_counts_each_released_message_once():
    world, _ = folded_world()
    copy = loaded(capture(world, 4))
    copy.truncate_below(copy.next_offset)
    assert sum(copy.subscriptions["default"].released.values()) == copy.next_offset


def test_a_copy_does_not_report_folded_messages_as_acknowledged():
    world, client = folded_world()
    world.publish()
    client.ack(client.take())
    original, copy = partition_of(world), loaded(capture(world, 4))
    copy.arrival = 1
    chosen = list(range(original.next_offset))
    expected = statuses(original, original.subscriptions["default"], chosen)
    assert {each.state for each in expected} == {"dead", "unknown", "acked"}
    assert statuses(copy, copy.subscriptions["default"], chosen) == expected


def test_a_capture_keeps_the_columns_of_its_moment(monkeypatch):
    monkeypatch.setattr(chunks, "CHUNK_BYTES", 16)
    world, client = folded_world(ordering="key")
    world.publish(bodies=[b"waiting"], keys=[b"k"])
    expected = b"".join(capture(world, 4))
    stream = capture(world, 4)
    head = next(stream)
    world.operate(commands.encode_redrive)
    taken = client.take()
    assert 0 in offsets(*taken.ranges)
    client.ack(taken)
    churn(world, client, 2)
    world.release_past()
    assert head + b"".join(stream) == expected


def test_an_indexed_log_stays_folded():
    world, _ = folded_world(retain="log")
    partition = partition_of(world)
    assert compat.can_unfold(partition)
    partition.config = replace(partition.config, index_keys=True)
    assert not compat.can_unfold(partition)


@pytest.mark.parametrize("retain", ["until_settled", "log"])
def test_only_a_log_needs_level_5_for_its_losses(retain):
    world, _ = folded_world(retain=retain)
    lost = world.partition().next_offset
    world.publish()
    world.apply(encode_discard_lost(DiscardLost(((QUEUE, 0, lost, lost + 1),))))
    assert partition_of(world).bounds.lost
    assert needs_level_5(capture(world, 4)) == (retain == "log")


def test_a_cut_unfolds_no_more_than_a_group_could_restore(monkeypatch):
    world, _ = folded_world(ordering="key")
    partition = partition_of(world)
    monkeypatch.setattr(backups, "MAX_STATE_BYTES", compat.added_bytes(partition))
    captures, are_folded = world.machine.captures(), []
    for _ in range(2):
        captures.add(partition, world.now, level=4)
        are_folded.append(needs_level_5(captures.stream(partition)))
    assert are_folded == [False, True]


class UnfoldedTwins(FoldedTwins):
    """After each step, the copy's folded columns are replaced by what an older reader would load."""

    def step(self):
        super().step()
        for machine in self.copy.group.machine, self.copy.group.follower:
            for queue in self.copy.queues:
                partition = machine._state.partitions[queue, 0]
                machine._state.touch(partition)
                traits, encoded = partition.traits, compat.unfolded(partition).traits.encoded()
                columns = (traits.keys, traits.levels, traits.times)
                for column, stored in zip(columns, encoded, strict=True):
                    if column is not None:
                        column.__init__(column._values.typecode)
                        run(column.restore(*stored))


@pytest.mark.parametrize("seed", [*range(len(KINDS)), *(pytest.param(n, marks=pytest.mark.soak) for n in range(7, 70))])
def test_unfolded_columns_change_nothing_that_clients_see(seed, monkeypatch):
    use_same_draws(monkeypatch)
    twins = UnfoldedTwins(seed)
    for step in range(150):
        twins.step()
        if step % 10 == 9:
            twins.check()
