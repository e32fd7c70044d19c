"""Represents one request in flight, from a client connection or another node.

The listener or the router creates it with a callback for the response, and a handler ends it with `answer`
or `fail`. It also carries the caller's user, its cancellation and the memory that it counts against.

The handlers of the data path turn the result of a proposal into the response with `answer_with`. A `Subrequest` lets a
coroutine on a node make a request through the router, and await its response. The relay of moved partitions makes
such requests on behalf of a client, and the node also for itself.
"""

import asyncio
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Final, NamedTuple

from raftq.base.ids import GroupId
from raftq.base.limits import KIB, MAX_ANSWER_BYTES
from raftq.base.security.permissions import UNRESTRICTED
from raftq.base.wire import cbor, errors
from raftq.base.wire.errors import decode_error
from raftq.base.wire.frames import CANCELLABLE, FrameKind
from raftq.base.wire.handshake import ClientIdentity
from raftq.base.wire.requests import Receive
from raftq.broker.server.buffer_budget import RequestMemory, is_exempt
from raftq.broker.server.metadata_view import MetadataView
from raftq.broker.server.response_memory import MemoryNeed, Reservation, ReserveAllocation, ResponseRecipient
from raftq.errors import ConnectionFailed, InvalidArgument, RaftqError
from raftq.log.host import Done, LogPosition, Redirect
from raftq.log.machine import Buffer

Answer = Callable[[int, tuple[Buffer, ...]], None]
"""A frame's kind, and the parts of its body."""

_STORED_KINDS: Final = frozenset({FrameKind.PUBLISH, FrameKind.COMMIT})
"""Even small ones count, because many may wait for a disk or a link."""

_NEGLIGIBLE_BYTES: Final = KIB
"""A subrequest's response up to this size passes no reserved memory to its parent, which may wait for long."""


class Request:
    """A request, which must get exactly one response."""

    __slots__ = (
        "_allocations",
        "_answer",
        "_body_bytes",
        "_body_memory",
        "body",
        "client",
        "flush",
        "group",
        "has_current_metadata",
        "has_nothing_skipped",
        "has_outgrown_allocation",
        "hops",
        "is_cancelled",
        "is_forwarded",
        "is_internal",
        "is_long_poll",
        "kind",
        "metadata",
        "on_cancel",
        "on_outgrown",
        "operation",
        "parent",
        "principal",
        "queue",
        "receives",
        "recipient",
        "remote_need",
        "reservation",
        "user_id",
    )

    def __init__(self, kind: int, body: memoryview, answer: Answer, *, hops: int = 0) -> None:
        self.kind = kind
        self.body = body
        self.hops = hops
        """How often it has been forwarded between nodes."""
        self.group: GroupId | None = None
        """The group that it was last forwarded to, or that has its partition."""
        self.is_internal = hops > 0
        """It came from a node, perhaps on behalf of a client."""
        self.operation: str | None = None
        """The name of a CONTROL request's operation, once it has been validated."""
        self.is_long_poll = False
        """It may wait for messages to be published or finished."""
        self.user_id = 0
        """The logged-in user, also after forwarding; 0 in a cluster without users."""
        self.client: ClientIdentity | None = None
        """Who has sent it, if that is one of this node's own clients."""
        self.principal = UNRESTRICTED
        """For filtering a response. The permission for the request has been checked already."""
        self.is_cancelled = False
        """The caller has cancelled or disconnected, so a handler need not start waiting."""
        self.is_forwarded = False
        """It was forwarded to the group's leader, which the client could contact directly."""
        self.has_current_metadata = False
        """This node's metadata is confirmed to have every change from before the request."""
        self.has_nothing_skipped = False
        """It is a READ that this node served, of a partition without a gap from a standby's promotion."""
        self.on_cancel: Callable[[], None] | None = None
        """Set by a handler that waits; called when the caller cancels or disconnects."""
        self.receives: Receive | None = None
        """The decoded body of a RECEIVE, once it has been validated."""
        self.metadata: MetadataView | None = None
        """Gives its errors the names of queues, in place of their ids."""
        self.flush: Callable[[], None] | None = None
        """Writes the buffered responses to the caller's socket; None if the caller is this node."""
        self.recipient: ResponseRecipient | None = None
        """The connection or link that gets the response; None if it stays in this node."""
        self.reservation: Reservation | None = None
        """Its memory for the response. An `allocation` in it comes from the node's reserve."""
        self.queue: int | str | None = None
        """The id or name of the queue that its reservation counts for."""
        self.parent: Request | None = None
        """The request whose response will include this one's."""
        self.on_outgrown: Callable[[], None] | None = None
        """Repeats a request that has tried a small reservation, if its response does not fit that."""
        self.has_outgrown_allocation = False
        self._allocations: tuple[ReserveAllocation, ...] = ()
        """The memory from the node's reserve that is freed only once the response has been sent."""
        self.remote_need: Callable[[], MemoryNeed] | None = None
        """Estimates the response to a CONTROL request that must reserve before it is forwarded."""
        self._body_memory: RequestMemory | None = None
        self._body_bytes = 0
        self._answer: Answer | None = answer

    @property
    def is_answered(self) -> bool:
        return self._answer is None

    @property
    def may_wait(self) -> bool:
        """Whether it is of a kind that waits for messages, and that a cancel ends without harm."""
        return self.is_long_poll or self.kind in CANCELLABLE

    def answer(self, kind: int, *parts: Buffer) -> None:
        assert self._answer is not None, "a request is answered once"
        size = sum(map(len, parts))
        if size > MAX_ANSWER_BYTES:
            # The receiver would close the connection or peer link on such a frame.
            error = InvalidArgument(
                f"the response has {size} bytes, above the frame limit of {MAX_ANSWER_BYTES}; ask for less"
            )
            kind, parts = FrameKind.ERROR, (errors.encode_error(error),)
        if self.reservation is not None and self.reservation.allocation is not None:
            if self.on_outgrown is not None and size > self.response_room:
                self.has_outgrown_allocation = True
                self.reservation.free()
                self.on_outgrown()
                return
            self._allocations += (self.reservation.pass_allocation(),)
        answer, self._answer = self._answer, None
        self.on_cancel = self.on_outgrown = None
        if self._allocations:
            self._answer_from_reserve(partial(answer, kind, parts), size)
        else:
            answer(kind, parts)
        # Free the memory last, so that whoever has taken the response has counted it by then.
        if self.reservation is not None:
            self.reservation.free()
            self.reservation = None
        if self._body_memory is not None:
            self._body_memory.free(self._body_bytes)

    def _answer_from_reserve(self, respond: Callable[[], None], size: int) -> None:
        """Pass the memory from the reserve on with the response, to the parent or to the write buffer."""
        assert self.recipient is not None, "only a request with a recipient borrows"
        if self.parent is not None and not self.parent.is_answered and size > _NEGLIGIBLE_BYTES:
            self.parent._allocations += self._allocations  # noqa: SLF001
            respond()
            return
        measured_before = self.recipient.measure()
        respond()
        self.recipient.keep_until_sent(self._allocations, measured_before)

    def answer_map(self, values: Mapping[str, object]) -> None:
        """Respond to a CONTROL request, with an error if `values` cannot be encoded."""
        try:
            encoded = cbor.encode(values, max_bytes=MAX_ANSWER_BYTES)
        except RaftqError as error:
            self.fail(error)
        else:
            self.answer(FrameKind.CONTROLLED, encoded)

    def fail(self, error: BaseException) -> None:
        """Respond with an error. Internal errors are converted by `as_wire_error`."""
        sent, sees = as_wire_error(error), self.principal.sees
        if (view := self.metadata) is None:
            body = errors.encode_error(sent)
        else:
            body = errors.encode_error(view.with_cause(sent, sees), partial(view.name_queues, sees=sees))
        self.answer(FrameKind.ERROR, body)

    def before_answer(self, callback: Callable[[int], None]) -> None:
        """Call `callback` with the kind of the response, just before that is sent."""
        answer = self._answer
        assert answer is not None, "the request has no response yet"

        def observed(kind: int, parts: tuple[Buffer, ...]) -> None:
            callback(kind)
            answer(kind, parts)

        self._answer = observed

    def replace_error(self, replace: Callable[[errors.WireError], errors.WireError]) -> None:
        """If the response is an error, send `replace(error)` instead."""
        answer = self._answer
        assert answer is not None, "the request has no response yet"

        def replacing(kind: int, parts: tuple[Buffer, ...]) -> None:
            if kind == FrameKind.ERROR:
                error = errors.decode_error(b"".join(parts))
                if (other := replace(error)) is not error:
                    parts = (errors.encode_error(other),)
            answer(kind, parts)

        self._answer = replacing

    def cancel(self) -> None:
        """Cancel the request. If it is waiting for messages, it gets an empty response."""
        self.is_cancelled = True
        if self.on_cancel is not None:
            self.on_cancel()

    def attempt(self, body: Buffer, answered: Answer) -> "Request":
        """A request to forward in place of this one, whose response goes to `answered`, which may retry."""

        def attempt_answered(kind: int, parts: tuple[Buffer, ...]) -> None:
            self.on_cancel = None
            self.is_forwarded = attempt.is_forwarded
            answered(kind, parts)

        attempt = Request(self.kind, memoryview(body), attempt_answered, hops=self.hops)
        attempt.is_internal = self.is_internal
        attempt.is_cancelled = self.is_cancelled
        attempt.user_id = self.user_id
        attempt.principal = self.principal
        attempt.metadata = self.metadata
        self.on_cancel = attempt.cancel
        return attempt

    # --- Memory (`raftq.broker.server.buffer_budget`) --------------------------------------------------------

    def count_body(self, memory: RequestMemory) -> None:
        """Count the body until the response. Raises: Busy if it does not fit."""
        size = len(self.body)
        if self.kind in _STORED_KINDS or not is_exempt(self.kind, size):
            memory.take(size)
            self._body_memory = memory
            self._body_bytes = size

    @property
    def is_for_own_client(self) -> bool:
        """Whether a client of this node gets the response. Otherwise that client's node has reserved."""
        return self.recipient is not None and self.recipient.is_client

    @property
    def may_return_bulk(self) -> bool:
        """Whether its response may be large, and so has memory reserved, here or by a subrequest."""
        return self.reservation is not None or self.kind == FrameKind.RECEIVE

    def reserve(self, need: MemoryNeed, on_turn: Callable[[], None], *, in_front: bool = False) -> int:
        """Reserve memory for the response, as `Reservation.take` does. A caller that waits must set `on_cancel`."""
        if self.recipient is None:
            return need.wanted
        if self.reservation is None:
            self.reservation = Reservation(self.recipient, self.cancel, self.user_id, self.queue)
        return self.reservation.take(need, on_turn, in_front=in_front)

    @property
    def response_room(self) -> int:
        """The size above which its response should be cut down to the delivered messages."""
        if self.reservation is None:
            return MAX_ANSWER_BYTES
        return self.reservation.size * 5 // 4 + self.reservation.recipient.memory.spare

    def free_memory(self) -> None:
        """Give up the reservation before a wait that may be long."""
        if self.reservation is not None:
            self.reservation.free()


def as_wire_error(error: BaseException) -> errors.WireError:
    """Convert an error for a response. Lost leadership is NotLeader only if nothing was applied."""
    if isinstance(error, Redirect):
        if error.outcome == "not_applied":
            return errors.NotLeader(error.leader)
        return ConnectionFailed("the leader changed while the request was in its log; retry it", outcome="unknown")
    if isinstance(error, (RaftqError, errors.NotLeader, errors.Moved)):
        return error
    return RaftqError(f"internal error: {type(error).__name__}", outcome="unknown")


class EarlyResponse(NamedTuple):
    """A predicted response, which the host sends and flushes before it has applied the command.

    It implements the host's `PreparedResponse`, for a request that has a `flush`.
    """

    request: Request
    kind: int
    parts: Sequence[Buffer]

    def send(self) -> None:
        if not (self.request.is_cancelled or self.request.is_answered):
            self.request.answer(self.kind, *self.parts)

    def flush(self) -> None:
        assert self.request.flush is not None
        self.request.flush()


def answer_with(request: Request, answer: Callable[[object, LogPosition], None]) -> Done:
    """A callback for `Group.propose` that passes the state machine's reply to `answer`.

    An error reply fails the request, and so does a RaftqError that `answer` raises.
    """

    def done(reply: object, position: LogPosition | None) -> None:
        if isinstance(reply, RaftqError):
            if not request.is_answered:  # Otherwise it had an early response.
                request.fail(reply)
            return
        assert position is not None, "an applied entry has a log position"
        try:
            answer(reply, position)
        except RaftqError as error:
            request.fail(error)

    return done


class Subrequest:
    """A request made as the user of `parent`. The caller passes `request` to the router or to a handler."""

    def __init__(self, parent: Request | None, kind: int, *parts: Buffer) -> None:
        self.response: asyncio.Future[tuple[int, bytes]] = asyncio.get_running_loop().create_future()
        self.request: Request = Request(kind, memoryview(b"".join(parts)), self._answered)
        self.request.is_internal = True
        if parent is not None:
            self.request.user_id, self.request.principal = parent.user_id, parent.principal
            self.request.metadata = parent.metadata
            self.request.recipient = parent.recipient
            self.request.parent = parent
            # Otherwise this request could wait for memory that its own parent holds.
            parent.free_memory()
            if kind in {FrameKind.RECEIVE, FrameKind.CONTROL}:  # These may wait for memory.
                parent.on_cancel = self.request.cancel

    def _answered(self, kind: int, parts: tuple[Buffer, ...]) -> None:
        if not self.response.done():
            self.response.set_result((kind, b"".join(parts)))

    async def body(self) -> memoryview:
        """Wait for the response and return its body. Raises: the WireError that came back."""
        kind, body = await self.response
        if kind == FrameKind.ERROR:
            raise decode_error(body)
        return memoryview(body)
