"""`raftq node --processes N`: runs N nodes on one machine, as the child processes of a supervisor.

This module checks the children's directories and ports, runs the `Supervisor`, and passes each child its
settings on standard input. It also lets a child whose data was lost replace its former self in the cluster.

A child's settings are derived from the node's. Process k has each of the node's ports plus k - 1, on the same hosts. So
the cluster places replicas as for one host, and the node's certificate is valid for all of them.
"""

import asyncio
import errno
import os
import signal
from collections.abc import Iterator, Sequence
from functools import partial
from itertools import pairwise
from pathlib import Path
from typing import Final

import msgspec
from msgspec.structs import replace

from raftq.base.backoff import Backoff
from raftq.base.env.service_manager import ServiceManager
from raftq.base.env.signals import stop_on_signal
from raftq.base.installation import require_own_parent
from raftq.base.observability.logs import logger
from raftq.base.process_names import process_name
from raftq.cli.framework.output import print_error, print_json
from raftq.cli.servers.node_settings import NodeSettings
from raftq.client.transport.url import parse_url
from raftq.embedded.address import PEER_PORT, Address, format_address, parse_address, parse_advertised, parse_seeds
from raftq.embedded.launcher import local_data
from raftq.embedded.launcher.local_data import process_directory
from raftq.embedded.launcher.supervisor import KILL_SECONDS, ListeningReport, SupervisedProcess, Supervisor
from raftq.embedded.node import Node
from raftq.embedded.runtime import buffer_share
from raftq.errors import InvalidArgument, RaftqError
from raftq.version import VERSION

_PORT_MAX: Final = 65_535

_log = logger("raftq.server")

_REPLACE_SECONDS: Final = Backoff(first=0.25, limit=3.0)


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


class ChildAssignment(msgspec.Struct, kw_only=True):
    """The settings that a supervisor sends to a child process, as one line of JSON."""

    settings: NodeSettings
    admin_password: str | None
    is_first: bool
    given_groups: int = 0
    """The value of --groups. The first process's settings have a default in place of 0."""
    version: str | None = None
    """The supervisor's release."""


def read_assignment() -> ChildAssignment:
    """Read this child's settings from the first line of standard input.

    Raises: InvalidArgument, UnsupportedVersion.
    """
    line = b""
    while not line.endswith(b"\n") and (part := os.read(0, 65_536)):
        line += part
    try:
        assignment = msgspec.json.decode(line, type=ChildAssignment)
    except msgspec.DecodeError as error:
        raise InvalidArgument(f"no settings came from a supervisor: {error}") from error
    require_own_parent(assignment.version)
    return assignment


def _encode_assignment(assignment: ChildAssignment, member_url: str | None) -> bytes:
    """Encode the settings for a child that is about to start.

    With `member_url`, the child is told to join the cluster there, with the login from --join or else as
    `admin`.
    """
    settings = assignment.settings
    if member_url is not None:
        servers = parse_url(member_url)
        given = parse_url(settings.join) if settings.join else servers
        if given.secret is not None:
            servers = servers._replace(user=given.user, secret=given.secret)
        elif assignment.admin_password is not None:
            servers = servers.with_login("admin", assignment.admin_password)
        settings = replace(settings, join=servers.private_url)
    return msgspec.json.encode(replace(assignment, settings=settings))


def children_of(processes: Sequence[NodeSettings], admin_password: str | None) -> list[SupervisedProcess]:
    """Describe the processes to the supervisor.

    Raises: InvalidArgument if a directory or a port is in use, or all were removed from the cluster.
    """
    children = []
    for settings in processes:
        assignment = ChildAssignment(
            settings=replace(settings, admin_password_file=None),
            admin_password=admin_password,
            is_first=settings is processes[0],
            given_groups=processes[-1].groups,
            version=VERSION,
        )
        child = SupervisedProcess(
            name=settings.name,
            directory=Path(settings.data),
            is_first=assignment.is_first,
            settings=partial(_encode_assignment, assignment),
        )
        local_data.check_is_free(child.directory)
        if not child.is_removed():
            _check_ports(settings)
        children.append(child)
    if children[0].is_removed() and not any(child.is_member() and not child.is_removed() for child in children):
        raise InvalidArgument(
            f"node {children[0].name!r} and its processes were removed from the cluster. To add the "
            "machine again, start it with an empty --data, and --join or --seeds"
        )
    return children


def _check_ports(process: NodeSettings) -> None:
    for address in bound_addresses(process):
        # Other errors may pass, as when a host does not resolve yet. The process reports those.
        error = local_data.bind_error(address)
        if error is not None and error.errno == errno.EADDRINUSE:
            holder = local_data.listener_of(address.port) or "another program"
            raise InvalidArgument(
                f"process {process.name} needs port {address.port}, which {holder} uses; the "
                "processes have consecutive ports, so free that one or choose others"
            )


async def supervise(children: Sequence[SupervisedProcess], service: ServiceManager, *, as_json: bool) -> int:
    """Run the children until a signal. Returns the exit status."""
    name = children[0].name

    def report(first: ListeningReport) -> None:
        if as_json:
            addresses = {"listen": first.listen, "admin_listen": first.admin_listen}
            print_json({"node": name, **addresses, "processes": [each.name for each in children]})

    supervisor = Supervisor(children, report, service)
    with (
        stop_on_signal(supervisor.stop, seconds=KILL_SECONDS + 2),
        stop_on_signal(supervisor.hang_up, seconds=None, numbers=[signal.SIGHUP]),
    ):
        is_clean = await supervisor.run()
    if not is_clean:
        problem = "did not stop cleanly" if supervisor.has_listened else "cannot start"
        print_error("NodeFailed", f"node {name} {problem}; see its processes' errors above")
        return 1
    if as_json:
        print_json({"node": name, "stopped": True})
    return 0


async def replace_lost_data(node: Node, settings: NodeSettings) -> None:
    """Let a process with an empty data directory replace the cluster member of the same name.

    A machine with a new disk thus needs `raftq cluster replace` only for its first process. This waits until
    every group has a quorum without the old member: replacing invalidates the old directory for good, so
    while a group may still need it, only the operator can give it up.
    """
    from raftq.client.client import AsyncClient  # noqa: PLC0415 - only a joining node needs it.

    tls_ca = settings.tls_ca if parse_url(settings.join).tls else None
    for pause in _REPLACE_SECONDS.pauses():
        await asyncio.sleep(pause)
        if node.server.host.identity.state != "empty":
            return
        try:
            async with AsyncClient(settings.join, tls_ca=tls_ca) as client:
                groups = (await client.cluster.what_if(node.name))["groups"]
                if all(group["quorum"] for group in groups if node.name in group["voters"]):
                    await client.replace_node(node.name)
                    _log.warning("data directory was empty; replaced the member")
                    return
        except RaftqError as error:
            _log.debug("cannot replace the member yet", reason=str(error))
