"""Queues with Raft groups of their own: made with the queue, unknown to the ring, used again."""

import pytest
from metadata_driver import apply, create_groups, create_queue, do_group_work, do_node_work, group_ids, new_machine

from raftq.broker.metadata import CreateQueue, DeleteQueue, Drop, UpdateQueue, groups
from raftq.errors import Busy, InvalidArgument


@pytest.fixture
def machine():
    made = new_machine()
    create_groups(made)
    return made


def creation(name, **config):
    return CreateQueue(name=name, config=config)


def test_a_dedicated_queue_has_groups_that_no_other_queue_is_placed_on(machine):
    shared = group_ids(machine)
    apply(machine, creation("busy", partitions=2, dedicated=True))
    assert machine.queue_by_name("busy").state == "creating"
    do_node_work(machine)
    do_group_work(machine)
    busy = machine.queue_by_name("busy")
    assert busy.state == "active"
    assert len(dict.fromkeys(busy.groups)) == 2
    assert not dict.fromkeys(busy.groups).keys() & dict.fromkeys(shared).keys()
    others = create_queue(machine, "others", partitions=20)
    assert dict.fromkeys(others.groups).keys() <= dict.fromkeys(shared).keys()
    change = UpdateQueue(name="busy", config={"partitions": 2}, expected_version=1)
    assert isinstance(apply(machine, change), InvalidArgument)
    restored = new_machine()
    restored.restore(machine.snapshot())
    assert restored.digest() == machine.digest()
    assert restored.group(busy.groups[0]).is_dedicated


def test_the_groups_of_a_deleted_dedicated_queue_are_used_again(machine):
    apply(machine, creation("busy", partitions=2, dedicated=True))
    do_node_work(machine)
    do_group_work(machine)
    groups = machine.queue_by_name("busy").groups
    apply(machine, DeleteQueue(name="busy", force=True))
    do_group_work(machine, (Drop,))
    assert machine.queue_by_name("busy") is None
    apply(machine, creation("next", partitions=3, dedicated=True))
    assert machine.queue_by_name("next").groups[:2] == groups
    assert len(group_ids(machine)) == 6


def test_there_is_room_for_so_many_groups(machine, monkeypatch):
    monkeypatch.setattr(groups, "MAX_GROUPS", 4)
    assert isinstance(apply(machine, creation("busy", partitions=2, dedicated=True)), Busy)
    assert len(group_ids(machine)) == 3
