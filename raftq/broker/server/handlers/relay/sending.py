"""Sends a client's request on to the group that its partition has moved to. The other relay modules use it.

The client's session stays in the group that it addressed. In the partition's new group a *guest session*
stands in for it, and is opened on first use. During the move itself the partition is fenced: no group serves
it, and the request is retried for a short time.
"""

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Iterator
from contextlib import contextmanager
from typing import Any, Final, NamedTuple, TypeVar

from raftq.base.backoff import Backoff
from raftq.base.ids import GroupId, PartitionNumber, QueueId, SessionId
from raftq.base.limits import SECOND, SESSION_EXPIRES_US
from raftq.base.observability.logs import logger
from raftq.base.wire import errors
from raftq.base.wire import operations as ops
from raftq.base.wire.errors import Moved, NotLeader
from raftq.base.wire.requests import Receive, Settle
from raftq.base.wire.transactions import Commit
from raftq.broker.metadata import Queue
from raftq.broker.queue import commands
from raftq.broker.queue.consuming.session_commands import CLOSED
from raftq.broker.queue.moving.guests import guest_id, origin_of
from raftq.broker.queue.state.sessions import Session, taken_over, unknown_session
from raftq.broker.queue.state.transit import VERIFIED
from raftq.broker.server.context import NodeContext, machine_of
from raftq.broker.server.routing.calls import NodeCalls
from raftq.broker.server.routing.request import Request
from raftq.broker.server.routing.router import Router
from raftq.errors import Busy, QueueNotFound, RaftqError, SessionExpired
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
