"""Parses and formats HOST:PORT addresses, with IPv6 literals in brackets, and finds free ports.

That includes `--seeds`, the host names from which a node bootstraps or finds its cluster.
"""

import asyncio
import atexit
from collections import deque
from collections.abc import Mapping, Sequence
from contextlib import ExitStack, suppress
from typing import Final

from xxhash import xxh3_64_intdigest

from raftq.base.addresses import Address
from raftq.base.env import Entropy, Network
from raftq.base.env.network import is_wildcard, parse_address, parse_ip, process_slot, reserved_port
from raftq.errors import InvalidArgument

__all__ = ["Address", "format_address", "free_addresses", "parse_address"]

_PORTS_FIRST: Final = 20_000
_PORTS_COUNT: Final = 12_000
"""Below the ephemeral port range, so that a restarted node finds its port free, and a peer that
dials it meanwhile cannot connect to itself.
"""

_SLOTS: Final = 64
"""Each process picks from one of this many disjoint sets of ports, so parallel tests rarely
take a port that a stopped cluster has stored.
"""

_TRIES: Final = 200

_RECENT_PORTS: Final = 48
_recent: Final[deque[tuple[int, ExitStack]]] = deque()
"""The ports picked last, which are not picked again. Each has its reservation, unless the caller owns that."""

PEER_PORT: Final = 7500


def parse_advertised(text: str, option: str, default_port: int = 0) -> Address:
    """Parse a `HOST` or `HOST:PORT` that others can dial. `option` names the setting in errors.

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
    network: Network, entropy: Entropy, count: int, *, host: str = "127.0.0.1", reservations: ExitStack | None = None
) -> list[Address]:
    """Addresses that are free now, and that no raftq process picks while they are reserved.

    They are reserved until `reservations` is closed, or by default until this process has picked
    48 more. A program that names one of the ports can still take it.

    Raises: OSError when none is found.
    """
    found: list[Address] = []
    failure: OSError | None = None
    own = range(_PORTS_FIRST + process_slot(_SLOTS), _PORTS_FIRST + _PORTS_COUNT, _SLOTS)
    ports = sorted(set(own) - {port for port, _ in _recent.copy()})
    while len(found) < count:
        if not ports:
            raise OSError(f"no {count} free ports on {host}") from failure
        address, held = Address(host, ports.pop(entropy.below(len(ports)))), ExitStack()
        try:
            found.append(await _reserve(network, address, reservations or held))
        except OSError as error:
            failure = error
            continue
        _recent.append((address.port, held))
        _forget_ports(keep=_RECENT_PORTS)
    return found


async def repeatable_address(network: Network, host: str, key: str, reservations: ExitStack) -> Address:
    """Like `free_addresses`, but the same for the same `key`, unless that one is in use or reserved.

    Raises: OSError when none is found.
    """
    for attempt in range(_TRIES):
        port = _PORTS_FIRST + xxh3_64_intdigest(key.encode(), seed=attempt) % _PORTS_COUNT
        with suppress(OSError):
            await _reserve(network, Address(host, port), reservations)
            return Address(host, port)
    raise OSError(f"no free port on {host}")


def reserve_given_port(port: int, reservations: ExitStack) -> None:
    """Keep a port that the caller has chosen from being picked. It may be reserved already."""
    if _PORTS_FIRST <= port < _PORTS_FIRST + _PORTS_COUNT:
        with suppress(OSError):
            reservations.enter_context(reserved_port(port))


async def _reserve(network: Network, address: Address, reservations: ExitStack) -> Address:
    """Reserve a port, and check that it can be bound. Raises: OSError.

    Reserving comes first, because probing another process's port could make its bind fail.
    """
    with ExitStack() as attempt:
        attempt.enter_context(reserved_port(address.port))
        listener = await network.listen(*address, _CloseAtOnce)
        listener.close()
        reservations.push(attempt.pop_all())
    return Address(*listener.address)


@atexit.register
def _forget_ports(keep: int = 0) -> None:
    while len(_recent) > keep:
        _recent.popleft()[1].close()


class _CloseAtOnce(asyncio.BufferedProtocol):
    """Closes any connection to a port that is only being probed."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        transport.close()

    def get_buffer(self, sizehint: int) -> bytearray:
        return bytearray(max(sizehint, 1))


def parse_seeds(seeds: str | Sequence[str], *, port: int = PEER_PORT) -> dict[str, str]:
    """The peer addresses by node name, from entries of the form `[NAME=]HOST[:PORT]`.

    A node's name is by default the first label of its host name.

    Raises: InvalidArgument.
    """
    entries = seeds.strip().removesuffix(",").split(",") if isinstance(seeds, str) else seeds
    members: dict[str, str] = {}
    hosts: set[str] = set()
    for entry in entries:
        name, equals, text = map(str.strip, entry.rpartition("="))
        if not text or (equals and not name) or "/" in text or len(text.split()) > 1:
            raise InvalidArgument(f"{entry!r} in --seeds must look like n1.example.com or n1=10.0.0.1:7500")
        address = parse_advertised(text, "an entry of --seeds", port)
        if not address.port:
            raise InvalidArgument(f"the peer port of {entry!r} in --seeds must not be 0")
        if not name and parse_ip(address.host) is not None:
            raise InvalidArgument(f"an IP address in --seeds needs a node name, like n1={text}")
        name = name or address.host.partition(".")[0]
        if name in members:
            raise InvalidArgument(f"--seeds names {name!r} twice")
        if (host := address.host.lower()) in hosts:
            raise InvalidArgument(
                f"--seeds lists the host {host} twice; each node needs its own. On one machine, "
                "use 127.0.0.1, 127.0.0.2 and so on, also in --listen, or use --cluster"
            )
        hosts.add(host)
        members[name] = format_address(Address(host, address.port))
    return members
