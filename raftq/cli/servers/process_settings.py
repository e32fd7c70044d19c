"""Derives the settings of each process of `raftq node --processes N` from the node's.

Process k has each of the node's ports plus k - 1, on the same hosts. So the cluster places replicas as
for one host, and the node's certificate is valid for all of them.
"""

from collections.abc import Iterator, Sequence
from itertools import pairwise
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from raftq.base.process_names import process_name
from raftq.cli.servers.node_settings import NodeSettings
from raftq.embedded.address import Address, format_address, parse_address, parse_advertised
from raftq.embedded.launcher.process_data import process_directory
from raftq.embedded.runtime import buffer_share
from raftq.embedded.seeds import PEER_PORT, parse_seeds
from raftq.errors import InvalidArgument

_PORT_MAX: Final = 65_535


def settings_of_processes(node: NodeSettings) -> list[NodeSettings]:
    """Return the settings of each process. Only the first process gets --cluster and --seeds.

    Raises: InvalidArgument.
    """
    members = _peer_addresses(node)
    advertised = members[node.name]
    if not advertised.port:
        raise InvalidArgument("--processes needs a fixed peer port, not 0")
    bound = _bound_peer_address(node, advertised)
    shared = replace(node, processes=1, buffer_memory=buffer_share(node.buffer_memory, node.processes))
    # With groups for all processes from the start, the first queues are spread over them too.
    first = replace(shared, groups=node.groups or len(members) * node.processes)
    further = [
        replace(
            shared,
            name=process_name(node.name, number),
            data=str(process_directory(Path(node.data), number)),
            listen=_shifted(parse_address(node.listen), number),
            advertise=node.advertise and _shifted(parse_advertised(node.advertise, "--advertise"), number),
            admin_listen=node.admin_listen and _shifted(parse_address(node.admin_listen), number),
            peer_listen=_shifted(bound, number),
            peer_advertise=_shifted(advertised, number),
            cluster=None,
            seeds=None,
            reset_admin_password=False,
        )
        for number in range(2, node.processes + 1)
    ]
    _check_ranges(node, bound)
    _check_members(further, members)
    return [first, *further]


def bound_addresses(process: NodeSettings) -> list[Address]:
    """Return the addresses with a fixed port that one process listens on. Raises: InvalidArgument."""
    peer = _bound_peer_address(process, _peer_addresses(process)[process.name])
    return [address for _, address in _ports(process, peer)]


def _peer_addresses(node: NodeSettings) -> dict[str, Address]:
    """Return the peer address of each member that the node knows, with its own as the options now set it."""
    members, peer_listen = node.peer_options()
    if node.seeds is not None:
        port = parse_address(peer_listen).port if peer_listen else PEER_PORT
        members = parse_seeds(node.seeds, port=port)
    elif members is None:
        assert peer_listen is not None, "a member is given another address"
        members = node.members() | {node.name: peer_listen}
    addresses = {name: parse_address(address) for name, address in members.items()}
    if node.peer_advertise is not None:
        listed_port = addresses[node.name].port
        addresses[node.name] = parse_advertised(node.peer_advertise, "--peer-advertise", listed_port)
    return addresses


def _bound_peer_address(node: NodeSettings, advertised: Address) -> Address:
    if node.peer_listen is not None:
        return parse_address(node.peer_listen)
    if node.seeds is not None:
        return Address(parse_address(node.listen).host, advertised.port)
    return advertised


def _shifted(address: Address, number: int) -> str:
    """Return the address for process `number`. Port 0 stays, because it stands for a free or a default port."""
    port = address.port and address.port + number - 1
    if port > _PORT_MAX:
        raise InvalidArgument(f"process {number} would need port {port}; choose a lower {address}")
    return format_address(Address(address.host, port))


def _ports(node: NodeSettings, peer: Address) -> Iterator[tuple[str, Address]]:
    given = {"client": node.listen, "peer": format_address(peer), "admin": node.admin_listen}
    for kind, text in given.items():
        if text is not None and (address := parse_address(text)).port:
            yield kind, address


def _check_ranges(node: NodeSettings, peer: Address) -> None:
    """Check that the client, peer and admin ports are far enough apart for all the processes.

    Raises: InvalidArgument if two processes would have the same port.
    """
    ports = sorted((address.port, kind) for kind, address in _ports(node, peer))
    for (low, low_kind), (high, high_kind) in pairwise(ports):
        if high - low < node.processes:
            raise InvalidArgument(
                f"{node.processes} processes need the {low_kind} ports {low} to "
                f"{low + node.processes - 1}, but the {high_kind} ports begin at {high}; "
                f"choose ports that are at least {node.processes} apart"
            )


def _check_members(further: Sequence[NodeSettings], members: dict[str, Address]) -> None:
    """Check that no process would take the peer address of another node.

    Raises: InvalidArgument.
    """
    owners = {format_address(address): name for name, address in members.items()}
    for process in further:
        owner = owners.get(process.peer_advertise or "", process.name)
        if owner != process.name:
            raise InvalidArgument(
                f"process {process.name} needs the peer address {process.peer_advertise}, which is "
                f"node {owner}'s; leave room for the processes between the nodes' ports"
            )
