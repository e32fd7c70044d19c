"""Operations on the keys of a fair queue: the largest backlogs, and the cost of becoming fair."""

from collections.abc import Iterable
from contextlib import suppress
from itertools import islice
from typing import Final

from raftq import levels
from raftq.batch import Batch
from raftq.errors import InvalidArgument, RaftqError
from raftq.host import Group
from raftq.ids import Offset
from raftq.limits import MAX_ADOPTED_MESSAGES, MIB
from raftq.queue.administration.queries import largest_keys
from raftq.queue.machine import QueueMachine
from raftq.queue.state.partition import Partition
from raftq.server.admin.fan_out import FanOut, by_group
from raftq.server.context import NodeContext
from raftq.server.routing.answering import answer_map
from raftq.server.routing.operations import Operations
from raftq.server.routing.request import Request
from raftq.server.routing.router import Router
from raftq.server.stats.hosted import check_available, hosted
from raftq.wire import operations as ops

_READ_BYTES_MAX: Final = 32 * MIB
"""A group reads no further batches for one request. The remaining keys have only their hashes."""


class KeyOperations:
    """They read the leaders' applied state, and change nothing."""

    def __init__(self, context: NodeContext, router: Router, operations: Operations) -> None:
        self._context = context
        self._router = router
        operations.register(ops.LARGEST_KEYS, self._largest_keys)
        operations.register(ops.GROUP_KEYS, self._group_keys)
        operations.register(ops.GROUP_ADOPTED, self._group_adopted)

    def _largest_keys(self, request: Request[ops.Keys], fields: ops.GetKeys) -> None:
        queue = self._context.metadata.queue(fields["name"])
        name, limit = fields["subscription"], fields["limit"]

        def join(replies: list[ops.GroupKeys]) -> ops.Keys:
            if not any(reply["is_subscribed"] for reply in replies):
                raise InvalidArgument(f"queue {queue.name!r} has no subscription {name!r}")
            return {"keys": _largest((row for reply in replies for row in reply["keys"]), limit)}

        if not levels.FAIR_QUEUES.at(self._router.metadata().level):
            request.answer_map({"keys": []})
            return
        parts = [ops.GROUP_KEYS(**part, subscription=name, limit=limit) for part in by_group(queue)]
        FanOut(self._router).respond(request, parts, join)

    def _group_keys(self, request: Request[ops.GroupKeys], fields: ops.KeysInGroup) -> None:
        if group := self._router.lead_or_forward(request, fields["group"]):
            group.read(answer_map(request, lambda _: _keys_in(group, fields)))

    def _group_adopted(self, request: Request[ops.Count], fields: ops.InGroup) -> None:
        if group := self._router.lead_or_forward(request, fields["group"]):
            group.read(
                answer_map(request, lambda _: {"count": _adopted(_partitions(group, fields))})
            )


def _partitions(group: Group, fields: ops.InGroup) -> list[Partition]:
    """Raises: Busy, QueueNotFound."""
    assert isinstance(group.machine, QueueMachine)
    check_available(group.machine, fields["queue"], fields["partitions"])
    return hosted(group.machine, fields["queue"], fields["partitions"])


def _adopted(partitions: list[Partition]) -> int:
    """The messages that `fairness.make_fair` would visit, apart from a window of new ones."""
    count = 0
    for partition in partitions:
        for each in () if partition.is_fair else partition.subscriptions.values():
            count += each.in_flight_messages + each.delayed.messages
            requeued = islice(each.ready_queue.tried(), max(MAX_ADOPTED_MESSAGES + 1 - count, 0))
            count += sum(span.stop - span.start for span in requeued)
    return count


def _keys_in(group: Group, fields: ops.KeysInGroup) -> ops.GroupKeys:
    partitions, name, limit = _partitions(group, fields), fields["subscription"], fields["limit"]
    rows: list[ops.KeyCounts] = []
    samples: dict[int, tuple[Partition, int]] = {}
    for partition in partitions:
        for key_hash, ready, in_flight, offset in largest_keys(partition, name, limit):
            rows.append({"key": None, "hash": key_hash, "ready": ready, "in_flight": in_flight})
            samples[key_hash] = partition, offset
    reader, rows = _KeyReader(group), _largest(rows, limit)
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


class _KeyReader:
    """Reads the keys of messages from the log, each batch once."""

    def __init__(self, group: Group) -> None:
        self._group = group
        self._batches: list[tuple[Partition, int, Batch]] = []
        self._bytes = 0

    def read(self, partition: Partition, offset: int) -> bytes | None:
        """None if the batch is damaged, needs a codec that this node lacks, or is over the budget."""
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
