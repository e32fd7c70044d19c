"""Buffers a transaction's sends until the commit, then encodes them as batches for one Raft group.

Rules:

1. A key selects the partition, as in any send, and may thereby select the group.
2. Messages without a key go to one partition of the group: if possible, the one with the same
   number as the acknowledged message's, so that colocated queues keep their order.
3. The session makes the commit safe to retry, so its batches have no producer id.
"""

from collections.abc import Callable, Container, Hashable
from contextlib import suppress
from typing import NamedTuple, Self

from raftq.base.batch.conditions import NONE, AppendCondition
from raftq.base.ids import GroupId, Partition
from raftq.base.placement.partitioner import partition_for
from raftq.base.wire.requests import ACKS_QUEUE, ACKS_QUORUM
from raftq.client.hybrid_clock import HybridClock
from raftq.client.ports import Outside
from raftq.client.producing.encoding import Envelope
from raftq.client.producing.lifetimes import warn_if_one_never_due
from raftq.client.producing.outgoing import OutgoingBatch
from raftq.client.producing.receipts import Receipts
from raftq.client.transactions.append import PreparedAppend
from raftq.client.transport.queue_info import QueueInfo
from raftq.errors import Conflict, CrossGroupTransaction, InvalidArgument, ProtocolError


def cross_group_error(queue: str, group: GroupId) -> CrossGroupTransaction:
    """Return the error for a queue or partition outside the transaction's group."""
    return CrossGroupTransaction(
        f"the transaction is in group {group}, but {queue!r} or this key's partition is "
        "not: colocate the queues (create_queue(..., colocate_with=...)) and use the same "
        "keys"
    )


class _BufferedSend(NamedTuple):
    queue: QueueInfo
    partition: Partition | None
    """The partition of its key or its append, if any."""
    body: bytes
    envelope: Envelope
    compression: str = "none"


class TransactionBuffer:
    """The messages that one transaction sends, in order."""

    def __init__(self, outside: Outside, times: HybridClock) -> None:
        self._outside = outside
        self._times = times
        self._sends: list[_BufferedSend] = []
        self.conditional: list[PreparedAppend] = []
        """The appends that expect an offset or key versions."""

    def __len__(self) -> int:
        return len(self._sends)

    def add(self, queue: QueueInfo, body: bytes, envelope: Envelope) -> None:
        """Buffer one message. Raises: InvalidArgument."""
        warn_if_one_never_due(queue, envelope, self._outside.clock)
        if envelope.shared.acks not in {ACKS_QUORUM, ACKS_QUEUE}:
            raise InvalidArgument("acks cannot be set in a transaction, which always waits for a quorum")
        partition = partition_for(envelope.key, len(queue.groups)) if envelope.key else None
        self._sends.append(_BufferedSend(queue, partition, body, envelope))

    def append(self, append: PreparedAppend) -> None:
        queue, partition, compression = append.queue, append.partition, append.queue.compression
        self._sends += [
            _BufferedSend(queue, partition, body, Envelope(key, headers), compression)
            for body, key, headers in zip(append.bodies, append.keys, append.headers, strict=True)
        ]
        if append.expected_offset is not None or append.expected_versions:
            self.conditional.append(append)

    def set_versions(self, receipts: Receipts) -> None:
        """Give the receipts of these messages their versions."""
        keys = [send.envelope.key if send.queue.indexes_keys else None for send in self._sends]
        if any(keys):
            receipts.set_versions(keys)

    def include(self, other: Self) -> None:
        self._sends += other._sends
        self.conditional += other.conditional

    def size(self) -> int:
        return sum([len(send.body) + send.envelope.size for send in self._sends])

    def keys(self) -> list[bytes | None]:
        return [send.envelope.key for send in self._sends]

    def destinations(self) -> Hashable:
        """Return a key that is equal for buffers that use the same partitions in the same ways.

        The cluster's record of transactions tells batches with keys from those without. A batch has one
        compression.
        """
        sends = [(send.queue.id, send.partition, bool(send.envelope.key), send.compression) for send in self._sends]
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
        for number, each in enumerate(self._sends):
            if (queue := latest(each.queue)) is not each.queue:
                self._sends[number] = each._replace(queue=queue)
        for number, append in enumerate(self.conditional):
            if (queue := latest(append.queue)) is not append.queue:
                self.conditional[number] = append._replace(queue=queue)

    def queues(self) -> list[str]:
        names = [each.queue.name for each in self._sends]
        return list(dict.fromkeys(names + [each.queue.name for each in self.conditional]))

    def infos(self) -> list[QueueInfo]:
        """Return the metadata with which the sends and appends were made, once for each queue."""
        queues = [each.queue for each in self._sends] + [each.queue for each in self.conditional]
        return list({(each.name, each.id, each.created_us): each for each in queues}.values())

    def groups(self) -> list[GroupId]:
        """Return the groups that a transaction which acknowledges nothing may use.

        Raises: CrossGroupTransaction.
        """
        for append in self.conditional:
            return [append.queue.groups[append.partition]]
        for each in self._sends:
            if each.partition is not None:
                return [each.queue.groups[each.partition]]
        first, *others = [each.queue for each in self._sends]
        common = [group for group in first.by_group() if all(group in other.groups for other in others)]
        if not common:
            raise cross_group_error(others[-1].name, first.groups[0])
        return common

    def group(self, dead: Container[GroupId]) -> GroupId:
        """Choose one of `groups`, and a live one if possible. Raises: CrossGroupTransaction."""
        groups = self.groups()
        groups = [group for group in groups if group not in dead] or groups
        return groups[self._outside.entropy.below(len(groups))] if groups[1:] else groups[0]

    def batches(self, group: GroupId, acked_partition: Partition | None) -> tuple[list[bytes], list[list[int]]]:
        """Encode the batches for partitions of the group, and return them with the messages in each.

        Raises: CrossGroupTransaction, MessageTooLarge.
        """
        chosen: dict[str, Partition] = {}
        filling: dict[tuple[str, Partition], int] = {}
        batches: list[tuple[_BufferedSend, Partition, OutgoingBatch]] = []
        positions: list[list[int]] = []
        for number, each in enumerate(self._sends):
            name = each.queue.name
            partition = each.partition
            if partition is None:
                if name not in chosen:
                    chosen[name] = self._choose(each.queue, group, acked_partition)
                partition = chosen[name]
            elif each.queue.groups[partition] != group:
                raise cross_group_error(name, group)
            at = filling.get((name, partition))
            batch = batches[at][2] if at is not None else None
            if batch is None or batch.add(each.body, each.envelope) is None:
                at = filling[name, partition] = len(batches)
                batch = OutgoingBatch(until=0, shared=each.envelope.shared)
                batch.add(each.body, each.envelope)
                batch.sequence = 0
                batch.time = self._times.now()
                batches.append((each, partition, batch))
                positions.append([])
            assert at is not None
            positions[at].append(number)
        encoded = [batch.encode(each.queue.id, partition, each.compression) for each, partition, batch in batches]
        return encoded, positions

    def _choose(self, queue: QueueInfo, group: GroupId, acked_partition: Partition | None) -> Partition:
        """Choose the partition for messages without a key."""
        there = queue.by_group().get(group)
        if there is None:
            raise cross_group_error(queue.name, group)
        if acked_partition in there:
            return acked_partition
        # Prefer the partitions that are open for messages without a key, if the group has any.
        there = tuple(each for each in there if each < queue.open_partitions) or there
        return there[self._outside.entropy.below(len(there))]
