"""Serves the operations on the keys of a fair queue, one that delivers from its keys in round robin.

They report the keys with the largest backlogs, and how much work it would be to make a queue fair.
"""

from collections.abc import Iterable
from contextlib import suppress
from itertools import islice
from typing import Final

from raftq.base.batch import Batch
from raftq.base.ids import Offset
from raftq.base.limits import MAX_ADOPTED_MESSAGES, MIB
from raftq.base.wire import operations as ops
from raftq.broker.queue.administration.queries import largest_keys
from raftq.broker.queue.machine import QueueMachine
from raftq.broker.queue.state.partition import Partition
from raftq.broker.server.routing.dispatcher import serves
from raftq.broker.server.routing.node_calls import by_group
from raftq.broker.server.routing.server_call import ServerCall
from raftq.broker.server.stats.hosted_partitions import check_readable, hosted
from raftq.errors import InvalidArgument, RaftqError
from raftq.log.host import Group

_READ_BYTES_MAX: Final = 32 * MIB
"""A group reads no further batches for one request. The remaining keys have only their hashes."""


@serves(ops.LARGEST_KEYS)
async def _largest_keys(call: ServerCall, fields: ops.GetKeys) -> ops.Keys:
    await call.catch_up_on(fields["name"])
    queue, name, limit = call.queue(fields["name"]), fields["subscription"], fields["limit"]
    parts = [ops.GROUP_KEYS(**part, subscription=name, limit=limit) for part in by_group(queue)]
    replies = await call.cluster.gather(parts)
    if not any(reply["is_subscribed"] for reply in replies):
        raise InvalidArgument(f"queue {queue.name!r} has no subscription {name!r}")
    return {"keys": _largest((row for reply in replies for row in reply["keys"]), limit)}


def _partitions(machine: QueueMachine, fields: ops.InGroup) -> list[Partition]:
    """Return the group's partitions that the request names. Raises: Busy, QueueNotFound."""
    check_readable(machine, fields["queue"], fields["partitions"])
    return hosted(machine, fields["queue"], fields["partitions"])


@serves(ops.GROUP_ADOPTED)
async def _group_adopted(call: ServerCall, fields: ops.InGroup) -> ops.Count:
    """Count the in-flight, delayed and requeued messages, which `fairness.make_fair` would visit."""
    count = 0
    for partition in _partitions(call.machine, fields):
        for each in () if partition.is_fair else partition.subscriptions.values():
            count += each.in_flight_messages + each.delayed.messages
            requeued = islice(each.ready_queue.tried(), max(MAX_ADOPTED_MESSAGES + 1 - count, 0))
            count += sum(span.stop - span.start for span in requeued)
    return {"count": count}


@serves(ops.GROUP_KEYS)
async def _group_keys(call: ServerCall, fields: ops.KeysInGroup) -> ops.GroupKeys:
    name, limit = fields["subscription"], fields["limit"]
    partitions = _partitions(call.machine, fields)
    rows: list[ops.KeyCounts] = []
    samples: dict[int, tuple[Partition, int]] = {}
    for partition in partitions:
        for key_hash, ready, in_flight, offset in largest_keys(partition, name, limit):
            rows.append({"key": None, "hash": key_hash, "ready": ready, "in_flight": in_flight})
            samples[key_hash] = partition, offset
    reader, rows = KeyReader(call.group), _largest(rows, limit)
    for row in rows:
        row["key"] = reader.read(*samples[row["hash"]]) if row["hash"] else None
    return {"keys": rows, "is_subscribed": any(name in each.subscriptions for each in partitions)}


def _largest(rows: Iterable[ops.KeyCounts], limit: int) -> list[ops.KeyCounts]:
    """Adds up each key's rows, because messages without a key are in every partition."""
    totals: dict[int, ops.KeyCounts] = {}
    for row in rows:
        if (total := totals.setdefault(row["hash"], row)) is not row:
            total["ready"] += row["ready"]
            total["in_flight"] += row["in_flight"]
    return sorted(totals.values(), key=lambda row: (-row["ready"], row["hash"]))[:limit]


class KeyReader:
    """Reads the keys of messages from the log, each batch once."""

    def __init__(self, group: Group) -> None:
        self._group = group
        self._batches: list[tuple[Partition, int, Batch]] = []
        self._bytes = 0

    def read(self, partition: Partition, offset: int) -> bytes | None:
        """Return a message's key; None if its batch is damaged, needs a missing codec, or is over the budget."""
        with suppress(RaftqError, OSError):
            if not (key := self._cached(partition, offset)) and self._bytes < _READ_BYTES_MAX:
                span = Offset(offset), Offset(offset + 1)
                for stored in self._group.log.batches(partition.queue, partition.number, *span, 1):
                    self._bytes += len(stored.data)
                    self._batches.append((partition, stored.base_offset, Batch(bytes(stored.data))))
                key = self._cached(partition, offset)
            return key
        return None

    def _cached(self, partition: Partition, offset: int) -> bytes | None:
        for owner, base, batch in self._batches:
            if owner is partition and base <= offset < base + batch.count:
                return batch.keys(offset - base, offset - base + 1)[0]
        return None
