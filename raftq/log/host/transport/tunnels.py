"""Relays a connection to a peer through a third node, for when the direct path does not work.

A tunnel stands in for a socket, so its handshake, keepalive and order are those of any connection. It
ends when either link that carries it is lost, so it never has a gap. Those links may be tunnels too.
They are older than what they carry, which rules out a loop.
"""

import asyncio
from collections.abc import Callable, Sequence
from typing import Final, NamedTuple, cast

from raftq.base.env import Buffer
from raftq.base.limits import KIB
from raftq.base.wire.frames import FrameKind
from raftq.base.wire.tunnel_frames import (
    ACK_BYTES,
    WINDOW_BYTES,
    TunnelMessage,
    TunnelStep,
    decode_tunnel,
    encode_tunnel,
)
from raftq.log.host.transport.link import Link
from raftq.log.host.transport.peers import Peers

_CHUNK_BYTES: Final = 32 * KIB
"""A chunk is passed on only when complete. On a slow link, a larger one would look like silence."""


class TunnelRoute(NamedTuple):
    """Identifies a tunnel: its frames come from the linked node `neighbour`, and `peer` is its far end."""

    neighbour: str
    peer: str
    number: int

    def reverse(self) -> "TunnelRoute":
        return TunnelRoute(self.peer, self.neighbour, self.number)


class Tunnel:
    """One end of a tunnel: a `Transport` for `protocol`. It is in `ends` while it is open."""

    def __init__(
        self,
        route: TunnelRoute,
        carrier: Link,
        protocol: asyncio.BufferedProtocol,
        ends: dict[TunnelRoute, "Tunnel"],
        loop: asyncio.AbstractEventLoop,
    ) -> None:
        self.route = route
        self._carrier = carrier
        self._protocol = protocol
        self._ends = ends
        self._loop = loop
        self._unsent = bytearray()
        self._window = WINDOW_BYTES
        self._unacknowledged = 0

    def _send(self, step: TunnelStep, data: Buffer = b"") -> None:
        _send(self._carrier, self.route.number, TunnelMessage(step, self.route.peer, data))

    def write(self, data: Buffer) -> None:
        self.writelines([data])

    def writelines(self, list_of_data: Sequence[Buffer]) -> None:
        for data in list_of_data:
            self._unsent.extend(data)
        self._drain()

    def _drain(self) -> None:
        while count := min(len(self._unsent), self._window, _CHUNK_BYTES):
            self._send(TunnelStep.DATA, self._unsent[:count])
            del self._unsent[:count]
            self._window -= count

    def acknowledged(self) -> None:
        self._window += ACK_BYTES
        self._drain()
        self._protocol.resume_writing()

    def received(self, data: Buffer) -> None:
        acks, self._unacknowledged = divmod(self._unacknowledged + len(data), ACK_BYTES)
        for _ in range(acks):
            self._send(TunnelStep.ACK)
        while data and not self.is_closing():
            with memoryview(self._protocol.get_buffer(len(data))) as buffer:
                count = min(len(buffer), len(data))
                buffer[:count] = data[:count]
            data = data[count:]
            self._protocol.buffer_updated(count)

    def get_write_buffer_size(self) -> int:
        return len(self._unsent)

    def get_extra_info(self, name: str, default: object = None) -> object:
        return {"peername": self.route.peer, "route": self.route}.get(name, default)

    def is_closing(self) -> bool:
        return self._ends.get(self.route) is not self

    def abort(self) -> None:
        """Close the tunnel. Data that flow control has already let through still arrives."""
        if not self.is_closing():
            del self._ends[self.route]
            self._send(TunnelStep.CLOSE)
            self._loop.call_soon(self._protocol.connection_lost, None)

    close = abort


class Tunnels:
    """The tunnels that end at this node, and those that pass through it.

    `connection` makes the protocol for a tunnel to a node, or for an accepted one. `found` gets a node
    that has responded to `seek`, and the neighbour through which it did.
    """

    def __init__(
        self,
        peers: Peers,
        connection: Callable[[str | None], asyncio.BufferedProtocol],
        found: Callable[[str, str], None],
    ) -> None:
        self._peers = peers
        self._connection = connection
        self._found = found
        self._ends: dict[TunnelRoute, Tunnel] = {}
        self._relayed: dict[TunnelRoute, None] = {}
        """Both directions of each tunnel that passes through."""
        self._number = 0

    def _is_allowed(self, node: str) -> bool:
        identity = self._peers.identity
        return node != identity.name and identity.member(node) is not None

    def _can_carry(self, node: str) -> bool:
        return self._peers.link(node).is_up

    def leads_to(self, node: str) -> bool:
        return any(route.peer == node for route in self._ends)

    def seek(self, node: str) -> None:
        """Search for the node through every neighbour. The quickest path responds first."""
        if not self._is_allowed(node):
            return
        for neighbour in filter(self._can_carry, self._peers.up()):
            _send(self._peers.link(neighbour), 0, TunnelMessage(TunnelStep.SEEK, node))

    def open(self, node: str, via: str) -> None:
        if (carrier := self._peers.link(via)).is_up:
            self._number = self._number % 0xFFFF_FFFF + 1
            _send(carrier, self._number, TunnelMessage(TunnelStep.OPEN, node))
            self._begin(TunnelRoute(via, node, self._number), self._connection(node))

    def _begin(self, route: TunnelRoute, protocol: asyncio.BufferedProtocol) -> None:
        carrier = self._peers.link(route.neighbour)
        end = self._ends[route] = Tunnel(route, carrier, protocol, self._ends, self._peers.loop)
        protocol.connection_made(cast("asyncio.BaseTransport", end))

    def received(self, link: Link, number: int, body: memoryview) -> None:
        """Handle a TUNNEL frame: relay it, or deliver it to a tunnel that ends here. Raises: ProtocolError."""
        message = decode_tunnel(body)
        step, route = message.step, TunnelRoute(link.node, message.node, number)
        if not message.is_relayed:
            self._relay(route, message)
        elif end := self._ends.get(route):
            if step == TunnelStep.DATA:
                end.received(message.data)
            elif step == TunnelStep.ACK:
                end.acknowledged()
            else:
                end.abort()
        elif self._is_allowed(route.peer):
            if step == TunnelStep.SEEK:
                _send(link, 0, TunnelMessage(TunnelStep.FOUND, route.peer))
            elif step == TunnelStep.FOUND:
                self._found(route.peer, link.node)
            elif step == TunnelStep.OPEN:
                self._begin(route, self._connection(None))

    def _relay(self, route: TunnelRoute, message: TunnelMessage) -> None:
        step = message.step
        if route in self._relayed:
            self._pass_on(route, step, message.data)
        elif step in {TunnelStep.SEEK, TunnelStep.FOUND, TunnelStep.OPEN}:
            if self._is_allowed(route.peer) and self._can_carry(route.peer):
                self._pass_on(route, step)
            elif step == TunnelStep.OPEN:
                self._pass_on(route.reverse(), TunnelStep.CLOSE)

    def _pass_on(self, route: TunnelRoute, step: TunnelStep, data: Buffer = b"") -> None:
        if step == TunnelStep.OPEN:
            self._relayed[route] = self._relayed[route.reverse()] = None
        elif step == TunnelStep.CLOSE:
            self._relayed.pop(route, None)
            self._relayed.pop(route.reverse(), None)
        message = TunnelMessage(step, route.neighbour, data, is_relayed=True)
        _send(self._peers.link(route.peer), route.number, message)

    def link_lost(self, node: str) -> None:
        """End the tunnels that this link carried."""
        for route in [each for each in self._ends if each.neighbour == node]:
            self._ends[route].abort()
        for route in [each for each in self._relayed if each.neighbour == node]:
            self._pass_on(route, TunnelStep.CLOSE)


def _send(link: Link, number: int, message: TunnelMessage) -> None:
    link.send(FrameKind.TUNNEL, *encode_tunnel(message), stream=number)
