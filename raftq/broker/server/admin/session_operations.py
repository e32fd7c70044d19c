"""Serves the operations that open a consumer's session or a producer in one group, or reattach a session.

Both are a client's identity in the group's state machine, which makes its retries safe. In a secured cluster
each gets the calling user as its owner.

A queue group cannot read the metadata. So what a state machine needs to know about the user who creates a session, a
producer or a queue, such as the user's quota, is put into the command itself.
"""

from collections.abc import Iterator
from typing import Literal

from raftq.base.ids import Offset
from raftq.base.security.account_rows import SecurityTables
from raftq.base.wire import operations as ops
from raftq.broker.queue import commands
from raftq.broker.queue.administration.owners import OwnerLookup
from raftq.broker.queue.commands.core import DELETED_USERS_MAX, Tenant, encode_claim, encode_open_as
from raftq.broker.queue.replies import Attached, Delivery, ProducerOpened, SessionOpened
from raftq.broker.queue.state.tenants import forwarding_owner
from raftq.broker.server.routing.dispatcher import serves
from raftq.broker.server.routing.request import Request
from raftq.broker.server.routing.server_call import ServerCall
from raftq.errors import Busy

Table = Literal["sessions", "producers"]

HELD_RANGES_MAX = 5_000
"""The number of delivery ranges in the response to `attach`."""


def creator_of(request: Request) -> str:
    """The name to record for what a request creates: empty without users.

    Raises: Busy.
    """
    if not request.user_id:
        return ""
    if request.principal.name is None:
        raise Busy("the user is missing from this node's metadata; retry", retry_after=0.1)
    return request.principal.name


def tenant_of(directory: SecurityTables, owners: OwnerLookup, user: int, table: Table) -> Tenant:
    """Return the user's quota for `table`, and the owners of rows in it who have been deleted.

    An id that is too new for this node to know counts as alive.
    """
    names = {account.id: account.name for account in directory.accounts.values()}
    row = directory.quotas.get(f"user:{names[user]}") if user in names else None
    present = owners.of_sessions() if table == "sessions" else owners.of_named_producers()
    next_user = directory.security.next_user
    deleted = [each for each in present if each not in names and each < next_user and each != user]
    return Tenant(user, getattr(row, table) if row else 0, tuple(deleted[:DELETED_USERS_MAX]))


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
