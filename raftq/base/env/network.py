"""The real network: TCP through the running loop's own sockets.

`write`, `write_vectors` and `reset` act on a connection with the same result on every event loop and Python version.

Rules
1. Outgoing and accepted connections get the same options: no Nagle delay, keepalives and write
   buffer limits. A silent peer's connection breaks after `SILENCE_SECONDS`, so no descriptor leaks.
2. The factory's protocol is installed before the first byte arrives.
3. A protocol that got `connection_made` gets `connection_lost`, even if its dial is cancelled.
4. The wildcard `::` accepts IPv4 as well as IPv6, so one setting serves a host with either or both.
5. While DNS fails or hangs, a name is dialled at its last addresses (`HostName`). Another process
   may have those by now, so a caller must check in its handshake whom it has reached.
"""

import asyncio
import contextlib
import errno
import functools
import ipaddress
import os
import socket
import struct
import sys
from asyncio.proactor_events import BaseProactorEventLoop
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Final, NamedTuple, cast

import aiohappyeyeballs
from aiohappyeyeballs import AddrInfoType

from raftq.base.addresses import Address
from raftq.base.env import Buffer, Listener, ProtocolFactory, Transport
from raftq.base.env.threads import run_on_thread, unpatched
from raftq.base.task_groups import shielded
from raftq.errors import InvalidArgument

FRESH_ADDRESS_SECONDS: Final = 0.1
"""For how long after the start of a lookup a dial prefers waiting for it to using known addresses."""

STUCK_LOOKUP_SECONDS: Final = 5.0
"""After this long another lookup starts beside one that has not ended, because DNS may be back."""

LOOKUPS_PER_NAME_MAX: Final = 3

_DYNAMIC_PORTS: Final = range(49_152, 65_536)

_POOLED_RESOLVERS: Final = ("asyncio.base_events", "uvloop.loop")
"""The modules whose `getaddrinfo` takes a thread from a small pool that other work needs too."""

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

_NO_LINGER: Final = struct.pack("HH" if sys.platform == "win32" else "ii", 1, 0)
"""A `struct linger` that is switched on, for 0 seconds."""


async def getaddrinfo_on_thread(host: str | None, port: int | None, **options: int) -> Any:
    """Resolve without libuv's thread pool: once that is started, forked children crash at exit."""
    resolve = partial(unpatched("socket", "getaddrinfo"), host, port, **options)
    return await run_on_thread(resolve, name="raftq-resolve")


class DnsLookup(NamedTuple):
    """A lookup that has started. Its task returns the failure, or None after a success."""

    task: asyncio.Task[OSError | None]
    began: float


class HostName:
    """What is known about one host name and port.

    Rules

    1. Every dial asks for a lookup, so a changed address takes effect however long the old one was used.
    2. No failure erases an address, not even the response that the name does not exist. Kubernetes gives
       that response for a pod that is not ready, and the pod may need its peers to become ready.
    3. A lookup cannot be interrupted, so it outlives its dial, and later dials share it. Otherwise a
       resolver that hangs would get another thread with every attempt.
    """

    def __init__(self, host: str, port: int) -> None:
        self.addresses: list[AddrInfoType] = []
        """The result of the latest lookup that succeeded."""
        self._host = host
        self._port = port
        self._lookups: list[DnsLookup] = []
        self._started = 0
        self._latest_success = 0
        """The number of the lookup that gave `addresses`."""

    def look_up(self) -> DnsLookup:
        """Start a lookup, or return the one that is under way."""
        loop = asyncio.get_running_loop()
        self._lookups = [
            lookup for lookup in self._lookups if not lookup.task.done() and lookup.task.get_loop() is loop
        ]
        if self._lookups:
            newest = self._lookups[-1]
            is_stuck = loop.time() - newest.began >= STUCK_LOOKUP_SECONDS
            if not is_stuck or len(self._lookups) >= LOOKUPS_PER_NAME_MAX:
                return newest
        self._started += 1
        lookup = DnsLookup(loop.create_task(self._resolve(self._started)), began=loop.time())
        self._lookups.append(lookup)
        return lookup

    async def wait_for_addresses(self, lookup: DnsLookup) -> None:
        """Wait for the lookup, but only briefly if addresses are known.

        Raises: OSError if the lookup fails and none are known.
        """
        if self.addresses:
            seconds = lookup.began + FRESH_ADDRESS_SECONDS - asyncio.get_running_loop().time()
            await asyncio.wait([lookup.task], timeout=max(seconds, 0))
            return
        failure = await shielded(lookup.task)
        if failure is not None and not self.addresses:
            raise failure

    async def _resolve(self, number: int) -> OSError | None:
        getaddrinfo: Any = asyncio.get_running_loop().getaddrinfo
        if getattr(getaddrinfo, "__module__", None) in _POOLED_RESOLVERS:
            getaddrinfo = getaddrinfo_on_thread
        try:
            addresses = list(await getaddrinfo(self._host, self._port, type=socket.SOCK_STREAM))
        except UnicodeError:
            return OSError(f"{self._host!r} is not a valid host name")
        except OSError as error:
            return error
        if not addresses:
            return OSError(f"{self._host!r} has no address")
        # A lookup that was stuck must not bring back an address that a later one has replaced.
        if number > self._latest_success:
            self._latest_success = number
            self.addresses = addresses
        return None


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


class PortMarks:
    """Shows every process on this host which TCP ports this one wants to dial. Many can mark the same port.

    A mark is a UDP port on loopback, which the kernel frees if the process dies. It is in the dynamic range,
    where it takes no `reserved_port` and no service's port. So another program's socket can look like one.
    """

    def __init__(self) -> None:
        self._marks: dict[int, socket.socket] = {}

    def keep(self, ports: set[int]) -> None:
        """Mark these ports and no others. A mark that cannot be set is left to the next call."""
        for port in self._marks.keys() - ports:
            self._marks.pop(port).close()
        for port in ports - self._marks.keys():
            with contextlib.suppress(OSError), contextlib.ExitStack() as attempt:
                mark = attempt.enter_context(socket.socket(socket.AF_INET, socket.SOCK_DGRAM))
                # Linux shares a port among users with the first option, and BSD only with the second.
                mark.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
                mark.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
                mark.bind(("127.0.0.1", _mark_of(port)))
                self._marks[port] = mark
                attempt.pop_all()


def is_port_marked(port: int) -> bool:
    """Whether a process on this host has the TCP port in its `PortMarks`."""
    try:
        with reserved_port(_mark_of(port)):
            return False
    except OSError:
        return True


def _mark_of(port: int) -> int:
    return _DYNAMIC_PORTS[port % len(_DYNAMIC_PORTS)]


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


def write(transport: Transport, data: Buffer) -> None:
    """Write `data`, or drop it if the connection is closing. uvloop would raise an error."""
    if not transport.is_closing():
        transport.write(data)


def write_vectors(transport: Transport, vectors: Sequence[Buffer]) -> None:
    """Write `vectors` without joining them, or drop them if the connection is closing.

    Use this instead of `transport.writelines`, which has two bugs in some versions of Python 3.12
    and later. On a lost connection it leaves the descriptor registered with the loop, so the next
    socket that gets its number hangs. And it never finishes sending an empty last vector, so the
    loop spins and the connection cannot close.
    """
    while vectors and not len(vectors[-1]):
        vectors = vectors[:-1]
    if vectors and not transport.is_closing():
        transport.writelines(vectors)


def reset(transport: Transport) -> None:
    """Break the connection, and discard what the other side has not received.

    `transport.abort` discards only the loop's buffer. The kernel would go on retransmitting its own after the close.
    """
    connection: Any = transport.get_extra_info("socket")
    if connection is not None and not transport.is_closing():
        with suppress(OSError):  # The other side may have reset it already.
            connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _NO_LINGER)
    transport.abort()
