"""Gives the handler of a CONTROL operation (any request outside the data path) its tools for one request.

With its `ServerCall` a handler can move to a group's leader, make a linearizable read, propose commands to a
queue group or to the metadata, and wait for their effect. `dispatcher.py` creates one for each request.

Only a metadata command that changes something enters the log. A rejected or duplicate command gets its
reply from the applied state, after a linearizable read. A command that affects other groups (create, delete) gets its
response once they have applied it: the metadata leader waits until the queue's state in the metadata shows that.

Handlers that must not overlap take `KeyedLocks`. Those that read a log in bulk, such as exports, are rate-limited by a
`ReadBudget`.
"""

import asyncio
from asyncio import TimerHandle
from collections import Counter
from collections.abc import AsyncIterator, Callable, Hashable, Sequence
from contextlib import asynccontextmanager
from functools import partial
from typing import Any, Final, Generic, NamedTuple, NoReturn, TypeVar

from raftq.base.ids import METADATA_GROUP, GroupId, PartitionNumber, QueueId
from raftq.base.limits import SECOND
from raftq.base.wire import operations as ops
from raftq.base.wire.errors import NotLeader
from raftq.base.wire.frames import FrameKind
from raftq.broker.metadata import Command, MetadataMachine, Queue, encode
from raftq.broker.metadata.tables import DraftTables
from raftq.broker.queue.machine import QueueMachine
from raftq.broker.server.context import NodeContext, machine_of
from raftq.broker.server.response_memory import MemoryNeed
from raftq.broker.server.routing.eager_tasks import EagerSignal
from raftq.broker.server.routing.metadata_confirmation import LISTING_SECONDS, LOOKUP_SECONDS, MetadataFreshness
from raftq.broker.server.routing.node_calls import NodeCalls
from raftq.broker.server.routing.request import Request
from raftq.broker.server.routing.router import Router
from raftq.errors import Busy, QueueNotFound, RaftqError
from raftq.log import raft
from raftq.log.host import Done, Group, LogPosition
from raftq.log.host.background import CatchUpShare
from raftq.log.machine import Buffer

_WAIT_SECONDS: Final = 2.0
"""How long a request waits for its change to take effect before it fails with Busy, at least."""

LEADERLESS: Final = (
    "the change is in progress, but one of its groups has no leader yet; see `raftq cluster status`, then retry"
)

_Reply = TypeVar("_Reply")
_Rest = Sequence[raft.Command]
"""Further commands for the same entry."""

_Key = TypeVar("_Key", bound=Hashable)


class ChangeFilter:
    """Keeps commands that change nothing out of the log."""

    def __init__(self) -> None:
        self._draft: DraftTables | None = None
        """The state after the proposals in flight, if any. Replies never come from it."""
        self._deferred: list[Callable[[], None]] = []
        """Run when the newest proposal has finished."""

    def submit(self, leader: Group, header: bytes, done: Done) -> None:
        """Propose the command if it changes the metadata. Either way `done` gets its reply."""
        draft = self._draft or _draft_of(leader)
        if draft.attempt(header).is_change:
            self._append(leader, header, done, draft)
        elif self._draft is not None:
            self._deferred.append(partial(self._confirm, leader, header, done))
        else:
            self._confirm(leader, header, done)

    def _append(self, leader: Group, header: bytes, done: Done, draft: DraftTables) -> None:
        deferred: list[Callable[[], None]] = []
        self._draft, self._deferred = draft, deferred

        def finished(reply: object, position: LogPosition | None) -> None:
            if self._deferred is deferred:
                self._draft = None
            for confirm in deferred:
                confirm()
            done(reply, position)

        leader.propose(header, b"", finished, reserve=True)

    def _confirm(self, leader: Group, header: bytes, done: Done) -> None:
        """Evaluate a command that seemed to change nothing again, after a linearizable read.

        This node may be a stale leader.
        """

        def confirmed(error: object, position: LogPosition | None) -> None:
            if isinstance(error, RaftqError):
                done(error, None)
                return
            draft = _draft_of(leader)
            outcome = draft.attempt(header)
            if outcome.is_change:
                self._append(leader, header, done, draft)
            else:
                done(outcome.reply, position)

        leader.read(confirmed)


def _draft_of(leader: Group) -> DraftTables:
    assert isinstance(leader.machine, MetadataMachine)
    return leader.machine.draft()


class MetadataWaiters:
    """The requests on the metadata leader that wait for a condition of the metadata."""

    def __init__(self, context: NodeContext) -> None:
        self._context = context
        self._waiting: dict[EagerSignal[RaftqError | None], Callable[[], object]] = {}
        context.events.metadata_changed.listen(self._check)
        context.events.deposed.listen(self._deposed)

    async def until(self, request: Request, condition: Callable[[], object], late: str) -> None:
        """Wait until `condition` is true.

        Raises: Busy with the message `late` after a timeout; Redirect if this node loses the leadership.
        """
        if condition():
            return
        ended = EagerSignal[RaftqError | None](loop=self._context.loop)
        give_up = partial(ended.set, Busy(late, outcome="unknown", retry_after=0.5))
        timer = self._context.host.delays.call_after(_WAIT_SECONDS, give_up)
        self._waiting[ended], request.on_cancel = condition, give_up
        try:
            if error := await ended:
                raise error
        finally:
            del self._waiting[ended]
            request.on_cancel = None
            timer.cancel()

    def _check(self) -> None:
        for ended, condition in list(self._waiting.items()):
            if condition():
                ended.set(None)

    def _deposed(self, group: Group) -> None:
        if group.group == METADATA_GROUP:
            for ended in list(self._waiting):
                ended.set(group.redirect(applied=True))


class HandedOver(BaseException):
    """Ends a handler whose request needs no reply from it: it is forwarded, parked or has its response.

    Like CancelledError it is no Exception, so that a handler cannot catch it by accident.
    """


class CallDependencies(NamedTuple):
    """What all calls of a node use."""

    context: NodeContext
    router: Router
    cluster: NodeCalls
    changes: ChangeFilter
    waiters: MetadataWaiters
    freshness: MetadataFreshness


class ServerCall:
    """One request that is being served.

    `read`, `propose`, `write` and `change` resume in the group's Ready loop, and `until` right after it.
    Up to its next `await`, the handler sees the state exactly as its entry left it. Any other `await`
    resumes in a later loop iteration, when the state may have changed and the leadership be lost.
    Nothing runs between a check and a proposal that have no `await` between them.
    """

    group: Group
    """The group that this node leads, as the operation's executor or after `lead`."""
    partition = (QueueId(0), PartitionNumber(0))
    """The partition of an operation that runs on a partition's leader. The default names no queue."""

    def __init__(self, shared: CallDependencies, request: Request) -> None:
        self._shared = shared
        # `cluster` sends requests to other nodes.
        self.context, self.router, self.cluster = shared[:3]
        self.request = request
        self.has_waited = False
        """Whether the handler has awaited. It may then have had an effect, so it cannot just start over."""
        self._resolved: dict[str, QueueId] = {}
        """The id that `queue` has first found for each name."""

    @property
    def machine(self) -> QueueMachine:
        """The state machine of `group`."""
        return machine_of(self.group)

    @property
    def metadata(self) -> MetadataMachine:
        """This node's copy of the metadata. Raises: Busy while there is none."""
        return self.router.metadata()

    def queue(self, name: str) -> Queue:
        """Return the queue of this name. Raises: QueueNotFound."""
        queue = self.context.metadata.queue(name)
        self._resolved.setdefault(name, queue.queue)
        return queue

    async def catch_up(self, seconds: float = LISTING_SECONDS) -> ops.Freshness:
        """Bring this node's metadata up to date for a read, or leave the request to the metadata leader.

        If neither is possible in about `seconds`, the result has the mark that the reply must carry.

        Raises: Busy if the node is still catching up.
        """
        freshness = self._shared.freshness
        self.router.metadata()  # It says why a node has none.
        if self.request.has_current_metadata or await freshness.confirm(self.request, seconds):
            self.request.has_current_metadata = True
            return {}
        # An older leader may not know the user, and would list the queues of others too.
        if freshness.is_behind and not self.request.user_id:
            self.lead(METADATA_GROUP)
        elif freshness.is_behind or (freshness.is_starting and not self.request.is_cancelled):
            raise Busy("this node is catching up with the metadata group", retry_after=0.1)
        return {"unconfirmed": True}

    async def catch_up_on(self, name: str) -> ops.Freshness:
        """As `catch_up`, for a read of one queue. With the former id of a recreated queue, it would find nothing.

        Raises: QueueNotFound, Busy.
        """
        self.queue(name)
        return await self.catch_up(LOOKUP_SECONDS)

    async def check_missing(self, error: QueueNotFound) -> None:
        """Check that a group has not missed a queue merely because this node gave it a name's former id.

        Raises: Busy or NotLeader, so that the caller retries.
        """
        is_certain = self.request.has_current_metadata or error.outcome != "not_applied"
        if is_certain or not (self.has_waited and self._resolved):
            return
        if not await self._shared.freshness.confirm(self.request, LISTING_SECONDS):
            raise NotLeader(None)
        for name, used_id in self._resolved.items():
            present = self.metadata.queue_by_name(name)
            if present is not None and present.queue != used_id:
                raise Busy(f"queue {name!r} was created again; retry")

    # --- Routing. The dispatcher has done this for an operation that always runs on a leader. ---

    def lead(self, number: GroupId) -> Group:
        """Go on if this node leads the group; otherwise forward the request and end the handler."""
        if (group := self.router.leading(number)) is None:
            self.router.forward(self.request, number)
            raise HandedOver
        self.group = group
        return group

    def lead_partition(self, number: GroupId, queue: QueueId, partition: PartitionNumber) -> Group:
        """Like `lead`. While the partition is moving, the request waits and then starts over."""
        if (group := self.router.lead_partition(self.request, number, queue, partition)) is None:
            raise HandedOver
        self.group = group
        return group

    def restart(self) -> NoReturn:
        """End the handler, and route the request again."""
        self.router.handle(self.request)
        raise HandedOver

    async def reserve(self, need: MemoryNeed) -> int:
        """Wait for memory for the reply, and return how much is reserved. Raises: Busy if cancelled."""
        request = self.request
        # An `EagerSignal` is a future whose waiter may resume inside `set`.
        turn = EagerSignal[bool](loop=self.context.loop)
        while not (granted := request.reserve(need, partial(turn.set, True))):
            request.on_cancel = partial(turn.set, False)
            has_turn = not request.is_cancelled and await turn
            request.on_cancel = None
            if not has_turn:
                request.free_memory()
                raise self.context.buffers.responses.abandoned()
        return granted

    def fail(self, error: RaftqError) -> NoReturn:
        """Respond at once with a QueueNotFound that is certain; see `Router.refuse` for the others."""
        self.request.fail(error)
        raise HandedOver

    def answer_encoded(self, reply: bytes) -> NoReturn:
        """Respond with a reply that is kept in its encoded form, and end the handler."""
        self.request.answer(FrameKind.CONTROLLED, reply)
        raise HandedOver

    # --- The group. These raise the error that it replies with. ---

    async def read(self) -> None:
        """Wait until the group's state has every acknowledged change: a linearizable read."""
        outcome = EagerSignal[object](loop=self.context.loop)
        self.group.read(lambda error, _: outcome.set(error))
        _checked(await outcome, object)
        if self.group.group == METADATA_GROUP:
            self.request.has_current_metadata = True

    async def read_with_early_acks(self) -> None:
        """Like `read`, which alone could miss a send that was acknowledged before its commit."""
        outcome = EagerSignal[object](loop=self.context.loop)
        self.group.read_with_early_acks(lambda error, _: outcome.set(error))
        _checked(await outcome, object)

    def submit(
        self, header: bytes, body: Buffer = b"", *, reserve: bool = True, rest: _Rest = ()
    ) -> EagerSignal[object]:
        """Propose without waiting. The value is the reply or the error."""
        outcome = EagerSignal[object](loop=self.context.loop)
        self.group.propose(header, body, lambda reply, _: outcome.set(reply), reserve=reserve, rest=rest)
        return outcome

    async def propose(self, header: bytes, kind: type[_Reply] = object) -> _Reply:  # type: ignore[assignment]
        """Apply a command, even if the disk is full, and return its reply, which is a `kind`."""
        return _checked(await self.submit(header), kind)

    async def write(self, header: bytes, body: Buffer = b"", rest: _Rest = (), *, reserve: bool = False) -> None:
        """Like `propose`, for a command that stores data. Without `reserve`, a full disk raises StorageFull."""
        _checked(await self.submit(header, body, reserve=reserve, rest=rest), object)

    async def change(self, command: Command | bytes, kind: type[_Reply] = object) -> _Reply:  # type: ignore[assignment]
        """Like `propose`, for the metadata. Only a command that changes it enters the log."""
        header = command if isinstance(command, bytes) else encode(command)
        leader, outcome = self.lead(METADATA_GROUP), EagerSignal[object](loop=self.context.loop)
        self._shared.changes.submit(leader, header, lambda reply, _: outcome.set(reply))
        return _checked(await outcome, kind)

    async def until(self, condition: Callable[[], object], late: str = LEADERLESS) -> None:
        """Wait until a `change` has taken effect. After some seconds it fails with Busy and `late`."""
        await self._shared.waiters.until(self.request, condition, late)


def _checked(reply: Any, kind: type[_Reply]) -> _Reply:
    if isinstance(reply, RaftqError):
        raise reply.with_traceback(None)  # Several proposals may share one error.
    assert isinstance(reply, kind)
    return reply


class KeyedLocks(Generic[_Key]):
    """One asyncio lock for each key. A lock exists only while a coroutine holds or awaits it."""

    def __init__(self) -> None:
        self._locks: dict[_Key, asyncio.Lock] = {}
        self._users = Counter[_Key]()

    def is_held(self, key: _Key) -> bool:
        return key in self._locks

    @asynccontextmanager
    async def hold(self, key: _Key) -> AsyncIterator[None]:
        self._users[key] += 1
        try:
            async with self._locks.setdefault(key, asyncio.Lock()):
                yield
        finally:
            self._users[key] -= 1
            if not self._users[key]:
                del self._users[key], self._locks[key]


class ReadBudget:
    """One share of the catch-up budget, and the requests that wait for it in the order of arrival.

    They share the node's catch-up budget: the bytes per second that it allows for bringing lagging replicas up
    to date (`host.background`).
    """

    def __init__(self, context: NodeContext) -> None:
        self._context = context
        self._share = CatchUpShare(context.host.catch_up)
        self._waiting: dict[Request, EagerSignal[bool]] = {}
        self._admitted: Request | None = None
        """The request that is starting over because its turn has come."""
        self._timer: TimerHandle | None = None

    def spent(self, size: int) -> None:
        self._share.spent(size)

    async def admit(self, call: ServerCall) -> None:
        """Return without waiting if the request may read now.

        Otherwise it waits for its turn and then starts over, so the handler repeats every check that
        precedes this call. Raises: Busy if the caller cancels, before anything is read.
        """
        request = call.request
        if request is self._admitted or (not self._waiting and self._share.may_spend()):
            return
        turn = self._waiting[request] = EagerSignal[bool](loop=self._context.loop)
        request.on_cancel = partial(turn.set, False)
        self._update_timer()
        try:
            if not await turn:
                raise Busy("the request was abandoned")
        finally:
            del self._waiting[request]
            request.on_cancel = None
            self._update_timer()
        call.restart()

    def _update_timer(self) -> None:
        if self._admitted is not None:
            return  # `_admit_waiting` does it at its end.
        if self._waiting and self._timer is None:
            seconds = max(self._share.deadline - self._context.now(), 0) / SECOND
            self._timer = self._context.loop.call_later(seconds, self._admit_waiting)
        elif not self._waiting and self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _admit_waiting(self) -> None:
        """Each handler runs inside `set`, so it has spent its bytes before the next is considered."""
        while self._waiting and self._share.may_spend():
            self._admitted, turn = next(iter(self._waiting.items()))
            turn.set(True)
        self._admitted = self._timer = None
        self._update_timer()
