"""One connection between two nodes: the handshake, frame dispatch and keepalive.

Both ends name their cluster, node and data directory once, in the handshake's two greetings (hello and
welcome). After that a frame needs only its group and replicas.

TCP takes many seconds to notice a partition. So each end sends a PING in every tick without heartbeats,
and closes the connection after several ticks without input (`liveness.py`). A PING gets no response:
each end sends its own, so keepalive does not wait behind a backlog in the other direction.
Handshakes and some PINGs are padded, so that a path that passes only small packets is silent too (`padding.py`).
"""

import asyncio
from asyncio import BufferedProtocol
from collections.abc import Callable
from ssl import SSLObject
from typing import cast

from raftq.base.env import Buffer, Transport
from raftq.base.env.streams import write, write_vectors
from raftq.base.env.tls.contexts import covers, peer_hosts
from raftq.base.limits import HANDSHAKE_US, SECOND
from raftq.base.security.pending_connections import Stage
from raftq.base.wire import errors, forwarding, handshake
from raftq.base.wire.connection import PING
from raftq.base.wire.frames import Frame, FrameKind, FrameReader, encode_frame
from raftq.errors import AuthenticationFailed, ClusterMismatch, ProtocolError, RaftqError, TlsError
from raftq.log.host.transport import raft_messages, repair_messages
from raftq.log.host.transport.link import FULL_BYTES, Link, PeerProcess
from raftq.log.host.transport.liveness import TICK_US, PeerLiveness
from raftq.log.host.transport.padding import (
    PADDED_PING,
    PADDING_US,
    GreetingReader,
    GreetingSize,
)
from raftq.log.host.transport.peers import Handshake, Peers
from raftq.log.host.transport.tunnels import TunnelRoute, Tunnels

LINK_BUFFER_MAX = 2 * FULL_BYTES
"""A peer with a larger backlog is disconnected. Raft resends what it needs."""

COPY_BELOW_BYTES = 16 * 1024
"""Smaller frames are copied: a slice kept in Raft's in-memory log would pin its receive chunk."""

_PADDING_TICKS = PADDING_US // TICK_US

_FORWARDED_PING = b"".join(forwarding.encode_forward(FrameKind.PING))


class PeerConnection(BufferedProtocol):
    """The asyncio protocol for either end of a peer connection.

    `dialled` is the node that the connection was made to, or None if it was accepted.
    """

    def __init__(
        self,
        peers: Peers,
        dialled: str | None,
        connections: dict["PeerConnection", None],
        redial: Callable[[str], None],
        tunnels: Tunnels,
    ) -> None:
        self._tunnels = tunnels
        self._route: TunnelRoute | None = None
        """Set if the transport is a tunnel through a third node."""
        self._peers = peers
        self._connections = connections
        self._redial = redial
        self._dialled = dialled
        self._reader = FrameReader()
        self._greeting = GreetingReader(self._reader)
        self._transport: Transport | None = None
        self._link: Link | None = None
        self._deadline: asyncio.TimerHandle | None = None
        """The handshake timeout, and after the handshake the next tick."""
        self._deferred_hello: handshake.PeerHello | None = None
        self._liveness: PeerLiveness
        """Set with `_link`."""
        self._is_refused = False
        self._ticks = 0

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("Transport", transport)
        self._route = transport.get_extra_info("route")
        self._connections[self] = None
        loop = self._peers.loop
        limit = HANDSHAKE_US + 2 * self._peers.delays.commit_us()
        self._deadline = loop.call_later(limit / SECOND, self._time_out)
        if self._dialled is not None:
            is_direct = self._route is None
            size = self._peers.direct_hello_size(self._dialled) if is_direct else GreetingSize.SMALL
            write(self._transport, self._peers.hello(self._dialled, size))
            return
        # `pending` has the accepted connections that are still in their handshake.
        for other in self._peers.pending.evict(keep=self._peers.pending_limit - 1):
            other.abort("too many connections have not finished their handshake")
        self._peers.pending.add(self, self._host())

    def is_greeting(self, node: str) -> bool:
        """Whether this connection was made to the node, and awaits its handshake."""
        return self._dialled == node and self._link is None

    def tls_started(self) -> None:
        self._peers.pending.advance(self, Stage.TLS)

    def _time_out(self) -> None:
        self._peers.pending.refused["timeout"] += self in self._peers.pending
        self.abort("no handshake in time")

    def get_buffer(self, sizehint: int) -> memoryview:
        return self._reader.get_buffer(sizehint)

    def buffer_updated(self, nbytes: int) -> None:
        try:
            if self._link is None:
                self._peers.pending.advance(self, Stage.REQUEST)
                # Frames after the handshake are not subject to its size limit, even in the same read.
                if (greeting := self._greeting.received(nbytes)) is not None:
                    self._on_frame(greeting)
                nbytes = 0
                if self._link is None:
                    return
            for frame in self._reader.received(nbytes):
                self._on_frame(frame)
            if nbytes:
                self._liveness.received(nbytes, is_mid_frame=self._reader.mid_frame)
        except RaftqError as error:
            self._reject(error)

    def _reject(self, error: RaftqError) -> None:
        self._is_refused = True
        self._peers.pending.refused["invalid"] += self in self._peers.pending
        self._peers.log_refusal(self._name(), self._host(), str(error))
        if isinstance(error, ClusterMismatch):
            self._peers.events.refused(str(error))
        if self._link is None:
            self._refuse(error)
        else:
            self.abort("protocol error")

    def _name(self) -> str:
        if self._link is not None:
            return self._link.node
        if self._dialled is not None:
            return self._dialled
        return str(self._transport.get_extra_info("peername") if self._transport else "?")

    def _host(self) -> str:
        """The key for rate-limiting log lines. An unknown caller has another port each time."""
        if self._link is None and self._dialled is None and self._transport is not None:
            address: object = self._transport.get_extra_info("peername")
            return str(address[0] if isinstance(address, tuple) else address)
        return self._name()

    def _on_frame(self, frame: Frame) -> None:
        if frame.kind == FrameKind.ERROR and (self._link or self._dialled):
            # The dialling end refuses only after the welcome, when this end is already linked.
            refusal = errors.decode_error(frame.body)
            if isinstance(refusal, RaftqError) and refusal.reason == "node_removed":
                self._peers.events.removed()
            raise ClusterMismatch(str(refusal))
        if self._link is None:
            self._on_handshake(frame)
            return
        events = self._peers.events
        node = self._link.node
        kind, body = frame.kind, frame.body
        if kind == FrameKind.RAFT:
            self._liveness.is_replicating = True
            if len(body) < COPY_BELOW_BYTES:
                body = memoryview(bytes(body))
            group, message = raft_messages.decode_raft(body)
            events.raft_message(node, group, message)
        elif kind == FrameKind.HEARTBEATS:
            self._liveness.beat = kind  # A beat is any frame that a peer sends periodically.
            for group, heartbeat in raft_messages.decode_heartbeats(body):
                events.raft_message(node, group, heartbeat)
        elif kind == FrameKind.HEARTBEAT_REPLIES:
            self._liveness.beat = kind
            for group, reply in raft_messages.decode_heartbeat_replies(body):
                events.raft_message(node, group, reply)
        elif kind == FrameKind.QUIET:  # The shared heartbeat of idle groups.
            self._liveness.beat = kind
            events.beat(node, body)
        elif kind == FrameKind.FORWARD and body == _FORWARDED_PING:
            pong = forwarding.encode_forward(FrameKind.PONG)
            self._link.send(FrameKind.FORWARDED, *pong, stream=frame.stream)
        elif kind == FrameKind.FORWARD:
            events.forwarded(self._link, frame.stream, body)
        elif kind == FrameKind.FORWARDED:
            self._link.on_response(frame.stream, body)
        elif kind == FrameKind.REPAIR:
            events.repair_message(node, *repair_messages.decode_repair(body))
        elif kind == FrameKind.BOOTSTRAP:
            events.bootstrap(node, body)
        elif kind == FrameKind.PRESENCE:  # The peer's report of its load and consumers.
            events.presence(node, body)
        elif kind == FrameKind.TUNNEL:
            self._tunnels.received(self._link, frame.stream, body)
        elif kind == FrameKind.PING:
            self._liveness.beat = kind
        else:
            raise ProtocolError(f"frame kind {kind} is not allowed on the peer port")

    def _on_handshake(self, frame: Frame) -> None:
        if self._deferred_hello is not None:
            raise ProtocolError("a peer sent more before its handshake was answered")
        if self._route is not None and self._peers.link(self._route.peer).is_responsive:
            self.abort("the tunnel is not needed")
        elif self._dialled is None:
            if frame.kind == FrameKind.HELLO:
                raise ProtocolError(
                    "this is the peer port; clients use the port of --listen (with raftq dev "
                    "7400, not 7500; `raftq cluster status` lists them)"
                )
            if frame.kind != FrameKind.PEER_HELLO:
                raise ProtocolError(f"expected a peer's greeting, got frame kind {frame.kind}")
            hello = handshake.decode_peer_hello(frame.body)
            self._check_certificate(hello.node)
            self._respond_to_hello(hello)
        else:
            if frame.kind != FrameKind.PEER_WELCOME:
                raise ProtocolError(f"expected a peer's greeting, got frame kind {frame.kind}")
            welcome = handshake.decode_peer_welcome(frame.body)
            if self._route is None and welcome.node != self._dialled:
                # Probe the address before the next dial.
                self._peers.link(self._dialled).path.is_in_doubt = True
            self._peers.events.check_self(welcome)  # Raises if this node turns out to be a copy.
            self._peers.check(welcome, self._dialled)
            self._establish(welcome)

    def _respond_to_hello(self, hello: handshake.PeerHello) -> None:
        peers = self._peers
        version = handshake.choose_version(hello.versions)
        if not self._is_own_probe(hello):
            peers.events.check_self(hello)
            peers.check(hello, None)
        # The lineage is the history of the caller's data directory. A probe wants no link.
        is_probe = hello.lineage is not None and hello.lineage.is_probe
        # This node may have another member's old address. A link would replace the caller's good one.
        wants_link = not is_probe and not self._is_for_another_node(hello)
        if not peers.is_open and wants_link:
            self._deferred_hello = hello
            return
        # A copy of a member gets the welcome too, and learns from it that it is a copy.
        assert self._transport is not None
        write(self._transport, peers.welcome(hello.node, version, self._welcome_size(hello)))
        if wants_link:
            self._establish(hello)
        else:
            self._transport.close()

    def _is_own_probe(self, hello: handshake.PeerHello) -> bool:
        """Whether this process is trying its own address."""
        if hello.node != self._peers.identity.name or hello.lineage is None:
            return False
        own = self._peers.events.lineage(hello.node)
        return hello.lineage.is_probe and own is not None and hello.lineage.run == own.run

    def _is_for_another_node(self, hello: handshake.PeerHello) -> bool:
        expected = hello.lineage.expects if hello.lineage else None
        return expected is not None and expected.node != self._peers.identity.name

    def _welcome_size(self, hello: handshake.PeerHello) -> GreetingSize:
        """Return a size as large as the hello's."""
        if self._greeting.filler_frames:  # Padding frames before the hello.
            return GreetingSize.JUMBO
        return GreetingSize.PADDED if hello.padding_bytes else GreetingSize.SMALL

    def resume(self) -> None:
        """Respond to a handshake that arrived while this node was still probing its peers."""
        hello, self._deferred_hello = self._deferred_hello, None
        if hello is not None:
            try:
                self._respond_to_hello(hello)
            except RaftqError as error:
                self._reject(error)

    def _establish(self, hello: Handshake) -> None:
        self._peers.events.admit(hello)
        self._reader.authenticated()
        self._peers.pending.discard(self)
        assert self._deadline is not None
        self._deadline.cancel()
        link = self._peers.link(hello.node)
        if link.drop():
            self._peers.lost(hello.node)
        process = _process_of(hello)
        has_restarted = process != link.last_process
        if has_restarted or (self._route is not None and link.via is None):
            link.silent_since = None  # The peer was down or the link was cut: neither is a pause.
        if self._route is None:
            link.path.linked()
        link.last_process = process
        link.via = self._route.neighbour if self._route else None
        self._link = link
        self._liveness = PeerLiveness(link, self._peers.delays, self._peers.events.peer_delayed)
        link.attach(self, process.run)
        self._deadline = self._peers.loop.call_later(TICK_US / SECOND, self._tick)
        self._peers.established(hello)

    def _check_certificate(self, node: str) -> None:
        """Check that a caller over TLS has a certificate for the host of the member that it claims to be.

        For a tunnel, the node that it passes through has checked that.

        Raises: AuthenticationFailed.
        """
        if self._route is not None and self._route.peer != node:
            raise AuthenticationFailed(f"node {self._route.peer!r} claims to be {node!r}")
        assert self._transport is not None
        tls = self._transport.get_extra_info("ssl_object")
        member = self._peers.identity.member(node)
        if (
            isinstance(tls, SSLObject)
            and member is not None
            and not any(covers(peer_hosts(tls), each.host) for each in self._peers.addresses_of(member))
        ):
            raise AuthenticationFailed(f"the TLS certificate of node {node!r} is not valid for its host {member.host}")

    def _tick(self) -> None:
        """Close the connection if the peer is silent, and send a PING if this end sent no heartbeats."""
        assert self._transport is not None
        assert self._link is not None
        if not self._liveness.tick():
            self.abort("the peer stopped responding")
            return
        if not self._link.has_sent_beat:
            write(self._transport, PING)
        self._link.has_sent_beat = False
        self._ticks += 1
        if self._route is None and self._peers.sends_padding and self._ticks % _PADDING_TICKS == 0:
            write(self._transport, PADDED_PING)
        self._deadline = self._peers.loop.call_later(TICK_US / SECOND, self._tick)

    @property
    def is_responsive(self) -> bool:
        return self._liveness.is_responsive

    def unlink(self) -> int | None:
        """Stop carrying the link. If the peer was silent, return since when."""
        if self._deadline is not None:
            self._deadline.cancel()
        return self._liveness.end()

    @property
    def unsent(self) -> int:
        """Bytes in the transport's write buffer."""
        return self._transport.get_write_buffer_size() if self._transport is not None else 0

    def write(self, vectors: list[Buffer]) -> None:
        assert self._transport is not None
        if self._transport.is_closing():
            return  # The link hears of it in a later loop iteration, and uvloop would raise.
        assert self._link is not None
        unsent = self._transport.get_write_buffer_size()
        self._link.is_full = unsent > FULL_BYTES
        if unsent > LINK_BUFFER_MAX:
            self.abort("the peer reads too slowly")
            return
        write_vectors(self._transport, vectors)

    def resume_writing(self) -> None:
        if self._link is not None:
            self._link.drained()

    def abort(self, reason: str) -> None:
        """Close at once, even during a graceful close, which a peer that never reads would block."""
        if self._transport is not None:
            self._peers.log_event("link closes", self._name(), self._host(), reason=reason)
            self._transport.abort()

    def _refuse(self, error: RaftqError) -> None:
        """Send the error and close gracefully. The handshake timeout still applies."""
        if self._transport is not None and not self._peers.is_closed:
            refusal = encode_frame(FrameKind.ERROR, 0, errors.encode_error(error))
            write_vectors(self._transport, refusal)
            self._transport.close()

    def eof_received(self) -> bool:
        return False

    def connection_lost(self, exc: Exception | None) -> None:
        self._transport = None
        self._connections.pop(self, None)
        self._peers.pending.discard(self)
        if isinstance(exc, TlsError) and self._dialled is not None:
            self._peers.events.refused(f"TLS handshake with node {self._dialled} failed: {exc}")
        if self._deadline is not None:
            self._deadline.cancel()
        if self._link is not None and self._link.detach(self):
            self._peers.lost(self._link.node)
        if self._dialled is not None and self._link is None and self._route is None:
            path = self._peers.link(self._dialled).path
            if self._is_refused or isinstance(exc, TlsError):
                path.skips_filler = False  # The refusal may be of the padding frames.
            else:
                path.is_in_doubt = True
        if self._dialled is not None:
            self._redial(self._dialled)
        elif self._link is not None:
            self._redial(self._link.node)


def _process_of(greeting: Handshake) -> PeerProcess:
    return PeerProcess(boot=greeting.boot, run=greeting.lineage.run if greeting.lineage else 0)
