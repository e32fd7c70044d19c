"""Releases the deliveries that a queue has brought from another cluster, for the client that holds them."""

from raftq.errors import InvalidArgument, QueueNotFound, RaftqError
from raftq.host import Group, LogPosition
from raftq.ids import ClusterId, GroupId, SessionId
from raftq.queue import commands
from raftq.queue.moving.guests import origin_of
from raftq.queue.state.sessions import Session
from raftq.server.context import machine_of
from raftq.server.handlers.relay.sending import Relay
from raftq.server.routing.answering import answer_with
from raftq.server.routing.request import Request
from raftq.wire import operations as ops


def release_imported(
    relay: Relay, request: Request[ops.ImportedReleased], fields: ops.ReleaseImported
) -> None:
    if (group := relay.router.lead_or_forward(request, fields["group"])) is None:
        return
    if relay.context.metadata.queue(fields["name"]).queue != fields["id"]:
        raise QueueNotFound(f"queue {fields['name']!r} was deleted and created again")
    try:
        cluster = ClusterId(int.from_bytes(bytes.fromhex(fields["cluster"])))
    except ValueError:
        raise InvalidArgument("cluster is a cluster's id: 32 hexadecimal digits") from None
    if any(each[0] >> 32 for each in fields["sessions"]):
        raise InvalidArgument("sessions is a list of [group, session]")
    left = 0

    def released(reply: object, _position: LogPosition | None) -> None:
        nonlocal left
        left -= 1
        if request.is_answered:
            return
        if isinstance(reply, RaftqError):
            request.fail(reply)
        elif left <= 0:
            hosted = list(machine_of(group).partitions_of(fields["id"]))
            request.answer_map({"partitions": len(hosted)})

    def release(_reply: object, _position: LogPosition) -> None:
        nonlocal left
        guests = _guests(group, cluster, fields, request.user_id)
        left = len(guests)
        for guest in guests:
            header = commands.encode_release(guest.id, guest.attachment, goodbye=fields["goodbye"])
            group.propose(header, b"", released, reserve=True)
        if not guests:
            released(None, None)

    group.read(answer_with(request, release))


def _guests(
    group: Group, cluster: ClusterId, fields: ops.ReleaseImported, user: int
) -> list[Session]:
    """An import clears a guest's owner, so whoever may receive can settle its deliveries anyway."""
    machine = machine_of(group)
    found = {
        each.id: each
        for source, session in fields["sessions"]
        for each in machine.guests_of(origin_of(cluster, GroupId(source)), SessionId(session))
        if each.guest and each.guest.queue == fields["id"] and each.owner in (0, user)
    }
    return list(found.values())
