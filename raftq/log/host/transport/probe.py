"""Probes a peer: a handshake that ends with the peer's response, and leaves any existing link alone.

A node uses it to test a network path, in its trial, and at its start to check that it is not an outdated copy.
"""

import asyncio
from typing import cast

from raftq.base.env import Transport
from raftq.base.env.streams import write
from raftq.base.wire import errors, handshake
from raftq.base.wire.frames import FrameKind, FrameReader
from raftq.errors import RaftqError
from raftq.log.host.transport.padding import GreetingReader


class ProbeConnection(asyncio.BufferedProtocol):
    """The asyncio protocol of one probe, which sends the frames `hello`.

    The future `welcome` gets the response, or None after a refusal or a lost connection. `failure` then
    says why.
    """

    def __init__(self, hello: bytes, loop: asyncio.AbstractEventLoop) -> None:
        self.welcome: asyncio.Future[handshake.PeerWelcome | None] = loop.create_future()
        self.failure = "the connection was closed during the handshake"
        self._hello = hello
        self._reader = FrameReader()
        self._greeting = GreetingReader(self._reader)
        self._transport: Transport | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("Transport", transport)
        write(self._transport, self._hello)

    def get_buffer(self, sizehint: int) -> memoryview:
        return self._reader.get_buffer(sizehint)

    def buffer_updated(self, nbytes: int) -> None:
        try:
            if (frame := self._greeting.received(nbytes)) is not None:
                if frame.kind == FrameKind.ERROR:
                    self.failure = str(errors.decode_error(frame.body))
                is_welcome = frame.kind == FrameKind.PEER_WELCOME
                self.close(handshake.decode_peer_welcome(frame.body) if is_welcome else None)
        except RaftqError as error:
            self.failure = str(error)
            self.close()

    def eof_received(self) -> bool:
        return False

    def connection_lost(self, exc: Exception | None) -> None:
        if exc is not None and not self.welcome.done():
            self.failure = str(exc) or type(exc).__name__
        self._transport = None
        self.close()

    def close(self, welcome: handshake.PeerWelcome | None = None) -> None:
        if not self.welcome.done():
            self.welcome.set_result(welcome)
        if self._transport is not None:
            self._transport.abort()
