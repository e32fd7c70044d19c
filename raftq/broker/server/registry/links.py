"""Sends a node's requests to the other clusters that store parts of a federation's registry (its shards).

The node connects as a client, and logs in with a token that all shards share.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from typing import Final, NamedTuple, Protocol

from raftq.base.ids import Micros
from raftq.base.limits import SECOND
from raftq.base.placement.federation import ClusterRecord
from raftq.base.placement.shards import ShardMap
from raftq.base.wire import operations as ops
from raftq.broker.metadata import Command, encode
from raftq.broker.metadata.records import ShardRole
from raftq.broker.server.access.master_keys import MasterKeys
from raftq.broker.server.context import NodeContext
from raftq.broker.server.routing.calls import NodeCalls
from raftq.errors import (
    AuthenticationFailed,
    Busy,
    ClusterMismatch,
    ConnectionFailed,
    InvalidArgument,
    NoQuorum,
    RaftqError,
    Throttled,
    Timeout,
)

_CALL_SECONDS: Final = 2.0
_IDLE_US: Final = 60 * SECOND
_AVOID_US: Final = 30 * SECOND
_REVIEW_US: Final = 5 * SECOND
_UNAVAILABLE: Final = (AuthenticationFailed, ClusterMismatch, ConnectionFailed, NoQuorum, Timeout)


class ClusterClient(Protocol):
    """What a node uses of a client."""

    # Lengthens a timeout to suit the cluster's delays.
    def allow(self, seconds: float) -> float: ...
    async def close(self, *, goodbye: bool = ...) -> None: ...
    async def call(
        self, request: ops.Call[ops.Reply], seconds: float, *, no_retry: tuple[type[RaftqError], ...] = ...
    ) -> ops.Reply: ...


Dial = Callable[[str, str, str], Awaitable[ClusterClient]]
"""Takes a URL, a token, and the id of the only cluster to accept."""


class PeerCluster(NamedTuple):
    """Another cluster. Error messages name it by its `title`."""

    id: str
    url: str
    title: str


def peers_of(shards: ShardMap, clusters: Iterable[ClusterRecord]) -> dict[str, PeerCluster]:
    """Return the members and the home cluster, which keeps the shard map, by id."""
    home = PeerCluster(shards.home, shards.home_url, "the home cluster")
    members = (PeerCluster(each.id, each.url, f"cluster {each.name!r}") for each in clusters)
    return {each.id: each for each in (home, *members)}


class ShardLinks:
    """Opens connections on demand, and closes those that are idle."""

    def __init__(self, context: NodeContext, calls: NodeCalls, keys: MasterKeys, dial: Dial | None) -> None:
        self._context = context
        self._calls = calls
        self._keys = keys  # This node's store of secrets, which has the token.
        self._dial = dial
        self._open: dict[PeerCluster, tuple[ClusterClient, asyncio.Task[None]]] = {}
        self._used_at: dict[PeerCluster, Micros] = {}
        self._avoided_until: dict[str, int] = {}
        self._review_at = 0
        context.events.tick.listen(self._tick)

    @property
    def own(self) -> str:
        """This cluster's id."""
        return f"{self._context.host.identity.cluster:032x}"

    @property
    def is_copy(self) -> bool:
        """Whether this is a copy of a cluster with a shard map, made by `raftq cluster relocate`."""
        machine = self._context.metadata.machine
        return bool(machine and (role := machine.shard_role) and role.own != self.own)

    def check_original(self) -> None:
        """Refuse with InvalidArgument in a relocated copy, whose map would lead its clients to the original."""
        if self.is_copy:
            raise InvalidArgument("this cluster is a relocated copy, and no part of the original's sharded registry")

    def has_failed(self, cluster: str) -> bool:
        """Whether the cluster was unavailable for the last request, a short time ago."""
        return self._context.now() < self._avoided_until.get(cluster, 0)

    def role(self) -> ShardRole:
        """Return this cluster's role in the registry. Raises: Busy; InvalidArgument in a relocated copy."""
        machine = self._context.metadata.machine
        if machine is None or (role := machine.shard_role) is None:
            raise Busy("this node has not learned of the registry's shards yet; retry")
        self.check_original()
        return role

    def peer(self, cluster: str) -> PeerCluster:
        """Return the address of the cluster with this id. Raises: Busy."""
        role, machine = self.role(), self._context.metadata.machine
        assert machine is not None
        # `federation[0]` has the member clusters by name.
        if found := peers_of(role.map, machine.federation[0].values()).get(cluster):
            return found
        raise Busy(f"the cluster with id {cluster} has left the federation")

    async def propose(self, cluster: str, command: Command) -> None:
        """Apply a command in this or another cluster. Raises: RaftqError."""
        if cluster == self.role().own:
            await self._calls.propose(command)
        else:
            await self.call(self.peer(cluster), ops.SHARD_COMMAND(command=encode(command)))

    async def call(self, peer: PeerCluster, request: ops.Call[ops.Reply]) -> ops.Reply:
        """Run an operation in another cluster. Raises: Busy if that is unavailable, or else its error."""
        if peer not in self._open:
            opened = await self._connect(peer, await self._keys.token(self.role().map.token))
            if peer not in self._open:  # Otherwise `opened` is dropped before it has a socket.
                self._open[peer] = opened, self._calls.spawn(_close_when_cancelled(opened))
        self._used_at[peer] = self._context.now()
        try:
            reply = await _call(self._open[peer][0], peer, request)
        except Busy as error:
            if isinstance(error.__cause__, _UNAVAILABLE):
                self._avoided_until[peer.id] = self._context.now() + _AVOID_US
            raise
        self._avoided_until.pop(peer.id, None)
        return reply

    async def check_reachable(self, peer: PeerCluster, token: str) -> None:
        """Check that this node can log in at the cluster. Raises: InvalidArgument, which says what to do."""
        connections = await self._connect(peer, token)
        try:
            await _call(connections, peer, ops.SHARD_PAGE())
        except Busy as error:
            raise InvalidArgument(
                f"node {self._context.config.name!r} cannot log in at {peer.url:.400}: {error}. The "
                "nodes of the home cluster and of all shards must reach each other's client ports, "
                "and trust each other's certificates with --tls-ca"
            ) from error
        finally:
            await connections.close(goodbye=False)

    async def _connect(self, peer: PeerCluster, token: str) -> ClusterClient:
        if self._dial is None:
            raise Busy("this node cannot connect to other clusters")
        return await self._dial(peer.url, token, peer.id)

    def _tick(self, now: Micros) -> None:
        machine = self._context.metadata.machine
        if now < self._review_at or machine is None or (role := machine.shard_role) is None:
            return
        self._review_at = now + _REVIEW_US
        for peer in [each for each, used in self._used_at.items() if now - used > _IDLE_US]:
            del self._used_at[peer]
            self._open.pop(peer)[1].cancel()
        if role.map.token not in self._keys:  # A new node copies it while the old ones are there.
            self._calls.spawn(self._fetch_token(role.map.token))

    async def _fetch_token(self, token_id: str) -> None:
        with suppress(RaftqError):
            await self._keys.token(token_id)


async def _close_when_cancelled(connections: ClusterClient) -> None:
    try:
        await asyncio.Event().wait()
    finally:
        await connections.close(goodbye=False)


async def _call(connections: ClusterClient, peer: PeerCluster, request: ops.Call[ops.Reply]) -> ops.Reply:
    try:
        seconds = connections.allow(_CALL_SECONDS)
        # A handler begins outside any task, and the client's timeouts need one.
        work = connections.call(request, seconds, no_retry=(Busy, Throttled))
        return await asyncio.create_task(work)
    except _UNAVAILABLE as error:
        text = f"{peer.title} holds a part of the registry, and is unavailable: {error}"
        raise Busy(text, outcome=error.outcome) from error
