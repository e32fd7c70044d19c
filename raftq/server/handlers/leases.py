"""Operations on leases. Clients wait for messages with an ordinary notify-only RECEIVE."""

from collections.abc import Callable, Coroutine
from functools import partial
from hashlib import blake2b
from typing import Any, TypeVar

from raftq.errors import Busy, InvalidArgument, QueueNotFound
from raftq.host import Group
from raftq.ids import Micros, Offset, Partition, QueueId
from raftq.queue.commands.leases import (
    QUEUE_VISIBILITY,
    LeaseChange,
    SettleLeases,
    TakeLeases,
    encode_settle,
    encode_take,
)
from raftq.queue.consuming.leases import ACKED_LATE, OK, Leased, LeasesSettled
from raftq.queue.machine import QueueMachine
from raftq.queue.replies import Delivery, Range
from raftq.server.context import NodeContext, machine_of
from raftq.server.handlers.delivered_batches import OpenBatches, stored
from raftq.server.handlers.relay.leases import RelayedLeases
from raftq.server.handlers.relay.sending import Relay
from raftq.server.handlers.standbys import check_in_service
from raftq.server.routing.answering import answer_map
from raftq.server.routing.operations import Operations
from raftq.server.routing.request import Request
from raftq.server.routing.router import Router
from raftq.server.stats.presence import NodeStats
from raftq.wire import leases, requests
from raftq.wire import operations as ops

_Fields = TypeVar("_Fields", bound=ops.OfLeases)


class LeaseOperations:
    """Handles `lease`, `settle_leases` and `purge_leases`."""

    def __init__(
        self,
        context: NodeContext,
        router: Router,
        operations: Operations,
        stats: NodeStats,
        relay: Relay,
    ) -> None:
        self._relay = relay
        self._context = context
        self._router = router
        self._recent = OpenBatches()
        self._stats = stats
        operations.register(ops.LEASE, partial(self._serve, self._lease, RelayedLeases.lease))
        operations.register(ops.SETTLE_LEASES, self._check_rows)
        operations.register(
            ops.PURGE_LEASES, partial(self._serve, self._purge, RelayedLeases.purge)
        )

    def _serve(
        self,
        here: Callable[[Group, Request, _Fields], None],
        relayed: Callable[[RelayedLeases, _Fields], Coroutine[Any, Any, None]],
        request: Request,
        fields: _Fields,
    ) -> None:
        if (group := self._router.lead_or_forward(request, fields["group"])) is None:
            return
        queue = fields["queue"]
        check_in_service(self._context.metadata, group, queue)
        if self._relay.is_moving(group, queue):
            work = partial(relayed, RelayedLeases(self._relay, group, request, here), fields)
            self._relay.serve(request, work)
            return
        if not machine_of(group).has_queue(queue):
            known = self._router.metadata().queue_by_id(queue)
            if known is not None and known.state == "creating":
                raise Busy(f"queue {known.name!r} is being created")
            raise QueueNotFound(f"queue {queue} was deleted, or is not in group {group.group}")
        here(group, request, fields)

    def _lease(self, group: Group, request: Request[ops.Leased], fields: ops.Lease) -> None:
        self._stats.lease_activity.note(fields["queue"], fields["subscription"])
        machine, visibility = machine_of(group), fields.get("visibility")
        key = b"" if machine.lease_key else self._context.environment.entropy.bits(128).to_bytes(16)
        user = request.user_id.to_bytes(4)  # Repeating another user's request id yields nothing.
        command = TakeLeases(
            fields["queue"],
            fields["subscription"],
            fields["max_messages"],
            QUEUE_VISIBILITY if visibility is None else visibility,
            blake2b(fields["request_id"].encode(), digest_size=16, person=user).digest(),
            key,
        )
        if machine.has_nothing_to_lease(command):
            request.answer_map(self._leased(group, command, Leased(())))
        else:
            done = answer_map(request, lambda reply: self._leased(group, command, reply))
            group.propose(encode_take(command), b"", done, reserve=True)

    def _leased(self, group: Group, command: TakeLeases, reply: object) -> ops.Leased:
        assert isinstance(reply, Leased)
        queue, name, machine = command.queue, command.subscription, machine_of(group)
        rows, deliveries = [], []
        runs: dict[Partition, list[Range]] = {}
        for partition, delivery, offset, count, deadline, first in reply.leases:
            key = machine.signing_key(queue, partition)
            handle = leases.sign(leases.Handle(queue, partition, delivery, offset), name, key)
            rows.append(leases.ROW.pack(handle, first))
            one = requests.Range(Offset(offset), Offset(offset + 1), count)
            deliveries.append(requests.Delivery(partition, delivery, Micros(deadline), (one,)))
            # Adjacent messages are read from the log together.
            ranges = runs.setdefault(partition, [])
            start = ranges.pop().start if ranges and ranges[-1].stop == offset else offset
            ranges.append(Range(start, offset + 1, 0))
        reads = []
        for partition, ranges in runs.items():
            reads.append(Delivery(0, queue, partition, name, Micros(0), tuple(ranges)))
            messages = sum(each.stop - each.start for each in ranges)
            self._stats.counts.delivered(queue, partition, name, messages)
        delivered = requests.Delivered(
            tuple(deliveries), stored(group, tuple(reads), self._recent).batches
        )
        return {
            "leases": b"".join(rows),
            "delivered": b"".join(requests.encode_delivered(delivered)),
        }

    def _check_rows(self, request: Request[ops.Settled], fields: ops.SettleLeases) -> None:
        if len(fields["leases"]) % leases.ROW.size:
            raise InvalidArgument(f"leases must consist of rows of {leases.ROW.size} bytes")
        actions = [action for _, action in leases.ROW.iter_unpack(fields["leases"])]
        if (
            len({each == leases.ACK for each in actions}) > 1
            or min(actions, default=0) < leases.ACK
        ):
            raise InvalidArgument("leases must be either all acks or all visibility timeouts")
        self._serve(self._settle, RelayedLeases.settle, request, fields)

    def _settle(
        self, group: Group, request: Request[ops.Settled], fields: ops.SettleLeases
    ) -> None:
        queue, name, machine = fields["queue"], fields["subscription"], machine_of(group)
        rows = list(leases.ROW.iter_unpack(fields["leases"]))
        results = [leases.INVALID] * len(rows)
        changes = {
            position: LeaseChange(handle.partition, handle.delivery, handle.offset, action)
            for position, (data, action) in enumerate(rows)
            if (handle := _verified(machine, data, queue, name))
        }

        def settled(reply: object) -> ops.Settled:
            assert isinstance(reply, LeasesSettled)
            for (position, change), result in zip(changes.items(), reply.results, strict=True):
                results[position] = OK if result == ACKED_LATE else result
                if results[position] == OK and change.action == leases.ACK:
                    self._stats.counts.settled(queue, Partition(change.partition), name, 1)
            return {"results": results}

        if changes:
            self._stats.lease_activity.note(queue, name)
            header = encode_settle(SettleLeases(queue, name, tuple(changes.values())))
            group.propose(header, b"", answer_map(request, settled), reserve=True)
        else:
            request.answer_map({"results": results})

    def _purge(
        self, group: Group, request: Request[ops.PurgedLeases], fields: ops.OfLeases
    ) -> None:

        def purged(reply: object) -> ops.PurgedLeases:
            assert isinstance(reply, LeasesSettled)
            return {"purged": reply.results.count(OK), "found": len(reply.results)}

        command = machine_of(group).lease_purge(fields["queue"], fields["subscription"])
        group.propose(encode_settle(command), b"", answer_map(request, purged), reserve=True)


def _verified(
    machine: QueueMachine, data: bytes, queue: QueueId, name: str
) -> leases.Handle | None:
    """The handle, if this group signed it, or one that its partition was in before."""
    if handle := leases.verify(data, queue, name, machine.lease_key):
        return handle
    keys = machine.lease_keys(queue, Partition(leases.read(data).partition))
    return next(filter(None, (leases.verify(data, queue, name, key) for key in keys)), None)
