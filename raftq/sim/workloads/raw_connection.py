"""A client connection without the client library, for simulated clients that misbehave (`hogs.py`).

It can stop reading, read slowly, or stall in the middle of a request, which the library never would.
"""

import asyncio
from typing import Any, Final, Self, cast

from raftq.base.env import Buffer, Network
from raftq.base.security.scram import ClientExchange
from raftq.base.wire import cbor, handshake
from raftq.base.wire.connection import ClientEnd
from raftq.base.wire.errors import decode_error
from raftq.base.wire.frames import Frame, FrameKind
from raftq.sim.deployment.cluster import CLIENT_PORT
from raftq.sim.deployment.users import PASSWORD

SIP_BYTES: Final = 48 * 1024
"""How much one call of `sip` reads."""

Response = asyncio.Future[Frame | None]
"""None if the connection was lost first."""


class RawConnection(asyncio.BufferedProtocol):
    """A connection that neither pings nor times out. It does not follow moved partitions."""

    def __init__(self) -> None:
        self.transport: asyncio.Transport
        self._wire = ClientEnd()
        self._responses: dict[int, Response] = {}
        self._is_sipping = False

    @classmethod
    async def open(cls, network: Network, node: str, user: str) -> Self:
        """Connect, and log in if the node asks for that. Raises: OSError, or the node's error."""
        connection = cls()
        await network.connect(node, CLIENT_PORT, lambda: connection)
        try:
            await connection._greet(user)
        except BaseException:
            connection.transport.abort()
            raise
        return connection

    async def _greet(self, user: str) -> None:
        async def send(scram: str | None) -> Frame:
            hello = handshake.Hello(handshake.VERSIONS, (handshake.LOGIN,), user, user, scram=scram)
            return await self.call(FrameKind.HELLO, handshake.encode_hello(hello))

        if (await send(None)).kind == FrameKind.CHALLENGE:
            exchange = ClientExchange(user, PASSWORD, nonce="simulated")
            challenge = await send(exchange.first)
            await send(exchange.prove(handshake.decode_challenge(challenge.body) or ""))
        self._wire.welcomed()

    def prepare(self, kind: int, *parts: Buffer) -> tuple[bytes, Response]:
        """A request's frame, which the caller writes, and its response."""
        response: Response = asyncio.get_running_loop().create_future()
        if self.transport.is_closing():
            response.set_result(None)
            return b"", response
        stream, vectors = self._wire.request(kind, *parts)
        self._responses[stream] = response
        return b"".join(vectors), response

    def ask(self, kind: int, *parts: Buffer) -> Response:
        frame, response = self.prepare(kind, *parts)
        self.transport.write(frame)
        return response

    async def call(self, kind: int, *parts: Buffer) -> Frame:
        """Send a request, and return its response. Raises: ConnectionError, or the node's error."""
        frame = await self.ask(kind, *parts)
        if frame is None:
            raise ConnectionResetError
        if frame.kind == FrameKind.ERROR:
            raise decode_error(frame.body)
        return frame

    async def control(self, fields: Any) -> dict[str, Any]:
        return cbor.decode((await self.call(FrameKind.CONTROL, cbor.encode(fields))).body)

    def stop_reading(self) -> None:
        self.transport.pause_reading()

    def sip(self) -> None:
        """Read once more, and stop again."""
        self._is_sipping = True
        self.transport.resume_reading()

    def read_on(self) -> None:
        self._is_sipping = False
        self.transport.resume_reading()

    # --- asyncio callbacks ---------------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast("asyncio.Transport", transport)

    def get_buffer(self, sizehint: int) -> memoryview:
        buffer = self._wire.reader.get_buffer(sizehint)
        return buffer[:SIP_BYTES] if self._is_sipping else buffer

    def buffer_updated(self, nbytes: int) -> None:
        if self._is_sipping:
            self.transport.pause_reading()
        for frame in self._wire.received(nbytes):
            response = self._responses.pop(frame.stream, None)
            if response is not None and not response.done():
                response.set_result(frame)

    def connection_lost(self, exc: Exception | None) -> None:  # noqa: ARG002 - asyncio's signature.
        responses, self._responses = self._responses, {}
        for response in responses.values():
            if not response.done():
                response.set_result(None)
