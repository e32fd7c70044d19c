"""The history of queues, and drafts that tell whether a command would change anything."""

import cbor2
import pytest
from metadata_driver import apply, create_groups, create_queue, do_group_work, new_machine

from raftq.broker.metadata import ActivateLevel, CreateQueue, DeleteQueue, Drop, PartitionDropped, encode
from raftq.broker.metadata.commands import ForgetQueues, RecordQueues
from raftq.broker.metadata.queue_history import known_queues
from raftq.broker.metadata.table_rows import QueueHistory
from raftq.errors import UnsupportedVersion


def machine_at(level):
    machine = new_machine()
    apply(machine, ActivateLevel(level))
    create_groups(machine, 1)
    return machine


def delete(machine, name):
    apply(machine, DeleteQueue(name, force=True))
    do_group_work(machine, (Drop,))


@pytest.mark.parametrize("command", [RecordQueues(()), ForgetQueues((1,)), PartitionDropped(1, 0, index=9)])
def test_below_level_3_nothing_is_recorded(command):
    machine = machine_at(2)
    create_queue(machine)
    delete(machine, "orders")
    assert isinstance(apply(machine, command), UnsupportedVersion)
    assert not machine.queue_history
    assert not machine.is_self_contained


def test_a_drop_without_an_index_is_encoded_as_in_earlier_releases():
    assert b"index" not in encode(PartitionDropped(1, 0))


def test_a_deleted_queue_survives_a_snapshot_until_it_is_forgotten():
    machine = machine_at(3)
    create_queue(machine, "live")
    create_queue(machine, partitions=2, delivery_limit=4)
    apply(machine, DeleteQueue("orders", force=True))
    for partition, index in ((1, 12), (1, 99), (0, 10)):
        apply(machine, PartitionDropped(2, partition, index))
    restored = new_machine()
    restored.restore(machine.snapshot())
    assert restored.digest() == machine.digest()
    queue, history = known_queues(restored.queues(), restored.queue_history)[2]
    assert (queue.name, queue.config["delivery_limit"], queue.groups) == ("orders", 4, (1, 1))
    assert history.ends == ((1, 12),)
    for _ in range(2):
        apply(restored, ForgetQueues((1, 2, 3)))
        apply(restored, RecordQueues((QueueHistory(2, ends=((1, 50),)), QueueHistory(7))))
        assert list(restored.queue_history) == [1]


def test_an_upgraded_log_is_needed_until_its_queues_are_recorded():
    machine = machine_at(2)
    collected = machine.collect_history()
    create_queue(machine)
    delete(machine, "orders")
    apply(machine, ActivateLevel(3))
    for _ in range(2):
        apply(machine, RecordQueues(tuple(collected.values())))
    restored = new_machine()
    restored.restore(machine.snapshot())
    assert not restored.is_self_contained
    apply(restored, RecordQueues((), completes_backfill=True))
    assert restored.is_self_contained
    assert known_queues((), restored.queue_history)[1].queue.name == "orders"


def test_a_draft_follows_its_own_commands_and_leaves_the_state_alone():
    machine = machine_at(3)
    before = list(machine.snapshot())
    draft, create = machine.draft(), encode(CreateQueue("orders", {}))
    assert [draft.attempt(create).is_change for _ in range(2)] == [True, False]
    assert draft.attempt(encode(DeleteQueue("orders", force=True))).is_change
    assert draft.attempt(encode(PartitionDropped(1, 0, 5))).is_change
    assert list(machine.snapshot()) == before
    assert machine.draft().attempt(create).is_change


def test_a_deleted_queue_is_recorded_with_the_fields_of_the_last_release():
    machine = machine_at(9)
    create_queue(machine)
    delete(machine, "orders")
    assert len(cbor2.loads(machine.queue_history[1].definition)) == 16
