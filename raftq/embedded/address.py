"""Parses and formats HOST:PORT addresses, with IPv6 literals in brackets, and finds free ports."""

import asyncio
from collections import deque
from collections.abc import Mapping
from contextlib import suppress
from typing import Final

from xxhash import xxh3_64_intdigest

from raftq.env import Entropy, Listener, Network
from raftq.env.network import Address, is_wildcard, process_slot
from raftq.errors import InvalidArgument

__all__ = ["Address", "format_address", "free_addresses", "parse_address"]

_PORTS_FIRST: Final = 20_000
_PORTS_COUNT: Final = 12_000
"""Below the ephemeral port range, so that a restarted node finds its port free, and a peer that
dials it meanwhile cannot connect to itself.
"""

_SLOTS: Final = 64
"""Each process picks from one of this many disjoint sets of ports, so parallel tests rarely
collide.
"""

_TRIES: Final = 200

_recent_ports: Final[deque[int]] = deque(maxlen=48)
"""Not returned again soon: their callers may not have bound them yet."""


def parse_address(text: str) -> Address:
    """`HOST:PORT`; port 0 stands for any free one.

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


def parse_advertised(text: str, option: str, default_port: int = 0) -> Address:
    """`HOST` or `HOST:PORT` that others can dial. `option` names the setting in errors.

    Raises: InvalidArgument, also for a wildcard.
    """
    text = text.strip()
    has_port = ":" in text and not text.endswith("]")
    address = parse_address(text if has_port else f"{text}:{default_port}")
    if is_wildcard(address.host):
        raise InvalidArgument(
            f"{option} is the wildcard {text}, which cannot be dialled; give a host name or IP "
            "address at which others reach this node"
        )
    return address


def with_peer_advertise(members: Mapping[str, str], name: str, text: str) -> dict[str, str]:
    """The member list with `text` as the address of node `name`.

    Raises: InvalidArgument if there are other members, and they dial another address.
    """
    listed = parse_address(members[name])
    advertised = parse_advertised(text, "--peer-advertise", listed.port)
    if advertised != listed and len(members) > 1:
        raise InvalidArgument(
            f"--peer-advertise is {text}, but the member list has {name}={members[name]}, which is "
            "what the other nodes dial; make the two agree"
        )
    return {**members, name: format_address(advertised)}


def format_address(address: Address) -> str:
    """The inverse of `parse_address`."""
    return str(address)


async def free_addresses(
    network: Network, entropy: Entropy, count: int, *, host: str = "127.0.0.1"
) -> list[Address]:
    """Addresses that are free now. Another process may still take one before the caller binds it.

    Raises: OSError when none is found.
    """
    listeners: list[Listener] = []
    failure: OSError | None = None
    own = range(_PORTS_FIRST + process_slot(_SLOTS), _PORTS_FIRST + _PORTS_COUNT, _SLOTS)
    ports = [port for port in own if port not in _recent_ports]
    try:
        while len(listeners) < count:
            if not ports:
                raise OSError(f"no {count} free ports on {host}") from failure
            port = ports.pop(entropy.below(len(ports)))
            try:
                listeners.append(await network.listen(host, port, _CloseAtOnce))
                _recent_ports.append(port)
            except OSError as error:
                failure = error
        return [Address(*listener.address) for listener in listeners]
    finally:
        for listener in listeners:
            listener.close()


async def repeatable_address(network: Network, host: str, key: str) -> Address:
    """A free address that is the same for the same `key`, unless that one is in use.

    Raises: OSError when none is found.
    """
    for attempt in range(_TRIES):
        port = _PORTS_FIRST + xxh3_64_intdigest(key.encode(), seed=attempt) % _PORTS_COUNT
        with suppress(OSError):
            (await network.listen(host, port, _CloseAtOnce)).close()
            return Address(host, port)
    raise OSError(f"no free port on {host}")


class _CloseAtOnce(asyncio.BufferedProtocol):
    """Closes any connection to a port that is only being probed."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        transport.close()

    def get_buffer(self, sizehint: int) -> bytearray:
        return bytearray(max(sizehint, 1))
