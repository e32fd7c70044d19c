"""Gives the handler of a CONTROL operation (any request outside the data path) its tools for one request.

With its `ServerCall` a handler can move to a group's leader, make a linearizable read, propose commands to a
queue group or to the metadata, and wait for their effect. `dispatcher.py` creates one for each request.
"""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, NamedTuple, NoReturn, TypeVar

from raftq.base.ids import METADATA_GROUP, GroupId, PartitionNumber, QueueId
from raftq.base.wire import operations as ops
from raftq.base.wire.errors import NotLeader
from raftq.base.wire.frames import FrameKind
from raftq.broker.metadata import Command, MetadataMachine, Queue, encode
from raftq.broker.queue.machine import QueueMachine
from raftq.broker.server.buffers.responses import MemoryNeed
from raftq.broker.server.context import NodeContext, machine_of
from raftq.broker.server.routing.calls import NodeCalls
from raftq.broker.server.routing.eager import EagerSignal
from raftq.broker.server.routing.freshness import LISTING_SECONDS, LOOKUP_SECONDS, MetadataFreshness
from raftq.broker.server.routing.metadata_changes import LEADERLESS, ChangeFilter, MetadataWaiters
from raftq.broker.server.routing.request import Request
from raftq.broker.server.routing.router import Router
from raftq.errors import Busy, QueueNotFound, RaftqError
from raftq.log import raft
from raftq.log.host import Group
from raftq.log.machine import Buffer

_Reply = TypeVar("_Reply")
_Rest = Sequence[raft.Command]
"""Further commands for the same entry."""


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
