"""A federated client's cached copy of the registry, and its connections to the member clusters.

The registry, stored in the home cluster, lists the clusters and each queue's layout: its *parts*, one
ordinary queue on each cluster that it uses.

One poll for the registry's changes refreshes every cached record that a `ChangeCursor` follows. Other records
are read one by one, and followed from then on. If the registry is sharded over several clusters, each shard in use
has a cursor and a poll.

A stale layout loses nothing: a part is deleted only when it is empty, and producers check its id.

Every response says at which revision it was read. A poll asks for the changes since the lowest revision that was not
covered yet, so responses may arrive in any order. Seeing a change twice is harmless.
"""

import asyncio
from collections.abc import Callable, Coroutine, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from functools import partial
from math import inf
from typing import Any, Final, Self

import msgspec

from raftq.base.coalescing import SingleFlight
from raftq.base.placement.federation_layout import (
    ClusterRecord,
    Destination,
    Layout,
    QueueRecord,
    ShardMap,
    unknown_cluster,
)
from raftq.base.redaction import printable
from raftq.base.security.allow_open import ALLOW_OPEN_VARIABLE, is_open_allowed
from raftq.base.task_groups import cancel_all, shielded, together
from raftq.base.text.shell_commands import raftq_command
from raftq.base.wire import operations as ops
from raftq.client.environment import SECOND_US, Outside, real_outside
from raftq.client.lifetime import take_over
from raftq.client.message import BaseMessage, WrapSettler
from raftq.client.transport.retry import RetryDeadline
from raftq.client.transport.router_cache import CacheSweeper
from raftq.client.transport.url import Servers, parse_url
from raftq.errors import (
    AccessDenied,
    AuthenticationFailed,
    Busy,
    ClusterMismatch,
    ConnectionFailed,
    InvalidArgument,
    NoQuorum,
    QueueNotFound,
    RaftqError,
    Timeout,
)
from raftq.federation.clusters.cursor_markers import write_notes
from raftq.federation.clusters.load_estimate import LoadEstimate
from raftq.federation.member_client import ClusterClient, MemberClient, log, requeue_moved
from raftq.federation.message import FederatedMessage

ATTEMPT_SECONDS: Final = 3.0
"""Longer than a node waits for a shard to which it forwards, so that its error arrives."""
_AVOID_US: Final = 30 * SECOND_US
_DENIALS: Final = (AccessDenied, AuthenticationFailed)
_FAILURES: Final = (Busy, ClusterMismatch, ConnectionFailed, NoQuorum, Timeout, *_DENIALS)

REFRESH_SECONDS: Final = 0.5
STALE_SECONDS: Final = 1.5
"""An older layout is used only if the home cluster does not respond."""
UNUSED_SECONDS: Final = 5.0
"""A background task checks whether the queue of a record that was not refreshed for this long was deleted."""
_CHANGES: Final = "/"
"""Begins the key of a poll in `_refreshing`. No queue's name begins with it."""

ClusterOptions = Mapping[str, Mapping[str, Any]]
_LOGIN: Final = ("user", "password", "token", "credentials", "token_file")
_TLS: Final = ("tls_ca", "ssl_context")
_UNSUPPORTED: Final = {
    "dead_letter_queue": "a part that is missing may only be moving, so sends wait for it",
    "ledger": "a ledger records, and an audit checks, the log positions of one cluster",
}


class ChangeCursor:
    """A position in the registry's changes, valid for the responses of one `scope`. One poll runs at a time."""

    def __init__(self, scope: int, revision: int) -> None:
        self.scope = scope
        self._since = revision
        self._lowest_during_poll: float = inf
        self._followed: dict[str, int] = {}
        """By queue: how many polls had begun when it was read. Only later ones confirm it."""
        self._begun = self._ended = 0
        self._ended_at = -inf

    def follows(self, name: str) -> bool:
        return name in self._followed

    def any_followed(self) -> str | None:
        return next(iter(self._followed), None)

    def follow(self, names: Iterable[str], revision: int) -> None:
        """Note a response that was read at `revision`, and the queues that were cached from it."""
        self._since = min(self._since, revision)
        self._lowest_during_poll = min(self._lowest_during_poll, revision)
        for name in names:
            self._followed.setdefault(name, self._begun)

    def forget(self, name: str) -> None:
        self._followed.pop(name, None)

    def checked_at(self, name: str) -> float:
        """When the last poll that covered the queue ended."""
        return self._ended_at if self._followed.get(name, inf) < self._ended else -inf

    def begin_poll(self) -> int:
        """Start a poll, and return the revision from which to request changes."""
        self._begun += 1
        self._lowest_during_poll = inf
        return self._since

    def end_poll(self, now: float, revision: int | None) -> None:
        """End a poll.

        With no `revision` it failed: the records count as checked, and the next poll catches up.
        """
        self._ended, self._ended_at = self._begun, now
        if revision is not None:
            self._since = int(min(revision, self._lowest_during_poll))


class ShardRoutes:
    """The client's copy of the shard map, and its failover between the clusters in it.

    `entry` is the client of the cluster in the program's URL.

    Every cluster with the map can serve every request, so an old map or a failed shard costs only time.
    """

    def __init__(self, entry: ClusterClient, outside: Outside) -> None:
        self._entry = entry
        self._outside = outside
        self._now = outside.clock.monotonic
        self.map: ShardMap | None = None
        """None until the registry has had a shard."""
        self._avoided_until: dict[str, int] = {}
        """Clusters that were unreachable or denied a request are tried last."""

    def learn(self, fields: ops.ShardMapFields) -> bool:
        """Cache a shard map if it is newer. Return whether its hash ring has changed."""
        known = self.map
        if known is not None and known.epoch >= fields["epoch"]:
            return False
        own = {name: value for name, value in fields.items() if name in ShardMap.__struct_fields__}
        self.map = msgspec.convert(own, ShardMap)
        return known is None or known.ring_epoch != self.map.ring_epoch

    def owner(self, name: str) -> str:
        """The id of the cluster whose changes cover the record; empty without a map."""
        return self.map.owner(name) if self.map else ""

    def _order(self, shards: ShardMap, name: str | None) -> list[str]:
        now, first = self._now(), shards.candidates(name) if name else []
        every = dict.fromkeys([*first, self._entry.pinned_id, shards.home, *shards.holders])
        alive = (each for each in every if each not in shards.lost)
        return sorted(alive, key=lambda each: max(self._avoided_until.get(each, 0), now))

    async def call(
        self, request: ops.Call[ops.Reply], client_of: Callable[[str], ClusterClient], seconds: float
    ) -> ops.Reply:
        """Send the request to the owner of its `name`, and after a failure to the other clusters in turn.

        The user may be unknown to a shard, so only the entry cluster's denial is final.
        """
        if self.map is None:
            return await self._entry.call(request)
        deadline = RetryDeadline(self._outside, seconds)
        errors: dict[str, RaftqError] = {}
        while True:
            for cluster in self._order(self.map, request.get("name")):
                if errors and not deadline.left():
                    break
                if cluster in errors and not errors[cluster].retriable:
                    continue
                client = client_of(cluster)
                try:
                    limit = min(deadline.left(), client.allow(ATTEMPT_SECONDS))
                    return await client.call_within(request, limit, no_retry=(Busy,))
                except _FAILURES as error:
                    if client is self._entry and isinstance(error, _DENIALS):
                        await deadline.after(error)
                    deadline.unknown |= error.outcome == "unknown"
                    errors[cluster] = _clearest([error, errors.get(cluster, error)])
                    if not isinstance(error, Busy):
                        self._avoided_until[cluster] = self._now() + _AVOID_US
            await deadline.after(_clearest(errors.values()))


def _clearest(errors: Iterable[RaftqError]) -> RaftqError:
    """Pick the error to report. A node's Busy names the shard that it could not reach, so it is preferred."""
    return min(errors, key=lambda each: (not isinstance(each, Busy), not each.retriable))


def _login_options(login: Servers) -> dict[str, Any]:
    given = {"user": login.user, "password": login.secret, "credentials": login.provider}
    return dict.fromkeys(_LOGIN) | given


class Registry:
    """Reads, caches and writes the registry's records, and owns a client for each member cluster.

    `options` are those of `AsyncClient`; `overrides` replaces some for single clusters.
    `kind` and `wrap_settler` are as for `BaseClient`. Closing `resources` or `home` also closes the
    connections to the members. `home` is the cluster in `url`, which may also be a shard.
    """

    def __init__(
        self,
        url: str | None,
        options: dict[str, Any],
        overrides: ClusterOptions,
        kind: type[BaseMessage] = FederatedMessage,
        wrap_settler: WrapSettler = lambda settler: settler,
    ) -> None:
        for name, reason in _UNSUPPORTED.items():
            if options.get(name) is not None:
                raise InvalidArgument(f"a federated client does not support {name}: {reason}")
        self.home = ClusterClient(url, **options)
        self.timeout = self.home.timeout
        # The clock, network and randomness, which may be simulated.
        self.outside: Outside = options.get("outside") or real_outside()
        self.resources = take_over(self.home)  # The router and all else that must be closed.
        self.resources.members = self
        self.keep_open: object = None
        """Keeps the client open while the program holds only a producer, consumer or message."""
        self._url, self._home_options = url, options
        self._kind, self._wrap_settler = kind, wrap_settler
        self.clusters: dict[str, ClusterRecord] = {}
        self.estimates: dict[str, LoadEstimate] = {}
        """By cluster id."""
        login = parse_url(url).with_login(**{name: options.get(name) for name in _LOGIN})
        self._options = options | _login_options(login)
        self._overrides = {name: dict(given) for name, given in overrides.items()}
        self._members: dict[str, MemberClient] = {}
        self._replaced: dict[MemberClient, asyncio.Task[None]] = {}
        """Members that are shutting down."""
        self._queues: dict[str, tuple[QueueRecord, float]] = {}
        self._first_reads = SingleFlight[QueueRecord]()
        self._refresh_waits = SingleFlight[None]()
        self._sweeper = CacheSweeper(self._drop_if_deleted, self.resources.router.in_background)
        self._routes = ShardRoutes(self.home, self.outside)
        self._cursors: dict[str, ChangeCursor] = {}
        """By `ShardRoutes.owner`."""
        self._refreshing: dict[str, tuple[asyncio.Task[None], float]] = {}
        """The requests in flight and when they began, by queue or under `_CHANGES` and a cursor's key."""
        self.watch_move: Callable[[Registry, QueueRecord], Coroutine[Any, Any, None]] | None = None
        """Runs in the background while a queue that is in use is moving to another cluster."""
        self._watches: dict[str, asyncio.Task[None]] = {}
        self._moves: dict[asyncio.Task[Any], asyncio.Event] = {}
        self._is_closed = False

    def after_fork(self) -> Self:
        """A registry for a forked child, with the same logins and layouts and new connections."""
        new = type(self)(self._url, self._home_options, self._overrides, self._kind, self._wrap_settler)
        new.resources.router.cluster = self.resources.router.cluster
        queues = {name: (row, self._checked_at(name)) for name, (row, _) in self._queues.items()}
        new.clusters, new._queues = dict(self.clusters), queues  # noqa: SLF001
        new._routes.map = self.shards  # noqa: SLF001
        return new

    def check_open(self) -> None:
        """Raise InvalidArgument if the client is closed or belongs to another event loop."""
        router = self.resources.router
        if self._is_closed or router.is_closed:
            raise router.closed_error()
        router.check_loop()

    def now(self) -> float:
        return self.outside.clock.monotonic() / SECOND_US

    def options_for(self, name: str, url: str) -> dict[str, Any]:
        """The client options for a cluster. Credentials in `url` come first."""
        servers, own = parse_url(url), self._overrides.get(name, {})
        options = dict(self._options)
        for group in (_LOGIN, _TLS):
            if any(each in own for each in group):
                options |= dict.fromkeys(group)
        if not servers.tls:
            options |= dict.fromkeys(_TLS)
        options |= own
        if servers.user is not None:
            options |= _login_options(servers.with_login())
        return options

    def check_transport(self, name: str, url: str) -> None:
        """Refuse plain text to a member if the client has asked for TLS, which it could not see otherwise.

        Raises: InvalidArgument.
        """
        servers = parse_url(url)
        if parse_url(self._url).tls and not servers.tls and not is_open_allowed(None):
            secure_url = servers.public_url.replace("raftq://", "raftqs://")
            raise InvalidArgument(
                f"the home cluster has TLS, but cluster {name!r} would get logins and messages in plain text; "
                f"give it TLS, and run `{raftq_command('federation add', name, secure_url)}`. "
                f"On a network that you trust, set {ALLOW_OPEN_VARIABLE}=1 for every client"
            )

    def remember_login(self, name: str, options: Mapping[str, Any]) -> None:
        self._overrides.setdefault(name, {}).update({each: options[each] for each in _LOGIN})

    def cluster(self, name: str) -> ClusterRecord:
        if not isinstance(name, str) or name not in self.clusters:
            raise unknown_cluster(name, self.clusters)
        return self.clusters[name]

    def member(self, name: str) -> MemberClient:
        self.check_open()
        record = self.cluster(name)
        if name not in self._members:
            self.check_transport(name, record.url)
            options = self.options_for(name, record.url)
            self._members[name] = MemberClient(record, self._kind, self._wrap_settler, options, self.member_at)
            self._members[name].keep_open = self.keep_open
        return self._members[name]

    async def member_at(self, destination: Destination) -> MemberClient | None:
        """Return the client of a move's destination; None if that is not registered, and so gets no credentials."""
        if destination.cluster not in self.clusters:
            await self.list_clusters()
        record = self.clusters.get(destination.cluster)
        return self.member(record.name) if record and record.id == destination.cluster_id else None

    def suspect_move(self, name: str) -> None:
        """Mark a record as stale after a part was not found, so that the next `lookup` waits briefly for a refresh."""
        if name in self._queues:
            record = self._queues[name][0]
            self._forget(name)
            self._queues[name] = record, self.now() - 2 * STALE_SECONDS

    def learn_cluster(self, record: ClusterRecord) -> None:
        """Cache `record`, and stop using the cluster's previous URL."""
        self.clusters[record.name] = record
        member = self._members.get(record.name)
        if member is None or (member.record.id, member.record.url) == (record.id, record.url):
            return
        if not member.follow(record, self.options_for(record.name, record.url)):
            del self._members[record.name]
            task = self._replaced[member] = asyncio.create_task(member.retire())
            task.add_done_callback(lambda _: self._replaced.pop(member))

    def available(self, names: list[str]) -> list[str]:
        # A member has a `problem` while its cluster is down.
        return [name for name in names if self.member(name).problem is None]

    @property
    def shards(self) -> ShardMap | None:
        """The newest shard map that this client has seen."""
        return self._routes.map

    @property
    def home_url(self) -> str:
        is_home = self.shards is None or self.shards.home == self.home.pinned_id
        return self.shards.home_url if self.shards and not is_home else self.home.public_url

    def name_of(self, cluster: str) -> str:
        """Return the name of a cluster in the shard map, given its id.

        A home cluster that is no member is called `home`, if that name is free.
        """
        # Removed clusters are cached too, so a later name of the same cluster comes first.
        for record in reversed(self.clusters.values()):
            if record.id == cluster:
                return record.name
        name = "(home)" if "home" in self.clusters else "home"
        self.clusters[name] = ClusterRecord(name, cluster, self.home_url, draining=False)
        return name

    def client_of(self, cluster: str) -> ClusterClient:
        """Return the client of a cluster in the shard map, given its id."""
        is_entry = cluster in {"", self.home.pinned_id}
        return self.home if is_entry else self.member(self.name_of(cluster))

    async def call_home(self, request: ops.Call[ops.Reply]) -> ops.Reply:
        """Send a request to the home cluster, which alone changes the clusters and the shards."""
        return await self.client_of(self.shards.home if self.shards else "").call(request)

    async def _call(self, request: ops.Call[ops.Reply], seconds: float = 0) -> ops.Reply:
        return await self._routes.call(request, self.client_of, seconds or self.timeout)

    def _learn(self, reply: ops.Registry) -> list[QueueRecord]:
        """Cache a response, and follow the changes after it if the home cluster lists them."""
        queues = self._learn_clusters(reply)
        cached = [queue.name for queue in queues if self._cache(queue)]
        key = reply.get("shard", "")
        if "scope" not in reply:  # A cursor is valid only for responses with the same scope.
            self._cursors.pop(key, None)
            return queues
        if key not in self._cursors or self._cursors[key].scope != reply["scope"]:
            self._cursors[key] = ChangeCursor(reply["scope"], reply["revision"])
        self._cursors[key].follow(cached, reply["revision"])
        return queues

    def _learn_clusters(self, reply: ops.Registry) -> list[QueueRecord]:
        """Cache a response's clusters and shard map, and return its queues."""
        if self.shards and "map" in reply and reply["map"]["home"] != self.shards.home:
            raise ClusterMismatch("a former shard now belongs to another federation; use another URL")
        for cluster in msgspec.convert(reply["clusters"], list[ClusterRecord]):
            self.learn_cluster(cluster)
        if "map" in reply and self._routes.learn(reply["map"]):
            self._cursors.clear()
        return msgspec.convert(reply["queues"], list[QueueRecord])

    def _cache(self, queue: QueueRecord) -> bool:
        """Cache a queue's record. Return False if a newer one is cached."""
        known = self._queues.get(queue.name)
        if is_newest := known is None or known[0].revision <= queue.revision:
            self._queues[queue.name] = queue, self.now()
            self._sweeper.add(queue.name)
        return is_newest

    async def _drop_if_deleted(self, name: str) -> bool:
        """Forget a queue's record if the queue was deleted, and return whether it is gone.

        Unlike `lookup`, this does not count as use of the queue, so it resumes no move.
        """
        if name in self._queues and self.now() - self._checked_at(name) > UNUSED_SECONDS:
            if self._follows(name):
                changes = _CHANGES + self._routes.owner(name)
                await self._keep_fresh(name, changes, lambda _, key: self._poll("", key))
            if name in self._queues and not self._follows(name):
                try:
                    await self.fetch(name)
                except QueueNotFound, AccessDenied:
                    self._forget(name)
        return name not in self._queues

    def _forget(self, name: str) -> None:
        self._queues.pop(name, None)
        for cursor in self._cursors.values():
            cursor.forget(name)

    async def list_clusters(self, *, at_home: bool = False) -> dict[str, ClusterRecord]:
        """The registered clusters. `clusters` also keeps removed ones, for stale layouts."""
        reply = await (self.call_home if at_home else self._call)(ops.FEDERATION())
        self._learn(reply)
        return {name: self.clusters[name] for name, *_ in reply["clusters"]}

    async def registered(self, name: str) -> ClusterRecord:
        clusters = await self.list_clusters()
        if not isinstance(name, str) or name not in clusters:
            raise unknown_cluster(name, clusters)
        return clusters[name]

    async def list_queues(self, *, first_page: bool = False, seconds: float = 0) -> list[QueueRecord]:
        """List the federated queues. `seconds` replaces the timeout for each page.

        Raises: Busy if a shard is unreachable.
        """
        found: dict[str, QueueRecord] = {}
        after: int | None = 0
        while after is not None:
            reply = await self._call(ops.FEDERATION(after=after), seconds)
            found |= {queue.name: queue for queue in self._learn(reply)}
            after = None if first_page else reply["next"]
        return [found[name] for name in sorted(found)]

    async def fetch(self, name: str) -> QueueRecord:
        """The current record. Raises: QueueNotFound."""
        known = self._queues.get(name)
        reply = await self._call(ops.FEDERATION(name=name))
        if known and any(revision < known[0].revision for _, revision, _ in reply["queues"]):
            # This reply is not just late: a restore has taken the registry back. The cached record would outrank all.
            self._forget(name)
        found = self._learn(reply)
        if not found:
            self._forget(name)
            raise QueueNotFound(
                f"the federation has no queue {name!r}; create it with "
                f"`{raftq_command('federation create', name)}`, or see `raftq federation status`"
            )
        return found[0]

    async def lookup(self, name: str) -> QueueRecord:
        """The cached record, refreshed in the background. Raises: QueueNotFound."""
        self.check_open()
        if name in self._queues:
            self._watch(self._queues[name][0])
        if self._follows(name):
            await self._keep_fresh(name, _CHANGES + self._routes.owner(name), self._poll)
        if not self._follows(name):  # Also if that poll has found the changes incomplete.
            await self._keep_fresh(name, name, self._refresh)
        if name in self._queues:
            return self._queues[name][0]
        return await self._first_reads.run(name, partial(self.fetch, name), seconds=self.timeout)

    def _follows(self, name: str) -> bool:
        cursor = self._cursors.get(self._routes.owner(name))
        return cursor is not None and cursor.follows(name)

    def _checked_at(self, name: str) -> float:
        read, cursor = self._queues[name][1], self._cursors.get(self._routes.owner(name))
        return max(read, cursor.checked_at(name)) if cursor else read

    async def _keep_fresh(self, name: str, key: str, refresh: Callable[[str, str], Coroutine[Any, Any, None]]) -> None:
        """Start the task `key` if the record is due, and wait briefly for it if the record is stale."""
        if name in self._queues and (age := self.now() - self._checked_at(name)) > REFRESH_SECONDS:
            if key not in self._refreshing or self._refreshing[key][0].cancelled():
                self._refreshing[key] = asyncio.create_task(refresh(name, key)), self.now()
            task, begun = self._refreshing[key]
            if age > STALE_SECONDS and (left := begun + REFRESH_SECONDS - self.now()) > 0:
                # A cancelled wait searches the callbacks of all waiters, so they share one.
                wait = partial(shielded, task)
                with suppress(TimeoutError):
                    async with asyncio.timeout(left):
                        await self._refresh_waits.run(task, wait, seconds=left)

    async def _refresh(self, name: str, key: str) -> None:
        try:
            self._watch(await self.fetch(name))
        except RaftqError:
            if name in self._queues:
                self._queues[name] = self._queues[name][0], self.now()
        finally:
            del self._refreshing[key]

    async def _poll(self, name: str, key: str) -> None:
        """Bring all records that a cursor follows up to date. `name` is the one that was due."""
        owner = key.removeprefix(_CHANGES)
        try:
            if (cursor := self._cursors.get(owner)) and not await self._read_changes(owner, cursor):
                if self._cursors.get(owner) is cursor:
                    del self._cursors[owner]
            elif name in self._queues:
                self._watch(self._queues[name][0])
        finally:
            del self._refreshing[key]

    async def _read_changes(self, owner: str, cursor: ChangeCursor) -> bool:
        """Poll once and apply the changes to the cache. Return whether `cursor` is still valid."""
        client, request = self.client_of(owner), ops.FEDERATION(since=cursor.begin_poll())
        try:
            if owner:
                reply = await client.call_within(request, client.allow(ATTEMPT_SECONDS))
            else:
                reply = await client.call(request)
        except RaftqError as error:
            cursor.end_poll(self.now(), None)
            if not owner:
                return True
            if isinstance(error, (AccessDenied, AuthenticationFailed)):
                return False
            return not await self._is_served_otherwise(cursor)
        is_current = cursor is self._cursors.get(owner)
        if not is_current or "deleted" not in reply or reply["scope"] != cursor.scope:
            self._learn_clusters(reply)
            return False
        for queue in self._learn_clusters(reply):
            if queue.name in self._queues:
                self._cache(queue)
        for name in reply["deleted"]:
            if name in self._queues and self._queues[name][0].revision <= reply["revision"]:
                self._forget(name)
        cursor.end_poll(self.now(), reply["revision"])
        return True

    async def _is_served_otherwise(self, cursor: ChangeCursor) -> bool:
        """Whether the records of a shard whose poll failed can still be read.

        The shard may have left the ring, or only this client may be cut off from it.
        """
        if (name := cursor.any_followed()) is not None:
            try:
                await self.fetch(name)
            except RaftqError as error:
                return isinstance(error, QueueNotFound)
        return True

    def _watch(self, queue: QueueRecord) -> None:
        if queue.layout.move and self.watch_move and queue.name not in self._watches:
            task = self._watches[queue.name] = asyncio.create_task(self.watch_move(self, queue))
            task.add_done_callback(lambda _: self._watches.pop(queue.name))

    @contextmanager
    def moving(self) -> Iterator[None]:
        """Mark the current task as running a move. If it is cancelled, `close` waits for it to reopen the queue."""
        task, ended = asyncio.current_task(), asyncio.Event()
        assert task is not None
        self._moves[task] = ended
        try:
            yield
        finally:
            del self._moves[task]
            ended.set()

    async def write(self, name: str, revision: int, layout: Layout | None) -> int:
        """Store a layout by compare-and-swap, and return the new revision. Raises: Busy after a conflict."""
        request = ops.PUT_FEDERATION_QUEUE(name=name, revision=revision, layout=msgspec.to_builtins(layout))
        new = (await self._call(request))["revision"]
        if new is None:
            raise Busy(f"another client changed queue {name!r} meanwhile; check it and retry")
        # A poll may have passed a later change already, so the next refresh reads the record itself.
        self._forget(name)
        if layout is not None:
            self._cache(QueueRecord(name, new, layout))
            await self.note(name, layout, is_new=not revision)
        return new

    async def note(self, name: str, layout: Layout, *, is_new: bool = False) -> None:
        """Write the slot markers (`cursor_markers.py`) to each part that is up and permits it.

        A rebuild of a shard needs them for every queue. Without shards only an adoption does, if the queue is split.
        """
        has_shards = self.shards is not None and bool(self.shards.shards)
        if layout.move or not (has_shards or len(layout.slots) > 1):
            return

        async def note_on(member: MemberClient) -> None:
            try:
                home = await self.home.cluster_id() if self.shards is None else self.shards.home
                await member.run(write_notes(home, member, name, layout, is_new=is_new))
            except RaftqError as error:
                log.info("%r has not noted the layout of %r: %s", member.name, name, printable(error))

        await together(note_on(self.member(each)) for each in layout.parts)

    async def update(self, queue: QueueRecord, **changes: Any) -> QueueRecord:
        layout = msgspec.structs.replace(queue.layout, **changes)
        return QueueRecord(queue.name, await self.write(queue.name, queue.revision, layout), layout)

    async def close(self, *, flush: bool, goodbye: bool) -> None:
        """Disconnect from the members. `resources` calls this."""
        for task in self._watches.values():
            task.cancel()
        for ended in [ended for task, ended in self._moves.items() if task.cancelling()]:
            await ended.wait()
        if flush or goodbye:
            await requeue_moved(list(self._members.values()), goodbye=goodbye)
        self._is_closed = True
        tasks = [task for task, _ in self._refreshing.values()] + list(self._watches.values())
        await cancel_all(tasks)
        await asyncio.gather(
            *(each.shut_down(flush=flush, goodbye=goodbye) for each in self._members.values()), *self._replaced.values()
        )
