"""Which node leads what, and the connections to the nodes.

What is known comes from the metadata of any node and is a guess: every node forwards what it does
not lead, so a wrong guess costs a hop and never an error. Its reply says that it was passed on, and who
leads is asked anew. A node that redirects says whom it believes in; a connection that breaks takes its
node's leaderships along.

Rules:

1. One connection per address, opened once however many ask for it. Nobody waits for one beyond the
   time of his call, nor for a silent node while another one may answer.
2. An address that refused, or could not help, is left alone for a moment, if there is another one.
3. Metadata is asked for when something is not known or turned out wrong, by one asker at a time,
   and not more often than every `REFRESH_PAUSE_US`.
4. Queue, group and session ids are valid in one cluster only. The first cluster id seen is pinned,
   and no id is learned or sent over a connection whose handshake named another, or none.
5. The first request waits until the other nodes in the URL have had a chance to disagree.
"""

import asyncio
from collections.abc import Callable, Coroutine
from contextlib import suppress
from typing import Any, Final, TypeVar

from raftq.client.agreement import GRACE_SECONDS, check_agreement
from raftq.client.connection import Connection, open_connection
from raftq.client.credentials import Logins
from raftq.client.encryption import Keyring, Keys
from raftq.client.ledger import LedgerWriter
from raftq.client.ports import SECOND_US, Outside
from raftq.client.queue_info import QueueInfo, queue_info
from raftq.client.retry import Patience
from raftq.client.tls import is_lapse, network_for
from raftq.client.url import Address, Servers
from raftq.env import Network
from raftq.env.network import is_wildcard
from raftq.errors import (
    CertificateExpired,
    ClusterMismatch,
    ConnectionFailed,
    InvalidArgument,
    ProtocolError,
    QueueFull,
    QueueNotFound,
    RaftqError,
    Throttled,
    TlsError,
)
from raftq.ids import ClusterId, GroupId
from raftq.wire.control import check_queue_name
from raftq.wire.errors import Moved, NotLeader, WireError
from raftq.wire.handshake import DETOURS, GROWTH, VERSIONS, Hello

Result = TypeVar("Result")

REFRESH_PAUSE_US: Final = 50_000
REFRESH_SECONDS: Final = 1.0
SLOW_SECONDS: Final = 0.5
"""A node that has not answered a greeting by then may be paused: another one is asked as well."""

DETOUR_SECONDS: Final = 0.3
"""By then the group has a new leader, mostly."""

DETOUR_SECONDS_MAX: Final = 30.0
"""Where there is no other way, it is not looked for all the time."""

AVOID_US: Final = 1_000_000
AVOID_SILENT_US: Final = 30_000_000
"""To wait for a node that says nothing costs `SLOW_SECONDS`; others pass requests on to it meanwhile."""

CLUELESS_US: Final = 500_000

QUEUE_CACHE_US: Final = 2_000_000
"""Using an older cache entry refreshes it in the background."""

DISCOVERY_SECONDS: Final = 5.0
"""How often a connected client asks for the nodes, so that it outlives all those in its URL."""

MISMATCHES_MAX: Final = 3
"""Dials in a row before an address counts as lost: a name may lead to several machines."""


class Leaders:
    """The leader of each group, as far as the client knows; "" means unknown.

    Reports from an earlier term are ignored. A node without a replica of the group reports a guess,
    with term 0, which never replaces a known leader.
    """

    def __init__(self) -> None:
        self._nodes: dict[GroupId, str] = {}
        self._terms: dict[GroupId, int] = {}

    def __contains__(self, group: GroupId) -> bool:
        return group in self._nodes

    def of(self, group: GroupId) -> str:
        return self._nodes.get(group, "")

    def told(self, group: GroupId, leader: str | None, term: int) -> None:
        """What a node's metadata say."""
        if not term:
            if leader is not None:
                self._nodes.setdefault(group, leader)
        elif term >= self._terms.get(group, 0):
            self._terms[group] = term
            if leader is None:
                self.forget(group)
            else:
                self._nodes[group] = leader

    def redirected(self, group: GroupId, leader: str) -> None:
        """A node that was asked for the group names another one."""
        self._nodes[group] = leader

    def forget(self, group: GroupId) -> str:
        """It leads no more, or cannot be reached; who that was."""
        return self._nodes.pop(group, "")

    def lost(self, node: str) -> None:
        """The connection to the node broke."""
        for group in [group for group, leader in self._nodes.items() if leader == node]:
            del self._nodes[group]
            self._terms.pop(group, None)


class Router:
    """Connections and cached metadata of one client, and its keys to what is encrypted."""

    def __init__(
        self,
        outside: Outside,
        servers: Servers,
        name: str,
        keys: Keys | None = None,
        *,
        network: Network | None = None,
        ledger: LedgerWriter | None = None,
    ) -> None:
        self.outside = outside
        self._network = network or network_for(outside.network, servers)
        self.ledger = ledger
        self.keyring = Keyring(keys, outside.entropy)
        self.is_closed = False
        self.closed_error = closed_error
        """Makes the error for a call after the router was closed."""
        self.on_first_use: Callable[[], None] = lambda: None
        self.cluster = ClusterId(0)
        """The pinned cluster id; 0 until a node has named one."""
        self._agreement: asyncio.Task[None] | None = None
        self._is_agreed = False
        self._conflict: str | None = None
        """Why the client refuses to go on: a node in its URL disagreed too late."""
        self._mismatches: dict[Address, int] = {}
        self._draining: list[Connection] = []
        self._queues_checked: dict[str, int] = {}
        self._loop: asyncio.AbstractEventLoop | None = None
        """The one that the connections belong to, once there was any."""
        self._servers = servers = servers.with_login()
        self._hello = Hello(VERSIONS, (DETOURS, GROWTH), name, servers.user, servers.act_as)
        self._logins = (
            None
            if servers.provider is None
            else Logins(servers.provider, servers.user, outside.clock)
        )
        self._connections: dict[Address, Connection] = {}
        self._opening: dict[Address, asyncio.Task[Connection]] = {}
        self._avoid_until: dict[Address, int] = {}
        self._clueless_until: dict[Address, int] = {}
        """Nodes that knew of no leader or could not reach one: cut off, perhaps, while others go on."""
        self._asked: Address | None = None
        """Whom a request for any node went to last."""
        self._addresses: dict[str, Address] = {}
        self._leaders = Leaders()
        self.dead_groups: frozenset[GroupId] = frozenset()
        """Groups that cannot elect a leader, according to the latest metadata."""
        self._queues: dict[str, QueueInfo] = {}
        self._refreshing: asyncio.Task[None] | None = None
        self._refreshed_at: int | None = None
        self._detours: dict[GroupId, None] = {}
        self._detour_seconds = DETOUR_SECONDS
        self._straightening: asyncio.TimerHandle | None = None
        self._discovery: asyncio.TimerHandle | None = None
        self._looking: dict[asyncio.Task[None], None] = {}

    # --- Connections -------------------------------------------------------------------------

    @property
    def is_used(self) -> bool:
        """Whether it is bound to an event loop."""
        return self._loop is not None

    def check_loop(self) -> None:
        """Raises: InvalidArgument if the connections belong to another event loop."""
        if self._loop is not None and self._loop is not asyncio.get_running_loop():
            raise self.closed_error() if self.is_closed else wrong_loop_error(self._loop)

    def open_to(self, group: GroupId) -> Connection | None:
        """The open connection to the group's leader, if both are known."""
        self.check_loop()
        address = self._addresses.get(self._leaders.of(group))
        connection = None if address is None else self._connections.get(address)
        return connection if connection is not None and connection.is_open else None

    async def to_leader(self, group: GroupId, seconds: float) -> Connection:
        """A connection to the group's leader, or to any node if that is not to be had in time.

        Raises: ConnectionFailed (not_applied), and what a handshake is refused with.
        """
        connection = self.open_to(group)
        if connection is not None:
            return connection
        until = self.outside.clock.monotonic() + int(seconds * SECOND_US)
        if group not in self._leaders:
            await self._refresh(min(seconds, REFRESH_SECONDS))
        address = self._addresses.get(self._leaders.of(group))
        if address is not None and not self._is_avoided(address):
            found, _ = await self._first_to_answer([address], min(seconds, SLOW_SECONDS))
            if found is not None:
                return found
            if address in self._opening:
                self._avoid(address, AVOID_SILENT_US)
            self._leaders.forget(group)
        left = max(until - self.outside.clock.monotonic(), 0) / SECOND_US
        found = await self.to_any(left)
        self.end_detour_later(group)
        return found

    def end_detour_later(self, group: GroupId) -> None:
        """What goes by another node than the leader's goes straight again soon: see `open_to`."""
        self._detours[group] = None
        if self._straightening is None:
            loop = asyncio.get_running_loop()
            self._straightening = loop.call_later(self._detour_seconds, self._straighten)

    def _straighten(self) -> None:
        self._straightening = None
        detours, self._detours = self._detours, {}

        async def look() -> None:
            known = [self._leaders.of(group) for group in detours]
            # Who passes requests on knows best where they go.
            for connection in dict.fromkeys(self.open_to(group) for group in detours):
                await self._ask(connection)
            is_news = known != [self._leaders.of(group) for group in detours]
            more = min(2 * self._detour_seconds, DETOUR_SECONDS_MAX)
            self._detour_seconds = DETOUR_SECONDS if is_news else more
            for group in detours:
                address = self._addresses.get(self._leaders.of(group))
                is_open = self.open_to(group) is not None or self.is_closed
                if not is_open and address is not None and not self._is_avoided(address):
                    self._open(address)

        self._look(look())

    async def to_any(self, seconds: float) -> Connection:
        """A connection to some node; raises as `to_leader` does."""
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
            await asyncio.shield(self._agreement)
        return found

    async def _agree(self, first: Connection, seconds: float) -> None:
        """Raises: ClusterMismatch; the next call then begins anew."""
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
        clueless = [address for address, until in self._clueless_until.items() if until > now]
        ready = [
            connection
            for address, connection in self._connections.items()
            if connection.is_open and address not in clueless
        ]
        if ready:
            # One that nothing was asked of for a while may be paused, and nobody has noticed.
            best = next((each for each in ready if each.is_lively), ready[0])
            self._asked = best.address
            return best
        known = dict.fromkeys((*self._servers.addresses, *self._addresses.values()))
        candidates = [each for each in known if not self._is_avoided(each) and each not in clueless]
        candidates = candidates or list(known)
        is_connected = any(connection.is_open for connection in self._connections.values())
        if is_connected:
            # One that could not help a moment ago is better than none.
            seconds = min(seconds, SLOW_SECONDS)
        found, failures = await self._first_to_answer(self._shuffled(candidates), seconds)
        if found is None:
            found = next((each for each in self._connections.values() if each.is_open), None)
        if found is None:
            is_lost = all(self._mismatches.get(each, 0) >= MISMATCHES_MAX for each in known)
            for failure in failures:
                # While a node may come back, a stranger at another's address is only an outage.
                is_stranger = self.cluster and isinstance(failure, ClusterMismatch | TlsError)
                if type(failure) is not ConnectionFailed and (is_lost or not is_stranger):
                    raise failure
            kind = CertificateExpired if any(map(is_lapse, failures)) else ConnectionFailed
            raise kind(f"no node could be reached: {'; '.join(map(str, failures))}")
        self._asked = found.address
        return found

    async def find_member(self, seconds: float) -> bool:
        """Try the URL's addresses until a node names a cluster; whether one has.

        Requests for any node then go to members, and not to an empty node that waits for its place.
        """
        waiting = list(dict.fromkeys(self._servers.addresses))
        while waiting and not self.cluster:
            found, _ = await self._first_to_answer(waiting, min(seconds, SLOW_SECONDS))
            if found is None:
                break
            waiting.remove(found.address)
        return bool(self.cluster)

    async def to_address(self, address: Address, seconds: float) -> Connection:
        """A connection to the node at `address` and no other; raises as `to_leader` does."""
        found, failures = await self._first_to_answer([address], seconds)
        if found is None:
            raise failures[0]
        return found

    def _shuffled(self, addresses: list[Address]) -> list[Address]:
        left = list(addresses)
        return [left.pop(self.outside.entropy.below(len(left))) for _ in addresses]

    async def _first_to_answer(
        self, addresses: list[Address], seconds: float
    ) -> tuple[Connection | None, list[RaftqError]]:
        """The first that answers, or why none did. One is asked after the other, the next one also
        when one is slow: a node may be silent for ever.
        """
        clock = self.outside.clock
        until = clock.monotonic() + int(seconds * SECOND_US)
        waiting, asked = list(addresses), dict[Address, asyncio.Task[Connection]]()
        failures: list[RaftqError] = []
        news = asyncio.Event()
        is_next = True
        while waiting or asked:
            if waiting and (is_next or not asked):
                address = waiting.pop(0)
                asked[address] = self._open(address)
                asked[address].add_done_callback(lambda _: news.set())
            pause = until - clock.monotonic()
            if pause <= 0:
                failures += [ConnectionFailed(f"{each} did not answer") for each in asked]
                break
            if waiting:
                pause = min(pause, int(SLOW_SECONDS * SECOND_US))
            is_next = False
            try:
                async with asyncio.timeout(pause / SECOND_US):
                    await news.wait()
            except TimeoutError:
                is_next = True
            news.clear()
            for address in [each for each, opening in asked.items() if opening.done()]:
                opening = asked.pop(address)
                if opening.cancelled():
                    raise closed_error()
                try:
                    return opening.result(), failures
                except RaftqError as error:
                    failures.append(error)
                    is_next = True
        return None, failures

    def _open(self, address: Address) -> asyncio.Task[Connection]:
        """A connection being made: a task that is shared, so nobody may cancel it."""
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
            task.exception()  # Whoever waited has it; nobody may have.

    async def _connect(self, address: Address) -> Connection:
        known = self._connections.get(address)
        if known is not None and known.is_open:
            return known
        mismatches, is_new = self._mismatches.pop(address, 0), not self._is_agreed

        async def connect(user: str | None, secret: str | None) -> Connection:
            return await open_connection(
                self._network,
                address,
                self._hello._replace(user=user),
                lambda: self._lost(address),
                lambda cluster: self._pin(address, cluster, is_new=is_new),
                secret,
            )

        try:
            if self._logins is None:
                connection = await connect(self._servers.user, self._servers.secret)
            else:
                connection = await self._logins.log_in(connect)
        except RaftqError as error:
            if isinstance(error, ClusterMismatch | TlsError) and not is_lapse(error):
                self._mismatches[address] = mismatches + 1
            self._avoid(address, AVOID_US)
            raise
        self._avoid_until.pop(address, None)
        self._connections[address] = connection
        # The address that answered is better than an announced one, which may lie behind a wall.
        self._addresses[connection.node] = address
        if self._discovery is None:
            self._discover_later()
        return connection

    async def learn_nodes(self, seconds: float) -> None:
        """Learn every member's address now. Raises: RaftqError."""
        self._learn(await self.call({"do": "metadata", "fresh": True}, seconds))

    def _discover_later(self) -> None:
        self._discovery = asyncio.get_running_loop().call_later(DISCOVERY_SECONDS, self._discover)

    def _discover(self) -> None:
        if not self.is_closed:
            self._look(self._ask(None))
            self._discover_later()

    def _pin(self, address: Address, cluster: ClusterId, *, is_new: bool) -> None:
        """Raises: ClusterMismatch, ConnectionFailed if the node is not of this client's cluster."""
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
                f"{self.cluster:032x}; if the cluster was recreated or recovered, make a new client"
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

    async def _control(
        self, connection: Connection, request: dict[str, Any], seconds: float
    ) -> dict[str, Any]:
        reply = await connection.control(request, seconds)
        if not connection.cluster and request["do"] != "status":
            # The node has joined a cluster since the handshake; the next handshake names it.
            self._drain(connection)
            if request["do"] == "metadata":
                raise ConnectionFailed(f"the node at {connection.address} is still starting")
        return reply

    def _lost(self, address: Address) -> None:
        connection = self._connections.get(address)
        if connection is not None and not connection.is_open:
            del self._connections[address]
            if connection.has_fallen_silent:
                # It may still accept connections, and say nothing there either.
                self._avoid(address, AVOID_US)
            self._leaders.lost(connection.node)

    def _avoid(self, address: Address, micros: int) -> None:
        until = self.outside.clock.monotonic() + micros
        self._avoid_until[address] = max(until, self._avoid_until.get(address, 0))

    def _is_avoided(self, address: Address) -> bool:
        return self._avoid_until.get(address, 0) > self.outside.clock.monotonic()

    async def close(self, *, goodbye: bool = True) -> None:
        """End all connections, and say that this is on purpose."""
        self.is_closed = True
        if self._straightening is not None:
            self._straightening.cancel()
        if self._discovery is not None:
            self._discovery.cancel()
        for looking in list(self._looking):
            looking.cancel()
        for opening in list(self._opening.values()):
            opening.cancel()
        for connection in (*self._connections.values(), *self._draining):
            connection.close(goodbye=goodbye)
        self._connections.clear()
        # One pass of the loop, so that the goodbyes leave before it may be closed.
        await asyncio.sleep(0)

    def release_after_fork(self) -> None:
        """In a forked child: refuse all calls, and leave the connections to the parent."""
        self.is_closed, self.closed_error = True, forked_error
        for connection in (*self._connections.values(), *self._draining):
            connection.release_after_fork()

    # --- Metadata ----------------------------------------------------------------------------

    def heard(self, group: GroupId, error: WireError) -> None:
        """A request to the group failed: what that says about its leader."""
        if isinstance(error, NotLeader):
            if error.leader is not None:
                self._leaders.redirected(group, error.leader)
            else:
                # Whoever was taken for the leader has answered, or else the one asked as any node.
                leader = self._leaders.forget(group)
                self._leave_alone(self._addresses.get(leader, self._asked))
        elif isinstance(error, Moved):
            self._queues.clear()
        elif error.retriable and not isinstance(error, QueueFull | Throttled):
            # A full queue or a spent quota says nothing against the leader.
            self._leaders.forget(group)

    def _leave_alone(self, address: Address | None) -> None:
        """That node could not help: another one may."""
        if address is not None:
            self._clueless_until[address] = self.outside.clock.monotonic() + CLUELESS_US

    def forget(self, queue: str) -> None:
        """What was known of the queue turned out wrong."""
        self._queues.pop(queue, None)
        self._queues_checked.pop(queue, None)

    def known(self, queue: str) -> QueueInfo | None:
        return self._queues.get(queue)

    def look_again(self, queue: str) -> None:
        """Refresh a cached queue in the background."""
        known = self._queues.get(queue)
        self._queues_checked[queue] = self.outside.clock.monotonic()

        self._look(self._refresh_queue(queue, known, REFRESH_SECONDS))

    async def _refresh_queue(self, name: str, known: QueueInfo | None, seconds: float) -> None:
        with suppress(RaftqError):  # The cached entry stays; a request with it tells what is wrong.
            reply = await self.call({"do": "metadata", "queue": name}, seconds)
            # Meanwhile it may have been deleted: a node that lags does not know that yet.
            if self._queues.get(name) is known:
                self._learn(reply)

    def _look(self, look: Coroutine[Any, Any, None]) -> None:
        """In the background, as long as the client is open."""
        task = asyncio.get_running_loop().create_task(look)
        self._looking[task] = None
        task.add_done_callback(lambda _: self._looking.pop(task, None))

    async def queue(self, name: str, seconds: float, *, refresh: bool = False) -> QueueInfo:
        """What is known of a queue, asked for if need be.

        `refresh` checks a cached entry first, for a caller that keeps the result: the queue may have
        been deleted and created again.

        Raises: QueueNotFound, InvalidQueueName, and what `call` raises.
        """
        self.check_loop()
        if refresh and name in self._queues:
            await self._refresh_queue(name, self._queues[name], min(seconds, REFRESH_SECONDS))
        known = self._queues.get(name)
        if known is not None:
            if self.outside.clock.monotonic() - self._queues_checked.get(name, 0) > QUEUE_CACHE_US:
                self.look_again(name)
            return known
        check_queue_name(name)
        reply = await self.call({"do": "metadata", "queue": name}, seconds)
        self._learn(reply)
        known = self._queues.get(name)
        if known is None:
            raise QueueNotFound(f"queue {name!r} does not exist; create it first")
        return known

    async def call(
        self, request: dict[str, Any], seconds: float, *, group: GroupId | None = None
    ) -> dict[str, Any]:
        """One CONTROL operation, tried until it is answered.

        Raises: RaftqError.
        """

        async def attempt(patience: Patience) -> dict[str, Any]:
            seconds = patience.attempt()
            connection = await (
                self.to_any(seconds) if group is None else self.to_leader(group, seconds)
            )
            return await self._control(connection, request, patience.attempt())

        return await self.until_answered(attempt, seconds, group=group)

    async def until_answered(
        self,
        attempt: Callable[[Patience], Coroutine[Any, Any, Result]],
        seconds: float,
        *,
        group: GroupId | None = None,
    ) -> Result:
        """Repeat an attempt that may be repeated, until it succeeds or the time is over."""
        patience = Patience(self.outside, seconds)
        while True:
            try:
                return await attempt(patience)
            except (RaftqError, NotLeader, Moved) as error:
                if group is not None:
                    self.heard(group, error)
                elif not isinstance(error, RaftqError) or error.retriable:
                    self._leave_alone(self._asked)
                await patience.after(error)

    async def _refresh(self, seconds: float) -> None:
        """Learn who leads, unless that was asked a moment ago."""
        now = self.outside.clock.monotonic()
        if self._refreshed_at is not None and now - self._refreshed_at < REFRESH_PAUSE_US:
            return
        if self._refreshing is None or self._refreshing.done():
            self._refreshed_at = now
            self._refreshing = asyncio.get_running_loop().create_task(self._ask(None))
        try:
            async with asyncio.timeout(seconds):
                await asyncio.shield(self._refreshing)
        except TimeoutError:
            pass  # A guess is missing, as below.

    async def _ask(self, connection: Connection | None) -> None:
        """Learn what that node knows, or any."""
        try:
            asked = connection or await self.to_any(REFRESH_SECONDS)
            self._learn(await self._control(asked, {"do": "metadata"}, REFRESH_SECONDS))
        except (RaftqError, NotLeader, Moved):
            self._leave_alone(self._asked if connection is None else connection.address)
            # A guess is missing: the request itself goes to any node, which forwards it.

    def _learn(self, reply: dict[str, Any]) -> None:
        try:
            for node in reply["nodes"]:
                address = Address(node["host"], node["port"])
                is_connected = self._addresses.get(node["name"]) in self._connections
                if not is_connected and not is_wildcard(address.host):
                    self._addresses[node["name"]] = address
            for group in reply["groups"]:
                self._leaders.told(group["group"], group["leader"], group["term"])
            self.dead_groups = frozenset(
                each["group"] for each in reply["groups"] if each.get("dead")
            )
            for queue in reply["queues"]:
                info = queue_info(queue)
                self._queues[info.name] = info
                self._queues_checked[info.name] = self.outside.clock.monotonic()
        except (KeyError, TypeError) as error:
            raise ProtocolError(f"malformed metadata: {error}") from error


def closed_error() -> InvalidArgument:
    """Who goes on using a client that is closed hears it at once: no other attempt will help."""
    return InvalidArgument("this client is closed; create a new one")


def forked_error() -> InvalidArgument:
    return InvalidArgument(
        "this producer, consumer, reader, transaction or message belongs to the parent process; "
        "the client works after a fork, so get a new one from it"
    )


def wrong_loop_error(own: asyncio.AbstractEventLoop) -> InvalidArgument:
    if not own.is_running():
        return ended_loop_error()
    return InvalidArgument(
        "this object belongs to the event loop of another thread or process: make one AsyncClient "
        "for each loop, or share a blocking raftq.Client between threads"
    )


def ended_loop_error() -> InvalidArgument:
    return InvalidArgument(
        "this client belongs to an event loop that has ended; create one inside each asyncio.run()"
    )
