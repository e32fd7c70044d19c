"""Buffers a transaction's sends until the commit, then encodes them as batches for one Raft group.

Rules:

1. A key selects the partition, as in any send, and may thereby select the group.
2. Messages without a key go to one partition of the group: if possible, the one with the same
   number as the acknowledged message's, so that colocated queues keep their order.
3. The session makes the commit safe to retry, so its batches have no producer id.
"""

from collections.abc import Callable, Container, Hashable
from contextlib import suppress
from operator import attrgetter
from typing import Final, NamedTuple, Self

from raftq.base.batch.conditions import NONE, AppendCondition
from raftq.base.ids import GroupId, PartitionNumber
from raftq.base.placement.partitioner import partition_for
from raftq.base.wire.requests import ACKS_QUEUE, ACKS_QUORUM
from raftq.client.environment import Outside
from raftq.client.hybrid_clock import HybridClock
from raftq.client.producing.outgoing import Envelope, OutgoingBatch, warn_if_one_never_due
from raftq.client.producing.receipts import Receipts
from raftq.client.transactions.append import PreparedAppend
from raftq.client.transport.router_cache import QueueInfo
from raftq.errors import Conflict, CrossGroupTransaction, InvalidArgument, ProtocolError

_size_of: Final = attrgetter("size")


def cross_group_error(queue: str, group: GroupId) -> CrossGroupTransaction:
    """Return the error for a queue or partition outside the transaction's group."""
    return CrossGroupTransaction(
        f"the transaction is in group {group}, but {queue!r} or this key's partition is "
        "not: colocate the queues (create_queue(..., colocate_with=...)) and use the same "
        "keys"
    )


class _SendRun(NamedTuple):
    """Consecutive messages with one destination. The lists have an item for each, and are not empty."""

    queue: QueueInfo
    partition: PartitionNumber | None
    """The partition of their keys or their append, if any."""
    compression: str
    bodies: list[bytes]
    envelopes: list[Envelope]


class _PartitionBatch(NamedTuple):
    first_run: _SendRun
    partition: PartitionNumber
    batch: OutgoingBatch
    positions: list[int]
    """Where its messages are among all of the buffer."""


class TransactionBuffer:
    """The messages that one transaction sends, in order."""

    def __init__(self, outside: Outside, times: HybridClock) -> None:
        self._outside = outside
        self._times = times
        self._runs: list[_SendRun] = []
        self._count = 0
        self.conditional: list[PreparedAppend] = []
        """The appends that expect an offset or key versions."""

    def __len__(self) -> int:
        return self._count

    def add(self, queue: QueueInfo, body: bytes, envelope: Envelope) -> None:
        """Buffer one message. Raises: InvalidArgument."""
        warn_if_one_never_due(queue, envelope, self._outside.clock)
        if envelope.shared.acks not in {ACKS_QUORUM, ACKS_QUEUE}:
            raise InvalidArgument("acks cannot be set in a transaction, which always waits for a quorum")
        partition = partition_for(envelope.key, len(queue.groups)) if envelope.key else None
        run = self._run_for(queue, partition, "none")
        run.bodies.append(body)
        run.envelopes.append(envelope)
        self._count += 1

    def _run_for(self, queue: QueueInfo, partition: PartitionNumber | None, compression: str) -> _SendRun:
        """Return the last run if it has this destination, and otherwise begin one."""
        run = self._runs[-1] if self._runs else None
        if run is None or run.queue is not queue or run.partition != partition or run.compression != compression:
            run = _SendRun(queue, partition, compression, [], [])
            self._runs.append(run)
        return run

    def append(self, append: PreparedAppend) -> None:
        if append.bodies:
            run = self._run_for(append.queue, append.partition, append.queue.compression)
            run.bodies.extend(append.bodies)
            run.envelopes.extend(map(Envelope, append.keys, append.headers))
            self._count += len(append.bodies)
        if append.expected_offset is not None or append.expected_versions:
            self.conditional.append(append)

    def set_versions(self, receipts: Receipts) -> None:
        """Give the receipts of these messages their versions."""
        keys: list[bytes | None] = []
        for run in self._runs:
            is_indexed = run.queue.indexes_keys
            keys += [envelope.key if is_indexed else None for envelope in run.envelopes]
        if any(keys):
            receipts.set_versions(keys)

    def include(self, other: Self) -> None:
        """Add the contents of another buffer. They are shared, so neither may get more messages afterwards."""
        self._runs += other._runs
        self._count += other._count
        self.conditional += other.conditional

    def size(self) -> int:
        return sum([sum(map(len, run.bodies)) + sum(map(_size_of, run.envelopes)) for run in self._runs])

    def keys(self) -> list[bytes | None]:
        return [envelope.key for run in self._runs for envelope in run.envelopes]

    def destinations(self) -> Hashable:
        """Return a key that is equal for buffers that use the same partitions in the same ways.

        The cluster's record of transactions tells batches with keys from those without. A batch has one
        compression.
        """
        sends = [
            (run.queue.id, run.partition, has_key, run.compression)
            for run in self._runs
            for has_key in {bool(envelope.key) for envelope in run.envelopes}
        ]
        conditions = [(append.queue.id, append.partition) for append in self.conditional]
        return frozenset(sends), frozenset(conditions)

    def conditions(self, group: GroupId) -> tuple[AppendCondition, ...]:
        """Return the appends' conditions. Raises: CrossGroupTransaction if one is outside the group."""
        for each in self.conditional:
            if each.queue.groups[each.partition] != group:  # `groups` has each partition's group.
                raise cross_group_error(each.queue.name, group)
        return tuple([each.condition() for each in self.conditional])

    def explain(self, conflict: Conflict) -> Conflict | ProtocolError:
        """Add the names to a node's conflict, which has only numbers."""
        with suppress(ValueError, TypeError, IndexError):
            position, next_offset, *found = conflict.failed
            append: PreparedAppend = self.conditional[position]
            versions = [None if each == NONE else each for each in found]
            current = dict(zip(append.expected_versions, versions, strict=True))
            if error := append.conflict(next_offset, current):
                return error
        return ProtocolError("a conflict does not match the transaction's conditions")

    def follow_moves(self, latest: Callable[[QueueInfo], QueueInfo]) -> None:
        """Replace each queue's metadata with the newest, in case a partition has moved to another group."""
        for number, each in enumerate(self._runs):
            if (queue := latest(each.queue)) is not each.queue:
                self._runs[number] = each._replace(queue=queue)
        for number, append in enumerate(self.conditional):
            if (queue := latest(append.queue)) is not append.queue:
                self.conditional[number] = append._replace(queue=queue)

    def queues(self) -> list[str]:
        names = [each.queue.name for each in self._runs]
        return list(dict.fromkeys(names + [each.queue.name for each in self.conditional]))

    def infos(self) -> list[QueueInfo]:
        """Return the metadata with which the sends and appends were made, once for each queue."""
        queues = [each.queue for each in self._runs] + [each.queue for each in self.conditional]
        return list({(each.name, each.id, each.created_us): each for each in queues}.values())

    def groups(self) -> list[GroupId]:
        """Return the groups that a transaction which acknowledges nothing may use.

        Raises: CrossGroupTransaction.
        """
        for append in self.conditional:
            return [append.queue.groups[append.partition]]
        for each in self._runs:
            if each.partition is not None:
                return [each.queue.groups[each.partition]]
        first, *others = [each.queue for each in self._runs]
        common = [group for group in first.by_group() if all(group in other.groups for other in others)]
        if not common:
            raise cross_group_error(others[-1].name, first.groups[0])
        return common

    def group(self, dead: Container[GroupId]) -> GroupId:
        """Choose one of `groups`, and a live one if possible. Raises: CrossGroupTransaction."""
        groups = self.groups()
        groups = [group for group in groups if group not in dead] or groups
        return groups[self._outside.entropy.below(len(groups))] if groups[1:] else groups[0]

    def batches(self, group: GroupId, acked_partition: PartitionNumber | None) -> tuple[list[bytes], list[list[int]]]:
        """Encode the batches for partitions of the group, and return them with the messages in each.

        Raises: CrossGroupTransaction, MessageTooLarge.
        """
        chosen: dict[str, PartitionNumber] = {}
        filling: dict[tuple[str, PartitionNumber], _PartitionBatch] = {}
        batches: list[_PartitionBatch] = []
        position = 0
        for run in self._runs:
            name = run.queue.name
            partition = run.partition
            if partition is None:
                if name not in chosen:
                    chosen[name] = self._choose(run.queue, group, acked_partition)
                partition = chosen[name]
            elif run.queue.groups[partition] != group:
                raise cross_group_error(name, group)
            last = filling.get((name, partition))
            for body, envelope in zip(run.bodies, run.envelopes, strict=True):
                if last is None or last.batch.add(body, envelope) is None:
                    batch = OutgoingBatch(until=0, shared=envelope.shared)
                    batch.add(body, envelope)
                    batch.sequence = 0
                    batch.time = self._times.now()
                    last = filling[name, partition] = _PartitionBatch(run, partition, batch, [])
                    batches.append(last)
                last.positions.append(position)
                position += 1
        encoded = [batch.encode(run.queue.id, partition, run.compression) for run, partition, batch, _ in batches]
        return encoded, [each.positions for each in batches]

    def _choose(self, queue: QueueInfo, group: GroupId, acked_partition: PartitionNumber | None) -> PartitionNumber:
        """Choose the partition for messages without a key."""
        there = queue.by_group().get(group)
        if there is None:
            raise cross_group_error(queue.name, group)
        if acked_partition in there:
            return acked_partition
        # Prefer the partitions that are open for messages without a key, if the group has any.
        there = tuple(each for each in there if each < queue.open_partitions) or there
        return there[self._outside.entropy.below(len(there))]
