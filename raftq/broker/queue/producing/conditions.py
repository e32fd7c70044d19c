"""Checks the conditions of a conditional append or transaction, as the leader admits it.

A condition expects a partition's next offset, or a key's version (the offset of its last message). It is checked
against the applied state and the publishes in flight. The start of a jump counts as the next offset until a message
follows the jump.

Only apply knows whether a message with a dedup id is a duplicate, so a condition on its key waits for it.
So does a condition on a key that a FORGET_KEYS in flight names. An append that expects the old version
could otherwise succeed after a read has found none. Nothing else waits.
"""

from collections import deque
from collections.abc import Callable, Sequence

from raftq.base.batch import DEDUP, Buffer, Header, column, read_stamp
from raftq.base.batch.conditions import NONE, AppendCondition
from raftq.base.ids import Index
from raftq.broker.queue.commands.retention_commands import ForgetKeys
from raftq.broker.queue.producing.key_placement import misplaced_key
from raftq.broker.queue.replies import no_partition
from raftq.broker.queue.state.group import QueueGroupState
from raftq.broker.queue.state.partition import Partition
from raftq.errors import Conflict, InvalidArgument, RaftqError
from raftq.log.machine import Later

_Writes = dict[tuple[int, int, int], int | Later]
"""The proposed version, by queue, partition and key hash."""


class ConditionChecker:
    """Checks conditions, and tracks the key versions that unapplied proposals will write."""

    __slots__ = ("_in_flight", "_proposed", "_state")

    def __init__(self, state: QueueGroupState) -> None:
        self._state = state
        self._proposed: _Writes = {}
        self._in_flight: deque[tuple[Index, _Writes]] = deque()

    def note(self, batch: Header, body: Buffer, stamp: bytes, index: Index) -> None:
        """Record a publish that enters the log."""
        queue, number = batch.queue, batch.partition
        if self._state.partitions[queue, number].versions is None:  # It lacks `index_keys`.
            return
        # The stamp is the command header, with the offsets that admission has assigned.
        hashes = enumerate(column(body, batch, "key_hash") or (), read_stamp(stamp).base_offset)
        # `Later` defers a proposal until that entry is applied.
        later = Later(index) if batch.flags & DEDUP else None
        writes: _Writes = {(queue, number, each): later or offset for offset, each in hashes if each}
        self._proposed.update(writes)
        self._in_flight.append((index, writes))

    def note_forgetting(self, command: ForgetKeys, index: Index) -> None:
        """Record a FORGET_KEYS that enters the log."""
        keys = [(command.queue, command.partition, row.key_hash) for row in command.rows]
        writes: _Writes = dict.fromkeys(keys, Later(index))
        self._proposed.update(writes)
        self._in_flight.append((index, writes))

    def applied(self, index: Index) -> None:
        proposed = self._proposed
        while self._in_flight and self._in_flight[0][0] <= index:
            for key, version in self._in_flight.popleft()[1].items():
                if proposed.get(key) == version:
                    del proposed[key]

    def check(
        self, conditions: Sequence[AppendCondition], end_of: Callable[[tuple[int, int]], int | Later | None]
    ) -> RaftqError | Later | None:
        """Return None if all conditions are met, or else the error or what to wait for.

        `end_of` gives the next offset of a partition with proposals in flight.
        """
        for position, condition in enumerate(conditions):
            key = (condition.queue, condition.partition)
            if isinstance(end := end_of(key), Later):
                return end
            if (partition := self._state.partitions.get(key)) is None:
                transit = self._state.transits.get(key)  # Set if it is moving, or has left.
                return transit.error() if transit else no_partition(*key)
            versions = self._versions(partition, condition)
            if not isinstance(versions, list):
                return versions
            end = partition.next_offset if end is None else end
            expected = [version for _, version in condition.versions]
            is_at_end = condition.next_offset == NONE or partition.jumps.is_at_end(condition.next_offset, end)
            if not is_at_end or versions != expected:
                return Conflict(failed=(position, end, *versions))
        return None

    def _versions(self, partition: Partition, condition: AppendCondition) -> list[int] | Later | InvalidArgument:
        found = []
        for key_hash, _ in condition.versions:
            if partition.versions is None:
                return InvalidArgument(f"queue {partition.queue} was created without index_keys")
            if error := misplaced_key(partition, [key_hash]):
                return error
            version = self._proposed.get((partition.queue, partition.number, key_hash))
            if version is None:
                version = partition.versions.get(key_hash)
            elif isinstance(version, Later):
                return version
            found.append(NONE if version is None else version)
        return found
