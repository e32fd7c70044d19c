"""Serves the operations that open a consumer's session or a producer in one group, or reattach a session.

Both are a client's identity in the group's state machine, which makes its retries safe. In a secured cluster
each gets the calling user as its owner.
"""

from collections.abc import Iterator

from raftq.base.ids import Offset
from raftq.base.wire import operations as ops
from raftq.broker.queue import commands
from raftq.broker.queue.commands.claim import encode_claim
from raftq.broker.queue.commands.tenant import encode_open_as
from raftq.broker.queue.replies import Attached, Delivery, ProducerOpened, SessionOpened
from raftq.broker.queue.state.tenants import forwarding_owner
from raftq.broker.server.admin.tenants import Table, tenant_of
from raftq.broker.server.routing.dispatcher import serves
from raftq.broker.server.routing.server_call import ServerCall

HELD_RANGES_MAX = 5_000
"""The number of delivery ranges in the response to `attach`."""


@serves(ops.OPEN_SESSION)
async def _open_session(call: ServerCall, _fields: ops.GroupRequest) -> ops.Session:
    header = _opening_for(call, call.request.user_id, "sessions", commands.encode_open_session())
    opened = await call.propose(header, SessionOpened)
    # The attachment rises each time that the session is bound to a new connection, and fences older ones.
    return {"session": opened.session, "attachment": 0}


@serves(ops.ATTACH)
async def _attach(call: ServerCall, fields: ops.Attach) -> ops.Attached:
    header = commands.encode_attach(fields["session"], fields["attachment"], fields["last_seen"])
    user, owner = call.request.user_id, call.machine.owners.session(fields["session"])
    attached = await call.propose(header, Attached)
    if user and user != owner:
        await call.propose(encode_claim(user, attached.session))
    return {
        "attachment": attached.attachment,
        # The session's deliveries that are still unacknowledged.
        "held": [
            {
                "delivery": each.delivery,
                "queue": each.queue,
                "partition": each.partition,
                "subscription": each.subscription,
                "deadline": each.deadline,
                "ranges": [(Offset(start), Offset(stop), count) for start, stop, count in each.ranges],
            }
            for each in _first_ranges(attached.held)
        ],
    }


@serves(ops.OPEN_PRODUCER)
async def _open_producer(call: ServerCall, fields: ops.OpenProducer) -> ops.ProducerState:
    return await _open_as(call, call.request.user_id, fields)


@serves(ops.OPEN_NODE_PRODUCER)  # The producer with which a node forwards dead letters.
async def _open_forwarder(call: ServerCall, fields: ops.OpenForwarder) -> ops.ProducerState:
    return await _open_as(call, forwarding_owner(fields.get("user", 0)), fields)


async def _open_as(call: ServerCall, owner: int, fields: ops.OpenProducer) -> ops.ProducerState:
    header = commands.encode_open_producer(
        *call.partition,
        fields["producer"],
        epoch=fields["epoch"],
        opener=fields["opener"],  # A random number that tells a retry from another client.
        min_sequence=fields.get("min_sequence") or 0,
    )
    header = _opening_for(call, owner, "producers", header)
    reply = await call.propose(header, ProducerOpened)
    state: ops.ProducerState = {
        "opened": reply.opened,
        "epoch": reply.epoch,
        "last_sequence": reply.last_sequence,
        "last_offset": reply.last_offset,
    }
    # The partition may have forgotten storing a producer's batches with times up to `evicted_time`.
    return state | {"evicted_time": reply.evicted_time} if reply.evicted_time >= 0 else state


def _opening_for(call: ServerCall, owner: int, table: Table, header: bytes) -> bytes:
    """Wrap a command that opens a session or producer, so that `owner` owns it, under that user's quota."""
    if not owner:
        return header
    tenant = tenant_of(call.metadata.directory, call.machine.owners, owner, table)
    return encode_open_as(tenant, header)


def _first_ranges(deliveries: tuple[Delivery, ...]) -> Iterator[Delivery]:
    """The deliveries that fit a response. The rest are redelivered after their visibility timeout."""
    ranges = 0
    for delivery in deliveries:
        ranges += len(delivery.ranges)
        if ranges > HELD_RANGES_MAX:
            return
        yield delivery
