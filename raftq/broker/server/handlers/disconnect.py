"""Requeues a client's unacknowledged messages after its connection closes.

The node that had the socket sends a RELEASE command to the group's leader. The command names the
`attachment`, a number that rises whenever a client attaches its session to a connection, so it does nothing
if the client has reattached. After about 5 s of failed attempts the node gives up, and the visibility timeout
requeues the messages instead.

No client can reattach while its group has no leader. So a new leader first gives clients as much
time as a lost connection does, and the RELEASE is retried meanwhile.

In partitions that have moved to other groups, the messages belong to guest sessions (`move_relay.py`). They are
requeued after the session's own. A queue that has moved here from another cluster brings its deliveries under guest
sessions too. The client names the sessions that those stand in for, since this cluster never had its connection.
"""

from asyncio import TimerHandle
from collections.abc import Callable, Iterable
from functools import partial

from raftq.base.ids import ClusterId, GroupId, PartitionNumber, SessionId
from raftq.base.limits import REQUEUE_DELAY_US
from raftq.base.task_groups import finish_all
from raftq.base.wire import operations as ops
from raftq.base.wire.errors import WireError
from raftq.broker.queue import commands
from raftq.broker.queue.consuming.session_commands import CLOSED
from raftq.broker.queue.machine import QueueMachine
from raftq.broker.queue.moving.guests import origin_of
from raftq.broker.queue.state.sessions import Session
from raftq.broker.server.context import NodeContext, machine_of
from raftq.broker.server.handlers.move_relay import Key, RequestRelay
from raftq.broker.server.routing.dispatcher import serves
from raftq.broker.server.routing.node_calls import NodeCalls
from raftq.broker.server.routing.server_call import ServerCall
from raftq.errors import Busy, InvalidArgument, QueueNotFound, RaftqError
from raftq.log.host import Group

_ATTEMPTS = 20
_PAUSE_SECONDS = 0.25


async def requeue_guests(relay: RequestRelay, group: Group, fields: ops.Release) -> None:
    """Requeue the guests' messages of a session whose RELEASE was just applied, if it can have any guests."""
    if left := dict.fromkeys(_partitions(relay, group, fields)):
        await relay.retry(partial(_attempt, relay, group, fields, left))


def _partitions(relay: RequestRelay, group: Group, fields: ops.Release) -> list[Key]:
    """The partitions in which a session of this group may have guests."""
    machine = machine_of(group)
    found = [(each.queue, each.number) for each in machine.transits.values()]
    for guest in machine.guests_of(relay.origin(group), fields["session"]):
        assert guest.guest is not None
        found.append((guest.guest.queue, guest.guest.partition))
    metadata = relay.context.metadata
    for queue, homes in metadata.homes.items():
        for partition, home in enumerate(homes):
            if home == group.group != metadata.group_of(queue, PartitionNumber(partition)):
                found.append((queue, PartitionNumber(partition)))
    return found


async def _attempt(relay: RequestRelay, group: Group, fields: ops.Release, left: dict[Key, None]) -> None:
    # Guests learn that the client has reconnected (a new attachment) only when they are used.
    attachment = machine_of(group).attachment(fields["session"])
    if attachment is not None and fields["attachment"] < attachment < CLOSED:
        return
    targets: dict[GroupId | None, list[Key]] = {}
    fenced: Busy | None = None
    for key in left:
        try:
            targets.setdefault(relay.locate(group, *key), []).append(key)
        except Busy as error:
            fenced = error
        except QueueNotFound:
            continue  # Another cluster has it, where the visibility timeout requeues its messages.

    async def requeue_in(target: GroupId, keys: list[Key]) -> None:
        await relay.call(
            ops.RELEASE_GUESTS(
                group=target, origin=relay.origin(group), session=fields["session"],
                attachment=fields["attachment"], goodbye=fields["goodbye"], partitions=keys,
            )
        )  # fmt: skip
        for key in keys:
            del left[key]

    await finish_all(requeue_in(target, keys) for target, keys in targets.items() if target is not None)
    if fenced is not None:
        raise fenced


class DisconnectHandler:
    """Sends and retries RELEASE commands."""

    def __init__(self, context: NodeContext, calls: NodeCalls, relay: RequestRelay) -> None:
        self._relay = relay
        self._context = context
        self._calls = calls
        self._timers: set[TimerHandle] = set()
        self._led_since: dict[GroupId, int] = {}
        context.events.led.listen(self._led)
        context.events.closed.listen(self._stop)

    def _led(self, group: Group) -> None:
        self._led_since[group.group] = self._context.now()

    def _stop(self) -> None:
        """Cancel the pending requeues and their retries."""
        for timer in self._timers:
            timer.cancel()
        self._timers.clear()

    def reattach_us(self, groups: Iterable[int]) -> int:
        """How long a client has to attach its sessions again, which takes a handshake and a commit."""
        needed = [node for group in groups for node in self._calls.needed_by(GroupId(group))]
        return REQUEUE_DELAY_US + 2 * self._context.host.delays.commit_us(needed)

    def has_ended(self, group: int, session: int, newer: int) -> bool:
        """Whether `session` is known to have nothing left to requeue.

        Session ids ascend with the log, so a replica that has a `newer` one has seen this one open.
        """
        replica = self._context.host.groups.get(GroupId(group))
        if replica is None or session >= newer:
            return False
        exists = machine_of(replica).session_exists
        return exists(SessionId(newer)) and not exists(SessionId(session))

    def later(self, seconds: float, callback: Callable[[], None]) -> None:
        """Call `callback` after `seconds`, unless the node has stopped."""

        def due() -> None:
            self._timers.discard(timer)
            callback()

        if not self._context.stopped:
            timer = self._context.loop.call_later(seconds, due)
            self._timers.add(timer)

    def requeue(self, group: int, session: int, attachment: int, *, goodbye: bool) -> None:
        """Requeue the session's messages, unless it has a newer attachment."""
        # With `goodbye` the client has left for good, and the session is closed too.
        fields = ops.RELEASE(group=GroupId(group), session=SessionId(session), attachment=attachment, goodbye=goodbye)
        self._send(fields, _ATTEMPTS)

    def _send(self, fields: ops.Call[ops.Empty], attempts: int) -> None:
        def answered(reply: object) -> None:
            if isinstance(reply, WireError) and attempts > 1:
                self.later(_PAUSE_SECONDS, lambda: self._send(fields, attempts - 1))

        if not self._context.stopped:
            self._calls.send(fields, answered)

    @serves(ops.CLOSE_SESSION)
    async def _close_session(self, call: ServerCall, fields: ops.OfSession) -> ops.Empty:
        return await self._requeue(call, {**fields, "goodbye": True})

    @serves(ops.RELEASE)
    async def _requeue(self, call: ServerCall, fields: ops.Release) -> ops.Empty:
        """Propose the RELEASE without awaiting first, which keeps its order with the session's commands."""
        number, goodbye = call.group.group, bool(fields["goodbye"])
        is_new = self._context.now() < self._led_since.get(number, 0) + self.reattach_us([number])
        if is_new and not goodbye:
            raise Busy(f"group {number} has a new leader, and its clients may still reattach")
        header = commands.encode_release(fields["session"], fields["attachment"], goodbye=goodbye)
        await call.propose(header)
        # Guests stand in for the session in the groups that its partitions have moved to.
        await requeue_guests(self._relay, call.group, fields)
        return {}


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
