"""`raftq node`: one node of a cluster, in this process."""

import asyncio
import errno
from collections.abc import Callable
from pathlib import Path
from typing import Annotated, Any

import typer

from raftq.cli.framework.options import DURATION, FILE, choice
from raftq.cli.framework.output import note_json, print_error, print_json
from raftq.cli.framework.parent import exit_with_parent
from raftq.cli.framework.passwords import read_password
from raftq.cli.servers.node_settings import LOG_LEVELS, NodeSettings, load_settings
from raftq.embedded import Node
from raftq.embedded.runtime import SHUTDOWN_SECONDS
from raftq.env import loop, tls
from raftq.env.signals import stop_on_signal, survive_hangup
from raftq.errors import InvalidArgument
from raftq.observability import logs


def _option(variable: str, text: str, **more: Any) -> Any:
    """An option that may also stand in the environment."""
    return typer.Option(envvar=f"RAFTQ_{variable}", help=text, show_default=False, **more)


NameOption = Annotated[str | None, _option("NAME", "Name of this node. Cannot be changed later.")]
DataOption = Annotated[str | None, _option("DATA", "Data directory. Each node needs its own.")]
ListenOption = Annotated[
    str | None, _option("LISTEN", "HOST:PORT for clients.  [default: 127.0.0.1:7400]")
]
PeerListenOption = Annotated[
    str | None,
    _option(
        "PEER_LISTEN",
        "HOST:PORT to bind for the other nodes.  [default: this node's entry in --cluster]",
    ),
]
AdvertiseOption = Annotated[
    str | None,
    _option(
        "ADVERTISE",
        "HOST:PORT that clients are told to dial, behind NAT or a forwarded port.  [default: "
        "--listen, with this node's peer host in place of a wildcard]",
    ),
]
PeerAdvertiseOption = Annotated[
    str | None,
    _option(
        "PEER_ADVERTISE", "HOST:PORT that the other nodes dial, if it differs from --peer-listen."
    ),
]
AdminListenOption = Annotated[
    str | None, _option("ADMIN_LISTEN", "HOST:PORT for /health and /metrics. Off by default.")
]
ClusterOption = Annotated[
    str | None,
    _option(
        "CLUSTER",
        "The founding nodes, NAME=HOST:PEERPORT,...; the same list on every node. A data directory "
        "that belongs to a cluster needs none, and warns if it differs from the stored members.",
    ),
]
JoinOption = Annotated[
    str | None,
    _option(
        "JOIN",
        "Join the running cluster at this client URL, as an admin if it has users.",
        metavar="URL",
    ),
]
SeedsOption = Annotated[
    str | None,
    _option(
        "SEEDS",
        "The host names of all nodes, [NAME=]HOST[:PEERPORT],...; replaces --cluster and --join. "
        "The node founds their cluster, joins it, or replaces its own lost data directory.",
        metavar="HOSTS",
    ),
]
RackOption = Annotated[
    str | None, _option("RACK", "Its rack or zone; replicas are spread over them.")
]
ReplicationFactorOption = Annotated[
    int | None,
    _option("REPLICATION_FACTOR", "Replicas per group of a new cluster: 1, 3 or 5.  [default: 3]"),
]
GroupsOption = Annotated[
    int | None,
    _option("GROUPS", "Raft groups of a new cluster.  [default: as many as nodes]", min=0),
]
MaxFeatureLevelOption = Annotated[
    int | None,
    _option(
        "MAX_FEATURE_LEVEL",
        "Hold the cluster at this feature level, so that an upgrade can still be rolled back.",
    ),
]
ElectionTimeoutOption = Annotated[
    float | None,
    _option(
        "ELECTION_TIMEOUT",
        "The least time without a leader before an election.  [default: 300ms]",
        **DURATION,
    ),
]
HeartbeatIntervalOption = Annotated[
    float | None,
    _option(
        "HEARTBEAT_INTERVAL",
        "Time between heartbeats.  [default: a sixth of --election-timeout]",
        **DURATION,
    ),
]
MetricsMaxQueuesOption = Annotated[
    int | None,
    _option("METRICS_MAX_QUEUES", "Queues with metrics of their own.  [default: 1000]", min=0),
]
LogLevelOption = Annotated[
    str | None, _option("LOG_LEVEL", "Lowest level to log.  [default: INFO]", **choice(LOG_LEVELS))
]
LogJsonOption = Annotated[
    bool | None, typer.Option("--log-json", envvar="RAFTQ_LOG_JSON", help="Log JSON lines.")
]
TlsCertOption = Annotated[
    str | None, _option("TLS_CERT", "PEM certificate; turns on TLS for all ports.", metavar="FILE")
]
TlsKeyOption = Annotated[str | None, _option("TLS_KEY", "Its private key.", metavar="FILE")]
TlsCaOption = Annotated[
    str | None,
    _option("TLS_CA", "The CA that signed the nodes' certificates.", metavar="FILE"),
]
PeerTlsCertOption = Annotated[
    str | None,
    _option(
        "PEER_TLS_CERT",
        "PEM certificate for the peer port, with the usages serverAuth and clientAuth.  "
        "[default: --tls-cert]",
        metavar="FILE",
    ),
]
PeerTlsKeyOption = Annotated[
    str | None, _option("PEER_TLS_KEY", "Its private key.", metavar="FILE")
]
PeerTlsCaOption = Annotated[
    str | None,
    _option(
        "PEER_TLS_CA",
        "The CA that signed the other nodes' peer certificates.  [default: --tls-ca]",
        metavar="FILE",
    ),
]
TlsModeOption = Annotated[
    str | None,
    _option(
        "TLS_MODE",
        "To move a running cluster to TLS, restart each node with allow, then prefer, then require. "
        "Only require refuses plain text.  [default: require]",
        **choice(tls.MODES),
    ),
]
AdminPasswordFileOption = Annotated[
    str | None,
    _option(
        "ADMIN_PASSWORD_FILE",
        "Secure an open cluster by creating the user admin with the password in this file. "
        "RAFTQ_ADMIN_PASSWORD does the same. Give it to every node.",
        metavar="FILE",
    ),
]
ResetAdminPasswordOption = Annotated[
    bool | None,
    typer.Option(
        "--reset-admin-password",
        envvar="RAFTQ_RESET_ADMIN_PASSWORD",
        help="Give admin that password although the cluster is secured, if the old one is lost.",
    ),
]
ConfigOption = Annotated[
    Path | None, _option("CONFIG", "A TOML file with these options as keys.", **FILE)
]


def node(
    name: NameOption = None,
    data: DataOption = None,
    listen: ListenOption = None,
    peer_listen: PeerListenOption = None,
    advertise: AdvertiseOption = None,
    peer_advertise: PeerAdvertiseOption = None,
    admin_listen: AdminListenOption = None,
    cluster: ClusterOption = None,
    join: JoinOption = None,
    seeds: SeedsOption = None,
    rack: RackOption = None,
    replication_factor: ReplicationFactorOption = None,
    groups: GroupsOption = None,
    max_feature_level: MaxFeatureLevelOption = None,
    election_timeout: ElectionTimeoutOption = None,
    heartbeat_interval: HeartbeatIntervalOption = None,
    metrics_max_queues: MetricsMaxQueuesOption = None,
    tls_cert: TlsCertOption = None,
    tls_key: TlsKeyOption = None,
    tls_ca: TlsCaOption = None,
    peer_tls_cert: PeerTlsCertOption = None,
    peer_tls_key: PeerTlsKeyOption = None,
    peer_tls_ca: PeerTlsCaOption = None,
    tls_mode: TlsModeOption = None,
    admin_password_file: AdminPasswordFileOption = None,
    reset_admin_password: ResetAdminPasswordOption = None,
    config: ConfigOption = None,
    log_level: LogLevelOption = None,
    log_json: LogJsonOption = None,
    as_json: Annotated[
        bool,
        typer.Option(
            "--json",
            help="Print one JSON object when listening and another on exit.",
            callback=note_json,
        ),
    ] = False,
    with_parent: Annotated[bool, typer.Option("--exit-with-parent", hidden=True)] = False,
) -> None:
    r"""Run one node. On SIGTERM or Ctrl-C it transfers its leaderships and exits.

    A cluster of three, one command on each machine, with the same --cluster:

    ```
    raftq node --name n1 --data data/n1 --listen 10.0.0.1:7400 --admin-listen 10.0.0.1:7600 \
        --cluster n1=10.0.0.1:7500,n2=10.0.0.2:7500,n3=10.0.0.3:7500
    ```

    Add a node to it:

    ```
    raftq node --name n4 --data data/n4 --listen 10.0.0.4:7400 --peer-listen 10.0.0.4:7500 \
        --join raftq://10.0.0.1:7400
    ```

    In containers, one command for every start, which founds, joins or rejoins:

    ```
    raftq node --name n1 --data /var/lib/raftq --listen 0.0.0.0:7400 --seeds n1,n2,n3
    ```

    From a file, whose keys are the options (name = "n1", admin_listen = "...", [cluster] a table):

    ```
    raftq node --config /etc/raftq/n1.toml
    ```

    For trying things out on one machine, see `raftq dev`.
    """
    given = {key: value for key, value in locals().items() if key in NodeSettings.__struct_fields__}
    if with_parent:
        exit_with_parent()
    settings = load_settings(config, given)
    survive_hangup()
    made = make_node(settings)
    logs.configure(level=settings.log_level, json=settings.log_json)
    # A parent learns on standard output when the ports are open.
    raise typer.Exit(loop.run(_serve(made, as_json=as_json or with_parent), server=True))


def make_node(settings: NodeSettings) -> Node:
    """The node of these settings, not started.

    Raises: InvalidArgument.
    """
    members, peer_listen = settings.peer_options()
    password_file = settings.admin_password_file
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
        admin_password=None if password_file is None else read_password(password_file),
        reset_admin_password=settings.reset_admin_password,
    )


def _problem(error: OSError, node: Node) -> str:
    """What kept a node from starting, and what to do: its directory, or else one of its addresses."""
    if error.filename is not None or error.errno == errno.ENOSPC:
        return (
            f"it cannot write its data directory {node.data} ({error.strerror}); make it "
            "writable, or choose another one with --data"
        )
    return f"{error}; choose another address, or stop the process that uses it"


async def _serve(node: Node, *, as_json: bool) -> int:
    """Run until a signal or a failure; the exit status."""
    signalled: asyncio.Future[None] = asyncio.Future()

    def stop() -> None:
        if not signalled.done():
            signalled.set_result(None)

    with stop_on_signal(stop, seconds=SHUTDOWN_SECONDS):
        return await _serve_until(node, signalled, stop, as_json=as_json)


async def _serve_until(
    node: Node, signalled: asyncio.Future[None], stop: Callable[[], None], *, as_json: bool
) -> int:
    starting = asyncio.ensure_future(node.start())
    signalled.add_done_callback(lambda _: starting.cancel())  # Joining can take a while.
    try:
        await starting
    except asyncio.CancelledError:
        return 0
    except OSError as error:
        raise InvalidArgument(f"node {node.name} cannot start: {_problem(error, node)}") from error
    if as_json:
        print_json(
            {"node": node.name, "listen": node.client_address, "admin_listen": node.admin_address}
        )
    failed = asyncio.ensure_future(node.failed())
    failed.add_done_callback(lambda _: stop())
    await signalled
    # Removal ends a serving node normally; a node that returns after it is refused.
    if failed.done() and not node.server.has_retired:
        print_error("NodeFailed", f"node {node.name} has stopped: {failed.result()}")
        return 1
    failed.cancel()
    await node.stop()
    if as_json:
        print_json({"node": node.name, "stopped": True})
    return 0
