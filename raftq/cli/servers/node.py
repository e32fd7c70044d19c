"""`raftq node`: runs one node of a cluster, in this process or, with --processes, in several.

This module declares the options, builds the `Node` and runs it until a signal. `node_settings` merges the
options with the configuration file, and `node_processes` handles --processes.
"""

import asyncio
import errno
import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Annotated, Any, Final

import typer

from raftq.base.env import loop, tls
from raftq.base.env.service_manager import HEARTBEAT_SECONDS, ServiceManager, repeat_on_loop
from raftq.base.env.service_output import buffer_output
from raftq.base.env.signals import SHUTDOWN_SECONDS, reload_on_hangup, stop_on_signal, survive_hangup
from raftq.base.env.threads import run_on_thread
from raftq.base.observability import logs
from raftq.base.text.parsing import parse_duration
from raftq.cli.framework.declaration import takes
from raftq.cli.framework.output import note_json, print_error, print_failure, print_json, print_text
from raftq.cli.framework.parent import exit_with_parent
from raftq.cli.framework.passwords import read_password
from raftq.cli.framework.shared_options import DURATION, DURATION_WITH_UNIT, FILE, choice
from raftq.cli.servers.node_settings import LOG_LEVELS, PROCESSES_MAX, NodeSettings, load_settings
from raftq.client.transport.url import default_admin_password
from raftq.embedded.address import parse_address
from raftq.embedded.argument_wording import FlagWording
from raftq.embedded.launcher import clock_wait
from raftq.embedded.launcher.local_data import retire_surplus, stored_processes
from raftq.embedded.launcher.supervisor import HEARTBEAT_LINE
from raftq.embedded.node import Node as EmbeddedNode  # The package would load the client too.
from raftq.errors import InvalidArgument

_EXIT_STATUS_MAX: Final = 255


class Node(EmbeddedNode):
    """The node of this command, whose errors and logs name flags."""

    _wording = FlagWording


def _option(kind: Any, text: str, *flags: str, **settings: Any) -> Callable[[str], Any]:
    """Describe an option that defaults to None.

    Returns a function that takes the name of the option's environment variable, and declares the option.
    """
    return lambda variable: Annotated[
        kind | None, typer.Option(*flags, envvar=variable, help=text, show_default=False, **settings)
    ]


_SETTINGS: Final = {
    "name": _option(str, "Name of this node. Cannot be changed later."),
    "data": _option(str, "Data directory. Each node needs its own."),
    "listen": _option(str, "HOST:PORT for clients. `[::]` is every IPv4 and IPv6 address.  [default: 127.0.0.1:7400]"),
    "peer_listen": _option(str, "HOST:PORT to bind for the other nodes.  [default: this node's entry in --cluster]"),
    "advertise": _option(
        str,
        "HOST:PORT that clients are told to dial, behind NAT or a forwarded port.  [default: "
        "--listen, with this node's peer host in place of a wildcard]",
    ),
    "peer_advertise": _option(str, "HOST:PORT that the other nodes dial, if it differs from --peer-listen."),
    "admin_listen": _option(str, "HOST:PORT for /health and /metrics. Off by default."),
    "cluster": _option(
        str,
        "The initial members, NAME=HOST:PEERPORT,...; the same list on every node. A data directory "
        "that belongs to a cluster needs none, and warns if it differs from the stored members.",
    ),
    "join": _option(str, "Join the running cluster at this client URL, as an admin if it has users.", metavar="URL"),
    "seeds": _option(
        str,
        "The host names of all nodes, [NAME=]HOST[:PEERPORT],...; replaces --cluster and --join. "
        "The node forms their cluster, joins it, or replaces its own lost data directory.",
        metavar="HOSTS",
    ),
    "rack": _option(str, "The rack or zone of this node. Replicas are spread over racks."),
    "processes": _option(
        int,
        "Use this many cores, with a node on each: NAME, NAME.2 and so on, on consecutive ports.  [default: 1]",
        min=1,
        max=PROCESSES_MAX,
    ),
    "replication_factor": _option(int, "Replicas per group of a new cluster: 1, 3 or 5.  [default: 3]"),
    "groups": _option(int, "Raft groups of a new cluster.  [default: as many as nodes]", min=0),
    "max_feature_level": _option(
        int, "Hold the cluster at this feature level, 9, so that it can still return to 0.9.0."
    ),
    "election_timeout": _option(
        float, "The minimum time without a leader before an election.  [default: 300ms]", **DURATION
    ),
    "heartbeat_interval": _option(
        float, "Time between heartbeats.  [default: a sixth of --election-timeout]", **DURATION
    ),
    "metrics_max_queues": _option(int, "Queues with metrics of their own.  [default: 1000]", min=0),
    "audit_retention_bytes": _option(
        str, "The most that a partition keeps for audits; use one value on all nodes.  [default: 1GiB]", metavar="SIZE"
    ),
    "erase_within": _option(
        float,
        "Remove acknowledged, deleted, purged and expired messages from disk within this time after "
        "their audit retention and holds have ended. Give it to every node.  [default: no deadline]",
        **DURATION_WITH_UNIT,
    ),
    "buffer_memory": _option(
        str,
        "The budget for requests and responses in progress, which --processes share.  "
        "[default: a quarter of the container's memory limit, at most 256MiB]",
        metavar="SIZE",
    ),
    "tls_cert": _option(str, "PEM certificate; turns on TLS for all ports.", metavar="FILE"),
    "tls_key": _option(str, "Its private key.", metavar="FILE"),
    "tls_ca": _option(str, "The CA that signed the nodes' certificates.", metavar="FILE"),
    "peer_tls_cert": _option(
        str,
        "PEM certificate for the peer port, with the usages serverAuth and clientAuth.  [default: --tls-cert]",
        metavar="FILE",
    ),
    "peer_tls_key": _option(str, "Its private key.", metavar="FILE"),
    "peer_tls_ca": _option(
        str, "The CA that signed the other nodes' peer certificates.  [default: --tls-ca]", metavar="FILE"
    ),
    "tls_mode": _option(
        str,
        "To move a running cluster to TLS, restart each node with allow, then prefer, then require. "
        "Only require refuses plain text.  [default: require]",
        **choice(tls.MODES),
    ),
    "admin_password_file": _option(
        str,
        "Secure an open cluster by creating the user admin with the password in this file. "
        "RAFTQ_ADMIN_PASSWORD does the same. Give it to every node.",
        metavar="FILE",
    ),
    "reset_admin_password": _option(
        bool,
        "Give admin that password although the cluster is secured, if the old one is lost.",
        "--reset-admin-password",
    ),
    "allow_open": _option(
        bool,
        "Listen beyond loopback without users, or without TLS. Only for a network that you trust.",
        "--allow-open",
    ),
    "config": _option(Path, "A TOML file with these options as keys.", **FILE),
    "log_level": _option(str, "Lowest level to log.  [default: INFO]", **choice(LOG_LEVELS)),
    "log_json": _option(bool, "Log JSON lines.", "--log-json"),
}
OPTIONS: Final[dict[str, Any]] = {
    **{name: declare(f"RAFTQ_{name.upper()}") for name, declare in _SETTINGS.items()},
    "as_json": Annotated[
        bool | None,
        typer.Option("--json", help="Print one JSON object when listening and another on exit.", callback=note_json),
    ],
    "with_parent": Annotated[bool | None, typer.Option("--exit-with-parent", hidden=True)],
    "is_supervised": Annotated[bool | None, typer.Option("--supervised", hidden=True)],
}


@takes(OPTIONS)
def node(**options: Any) -> None:
    r"""Run one node. On SIGTERM or Ctrl-C it transfers its leaderships and exits.

    Beyond loopback, a node needs users and TLS, or else --allow-open. The examples assume these variables,
    with the files that `raftq tls init certs --hosts HOSTS` writes:

    ```
    export RAFTQ_ADMIN_PASSWORD=... RAFTQ_TLS_CERT=certs/node.pem RAFTQ_TLS_KEY=certs/node.key RAFTQ_TLS_CA=certs/ca.pem
    ```

    A cluster of three, one command on each machine, with the same --cluster:

    ```
    raftq node --name n1 --data data/n1 --listen 10.0.0.1:7400 --admin-listen 10.0.0.1:7600 \
        --cluster n1=10.0.0.1:7500,n2=10.0.0.2:7500,n3=10.0.0.3:7500
    ```

    Add a node to it:

    ```
    raftq node --name n4 --data data/n4 --listen 10.0.0.4:7400 --peer-listen 10.0.0.4:7500 \
        --join raftqs://10.0.0.1:7400
    ```

    In containers, one command for every start, which forms, joins or rejoins the cluster:

    ```
    raftq node --name n1 --data /var/lib/raftq --listen 0.0.0.0:7400 --seeds n1,n2,n3
    ```

    On four cores, with the ports 7400 to 7403 and 7500 to 7503:

    ```
    raftq node --name n1 --data data/n1 --listen 10.0.0.1:7400 --processes 4 \
        --cluster n1=10.0.0.1:7500,n2=10.0.0.2:7500,n3=10.0.0.3:7500
    ```

    From a file, whose keys are the options (name = "n1", admin_listen = "...", [cluster] a table):

    ```
    raftq node --config /etc/raftq/n1.toml
    ```

    For trying things out on one machine, see `raftq dev`.
    """
    if options.pop("is_supervised"):
        raise typer.Exit(_run_supervised())
    config, as_json, with_parent = map(options.pop, ("config", "as_json", "with_parent"))
    if with_parent:
        exit_with_parent()
    # The service is then the parent, such as `raftq dev`.
    service = ServiceManager() if with_parent else ServiceManager.take_from_environment()
    # A parent process reads standard output to learn when the ports are open.
    as_json = bool(as_json or with_parent)
    with _exiting_for_wrong_settings(as_json=as_json):
        settings = load_settings(config, options)
    survive_hangup()
    buffer_output(as_json=settings.log_json)
    if settings.processes > 1:
        raise typer.Exit(_run_supervisor(settings, service, as_json=as_json))
    made = make_node(settings)
    _note_given(made, settings, groups=settings.groups)
    _check_exposure(made, as_json=as_json)
    # Move aside the directories that an earlier, larger --processes has left.
    retire_surplus(Path(settings.data), settings.name, 1)
    logs.configure(level=settings.log_level, json=settings.log_json)
    _wait_for_clock(settings, service)
    report = _print_addresses if as_json else lambda _: None
    raise typer.Exit(loop.run(_serve(made, report, service, as_json=as_json), server=True))


@contextmanager
def _exiting_for_wrong_settings(*, as_json: bool) -> Iterator[None]:
    """A unit can ask for an exit status of its own for wrong settings, after which it does not restart."""
    try:
        yield
    except InvalidArgument as error:
        status = os.environ.get("RAFTQ_SETTINGS_EXIT_STATUS", "")
        if not (status.isdecimal() and 1 <= int(status) <= _EXIT_STATUS_MAX):
            raise
        print_failure(error, as_json=as_json)
        raise typer.Exit(int(status)) from error


def _check_exposure(node: Node, *, as_json: bool) -> None:
    """Refuse an open node before any directory changes. The start reports a host that does not resolve."""
    with _exiting_for_wrong_settings(as_json=as_json), suppress(OSError):
        asyncio.run(node._check_exposure())  # noqa: SLF001 - only this command needs it.


def _wait_for_clock(settings: NodeSettings, service: ServiceManager) -> None:
    """Wait until the clock can be trusted.

    Raises: InvalidArgument.
    """
    directories = list(stored_processes(Path(settings.data)).values())
    given = os.environ.get(clock_wait.VARIABLE)
    seconds = parse_duration(given, clock_wait.VARIABLE) if given else clock_wait.default_wait_seconds(directories)
    if not seconds >= 0:
        raise InvalidArgument(f"{clock_wait.VARIABLE} is a duration such as 1m, or 0 not to wait")
    if seconds:
        clock_wait.wait_for_clock(directories, seconds, service)


async def _keep_storing_time(node: Node) -> None:
    while True:
        await asyncio.sleep(clock_wait.RENEW_SECONDS)
        renew = partial(clock_wait.renew_stored_time, Path(node.data), node.server.clock.wall())
        await run_on_thread(renew, name="raftq-clock")


def _run_supervisor(settings: NodeSettings, service: ServiceManager, *, as_json: bool) -> int:
    """Check the settings of all processes, so that a mistake starts none, and then run them."""
    from raftq.cli.servers import node_processes  # noqa: PLC0415 - rarely needed.

    password = _admin_password(settings) or default_admin_password()
    made = make_node(settings, password)
    processes = node_processes.settings_of_processes(settings)
    for process in processes:
        make_node(process, password)
    _check_exposure(made, as_json=as_json)
    retire_surplus(Path(settings.data), settings.name, settings.processes)
    children = node_processes.children_of(processes, password)
    logs.configure(level=settings.log_level, json=settings.log_json)
    _wait_for_clock(settings, service)
    return loop.run(node_processes.supervise(children, service, as_json=as_json))


def _run_supervised() -> int:
    """Run one of the processes of a supervisor, which has read the options."""
    from raftq.cli.servers import node_processes  # noqa: PLC0415 - rarely needed.

    assignment = node_processes.read_assignment()
    settings = assignment.settings
    exit_with_parent()
    survive_hangup()
    buffer_output(as_json=settings.log_json)
    made = make_node(settings, assignment.admin_password)
    _note_given(made, settings, groups=assignment.given_groups)
    logs.configure(level=settings.log_level, json=settings.log_json, process=settings.name)
    tasks: list[asyncio.Task[None]] = []

    def on_started(node: Node) -> None:
        _print_addresses(node, url=node.url)
        if settings.join is not None and not assignment.is_first:
            tasks.append(asyncio.create_task(node_processes.replace_lost_data(node, settings)))

    async def serve() -> int:
        repeat_on_loop(partial(print_text, HEARTBEAT_LINE), seconds=HEARTBEAT_SECONDS)
        return await _serve(made, on_started, ServiceManager(), as_json=False)

    return loop.run(serve(), server=True)


def _print_addresses(node: Node, **more: str) -> None:
    addresses = {"listen": node.client_address, "admin_listen": node.admin_address}
    print_json({"node": node.name, **addresses, **more})


def _admin_password(settings: NodeSettings) -> str | None:
    file = settings.admin_password_file
    return None if file is None else read_password(file)


def make_node(settings: NodeSettings, admin_password: str | None = None) -> Node:
    """Build the node, without starting it. `admin_password` saves reading the file again, which may be a pipe.

    Raises: InvalidArgument.
    """
    members, peer_listen = settings.peer_options()
    return Node(
        settings.name,
        data=settings.data,
        listen=settings.listen,
        members=members,
        advertise=settings.advertise,
        peer_listen=peer_listen,
        peer_advertise=settings.peer_advertise,
        expected_members=settings.expected_members(),
        admin_listen=settings.admin_listen,
        groups=settings.groups,
        max_feature_level=settings.max_feature_level,
        election_timeout=settings.election_timeout,
        heartbeat_interval=settings.heartbeat_interval,
        metrics_max_queues=settings.metrics_max_queues,
        audit_retention_bytes=settings.audit_retention_bytes,
        erase_within=settings.erase_within,
        buffer_memory=settings.buffer_memory,
        join=settings.join,
        seeds=settings.seeds,
        replication_factor=settings.replication_factor,
        labels=settings.labels | ({"rack": settings.rack} if settings.rack else {}),
        tls_cert=settings.tls_cert,
        tls_key=settings.tls_key,
        tls_ca=settings.tls_ca,
        peer_tls_cert=settings.peer_tls_cert,
        peer_tls_key=settings.peer_tls_key,
        peer_tls_ca=settings.peer_tls_ca,
        tls_mode=settings.tls_mode,
        admin_password=admin_password or _admin_password(settings),
        reset_admin_password=settings.reset_admin_password,
        allow_open=settings.allow_open,
    )


def _note_given(node: Node, settings: NodeSettings, *, groups: int) -> None:
    """Tell the node the options that its arguments do not show, so that it can warn if they are ignored."""
    peer_port = parse_address(settings.peer_listen).port if settings.peer_listen else 0
    node._note_given(groups=groups, peer_port=peer_port)  # noqa: SLF001 - only this command needs it.


def _problem(error: OSError, node: Node) -> str:
    """Explain why a node could not use its data directory or an address, and what to do."""
    if error.errno == errno.EIO:
        return (
            f"the disk of its data directory {node.data} fails ({error.strerror}); check the disk, "
            "and start the node again. If some blocks stay unreadable, run `raftq cluster recover --data DIR` with "
            "--rejoin, or with --all on a single server"
        )
    if error.filename is not None or error.errno == errno.ENOSPC:
        return (
            f"it cannot write its data directory {node.data} ({error.strerror}); make it "
            "writable, or choose another one with --data"
        )
    return f"{error}; choose another address, or stop the process that uses it"


async def _serve(node: Node, on_started: Callable[[Node], None], service: ServiceManager, *, as_json: bool) -> int:
    """Run until a signal or a failure. Returns the exit status."""
    signalled: asyncio.Future[None] = asyncio.Future()

    def stop() -> None:
        if not signalled.done():
            signalled.set_result(None)
            service.stopping()

    def started(node: Node) -> None:
        on_started(node)
        service.ready()
        background.append(asyncio.create_task(_keep_storing_time(node)))

    background: list[asyncio.Task[None]] = []
    service.start_heartbeat()
    reload_on_hangup(service)
    with stop_on_signal(stop, seconds=SHUTDOWN_SECONDS):
        return await _serve_until(node, signalled, stop, started, as_json=as_json)


async def _serve_until(
    node: Node,
    signalled: asyncio.Future[None],
    stop: Callable[[], None],
    on_started: Callable[[Node], None],
    *,
    as_json: bool,
) -> int:
    starting = asyncio.ensure_future(node.start())
    signalled.add_done_callback(lambda _: starting.cancel())  # Joining can take a while.
    try:
        await starting
    except asyncio.CancelledError:
        return 0
    except OSError as error:
        raise InvalidArgument(f"node {node.name} cannot start: {_problem(error, node)}") from error
    on_started(node)
    failed = asyncio.ensure_future(node.failed())
    failed.add_done_callback(lambda _: stop())
    await signalled
    # Being removed from the cluster while serving is a normal exit. Starting again after that is a failure.
    if failed.done() and not node.server.has_retired:
        print_error("NodeFailed", f"node {node.name} has stopped: {failed.result()}")
        return 1
    failed.cancel()
    await node.stop()
    if as_json:
        print_json({"node": node.name, "stopped": True})
    return 0
