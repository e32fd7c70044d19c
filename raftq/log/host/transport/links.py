"""Listens on the peer port and dials the other members. The node whose name sorts first dials.

While a link is down, that node also seeks the peer through the other nodes. If the peer responds there
and a fresh dial still fails, the direct path is broken, and a relayed tunnel replaces it until a dial succeeds.

A hello, the first frame of a handshake, replaces the link at the node that gets it, even if the response is
lost. So while there is a tunnel, or after a hello that went wrong, probes (`probe.py`) test the path before
the next dial.
"""

import asyncio
from asyncio import AbstractEventLoop
from collections import Counter, defaultdict
from collections.abc import Iterator

from raftq.base.backoff import Backoff
from raftq.base.env import Environment, Listener, NameCache, ProtocolFactory
from raftq.base.limits import FEATURE_LEVEL, HANDSHAKE_US, SECOND
from raftq.base.observability.logs import logger
from raftq.base.wire import handshake
from raftq.errors import RaftqError
from raftq.log.host.identity import Identity, Member
from raftq.log.host.transport.connection import PeerConnection
from raftq.log.host.transport.padding import GreetingSize
from raftq.log.host.transport.peers import Handshake, LinkEvents, Peers, other_node_text
from raftq.log.host.transport.probe import ProbeConnection
from raftq.log.host.transport.tunnels import Tunnels
from raftq.log.host.tuning import DEFAULT_TUNING, Tuning

_log = logger("raftq.host")

REDIAL_SECONDS = Backoff(first=0.02, limit=1.0)
CONNECT_SECONDS = (1.0, 1.0, 2.0, 2.0, 3.0)
"""The limits of successive attempts, in a cycle. Dialling again is quicker than TCP's backoff after a
lost SYN, but on a slow link only a longer attempt succeeds."""

PROBE_SECONDS = 2.0
"""How long a starting node waits for a peer that has accepted its connection: it may be busy."""

REVERSE_DIAL_SECONDS = 2.0
"""A node dials a member that has not dialled it for this long: it may be unknown there, have a new
address, or have been removed."""

SEEK_SECONDS = 0.3
"""The interval between searches for a peer, and then the head start of a dial over a tunnel."""

GREETING_SECONDS = 0.7
"""The further head start of a dial that has connected: on a slow link, its padding takes a while."""


class Links(Peers):
    """Adds the listening port and dialling to `Peers`."""

    def __init__(
        self,
        environment: Environment,
        identity: Identity,
        events: LinkEvents,
        loop: AbstractEventLoop,
        supported_level: int = FEATURE_LEVEL,
        tuning: Tuning = DEFAULT_TUNING,
    ) -> None:
        super().__init__(environment, identity, events, loop, supported_level, tuning)
        self._network = environment.peer_network or environment.network
        self._pauses: dict[str, Iterator[float]] = defaultdict(REDIAL_SECONDS.pauses)
        self._timeouts: dict[str, int] = {}
        """How many attempts to connect to each node have timed out since it was last linked."""
        self._attempts: Counter[str] = Counter()
        """How often each node has been dialled. Its addresses take turns."""
        self._dials: dict[str, asyncio.Task[None]] = {}
        self._timers: dict[str, asyncio.TimerHandle] = {}
        self._listener: Listener | None = None
        self.connections: dict[PeerConnection, None] = {}
        """All open connections, including those still in their handshake."""
        self._dialling: set[str] = set()
        self.silent: set[str] = set()
        """The members that have accepted the connection of their last probe, and not responded."""
        self._probes: dict[ProbeConnection, None] = {}
        self._tunnels = Tunnels(self, self._connection, self._found)
        self._searches: dict[str, asyncio.TimerHandle] = {}
        self._paths: dict[str, str] = {}
        """The neighbour through which each node has responded, until its tunnel is opened."""
        self._probe_seconds: dict[str, float] = {}
        """How long the probe took that ended each node's tunnel. The dial after it takes as long."""

    def _connection(self, dialled: str | None) -> PeerConnection:
        return PeerConnection(self, dialled, self.connections, self.redial, self._tunnels)

    async def listen(self, host: str, port: int) -> tuple[str, int]:
        """Open the peer port, unless it is open; returns its address."""
        if self._listener is None:
            self._listener = await self._network.listen(host, port, lambda: self._connection(None))
            if self.is_closed:
                self._listener.close()
        return self._listener.address

    def open(self) -> None:
        """Accept links and begin dialling."""
        self.is_open = True
        for connection in list(self.connections):
            connection.resume()
        self._dial_members()
        self._dial_back([])

    async def probe(self, member: Member, size: GreetingSize = GreetingSize.SMALL) -> handshake.PeerWelcome | None:
        """The member's handshake, without a link; None if it refuses or does not respond."""
        probe = ProbeConnection(self.hello(member.name, size, is_probe=True), self.loop)
        seconds = PROBE_SECONDS if size is GreetingSize.SMALL else HANDSHAKE_US / SECOND
        self._probes[probe] = None
        self.silent.discard(member.name)
        try:
            await self._open(member, lambda: probe)
            self.silent.add(member.name)
            async with asyncio.timeout(seconds * self.delays.slowdown):
                welcome = await probe.welcome
            self.silent.discard(member.name)
            if welcome is not None and not self.is_closed:
                self.events.check_self(welcome)  # Raises if this node turns out to be a copy.
        except OSError, RaftqError:
            return None
        finally:
            del self._probes[probe]
            probe.close()
        return welcome

    async def try_connect(self, node: str, seconds: float) -> str | None:
        """Connect to a member as a dial would, but leave its link alone. Return why that failed, or None.

        The member may be this node.
        """
        member = self.identity.member(node)
        if member is None:
            return "it is no longer a member"
        hello = self.hello(node, self.direct_hello_size(node), is_probe=True)
        probe = ProbeConnection(hello, self.loop)
        self._probes[probe] = None
        try:
            async with asyncio.timeout(seconds):
                await self._network.connect(member.host, member.port, lambda: probe)
                welcome = await probe.welcome
        except OSError as error:
            return error.strerror or str(error) or f"no response within {seconds:.0f} s"
        finally:
            del self._probes[probe]
            probe.close()
        if welcome is None:
            return probe.failure
        if welcome.node != node:
            return other_node_text(node, welcome.node)
        if (welcome.cluster, welcome.incarnation) != (self.identity.cluster, member.incarnation):
            return "a node with another data directory answers there"
        return None

    async def _open(self, member: Member, factory: ProtocolFactory) -> None:
        """Connect to the member, within a timeout that varies by attempt. Raises: OSError, also TimeoutError."""
        timeouts = self._timeouts.get(member.name, 0)
        # `delays` has the node's measurements. Its `slowdown` scales timeouts that are tuned for slow links.
        round_trip = self.delays.link(member.name).round_trips.expected(self.delays.clock.monotonic())
        seconds = CONNECT_SECONDS[timeouts % len(CONNECT_SECONDS)] * self.delays.slowdown
        seconds = max(seconds, min(2 * round_trip / SECOND, max(CONNECT_SECONDS)))
        try:
            async with asyncio.timeout(seconds):
                await self._network.connect(member.host, member.port, factory)
        except TimeoutError as error:
            self._timeouts[member.name] = timeouts + 1
            self._pauses.pop(member.name, None)  # The attempt was backoff enough.
            reason = str(error) or f"name lookup or connect took more than {seconds:g} s"
            raise TimeoutError(reason) from error

    def _dial_members(self) -> None:
        """Begin dialling the members that are new here."""
        if not self.is_open:
            return
        known, self._dialling = self._dialling, {member.name for member in self.identity.members}
        for name in sorted(self._dialling - known):
            if self.identity.name < name:
                self._dial(name)
                self._search_later(name)

    def _dial_back(self, overdue: list[tuple[str, int]]) -> None:
        """Dial the members that should have dialled this node during the last period."""
        identity = self.identity
        links = [self.link(each.name) for each in identity.members if each.name < identity.name]
        down = [(link.node, link.epoch) for link in links if not link.is_direct]
        for node, epoch in down:
            if (node, epoch) in overdue:
                self._dial(node)
        self._timers[identity.name] = self.loop.call_later(REVERSE_DIAL_SECONDS, self._dial_back, down)

    def members_changed(self) -> None:
        """Close the links to nodes that were replaced or removed, and dial new members."""
        for member in self.identity.members:
            link = self._links.get(member.name)
            # An incarnation is the id of a data directory.
            if link is not None and self._incarnations.get(member.name) != member.incarnation:
                link.close("its data directory was replaced")
        for name in self.up():
            if self.identity.member(name) is None:
                self.link(name).close("it was removed from the cluster")
        self._dial_members()

    def established(self, hello: Handshake) -> None:
        self._pauses.pop(hello.node, None)
        self._timeouts.pop(hello.node, None)
        self._paths.pop(hello.node, None)
        self._probe_seconds.pop(hello.node, None)
        member = self.identity.member(hello.node)
        is_dialled_by_peer = hello.node < self.identity.name
        if member is not None and is_dialled_by_peer and isinstance(self._network, NameCache):
            # If the peer restarts while DNS is down, it knows no address, and this node must dial.
            self._network.remember(member.host, member.port)
        super().established(hello)

    def lost(self, node: str) -> None:
        self._tunnels.link_lost(node)
        self._search_later(node)
        super().lost(node)

    def _search_later(self, node: str) -> None:
        if timer := self._searches.pop(node, None):
            timer.cancel()
        if self.identity.name < node and not self.is_closed:
            seconds = SEEK_SECONDS * self.delays.slowdown + self._probe_seconds.pop(node, 0)
            self._searches[node] = self.loop.call_later(seconds, self._search, node)

    def _search(self, node: str, waits_for_greeting: bool = True) -> None:
        via = self._paths.pop(node, None)
        if self.link(node).is_up or self.identity.member(node) is None:
            return
        if via is None:
            self._tunnels.seek(node)
        elif waits_for_greeting and self._is_greeting(node):
            self._paths[node] = via
            seconds = GREETING_SECONDS * self.delays.slowdown
            self._searches[node] = self.loop.call_later(seconds, self._search, node, False)
            return
        else:
            self._tunnels.open(node, via)
        self._search_later(node)

    def _is_greeting(self, node: str) -> bool:
        return any(connection.is_greeting(node) for connection in self.connections)

    def _found(self, node: str, via: str) -> None:
        """Handle a node's response to a search. It may just have returned, so dial it before opening a tunnel."""
        if self.link(node).is_up or node in self._paths or self._tunnels.leads_to(node):
            return
        self._paths[node] = via
        self._search_later(node)
        if not self._is_greeting(node):
            for attempt in (self._timers.pop(node, None), self._dials.pop(node, None)):
                if attempt is not None:
                    attempt.cancel()
            self._dial(node)

    def _dial(self, node: str) -> None:
        self._timers.pop(node, None)
        if self.is_closed or self.link(node).is_direct:
            return
        if node not in self._dials or self._dials[node].done():
            self._dials[node] = self.loop.create_task(self._connect(node))

    async def _connect(self, node: str) -> None:
        member = self.identity.member(node)
        if member is None:
            return
        addresses = self.addresses_of(member)
        member = addresses[self._attempts[node] % len(addresses)]
        self._attempts[node] += 1
        if not await self._may_dial(member):
            self.redial(node)
            return
        try:
            await self._open(member, lambda: self._connection(node))
        except OSError as error:
            # The process that listens there next may be another program.
            # Filler is padding frames before a hello, which tests whether large packets pass.
            self.link(node).path.skips_filler = False
            reason, now = str(error), self._environment.clock.monotonic()
            if self._refusal_repeats.due((node, type(error).__name__), now=now) is not None:
                address = f"{member.host}:{member.port}"
                _log.warning("cannot connect to peer", peer=node, address=address, reason=reason)
            self.redial(node)

    async def _may_dial(self, member: Member) -> bool:
        """Probe the direct path if a hello could do harm: first with small packets, then with large."""
        link = self.link(member.name)
        path = link.path
        if not link.is_up and not path.is_in_doubt:
            return True
        if not self.sends_padding:
            return True  # A probe of a cluster that is forming would be taken for a link.
        welcome = await self.probe(member)
        if welcome is None:
            path.is_in_doubt = False
            path.drops_large_packets = False
            return not link.is_up  # The dial will report why it fails.
        if welcome.node != member.name:
            path.drops_large_packets = False
            self.log_refusal(member.name, member.name, other_node_text(member.name, welcome.node))
            return False
        path.skips_filler = True
        began = self.loop.time()
        welcome = await self.probe(member, self.direct_hello_size(member.name))
        if link.is_direct:
            return False
        path.drops_large_packets = welcome is None
        path.is_in_doubt = welcome is None
        if welcome is not None and link.is_up:
            self._probe_seconds[member.name] = self.loop.time() - began
        return welcome is not None

    def redial(self, node: str) -> None:
        """Dial again after a pause that doubles while the node stays away."""
        if self.is_closed or node in self._timers or node < self.identity.name:
            return
        pause = next(self._pauses[node])
        jitter = self._environment.entropy.below(1_000) / 4_000
        self._timers[node] = self.loop.call_later(pause * (1 + jitter), self._dial, node)

    def close(self) -> None:
        self.is_closed = True
        if self._listener is not None:
            self._listener.close()
        for timer in (*self._timers.values(), *self._searches.values()):
            timer.cancel()
        for task in list(self._dials.values()):
            task.cancel()
        for probe in list(self._probes):
            probe.close()
        for connection in list(self.connections):
            connection.abort("the node is stopping")
