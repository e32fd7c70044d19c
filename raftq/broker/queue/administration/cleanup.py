"""Proposes and applies CLEAN_UP, which drops what deleted queues and subscriptions, and idle partitions, have left.

Two tables would otherwise grow for ever: the ids of deleted partitions (`SharedState.dropped`), and each
subscription's round-robin position (`SharedState.rotation`). A group sees only some queue ids, so its deleted
partitions form separate ranges. CLEAN_UP joins them across the ids that the metadata has deleted.

Expired dedup ids are normally dropped by the next send. Records of finished messages are normally reduced to
totals (`folding`) after the next truncation of new messages. For a partition without either, the leader proposes
CLEAN_UP. It searches in rounds, a bounded part at a time.
"""

from collections.abc import Callable
from itertools import pairwise
from typing import Final

from raftq.base.ids import Offset, PartitionNumber, QueueId
from raftq.base.limits import MAX_PARTITIONS, SECOND
from raftq.broker.queue.administration import folding
from raftq.broker.queue.commands.retention_commands import CleanUp, encode_clean_up
from raftq.broker.queue.effects import Result
from raftq.broker.queue.state.activity import IDS_MIN
from raftq.broker.queue.state.dedup import DedupIndex
from raftq.broker.queue.state.group import QueueGroupState, partition_key
from raftq.broker.queue.state.partition import Partition
from raftq.log.machine import Applied, Meta, RetentionBound

_ROUND_US: Final = 10 * SECOND
_RETRY_US: Final = 60 * SECOND
"""Expired ids stay this long, because the response to a retried send names its duplicates."""
_SEARCHED_RECORDS: Final = 400
_STEP_WORK: Final = 200
_SEARCH_WORK: Final = 50
"""The work of searching one partition's records. Visiting a partition counts as 1."""

ROWS_MIN: Final = 32
"""Fewer unused rows are not worth a command."""
ROWS_MAX: Final = 4_096
"""The ranges that one command joins."""

AreDeleted = Callable[[QueueId, QueueId], bool]
"""Whether all queues from the first id through the second are deleted."""


class IdleScan:
    """A leader's progress in searching one group's partitions."""

    def __init__(self) -> None:
        self._round: list[tuple[int, int]] = []
        self._next_round = 0
        self._offsets: dict[tuple[int, int], int] = {}
        """Where the search continues in the partitions that need several rounds."""

    def next_command(self, state: QueueGroupState, now: int) -> bytes | None:
        """Search further, and return a command to propose, if any."""
        if not self._round and now >= self._next_round:
            # A resting partition is idle, and left out of other periodic work.
            self._round = [*state.activity.active, *state.activity.resting_with_ids]
            self._next_round = now + _ROUND_US
            self._offsets = {key: at for key, at in self._offsets.items() if key in state.partitions}
        found, work = [], 0
        while self._round and work < _STEP_WORK:
            work += 1
            if (partition := state.partitions.get(key := self._round.pop())) is None:
                continue
            first, start = None, self._offsets.pop(key, 0)
            # The log was truncated past a message that may still be needed.
            if partition.bounds.has_passed_needed:
                first, self._offsets[key] = folding.search(partition, start, now, _SEARCHED_RECORDS)
                work += _SEARCH_WORK
            if _expired_ids(partition, now) or first is not None:
                found.append(RetentionBound(partition.queue, partition.number, Offset(first or 0)))
        return encode_clean_up(CleanUp((), tuple(found))) if found else None


def _expired_ids(partition: Partition, now: int) -> int:
    """The number of its dedup ids if all have expired, and otherwise 0."""
    ids, since = len(partition.dedup), now - partition.config.dedup_window_us - _RETRY_US
    return 0 if ids < IDS_MIN or partition.dedup.stored_bytes(after=since) else ids


def drop_idle_state(state: QueueGroupState, partition: Partition, fold_from: int, now: int) -> None:
    """Apply CLEAN_UP to one partition: drop its dedup ids if all have expired, and begin folding."""
    if _expired_ids(partition, now):
        state.touch(partition)
        partition.dedup = DedupIndex()
        state.rest(partition)
    folding.begin(state, partition, now, fold_from)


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
            drop_idle_state(state, partition, offset, meta.log_time)
    return Applied(None)
