"""Requeues a client's unacknowledged messages after their queue has moved here from another cluster.

The queue arrives with its deliveries, which belong to guest sessions that stand in for the sessions of the
former cluster. The client names those sessions, since this cluster never had its connection.
"""

from raftq.base.ids import ClusterId, GroupId, SessionId
from raftq.base.wire import operations as ops
from raftq.broker.queue import commands
from raftq.broker.queue.machine import QueueMachine
from raftq.broker.queue.moving.guests import origin_of
from raftq.broker.queue.state.sessions import Session
from raftq.broker.server.routing.dispatcher import serves
from raftq.broker.server.routing.server_call import ServerCall
from raftq.errors import InvalidArgument, QueueNotFound, RaftqError


@serves(ops.RELEASE_IMPORTED)
async def requeue_imported(call: ServerCall, fields: ops.ReleaseImported) -> ops.ImportedReleased:
    if call.queue(fields["name"]).queue != fields["id"]:
        raise QueueNotFound(f"queue {fields['name']!r} was deleted and created again")
    try:
        cluster = ClusterId(int.from_bytes(bytes.fromhex(fields["cluster"])))
    except ValueError:
        raise InvalidArgument("cluster is a cluster's id: 32 hexadecimal digits") from None
    if any(each[0] >> 32 for each in fields["sessions"]):
        raise InvalidArgument("sessions is a list of [group, session]")
    await call.read()
    goodbye = fields["goodbye"]
    requeues = [
        call.submit(commands.encode_release(guest.id, guest.attachment, goodbye=goodbye))
        for guest in _guests(call.machine, cluster, fields, call.request.user_id)
        if _may_settle(call, fields["name"], guest)
    ]
    for requeue in requeues:
        if isinstance(error := await requeue, RaftqError):
            raise error
    return {"partitions": len(list(call.machine.partitions_of(fields["id"])))}


def _may_settle(call: ServerCall, queue: str, guest: Session) -> bool:
    """Whether the caller may receive from every subscription in which the guest has deliveries.

    A guest may have no owner, so without this a subscription's user could requeue another's messages.
    """
    user = call.request.principal
    if not call.request.user_id or user.may("receive", queue):
        return True
    held = call.machine.owners.subscriptions_held(guest)
    return bool(held) and all(user.may("receive", queue, each) for each in held)


def _guests(machine: QueueMachine, cluster: ClusterId, fields: ops.ReleaseImported, user: int) -> list[Session]:
    """Return the guests of the named sessions that are this user's or have no owner.

    An import clears a guest's owner, so whoever may receive can settle its deliveries anyway.
    """
    found = {
        each.id: each
        for source, session in fields["sessions"]
        for each in machine.guests_of(origin_of(cluster, GroupId(source)), SessionId(session))
        if each.guest and each.guest.queue == fields["id"] and each.owner in (0, user)
    }
    return list(found.values())
