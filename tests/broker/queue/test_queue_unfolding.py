"""Stored backups and standbys can have a folded partition in the *unfolded* form, of feature level 4."""

from pathlib import Path

from queue_folded import CHURNED, behind_a_dead_letter, churn
from queue_world import QUEUE

from raftq.broker.queue.administration.message_status import statuses
from raftq.broker.queue.moving import backups, state_stream

UNFOLDED = (Path(__file__).parent / "stored" / "unfolded_state.bin").read_bytes()
"""What the code of release 0.9.0 wrote of `original` for a tool at feature level 4."""


def original():
    world, client = behind_a_dead_letter(**CHURNED, ordering="key")
    churn(world, client, 3)
    world.expire((0, world.partition().next_offset))
    world.release_past()
    world.publish()
    client.ack(client.take())
    world.publish(bodies=[b"waiting"], keys=[b"k"])
    partition = world.machine.partition_state(QUEUE, 0)
    assert partition.bounds.folded
    return partition


def test_a_copy_counts_each_released_message_once():
    assert state_stream.needed_level([UNFOLDED]) == 1
    copy = backups.decoded([UNFOLDED]).partition
    waiting = copy.next_offset - 1
    copy.truncate_below(waiting)
    assert sum(copy.subscriptions["default"].released.values()) == waiting


def test_a_copy_does_not_report_folded_messages_as_acknowledged():
    partition, copy = original(), backups.decoded([UNFOLDED]).partition
    copy.arrival = 1
    chosen = list(range(partition.next_offset))
    expected = statuses(partition, partition.subscriptions["default"], chosen)
    assert {each.state for each in expected} == {"dead", "unknown", "acked", "ready"}
    assert statuses(copy, copy.subscriptions["default"], chosen) == expected


def test_a_copy_has_the_keys_of_the_messages_that_it_needs():
    partition, copy = original(), backups.decoded([UNFOLDED]).partition
    for offset in 0, partition.next_offset - 1:
        assert list(copy.traits.keys.runs(offset, offset + 1)) == list(partition.traits.keys.runs(offset, offset + 1))
