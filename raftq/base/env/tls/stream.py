"""Adds TLS to a `Network`, by passing its connections through `ssl.SSLObject`.

asyncio's TLS transport cannot accept TLS and plain text on one port, which a rolling migration and a
clear error for plain clients both need. Here the inner protocol starts with the TCP connection, so its
connection limit and handshake deadline cover the TLS handshake too. What it writes is buffered until
the handshake has succeeded, and a failure reaches it through `connection_lost`. If it has a method
`tls_started`, that is called when a caller's first TLS bytes arrive. `tls_progressed` is called for
later bytes that complete no record, which on a slow link may be all that arrives for a while.
"""

import asyncio
import ssl
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Final, cast

from raftq.base.env import Buffer, Listener, NameCache, Network, ProtocolFactory, Transport
from raftq.base.env.lent_socket import CIPHER, Cipher
from raftq.errors import Reason, TlsError

_CHUNK_BYTES: Final = 256 * 1024
_RECORD_BYTES: Final = 16 * 1024
_BIO_BYTES: Final = _RECORD_BYTES + 1024
"""Space for one encrypted record. A BIO keeps its largest size for as long as its connection lives, so
bytes pass through it a record at a time.
"""
_NO_BYTES: Final = memoryview(b"")
MAX_HANDSHAKE_BYTES: Final = 64 * 1024
"""What a caller may send before its handshake is complete, its certificates included."""
HANDSHAKES_PER_PASS: Final = 4
"""Each costs a signature. A port starts only so many in one iteration of the event loop."""
_CLIENT_HELLOS: Final = (b"\x16\x03\x01", b"\x16\x03\x02", b"\x16\x03\x03")
"""The first bytes of a TLS handshake. No raftq handshake or HTTP request begins with them."""

_NOT_TLS: Final = ("WRONG_VERSION_NUMBER", "RECORD_LAYER_FAILURE", "PACKET_LENGTH_TOO_LONG")
_UNTRUSTED: Final = (2, 7, 18, 19, 20, 21)
"""OpenSSL's X509_V_ERR codes for an issuer that is not trusted."""
_OUTSIDE_DATES: Final = (9, 10)
"""Those for a certificate that is not valid yet, or has expired."""


@dataclass(frozen=True, slots=True, kw_only=True)
class TlsPolicy:
    """How one kind of port uses TLS."""

    dial: Callable[[], ssl.SSLContext] | None = None
    """The context for an outgoing connection; None dials in plain text."""
    accept: Callable[[], ssl.SSLContext] | None = None
    allow_plain: bool = False
    """Whether incoming connections may be plain text."""
    plain_refusal: bytes = b""
    """The response to a plain connection that is not allowed."""
    verify: Callable[[ssl.SSLObject], None] = lambda _: None
    """Runs after the handshake; raises TlsError to refuse the other side."""
    on_plain: Callable[[str], None] = lambda _: None
    """Gets the remote host of a plain connection that was allowed."""
    on_failure: Callable[[str, str], None] = lambda _host, _reason: None


class TlsAcceptor:
    """What the connections of one port share. Use it from one event loop."""

    def __init__(self, policy: TlsPolicy) -> None:
        self.policy = policy
        self.buffer = memoryview(bytearray(_CHUNK_BYTES))
        self._waiting: deque[Callable[[], bool]] = deque()

    def wrap(self, inner: asyncio.BufferedProtocol) -> asyncio.BufferedProtocol:
        """The protocol of an accepted TCP connection, which runs `inner` over TLS."""
        return _TlsStream(inner, self, None)

    def schedule(self, step: Callable[[], bool]) -> None:
        """Run a step of a handshake soon. It returns whether it did any work."""
        if not self._waiting:
            asyncio.get_running_loop().call_soon(self._run)
        self._waiting.append(step)

    def _run(self) -> None:
        done = 0
        try:
            while self._waiting and done < HANDSHAKES_PER_PASS:
                done += self._waiting.popleft()()
        finally:
            if self._waiting:
                asyncio.get_running_loop().call_soon(self._run)


class TlsNetwork:
    """`network` with TLS. Use it from one event loop: its connections share a receive buffer."""

    def __init__(self, network: Network, policy: TlsPolicy) -> None:
        self._network = network
        self._acceptor = TlsAcceptor(policy)

    async def connect(self, host: str, port: int, factory: ProtocolFactory) -> None:
        if self._acceptor.policy.dial is None:
            await self._network.connect(host, port, factory)
        else:
            await self._network.connect(host, port, lambda: _TlsStream(factory(), self._acceptor, host))

    def remember(self, host: str, port: int) -> None:
        if isinstance(self._network, NameCache):
            self._network.remember(host, port)

    async def listen(self, host: str, port: int, factory: ProtocolFactory) -> Listener:
        return await self._network.listen(host, port, lambda: self._acceptor.wrap(factory()))


class _TlsStream(asyncio.BufferedProtocol):
    """The protocol of a TCP transport, and the transport of the inner protocol."""

    def __init__(self, inner: asyncio.BufferedProtocol, shared: TlsAcceptor, dialled: str | None) -> None:
        self._inner = inner
        self._policy = shared.policy
        self._buffer = shared.buffer
        self._schedule = shared.schedule
        self._is_scheduled = False
        self._handshake_bytes = 0
        self._dialled = dialled
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        self._unfed = _NO_BYTES
        """The part of the shared buffer that has not entered `_incoming` yet."""
        self._tls: ssl.SSLObject | None = None
        self._unsent_plaintext = b""
        self._is_established = False
        self._is_paused = False
        self._failure: Exception | None = None
        self._tcp: Transport

    # --- As a protocol -----------------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._tcp = cast("Transport", transport)
        self._inner.connection_made(cast("asyncio.BaseTransport", self))
        if self._dialled is not None:
            self._receive()

    def get_buffer(self, sizehint: int) -> memoryview:  # noqa: ARG002 - asyncio's signature.
        return self._buffer

    def buffer_updated(self, nbytes: int) -> None:
        if self._is_established:
            self._unfed = self._buffer[:nbytes]
            try:
                self._receive()
            finally:
                self._feed(nbytes)  # If reading was paused, the rest must leave the shared buffer.
            return
        self._incoming.write(self._buffer[:nbytes])
        if self._dialled is not None:
            self._receive()
            return
        is_first = not self._handshake_bytes
        self._handshake_bytes += nbytes
        if is_first and hasattr(self._inner, "tls_started"):
            self._inner.tls_started()
        if not self._is_scheduled:
            # The rest waits in the kernel, so a queued connection holds one read at most.
            self._is_scheduled = True
            self._tcp.pause_reading()
            self._schedule(self._continue_handshake)

    def _continue_handshake(self) -> bool:
        self._is_scheduled = False
        if self._tcp.is_closing():
            return False
        self._tcp.resume_reading()
        try:
            self._receive()
        except BaseException:
            self._tcp.abort()  # As the loop does when a protocol's callback fails.
            raise
        if not self._is_established and self._handshake_bytes > MAX_HANDSHAKE_BYTES:
            self._policy.on_failure(self._remote_host(), "the handshake is too large")
            self._tcp.abort()
        return True

    def eof_received(self) -> bool:
        return False

    def pause_writing(self) -> None:
        self._inner.pause_writing()

    def resume_writing(self) -> None:
        self._inner.resume_writing()

    def connection_lost(self, exc: Exception | None) -> None:
        self._inner.connection_lost(self._failure or exc)

    def _receive(self) -> None:
        try:
            if not self._is_established:
                self._handshake()
            if self._is_established:
                self._deliver()
        except ssl.SSLWantReadError:
            pass
        except (ssl.SSLError, TlsError) as error:
            problem = _explain(error)
            if self._is_established:
                self._failure = ConnectionError(problem)
            else:
                self._failure = TlsError(problem, reason=_reason_of(error))
            self._policy.on_failure(self._remote_host(), problem)
            self._flush()  # The alert tells the other side why.
            self._tcp.close()
        self._flush()

    def _handshake(self) -> None:
        if self._tls is None:
            is_server = self._dialled is None
            if not is_server or self._starts_with_client_hello():
                context = self._policy.accept if is_server else self._policy.dial
                assert context is not None
                name = self._dialled and self._dialled.removesuffix(".")
                self._tls = context().wrap_bio(self._incoming, self._outgoing, is_server, name)
        if self._tls is not None:
            self._tls.do_handshake()
            self._policy.verify(self._tls)
        elif self._policy.allow_plain:
            self._policy.on_plain(self._remote_host())
        else:
            self._outgoing.write(self._policy.plain_refusal)
            raise TlsError("plain text on a port that requires TLS")
        self._is_established = True
        plaintext, self._unsent_plaintext = self._unsent_plaintext, b""
        self.write(plaintext)

    def _starts_with_client_hello(self) -> bool:
        if self._incoming.pending < len(_CLIENT_HELLOS[0]):
            raise ssl.SSLWantReadError
        received = self._incoming.read()
        self._incoming.write(received)
        return received.startswith(_CLIENT_HELLOS)

    def _feed(self, count: int) -> None:
        if self._unfed and count > 0:
            self._incoming.write(self._unfed[:count])
            self._unfed = self._unfed[count:]

    def _has_input(self) -> bool:
        if self._unfed or self._incoming.pending:
            return True
        return self._tls is not None and self._tls.pending() > 0

    def _deliver(self) -> None:
        while self._has_input() and not self._is_paused and not self._tcp.is_closing():
            target = memoryview(self._inner.get_buffer(-1))
            filled, count = 0, 1
            try:
                while count and filled < len(target) and self._has_input():
                    count = self._read_into(target[filled:])
                    filled += count
            except ssl.SSLWantReadError:
                pass  # The rest of a record is still in flight.
            del target  # The inner protocol reuses a buffer only if nothing refers to it.
            if filled:
                self._inner.buffer_updated(filled)
            elif count and hasattr(self._inner, "tls_progressed"):
                self._inner.tls_progressed()
            if not count:
                self.close()  # The other side sent close_notify.

    def _read_into(self, target: memoryview) -> int:
        self._feed(_BIO_BYTES - self._incoming.pending)
        if self._tls is not None:
            # With a buffer, read returns the number of bytes.
            return cast("int", self._tls.read(len(target), cast("bytearray", target)))
        data = self._incoming.read(len(target))
        target[: len(data)] = data
        return len(data)

    def _flush(self) -> None:
        if self._outgoing.pending and not self._tcp.is_closing():
            self._tcp.write(self._outgoing.read())

    def _remote_host(self) -> str:
        address = self._tcp.get_extra_info("peername")
        return self._dialled or str(address[0] if isinstance(address, tuple) else address)

    # --- As a transport ----------------------------------------------------------------------

    def write(self, data: Buffer) -> None:
        if self._tcp.is_closing():
            return
        if not self._is_established:
            self._unsent_plaintext += data
        elif self._tls is None:
            self._tcp.write(data)
        else:
            rest = memoryview(data)
            while rest and not self._tcp.is_closing():
                self._tcp.write(self._encrypt(self._tls, rest[:_CHUNK_BYTES]))
                rest = rest[_CHUNK_BYTES:]

    def _encrypt(self, tls: ssl.SSLObject, data: memoryview) -> bytes:
        records = []
        while data:
            data = data[tls.write(data[:_RECORD_BYTES]) :]
            records.append(self._outgoing.read())
        return b"".join(records)

    def writelines(self, list_of_data: Sequence[Buffer]) -> None:
        self.write(b"".join(list_of_data))

    def get_write_buffer_size(self) -> int:
        return self._tcp.get_write_buffer_size() + len(self._unsent_plaintext)

    def close(self) -> None:
        if self._is_established and self._tls is not None and not self._tcp.is_closing():
            with suppress(ssl.SSLError):  # Send close_notify without waiting for the response.
                self._tls.unwrap()
            self._flush()
        self._tcp.close()

    def abort(self) -> None:
        self._tcp.abort()

    def can_write_eof(self) -> bool:
        return False

    def is_closing(self) -> bool:
        return self._tcp.is_closing()

    def pause_reading(self) -> None:
        self._is_paused = True
        self._tcp.pause_reading()

    def resume_reading(self) -> None:
        self._is_paused = False
        self._tcp.resume_reading()
        asyncio.get_running_loop().call_soon(self._receive)

    def get_extra_info(self, name: str, default: object = None) -> object:
        if name == "ssl_object":
            return self._tls or default
        if name == CIPHER and self._tls is not None and not self._has_input():
            return Cipher(self._tls, self._incoming, self._outgoing)
        if name == "sslcontext":
            # HTTP servers ask before the handshake whether the connection is secure.
            return self._tls.context if self._tls else not self._policy.allow_plain
        return self._tcp.get_extra_info(name, default)


def _reason_of(error: ssl.SSLError | TlsError) -> Reason | None:
    is_about_dates = isinstance(error, ssl.SSLCertVerificationError) and error.verify_code in _OUTSIDE_DATES
    return "certificate_dates" if is_about_dates else None


def _explain(error: ssl.SSLError | TlsError) -> str:
    if isinstance(error, TlsError):
        return str(error)
    if isinstance(error, ssl.SSLCertVerificationError):
        problem = f"certificate verify failed: {error.verify_message.rstrip('.')}"
        if error.verify_code in _UNTRUSTED:
            problem += "; give the cluster's ca.pem as tls_ca, --tls-ca or RAFTQ_TLS_CA"
        return problem
    reason: str | None = getattr(error, "reason", None)
    if reason in _NOT_TLS:
        return "the other side does not use TLS on this port; start it with --tls-cert, or use raftq://"
    if reason and "ALERT_" in reason:
        alert = reason.partition("ALERT_")[2].lower().replace("_", " ")
        return f"the other side refused the connection: {alert}"
    return reason.lower().replace("_", " ") if reason else str(error)
