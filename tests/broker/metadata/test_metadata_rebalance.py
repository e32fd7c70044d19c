"""The rows that steer a rebalance: its state, and the queues that transactions use together."""

import pytest
from metadata_driver import apply, create_groups, create_queue, do_group_work, new_machine

from raftq.broker.metadata import ActivateLevel, DeleteQueue, Drop
from raftq.broker.metadata.commands import RecordTransaction, ReportRebalance, StartRebalance
from raftq.broker.metadata.nodes import PROBLEMS_MAX
from raftq.errors import UnsupportedVersion


@pytest.fixture
def machine():
    made = new_machine()
    create_groups(made)
    apply(made, ActivateLevel(level=3))
    for name in "abcde":
        create_queue(made, name)
    return made


def families(machine):
    return {row.queue: (row.family, row.reach) for row in machine.transaction_use.values()}


def test_rebalance_commands_need_feature_level_3():
    machine = new_machine()
    apply(machine, ActivateLevel(level=2))
    for command in (StartRebalance(), ReportRebalance(1), RecordTransaction((1,), 1)):
        assert isinstance(apply(machine, command), UnsupportedVersion)


def test_families_merge_and_keep_their_widest_reach(machine):
    apply(machine, RecordTransaction((1, 2), 1))
    apply(machine, RecordTransaction((3, 4, 99), 3))
    assert families(machine) == {1: (1, 1), 2: (1, 1), 3: (3, 3), 4: (3, 3)}
    apply(machine, RecordTransaction((2, 4), 1))
    assert families(machine) == dict.fromkeys((1, 2, 3, 4), (1, 3))
    version = machine.version
    apply(machine, RecordTransaction((1, 3), 2))
    assert machine.version == version

    apply(machine, DeleteQueue(name="a", force=True))
    do_group_work(machine, (Drop,))
    restored = new_machine()
    restored.restore(machine.snapshot())
    assert families(restored) == dict.fromkeys((2, 3, 4), (1, 3))


def test_problems_outlast_a_retry_but_not_the_next_rebalance(machine):
    apply(machine, StartRebalance(force=True))
    apply(machine, ReportRebalance(1, tuple(map(str, range(50)))))
    apply(machine, StartRebalance())
    assert (machine.rebalance.number, len(machine.rebalance.problems)) == (1, PROBLEMS_MAX)
    apply(machine, ReportRebalance(1, is_finished=True))
    apply(machine, StartRebalance())
    apply(machine, ReportRebalance(1, ("late",), is_finished=True))
    row = machine.rebalance
    assert (row.number, row.is_running, row.force, row.problems) == (2, True, False, ())
