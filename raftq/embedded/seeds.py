"""Parses `--seeds`, the host names from which a node bootstraps or finds its cluster."""

from collections.abc import Sequence
from typing import Final

from raftq.base.env.network import parse_ip
from raftq.embedded.address import Address, format_address, parse_advertised
from raftq.errors import InvalidArgument

PEER_PORT: Final = 7500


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
