"""Proposes and applies CLEAN_UP, which drops what deleted queues and subscriptions have left in a group's state.

Two tables would otherwise grow for ever: the ids of deleted partitions (`SharedState.dropped`), and each
subscription's round-robin position (`SharedState.rotation`). A group sees only some queue ids, so its deleted
partitions form separate ranges. CLEAN_UP joins them across the ids that the metadata has deleted.
"""

from collections.abc import Callable
from itertools import pairwise
from typing import Final

from raftq.base.ids import PartitionNumber, QueueId
from raftq.base.limits import MAX_PARTITIONS
from raftq.broker.queue.administration import idle_state
from raftq.broker.queue.commands.cleanup import CleanUp, encode_clean_up
from raftq.broker.queue.effects import Result
from raftq.broker.queue.state.group import QueueGroupState, partition_key
from raftq.log.machine import Applied, Meta

ROWS_MIN: Final = 32
"""Fewer unused rows are not worth a command."""
ROWS_MAX: Final = 4_096
"""The ranges that one command joins."""

AreDeleted = Callable[[QueueId, QueueId], bool]
"""Whether all queues from the first id through the second are deleted."""


def next_command(state: QueueGroupState, are_deleted: AreDeleted) -> bytes | None:
    """Return the command that the leader should propose, if any."""
    shared = state.shared
    rows = len(shared.dropped) + len(shared.rotation)
    state.rows_checked = min(state.rows_checked, rows)
    if rows < state.rows_checked + max(ROWS_MIN, rows // 8):
        return None
    runs, joined = _deleted_runs(state, are_deleted)
    if joined + len(_unused_rotations(state)) < ROWS_MIN:
        state.rows_checked = rows
        return None
    return encode_clean_up(CleanUp(tuple(runs)))


def _deleted_runs(state: QueueGroupState, are_deleted: AreDeleted) -> tuple[list[tuple[QueueId, QueueId]], int]:
    """Find runs of deleted queue ids that close gaps in `SharedState.dropped`; also return the number of those gaps."""
    runs, joined = list[tuple[QueueId, QueueId]](), 0
    for (_, start), (stop, _) in pairwise(state.shared.dropped):
        first, last = QueueId(start // MAX_PARTITIONS), QueueId((stop - 1) // MAX_PARTITIONS)
        if are_deleted(first, last):
            runs.append((runs.pop()[0] if runs and first <= runs[-1][1] + 1 else first, last))
            if (joined := joined + 1) == ROWS_MAX:
                break
    return runs, joined


def _unused_rotations(state: QueueGroupState) -> list[tuple[QueueId, str]]:
    return [
        (queue, name)
        for queue, name in state.shared.rotation
        if not any(name in each.subscriptions for each in state.queues.get(queue, ()))
    ]


def clean_up(state: QueueGroupState, meta: Meta, command: CleanUp) -> Result[None]:
    shared, zero = state.shared, PartitionNumber(0)
    state.touch(shared)
    for first, last in command.deleted:
        shared.dropped.include(partition_key(first, zero), partition_key(QueueId(last + 1), zero))
    for key in _unused_rotations(state):
        del shared.rotation[key]
    for queue, number, offset in command.partitions:
        if partition := state.partitions.get((queue, number)):
            idle_state.drop(state, partition, offset, meta.log_time)
    return Applied(None)
