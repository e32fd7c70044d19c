"""An entry's imported batches are applied in bulk, with the same result as one by one."""

import pytest
from queue_groups import Group

from raftq.base.batch import IMPORTED, encode, encode_stamp
from raftq.broker.queue.commands import move_commands
from raftq.log.machine import Meta, one_by_one


@pytest.mark.parametrize("offsets", [[4], [0, 2, 4], [0, 5, 7, 20], [0, 2, 9, 11, 1 << 40]])
def test_runs_of_imported_batches_equal_single_ones(offsets):
    group, entry = Group(), []
    for partition in 0, 1:
        group.send(move_commands.encode_move(move_commands.Move(move_commands.BEGIN, 7, partition, 1)))
        data = encode([b"a", b"b"], queue=7, partition=partition)
        entry.append((move_commands.encode_move(move_commands.Move(move_commands.BATCHES, 7, partition, 1)), b""))
        entry += [(encode_stamp(7, partition, at, 2, IMPORTED | 1, 5), data) for at in offsets]
    meta = Meta(group.index + 1, 1, group.now, 0)
    assert group.machine.apply_all(meta, entry) == one_by_one(group.follower.apply, meta, entry)
    assert group.machine.digest() == group.follower.digest()
    assert group.machine.transit(7, 1).copied == offsets[-1] + 2
