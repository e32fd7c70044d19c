"""Finds state that an idle partition no longer needs, and would keep until its next publish.

Expired dedup ids are normally dropped by the next send. Records of finished messages are normally reduced to
totals (`folding`) after the next truncation of new messages. For a partition without either, the leader proposes
CLEAN_UP. It searches in rounds, a bounded part at a time.
"""

from typing import Final

from raftq.base.ids import Offset
from raftq.base.limits import SECOND
from raftq.broker.queue.administration import folding
from raftq.broker.queue.commands.cleanup import CleanUp, encode_clean_up
from raftq.broker.queue.state.activity import IDS_MIN
from raftq.broker.queue.state.dedup import DedupIndex
from raftq.broker.queue.state.group import QueueGroupState
from raftq.broker.queue.state.partition import Partition
from raftq.log.machine import RetentionBound

_ROUND_US: Final = 10 * SECOND
_RETRY_US: Final = 60 * SECOND
"""Expired ids stay this long, because the response to a retried send names its duplicates."""
_SEARCHED_RECORDS: Final = 400
_STEP_WORK: Final = 200
_SEARCH_WORK: Final = 50
"""The work of searching one partition's records. Visiting a partition counts as 1."""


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


def drop(state: QueueGroupState, partition: Partition, fold_from: int, now: int) -> None:
    """Apply CLEAN_UP to one partition: drop its dedup ids if all have expired, and begin folding."""
    if _expired_ids(partition, now):
        state.touch(partition)
        partition.dedup = DedupIndex()
        state.rest(partition)
    folding.begin(state, partition, now, fold_from)
