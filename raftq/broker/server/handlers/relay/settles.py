"""Relays the items of a SETTLE (acks, nacks, extensions) whose partitions have moved to other groups.

`handlers/settle.py` first applies the request in the session's own group. What is left is sent to each
partition's present group, under the guest session that stands in for the client's there.
"""

from functools import partial

from raftq.base.ids import PartitionNumber, SessionId
from raftq.base.task_groups import finish_all
from raftq.base.wire import requests
from raftq.base.wire.frames import FrameKind
from raftq.base.wire.requests import Settle, SettleItem
from raftq.broker.queue.replies import PartlySettled, Settled
from raftq.broker.server.context import machine_of
from raftq.broker.server.handlers.relay.sending import RequestRelay, deleted
from raftq.broker.server.routing.request import Request
from raftq.errors import QueueNotFound
from raftq.log.host import Group


def away_partitions(
    relay: RequestRelay, group: Group, settle: Settle, reply: Settled | PartlySettled
) -> list[PartitionNumber]:
    """The partitions whose items the group could not settle itself."""
    away = [partition for _, partition in reply.away] if isinstance(reply, PartlySettled) else []
    # Stale ranges are no longer in their delivery. `homes` has the queues whose partitions have moved.
    if reply.stale and settle.queue in relay.context.metadata.homes:
        # A queue that was colocated with a moved one has never been in its home, where a transaction that
        # holds an earlier message may have received from it.
        for partition in dict.fromkeys(each[1] for each in reply.stale):
            is_absent = machine_of(group).next_offset(settle.queue, partition) is None
            if is_absent and relay.is_from(group, settle.queue, partition):
                away.append(partition)
    return away


async def settle_away(
    relay: RequestRelay, group: Group, request: Request, settle: Settle, away: list[PartitionNumber]
) -> list[SettleItem]:
    """Settle the items in the partitions `away`, and return their stale ranges."""
    by_partition: dict[PartitionNumber, list[SettleItem]] = {partition: [] for partition in away}
    for item in settle.items:
        if item.partition in by_partition:
            by_partition[item.partition].append(item)
    if settle.action == requests.ACK:
        settle = settle._replace(time_us=0)  # A CANCEL could not end the wait for another entry.
    parts = [settle._replace(items=tuple(items)) for items in by_partition.values()]
    gone: dict[PartitionNumber, QueueNotFound] = {}

    async def send(part: Settle) -> tuple[SettleItem, ...]:
        try:
            return await relay.retry(partial(_attempt, relay, group, request, part))
        except QueueNotFound as error:
            gone[part.items[0].partition] = error
            return ()

    stale = await finish_all(map(send, parts))
    if gone:  # A federated client sends only these items to the queue's new cluster.
        failed = tuple(at for at, item in enumerate(settle.items) if item.partition in gone)
        first = gone[min(gone)]
        raise QueueNotFound(str(first), failed=failed, reason=first.reason)
    return [item for some in stale for item in some]


async def _attempt(relay: RequestRelay, group: Group, request: Request, settle: Settle) -> tuple[SettleItem, ...]:
    key = (settle.queue, settle.items[0].partition)

    async def send(guest: SessionId) -> tuple[SettleItem, ...]:
        assert target is not None
        parts = requests.encode_settle(settle._replace(group=target, session=guest))
        body = await relay.send(request, FrameKind.SETTLE, *parts)
        return requests.decode_settled(body).stale

    try:
        if (target := relay.locate(group, *key)) is None:
            raise deleted(settle.queue)
        caller = relay.caller(group, settle.session, settle.attachment)
        return await relay.as_guest(caller, target, key, send)
    except QueueNotFound:
        if relay.is_deleted(settle.queue):
            return settle.items
        raise
