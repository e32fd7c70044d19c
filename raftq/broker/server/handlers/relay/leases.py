"""Relays the operations on leases (SQS-style deliveries) to the groups that a queue's partitions have moved to.

Leases have no session, so they need no guest sessions. A request's `placement` is the version of the
partitions' assignment to groups that its sender knows. A request that has one, as every relayed request
does, is served from its group's own partitions only. A settlement or a purge without one follows the partitions
that have left the group. A lease fails with Moved unless its placement is current.
"""

from collections.abc import Awaitable, Callable
from typing import Any, cast

from xxhash import xxh3_64_intdigest

from raftq.base.ids import GroupId, PartitionNumber
from raftq.base.limits import MAX_LEASES
from raftq.base.wire import leases
from raftq.base.wire import operations as ops
from raftq.base.wire.errors import Moved
from raftq.broker.metadata import Queue
from raftq.broker.server.context import machine_of
from raftq.broker.server.handlers.dispatch import NOTHING
from raftq.broker.server.handlers.relay.sending import RequestRelay, without_leader_hint
from raftq.broker.server.routing.request import as_wire_error
from raftq.broker.server.routing.server_call import ServerCall
from raftq.errors import Busy
from raftq.log.host import Redirect

Serve = Callable[[ServerCall, Any], Awaitable[Any]]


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
        data, size = fields["leases"], leases.ROW.size
        left = {at // size: data[at : at + size] for at in range(0, len(data), size)}
        results = [leases.INVALID] * len(left)

        async def attempt() -> None:
            queue = self._relay.queue(fields["queue"])
            by_group: dict[GroupId, list[int]] = {}
            for position, row in left.items():
                handle = leases.read(row)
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
