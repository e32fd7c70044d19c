"""Serves the operations on leases: deliveries that belong to no session and are settled by a signed handle.

They work like SQS's receipt handles, so that any gateway can settle what another has received. A `lease`
does not wait: clients wait for messages with an ordinary notify-only RECEIVE.

The operations are relayed to the groups that a queue's partitions have moved to.

Leases have no session, so they need no guest sessions. A request's `placement` is the version of the
partitions' assignment to groups that its sender knows. A request that has one, as every relayed request
does, is served from its group's own partitions only. A settlement or a purge without one follows the partitions
that have left the group. A lease fails with Moved unless its placement is current.
"""

from collections.abc import Awaitable, Callable
from functools import partial
from hashlib import blake2b
from typing import Any, TypeVar, cast

from xxhash import xxh3_64_intdigest

from raftq.base.endings import ACKED_LATE
from raftq.base.ids import GroupId, Micros, Offset, PartitionNumber, QueueId
from raftq.base.limits import MAX_LEASES, MAX_RECEIVE_BYTES
from raftq.base.wire import lease_handles, requests
from raftq.base.wire import operations as ops
from raftq.base.wire.errors import Moved
from raftq.broker.metadata import Queue
from raftq.broker.queue.commands import CommandSender, encode_nack, encode_open_session, encode_release
from raftq.broker.queue.commands.lease_commands import (
    QUEUE_VISIBILITY,
    LeaseChange,
    SettleLeases,
    TakeLeases,
    encode_settle,
    encode_take,
)
from raftq.broker.queue.consuming.leases import OK, Leased, LeasesSettled, items_of
from raftq.broker.queue.machine import QueueMachine
from raftq.broker.queue.replies import Delivery, Range, SessionOpened, Settled
from raftq.broker.queue.state.in_flight import EXPIRED
from raftq.broker.server.context import NodeContext, machine_of
from raftq.broker.server.handlers.delivered_batches import OpenBatches, may_read_all, only_delivered, shown_name, stored
from raftq.broker.server.handlers.move_relay import RequestRelay, without_leader_hint
from raftq.broker.server.handlers.receive_dispatch import NOTHING
from raftq.broker.server.response_memory import MemoryNeed
from raftq.broker.server.routing.dispatcher import serves
from raftq.broker.server.routing.request import as_wire_error
from raftq.broker.server.routing.response_sizes import delivery_need, remote_delivery_need
from raftq.broker.server.routing.server_call import ServerCall
from raftq.broker.server.stats.hosted_partitions import check_in_service
from raftq.broker.server.stats.node_stats import NodeStats
from raftq.broker.server.subscriptions.subscription_upkeep import SubscriptionUpkeep
from raftq.errors import Busy, InvalidArgument, QueueNotFound
from raftq.log.host import Redirect

Serve = Callable[[ServerCall, Any], Awaitable[Any]]

_Fields = TypeVar("_Fields", bound=ops.OfLeases)


class RelayedLeases:
    """One request. `serve_here` handles it with the partitions that are in service in its group."""

    def __init__(self, relay: RequestRelay, call: ServerCall, serve_here: Serve) -> None:
        self._relay = relay
        self._call = call
        self._group = call.group
        self._serve_here = serve_here

    async def lease(self, fields: ops.Lease) -> ops.Leased:
        is_served = False

        async def attempt() -> ops.Leased | None:
            nonlocal is_served
            queue = self._relay.queue(fields["queue"])
            if _is_outdated(fields, queue) or self._call.request.is_cancelled:
                return None
            targets, problem = self._groups(queue, follows=False)
            seed = xxh3_64_intdigest(fields["request_id"].encode())
            for target in sorted(targets, key=lambda each: xxh3_64_intdigest(b"%d" % each, seed)):
                try:
                    reply = await self._send_to(ops.LEASE, target, fields, queue)
                except Busy as error:
                    problem = error
                    continue
                if reply["leases"]:
                    return reply
                is_served = True
            if problem is not None:
                raise problem
            return None

        try:
            found = await self._relay.retry(attempt)
        except Busy:
            if not is_served:
                raise
            found = None
        if found is None and _is_outdated(fields, self._relay.queue(fields["queue"])):
            raise Moved
        return found or {"leases": b"", "delivered": b"".join(NOTHING)}

    async def settle(self, fields: ops.SettleLeases) -> ops.Settled:
        data, size = fields["leases"], lease_handles.ROW.size
        left = {at // size: data[at : at + size] for at in range(0, len(data), size)}
        results = [lease_handles.INVALID] * len(left)

        async def attempt() -> None:
            queue = self._relay.queue(fields["queue"])
            by_group: dict[GroupId, list[int]] = {}
            for position, row in left.items():
                handle = lease_handles.read(row)
                found = self._relay.locate(self._group, queue.queue, PartitionNumber(handle.partition))
                if found is not None and handle.queue == queue.queue:
                    by_group.setdefault(found, []).append(position)
            if fields.get("placement") and by_group.keys() - {self._group.group}:
                raise Moved
            for target, positions in by_group.items():
                part = fields.copy()
                part["leases"] = b"".join([left[each] for each in positions])
                reply = await self._send_to(ops.SETTLE_LEASES, target, part, queue)
                for position, result in zip(positions, reply["results"], strict=True):
                    results[position] = result
                    del left[position]

        await self._relay.retry(attempt)
        return {"results": results}

    async def purge(self, fields: ops.OfLeases) -> ops.PurgedLeases:
        purged = found = 0

        async def attempt() -> None:
            nonlocal purged, found
            queue = self._relay.queue(fields["queue"])
            targets, fenced = self._groups(queue, follows=not fields.get("placement"))
            if fenced is not None:
                raise fenced
            if fields.get("placement") and _is_outdated(fields, queue):
                raise Moved
            for target in targets:
                reply = await self._send_to(ops.PURGE_LEASES, target, fields, queue)
                purged, found = purged + reply["purged"], found + reply["found"]

        await self._relay.retry(attempt)
        return {"purged": purged, "found": min(found, MAX_LEASES)}

    def _groups(self, queue: Queue, *, follows: bool) -> tuple[list[GroupId], Busy | None]:
        """The groups to send to, and the error for partitions that are changing groups.

        With `follows`, the partitions that have left this group count too.
        """
        relay, group = self._relay, self._group
        partitions = relay.own_partitions(group, queue)
        if follows:
            partitions += relay.former_partitions(group, queue)
        places, fenced = relay.places(group, queue.queue, partitions)
        return list(places), fenced

    async def _send_to(
        self, operation: ops.Operation[..., Any, ops.Reply], target: GroupId, fields: Any, queue: Queue
    ) -> ops.Reply:
        if target != self._group.group:
            relayed = operation(**{**fields, "group": target, "placement": queue.placement})
            return await self._relay.call(relayed, self._call.request)
        if not machine_of(self._group).has_queue(queue.queue) or not self._group.leading:
            raise Moved
        with without_leader_hint():
            try:
                return cast("ops.Reply", await self._serve_here(self._call, fields))
            except Redirect as error:
                raise as_wire_error(error) from None


def _is_outdated(fields: ops.OfLeases, queue: Queue) -> bool:
    return (fields.get("placement") or 0) < queue.placement


def _remote_need(context: NodeContext, fields: ops.Lease) -> MemoryNeed:
    need = remote_delivery_need(
        context,
        fields["group"],
        fields["queue"],
        fields["subscription"],
        max_messages=fields["max_messages"],
        max_bytes=MAX_RECEIVE_BYTES,
    )
    return need._replace(least=need.wanted)  # The request is forwarded as it is.


class LeaseOperations:
    """Handles `lease`, `settle_leases` and `purge_leases`."""

    def __init__(self, context: NodeContext, stats: NodeStats, relay: RequestRelay, upkeep: SubscriptionUpkeep) -> None:
        self._upkeep = upkeep  # Completes or renews the subscription before a lease.
        self._relay = relay  # Reaches the partitions that have moved to other groups.
        self._context = context
        self._recent = OpenBatches()  # A cache of the batches last read.
        self._stats = stats

    @serves(ops.LEASE, remote_need=_remote_need)
    async def _lease(self, call: ServerCall, fields: ops.Lease) -> ops.Leased:
        return await self._serve(call, fields, self._lease_here, RelayedLeases.lease)

    @serves(ops.SETTLE_LEASES, check=lambda fields: _check_rows(fields["leases"]))
    async def _settle(self, call: ServerCall, fields: ops.SettleLeases) -> ops.Settled:
        return await self._serve(call, fields, self._settle_here, RelayedLeases.settle)

    @serves(ops.PURGE_LEASES)
    async def _purge(self, call: ServerCall, fields: ops.OfLeases) -> ops.PurgedLeases:
        return await self._serve(call, fields, _purge_here, RelayedLeases.purge)

    async def _serve(
        self,
        call: ServerCall,
        fields: _Fields,
        here: Callable[[ServerCall, _Fields], Awaitable[ops.Reply]],
        relayed: Callable[[RelayedLeases, _Fields], Awaitable[ops.Reply]],
    ) -> ops.Reply:
        group, queue = call.group, fields["queue"]
        check_in_service(self._context.metadata, group, queue)  # Refuses a standby queue.
        if self._relay.is_moving(group, queue):
            try:
                return await relayed(RelayedLeases(self._relay, call, here), fields)
            except QueueNotFound as error:
                call.fail(error)
        if not call.machine.has_queue(queue):
            known = call.metadata.queue_by_id(queue)
            if known is not None and known.state == "creating":
                raise Busy(f"queue {known.name!r} is being created")
            if known is not None and known.state != "deleting" and group.group in known.groups:
                # This node may have been deposed as the group's leader before the queue was created.
                raise Busy(f"queue {known.name!r} is not open in this replica", retry_after=0.1)
            raise QueueNotFound(f"queue {queue} was deleted, or is not in group {group.group}")
        return await here(call, fields)

    async def _lease_here(self, call: ServerCall, fields: ops.Lease) -> ops.Leased:
        self._stats.lease_activity.note(fields["queue"], fields["subscription"])
        await self._upkeep.prepare(call.group, fields["queue"], fields["subscription"])
        machine, visibility = call.machine, fields.get("visibility")
        # The group's first lease brings the key that signs the handles.
        key = b"" if machine.lease_key else self._context.environment.entropy.bits(128).to_bytes(16)
        # Repeating another user's request id yields nothing.
        user = call.request.user_id.to_bytes(4)
        command = TakeLeases(
            fields["queue"],
            fields["subscription"],
            fields["max_messages"],
            QUEUE_VISIBILITY if visibility is None else visibility,
            blake2b(fields["request_id"].encode(), digest_size=16, person=user).digest(),
            key,
        )
        if machine.has_nothing_to_lease(command):
            return self._leased(call, command, Leased(()))
        command = command._replace(max_messages=await _reserve(call, fields))
        reply = await call.propose(encode_take(command), Leased)
        # An empty response would tell the caller that the queue is empty.
        while reply.may_be_cut_short and not (call.request.is_cancelled or call.machine.has_nothing_to_lease(command)):
            reply = await call.propose(encode_take(command), Leased)
        # A client that leases for several workers states the messages per worker, so that they can be counted.
        if (share := lease_handles.share_of(fields["request_id"])) is not None:
            self._stats.lease_activity.note_shares(command.queue, reply.leases[share::share])
        if (client := call.request.client) is not None:
            self._stats.lease_activity.note_holder(command.queue, reply.leases, client)
        return self._leased(call, command, reply)

    def _leased(self, call: ServerCall, command: TakeLeases, reply: Leased) -> ops.Leased:
        group = call.group
        queue, name, machine = command.queue, command.subscription, machine_of(group)
        rows, deliveries = [], []
        runs: dict[PartitionNumber, list[Range]] = {}
        for partition, delivery, offset, count, deadline, first in reply.leases:
            key = machine.signing_key(queue, partition)
            handle = lease_handles.sign(lease_handles.LeaseHandle(queue, partition, delivery, offset), name, key)
            rows.append(lease_handles.ROW.pack(handle, first))
            one = requests.DeliveredRange(Offset(offset), Offset(offset + 1), count)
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
        queue_name = self._context.metadata.name_of(queue)
        if may_read_all(call.request, queue_name):
            batches = stored(group, tuple(reads), self._recent, call.request.response_room).batches
        else:
            shown = partial(shown_name, self._context, call.request.principal, queue_name)
            batches = only_delivered(group, tuple(reads), self._recent, queue_name, shown=shown).batches
        delivered = requests.Delivered(tuple(deliveries), batches)
        leased: ops.Leased = {"leases": b"".join(rows), "delivered": b"".join(requests.encode_delivered(delivered))}
        if any(each.delivery_count > 1 for each in reply.leases):
            leased["failures"] = list(reply.failures)
        return leased

    async def _settle_here(self, call: ServerCall, fields: ops.SettleLeases) -> ops.Settled:
        queue, name, machine = fields["queue"], fields["subscription"], call.machine
        rows = list(lease_handles.ROW.iter_unpack(fields["leases"]))
        results = [lease_handles.INVALID] * len(rows)
        changes = {
            position: LeaseChange(handle.partition, handle.delivery, handle.offset, action)
            for position, (data, action) in enumerate(rows)
            if (handle := _verified(machine, data, queue, name))
        }
        if not changes:
            return {"results": results}
        self._stats.lease_activity.note(queue, name)
        command = SettleLeases(queue, name, tuple(changes.values()))
        if fields.get("requeue"):
            for position, result in zip(changes, await _requeue(call, command), strict=True):
                results[position] = result
            return {"results": results}
        reply = await call.propose(encode_settle(command), LeasesSettled)
        for (position, change), result in zip(changes.items(), reply.results, strict=True):
            results[position] = OK if result == ACKED_LATE else result
            if results[position] == OK and change.action == lease_handles.ACK:
                self._stats.lease_activity.note_ended(queue, change.partition, change.delivery)
                self._stats.counts.settled(queue, PartitionNumber(change.partition), name, 1)
        return {"results": results}


async def _requeue(call: ServerCall, command: SettleLeases) -> list[str]:
    """End verified leases without counting a failure, and return the result of each.

    Only a NACK can do that, and it needs a session. This is rare, so it gets one of its own.
    """
    session = (await call.propose(encode_open_session(), SessionOpened)).session
    by = CommandSender(session, attachment=0, number=1, wanted=0)
    reply = await call.propose(encode_nack(by, items_of(command), count=False), object)
    await call.propose(encode_release(session, 0, goodbye=True))
    if not isinstance(reply, Settled):
        raise Busy(f"a partition of queue {command.queue} is moving; retry", reason="moving")
    ended = {delivery for _, _, delivery, _, _ in reply.stale}
    return [EXPIRED if change.delivery in ended else OK for change in command.changes]


async def _reserve(call: ServerCall, fields: ops.Lease) -> int:
    """Reserve memory before anything is leased. Returns the number of messages that it is for."""
    max_messages = fields["max_messages"]
    partitions = call.machine.partitions_of(fields["queue"])
    need = delivery_need(
        partitions, fields["subscription"], max_messages=max_messages, max_bytes=MAX_RECEIVE_BYTES, arriving_bytes=0
    )
    granted = await call.reserve(need)
    if granted >= need.wanted:
        return max_messages
    # The command has no limit in bytes.
    message_bytes = min(need.least, max((each.sizes.size_bound for each in partitions), default=1))
    return min(granted // message_bytes, max_messages)


async def _purge_here(call: ServerCall, fields: ops.OfLeases) -> ops.PurgedLeases:
    command = call.machine.lease_purge(fields["queue"], fields["subscription"])
    reply = await call.propose(encode_settle(command), LeasesSettled)
    return {"purged": reply.results.count(OK), "found": len(reply.results)}


def _check_rows(rows: bytes) -> None:
    if len(rows) % lease_handles.ROW.size:
        raise InvalidArgument(f"leases must consist of rows of {lease_handles.ROW.size} bytes")
    actions = [action for _, action in lease_handles.ROW.iter_unpack(rows)]
    if len({each == lease_handles.ACK for each in actions}) > 1 or min(actions, default=0) < lease_handles.ACK:
        raise InvalidArgument("leases must be either all acks or all visibility timeouts")


def _verified(machine: QueueMachine, data: bytes, queue: QueueId, name: str) -> lease_handles.LeaseHandle | None:
    """The handle, if this group signed it, or one that its partition was in before."""
    if handle := lease_handles.verify(data, queue, name, machine.lease_key):
        return handle
    keys = machine.lease_keys(queue, PartitionNumber(lease_handles.read(data).partition))
    return next(filter(None, (lease_handles.verify(data, queue, name, key) for key in keys)), None)
