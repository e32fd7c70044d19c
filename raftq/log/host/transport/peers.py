"""A node's table of links, its handshake messages, and the checks that a peer must pass.

All peer connections share this state. `links.py` extends it with listening and dialling.
"""

from asyncio import AbstractEventLoop
from dataclasses import replace
from typing import Any, NamedTuple, Protocol

from raftq.base import last_release
from raftq.base.env import Environment
from raftq.base.ids import GroupId, Micros, NodeIncarnation
from raftq.base.limits import FEATURE_LEVEL, LOWEST_LIVE_LEVEL
from raftq.base.observability.logs import logger
from raftq.base.observability.repeats import LogRateLimiter
from raftq.base.security.pending_connections import SMALL_PORT_CONNECTIONS, PendingConnections
from raftq.base.text.commands import raftq_command
from raftq.base.wire import handshake
from raftq.base.wire.feature_level import level_feature, level_of
from raftq.base.wire.frames import FrameKind
from raftq.errors import ClusterMismatch
from raftq.log.host.delays.monitor import DelayMonitor
from raftq.log.host.identity import UNKNOWN, Identity, Member
from raftq.log.host.roster import removal
from raftq.log.host.transport.link import Link, LinkConnection
from raftq.log.host.transport.padding import GreetingSize
from raftq.log.host.transport.repair_messages import RepairMessage
from raftq.log.host.tuning import DEFAULT_TUNING, Tuning
from raftq.log.raft import Message

_log = logger("raftq.host")

LINES_PER_MINUTE = 5
"""The log limit per event and peer, so that a flapping link cannot flood the log."""

CANDIDATE_US = 5_000_000
"""How long a refused node is remembered. While it runs, it reconnects about once a second."""

NEVER = Micros(-CANDIDATE_US)

Handshake = handshake.PeerHello | handshake.PeerWelcome


class LinkEvents(Protocol):
    """Receives link events and incoming messages. The host implements it."""

    def link_up(self, node: str) -> None: ...

    def link_lost(self, node: str) -> None: ...

    def peer_delayed(self, node: str, micros: int) -> None:
        """Note that for the last `micros`, the node's heartbeats were stuck behind other data."""
        ...

    def beat(self, node: str, body: memoryview) -> None:
        """Handle a QUIET frame, the shared heartbeat of idle groups. Raises: ProtocolError."""
        ...

    def raft_message(self, node: str, group: GroupId, message: Message) -> None: ...

    def repair_message(self, node: str, group: GroupId, message: RepairMessage) -> None: ...

    def forwarded(self, link: Link, stream: int, body: memoryview) -> None: ...

    def bootstrap(self, node: str, body: memoryview) -> None: ...

    def presence(self, node: str, body: memoryview) -> None:
        """Handle a peer's report of its load and consumers. It must not raise, which would break the link."""
        ...

    def refused(self, reason: str) -> None:
        """Note that a handshake with a member failed because of a cluster mismatch or TLS."""
        ...

    def removed(self) -> None:
        """Note that a member has refused this node because it was removed from the cluster."""
        ...

    def lineage(self, node: str, *, is_probe: bool = False) -> handshake.DirectoryLineage | None:
        """This data directory's history, by which `node` can tell it from an outdated copy."""
        ...

    def check_self(self, peer: Handshake) -> None:
        """Raise ClusterMismatch if the handshake shows that this node is not the member that it claims to be."""
        ...

    def admit(self, peer: Handshake) -> None:
        """Raise ClusterMismatch if the peer runs on a copy of the member's data directory."""
        ...


class _Candidate(NamedTuple):
    """An empty data directory that has connected under a member's name."""

    incarnation: NodeIncarnation
    replaces: NodeIncarnation
    """The member's directory at that time. It is no candidate once that has been replaced."""
    seen_at: Micros


class Peers:
    """The state that all peer connections of a node share."""

    def __init__(
        self,
        environment: Environment,
        identity: Identity,
        events: LinkEvents,
        loop: AbstractEventLoop,
        supported_level: int = FEATURE_LEVEL,
        tuning: Tuning = DEFAULT_TUNING,
    ) -> None:
        # Measures the disk and the links.
        self.delays = DelayMonitor(environment.clock, loop, tuning)
        self.identity = identity  # This node's stored name, cluster, members and feature level.
        self.seeds: dict[str, Member] = {}
        """Where this node was told that the others are. A stored address changes only with a quorum."""
        self.supported_level = supported_level
        self.peer_levels: dict[str, int] = {}
        """The highest feature level that each peer supported at its last handshake."""
        self.floor = identity.floor
        """The highest floor of a restore that this node or a peer has. It is known before that peer's first vote."""
        self.of_last_release: set[str] = set()
        """The peers whose last handshake was that of the last release."""
        self.events = events
        self.loop = loop
        self._environment = environment
        self._links: dict[str, Link] = {}
        self._incarnations: dict[str, NodeIncarnation] = {}
        """The id of each peer's data directory at its last handshake."""
        self._candidates: dict[str, _Candidate] = {}
        self._unknown_peer_at = NEVER
        self.pending: PendingConnections[LinkConnection] = PendingConnections()
        """The accepted connections that are still in their handshake."""
        self.pending_limit = SMALL_PORT_CONNECTIONS // 2
        self.is_open = False
        """Whether handshakes become links. Until then the node only responds to probes."""
        self.is_closed = False
        self._event_repeats = LogRateLimiter(burst=LINES_PER_MINUTE)
        self._refusal_repeats = LogRateLimiter()

    def _handshake_fields(self, node: str, *, is_probe: bool = False) -> dict[str, Any]:
        identity = self.identity
        return {
            "features": (level_feature(self.supported_level), handshake.RELEASE),
            "cluster": identity.cluster,
            "node": identity.name,
            "incarnation": identity.incarnation,
            "boot": identity.boot,
            "lineage": self.events.lineage(node, is_probe=is_probe),
            "floor": self.floor,
        }

    def hello(self, node: str, size: GreetingSize, *, is_probe: bool = False) -> bytes:
        """The frames that open a connection to `node`."""
        fields = self._handshake_fields(node, is_probe=is_probe)
        hello = handshake.PeerHello(handshake.VERSIONS, **fields, padding_bytes=size.padding_bytes)
        return size.encode(FrameKind.PEER_HELLO, handshake.encode_peer_hello(hello))

    def welcome(self, node: str, version: int, size: GreetingSize) -> bytes:
        """The frames that respond to the hello of `node`."""
        fields = self._handshake_fields(node)
        welcome = handshake.PeerWelcome(version, **fields, padding_bytes=size.padding_bytes)
        return size.encode(FrameKind.PEER_WELCOME, handshake.encode_peer_welcome(welcome))

    @property
    def sends_padding(self) -> bool:
        """Whether to pad handshakes. That breaks a link with a wrong MTU, which only a formed cluster can bypass."""
        return self.identity.state == "active"

    def direct_hello_size(self, node: str) -> GreetingSize:
        if not self.sends_padding:
            return GreetingSize.SMALL
        return GreetingSize.JUMBO if self.link(node).path.skips_filler else GreetingSize.PADDED

    def addresses_of(self, member: Member) -> list[Member]:
        """Return the member at its stored address, and then at that of its seed if it differs."""
        seed = self.seeds.get(member.name, member)
        return list(dict.fromkeys([member, replace(member, host=seed.host, port=seed.port)]))

    def link(self, node: str) -> Link:
        found = self._links.get(node)
        if found is None:
            found = self._links[node] = Link(node, self.loop)
        return found

    def candidate(self, node: str) -> NodeIncarnation | None:
        """Return the incarnation of an empty data directory that was recently refused under this name."""
        found = self._candidates.get(node)
        if found is None or found.replaces != self._member_incarnation(node):
            return None
        age = self._environment.clock.monotonic() - found.seen_at
        return found.incarnation if found.incarnation and age <= CANDIDATE_US else None

    def note_candidate(self, node: str, incarnation: NodeIncarnation) -> None:
        self._candidates[node] = _Candidate(
            incarnation=incarnation,
            replaces=self._member_incarnation(node),
            seen_at=self._environment.clock.monotonic(),
        )

    def _member_incarnation(self, node: str) -> NodeIncarnation:
        member = self.identity.member(node)
        return UNKNOWN if member is None else member.incarnation

    def may_be_behind(self) -> bool:
        """Whether a node of this cluster was recently refused because its directory is unknown here.

        Either that node was replaced, or it is a new member that this node has not learned of yet.
        """
        return self._environment.clock.monotonic() - self._unknown_peer_at < CANDIDATE_US

    def up(self) -> list[str]:
        return [name for name, link in self._links.items() if link.is_up]

    def direct(self) -> list[str]:
        return [name for name, link in self._links.items() if link.is_direct]

    def tunnelled(self) -> dict[str, str]:
        """The peers that are linked only through another node, and that node."""
        return {name: link.via for name, link in self._links.items() if link.is_up and link.via}

    def cut(self) -> list[str]:
        """Return the peers that are alive, but to which the direct path does not work."""
        return [name for name, link in self._links.items() if link.is_cut]

    def warnings(self) -> list[str]:
        return [
            f"the link between {self.identity.name} and {name} passes only small packets; "
            "check the MTU of their network"
            for name, link in self._links.items()
            if link.path.drops_large_packets and self.identity.member(name) is not None
        ]

    def check(self, hello: Handshake, dialled: str | None) -> None:
        """Raise ClusterMismatch unless the peer's cluster, name, data directory and feature level fit."""
        identity = self.identity
        member = identity.member(hello.node)
        if hello.incarnation in identity.removed:
            raise removal(hello.node)
        if member is None and is_claim(identity, hello):
            return
        if member is None and hello.cluster and hello.cluster == identity.cluster:
            self._unknown_peer_at = self._environment.clock.monotonic()
            raise ClusterMismatch(f"node {hello.node!r} is not a member, as far as {identity.name!r} knows yet")
        if member is None or hello.node == identity.name:
            source = "given to" if identity.state == "empty" else "stored on"
            names = ", ".join(each.name for each in identity.members)
            raise ClusterMismatch(
                f"node {hello.node!r} is not a member of this cluster: its --cluster list differs "
                f"from the members {source} node {identity.name!r} ({names})"
            )
        if dialled is not None and hello.node != dialled:
            raise ClusterMismatch(other_node_text(dialled, hello.node))
        is_foreign = identity.state == "active" and hello.cluster not in (0, identity.cluster)
        needed = max(identity.level, LOWEST_LIVE_LEVEL)
        if not is_foreign and level_of(hello.features) < needed:
            raise ClusterMismatch(
                f"node {hello.node!r} supports feature level {level_of(hello.features)} and the cluster needs "
                f"feature level {needed}; upgrade raftq on that node, and start it without --max-feature-level"
            )
        if identity.state != "active":  # It is "empty" or "prepared" until the cluster is formed.
            return  # Bootstrap makes the remaining checks.
        if is_foreign:
            if hello.cluster in identity.former:
                raise ClusterMismatch(
                    f"node {hello.node!r} has obsolete data from before this cluster "
                    "recovered from quorum loss; keep it, because it may be the only copy of a "
                    "group. Stop the node, run `raftq cluster recover --data DIR --rejoin`, start "
                    f"it, then run: {raftq_command('cluster replace', hello.node)}"
                )
            raise ClusterMismatch(f"node {hello.node!r} belongs to another cluster")
        if member.incarnation != hello.incarnation:
            if hello.cluster == 0:
                self.note_candidate(hello.node, hello.incarnation)
            else:
                self._unknown_peer_at = self._environment.clock.monotonic()
            raise ClusterMismatch(
                f"the data directory of node {hello.node!r} is not the one that this cluster "
                "knows (it was wiped or replaced), so it cannot vote; restore the old "
                f"directory, or run: {raftq_command('cluster replace', hello.node)}"
            )

    def established(self, hello: Handshake) -> None:
        self.peer_levels[hello.node] = level_of(hello.features)
        self.floor = max(self.floor, hello.floor)
        if last_release.is_in(hello.features):
            self.of_last_release.add(hello.node)
        else:
            self.of_last_release.discard(hello.node)
        self._incarnations[hello.node] = hello.incarnation
        via = self.link(hello.node).via
        self.log_event("link up", hello.node, hello.node, **({"via": via} if via else {}))
        self.events.link_up(hello.node)

    def lost(self, node: str) -> None:
        self.events.link_lost(node)

    def log_event(self, event: str, peer: str, host: str, **keys: str) -> None:
        """Log a link event, at most `LINES_PER_MINUTE` times a minute for each host."""
        now = self._environment.clock.monotonic()
        # The lines left out since the last.
        unsaid = self._event_repeats.due((host, event), now=now)
        if unsaid is not None:
            _log.info(event, peer=peer, **keys, **({"unsaid": unsaid} if unsaid else {}))

    def log_refusal(self, peer: str, host: str, reason: str) -> None:
        """Log a refusal once a minute: a refused peer keeps retrying."""
        now = self._environment.clock.monotonic()
        unsaid = self._refusal_repeats.due((host, reason), now=now)
        if unsaid is not None:
            _log.warning("peer connection refused", peer=peer, reason=reason, unsaid=unsaid)


def other_node_text(dialled: str, reached: str) -> str:
    return f"dialled {dialled!r}, but {reached!r} answers there"


def is_claim(identity: Identity, peer: Handshake) -> bool:
    """Whether an existing cluster takes this node, which has no data, for one of its members."""
    expects = peer.lineage.expects if peer.lineage else None
    return identity.state == "empty" and expects is not None and expects.node == identity.name
