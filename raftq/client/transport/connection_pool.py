"""Opens and shares a client's connections to the nodes of one cluster. It is the base class of `Router`.

Rules:

1. There is one main connection per address, shared by all callers. No caller waits for it beyond its own
   timeout, or for a silent node while another one may respond.
2. An address that refused or could not serve a request is avoided briefly, if there is another one.
3. Queue, group and session ids are valid in one cluster only. The first cluster id seen is pinned,
   and no id is learned or sent over a connection whose handshake named another, or none.
4. The first request waits briefly for the other nodes in the URL to confirm the cluster id.

The pool also polls the routes, which are the cluster's nodes and the leaders of its groups (`RouteDiscovery`). Long
polls that do not fit on a node's main connection get further ones (`OverflowConnections`).
"""

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Collection, Iterable
from contextlib import suppress
from functools import partial
from typing import Final

from raftq.base.addresses import Address
from raftq.base.env import Network
from raftq.base.ids import ClusterId
from raftq.base.limits import MAX_STREAMS
from raftq.base.task_groups import shielded
from raftq.base.wire.handshake import (
    ALERTS,
    CANCELS,
    FILTERS,
    FORWARDED_REPLIES,
    GROWTH,
    LEVELS,
    PLACEMENT,
    PROGRESS,
    RELEASE,
    REMOVED,
    ROUTES,
    SKIPPED,
    VERSIONS,
    Hello,
    describe_process,
)
from raftq.client.environment import SECOND_US, Outside, process_of
from raftq.client.ledger import LedgerWriter
from raftq.client.transport.adaptive_timeouts import NEVER, AdaptiveTimeouts
from raftq.client.transport.client_tls import is_certificate_date_error, network_for
from raftq.client.transport.connection import TICK_SECONDS, Connection, call_in_slot, favor_long_polls, open_connection
from raftq.client.transport.credentials import CredentialLogins
from raftq.client.transport.misuse import closed_error, forked_error, wrong_loop_error
from raftq.client.transport.retry import OutageNotice, RetryDeadline
from raftq.client.transport.url import Servers
from raftq.client.transport.wait_queue import WaitQueue
from raftq.errors import (
    AuthenticationFailed,
    CertificateExpired,
    ClusterMismatch,
    ConnectionFailed,
    CredentialsExpired,
    RaftqError,
    TlsError,
)

GRACE_SECONDS: Final = 0.25
"""How much longer than the first node the others may take. A silent node delays a client no more."""

Opening = asyncio.Task[Connection]

POLL_SECONDS: Final = 5.0
"""The shortest time between two polls."""

CONFIRMED_SECONDS: Final = 3 * TICK_SECONDS
"""How long a confirmation lasts: one tick more than an idle connection takes to ping again."""

_PHASES: Final = 1_000

REFUSED_SECONDS: Final = 1.0
_TURN_SECONDS: Final = 1.0

SLOW_SECONDS: Final = 0.5
"""A node that has not finished the handshake by then may be paused, so another one is dialed too."""

DIAL_SECONDS: Final = 5.0
"""How long a caller waits for dials before it tries all addresses again. The dials go on meanwhile."""

AVOID_US: Final = 1_000_000
LEADERLESS_US: Final = 500_000

MISMATCHES_MAX: Final = 3
"""Mismatches in a row before an address counts as lost: a name may resolve to several hosts."""


def disagreement(opening: Opening) -> ClusterMismatch | None:
    """Return the error of a finished connection attempt if it reached another cluster."""
    error = None if opening.cancelled() else opening.exception()
    return error if isinstance(error, ClusterMismatch) else None


async def check_agreement(
    openings: Collection[Opening], seconds: float, on_late: Callable[[ClusterMismatch], None]
) -> None:
    """Wait up to `seconds` for the connections to the URL's other nodes.

    If none confirms the first node's cluster in time, `on_late` is called with any later mismatch.

    A node that lost its disk may have bootstrapped a cluster of its own, and would acknowledge messages
    that no consumer of the real one receives.

    Raises: ClusterMismatch.
    """
    with suppress(TimeoutError):
        async with asyncio.timeout(seconds):
            await shielded(asyncio.gather(*openings, return_exceptions=True))
    finished = [each for each in openings if each.done() and not each.cancelled()]
    for error in filter(None, map(disagreement, finished)):
        raise error
    if any(not each.exception() and each.result().cluster for each in finished):
        return

    def late(opening: Opening) -> None:
        if error := disagreement(opening):
            on_late(error)

    for each in openings:
        if not each.done():
            each.add_done_callback(late)


class RouteDiscovery:
    """Calls `poll` from the first connection until `stop`.

    Polling lets a client outlive all nodes in its URL, and tells it of groups without a quorum. A poll costs a
    node several times as much as a ping, and an idle client pings anyway. So a PONG carries the checksum of the
    node's routes, and one that matches the client's copy postpones the poll. A client polls as long as it
    gets no such confirmation: if the routes have changed, or its nodes are silent, old or not pinged.
    """

    def __init__(self, poll: Callable[[], None]) -> None:
        self._poll = poll
        self._timer: asyncio.TimerHandle | None = None
        self._checksum = 0
        self._confirmed_until = NEVER

    def connected(self, now_us: int) -> None:
        if self._timer is None:
            # Clients that start together must not poll together. The clock's last digits are random enough.
            phase = now_us % _PHASES / _PHASES
            self._timer = call_in_slot(POLL_SECONDS * (1 - phase / 2), self._check)

    def learned(self, checksum: int) -> None:
        """Note that the client has applied routes with this checksum, which is 0 if the node sent none."""
        if checksum != self._checksum:
            self._checksum, self._confirmed_until = checksum, NEVER

    def invalidate(self) -> None:
        """Note that the client has dropped or doubts a part of its routes, so no checksum describes them."""
        self.learned(0)

    def confirm(self, checksum: int) -> None:
        """Postpone the next poll if this checksum, which a node has just reported, matches the client's."""
        if checksum and checksum == self._checksum:
            self._confirmed_until = asyncio.get_running_loop().time() + CONFIRMED_SECONDS

    def stop(self) -> None:
        if self._timer is not None:
            self._timer.cancel()

    def _check(self) -> None:
        loop = asyncio.get_running_loop()
        if self._confirmed_until > loop.time():
            until, self._confirmed_until = self._confirmed_until, NEVER
            self._timer = loop.call_at(until, self._check)
        else:
            self._timer = call_in_slot(POLL_SECONDS, self._check)
            self._poll()


class OverflowConnections:
    """The overflow connections of one main connection.

    A long poll must not wait for another's stream: that one may wait on an empty queue while its own has messages.

    Rules:

    1. An overflow connection carries only long polls that need no session. It closes once it is idle, and
       with the main connection.
    2. If the node refuses one, long polls use the main connection for `REFUSED_SECONDS`, so that they neither fail nor
       flood the node with logins. They get its spare streams, and take turns if those are too few.
    """

    def __init__(self, main: Connection, dial: Callable[[], Awaitable[Connection]]) -> None:
        self.connections: list[Connection] = []
        self._main = main
        self._dial = dial
        self._loop = asyncio.get_running_loop()
        self._waiters = WaitQueue()
        self._opening: asyncio.Task[None] | None = None
        self._refused_until = self._loop.time()
        self._turn_timer: asyncio.TimerHandle | None = None

    async def get(self, seconds: float) -> Connection:
        """Return a connection that takes a long poll now, or the main one if none is found in `seconds`."""
        until = self._loop.time() + seconds
        while self._main.is_open:
            for connection in reversed(self.connections):
                if connection.takes_long_poll:
                    return connection
            if self._loop.time() < self._refused_until:
                break
            if self._opening is None or self._opening.done():
                self._opening = self._loop.create_task(self._open())
            if not await self._waiters.wait(until - self._loop.time()):
                break
        if self._turn_timer is None:
            self._turn_timer = self._loop.call_later(_TURN_SECONDS, self._end_turn)
        return self._main

    def _end_turn(self) -> None:
        self._turn_timer = None
        if self._main.is_open and self._main.quotas["long poll"].held:
            self._main.rotate_long_polls()
            self._turn_timer = self._loop.call_later(_TURN_SECONDS, self._end_turn)

    async def _open(self) -> None:
        while self._waiters:
            try:
                connection = await self._dial()
            except RaftqError:
                self._refused_until = self._loop.time() + REFUSED_SECONDS
                favor_long_polls(self._main.quotas)
                self._waiters.wake(len(self._waiters))
                return
            connection.close_when_idle = True
            connection.quotas["long poll"].free = MAX_STREAMS
            self.connections = [each for each in (*self.connections, connection) if each.is_open]
            self._waiters.wake(MAX_STREAMS)

    def close(self) -> None:
        """Call this once the main connection is closed."""
        if self._opening is not None:
            self._opening.cancel()
        if self._turn_timer is not None:
            self._turn_timer.cancel()
        for connection in self.connections:
            connection.abort()
        self._waiters.wake(len(self._waiters))


class ConnectionPool(ABC):
    """Opens, chooses and closes connections. `Router` adds which node leads what."""

    def __init__(
        self,
        outside: Outside,
        servers: Servers,
        name: str,
        network: Network | None,
        ledger: LedgerWriter | None,
        client_name: str | None,
    ) -> None:
        self.outside = outside  # The clock, network and randomness, which may be simulated.
        self._network = network or network_for(outside.network, servers)
        self.ledger = ledger  # An optional file of acknowledged publishes, for `raftq audit`.
        self.timeouts = AdaptiveTimeouts()
        self.outage = OutageNotice(servers.addresses)
        self.is_closed = False
        self.closed_error = closed_error
        """Makes the error for a call after the router was closed."""
        self.on_first_use: Callable[[], None] = lambda: None
        self.on_connection_lost: Callable[[], None] = lambda: None
        self.on_login_refused: Callable[[], object] = lambda: None
        self.on_slow_download: Callable[[Connection], None] = lambda _: None
        self.cluster = ClusterId(0)
        """The pinned cluster id; 0 until a node has named one."""
        self.epoch = object()
        """Replaced whenever a connection breaks. Cached log contents are valid for one epoch."""
        self._last_serial = 0
        """The `serial` of the newest connection."""
        self._agreement: asyncio.Task[None] | None = None
        self._is_agreed = False
        self._conflict: str | None = None
        """Set if a node in the URL named another cluster after the first request. Stops the client."""
        self._mismatches: dict[Address, int] = {}
        self._draining: list[Connection] = []
        self._loop: asyncio.AbstractEventLoop | None = None
        """The event loop that the connections belong to; None before the first one."""
        self._servers = servers = servers.with_login()
        process = process_of(outside)
        # The handshake. The constants name the optional protocol features that this client knows.
        self._hello = Hello(
            VERSIONS,
            (
                FORWARDED_REPLIES,
                GROWTH,
                ALERTS,
                PLACEMENT,
                FILTERS,
                PROGRESS,
                ROUTES,
                SKIPPED,
                CANCELS,
                REMOVED,
                LEVELS,
                RELEASE,
            ),
            name,
            servers.user,
            servers.act_as,
            name=client_name,
            serial=process.next_serial() if process else 0,
        )
        self._logins = (
            None if servers.provider is None else CredentialLogins(servers.provider, servers.user, outside.clock)
        )
        self._connections: dict[Address, Connection] = {}
        self._overflows: dict[Connection, OverflowConnections] = {}
        self._opening: dict[Address, asyncio.Task[Connection]] = {}
        self._avoid_until: dict[Address, int] = {}
        self._leaderless_until: dict[Address, int] = {}
        """Nodes that knew no leader or could not reach one, and may be partitioned from the rest."""
        self._last_used: Address | None = None
        """The node that `to_any` returned last."""
        self._addresses: dict[str, Address] = {}
        # Decides when to poll the routes: the cluster's nodes and the groups' leaders.
        self._discovery = RouteDiscovery(self._discover)

    @abstractmethod
    def _discover(self) -> None:
        """Request the cluster's routes in the background."""

    @abstractmethod
    def _node_lost(self, node: str) -> None:
        """Called when the connection to a node has broken."""

    @property
    def is_used(self) -> bool:
        """Whether it is bound to an event loop."""
        return self._loop is not None

    @property
    def server(self) -> Address | None:
        """The first node of the URL, which names the cluster in traces."""
        return next(iter(self._servers.addresses), None)

    def deadline(self, seconds: float, *, is_patient: bool = False) -> RetryDeadline:
        """Return the deadline of a call that begins now."""
        return RetryDeadline(self.outside, seconds, self.explain, is_patient=is_patient)

    def explain(self) -> str:
        """Say what has been slow in the last seconds; empty if nothing has."""
        return self.timeouts.explain(self._loop.time()) if self._loop else ""

    def allow(self, seconds: float) -> float:
        """Return the adaptive timeout for a request that takes at most `seconds` while everything is fast."""
        if self._loop is None:
            return seconds
        now = self._loop.time()
        return self.timeouts.for_response(now, self.timeouts.for_network(now, seconds))

    def allow_network(self, seconds: float) -> float:
        """Like `allow`, for a step that waits for nothing but the network."""
        return self.timeouts.for_network(asyncio.get_running_loop().time(), seconds)

    @property
    def url_addresses(self) -> tuple[Address, ...]:
        return self._servers.addresses

    def use_addresses(self, addresses: tuple[Address, ...]) -> None:
        """Replace the URL's addresses. Connections to dropped ones stay open for their sessions."""
        dropped = [each for each in self._servers.addresses if each not in addresses]
        self._servers = self._servers._replace(addresses=addresses)
        self._discovery.invalidate()
        self._addresses = {node: at for node, at in self._addresses.items() if at not in dropped}
        self._draining += [self._connections.pop(at) for at in dropped if at in self._connections]

    def hurry(self) -> None:
        """Ask the nodes to commit the acks that they have deferred to a later log entry."""
        for connection in (*self._connections.values(), *self._draining):
            connection.hurry()

    @property
    def is_idle(self) -> bool:
        """Whether no connection has a request in flight."""
        return all(each.is_idle for each in (*self._connections.values(), *self._draining))

    def recall_borrowed(self) -> None:
        for connection in (*self._connections.values(), *self._draining):
            connection.recall()

    def check_loop(self) -> None:
        """Check that the connections belong to the running event loop. Raises: InvalidArgument."""
        if self._loop is not None and self._loop is not asyncio.get_running_loop():
            raise self.closed_error() if self.is_closed else wrong_loop_error(self._loop)

    async def to_any(self, seconds: float) -> Connection:
        """Return a connection to some node; raises as `to_leader` does."""
        if self._is_agreed:
            return await self._to_any(seconds)
        began = self.outside.clock.monotonic()
        found = await self._to_any(seconds)
        if found.cluster and found.is_open and not self._is_agreed:
            if self._agreement is None or self._agreement.done():
                # A wait for a silent node says nothing about how long a handshake takes.
                took = (self.outside.clock.monotonic() - began) / SECOND_US
                grace = min(GRACE_SECONDS + (0 if self._opening else took), seconds / 2)
                self._agreement = asyncio.get_running_loop().create_task(self._agree(found, grace))
                self._agreement.add_done_callback(lambda task: task.cancelled() or task.exception())
            await shielded(self._agreement)
        return found

    async def _agree(self, first: Connection, seconds: float) -> None:
        """Check that the URL's other nodes are of the first one's cluster.

        Raises: ClusterMismatch. The next call then starts over.
        """
        others = [each for each in dict.fromkeys(self._servers.addresses) if each != first.address]
        try:
            await check_agreement([self._open(each) for each in others], seconds, self._disagreed)
        except ClusterMismatch:
            self._disconnect()
            self.cluster = ClusterId(0)
            raise
        self._is_agreed = True
        if self.ledger is not None:
            self.ledger.begin(self.cluster)

    def _disagreed(self, error: ClusterMismatch) -> None:
        self._conflict = f"{error}, then make a new client"
        self._disconnect()

    def _disconnect(self) -> None:
        for connection in list(self._connections.values()):
            connection.close(goodbye=True)
        self._connections.clear()
        self._addresses.clear()

    async def _to_any(self, seconds: float) -> Connection:
        self.check_loop()
        now = self.outside.clock.monotonic()
        leaderless = [address for address, until in self._leaderless_until.items() if until > now]
        ready = [
            connection
            for address, connection in self._connections.items()
            if connection.is_open and address not in leaderless
        ]
        if ready:
            # Prefer a node that responded recently: an idle one may be paused unnoticed.
            best = next((each for each in ready if each.is_responsive), ready[0])
            self._last_used = best.address
            return best
        known = dict.fromkeys((*self._servers.addresses, *self._addresses.values()))
        candidates = [each for each in known if not self._is_avoided(each) and each not in leaderless]
        candidates = candidates or list(known)
        is_connected = any(connection.is_open for connection in self._connections.values())
        if is_connected:
            # A node that just failed a request is still better than none.
            seconds = min(seconds, self.allow_network(SLOW_SECONDS))
        elif not self.is_closed:
            self.outage.dialing(seconds)
        others = [each for each in known if each not in candidates]
        found, failures = await self._dial_first(self._shuffled(candidates), seconds, avoided=others)
        if found is None:
            found = next((each for each in self._connections.values() if each.is_open), None)
        if found is None:
            is_lost = all(self._mismatches.get(each, 0) >= MISMATCHES_MAX for each in known)
            for failure in failures:
                # While some node may come back, a foreign node at one address is only an outage.
                is_foreign = self.cluster and isinstance(failure, (ClusterMismatch, TlsError))
                if type(failure) is not ConnectionFailed and (is_lost or not is_foreign):
                    if not isinstance(failure, CredentialsExpired):
                        self.outage.end()
                    raise failure
            self.outage.unreachable()
            problem = f"no node could be reached: {'; '.join(map(str, failures))}"
            if any(map(is_certificate_date_error, failures)):
                raise CertificateExpired(problem, reason="certificate_dates")
            raise ConnectionFailed(problem + self.outage.advice)
        self._last_used = found.address
        return found

    async def find_member(self, seconds: float) -> bool:
        """Try the URL's addresses until a node names a cluster, and return whether one has.

        Requests for any node then go to members, and not to an empty node that is waiting to join.
        """
        waiting = list(dict.fromkeys(self._servers.addresses))
        while waiting and not self.cluster:
            found, _ = await self._dial_first(waiting, min(seconds, self.allow_network(SLOW_SECONDS)))
            if found is None:
                break
            waiting.remove(found.address)
        return bool(self.cluster)

    async def to_address(self, address: Address, seconds: float) -> Connection:
        """Return a connection to the node at `address` and no other; raises as `to_leader` does."""
        found, failures = await self._dial_first([address], seconds)
        if found is None:
            raise failures[0]
        return found

    async def for_long_poll(self, main: Connection, seconds: float) -> Connection:
        """Return the connection on which to send a long poll to the node of `main`. Send it without suspending."""
        if main.takes_long_poll or not main.is_open:
            return main
        if main not in self._overflows:
            dial = partial(self._log_in, main.address, lambda: None)
            self._overflows[main] = OverflowConnections(main, dial)
        return await self._overflows[main].get(seconds)

    def _overflow_connections(self) -> list[Connection]:
        return [each for overflow in self._overflows.values() for each in overflow.connections]

    def _close_overflows(self) -> None:
        """Close the overflow connections of each main connection that is closed."""
        for main in [each for each in self._overflows if not each.is_open]:
            self._overflows.pop(main).close()

    def _shuffled(self, addresses: list[Address]) -> list[Address]:
        left = list(addresses)
        return [left.pop(self.outside.entropy.below(len(left))) for _ in addresses]

    async def _dial_first(
        self, addresses: list[Address], seconds: float, *, avoided: Iterable[Address] = ()
    ) -> tuple[Connection | None, list[RaftqError]]:
        """Return the first connection that succeeds, and the errors so far.

        Addresses are dialed in order, the next one as soon as one fails or takes `SLOW_SECONDS`.
        While only silent ones are left, those that were `avoided` or have refused are dialed too.
        Otherwise one dead machine would keep the caller from the nodes that have just come back.
        """
        clock = self.outside.clock
        until = clock.monotonic() + int(min(seconds, DIAL_SECONDS) * SECOND_US)
        waiting, dials = list(addresses), dict[Address, asyncio.Task[Connection]]()
        postponed = list(avoided)  # Not dialed while the others may still respond in time.
        failures: dict[Address, RaftqError] = {}
        finished = asyncio.Event()
        is_next = True
        while waiting or dials:
            if waiting and (is_next or not dials):
                address = waiting.pop(0)
                dials[address] = self._open(address)
                dials[address].add_done_callback(lambda _: finished.set())
            pause = until - clock.monotonic()
            if pause <= 0:
                failures |= {each: ConnectionFailed(f"{each} did not respond") for each in dials}
                break
            if waiting or postponed:
                pause = min(pause, int(SLOW_SECONDS * SECOND_US))
            is_next = False
            try:
                async with asyncio.timeout(pause / SECOND_US):
                    await finished.wait()
            except TimeoutError:
                is_next = True
                if not waiting and clock.monotonic() < until:
                    waiting = [each for each in postponed if not self._is_avoided(each)]
                    postponed = [each for each in postponed if each not in waiting]
            finished.clear()
            for address in [each for each, opening in dials.items() if opening.done()]:
                opening = dials.pop(address)
                if opening.cancelled():
                    raise closed_error()
                try:
                    return opening.result(), list(failures.values())
                except RaftqError as error:
                    failures[address] = error
                    is_next = True
                    # A refused login would only be refused again.
                    if type(error) is ConnectionFailed:
                        postponed.append(address)
        return None, list(failures.values())

    def _open(self, address: Address) -> asyncio.Task[Connection]:
        """Return the task that dials the address. It is shared, so callers must not cancel it."""
        if self.is_closed:
            raise self.closed_error()
        if self._conflict is not None:
            raise ClusterMismatch(self._conflict)
        opening = self._opening.get(address)
        if opening is None:
            if self._loop is None:
                self._loop = asyncio.get_running_loop()
                self.on_first_use()
            opening = self._loop.create_task(self._connect(address))
            self._opening[address] = opening
            opening.add_done_callback(lambda task: self._opened(address, task))
        return opening

    def _opened(self, address: Address, task: asyncio.Task[Connection]) -> None:
        self._opening.pop(address, None)
        if not task.cancelled():
            task.exception()  # Mark it as retrieved, in case no caller is waiting.

    @property
    def client_name(self) -> str:
        """The name by which the nodes list this client; empty if they know only its address."""
        process = process_of(self.outside)
        if self._hello.name is not None or process is None:
            return self._hello.name or ""
        return describe_process(program=process.program(), host=process.host(), pid=process.pid())

    async def _log_in(self, address: Address, on_lost: Callable[[], None]) -> Connection:
        """Open a new connection. Raises: RaftqError."""
        is_new = not self._is_agreed

        async def connect(user: str | None, secret: str | None) -> Connection:
            hello = self._hello._replace(user=user)
            if (process := process_of(self.outside)) is not None:
                hello = hello._replace(host=process.host(), pid=process.pid(), program=process.program())
            return await open_connection(
                self._network,
                address,
                hello,
                on_lost,
                lambda cluster: self._pin(address, cluster, is_new=is_new),
                secret,
                self.timeouts,
            )

        if self._logins is None:
            connection = await connect(self._servers.user, self._servers.secret)
        else:
            connection = await self._logins.log_in(connect)
        if self.is_closed:  # The application's credentials function can swallow a cancellation.
            connection.abort()
            raise self.closed_error()
        self._last_serial += 1
        connection.serial = self._last_serial
        return connection

    async def _connect(self, address: Address) -> Connection:
        known = self._connections.get(address)
        if known is not None and known.is_open:
            return known
        mismatches = self._mismatches.pop(address, 0)
        try:
            connection = await self._log_in(address, partial(self._lost, address))
        except RaftqError as error:
            if isinstance(error, (ClusterMismatch, TlsError)) and not is_certificate_date_error(error):
                self._mismatches[address] = mismatches + 1
            if isinstance(error, AuthenticationFailed):
                self.on_login_refused()
            if isinstance(error, CredentialsExpired):
                self.outage.login_expired(error)
            self._avoid(address, AVOID_US)
            raise
        self.outage.end()
        self._avoid_until.pop(address, None)
        self._connections[address] = connection
        connection.on_alert = self._probe  # An alert is a ping from the node.
        connection.on_pong = self._discovery.confirm  # A pong has a checksum of the routes.
        connection.on_slow_download = self.on_slow_download
        # Prefer the address that worked to an advertised one, which may be behind a firewall.
        self._addresses[connection.node] = address
        self._discovery.connected(self.outside.clock.monotonic())
        return connection

    def _pin(self, address: Address, cluster: ClusterId, *, is_new: bool) -> None:
        """Pin the first cluster id that a node names, and refuse nodes of any other cluster, or of none.

        Raises: ClusterMismatch, ConnectionFailed.
        """
        if cluster == self.cluster:
            return
        if not cluster:
            raise ConnectionFailed(f"the node at {address} has not joined a cluster yet")
        if self.cluster and is_new:
            raise ClusterMismatch(
                f"the nodes in the URL belong to different clusters: {address} to {cluster:032x}, "
                f"another to {self.cluster:032x}. Correct the URL, or replace the node that lost "
                "its data"
            )
        if self.cluster:
            raise ClusterMismatch(
                f"{address} belongs to cluster {cluster:032x}, but this client is connected to cluster "
                f"{self.cluster:032x}; if the cluster was recreated or recovered, make a new client "
                "or restart the program"
            )
        self.cluster = cluster
        for unverified in list(self._connections.values()):
            self._drain(unverified)

    def _drain(self, connection: Connection) -> None:
        """Send nothing more over it, and close it after its last response."""
        if self._connections.get(connection.address) is connection:
            del self._connections[connection.address]
            connection.close_when_idle = True
            self._draining = [each for each in (*self._draining, connection) if each.is_open]

    def _probe(self) -> None:
        self._discovery.invalidate()  # The next poll finds out if an idle connection's node is the silent one.
        for connection in (*self._connections.values(), *self._overflow_connections()):
            connection.probe()

    def _lost(self, address: Address) -> None:
        self._close_overflows()
        connection = self._connections.get(address)
        if connection is not None and not connection.is_open:
            del self._connections[address]
            self.epoch = object()
            if connection.has_timed_out:
                # It may still accept connections without responding on them.
                self._avoid(address, AVOID_US)
            self._discovery.invalidate()
            self._node_lost(connection.node)
            self.on_connection_lost()

    def _avoid(self, address: Address, micros: int) -> None:
        until = self.outside.clock.monotonic() + micros
        self._avoid_until[address] = max(until, self._avoid_until.get(address, 0))

    def _is_avoided(self, address: Address) -> bool:
        return self._avoid_until.get(address, 0) > self.outside.clock.monotonic()

    def _mark_leaderless(self, address: Address | None) -> None:
        """Make `to_any` avoid a node briefly, because it could not serve a request."""
        if address is not None:
            self._leaderless_until[address] = self.outside.clock.monotonic() + LEADERLESS_US

    async def close(self, *, goodbye: bool = True) -> None:
        """Close all connections. With `goodbye`, the nodes requeue this client's messages at once."""
        self.is_closed = True
        self.outage.end()
        self._discovery.stop()
        for opening in list(self._opening.values()):
            opening.cancel()
        for connection in (*self._connections.values(), *self._draining):
            connection.close(goodbye=goodbye)
        self._connections.clear()
        self._close_overflows()
        # Yield once, so that the goodbyes are written before the loop may be closed.
        await asyncio.sleep(0)

    def drop_after_fork(self) -> None:
        """In a forked child: refuse all calls, and leave the connections to the parent."""
        self.is_closed, self.closed_error = True, forked_error
        for connection in (*self._connections.values(), *self._draining, *self._overflow_connections()):
            connection.drop_after_fork()
