"""Links to the other nodes: one connection per pair, dialled by the node whose name sorts first.

A link carries the raft messages of all groups, forwarded client requests and bootstrap. Its two
ends name cluster, node and incarnation once, in the handshake; a frame then needs only its group
and replicas. What is said in one pass of the loop leaves together (`Link`).

A forwarded request waits for its answer under a stream number; if the link breaks, the answer is
unknown and the asker hears so at once.

A partition is silent, and TCP takes many seconds to notice. So each end says something in every
tick, a PING if there is nothing else, and who hears nothing for some ticks breaks the connection.
A PING is not answered: the other end speaks by itself, even if what it is sent takes long to come.
"""

import asyncio
from asyncio import AbstractEventLoop, BufferedProtocol
from collections.abc import Callable
from ssl import SSLObject
from typing import Any, Final, Protocol, cast

from raftq.env import Buffer, Environment, Listener, Transport
from raftq.env.tls.contexts import covers, peer_hosts
from raftq.errors import (
    AuthenticationFailed,
    ClusterMismatch,
    ConnectionFailed,
    ProtocolError,
    RaftqError,
    TlsError,
)
from raftq.host.identity import UNKNOWN, Identity, Member
from raftq.host.roster import removal_text
from raftq.host.transport.probe import ProbeConnection
from raftq.ids import GroupId, Micros, NodeIncarnation
from raftq.limits import FEATURE_LEVEL, HANDSHAKE_MICROS, MIB
from raftq.observability.logs import logger
from raftq.observability.repeats import Repeats
from raftq.pending import SMALL_PORT_CONNECTIONS, PendingConnections, Stage
from raftq.raft import Message
from raftq.raft.messages import Heartbeat, HeartbeatReply
from raftq.wire import errors, forwarding, handshake, raft_messages, repair_messages
from raftq.wire.connection import PING
from raftq.wire.feature_level import level_features, level_of
from raftq.wire.frames import Frame, FrameKind, FrameReader, encode_frame
from raftq.wire.repair_messages import RepairMessage

_log = logger("raftq.host")

REDIAL_SECONDS_MIN = 0.02
REDIAL_SECONDS_MAX = 1.0
CONNECT_SECONDS = 1.0
"""To dial anew is quicker than to wait for TCP, which repeats a lost SYN less and less often."""

PROBE_SECONDS = 2.0
"""How long a starting node waits for a peer that has accepted its connection: it may be busy."""

REVERSE_DIAL_SECONDS = 2.0
"""A node dials a member that has not dialled it for this long: it may be unknown there, have a new
address, or have been removed."""

TICK_SECONDS = 0.15
SILENT_TICKS_MAX = 4
"""Silent for so many ticks is dead: about as long as the most patient replica waits for its leader."""

LINK_BUFFER_MAX = 64 * MIB
"""A peer that reads this much too slowly is cut off; the core sends again what it needs."""

LINES_PER_MINUTE = 5
"""Of one event and one peer: a link that comes and goes for ever is news only at first."""

CANDIDATE_MICROS = 5_000_000
"""Who was refused is dialled again every second or so; one that is silent for longer is gone."""

NEVER = Micros(-CANDIDATE_MICROS)

COPY_BELOW_BYTES = 16 * 1024
"""Smaller frames are copied: a slice kept by the log's window would pin its receive chunk."""

CROWDED_BYTES: Final = 16 * MIB

Greeting = handshake.PeerHello | handshake.PeerWelcome

Answer = Callable[[int, Buffer | RaftqError], None]
"""How a forwarded request's asker hears: (reply kind, body), or (ERROR, what went wrong)."""


class Link:
    """The way to one other node: at most one connection at a time, and what waits for it.

    What is said in one pass of the loop leaves as one write, or earlier where nobody else has anything
    to say; heartbeats leave as one frame of rows, however many groups they are of. While no connection
    is up, raft messages are dropped (the core expects loss) and requests are refused at once. A request
    whose connection breaks has an unknown outcome, and its asker hears so.
    """

    def __init__(self, node: str, loop: AbstractEventLoop) -> None:
        self.node = node
        self.epoch = 0
        """Counts its connections: an answer belongs to the connection that the question came by."""
        self.run = 0
        """The id of the linked process; 0 while there is none, and below feature level 3."""
        self._loop = loop
        self._connection: PeerConnection | None = None
        self._out: list[Buffer] = []
        self._out_bytes = 0
        """Of what `send` has put there."""
        self._heartbeats: list[tuple[GroupId, Heartbeat]] = []
        self._heartbeat_replies: list[tuple[GroupId, HeartbeatReply]] = []
        self._flush_wanted = False
        self._answers: dict[int, Answer] = {}
        self._next_stream = 1

    @property
    def is_up(self) -> bool:
        return self._connection is not None

    @property
    def is_lively(self) -> bool:
        """Whether the other end was heard a moment ago: one that was cut off is up for longer."""
        return self._connection is not None and self._connection.silent_ticks < 2

    @property
    def is_crowded(self) -> bool:
        """Whether so much waits to be sent that more would do harm: the connection ends at some bound."""
        connection = self._connection
        return connection is not None and self._out_bytes + connection.unsent > CROWDED_BYTES

    def add_raft(self, group: GroupId, message: Message) -> None:
        """Leaves with the next `flush`; dropped if the link is down: the core expects loss."""
        if self._connection is None:
            return
        if isinstance(message, Heartbeat):
            self._heartbeats.append((group, message))
        elif isinstance(message, HeartbeatReply):
            self._heartbeat_replies.append((group, message))
        else:
            self._out += encode_frame(FrameKind.RAFT, 0, *raft_messages.encode_raft(group, message))

    def send(self, kind: int, *parts: Buffer, stream: int = 0) -> None:
        if self._connection is not None:
            frame = encode_frame(kind, stream, *parts)
            self._out += frame
            self._out_bytes += sum(map(len, frame))
            self.flush_soon()

    def request(self, kind: int, hops: int, body: Buffer, answer: Answer, user_id: int = 0) -> int:
        """Forward a client's request; `answer` hears exactly once.

        Returns a number for `cancel`.
        """
        if self._connection is None:
            answer(FrameKind.ERROR, ConnectionFailed(f"node {self.node} cannot be reached"))
            return 0
        stream = self._next_stream
        self._next_stream = stream % 0xFFFF_FFFF + 1
        self._answers[stream] = answer
        parts = forwarding.encode_forward(kind, body, hops=hops, user_id=user_id)
        self.send(FrameKind.FORWARD, *parts, stream=stream)
        return stream

    def cancel(self, stream: int) -> None:
        """Ask for the answer of a waiting request now."""
        parts = forwarding.encode_forward(FrameKind.CANCEL)
        self.send(FrameKind.FORWARD, *parts, stream=stream)

    def flush_soon(self) -> None:
        """At the end of this pass of the loop."""
        if not self._flush_wanted:
            self._flush_wanted = True
            self._loop.call_soon(self.flush)

    def flush(self) -> None:
        """Write what waits."""
        self._flush_wanted = False
        out, self._out = self._out, []
        self._out_bytes = 0
        if self._heartbeats:
            rows, self._heartbeats = self._heartbeats, []
            out += encode_frame(FrameKind.HEARTBEATS, 0, raft_messages.encode_heartbeats(rows))
        if self._heartbeat_replies:
            replies, self._heartbeat_replies = self._heartbeat_replies, []
            out += encode_frame(
                FrameKind.HEARTBEAT_REPLIES, 0, raft_messages.encode_heartbeat_replies(replies)
            )
        if out and self._connection is not None:
            self._connection.write(out)

    def attach(self, connection: "PeerConnection", run: int = 0) -> None:
        assert self._connection is None, "drop the older connection first"
        self._connection = connection
        self.run = run
        self.epoch += 1

    def drop(self) -> bool:
        """The other end has dialled anew: the older connection broke, although nobody noticed."""
        connection = self._connection
        if connection is None:
            return False
        connection.abort("replaced by a newer connection")
        return self.detach(connection)

    def detach(self, connection: "PeerConnection") -> bool:
        """Whether this was the link's connection; its askers hear that the outcome is unknown."""
        if self._connection is not connection:
            return False
        self._connection = None
        self.run = 0
        self._out.clear()
        self._out_bytes = 0
        self._heartbeats.clear()
        self._heartbeat_replies.clear()
        answers, self._answers = self._answers, {}
        for answer in answers.values():
            answer(
                FrameKind.ERROR,
                ConnectionFailed(f"the link to node {self.node} broke", outcome="unknown"),
            )
        return True

    def answered(self, stream: int, body: memoryview) -> None:
        reply = forwarding.decode_forward(body)
        answer = self._answers.pop(stream, None)
        if answer is not None:
            answer(reply.kind, reply.body)

    def close(self, reason: str) -> None:
        if self._connection is not None:
            self._connection.abort(reason)


class Events(Protocol):
    """What a node does with what arrives (the host)."""

    def link_up(self, node: str) -> None: ...

    def link_lost(self, node: str) -> None: ...

    def raft_message(self, node: str, group: GroupId, message: Message) -> None: ...

    def repair_message(self, node: str, group: GroupId, message: RepairMessage) -> None: ...

    def forwarded(self, link: "Link", stream: int, body: memoryview) -> None: ...

    def bootstrap(self, node: str, body: memoryview) -> None: ...

    def presence(self, node: str, body: memoryview) -> None:
        """Never raises: whatever is wrong there must not cost the link."""
        ...

    def refused(self, reason: str) -> None:
        """A link to a member did not come to be, because the two do not belong together."""
        ...

    def lineage(self, node: str, *, is_probe: bool = False) -> handshake.Lineage | None:
        """What to add to a handshake with `node`."""
        ...

    def check_self(self, peer: Greeting) -> None:
        """Raises: ClusterMismatch if the handshake shows that this node is not the member."""
        ...

    def admit(self, peer: Greeting) -> None:
        """Raises: ClusterMismatch if the peer is a copy of the member."""
        ...


class PeerConnection(BufferedProtocol):
    """One connection of the peer port, either end. `dialled` is the node it was made to, or None."""

    def __init__(self, links: "Links", dialled: str | None) -> None:
        self._links = links
        self._dialled = dialled
        self._reader = FrameReader()
        self._transport: Transport | None = None
        self._link: Link | None = None
        self._deadline: asyncio.TimerHandle | None = None
        """Until the greeting, when it must have come; from then on the next tick."""
        self._held: handshake.PeerHello | None = None
        self._has_heard = False
        self._has_spoken = False
        self.silent_ticks = 0

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("Transport", transport)
        self._links.connections[self] = None
        loop = self._links.loop
        self._deadline = loop.call_later(HANDSHAKE_MICROS / 1_000_000, self._time_out)
        if self._dialled is not None:
            self._greet_with(FrameKind.PEER_HELLO, self._links.hello(self._dialled))
            return
        for other in self._links.pending.evict(keep=self._links.pending_limit - 1):
            other.abort("too many connections have not finished their handshake")
        self._links.pending.add(self, self._host())

    def tls_started(self) -> None:
        self._links.pending.advance(self, Stage.TLS)

    def _time_out(self) -> None:
        self._links.pending.refused["timeout"] += self in self._links.pending
        self.abort("no handshake in time")

    def _greet_with(self, frame_kind: int, greeting: bytes) -> None:
        assert self._transport is not None
        self._transport.writelines(encode_frame(frame_kind, 0, greeting))

    def get_buffer(self, sizehint: int) -> memoryview:
        return self._reader.get_buffer(sizehint)

    def buffer_updated(self, nbytes: int) -> None:
        self._has_heard = True
        try:
            if self._link is None:
                self._links.pending.advance(self, Stage.REQUEST)
                # What follows a greeting in the same read has its full size already.
                for frame in self._reader.received(nbytes, one=True):
                    self._take(frame)
                nbytes = 0
                if self._link is None:
                    return
            for frame in self._reader.received(nbytes):
                self._take(frame)
        except RaftqError as error:
            self._reject(error)

    def _reject(self, error: RaftqError) -> None:
        self._links.pending.refused["invalid"] += self in self._links.pending
        self._links.say_refused(self._name(), self._host(), str(error))
        if isinstance(error, ClusterMismatch):
            self._links.events.refused(str(error))
        if self._link is None:
            self._refuse(error)
        else:
            self.abort("it broke the protocol")

    def _name(self) -> str:
        if self._link is not None:
            return self._link.node
        if self._dialled is not None:
            return self._dialled
        return str(self._transport.get_extra_info("peername") if self._transport else "?")

    def _host(self) -> str:
        """Whom the same refusals are counted of: a stranger comes from another port each time."""
        if self._link is None and self._dialled is None and self._transport is not None:
            address: object = self._transport.get_extra_info("peername")
            return str(address[0] if isinstance(address, tuple) else address)
        return self._name()

    def _take(self, frame: Frame) -> None:
        if frame.kind == FrameKind.ERROR and (self._link or self._dialled):
            # Whoever dialled may refuse only after it was greeted.
            raise ClusterMismatch(str(errors.decode_error(frame.body)))
        if self._link is None:
            self._greet(frame)
            return
        events = self._links.events
        node = self._link.node
        kind, body = frame.kind, frame.body
        if kind == FrameKind.RAFT:
            if len(body) < COPY_BELOW_BYTES:
                body = memoryview(bytes(body))
            group, message = raft_messages.decode_raft(body)
            events.raft_message(node, group, message)
        elif kind == FrameKind.HEARTBEATS:
            for group, heartbeat in raft_messages.decode_heartbeats(body):
                events.raft_message(node, group, heartbeat)
        elif kind == FrameKind.HEARTBEAT_REPLIES:
            for group, reply in raft_messages.decode_heartbeat_replies(body):
                events.raft_message(node, group, reply)
        elif kind == FrameKind.FORWARD:
            events.forwarded(self._link, frame.stream, body)
        elif kind == FrameKind.FORWARDED:
            self._link.answered(frame.stream, body)
        elif kind == FrameKind.REPAIR:
            events.repair_message(node, *repair_messages.decode_repair(body))
        elif kind == FrameKind.BOOTSTRAP:
            events.bootstrap(node, body)
        elif kind == FrameKind.PRESENCE:
            events.presence(node, body)
        elif kind != FrameKind.PING:
            raise ProtocolError(f"frame kind {kind} has no place on the peer port")

    def _greet(self, frame: Frame) -> None:
        if self._held is not None:
            raise ProtocolError("a peer sent more before its handshake was answered")
        if self._dialled is None:
            if frame.kind == FrameKind.HELLO:
                raise ProtocolError(
                    "this is the peer port; clients use the port of --listen (with raftq dev "
                    "7400, not 7500; `raftq cluster status` lists them)"
                )
            if frame.kind != FrameKind.PEER_HELLO:
                raise ProtocolError(f"expected a peer's greeting, got frame kind {frame.kind}")
            hello = handshake.decode_peer_hello(frame.body)
            self._check_certificate(hello.node)
            self._answer(hello)
        else:
            if frame.kind != FrameKind.PEER_WELCOME:
                raise ProtocolError(f"expected a peer's greeting, got frame kind {frame.kind}")
            welcome = handshake.decode_peer_welcome(frame.body)
            self._links.events.check_self(welcome)
            self._links.check(welcome, self._dialled)
            self._establish(welcome)

    def _answer(self, hello: handshake.PeerHello) -> None:
        links = self._links
        version = handshake.choose_version(hello.versions)
        links.events.check_self(hello)
        links.check(hello, None)
        is_probe = hello.lineage is not None and hello.lineage.is_probe
        if not links.is_open and not is_probe:
            self._held = hello
            return
        # Also to a copy, which learns from it that it is one.
        self._greet_with(FrameKind.PEER_WELCOME, links.welcome(hello.node, version))
        if is_probe:
            assert self._transport is not None
            self._transport.close()
        else:
            self._establish(hello)

    def resume(self) -> None:
        """Answer a handshake that arrived while the node was still asking its peers."""
        hello, self._held = self._held, None
        if hello is not None:
            try:
                self._answer(hello)
            except RaftqError as error:
                self._reject(error)

    def _establish(self, hello: Greeting) -> None:
        self._links.events.admit(hello)
        self._reader.authenticated()
        self._links.pending.discard(self)
        assert self._deadline is not None
        self._deadline.cancel()
        link = self._links.link(hello.node)
        if link.drop():
            self._links.events.link_lost(hello.node)
        self._link = link
        link.attach(self, hello.lineage.run if hello.lineage else 0)
        self._deadline = self._links.loop.call_later(TICK_SECONDS, self._tick)
        self._links.greeted(hello)

    def _check_certificate(self, node: str) -> None:
        """A caller over TLS must hold a certificate for the host of the member it claims to be.

        Raises: AuthenticationFailed.
        """
        assert self._transport is not None
        tls = self._transport.get_extra_info("ssl_object")
        member = self._links.identity.member(node)
        if (
            isinstance(tls, SSLObject)
            and member is not None
            and not covers(peer_hosts(tls), member.host)
        ):
            raise AuthenticationFailed(
                f"the TLS certificate of node {node!r} is not valid for its host {member.host}"
            )

    def _tick(self) -> None:
        """Count the silence of the other end, and break this end's own."""
        assert self._transport is not None
        self.silent_ticks = 0 if self._has_heard else self.silent_ticks + 1
        if self.silent_ticks >= SILENT_TICKS_MAX * self._links.slowdown:
            self.abort("the peer stopped responding")
            return
        if not self._has_spoken:
            self._transport.write(PING)
        self._has_heard = self._has_spoken = False
        self._deadline = self._links.loop.call_later(TICK_SECONDS, self._tick)

    @property
    def unsent(self) -> int:
        """Bytes that the other end has not taken yet."""
        return self._transport.get_write_buffer_size() if self._transport is not None else 0

    def write(self, vectors: list[Buffer]) -> None:
        assert self._transport is not None
        self._has_spoken = True
        if self._transport.get_write_buffer_size() > LINK_BUFFER_MAX:
            self.abort("the peer reads too slowly")
            return
        self._transport.writelines(vectors)

    def abort(self, reason: str) -> None:
        """End it now, also if it is closing already: what a peer never reads would delay that for ever."""
        if self._transport is not None:
            self._links.say("link closes", self._name(), self._host(), reason=reason)
            self._transport.abort()

    def _refuse(self, error: RaftqError) -> None:
        """Close after the refusal, so that it is heard; the deadline of the greeting goes on."""
        if self._transport is not None and not self._links.is_closed:
            self._greet_with(FrameKind.ERROR, errors.encode_error(error))
            self._transport.close()

    def eof_received(self) -> bool:
        return False

    def connection_lost(self, exc: Exception | None) -> None:
        self._transport = None
        self._links.connections.pop(self, None)
        self._links.pending.discard(self)
        if isinstance(exc, TlsError) and self._dialled is not None:
            self._links.events.refused(f"TLS handshake with node {self._dialled} failed: {exc}")
        if self._deadline is not None:
            self._deadline.cancel()
        if self._link is not None and self._link.detach(self):
            self._links.events.link_lost(self._link.node)
        if self._dialled is not None:
            self._links.redial(self._dialled)
        elif self._link is not None:
            self._links.redial(self._link.node)


class Links:
    """All links of this node, the listening port, and the dialling."""

    def __init__(
        self,
        environment: Environment,
        identity: Identity,
        events: Events,
        loop: AbstractEventLoop,
        supported_level: int = FEATURE_LEVEL,
        slowdown: float = 1.0,
    ) -> None:
        self.slowdown = slowdown
        """Stretches timeouts. Pings keep their pace, because the peer may be less patient."""
        self.identity = identity
        self.supported_level = supported_level
        self.peer_levels: dict[str, int] = {}
        """The highest feature level that each peer supported at its last handshake."""
        self.events = events
        self.loop = loop
        self._environment = environment
        self._network = environment.peer_network or environment.network
        self._links: dict[str, Link] = {}
        self._greeted: dict[str, NodeIncarnation] = {}
        self._candidates: dict[str, tuple[NodeIncarnation, Micros]] = {}
        self._met_stranger = NEVER
        self._backoff: dict[str, float] = {}
        self._dials: dict[str, asyncio.Task[None]] = {}
        self._timers: dict[str, asyncio.TimerHandle] = {}
        self._listener: Listener | None = None
        self.connections: dict[PeerConnection, None] = {}
        """All open connections, including those still in their handshake."""
        self.pending: PendingConnections[PeerConnection] = PendingConnections()
        self.pending_limit = SMALL_PORT_CONNECTIONS // 2
        self._dialling: set[str] = set()
        self._probes: dict[ProbeConnection, None] = {}
        self.is_open = False
        """Whether handshakes become links. Until then the node only answers probes."""
        self.is_closed = False
        self._events_said = Repeats(burst=LINES_PER_MINUTE)
        self._refusals_said = Repeats()

    async def listen(self, host: str, port: int) -> tuple[str, int]:
        """Open the peer port, unless it is open; returns its address."""
        if self._listener is None:
            self._listener = await self._network.listen(
                host, port, lambda: PeerConnection(self, None)
            )
            if self.is_closed:
                self._listener.close()
        return self._listener.address

    def open(self) -> None:
        """Accept links and begin dialling."""
        self.is_open = True
        for connection in list(self.connections):
            connection.resume()
        self._dial_members()
        self._dial_back([])

    def _introduction(self, node: str, *, is_probe: bool = False) -> dict[str, Any]:
        identity = self.identity
        return {
            "features": level_features(self.supported_level),
            "cluster": identity.cluster,
            "node": identity.name,
            "incarnation": identity.incarnation,
            "boot": identity.boot,
            "lineage": self.events.lineage(node, is_probe=is_probe),
        }

    def hello(self, node: str, *, is_probe: bool = False) -> bytes:
        fields = self._introduction(node, is_probe=is_probe)
        return handshake.encode_peer_hello(handshake.PeerHello(handshake.VERSIONS, **fields))

    def welcome(self, node: str, version: int) -> bytes:
        fields = self._introduction(node)
        return handshake.encode_peer_welcome(handshake.PeerWelcome(version, **fields))

    async def probe(self, member: Member) -> handshake.PeerWelcome | None:
        """The member's handshake, without a link; None if it refuses or does not respond."""
        probe = ProbeConnection(self.hello(member.name, is_probe=True), self.loop)
        self._probes[probe] = None
        try:
            async with asyncio.timeout(CONNECT_SECONDS * self.slowdown):
                await self._network.connect(member.host, member.port, lambda: probe)
            async with asyncio.timeout(PROBE_SECONDS * self.slowdown):
                welcome = await probe.welcome
            if welcome is not None and not self.is_closed:
                self.events.check_self(welcome)
        except (OSError, RaftqError):
            return None
        finally:
            del self._probes[probe]
            probe.close()
        return welcome

    def _dial_members(self) -> None:
        """Begin dialling the members that are new here."""
        if not self.is_open:
            return
        known, self._dialling = self._dialling, {member.name for member in self.identity.members}
        for name in sorted(self._dialling - known):
            if self.identity.name < name:
                self._dial(name)

    def _dial_back(self, overdue: list[tuple[str, int]]) -> None:
        """Dial those that should have dialled this node during the last period."""
        identity = self.identity
        links = [self.link(each.name) for each in identity.members if each.name < identity.name]
        down = [(link.node, link.epoch) for link in links if not link.is_up]
        for node, epoch in down:
            if (node, epoch) in overdue and (identity.state == "empty" or identity.level > 1):
                self._dial(node)
        self._timers[identity.name] = self.loop.call_later(
            REVERSE_DIAL_SECONDS, self._dial_back, down
        )

    def link(self, node: str) -> Link:
        found = self._links.get(node)
        if found is None:
            found = self._links[node] = Link(node, self.loop)
        return found

    def candidate(self, node: str) -> NodeIncarnation | None:
        """A new, empty data directory that asked for the node's place a moment ago, and was refused."""
        incarnation, seen = self._candidates.get(node, (UNKNOWN, Micros(0)))
        if not incarnation or self._environment.clock.monotonic() - seen > CANDIDATE_MICROS:
            return None
        return incarnation

    def note_candidate(self, node: str, incarnation: NodeIncarnation) -> None:
        self._candidates[node] = (incarnation, self._environment.clock.monotonic())

    def may_be_behind(self) -> bool:
        """Whether a node of this cluster was refused a moment ago because its directory is not known here:

        one that was replaced, or one that took such a place and that this node has not heard of yet.
        """
        return self._environment.clock.monotonic() - self._met_stranger < CANDIDATE_MICROS

    def members_changed(self) -> None:
        """The identity has other members: cut off who is none of them any more."""
        for member in self.identity.members:
            link = self._links.get(member.name)
            if link is not None and self._greeted.get(member.name) != member.incarnation:
                self._candidates.pop(member.name, None)
                link.close("its data directory was replaced")
        for name in self.up():
            if self.identity.member(name) is None:
                self.link(name).close("it was removed from the cluster")
        self._dial_members()

    def up(self) -> list[str]:
        return [name for name, link in self._links.items() if link.is_up]

    def check(self, hello: Greeting, dialled: str | None) -> None:
        """Whether that node may be linked to this one.

        Raises: ClusterMismatch.
        """
        identity = self.identity
        member = identity.member(hello.node)
        if hello.incarnation in identity.removed:
            raise ClusterMismatch(removal_text(hello.node))
        if member is None and is_claim(identity, hello):
            return
        if member is None and hello.cluster and hello.cluster == identity.cluster:
            self._met_stranger = self._environment.clock.monotonic()
            raise ClusterMismatch(
                f"node {hello.node!r} is not a member, as far as {identity.name!r} knows yet"
            )
        if member is None or hello.node == identity.name:
            source = "given to" if identity.state == "empty" else "stored on"
            names = ", ".join(each.name for each in identity.members)
            raise ClusterMismatch(
                f"node {hello.node!r} is not a member of this cluster: its --cluster list differs "
                f"from the members {source} node {identity.name!r} ({names})"
            )
        if dialled is not None and hello.node != dialled:
            raise ClusterMismatch(f"dialled {dialled!r}, but {hello.node!r} answers there")
        is_foreign = identity.state == "active" and hello.cluster not in (0, identity.cluster)
        if not is_foreign and level_of(hello.features) < identity.level:
            raise ClusterMismatch(
                f"node {hello.node!r} supports feature level {level_of(hello.features)} and the "
                f"cluster needs feature level {identity.level}; upgrade raftq on that node"
            )
        if identity.state != "active":
            return  # Nothing has been promised here yet; bootstrap sorts it out.
        if is_foreign:
            if hello.cluster in identity.former:
                raise ClusterMismatch(
                    f"node {hello.node!r} has obsolete data from before this cluster "
                    "recovered from quorum loss; keep it, because it may be the only copy of a "
                    "group. Stop the node, run `raftq cluster recover --data DIR --rejoin`, start "
                    f"it, then run: raftq cluster replace {hello.node}"
                )
            raise ClusterMismatch(f"node {hello.node!r} belongs to another cluster")
        if member.incarnation != hello.incarnation:
            if hello.cluster == 0:
                self.note_candidate(hello.node, hello.incarnation)
            else:
                self._met_stranger = self._environment.clock.monotonic()
            raise ClusterMismatch(
                f"the data directory of node {hello.node!r} is not the one that this cluster "
                "knows (it was wiped or replaced), so it cannot vote; restore the old "
                f"directory, or run: raftq cluster replace {hello.node}"
            )

    def greeted(self, hello: Greeting) -> None:
        self._backoff.pop(hello.node, None)
        self.peer_levels[hello.node] = level_of(hello.features)
        self._greeted[hello.node] = hello.incarnation
        self.say("link up", hello.node, hello.node)
        self.events.link_up(hello.node)

    def say(self, event: str, peer: str, host: str, **keys: str) -> None:
        """A line about a link, unless there were many of its kind just now."""
        now = self._environment.clock.monotonic()
        unsaid = self._events_said.due((host, event), now=now)
        if unsaid is not None:
            _log.info(event, peer=peer, **keys, **({"unsaid": unsaid} if unsaid else {}))

    def say_refused(self, peer: str, host: str, reason: str) -> None:
        """Whoever does not belong here tries again and again: said once a minute."""
        now = self._environment.clock.monotonic()
        unsaid = self._refusals_said.due((host, reason), now=now)
        if unsaid is not None:
            _log.warning("peer connection refused", peer=peer, reason=reason, unsaid=unsaid)

    def _dial(self, node: str) -> None:
        self._timers.pop(node, None)
        if self.link(node).is_up:
            return
        if not self.is_closed and node not in self._dials:
            task = self.loop.create_task(self._connect(node))
            self._dials[node] = task
            task.add_done_callback(lambda _: self._dials.pop(node, None))

    async def _connect(self, node: str) -> None:
        member = self.identity.member(node)
        if member is None:
            return
        try:
            async with asyncio.timeout(CONNECT_SECONDS * self.slowdown):
                await self._network.connect(
                    member.host, member.port, lambda: PeerConnection(self, node)
                )
        except OSError as error:  # A TimeoutError is one too.
            reason = (
                str(error)
                or f"name lookup or connect took more than {CONNECT_SECONDS * self.slowdown:g} s"
            )
            now = self._environment.clock.monotonic()
            if self._refusals_said.due((node, type(error).__name__), now=now) is not None:
                address = f"{member.host}:{member.port}"
                _log.warning("cannot connect to peer", peer=node, address=address, reason=reason)
            self.redial(node)

    def redial(self, node: str) -> None:
        """Dial again after a pause that doubles while the node stays away."""
        if self.is_closed or node in self._timers or node < self.identity.name:
            return
        pause = self._backoff.get(node, REDIAL_SECONDS_MIN)
        self._backoff[node] = min(pause * 2, REDIAL_SECONDS_MAX)
        jitter = self._environment.entropy.below(1_000) / 4_000
        self._timers[node] = self.loop.call_later(pause * (1 + jitter), self._dial, node)

    def close(self) -> None:
        self.is_closed = True
        if self._listener is not None:
            self._listener.close()
        for timer in self._timers.values():
            timer.cancel()
        for task in list(self._dials.values()):
            task.cancel()
        for probe in list(self._probes):
            probe.close()
        for connection in list(self.connections):
            connection.abort("the node stops")


def is_claim(identity: Identity, peer: Greeting) -> bool:
    """Whether an existing cluster takes this node, which has no data, for one of its members."""
    expects = peer.lineage.expects if peer.lineage else None
    return identity.state == "empty" and expects is not None and expects.node == identity.name
