"""The simulated network: hosts, directed links that can be blocked, and each process's interface.

Rules

1. A link from one host to another is open or silently blocked. Connections over a blocked link
   stall like TCP, and resume when it heals unless an endpoint has timed out.
2. The kernel of a killed process refuses connections and closes its streams. A machine without
   power is silent; after it boots, it resets connections that it does not know.
3. A link with a packet limit stalls a connection at its first larger write, like a wrong MTU.
4. All delays come from the fabric's one generator. The order of events, and so the seed, determines
   the order of draws.
"""

import asyncio
import errno
import random
from collections.abc import Iterable
from typing import Literal, NamedTuple

from raftq.base.env import Buffer, Listener, ProtocolFactory
from raftq.sim.environment.entropy import generator
from raftq.sim.environment.loop import MICROS, SimLoop
from raftq.sim.environment.process import Process
from raftq.sim.environment.slow_link import SimSlowLink
from raftq.sim.environment.stream import SimTransport, StreamWatcher

ANY_ADDRESS = frozenset({"", "0.0.0.0", "::", "localhost", "127.0.0.1"})  # noqa: S104 - simulated.

EPHEMERAL_PORT_FIRST = 32_768

SMALL_PACKET_BYTES = 1_400

CONNECT_WAITS_SECONDS = (0, 1, 2, 4, 8)
"""The wait before each connection attempt. After the last one fails, the connect times out."""


class Latency(NamedTuple):
    """The delay of a chunk. One in `spike_one_in` takes up to `spike_us` longer."""

    micros_min: int = 60
    micros_max: int = 300
    spike_one_in: int = 1_000
    spike_us: int = 20_000
    bytes_per_micro: int = 1_000


class Fabric:
    """The whole network: it connects the hosts, and faults are injected into it."""

    def __init__(self, loop: SimLoop, *, seed: int, latency: Latency | None = None) -> None:
        self.loop = loop
        self.random: random.Random = generator(seed, "network")
        self.lines: dict[tuple[str, str], SimSlowLink] = {}
        """The slow links, by source and target. A link may be replaced, but not removed."""
        self.packet_limits: dict[tuple[str, str], int] = {}
        """The largest packet that passes, in bytes, by source and target."""
        self.firewall: dict[tuple[str, str], Literal["refuse", "drop"]] = {}
        """What happens to new connections, by source and target. Established ones go on working."""
        self.watcher: StreamWatcher | None = None
        self._latency = self._usual_latency = latency or Latency()
        self._draw = self.random.random
        self._serials = 0
        self._blocked: dict[tuple[str, str], bool] = {}
        self._without_power: dict[str, bool] = {}
        self._ports: dict[str, int] = {}
        self._listeners: dict[tuple[str, int], SimListener] = {}
        # Keyed by serial number, so that iteration follows creation order.
        self._ends: dict[int, SimTransport] = {}

    def network(self, host: str, process: Process) -> "SimNetwork":
        """The network interface of one process on `host`."""
        self._ports.setdefault(host, EPHEMERAL_PORT_FIRST)
        return SimNetwork(self, host, process)

    # --- Faults --------------------------------------------------------------------------------

    def set_latency(self, latency: Latency | None) -> None:
        """Set the latency of the whole network; None restores the usual one."""
        self._latency = latency or self._usual_latency

    @property
    def is_slow(self) -> bool:
        return self._latency is not self._usual_latency

    def block(self, source: str, target: str) -> None:
        """Block traffic from `source` to `target`. The reverse direction is unchanged."""
        self._blocked[source, target] = True
        self._link_changed(source, target)

    def unblock(self, source: str, target: str) -> None:
        if self._blocked.pop((source, target), False):
            self._link_changed(source, target)

    def limit_packets(self, source: str, target: str, size: int = SMALL_PACKET_BYTES) -> None:
        """Silently drop packets of more than `size` bytes from `source` to `target`."""
        self.packet_limits[source, target] = size

    def lift_packet_limit(self, source: str, target: str) -> None:
        if self.packet_limits.pop((source, target), None) is not None:
            self._link_changed(source, target)

    def partition(self, one_side: Iterable[str], other_side: Iterable[str]) -> None:
        """Block every link between the two sides, both ways."""
        others = tuple(other_side)
        for one in one_side:
            for other in others:
                assert one != other, "a host on both sides"
                self.block(one, other)
                self.block(other, one)

    def heal(self) -> None:
        self.firewall.clear()
        for source, target in tuple(self._blocked):
            self.unblock(source, target)
        for source, target in tuple(self.packet_limits):
            self.lift_packet_limit(source, target)

    def reset_connections(self, one: str, other: str) -> int:
        """Reset all connections between two hosts, as a middlebox would. Return the endpoint count."""
        ends = self._ends_between(one, other)
        for end in ends:
            self.loop.call_after(self.latency(), end.reset, context=end.context)
        return len(ends)

    def process_killed(self, process: Process) -> None:
        """Close the listeners and connections of a killed process, as its kernel would."""
        for address, listener in tuple(self._listeners.items()):
            if listener.process is process:
                del self._listeners[address]
        for end in tuple(self._ends.values()):
            if end.process is process:
                end.killed()

    def power_off(self, host: str) -> None:
        """Silence the host. The caller kills its processes."""
        self._without_power[host] = True
        ends = [end for end in self._ends.values() if host in {end.local[0], end.remote[0]}]
        for end in ends:
            if end.local[0] == host:
                end.power_lost()
        for address in [address for address in self._listeners if address[0] == host]:
            del self._listeners[address]
        for end in ends:
            end.link_changed()

    def power_on(self, host: str) -> None:
        """Reconnect the host. It has forgotten its connections, and resets those that peers still use."""
        self._without_power.pop(host, None)
        for end in tuple(self._ends.values()):
            if end.remote[0] == host:
                end.link_changed()

    # --- Used by SimTransport ------------------------------------------------------------------

    def is_open(self, source: str, target: str) -> bool:
        return not (
            (self._blocked and (source, target) in self._blocked)
            or (self._without_power and self._has_no_power(source, target))
        )

    def is_open_both_ways(self, one: str, other: str) -> bool:
        return self.is_open(one, other) and self.is_open(other, one)

    def is_intact(self, one: str, other: str) -> bool:
        """Whether packets of every size pass both ways."""
        is_limited = (one, other) in self.packet_limits or (other, one) in self.packet_limits
        return not is_limited and self.is_open_both_ways(one, other)

    def latency(self) -> int:
        """Draw the delay of the next chunk, in microseconds."""
        micros_min, micros_max, spike_one_in, spike_us, _ = self._latency
        draw = self._draw
        micros = micros_min + int(draw() * (micros_max - micros_min))
        if draw() * spike_one_in < 1.0:
            micros += int(draw() * spike_us)
        return micros

    def one_in(self, many: int) -> bool:
        return self._draw() * many < 1.0

    def schedule(self, length: int, free_at: int) -> tuple[int, int]:
        """Return when `length` bytes arrive over a link free at `free_at`, and when it is free again."""
        now = self.loop.now
        sent_at = max(free_at, now) + length // self._latency.bytes_per_micro
        return sent_at + self.latency(), sent_at

    def next_serial(self) -> int:
        self._serials += 1
        return self._serials

    def delivered(self, end: SimTransport, data: Buffer) -> None:
        self.loop.trace.mix(self.loop.now, end.serial, len(data), data)

    def end_lost(self, end: SimTransport) -> None:
        self._ends.pop(end.serial, None)
        self.loop.trace.mix(self.loop.now, end.serial, -1)

    # --- Used by SimNetwork --------------------------------------------------------------------

    def one_way_seconds(self, source: str, target: str) -> float:
        """Draw the delay of a packet that sets up a connection."""
        link = self.lines.get((source, target))
        return (self.latency() + (link.delay_us if link else 0)) / MICROS

    def add_listener(self, listener: "SimListener") -> None:
        if listener.address in self._listeners:
            raise OSError(errno.EADDRINUSE, "Address already in use", str(listener.address))
        self._listeners[listener.address] = listener

    def drop_listener(self, listener: "SimListener") -> None:
        if self._listeners.get(listener.address) is listener:
            del self._listeners[listener.address]

    def listener(self, host: str, port: int) -> "SimListener | None":
        return self._listeners.get((host, port))

    def knows(self, host: str) -> bool:
        return host in self._ports

    def next_port(self, host: str) -> int:
        self._ports[host] += 1
        return self._ports[host]

    def join(self, process: Process, local: tuple[str, int], listener: "SimListener") -> SimTransport:
        """Create both endpoints of a connection to a listener, and return the connecting one."""
        near = SimTransport(self, process, local, listener.address)
        far = SimTransport(self, listener.process, listener.address, local)
        near.peer, far.peer = far, near
        for end in (near, far):
            self._ends[end.serial] = end
            self.loop.trace.mix(self.loop.now, end.serial, 0)
        self.loop.call_soon(listener.accept, far, context=far.context)
        return near

    def _ends_between(self, one: str, other: str) -> list[SimTransport]:
        pair = {(one, other), (other, one)}
        return [end for end in self._ends.values() if (end.local[0], end.remote[0]) in pair]

    def _link_changed(self, source: str, target: str) -> None:
        # A lost endpoint may still have chunks on the wire. It is reachable only through its peer.
        for end in self._ends_between(source, target):
            end.link_changed()
            if end.peer.is_lost:
                end.peer.link_changed()

    def _has_no_power(self, source: str, target: str) -> bool:
        return source in self._without_power or target in self._without_power


class SimListener:
    """A listening port of one process."""

    def __init__(self, fabric: Fabric, process: Process, address: tuple[str, int], factory: ProtocolFactory) -> None:
        self.process = process
        self._fabric = fabric
        self.address = address
        self._factory = factory

    def accept(self, end: SimTransport) -> None:
        """Accept a connection from the kernel. It may already be broken."""
        if self._fabric.listener(*self.address) is not self:
            end.abort()
        elif not end.is_lost:
            end.begin(self._factory())

    def close(self) -> None:
        self._fabric.drop_listener(self)


class SimNetwork:
    """The `Network` of one process."""

    def __init__(self, fabric: Fabric, host: str, process: Process) -> None:
        self._fabric = fabric
        self._host = host
        self._process = process

    async def connect(self, host: str, port: int, factory: ProtocolFactory) -> None:
        target = self._host if host in ANY_ADDRESS else host
        fabric = self._fabric
        if not fabric.knows(target):
            raise OSError(errno.EHOSTUNREACH, "No route to host", host)
        for wait in CONNECT_WAITS_SECONDS:
            await asyncio.sleep(wait + fabric.one_way_seconds(self._host, target))
            rule = fabric.firewall.get((self._host, target))
            if rule != "drop" and fabric.is_open_both_ways(self._host, target):
                break
        else:
            raise TimeoutError(errno.ETIMEDOUT, "Connection timed out", f"{host}:{port}")
        listener = fabric.listener(target, port)
        if listener is None or rule == "refuse":
            await asyncio.sleep(fabric.one_way_seconds(target, self._host))
            raise ConnectionRefusedError(errno.ECONNREFUSED, "Connection refused", f"{host}:{port}")
        end = fabric.join(self._process, (self._host, fabric.next_port(self._host)), listener)
        try:
            await asyncio.sleep(fabric.one_way_seconds(target, self._host))
        except asyncio.CancelledError:
            end.abort()
            raise
        if end.is_lost:
            raise ConnectionResetError(errno.ECONNRESET, "Connection reset by peer", f"{host}:{port}")
        end.begin(factory())

    async def listen(self, host: str, port: int, factory: ProtocolFactory) -> Listener:
        if host != self._host and host not in ANY_ADDRESS:
            raise OSError(errno.EADDRNOTAVAIL, "Cannot assign requested address", host)
        address = (self._host, port or self._fabric.next_port(self._host))
        listener = SimListener(self._fabric, self._process, address, factory)
        self._fabric.add_listener(listener)
        return listener
