"""`raftq node --processes N`: runs N nodes on one machine, as the child processes of a supervisor.

This module checks the children's directories and ports, runs the `Supervisor`, and passes each child its
settings on standard input. It also lets a child whose data was lost replace its former self in the cluster.
"""

import asyncio
import errno
import os
import signal
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import Final

import msgspec
from msgspec.structs import replace

from raftq.base.backoff import Backoff
from raftq.base.env.service_manager import ServiceManager
from raftq.base.env.signals import stop_on_signal
from raftq.base.installation import require_own_parent
from raftq.base.observability.logs import logger
from raftq.cli.framework.output import print_error, print_json
from raftq.cli.servers.node_settings import NodeSettings
from raftq.cli.servers.process_settings import bound_addresses
from raftq.client.transport.url import parse_url
from raftq.embedded.launcher import local_data
from raftq.embedded.launcher.supervisor import KILL_SECONDS, ListeningReport, SupervisedProcess, Supervisor
from raftq.embedded.node import Node
from raftq.errors import InvalidArgument, RaftqError
from raftq.version import VERSION

_log = logger("raftq.server")

_REPLACE_SECONDS: Final = Backoff(first=0.25, limit=3.0)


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
