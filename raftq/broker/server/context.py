"""A node's configuration, and the state that all its components share.

That state includes the node's events, such as a won election. Components subscribe to them in their constructors.
"""

from asyncio import AbstractEventLoop
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Generic, Literal, TypeVarTuple

from raftq.base import last_release
from raftq.base.addresses import Address
from raftq.base.env import Environment
from raftq.base.env.network import is_wildcard, own_host
from raftq.base.ids import Micros
from raftq.base.limits import FEATURE_LEVEL, LOWEST_LIVE_LEVEL
from raftq.base.wire.operations import TlsFacts
from raftq.broker.queue.machine import QueueMachine
from raftq.broker.server.buffer_budget import BUFFER_BYTES_DEFAULT, BufferBudget
from raftq.broker.server.log_leases import LogLeases
from raftq.broker.server.metadata_view import MetadataView
from raftq.broker.server.skip_notices import SkipNotices
from raftq.broker.server.standby_reports import StandbyNotices, StandbyReports
from raftq.log.host import Group, Host, Member
from raftq.log.host.group import GroupHooks
from raftq.log.host.tuning import DEFAULT_TUNING, Tuning

_Arguments = TypeVarTuple("_Arguments")


class NodeEvent(Generic[*_Arguments]):
    """Calls its listeners, the newest first.

    A node is built from the lowest layer up, so higher layers hear first. Access control thus knows of a
    change before a handler acts on it, and the router resumes parked requests only when every other component
    is ready for them.
    """

    def __init__(self) -> None:
        self._listeners: list[Callable[[*_Arguments], object]] = []

    def listen(self, listener: Callable[[*_Arguments], object]) -> None:
        self._listeners.insert(0, listener)

    def emit(self, *arguments: *_Arguments) -> None:
        for listener in self._listeners:
            listener(*arguments)


@dataclass(frozen=True, slots=True)
class NodeEvents:
    """One node's events. `host.GroupObserver` describes those of a group, which come from its Ready loop."""

    tick: NodeEvent[Micros] = field(default_factory=NodeEvent)
    """A few times a second once the node belongs to a cluster, with the monotonic time."""
    led: NodeEvent[Group] = field(default_factory=NodeEvent)
    """This node has become the group's leader."""
    follows: NodeEvent[Group] = field(default_factory=NodeEvent)
    """This node's replica has learned that another node leads."""
    deposed: NodeEvent[Group] = field(default_factory=NodeEvent)
    disk_full: NodeEvent[Group] = field(default_factory=NodeEvent)
    applied: NodeEvent[Group] = field(default_factory=NodeEvent)
    metadata_changed: NodeEvent[()] = field(default_factory=NodeEvent[()])
    """The `MetadataView` has been refreshed. It precedes the `applied` of the metadata group."""
    link_lost: NodeEvent[str] = field(default_factory=NodeEvent)
    closing: NodeEvent[()] = field(default_factory=NodeEvent[()])
    """The node is stopping, and its replicas are still open: end background work."""
    closed: NodeEvent[()] = field(default_factory=NodeEvent[()])
    """The replicas have closed and failed their proposals: drop what still waits."""


@dataclass(frozen=True, slots=True)
class GivenSettings:
    """None stands for a setting that was left out. A default is nobody's wish, so it never causes a warning."""

    replication_factor: int | None = None
    groups: int | None = None
    peer_address: Address | None = None
    """The address at which the other nodes should dial this one."""
    peer_port: int | None = None
    """The port of --peer-listen."""
    admin_password: str | None = field(default=None, repr=False)


@dataclass(frozen=True, slots=True)
class NodeConfig:
    """The settings that a node starts with.

    `members` lists the initial members and their peer addresses, identically on every node; it is
    ignored once the data directory belongs to a cluster. `groups` is the number of queue groups in
    a new cluster (0: one per initial member). `hooks` are for tests and the simulator.
    """

    name: str
    listen: Address
    members: tuple[Member, ...]
    groups: int = 0
    labels: dict[str, str] = field(default_factory=dict)
    advertise: Address | None = None
    """The address that clients dial; port 0 means the bound port. By default the bound address."""
    peer_listen: Address | None = None
    """Where the peer port is bound; by default this node's address in the member list."""
    new_peer_address: Address | None = None
    """Replaces the peer address that the cluster has stored for this node."""
    is_joining: bool = False
    """An empty data directory waits to be added to a cluster instead of bootstrapping one."""
    has_seeds: bool = False
    """`members` are seeds: they say where each node is now, whatever the cluster has stored."""
    pinned_peer_address: Address | None = None
    """--peer-listen, if it was given without --peer-advertise. A member that is stored there has not moved."""
    is_seed_in_certificate: bool = True
    """False if the node's peer certificate is not valid for the host of its own seed."""
    replication_factor: Literal[1, 3, 5] = 3
    """Applies to a new cluster only."""
    max_feature_level: int = FEATURE_LEVEL
    raise_level_to: int = LOWEST_LIVE_LEVEL
    """The node raises its cluster to this feature level once all members support it."""
    tuning: Tuning = DEFAULT_TUNING
    """Election timing, file sizes, and when groups take snapshots and compact."""
    open_files: int = 1 << 20
    """The process's limit on open files, from which the connection limit follows."""
    buffer_bytes: int = BUFFER_BYTES_DEFAULT
    """The budget for requests and responses in progress."""
    ballast_bytes: int = 0
    """The size of a file that only takes disk space, and is deleted when the disk is exhausted."""
    hooks: GroupHooks | None = None
    admin_verifier: str | None = field(default=None, repr=False)
    """The hashed password of the user `admin`, which is created if the cluster has no users."""
    reset_admin_password: bool = False
    requires_login: bool = False
    """The node serves nobody without a login, even if its cluster turns out to have no users."""
    tls_facts: Callable[[], TlsFacts] | None = None
    """Describes the certificates in use, if the node has TLS."""
    given: GivenSettings = field(default_factory=GivenSettings)
    """What the operator asked for, without defaults. The node warns where its cluster differs."""


@dataclass(slots=True, eq=False)
class NodeContext:
    """What every component may use. It holds no component: those are constructor arguments."""

    config: NodeConfig
    environment: Environment
    loop: AbstractEventLoop
    host: Host
    """Runs this node's Raft replicas, and its links to the other nodes."""
    metadata: MetadataView
    """This node's copy of the cluster's queues, groups and nodes. It may lag."""
    client_address: Address
    """The configured address, and the bound one once the node listens."""
    events: NodeEvents
    stopping: bool = False
    """A graceful shutdown has begun."""
    stopped: bool = False
    skip_notices: SkipNotices = field(default_factory=SkipNotices)
    """Workers' notices that they have set a hot key's backlog aside. A purge waits for those."""
    damaged_backup_files: int = 0
    """The sum of the damaged files that backups have reported to this process."""
    old_clients: dict[int, str] = field(default_factory=dict)
    """The connected clients of the last release: the host and process of each, by connection."""
    log_leases: LogLeases = field(init=False)
    """The claims with which audits and archivers keep the logs from being compacted."""
    buffers: BufferBudget = field(init=False)
    standby_reports: StandbyReports = field(init=False)
    """What mirrors have said about the queues that have no standby here."""
    standby_notices: StandbyNotices = field(init=False, default_factory=StandbyNotices)

    def __post_init__(self) -> None:
        sizes = self.config.tuning.sizes
        self.log_leases = LogLeases(self.host, self.environment, self.loop, sizes)
        self.events.closing.listen(self.log_leases.close)
        self.buffers = BufferBudget(self.config.name, self.config.buffer_bytes, self.loop, self.now)
        self.events.closed.listen(self.buffers.responses.stop)
        self.standby_reports = StandbyReports(self.environment.disk)

    def meet_old_client(self) -> None:
        """Postpone the next feature level for the first of `old_clients`."""
        who = f"a client or tool of {last_release.VERSION} on node {self.config.name}"
        self.host.levels.meet(who, next(iter(self.old_clients.values())))

    def peer_address(self) -> Address:
        """What the other nodes should dial."""
        config = self.config
        own = self.host.identity.member(config.name)
        assert own is not None, "a node is one of its members"
        if config.has_seeds and self._may_leave(Address(own.host, own.port)):
            own = next(seed for seed in config.members if seed.name == config.name)
        return config.new_peer_address or Address(own.host, own.port)

    def _may_leave(self, stored: Address) -> bool:
        """Whether the node may take its seed's address. One that the others cannot use would cut it off."""
        config, identity = self.config, self.host.identity
        is_usable = config.is_seed_in_certificate and stored != config.pinned_peer_address
        return is_usable or len(identity.members) == 1

    def peer_listen(self) -> Address:
        """Where the peer port is bound."""
        return self.config.peer_listen or self.peer_address()

    def advertised_address(self) -> Address:
        """The address that clients should dial; never a wildcard."""
        host, port = self.config.advertise or self.client_address
        if is_wildcard(host):
            own = self.peer_address()
            host = own_host() if is_wildcard(own.host) else own.host
        return Address(host, port or self.client_address.port)

    def now(self) -> Micros:
        """The monotonic clock."""
        return self.environment.clock.monotonic()


def machine_of(group: Group) -> QueueMachine:
    """The state machine of a queue group."""
    assert isinstance(group.machine, QueueMachine)
    return group.machine
