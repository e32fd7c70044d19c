"""The rows of queues that leave for another cluster."""

import pytest
from metadata_driver import apply, create_groups, create_queue, do_group_work, new_machine

from raftq.base.placement.federation_layout import Destination
from raftq.broker.metadata import ActivateLevel, DeleteQueue, Drop, UpdateQueue, partition_moves
from raftq.broker.metadata.commands import CloseQueue, EndMove, ExportQueue, ImportQueue, MoveFollowed
from raftq.errors import InvalidArgument, QueueNotFound, UnsupportedVersion


def west(queue=0, revision=0):
    return Destination("west", "1" * 32, "raftq://west:7400", queue, revision)


@pytest.fixture
def machine():
    made = new_machine()
    create_groups(made)
    apply(made, ActivateLevel(level=3))
    for name in "abcd":
        create_queue(made, name)
    do_group_work(made)
    return made


def end(machine, started, *, switch):
    row = apply(machine, EndMove(started.move.move, switch)).move
    for group in row.pending:
        apply(machine, MoveFollowed(row.move, group))


def test_closing_needs_feature_level_3():
    machine = new_machine()
    apply(machine, ActivateLevel(level=2))
    assert isinstance(apply(machine, CloseQueue("a", 1, west())), UnsupportedVersion)


def test_only_the_last_deleted_queues_are_remembered(machine, monkeypatch):
    monkeypatch.setattr(partition_moves, "KEPT_MAX", 2)
    for number, name in enumerate("abcd", 1):
        apply(machine, CloseQueue(name, number, west()))
        apply(machine, DeleteQueue(name=name, force=True))
        do_group_work(machine, (Drop,))
    assert list(machine.departures) == [2, 3, 4]
    restored = new_machine()
    restored.restore(machine.snapshot())
    assert restored.departures == machine.departures


def test_a_cancelled_export_does_not_begin_again(machine):
    export = ExportQueue(1, "west", destination=west(9, 5))
    started = apply(machine, export)
    assert apply(machine, export).move == started.move
    end(machine, started, switch=False)
    assert isinstance(apply(machine, export), InvalidArgument)
    assert apply(machine, ExportQueue(1, "west", destination=west(10, 7))).move.phase == "copying"


def test_an_exported_queue_cannot_be_changed_or_reopened(machine):
    end(machine, apply(machine, ExportQueue(1, "west", destination=west(9, 5))), switch=True)
    for command in (UpdateQueue("a", {"delivery_limit": 1}, 1), CloseQueue("a", 1)):
        assert isinstance(error := apply(machine, command), QueueNotFound)
        assert "cluster 'west' at raftq://west:7400" in str(error)
        assert error.reason == "moved"


def test_a_queue_is_imported_once(machine):
    end(machine, apply(machine, ImportQueue(1, "east")), switch=True)
    assert isinstance(apply(machine, ImportQueue(1, "east")), InvalidArgument)
