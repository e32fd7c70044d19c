"""Routes a request to its group's leader, on this node or another.

A node that is not the leader forwards the request unchanged over the peer link to the leader it knows,
and relays the response. After two hops the request fails with NotLeader and a leader hint, and the
client retries. Without a reachable leader the request waits briefly (`awaiting_leader.py`); longer
retries are up to the client. A node that is shutting down redirects clients instead of forwarding.
"""

from collections.abc import Callable, Hashable
from functools import partial

from raftq.base import last_release
from raftq.base.ids import METADATA_GROUP, GroupId, PartitionNumber, QueueId
from raftq.base.observability.logs import logger
from raftq.base.security.permissions import NODE_USER
from raftq.base.wire import forwarding, reading, requests
from raftq.base.wire.errors import NotLeader
from raftq.base.wire.frames import FrameKind
from raftq.broker.metadata import MetadataMachine
from raftq.broker.server.buffers.responses import MemoryNeed, ResponseRecipient
from raftq.broker.server.context import NodeContext
from raftq.broker.server.routing.awaiting_leader import AwaitingLeader
from raftq.broker.server.routing.awaiting_move import AwaitingMove
from raftq.broker.server.routing.leaders import LeaderDirectory
from raftq.broker.server.routing.request import Request
from raftq.errors import Busy, InvalidArgument, ProtocolError, QueueNotFound, RaftqError
from raftq.log.host import Group
from raftq.log.host.transport.link import Link
from raftq.log.machine import Buffer

_log = logger("raftq.server")

Handler = Callable[[Request], None]


class Router:
    """Dispatches requests by frame kind, and forwards them to group leaders."""

    def __init__(self, context: NodeContext) -> None:
        self._context = context
        self._handlers: dict[int, Handler] = {}
        self._forwarded: dict[tuple[str, int], Request] = {}
        self._recipients: dict[str, ResponseRecipient] = {}
        """By peer, the memory that responses to it hold."""
        self.leaders = LeaderDirectory(context, self._leader_replaced)
        """Each group's leader, also as announced by peers for groups without a replica here."""
        self.check_owner: Handler = lambda _: None
        """Called before every attempt to serve a request of a user; raises to refuse it."""
        self.awaiting_leader = AwaitingLeader(context, self.is_reachable, self.handle)
        self.awaiting_move = AwaitingMove(context, self.handle)
        context.events.link_lost.listen(self._link_lost)
        context.events.led.listen(self.leaders.leader_found)
        context.events.follows.listen(self.leaders.leader_found)

    def serve(self, kind: int, handler: Handler) -> None:
        self._handlers[kind] = handler

    def admit(self, request: Request) -> None:
        """Handle a request that has just arrived, or refuse it if its body does not fit in memory."""
        try:
            request.count_body(self._context.buffers.requests)
        except Busy as error:
            request.fail(error)
        else:
            self.handle(request)

    def reserve(self, request: Request, need: MemoryNeed) -> int:
        """Reserve memory for the response, and return how much.

        0 means that the caller is done with the request: it waits for its turn and then starts over.
        """
        if request.has_outgrown_allocation:
            need = need._replace(may_try_small=False)
        start_over = partial(self._start_over, request)
        granted = request.reserve(need, start_over)
        request.on_outgrown = start_over if 0 < granted < need.least else None
        if not granted:
            request.on_cancel = partial(request.fail, self._context.buffers.responses.abandoned())
            if request.is_cancelled:
                request.cancel()
        return granted

    def _start_over(self, request: Request) -> None:
        request.on_cancel = None
        self.handle(request)

    def handle(self, request: Request) -> None:
        """Respond to the request, now or later. Never raises."""
        request.metadata = self._context.metadata
        try:
            handler = self._handlers.get(request.kind)
            if handler is None:
                raise ProtocolError(f"frame kind {request.kind} is not a request")
            if request.user_id:
                self.check_owner(request)
            handler(request)
        except RaftqError as error:
            if not request.is_answered:
                self.refuse(request, error)
        except Exception as error:
            _log.exception("request failed", kind=request.kind)
            if not request.is_answered:
                request.fail(error)

    def refuse(self, request: Request, error: Exception) -> None:
        """Fail a request. If its queue is missing, the metadata leader decides: this node may lag."""
        if not isinstance(error, QueueNotFound) or request.has_current_metadata:
            request.fail(error)
        elif (leader := self.leading(METADATA_GROUP)) is not None:
            # A leader that was deposed without noticing lacks the queues that its successor has created.
            self._refuse_after_read(request, error, leader)
        elif request.hops < forwarding.HOPS_MAX:
            self.forward(request, METADATA_GROUP)
        else:
            request.fail(Busy(f"{error}, as far as this node knows"))

    def _refuse_after_read(self, request: Request, missing: QueueNotFound, leader: Group) -> None:
        """Fail the request after a linearizable read, or start it over if the metadata has changed by then.

        Concurrent reads share a round of heartbeats.
        """
        machine = self._context.metadata.machine
        assert machine is not None, "the metadata leader has the metadata"
        version = machine.version
        missing.__traceback__ = None  # Its frames would form a cycle with the request's data.

        def decide(error: object) -> None:
            if request.is_answered or self._context.stopped:
                return
            if isinstance(error, RaftqError):
                request.fail(error)
            elif machine.version == version:
                request.fail(missing)
            else:
                request.has_current_metadata = True
                self.handle(request)

        def read_ended(error: object, _position: object) -> None:
            self._context.loop.call_soon(decide, error)  # Outside the group's Ready loop.

        leader.read(read_ended)

    def submit_internal(self, request: Request) -> None:
        """Handle a request of this node itself, as if another node had sent it."""
        request.is_internal = True
        machine = self._context.metadata.machine
        if machine is not None and machine.is_secured:
            request.user_id = NODE_USER
        self.handle(request)

    def lead_partition(
        self, request: Request, group: GroupId, queue: QueueId, partition: PartitionNumber
    ) -> Group | None:
        """Return this node's replica if it leads, or else forward the request. Park it if its partition moves."""
        request.group, replica = group, self.leading(group)
        if self.awaiting_move.intercept(request, replica, (queue, partition)):
            return None
        if replica is None:
            self.forward(request, group)
        return replica

    def leading(self, group: GroupId) -> Group | None:
        replica = self._context.host.groups.get(group)
        return replica if replica is not None and replica.leading else None

    def metadata(self) -> MetadataMachine:
        """This node's copy of the metadata.

        Raises: Busy while the copy is missing or empty, which would wrongly report that queues do
        not exist.
        """
        machine = self._context.metadata.machine
        if machine is None or not machine.version:
            raise self._no_metadata()
        return machine

    def _no_metadata(self) -> Busy:
        """Build the error that makes the client try another node, and says why this one has no metadata."""
        host = self._context.host
        linked = {host.identity.name, *host.links.up()}
        reason = "this node does not know its cluster yet"
        if missing := [each.name for each in host.identity.members if each.name not in linked]:
            reason += f"; it is waiting for {', '.join(missing)}"
        return Busy(host.bootstrap_state.problem or reason, retry_after=0.1)

    def queue_group(self, group: int) -> GroupId:
        """Check a group that a client named. Raises: InvalidArgument if it cannot host queues."""
        if group == METADATA_GROUP:
            raise InvalidArgument("group 0 holds the metadata and hosts no queues")
        return GroupId(group)

    def leader_node(self, group: GroupId) -> str | None:
        """The node that leads the group, as far as this node knows."""
        replica = self._context.host.groups.get(group)
        announced = self.leaders.announced(group)
        if announced is not None and (replica is None or replica.raft.term <= announced.term):
            return announced.node
        # A quarantined replica is out of service, and knows no leader.
        if replica is not None and replica.quarantined is None:
            return replica.leader_node
        nodes = self._context.metadata.nodes_of(group)
        links = self._context.host.links
        own = self._context.config.name
        return next((node for node in nodes if node != own and links.link(node).is_up), None)

    def is_reachable(self, group: GroupId) -> bool:
        """Whether a request to the group would not have to wait."""
        return self.leading(group) is not None or self._leader_link(group) is not None

    def needed_by(self, group: GroupId) -> list[str]:
        """The nodes that a request to the group waits for: its leader and the nearest quorum.

        This node's links stand for the leader's. Without a leader, any replica may become it.
        """
        nodes, leader = self._context.metadata.nodes_of(group), self.leader_node(group)
        trips = {self._context.config.name: 0, **self._context.host.delays.current.round_trips}
        if leader is None or leader not in trips or leader not in nodes:
            return nodes or list(trips)
        followers = [node for node in trips if node in nodes and node != leader]
        return [leader, *sorted(followers, key=trips.__getitem__)[: len(nodes) // 2]]

    def _leader_link(self, group: GroupId) -> Link | None:
        """The link to the group's leader, if that is another node that can be reached."""
        node = self.leader_node(group)
        if node is None or node == self._context.config.name:
            return None
        link = self._context.host.links.link(node)
        return link if link.is_up else None

    def forward(self, request: Request, group: GroupId) -> None:
        request.group, link = group, self._leader_link(group)
        if link is None or self.awaiting_leader.has(group):
            if not self.awaiting_leader.wait(request, group):
                request.fail(self._unreachable_error(request, group))
            return
        is_client = request.hops == 0 and not request.is_internal
        if request.hops >= forwarding.HOPS_MAX or (is_client and self._context.stopping):
            request.fail(NotLeader(link.node))
            return

        estimate = request.remote_need if request.is_for_own_client else None
        if estimate is not None and not self.reserve(request, estimate()):
            return

        # Clients send metadata requests to any node, so these need no hint.
        request.is_forwarded = is_client and group != METADATA_GROUP

        def answered(kind: int, body: Buffer | RaftqError) -> None:
            if isinstance(body, RaftqError):
                request.fail(body)
            else:
                request.answer(kind, body)

        lane = _ordering_key(request)
        body: Buffer = request.body
        if last_release.REFUSES_MERGES and link.node in self._context.host.links.of_last_release:
            body = _without_merges(request)
        stream = link.request(request.kind, request.hops + 1, body, answered, request.user_id, lane=lane)
        if not request.is_answered:
            request.on_cancel = lambda: link.cancel(stream, lane=lane)

    def _unreachable_error(self, request: Request, group: GroupId) -> Busy | NotLeader:
        """The error when this node cannot reach the leader. Another node may be able to."""
        is_refused = self._context.host.bootstrap_state.problem is not None
        if is_refused and group == METADATA_GROUP and request.kind == FrameKind.CONTROL:
            return self._no_metadata()
        # Give no leader hint: it would point to an unreachable node.
        return NotLeader(None)

    def from_peer(self, link: Link, stream: int, body: memoryview) -> None:
        """Serve or cancel the request in a FORWARD frame that arrived over a peer link."""
        inner = forwarding.decode_forward(body)
        key = (link.node, stream)
        if inner.kind == FrameKind.CANCEL:
            waiting = self._forwarded.get(key)
            if waiting is not None:
                waiting.cancel()
            return

        epoch = link.epoch  # It changes when the link reconnects.
        recipient = self._recipient_of(link)

        def answer(kind: int, parts: tuple[Buffer, ...]) -> None:
            if link.epoch != epoch:
                return  # The peer may have restarted and reused this stream number.
            self._forwarded.pop(key, None)
            # A consumer must get its deliveries in order. Other responses may pass each other.
            lane = None if request.receives is None else request.receives.session
            link.respond(stream, kind, parts, lane=lane)
            recipient.refresh()

        request = Request(inner.kind, memoryview(inner.body), answer, hops=max(inner.hops, 1))
        request.user_id, request.flush = inner.user_id, link.flush
        self._forwarded[key] = request
        request.recipient = recipient
        self.admit(request)

    def _recipient_of(self, link: Link) -> ResponseRecipient:
        if link.node not in self._recipients:
            memory = self._context.buffers.responses
            self._recipients[link.node] = ResponseRecipient(memory, link.waiting_response_bytes)
        return self._recipients[link.node]

    def is_busy(self) -> bool:
        """Whether a request that a peer forwarded is in progress, not counting long polls."""
        return not all(each.may_wait for each in self._forwarded.values())

    def _leader_replaced(self, node: str) -> None:
        if (delays := self._context.host.delays.links.get(node)) is not None:
            delays.replaced_at = self._context.now()

    def _link_lost(self, node: str) -> None:
        """Forget the node's announcements, and cancel the requests that it forwarded."""
        self.leaders.replace(node, [])
        for key in [key for key in self._forwarded if key[0] == node]:
            request = self._forwarded.pop(key, None)
            if request is not None:
                request.cancel()
        if (recipient := self._recipients.get(node)) is not None:
            recipient.abandon_waiting()


def _without_merges(request: Request) -> Buffer:
    """The request's body for a leader that would refuse to merge batches."""
    if request.kind == FrameKind.RECEIVE:
        return b"".join(requests.encode_receive(requests.decode_receive(request.body)._replace(merges=False)))
    if request.kind == FrameKind.READ:
        return b"".join(reading.encode_read(reading.decode_read(request.body)._replace(merges=False)))
    return request.body


def _ordering_key(request: Request) -> Hashable:
    """Return the ordering key of a forwarded request: a link keeps the order only among equal keys.

    One caller's requests keep their order, except that its acks may overtake its other requests.

    Of this node's own requests, only publishes need to keep their order.
    """
    if request.kind == FrameKind.SETTLE:
        return FrameKind.SETTLE, request.recipient
    if request.recipient is None and request.kind == FrameKind.PUBLISH:
        return FrameKind.PUBLISH, "own"
    return request.recipient
