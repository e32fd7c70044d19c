"""Relays requests for partitions that are moving or have moved, from the group that the client named.

A client's session exists in one Raft group. When a partition moves to another group, the old group relays
the session's requests to the new one. There a *guest session* stands in for it, and owns its deliveries. There is one
for each partition, which is opened on first use. During the move the partition is fenced: out of service in its old
group, and not yet open in the new one. A request is then retried for a short time.

The handlers send requests on with `RequestRelay`. The partition's present group serves `GuestOperations`, which open a
guest, report what it has received, abort its transaction and requeue its messages.

Rules:

1. A relayed request keeps its number and its user. The guest's stored reply makes a retry safe, and
   only the node that has the client's connection checks permissions and counts usage.
2. A relayed request is not relayed again. If its partition has moved on, it fails, and the sender retries.
3. Each attempt looks the partition up anew. After `HOLD_US` the client retries instead.
4. Whether the client is still the one attached to its session is checked when the request arrives. If that
   changes later, the client retries.
"""

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any, Final, NamedTuple, TypeVar

from raftq.base.backoff import Backoff
from raftq.base.ids import GroupId, PartitionNumber, QueueId, SessionId
from raftq.base.limits import SECOND, SESSION_EXPIRES_US
from raftq.base.observability.logs import logger
from raftq.base.security.permissions import NOBODY
from raftq.base.wire import errors, requests
from raftq.base.wire import operations as ops
from raftq.base.wire.errors import Moved, NotLeader
from raftq.base.wire.requests import Commit, Receive, Settle
from raftq.broker.metadata import Queue
from raftq.broker.queue import commands
from raftq.broker.queue.commands import CommandSender
from raftq.broker.queue.commands.move_commands import OpenGuest, encode_open_guest
from raftq.broker.queue.consuming.session_commands import CLOSED
from raftq.broker.queue.machine import QueueMachine
from raftq.broker.queue.moving.guests import guest_id, origin_of
from raftq.broker.queue.replies import SessionOpened
from raftq.broker.queue.state.sessions import Session, taken_over, unknown_session
from raftq.broker.queue.state.transit import VERIFIED
from raftq.broker.server.context import NodeContext, machine_of
from raftq.broker.server.handlers.delivered_batches import OpenBatches, only_delivered, shown_name
from raftq.broker.server.routing.dispatcher import serves
from raftq.broker.server.routing.node_calls import NodeCalls
from raftq.broker.server.routing.request import Request
from raftq.broker.server.routing.router import Router
from raftq.broker.server.routing.server_call import ServerCall
from raftq.broker.server.subscriptions.subscription_upkeep import SubscriptionUpkeep
from raftq.errors import Busy, InvalidArgument, QueueNotFound, RaftqError, SessionExpired
from raftq.log.host import Group
from raftq.log.machine import Buffer

_log = logger("raftq.server")

HOLD_US: Final = 1 * SECOND
"""How long a request waits for a fenced partition. A client gives each attempt several times as long."""

_BACKOFF_SECONDS: Final = Backoff(first=0.004, limit=0.05)
_TOUCH_US: Final = SESSION_EXPIRES_US // 10
_NO_DELIVERY: Final = 1 << 62
_UNREACHABLE: Final = "a partition has moved to a group that is not serving it yet; retry"

FAILURES: Final = (RaftqError, Moved)

Key = tuple[QueueId, PartitionNumber]
PartitionsByGroup = dict[GroupId, list[PartitionNumber]]
Result = TypeVar("Result")

_NO_ITEM: Final = ("default", 0, 0, 1)
"""A nack needs an item. No delivery has the id 0."""


class RelayCaller(NamedTuple):
    """The client's session that guests stand in for. `origin` identifies its cluster and group."""

    origin: int
    session: SessionId
    attachment: int
    """The number of the session's connection, which fences older ones."""
    owner: int
    """The id of the session's user."""


@contextmanager
def without_leader_hint() -> Iterator[None]:
    """Turns NotLeader into Busy: the client would take the hint for one about its own group."""
    try:
        yield
    except NotLeader:
        raise Busy(_UNREACHABLE) from None


class RequestRelay:
    """Locates moved partitions and sends requests to them. Its coroutines raise `FAILURES`."""

    def __init__(self, context: NodeContext, router: Router, calls: NodeCalls) -> None:
        self.context = context
        self.router = router
        self._calls = calls

    def serve(self, request: Request, work: Callable[[], Coroutine[Any, Any, None]]) -> None:
        """Run `work` in a task, for a handler of the data path. It responds to the request or raises its error."""

        async def run() -> None:
            try:
                await work()
            except Exception as error:
                if not isinstance(error, FAILURES):
                    _log.exception("request failed", kind=request.kind)
                if not request.is_answered:
                    request.fail(error)

        self._calls.spawn(run())

    def serve_command(
        self,
        group: Group,
        request: Request,
        by: Receive | Settle | Commit,
        work: Callable[[], Coroutine[Any, Any, None]],
    ) -> None:
        """Like `serve`, for a command that arrived while its client was the one attached to the session.

        The client may attach again while the command waits. It is then told to retry: after SessionExpired
        it might attach once more, which would fail its other waiting commands in turn.
        """

        def retry_if_overtaken(error: errors.WireError) -> errors.WireError:
            attachment = machine_of(group).attachment(by.session) or 0
            is_overtaken = by.attachment < attachment < CLOSED or not group.leading
            if isinstance(error, SessionExpired) and is_overtaken:
                return Busy("the session attached again while this waited", outcome="unknown")
            return error

        request.replace_error(retry_if_overtaken)
        self.serve(request, work)

    # --- Where partitions are -----------------------------------------------------------------

    def is_moving(self, group: Group, queue: QueueId) -> bool:
        """Whether partitions of an existing queue have moved, or are moving into or out of the group."""
        metadata, machine = self.context.metadata, machine_of(group)
        if queue in metadata.placements:
            return True
        # A transit is the group's record of a partition that is moving in or out, or has left.
        is_away = machine.transits and machine.away(queue)
        return bool(is_away) and metadata.group_of(queue, PartitionNumber(0)) is not None

    def locate(self, group: Group, queue: QueueId, partition: PartitionNumber) -> GroupId | None:
        """The group that serves a partition, as far as `group` knows; None if it was deleted.

        Raises: Busy while it is changing groups; QueueNotFound if it is in another cluster.
        """
        machine = machine_of(group)
        if machine.next_offset(queue, partition) is not None:
            return group.group
        found = self.context.metadata.group_of(queue, partition)
        transit = machine.transit(queue, partition)
        if transit is None or self.router.metadata().was_deleted(queue):
            return found
        if found is None:  # The group knows the partition, so this node's metadata lags.
            raise transit.error()
        # `destination` names another cluster. VERIFIED is a complete copy that is not in service yet.
        if transit.destination or transit.phase == VERIFIED or found == group.group:
            raise transit.error()
        return found

    def is_from(self, group: Group, queue: QueueId, partition: PartitionNumber) -> bool:
        """Whether a session of this group may use the partition because of a move."""
        homes = self.context.metadata.homes.get(queue, ())
        is_home = partition < len(homes) and homes[partition] == group.group
        return is_home or machine_of(group).transit(queue, partition) is not None

    def places(
        self, group: Group, queue: QueueId, partitions: Iterable[PartitionNumber]
    ) -> tuple[PartitionsByGroup, Busy | None]:
        """The partitions by group, and the error for those that are changing groups."""
        places: PartitionsByGroup = {}
        fenced = None
        for partition in dict.fromkeys(partitions):
            try:
                if (found := self.locate(group, queue, partition)) is not None:
                    places.setdefault(found, []).append(partition)
            except Busy as error:
                fenced = error
        return places, fenced

    def own_partitions(self, group: Group, queue: Queue) -> list[PartitionNumber]:
        """The partitions that the group has, or will have when the present step of a move ends."""
        machine = machine_of(group)
        found = {each.number for each in machine.partitions_of(queue.queue)}
        for number in machine.away(queue.queue):
            is_assigned = queue.groups[number : number + 1] == (group.group,)
            is_verified = machine.transits[queue.queue, number].phase == VERIFIED
            if is_assigned or is_verified:
                found.add(number)
        return sorted(found)

    def former_partitions(self, group: Group, queue: Queue) -> list[PartitionNumber]:
        """The partitions that a client may expect in the group because of a move."""
        numbers = map(PartitionNumber, range(len(queue.groups)))
        return [each for each in numbers if machine_of(group).transit(queue.queue, each) is not None]

    def queue(self, queue: QueueId) -> Queue:
        """Return the queue's row in the metadata. Raises: QueueNotFound."""
        if (found := self.router.metadata().queue_by_id(queue)) is None:
            raise deleted(queue)
        return found

    def origin(self, group: Group) -> int:
        return origin_of(self.context.host.identity.cluster, group.group)

    # --- Requests -----------------------------------------------------------------------------

    async def send(self, parent: Request, kind: int, *parts: Buffer) -> memoryview:
        """Send a request as the user of `parent`, and return the body of its response."""
        with without_leader_hint():
            return await self._calls.request_as(parent, kind, *parts)

    async def call(self, fields: ops.Call[ops.Reply], parent: Request | None = None) -> ops.Reply:
        """Call an operation as the user of `parent`, or else as this node."""
        with without_leader_hint():
            return await self._calls.call_as(parent, fields)

    async def retry(self, attempt: Callable[[], Awaitable[Result]]) -> Result:
        """Repeat an attempt while it is refused because of a fence or an election.

        Raises: Busy with the outcome "unknown" when time is up, so that the client keeps the command's number.
        """
        until, pauses = self.context.now() + HOLD_US, _BACKOFF_SECONDS.pauses()
        while True:
            try:
                return await attempt()
            except (Busy, Moved) as error:
                if isinstance(error, Busy) and error.outcome == "unknown":
                    raise
                if self.context.now() >= until:
                    cause = error if isinstance(error, Busy) else Busy(_UNREACHABLE)
                    raise Busy(str(cause), outcome="unknown", reason=cause.reason) from error
            await asyncio.sleep(next(pauses))

    # --- Guests -------------------------------------------------------------------------------

    def caller(self, group: Group, session: SessionId, attachment: int) -> RelayCaller:
        """Check a session as its own commands would, and keep it from expiring.

        Raises: SessionExpired, Busy.
        """
        if not group.leading:
            raise Busy(f"group {group.group} has a new leader", outcome="unknown")
        found = attached(group, session, attachment)
        if found.used + _TOUCH_US < group.raft.log_time():
            header = commands.encode_attach(session, attachment, _NO_DELIVERY)
            group.propose(header, b"", lambda *_: None, reserve=True)
        return RelayCaller(self.origin(group), session, attachment, found.owner)

    async def as_guest(
        self, caller: RelayCaller, target: GroupId, key: Key, send: Callable[[SessionId], Awaitable[Result]]
    ) -> Result:
        """Call `send` with the caller's guest in a partition, which is opened or attached if need be."""
        origin, session, attachment, owner = caller
        guest = guest_id(origin, session, *key)
        try:
            return await send(guest)
        except SessionExpired:
            opened = await self.call(
                ops.OPEN_GUEST(
                    group=target, queue=key[0], partition=key[1], origin=origin, session=session,
                    attachment=attachment, owner=owner,
                )
            )  # fmt: skip
        if opened["attachment"] > attachment:
            raise SessionExpired(f"another connection has taken over session {session}")
        try:
            return await send(guest)
        except SessionExpired as error:
            raise Moved from error  # The guest has left with its partition.

    def is_deleted(self, queue: QueueId) -> bool:
        found = self.router.metadata().queue_by_id(queue)
        if found is None:
            return self.router.metadata().was_deleted(queue)
        return found.state == "deleting"


def attached(group: Group, session: SessionId, attachment: int) -> Session:
    """Return the session. Raises: SessionExpired unless it exists and has not been attached anew since."""
    found = machine_of(group).session(session)
    if found is None:
        raise unknown_session(session)
    if found.attachment != attachment:
        raise taken_over(found, attachment)
    return found


def deleted(queue: QueueId) -> QueueNotFound:
    return QueueNotFound(f"queue {queue} was deleted")


class GuestOperations:
    """Handles `open_guest`, `survey_guests`, `abort_as_guest` and `release_guests`."""

    def __init__(self, relay: RequestRelay, upkeep: SubscriptionUpkeep) -> None:
        self._upkeep = upkeep
        self._relay = relay
        self._recent = OpenBatches()

    @serves(ops.OPEN_GUEST)
    async def _open(self, call: ServerCall, fields: ops.OpenGuest) -> ops.GuestOpened:
        # `origin` identifies the session's own group. `attachment` numbers its connection, to fence older ones.
        command = OpenGuest(
            fields["queue"], fields["partition"], fields["origin"], fields["session"],
            fields["attachment"], fields["owner"],
        )  # fmt: skip
        opened = await call.propose(encode_open_guest(command), SessionOpened)
        return {"attachment": call.machine.attachment(opened.session) or 0}

    @serves(ops.SURVEY_GUESTS)
    async def _report(self, call: ServerCall, fields: ops.SurveyGuests) -> ops.GuestSurvey:
        group, machine = call.group, call.machine
        queue, name = fields["queue"], fields["subscription"]
        asked = frozenset(fields["partitions"])
        for number in fields["partitions"]:
            error = machine.unavailable(queue, number)
            if error is not None and not error.retriable:
                call.fail(error)
        sessions = [each.id for each in machine.guests_of(fields["origin"], fields["session"])]
        if fields["origin"] == self._relay.origin(group):
            sessions.append(fields["session"])
        received = tuple(
            delivery
            for session in sessions
            for delivery in machine.received(session, fields["number"])
            if (delivery.queue, delivery.subscription) == (queue, name)
        )
        hosted = [each.number for each in machine.partitions_of(queue) if each.number in asked]
        # The partitions in which the subscription must first be created or renewed.
        missing = hosted if self._upkeep.needs(group, queue, name) else []
        delivered = []
        if received:
            # A node asks this, for a user who may have a grant on only the subscription.
            queue_name = call.context.metadata.name_of(queue)
            shown = partial(shown_name, call.context, NOBODY, queue_name)
            reply = only_delivered(group, received, self._recent, queue_name, shown=shown)
            delivered = requests.encode_delivered(reply, with_failures=True)
        return {
            "hosted": hosted,
            "ready": [each for each in machine.ready_in(queue, name) if each in asked],
            "missing": missing,
            "delivered": b"".join(delivered),
        }

    @serves(ops.ABORT_AS_GUEST)
    async def _abort(self, call: ServerCall, fields: ops.AbortAsGuest) -> ops.Aborted:
        """Abort a transaction by a nack under its command number, so that no attempt at it can be applied later."""
        queue, partition = fields["queue"], fields["partition"]
        by = CommandSender(fields["session"], fields["attachment"], fields["number"], fields["wanted"])
        owners = call.machine.owners
        allowed = (0, owners.session(fields["session"]))
        items = [
            (queue, partition, *each)
            for each in fields["items"]
            if owners.delivery(queue, partition, *each[:2]) in allowed
        ]
        items = items or [(queue, partition, *_NO_ITEM)]
        try:
            await call.propose(commands.encode_nack(by, items, count=False))
        except InvalidArgument:  # The number is taken.
            return {"aborted": False}
        return {"aborted": True}

    @serves(ops.RELEASE_GUESTS)
    async def _requeue(self, call: ServerCall, fields: ops.ReleaseGuests) -> ops.Empty:
        attachment, goodbye = fields["attachment"], fields["goodbye"]
        requeues = [
            call.submit(commands.encode_release(guest.id, attachment, goodbye=goodbye))
            for guest in call.machine.guests_of(fields["origin"], fields["session"])
        ]
        for requeue in requeues:
            if isinstance(error := await requeue, RaftqError):
                raise error
            _check_not_moving(call.machine, fields)
        if not requeues:
            _check_not_moving(call.machine, fields)
        return {}


def _check_not_moving(machine: QueueMachine, fields: ops.ReleaseGuests) -> None:
    """Refuse with Busy if one of the partitions is moving on, and has taken its guests along."""
    for queue, partition in fields["partitions"]:
        if isinstance(error := machine.unavailable(queue, PartitionNumber(partition)), Busy):
            raise error
