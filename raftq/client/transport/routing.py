"""Routes a client's requests to the leaders of Raft groups, and caches the metadata that this needs.

The cache is only a guess. Every node forwards what it does not lead, so a wrong guess costs a hop and
never an error: the response is marked as forwarded, and the client refreshes its leaders. A redirect names
another leader, and a broken connection drops its node's leaderships.

Metadata is requested when something is unknown or turned out wrong, by one caller at a time, and at most
once per `REFRESH_PAUSE_US`. A queue's *placement*, the versioned assignment of its partitions to groups, never
goes back to an older one that a lagging node reports.

Sends, receives, acks and reads name their queue only by its id, and after a restore of the nodes' directories
another queue can have that id. Such a restore ends every connection. So an id may be sent over a connection only
if a lookup has found it under the queue's name since that connection was opened: see `check_queue`.
"""

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Iterable
from contextlib import suppress
from functools import partial
from typing import Any, Final, NamedTuple, TypeVar, cast

from raftq.base.addresses import Address
from raftq.base.backoff import Backoff
from raftq.base.coalescing import SingleFlight
from raftq.base.env import Network
from raftq.base.env.network import is_wildcard
from raftq.base.ids import GroupId, QueueId
from raftq.base.limits import LOWEST_LIVE_LEVEL
from raftq.base.task_groups import cancel_all, shielded, start_task, together
from raftq.base.wire import operations as ops
from raftq.base.wire.errors import Moved, NotLeader, WireError
from raftq.base.wire.names import check_queue_name
from raftq.client.encryption import Keyring, Keys, Seal
from raftq.client.environment import SECOND_US, Outside
from raftq.client.ledger import LedgerWriter
from raftq.client.transport.connection import Connection
from raftq.client.transport.connection_pool import SLOW_SECONDS, ConnectionPool
from raftq.client.transport.retry import RetryDeadline
from raftq.client.transport.router_cache import KeptLeases, LeaderCache, QueueInfo, SubscriptionList, queue_info
from raftq.client.transport.url import Servers
from raftq.client.transport.write_admission import AdmissionRequester, is_overload
from raftq.errors import (
    ConnectionFailed,
    ProtocolError,
    QueueFull,
    QueueNotFound,
    RaftqError,
    Throttled,
    UnsupportedVersion,
)

Result = TypeVar("Result")

REFRESH_PAUSE_US: Final = 50_000
REFRESH_SECONDS: Final = 1.0

LEADER_LOOKUP_SECONDS: Final = Backoff(first=0.3, limit=30.0)
"""How long after a forwarded request the leader is looked up again; most elections are over by then.
The pause doubles while lookups find no other leader."""

AVOID_SILENT_US: Final = 30_000_000
"""Each wait for a silent leader costs `SLOW_SECONDS`, so other nodes forward to it for this long."""

QUEUE_CACHE_US: Final = 2_000_000
"""Using an older cache entry refreshes it in the background."""

NO_CONFIRMATION_US: Final = 3_000_000
"""After no node could confirm its metadata, the first response is accepted for this long."""

Send = Callable[[ops.Call[ops.Reply]], Awaitable[ops.Reply]]


class _SeenQueue(NamedTuple):
    """What the last lookup of a name has found."""

    info: QueueInfo
    serial: int
    """The connections up to this one were open before the lookup was sent."""


class Router(ConnectionPool):
    """The connections, cached metadata and encryption keys of one client."""

    def __init__(
        self,
        outside: Outside,
        servers: Servers,
        name: str,
        keys: Keys | None = None,
        *,
        network: Network | None = None,
        ledger: LedgerWriter | None = None,
        client_name: str | None = None,
    ) -> None:
        super().__init__(outside, servers, name, network, ledger, client_name)
        self.keyring = Keyring(keys, outside.entropy)
        self._leaders = LeaderCache(self.timeouts.replaced)
        # Responses to SQS-style receives, for a retry with the same request id.
        self.kept_leases = KeptLeases(outside.clock)
        self.subscription_lists: dict[QueueId, SubscriptionList] = {}
        # Asks an overloaded leader to promise capacity before a large write is uploaded.
        self.admission = AdmissionRequester(outside.clock)
        self.dead_groups: frozenset[GroupId] = frozenset()
        """Groups that cannot elect a leader, according to the latest metadata."""
        self._queues: dict[str, QueueInfo] = {}
        self._seen: dict[str, _SeenQueue] = {}
        self._queue_checks = SingleFlight[None]()
        self._refreshing: asyncio.Task[None] | None = None
        self._refreshed_at: int | None = None
        self._forwarded: dict[GroupId, None] = {}
        self._unchanged_lookups = 0
        self._lookup_timer: asyncio.TimerHandle | None = None
        self._lookups: dict[asyncio.Task[Any], None] = {}
        self._queue_lookups = SingleFlight[QueueInfo]()
        self._joinable: dict[str, float] = {}
        """By queue, the rounded timeout of a lookup in flight whose result may stand for a cache entry."""
        self._queue_versions: dict[str, int] = {}
        """The metadata version of each cache entry."""
        self._no_confirmation_until = 0
        self._queues_checked: dict[str, int] = {}
        self.queue_observers: dict[Callable[[QueueInfo], None], None] = {}
        """Called with the metadata of a queue that is new to the cache, or has other options."""
        self.on_new_queue: Callable[[tuple[str, QueueId]], None] = lambda _: None
        self._moved: dict[str, QueueInfo] = {}
        """The newest metadata of each queue whose partitions have moved. It outlives the cache."""
        self.skipped_ranges: dict[QueueId, dict[int, list[tuple[int, int]]]] = {}
        """By queue and partition, the offsets that failovers to a standby have skipped, as far as nodes have said."""
        self.placed_together: dict[frozenset[tuple[QueueId, int]], bool] = {}
        """The sets of queue placements that transactions looked up, oldest first, and whether they were confirmed."""

    def _node_lost(self, node: str) -> None:
        self._leaders.lost(node)

    async def close(self, *, goodbye: bool = True) -> None:
        for pending in (self._lookup_timer, *self._lookups):
            if pending is not None:
                pending.cancel()
        await super().close(goodbye=goodbye)

    def open_to(self, group: GroupId) -> Connection | None:
        """Return the open connection to the group's leader, if both are known."""
        self.check_loop()
        address = self._addresses.get(self._leaders.of(group))
        connection = None if address is None else self._connections.get(address)
        return connection if connection is not None and connection.is_open else None

    async def to_leader(self, group: GroupId, seconds: float) -> Connection:
        """Return a connection to the group's leader, or to any node if the leader is not reached in
        time.

        Raises: ConnectionFailed (not_applied), or the node's handshake error.
        """
        connection = self.open_to(group)
        if connection is not None:
            return connection
        until = self.outside.clock.monotonic() + int(seconds * SECOND_US)
        if group not in self._leaders:
            await self._refresh(min(seconds, self.allow_network(REFRESH_SECONDS)))
        address = self._addresses.get(self._leaders.of(group))
        if address is not None and not self._is_avoided(address):
            found, _ = await self._dial_first([address], min(seconds, self.allow_network(SLOW_SECONDS)))
            if found is not None:
                return found
            if address in self._opening:
                self._avoid(address, AVOID_SILENT_US)
            self._leaders.forget(group)
            self._discovery.invalidate()
        left = max(until - self.outside.clock.monotonic(), 0) / SECOND_US
        found = await self.to_any(left)
        self.find_leader_later(group)
        return found

    def find_leader_later(self, group: GroupId) -> None:
        """After a forwarded request: look up the group's leader soon, and connect to it directly."""
        self._forwarded[group] = None
        if self._lookup_timer is None:
            pause = LEADER_LOOKUP_SECONDS.pause(self._unchanged_lookups)
            self._lookup_timer = asyncio.get_running_loop().call_later(pause, self._find_leaders)

    def _find_leaders(self) -> None:
        self._lookup_timer = None
        forwarded, self._forwarded = self._forwarded, {}

        async def lookup() -> None:
            known = [self._leaders.of(group) for group in forwarded]
            # The node that forwarded the request knows the leader.
            for connection in dict.fromkeys(self.open_to(group) for group in forwarded):
                await self._fetch_metadata(connection)
            has_changed = known != [self._leaders.of(group) for group in forwarded]
            self._unchanged_lookups = 0 if has_changed else self._unchanged_lookups + 1
            for group in forwarded:
                address = self._addresses.get(self._leaders.of(group))
                is_open = self.open_to(group) is not None or self.is_closed
                if not is_open and address is not None and not self._is_avoided(address):
                    self._open(address)

        self.in_background(lookup())

    async def learn_nodes(self, seconds: float, *, fresh: bool = True) -> None:
        """Learn every member's address now. Raises: RaftqError."""
        self._learn(await self.call(ops.METADATA(fresh=fresh), seconds))

    def node_addresses(self) -> list[Address]:
        """Return an address of each known node."""
        return list(dict.fromkeys(self._addresses.values()))

    def _discover(self) -> None:
        if not self.is_closed:
            self.in_background(self._fetch_metadata(None))

    async def _control(
        self, connection: Connection, request: ops.Call[ops.Reply], seconds: float, *, is_patient: bool = False
    ) -> ops.Reply:
        serial = self._last_serial
        reply = await connection.control(request, seconds, is_patient=is_patient)
        if not connection.cluster and request["do"] != ops.STATUS.name:
            # The node has joined a cluster since the handshake; the next handshake names it.
            self._drain(connection)
            if request["do"] == ops.METADATA.name:
                raise ConnectionFailed(f"the node at {connection.address} is still starting")
        if request["do"] == ops.METADATA.name and (name := request.get("queue")):
            info = _queue_in(cast("ops.Routes", reply), name)
            self._seen[name] = _SeenQueue(info, serial)
            self.on_new_queue((name, info.id))  # Else a queue that is only looked up would never be freed.
        return reply

    def is_checked(self, connection: Connection, queue: QueueInfo) -> bool:
        """Whether the queue's id means this queue on that connection."""
        seen = self._seen.get(queue.name)
        return seen is not None and connection.serial <= seen.serial and seen.info.continues(queue)

    def first_unchecked(self, connection: Connection, queues: Iterable[QueueInfo]) -> QueueInfo | None:
        for queue in queues:
            if not self.is_checked(connection, queue):
                return queue
        return None

    async def check_queue(self, connection: Connection, queue: QueueInfo, seconds: float) -> None:
        """Make sure that the queue's id means this queue on that connection, before a request carries it.

        Raises: QueueNotFound if the queue is gone, even if another has its name or its id. Any other
        RaftqError is "not_applied" too.
        """
        if self.is_checked(connection, queue):
            return
        key = (connection.serial, queue.name, queue.id, queue.created_us, queue.placement, queue.groups)
        try:
            await self._queue_checks.run(key, partial(self._check, connection, queue, seconds), seconds=seconds)
        except RaftqError as error:
            error.outcome = "not_applied"
            raise

    async def check_attempt(self, connection: Connection, queue: QueueInfo, deadline: RetryDeadline) -> None:
        """As `check_queue`, for an attempt of a call. Its refusal says nothing about the attempts before it."""
        try:
            await self.check_queue(connection, queue, deadline.left())
        except QueueNotFound as error:
            if deadline.unknown:
                error.outcome = "unknown"
            raise

    async def _check(self, connection: Connection, queue: QueueInfo, seconds: float) -> None:
        """Ask the connection's own node, so that a queue stays usable while the metadata has no leader."""
        name = queue.name
        deadline = self.deadline(seconds)
        with suppress(QueueNotFound, NotLeader):
            reply = await self._control(connection, ops.METADATA(queue=name, fresh=False), seconds)
            if _queue_in(reply, name).continues(queue):
                if reply["version"] < self._queue_versions.get(name, 0):
                    # If the metadata has gone back, each refresh would pass for that of a lagging node.
                    self.in_background(self.current_queue(name, seconds))
                return
        # The node may lag, so only the metadata leader can say that the queue is gone.
        try:
            reply = await self.call(ops.METADATA(queue=name, fresh=True), deadline.left())
        except QueueNotFound as error:
            self._forget_gone(queue)
            if error.reason == "moved":
                raise
            raise QueueNotFound(f"queue {name!r} was deleted, or lost in a restore", reason=error.reason) from None
        if not _queue_in(reply, name).continues(queue):
            self._forget_gone(queue)
            raise QueueNotFound(f"queue {name!r} was deleted and created again, or restored to an earlier state")

    def _forget_gone(self, queue: QueueInfo) -> None:
        """Drop what is cached of a queue that no longer exists, and that would pass for its successor's."""
        known = self._queues.get(queue.name)
        if known is not None and known.continues(queue):
            self.forget(queue.name)
        moved = self._moved.get(queue.name)
        if moved is not None and moved.continues(queue):
            del self._moved[queue.name]
        self.skipped_ranges.pop(queue.id, None)
        self.subscription_lists.pop(queue.id, None)

    def note_failure(self, group: GroupId, error: WireError) -> None:
        """Update the cached leader and metadata after a request to the group failed."""
        self._discovery.invalidate()
        if isinstance(error, NotLeader):
            if error.leader is not None:
                self._leaders.redirected(group, error.leader)
            else:
                # The response came from the presumed leader, or else from `to_any`'s node.
                leader = self._leaders.forget(group)
                self._mark_leaderless(self._addresses.get(leader, self._last_used))
        elif isinstance(error, Moved):  # The partition is in another group now.
            self._queues.clear()
        elif error.retriable and not isinstance(error, (QueueFull, Throttled)):
            # A full queue or a spent quota says nothing against the leader.
            self._leaders.forget(group)

    def note_refusal(self, group: GroupId, connection: Connection | None, error: WireError, size: int) -> None:
        """As `note_failure`, for a write of `size` bytes that was sent over `connection`."""
        if connection is not None and isinstance(error, RaftqError) and is_overload(error):
            self.admission.refused(group, connection, error)
            if self.admission.must_request(group, size):
                # Forgetting a busy leader would send the next bodies through a follower. If the node
                # has another reason for its refusal, the admission request fails too.
                return
        self.note_failure(group, error)

    def forget(self, queue: str) -> None:
        """Drop a queue's cached metadata, which turned out to be stale."""
        self._queues.pop(queue, None)
        self._queues_checked.pop(queue, None)
        self._queue_versions.pop(queue, None)
        self._joinable.pop(queue, None)

    def free_queue(self, name: str, queue: QueueId) -> None:
        """Drop all that is cached of the queue with this id."""
        self.skipped_ranges.pop(queue, None)
        if name not in self._queues or self._queues[name].id == queue:
            self.forget(name)
            self._seen.pop(name, None)
        if self.moved(name, queue):
            del self._moved[name]

    async def exists(self, name: str, queue: QueueId, seconds: float) -> bool:
        """Return whether the queue with this id exists. Only the metadata leader's word gives False.

        Raises: RaftqError.
        """
        for fresh in (False, True):
            with suppress(QueueNotFound):
                reply = await self.call(ops.METADATA(queue=name, fresh=fresh), seconds)
                if any(each["id"] == queue for each in reply["queues"]):
                    return True
        return False

    def sealer(self, queue: QueueInfo) -> Seal | None:
        """Return the function that encrypts bodies for a queue, or None. Raises: AccessDenied."""
        return self.keyring.sealer(queue.name, is_encrypted=queue.is_encrypted, wants_marked=queue.wants_marked)

    def known(self, queue: str) -> QueueInfo | None:
        return self._queues.get(queue)

    def moved(self, name: str, queue: QueueId) -> QueueInfo | None:
        """Return the queue's newest known metadata, if any of its partitions is known to have moved."""
        info = self._moved.get(name)
        return info if info is not None and info.id == queue else None

    def latest(self, info: QueueInfo) -> QueueInfo:
        """Return `info`, or the same queue's metadata after a later move."""
        newest = self.moved(info.name, info.id)
        return newest if newest is not None and newest.placement > info.placement else info

    def suspect_move(self, queue: str, pause_us: int = REFRESH_PAUSE_US) -> None:
        """Refresh a queue in the background, unless that was done in the last `pause_us`."""
        checked = self._queues_checked.get(queue)
        if checked is None or self.outside.clock.monotonic() - checked > pause_us:
            self.refresh_soon(queue)

    async def locate(self, name: str, seconds: float) -> bool:
        """Learn the queue's current placement from the metadata leader. Returns whether that responded in time."""
        with suppress(RaftqError):
            await self.current_queue(name, min(seconds, self.allow(REFRESH_SECONDS)))
            return True
        return False

    def refresh_soon(self, queue: str) -> None:
        """Refresh a cached queue in the background. That is frequent, so the node does not confirm it."""
        self._queues_checked[queue] = self.outside.clock.monotonic()
        fetch = self._fetch_queue(queue, self.allow(REFRESH_SECONDS), is_background=True)
        self.in_background(fetch)

    async def _refresh_queue(self, name: str, seconds: float) -> None:
        # On failure, keep the cached entry; a request that uses it reports the error.
        with suppress(RaftqError):
            await self._look_up(name, seconds, accepts_older=False)

    async def _look_up(self, name: str, seconds: float, *, accepts_older: bool) -> QueueInfo:
        """Fetch a queue from any node, in one request for all callers with about the same timeout."""
        timeout = round(seconds, 1)

        async def fetch() -> QueueInfo:
            self._joinable[name] = timeout
            try:
                return await self._fetch_queue(name, seconds)
            finally:
                self._joinable.pop(name, None)

        accepts_older = accepts_older and self._joinable.get(name) == timeout
        return await self._queue_lookups.run((name, timeout), fetch, seconds=seconds, accepts_older=accepts_older)

    async def _fetch_queue(self, name: str, seconds: float, *, is_background: bool = False) -> QueueInfo:
        before = self._queues.get(name)
        request = ops.METADATA(queue=name, fresh=False if is_background else None)
        reply = await self.call(request.without_nulls(), seconds)
        known = self._queues.get(name)
        found = _queue_in(reply, name)
        # A late or stale response must not bring back a deleted queue or former options.
        if known is None and before is not None:
            return found
        may_be_stale = is_background or known is not before or reply.get("unconfirmed")
        is_older = reply["version"] < self._queue_versions.get(name, 0)
        if known is not None and may_be_stale and is_older:
            return known
        self._learn(reply)
        return self._queues[name]

    async def _fetch_current_queue(self, name: str, seconds: float) -> QueueInfo:
        self._learn(await self.call(ops.METADATA(queue=name, fresh=True), seconds))
        return self._queues[name]

    def in_background(self, request: Coroutine[Any, Any, Result]) -> asyncio.Task[Result]:
        """Run a request until the client closes. Nobody has to collect a RaftqError of it."""

        def ended(task: asyncio.Task[Result]) -> None:
            self._lookups.pop(task, None)
            with suppress(RaftqError, asyncio.CancelledError):
                task.result()

        task = asyncio.get_running_loop().create_task(request)
        self._lookups[task] = None
        task.add_done_callback(ended)
        return task

    async def current_queue(self, name: str, seconds: float) -> QueueInfo:
        """Fetch a queue's metadata with every change acknowledged before this call. It raises as `queue` does."""
        fetch = partial(self._fetch_current_queue, check_queue_name(name), seconds)
        key = (name, round(seconds, 1), "from the leader")
        return await self._queue_lookups.run(key, fetch, seconds=seconds, accepts_older=False)

    async def recent_queue(self, name: str, seconds: float) -> QueueInfo:
        """As `current_queue` if the metadata leader responds soon, and otherwise as `queue`."""
        soon = min(seconds / 4, self.allow(REFRESH_SECONDS / 2))
        try:
            return await self.current_queue(name, soon)
        except RaftqError as error:
            if not error.retriable:
                raise
        if name in self._queues:
            await self._refresh_queue(name, soon)
        return await self.queue(name, seconds)

    async def queue(self, name: str, seconds: float, *, refresh: bool = False) -> QueueInfo:
        """Return a queue's metadata, from the cache if possible.

        `refresh` checks a cached entry first, for a caller that keeps the result: the queue may have
        been deleted and created again.

        Raises: QueueNotFound, InvalidQueueName, and what `call` raises.
        """
        self.check_loop()
        if self.is_closed:
            raise self.closed_error()
        if refresh and name in self._queues:
            await self._refresh_queue(name, min(seconds, self.allow_network(REFRESH_SECONDS)))
        known = self._queues.get(name)
        if known is not None:
            if self.outside.clock.monotonic() - self._queues_checked.get(name, 0) > QUEUE_CACHE_US:
                self.refresh_soon(name)
            return known
        return await self._look_up(check_queue_name(name), seconds, accepts_older=True)

    async def call(
        self,
        request: ops.Call[ops.Reply],
        seconds: float,
        *,
        group: GroupId | None = None,
        no_retry: tuple[type[RaftqError], ...] = (),
        is_patient: bool = False,
        queue: QueueInfo | None = None,
    ) -> ops.Reply:
        """Run a repeatable CONTROL operation, and retry it for up to `seconds`.

        If it `is_patient`, an attempt that is queued behind a slow transfer may take longer.
        `queue` is the queue that the request names only by its id.

        Raises: RaftqError.
        """
        operation = ops.OPERATIONS[request["do"]]
        assert operation.repeatable, "the caller must handle its retries"
        rule = operation.needs

        async def attempt(deadline: RetryDeadline) -> ops.Reply:
            seconds = deadline.left()
            connection = await (self.to_any(seconds) if group is None else self.to_leader(group, seconds))
            if rule is not None and not rule.at(LOWEST_LIVE_LEVEL) and not connection.names_release:
                raise UnsupportedVersion(f"{rule.requirement}; upgrade every node")
            if queue is not None:
                await self.check_attempt(connection, queue, deadline)
            reply = await self._control(connection, request, deadline.left(), is_patient=is_patient)
            if request["do"] in ops.CONFIRMED_READS and reply.get("unconfirmed"):
                return await self._ask_others(connection, request, deadline.left() / 2) or reply
            return reply

        return await self.with_retries(attempt, seconds, group=group, no_retry=no_retry)

    async def tell_all(self, request: ops.Call[ops.Reply], seconds: float, *, is_new: bool = False) -> None:
        """Send a request once to every node, and pass over those that fail or take longer than `seconds`.

        With `is_new`, it also passes over those of the last release, which do not know the operation.
        """
        await self.ask_all(request, seconds, is_new=is_new)

    async def ask_all(self, request: ops.Call[ops.Reply], seconds: float, *, is_new: bool = False) -> list[ops.Reply]:
        """Like `tell_all`, and return the replies."""
        replies: list[ops.Reply] = []

        async def ask(address: Address) -> None:
            with suppress(RaftqError, NotLeader, Moved):
                connection = await self.to_address(address, seconds)
                if connection.names_release or not is_new:
                    replies.append(await self._control(connection, request, seconds))

        await self._fetch_metadata(None)
        addresses = dict.fromkeys([*self.node_addresses(), *self._servers.addresses])
        await together(map(ask, addresses))
        return replies

    async def _ask_others(self, asked: Connection, request: ops.Call[ops.Reply], seconds: float) -> ops.Reply | None:
        """Return another node's response from confirmed metadata, because `asked` may be cut off.

        Raises: QueueNotFound.
        """
        clock = self.outside.clock
        if clock.monotonic() < self._no_confirmation_until:
            return None
        seconds = min(seconds, self.allow(SLOW_SECONDS))

        async def ask(address: Address) -> ops.Reply:
            return await self._control(await self.to_address(address, seconds), request, seconds)

        tasks: list[asyncio.Future[ops.Reply]] = []
        ended: asyncio.Queue[asyncio.Future[ops.Reply]] = asyncio.Queue()
        try:
            async with asyncio.timeout(seconds):
                if len(self._addresses) <= 1:
                    await self._fetch_metadata(asked)
                addresses = dict.fromkeys([*self.node_addresses(), *self._servers.addresses])
                tasks += [start_task(ask(each)) for each in addresses if each != asked.address]
                for task in tasks:
                    task.add_done_callback(ended.put_nowait)
                for _ in tasks:
                    task = await ended.get()
                    error = task.exception()
                    if isinstance(error, QueueNotFound):
                        raise error
                    if error is None and not task.result().get("unconfirmed"):
                        self._mark_leaderless(asked.address)
                        return task.result()
        except TimeoutError:
            pass  # The caller has a response, and needs the rest of its time to use it.
        finally:
            await cancel_all(tasks)
        self._no_confirmation_until = clock.monotonic() + NO_CONFIRMATION_US
        return None

    async def with_retries(
        self,
        attempt: Callable[[RetryDeadline], Coroutine[Any, Any, Result]],
        seconds: float,
        *,
        group: GroupId | None = None,
        no_retry: tuple[type[RaftqError], ...] = (),
        deadline: RetryDeadline | None = None,
    ) -> Result:
        """Retry an idempotent attempt until it succeeds, for `seconds` or else until `deadline`."""
        deadline = deadline or self.deadline(seconds)
        while True:
            try:
                return await attempt(deadline)
            except no_retry as error:
                if deadline.unknown:
                    error.outcome = "unknown"
                raise
            except (RaftqError, NotLeader, Moved) as error:
                if group is not None:
                    self.note_failure(group, error)
                elif not isinstance(error, RaftqError) or error.retriable:
                    self._mark_leaderless(self._last_used)
                await deadline.after(error)

    async def _refresh(self, seconds: float) -> None:
        """Refresh the cached leaders, at most once per `REFRESH_PAUSE_US`."""
        now = self.outside.clock.monotonic()
        if self._refreshed_at is not None and now - self._refreshed_at < REFRESH_PAUSE_US:
            return
        if self._refreshing is None or self._refreshing.done():
            self._refreshed_at = now
            self._refreshing = asyncio.get_running_loop().create_task(self._fetch_metadata(None))
        try:
            async with asyncio.timeout(seconds):
                await shielded(self._refreshing)
        except TimeoutError:
            pass  # Without a cached leader, any node forwards the request.

    async def _fetch_metadata(self, connection: Connection | None) -> None:
        """Fetch metadata over this connection, or from any node."""
        try:
            asked = connection or await self.to_any(self.allow_network(REFRESH_SECONDS))
            self._learn(await self._control(asked, ops.METADATA(), self.allow(REFRESH_SECONDS)))
        except RaftqError, NotLeader, Moved:
            self._mark_leaderless(self._last_used if connection is None else connection.address)

    def _learn(self, reply: ops.Routes) -> None:
        try:
            for node in reply["nodes"]:
                address = Address(node["host"], node["port"])
                is_connected = self._addresses.get(node["name"]) in self._connections
                if not is_connected and not is_wildcard(address.host):
                    self._addresses[node["name"]] = address
            for group in reply["groups"]:
                self._leaders.reported(group["group"], group["leader"], group["term"])
            self.dead_groups = frozenset(each["group"] for each in reply["groups"] if each.get("dead"))
            self._discovery.learned(reply.get("checksum", 0))
            for queue in reply["queues"]:
                info = self.latest(queue_info(queue))  # Its `placement` is 0 until a first move.
                if info.placement:
                    self._moved[info.name] = info
                known, self._queues[info.name] = self._queues.get(info.name), info
                self._queues_checked[info.name] = self.outside.clock.monotonic()
                self._queue_versions[info.name] = reply["version"]
                if known is None or known.id != info.id:
                    self.on_new_queue((info.name, info.id))
                if known is None or known.config != info.config:
                    for observer in list(self.queue_observers):
                        observer(info)
        except (KeyError, TypeError) as error:
            raise ProtocolError(f"malformed metadata: {error}") from error


def _queue_in(reply: ops.Routes, name: str) -> QueueInfo:
    try:
        for queue in reply["queues"]:
            if queue["name"] == name:
                return queue_info(queue)
    except (KeyError, TypeError) as error:
        raise ProtocolError(f"malformed metadata: {error}") from error
    raise QueueNotFound(f"queue {name!r} does not exist; create it first", reason="missing")


async def fetch_pages(send: Send[ops.Reply], request: ops.Call[ops.Reply]) -> list[ops.Reply]:
    """Return the responses to `request`, in order."""
    pages: list[ops.Reply] = []
    after: int | None = -1
    while after is not None:
        page = await send(ops.Call(request, after=after))
        pages.append(page)
        after = cast("dict[str, Any]", page).pop("next", None)
    return pages


async def fetch_status(send: Send[ops.Status]) -> ops.Status:
    """Fetch and merge all pages of the status. It is one node's view, so start over if the node changes."""
    while True:
        status, *rest = await fetch_pages(send, ops.STATUS())
        if all(page["node"] == status["node"] for page in rest):
            for page in rest:
                status["groups"] += page["groups"]
                status["placement"] += page["placement"]
                status["changing"] += page["changing"]
                status["dead_groups"] += page["dead_groups"]
            return status
