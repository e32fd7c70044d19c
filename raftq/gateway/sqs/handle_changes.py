"""Coalesces concurrent SQS deletions, and concurrent visibility changes, into shared commands of the cluster.

A receipt handle is a raftq lease handle. The cluster applies a command's handles in order and gives each its own
result, so a stale or forged handle harms no other. An error concerns the user, the subscription or the partition.
Only requests with all three in common are coalesced, so none fails or waits because of another's partition.
"""

from collections.abc import Hashable, Sequence
from typing import NamedTuple

from raftq.base.coalescing import RequestCoalescer, SharedCall
from raftq.base.env.clock import RealClock
from raftq.base.limits import MAX_LEASES
from raftq.client.internal.external_deliveries import LeaseResult, origin_of
from raftq.gateway.clients import GatewayClient
from raftq.gateway.sqs.sqs_queue import SqsSubscription


class _LeaseChange(NamedTuple):
    """The handles of one request, to be deleted or given new visibility timeouts."""

    client: GatewayClient
    subscription: SqsSubscription
    handles: Sequence[str]
    timeouts: Sequence[int] | None
    """The new timeout of each handle, in seconds. None deletes the messages."""


class LeaseChanger:
    """Settles leases for the requests of one gateway worker. Its methods raise RaftqError."""

    def __init__(self) -> None:
        self._sharing = RequestCoalescer(_LeaseChangeSender(), RealClock(), in_bursts=True)

    async def delete(
        self, client: GatewayClient, subscription: SqsSubscription, handles: Sequence[str]
    ) -> list[LeaseResult]:
        return await self._change(_LeaseChange(client, subscription, handles, timeouts=None))

    async def set_timeouts(
        self, client: GatewayClient, subscription: SqsSubscription, handles: Sequence[str], timeouts: Sequence[int]
    ) -> list[LeaseResult]:
        return await self._change(_LeaseChange(client, subscription, handles, timeouts))

    async def _change(self, change: _LeaseChange) -> list[LeaseResult]:
        group = _batching_group_of(change)
        if group is None:
            return await _send(change)
        return await self._sharing.call(group, change)


def _batching_group_of(change: _LeaseChange) -> Hashable | None:
    """Return a key that is equal for changes which may share a command, or None if this one goes alone."""
    origins = set(map(origin_of, change.handles))
    if len(origins) != 1:
        return None
    subscription = change.subscription
    is_deletion = change.timeouts is None
    return change.client, subscription.queue.name, subscription.name, origins.pop(), is_deletion


async def _send(change: _LeaseChange) -> list[LeaseResult]:
    client, subscription, handles, timeouts = change
    queue = subscription.queue.name
    if timeouts is None:
        return await client.ack_leases(queue, handles, subscription=subscription.name)
    pairs = list(zip(handles, timeouts, strict=True))
    return await client.set_lease_timeouts(queue, pairs, subscription=subscription.name)


class _CommandCapacity:
    """Keeps a shared request within one command, so that it is applied as a whole or not at all."""

    def __init__(self) -> None:
        self._handles = 0

    def take(self, change: _LeaseChange, /) -> bool:
        if self._handles + len(change.handles) > MAX_LEASES:
            return False
        self._handles += len(change.handles)
        return True


class _LeaseChangeSender:
    """Sends lease changes alone or merged, for the client's generic request coalescing."""

    def new_capacity(self) -> _CommandCapacity:
        return _CommandCapacity()

    async def send_alone(self, change: _LeaseChange, _waited_us: int, /) -> list[LeaseResult]:
        return await _send(change)

    async def send_together(self, members: Sequence[SharedCall[_LeaseChange, list[LeaseResult]]], /) -> None:
        changes = [member.item for member in members]
        handles = [handle for change in changes for handle in change.handles]
        merged = changes[0]._replace(handles=handles)
        if merged.timeouts is not None:
            timeouts = [seconds for change in changes for seconds in change.timeouts or ()]
            merged = merged._replace(timeouts=timeouts)
        results = await _send(merged)
        start = 0
        for member in members:
            stop = start + len(member.item.handles)
            member.succeed(results[start:stop])
            start = stop
