"""A queue beside another one: what a transaction over both needs."""

import pytest
from metadata_driver import apply, create_groups, create_queue, do_group_work, new_machine

from raftq.broker.metadata import CreateQueue, DeleteQueue, Drop, UpdateQueue
from raftq.errors import Busy, InvalidArgument, QueueExists


@pytest.fixture
def machine():
    made = new_machine()
    create_groups(made)
    return made


def creation(name, **config):
    return CreateQueue(name=name, config=config, even=True)


def test_partitions_go_where_those_of_the_other_queue_are(machine):
    first = create_queue(machine, "in", partitions=7)
    assert len(set(first.groups)) == 3
    beside = create_queue(machine, "out", partitions=7, colocate_with="in")
    assert beside.groups == first.groups
    assert create_queue(machine, "more", partitions=7, colocate_with="out").groups == first.groups


@pytest.mark.parametrize("name", ["nobody", "itself", 5])
def test_a_queue_that_there_is_not_is_named(machine, name):
    refused = apply(machine, creation("itself", colocate_with=name))
    assert isinstance(refused, InvalidArgument)
    assert f"colocate_with={name!r}: there is no such queue" in str(refused)


def test_colocated_queues_must_have_equal_partition_counts(machine):
    create_queue(machine, "in", partitions=4)
    refused = apply(machine, creation("out", partitions=3, colocate_with="in"))
    assert isinstance(refused, InvalidArgument)
    assert "'in' has 4 partitions" in str(refused)


def test_colocation_is_chosen_when_a_queue_is_created(machine):
    """So two queues never wait for each other's place."""
    create_queue(machine, "in")
    out = create_queue(machine, "out", colocate_with="in")
    for name, config in (("in", {"colocate_with": "out"}), ("out", {})):
        command = UpdateQueue(name=name, config=config, expected_version=1)
        refused = apply(machine, command)
        assert isinstance(refused, InvalidArgument)
        assert "colocate_with" in str(refused)
    kept = UpdateQueue(name="out", config=out.config | {"delivery_limit": 2}, expected_version=out.version)
    assert apply(machine, kept).state == "updating"


def test_the_other_queue_may_go(machine):
    groups = create_queue(machine, "in", partitions=3).groups
    create_queue(machine, "out", partitions=3, colocate_with="in")
    apply(machine, DeleteQueue(name="in", force=True))
    assert isinstance(apply(machine, creation("late", partitions=3, colocate_with="in")), Busy)
    assert machine.queue_by_name("out").groups == groups
    assert apply(machine, creation("out", partitions=3, colocate_with="in")).state == "active"


def test_a_queue_is_not_colocated_with_a_neighbour_that_was_recreated_elsewhere(machine):
    def drop(name):
        apply(machine, DeleteQueue(name=name, force=True))
        do_group_work(machine, (Drop,))

    create_queue(machine, "in", partitions=3)
    out = create_queue(machine, "out", partitions=3, colocate_with="in")
    again = CreateQueue(name="out", config={"partitions": 3, "colocate_with": "in"})
    drop("in")
    assert apply(machine, again).queue == out.queue
    while create_queue(machine, "in", partitions=3).groups == out.groups:
        drop("in")  # The ring has put it where it was.
    refused = apply(machine, again)
    assert isinstance(refused, QueueExists)
    assert "recreated in other groups" in str(refused)
    assert refused.reason == "not_colocated"
