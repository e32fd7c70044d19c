"""The real network: TCP through the running loop's own sockets.

Rules

1. Outgoing and accepted connections get the same options: no Nagle delay, keepalives and write
   buffer limits. A silent peer's connection breaks after `SILENCE_SECONDS`, so no descriptor leaks.
2. The factory's protocol is installed before the first byte arrives.
3. A protocol that got `connection_made` gets `connection_lost`, even if its dial is cancelled.
4. The wildcard `::` accepts IPv4 as well as IPv6, so one setting serves a host with either or both.
5. While DNS fails or hangs, a name is dialled at its last addresses (`resolver.py`). Another process
   may have those by now, so a caller must check in its handshake whom it has reached.
"""

import asyncio
import contextlib
import errno
import functools
import ipaddress
import os
import socket
from asyncio.proactor_events import BaseProactorEventLoop
from collections import Counter
from collections.abc import Iterator
from typing import Any, cast

import aiohappyeyeballs

from raftq.base.addresses import Address
from raftq.base.env import Listener, ProtocolFactory
from raftq.base.env.resolver import DnsLookup, HostName
from raftq.base.task_groups import shielded
from raftq.errors import InvalidArgument

SILENCE_SECONDS = 10
"""How long sent data or keepalive probes may stay unacknowledged before the connection breaks."""

KEEPALIVE_PROBES = 3
LISTEN_BACKLOG = 1_024
"""Large enough for the clients that reconnect at once after a failover."""

WRITE_BUFFER_HIGH_BYTES = 256 * 1_024
"""The threshold of pause_writing: about one large append, so that a link is never starved."""

KERNEL_UNSENT_BYTES_MAX = 1_024 * 1_024
"""Unsent bytes that the kernel may hold for one socket. By default it takes several megabytes, which
count against a container's memory but not against the node's budget, and which Raft messages cannot pass.
"""

NEXT_ADDRESS_SECONDS = 0.1
"""How long one address of a name is tried before the next is tried as well (RFC 8305)."""


def parse_address(text: str) -> Address:
    """Parse `HOST:PORT`. Port 0 stands for any free one.

    Raises: InvalidArgument.
    """
    host, colon, port = text.strip().rpartition(":")
    if host.startswith("[") and host.endswith("]"):
        host = host[1:-1]
    elif ":" in host:
        raise InvalidArgument(f"{text!r}: write an IPv6 address in brackets, like [::1]:7400")
    if not colon or not host or not port.isascii() or not port.isdigit() or int(port) >= 1 << 16:
        raise InvalidArgument(f"{text!r} is not an address like 127.0.0.1:7400")
    return Address(host, int(port))


def parse_ip(host: str) -> ipaddress.IPv4Address | ipaddress.IPv6Address | None:
    """The address that `host` spells, or None for a host name."""
    try:
        return ipaddress.ip_address(host)
    except ValueError:
        return None


def is_wildcard(host: str) -> bool:
    """Whether `host` means every interface, so that it can be bound but not dialled."""
    address = parse_ip(host)
    return host in ("", "0") if address is None else address.is_unspecified


def listening_socket(host: str, port: int, *, backlog: int) -> socket.socket:
    """One socket that listens at `host`. For a name it blocks, and prefers an IPv4 address.

    Raises: OSError.
    """
    if _is_every_family(host):
        # A kernel may have no IPv6 at all.
        is_dual = socket.has_dualstack_ipv6()
        family = socket.AF_INET6 if is_dual else socket.AF_INET
        return socket.create_server(("", port), family=family, backlog=backlog, dualstack_ipv6=is_dual)
    family, *_, address = min(_bindable(host, port), key=lambda each: each[0] != socket.AF_INET)
    return socket.create_server(address, family=family, backlog=backlog)


def is_beyond_loopback(host: str) -> bool:
    """Whether listening at `host` binds any address that other machines may reach. For a name it blocks.

    Raises: OSError if the name does not resolve.
    """
    literal = parse_ip(host)
    addresses = [literal] if literal else [ipaddress.ip_address(each[-1][0]) for each in _bindable(host, 0)]
    return not all((getattr(each, "ipv4_mapped", None) or each).is_loopback for each in addresses)


def _bindable(host: str, port: int) -> list[Any]:
    """Return the rows of `getaddrinfo` for listening at `host`. Raises: OSError."""
    try:
        return socket.getaddrinfo(host or None, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE)
    except UnicodeError as error:
        raise OSError(f"{host!r} is not a valid host name") from error


def _is_every_family(host: str) -> bool:
    return ":" in host and is_wildcard(host)


@functools.cache
def own_host() -> str:
    """This machine's host name, or the loopback address if that name does not resolve."""
    name = socket.gethostname()
    try:
        socket.getaddrinfo(name, None)
    except OSError, UnicodeError:
        return "127.0.0.1"
    return name


def process_slot(slots: int) -> int:
    """This process's slot among `slots`. Consecutively started processes get different slots."""
    return os.getpid() % slots


@contextlib.contextmanager
def reserved_port(port: int) -> Iterator[None]:
    """Keep every process on this host from reserving the TCP port `port`, but not from binding it.

    The lock is the UDP port of that number on loopback, which the kernel frees if the process dies.

    Raises: OSError if the port is reserved already.
    """
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as lock:
        try:
            lock.bind(("127.0.0.1", port))
        except OSError as error:
            if error.errno == errno.EADDRINUSE:  # A host without this address does without locks.
                raise
        yield


class _SocketSetup(asyncio.BufferedProtocol):
    """Prepares a new connection's socket, then hands the transport to the real protocol."""

    def __init__(self, factory: ProtocolFactory, cancelled: asyncio.Event) -> None:
        self._factory = factory
        self.stream: asyncio.Transport | None = None
        self.cancelled = cancelled

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        if self.cancelled.is_set():
            transport.close()
            return
        stream = self.stream = cast("asyncio.Transport", transport)
        _tune(stream.get_extra_info("socket"))
        stream.set_write_buffer_limits(high=WRITE_BUFFER_HIGH_BYTES)
        protocol = self._factory()
        stream.set_protocol(protocol)
        protocol.connection_made(stream)


async def _open(factory: ProtocolFactory, **target: Any) -> None:
    """Run `create_connection`, but never cancel it once the protocol has the transport.

    uvloop would close the socket without telling the protocol, whose next write would raise.
    """
    setup = _SocketSetup(factory, asyncio.Event())
    opening = asyncio.create_task(asyncio.get_running_loop().create_connection(lambda: setup, **target))
    try:
        await shielded(opening)
    except asyncio.CancelledError:
        setup.cancelled.set()
        if setup.stream is None:
            opening.cancel()
        elif not setup.stream.is_closing():
            setup.stream.abort()
        raise


def _tune(connection: socket.socket | None) -> None:
    if connection is None:
        return
    options = [
        (socket.IPPROTO_TCP, "TCP_NODELAY", 1),
        (socket.SOL_SOCKET, "SO_KEEPALIVE", 1),
        (socket.IPPROTO_TCP, "TCP_KEEPIDLE", SILENCE_SECONDS // 2),
        (socket.IPPROTO_TCP, "TCP_KEEPINTVL", SILENCE_SECONDS // 2 // KEEPALIVE_PROBES),
        (socket.IPPROTO_TCP, "TCP_KEEPCNT", KEEPALIVE_PROBES),
        (socket.IPPROTO_TCP, "TCP_USER_TIMEOUT", SILENCE_SECONDS * 1_000),
        (socket.IPPROTO_TCP, "TCP_NOTSENT_LOWAT", KERNEL_UNSENT_BYTES_MAX),
    ]
    # The peer may have reset the connection already: its protocol will learn that from the loop.
    with contextlib.suppress(OSError):
        for level, name, value in options:
            option = getattr(socket, name, None)  # Not every platform has every one.
            if option is not None:
                connection.setsockopt(level, option, value)


class _ProactorSocket(socket.socket):
    """A socket whose `shutdown` ignores errors, for Windows' default loop.

    That loop shuts a socket down before it closes it. After a reset that fails, and the loop would log a
    traceback and leave the socket open.
    """

    def shutdown(self, how: int, /) -> None:
        with contextlib.suppress(OSError):
            super().shutdown(how)


class RealListener:
    """A listening socket of the loop."""

    __slots__ = ("_address", "_closed", "_server")

    def __init__(self, server: asyncio.Server, closed: asyncio.Event) -> None:
        self._closed = closed
        self._server = server
        host, port = server.sockets[0].getsockname()[:2]
        self._address = (str(host), int(port))

    @property
    def address(self) -> tuple[str, int]:
        return self._address

    def close(self) -> None:
        self._closed.set()
        self._server.close()
        if isinstance(self._server, asyncio.Server):
            # asyncio creates a transport one iteration after it accepts. If the server has closed by
            # then, counting the transport fails an assertion, and the socket stays open.
            # Only `wait_closed` needs the count.
            vars(self._server).update(_attach=lambda *_: None, _detach=lambda *_: None)


async def _connect_socket(addresses: list[aiohappyeyeballs.AddrInfoType], dial_number: int) -> socket.socket:
    """Connect to one of the addresses. Each dial starts at another, because one may accept and never respond."""
    first = dial_number % len(addresses)
    return await aiohappyeyeballs.start_connection(
        addresses[first:] + addresses[:first],
        happy_eyeballs_delay=NEXT_ADDRESS_SECONDS,
        socket_factory=(lambda info: _ProactorSocket(*info[:3])) if _is_proactor() else None,
    )


def _is_proactor() -> bool:
    return isinstance(asyncio.get_running_loop(), BaseProactorEventLoop)


def _abandon(attempt: asyncio.Task[socket.socket]) -> None:
    """Cancel an attempt to connect, and close its socket if it has succeeded all the same."""

    def close_socket(_: object) -> None:
        if not attempt.cancelled() and attempt.exception() is None:
            attempt.result().close()

    attempt.cancel()
    attempt.add_done_callback(close_socket)


async def _connect_during_lookup(name: HostName, lookup: DnsLookup, dial_number: int) -> socket.socket:
    """Connect to the known addresses, and change over if the lookup returns others first.

    An old address that belongs to nobody is silent, and would use up the dial's time.
    """
    addresses = name.addresses
    attempt = asyncio.create_task(_connect_socket(addresses, dial_number))
    try:
        await asyncio.wait([attempt, lookup.task], return_when=asyncio.FIRST_COMPLETED)
        if set(name.addresses) == set(addresses):
            return await attempt
    except BaseException:
        _abandon(attempt)
        raise
    _abandon(attempt)
    return await _connect_socket(name.addresses, dial_number)


class RealNetwork:
    """The `Network` of real TCP sockets. Addresses are host names or IP literals."""

    __slots__ = ("_dials", "_names")

    def __init__(self) -> None:
        self._names: dict[Address, HostName] = {}
        self._dials: Counter[Address] = Counter()

    async def connect(self, host: str, port: int, factory: ProtocolFactory) -> None:
        if parse_ip(host) is not None and not _is_proactor():
            await _open(factory, host=host, port=port)
            return
        address = Address(host, port)
        name = self._name(address)
        lookup = name.look_up()
        await name.wait_for_addresses(lookup)
        dial_number = self._dials[address]
        self._dials[address] += 1
        if not lookup.task.done():
            connected = await _connect_during_lookup(name, lookup, dial_number)
        else:
            try:
                connected = await _connect_socket(name.addresses, dial_number)
            except OSError as error:
                if (failure := lookup.task.result()) is None:
                    raise
                reason = f"name lookup failed ({failure}), and so did the last address ({error})"
                raise OSError(reason) from error
        await _open(factory, sock=connected)

    def remember(self, host: str, port: int) -> None:
        if parse_ip(host) is None:
            self._name(Address(host, port)).look_up()

    def _name(self, address: Address) -> HostName:
        if address not in self._names:
            self._names[address] = HostName(address.host, address.port)
        return self._names[address]

    async def listen(self, host: str, port: int, factory: ProtocolFactory) -> Listener:
        loop = asyncio.get_running_loop()
        where: dict[str, Any] = {"host": host, "port": port, "reuse_address": True}
        if _is_every_family(host):  # The loop would turn IPv4 off.
            where = {"sock": listening_socket(host, port, backlog=LISTEN_BACKLOG)}
        closed = asyncio.Event()
        server = await loop.create_server(lambda: _SocketSetup(factory, closed), backlog=LISTEN_BACKLOG, **where)
        return RealListener(server, closed)
