"""The floors at which new partitions begin after history has gone back."""

import pytest
from metadata_driver import apply, create_groups, create_queue, do_group_work, new_machine

from raftq.base.jumps import LAST_FLOOR, floor_at
from raftq.base.limits import SECOND
from raftq.broker.metadata import ActivateLevel, Configure, DeleteQueue, Drop
from raftq.broker.metadata.commands import MAX_ID, AbandonGroup, RaiseFloor
from raftq.errors import UnsupportedVersion

NOW = 1_800_000_000 * SECOND
FLOOR = floor_at(NOW)


def at_level(level):
    machine = new_machine()
    create_groups(machine)
    apply(machine, ActivateLevel(level=level))
    create_queue(machine)
    do_group_work(machine)
    return machine


@pytest.mark.parametrize(
    "command", [RaiseFloor(FLOOR), AbandonGroup(group=1, generation=1, highest=6, nodes=("n1",), floor=FLOOR)]
)
def test_a_floor_needs_level_10(command):
    assert isinstance(apply(at_level(9), command), UnsupportedVersion)


def test_a_queue_has_the_higher_of_its_own_floor_and_the_clusters():
    machine = at_level(10)
    apply(machine, RaiseFloor(FLOOR + 5, queue=1))
    assert (machine.floor_of(1), machine.floor_of(2), machine.next_queue) == (FLOOR + 5, 0, 2)
    apply(machine, RaiseFloor(FLOOR))
    restored = new_machine()
    restored.restore(machine.snapshot())
    assert (restored.floor_of(1), restored.floor_of(2)) == (FLOOR + 5, FLOOR)


def test_a_repeated_or_lower_floor_changes_nothing():
    machine = at_level(10)
    apply(machine, RaiseFloor(FLOOR))
    digest = machine.digest()
    for command in RaiseFloor(FLOOR), RaiseFloor(FLOOR - 1), RaiseFloor(FLOOR + 1, queue=7):
        assert apply(machine, command) is None
    assert machine.digest() == digest


def test_a_deleted_queue_leaves_no_floor():
    machine = at_level(10)
    apply(machine, RaiseFloor(FLOOR, queue=1))
    apply(machine, DeleteQueue(name="orders", force=True))
    do_group_work(machine, kinds=(Configure, Drop))
    assert machine.floor_of(1) == 0


def test_two_restores_of_one_state_give_out_other_queue_ids():
    ids = []
    for floor in FLOOR, floor_at(NOW + 60 * SECOND), LAST_FLOOR:
        machine = at_level(10)
        apply(machine, RaiseFloor(floor))
        ids.append(machine.next_queue)
    assert 10_000 < ids[0] == ids[1] - 60 < ids[2] < MAX_ID // 2
