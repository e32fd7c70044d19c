"""Slow links: a process that carries every IP packet between the machines, late and at a set rate.

Each machine routes to the others through a TUN device, and the relay holds the other ends. TCP is
the kernel's own, so buffers, slow start and backoff are real. Not every kernel has netem.

Rules

1. A link queues a quarter of a second of packets, or a round trip if that is longer, and drops the
   rest, as a router does. Packets without a link are dropped.
2. The observer keeps the bridge, and is never slowed.
"""

import contextlib
import fcntl
import heapq
import itertools
import json
import os
import select
import socket
import struct
import subprocess
import sys
import time
from typing import NamedTuple

from chaos_network import Network, ip

_TUNSETIFF = 0x400454CA
_IFF_TUN_NO_PI = 0x1001
PACKET_BYTES_MIN, PACKET_BYTES_MAX = 1_500, 32_000
PACKETS_PER_SECOND = 200
"""Packets grow with the rate to about this many a second, so that Python can relay them."""
QUEUE_SECONDS_MIN = 0.25
PACKETS_PER_TURN = 16


class Link(NamedTuple):
    """One direction, shared by all its pairs of source and target."""

    pairs: list[tuple[str, str]]
    delay: float
    bytes_per_second: float


class Relay:
    """Routes the machines of a network through a relay process. `links` sets the packet sizes."""

    def __init__(self, network: Network, links: list[Link]) -> None:
        self._addresses = network.addresses
        devices = {network.addresses[name]: _tunnel(network, name) for name in network.addresses}
        for link in links:
            size = round(link.bytes_per_second / PACKETS_PER_SECOND)
            mtu = str(min(max(size, PACKET_BYTES_MIN), PACKET_BYTES_MAX))
            for source, target in link.pairs:
                route = (self._addresses[target], "dev", "slow", "src", self._addresses[source])
                ip("-n", network.namespace(source), "route", "add", *route, "mtu", mtu)
        self._process = subprocess.Popen(
            [sys.executable, __file__, json.dumps(devices)],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            pass_fds=list(devices.values()),
        )
        for device in devices.values():
            os.close(device)

    def set_links(self, links: list[Link]) -> None:
        """Replace all links, and return when the relay uses them."""
        at, process = self._addresses, self._process
        assert process.stdin is not None
        assert process.stdout is not None
        sent = [link._replace(pairs=[(at[a], at[b]) for a, b in link.pairs]) for link in links]
        process.stdin.write(json.dumps(sent).encode() + b"\n")
        process.stdin.flush()
        process.stdout.readline()

    def close(self) -> None:
        """The devices and their routes vanish with the process."""
        self._process.communicate()


def _tunnel(network: Network, name: str) -> int:
    device, space = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK), network.namespace(name)
    fcntl.ioctl(device, _TUNSETIFF, struct.pack("16sH", b"slow", _IFF_TUN_NO_PI))
    ip("link", "set", "slow", "netns", space)
    ip("-n", space, "link", "set", "slow", "mtu", str(PACKET_BYTES_MAX), "txqlen", "5000", "up")
    return device


class Schedule:
    """When each packet arrives."""

    def __init__(self, links: list[Link]) -> None:
        self._links = links
        self._numbers = {tuple(pair): n for n, link in enumerate(links) for pair in link.pairs}
        self._free_at = [0.0] * len(links)

    def arrival(self, source: str, target: str, length: int, now: float) -> float | None:
        """None if the packet is dropped."""
        number = self._numbers.get((source, target))
        if number is None:
            return None
        link, start = self._links[number], max(self._free_at[number], now)
        if start - now > max(QUEUE_SECONDS_MIN, 2 * link.delay):
            return None
        self._free_at[number] = start + length / link.bytes_per_second
        return self._free_at[number] + link.delay


def relay(devices: dict[str, int]) -> None:
    """Carry packets between the devices, by address, until the standard input ends."""
    schedule, serials = Schedule([]), itertools.count()
    under_way: list[tuple[float, int, int, bytes]] = []
    while True:
        wait = max(under_way[0][0] - time.monotonic(), 0) if under_way else None
        for ready in select.select([0, *devices.values()], [], [], wait)[0]:
            if ready == 0:
                if not (line := sys.stdin.readline()):
                    return
                schedule = Schedule([Link(*each) for each in json.loads(line)])
                print(flush=True)
                continue
            with contextlib.suppress(BlockingIOError):
                for _ in range(PACKETS_PER_TURN):
                    packet = os.read(ready, PACKET_BYTES_MAX)
                    source, target = map(socket.inet_ntoa, (packet[12:16], packet[16:20]))
                    if at := schedule.arrival(source, target, len(packet), time.monotonic()):
                        heapq.heappush(under_way, (at, next(serials), devices[target], packet))
        while under_way and under_way[0][0] <= time.monotonic():
            os.write(*heapq.heappop(under_way)[2:])


if __name__ == "__main__":
    relay(json.loads(sys.argv[1]))
