"""Keeps a cluster with an outdated shard map from serving records of a federation's registry.

The map says which clusters, the shards, store which records. A cluster's map is outdated if it was given up
as lost, or restored from an archive. So its metadata leader asks the others before it first serves a record,
and in a shard it then asks every second. It installs any newer map, which drops a lost shard's records
(`shard_map.install`). A cluster that reaches nobody goes on serving.
"""

import asyncio
from contextlib import suppress
from typing import Final

import msgspec
from msgspec.structs import replace

from raftq.base.ids import METADATA_GROUP, Micros
from raftq.base.limits import SECOND
from raftq.base.observability.logs import logger
from raftq.base.placement.federation import ClusterRecord
from raftq.base.placement.shards import ShardMap
from raftq.base.wire import operations as ops
from raftq.broker.metadata import commands
from raftq.broker.metadata.records import ShardRole
from raftq.broker.metadata.shard_map import is_off_the_ring
from raftq.broker.server.context import NodeContext
from raftq.broker.server.registry.links import ShardLinks
from raftq.broker.server.routing.calls import NodeCalls
from raftq.broker.server.routing.router import Router
from raftq.errors import Busy, ClusterMismatch, RaftqError

_log = logger("raftq.server")

_PAUSE_SECONDS: Final = 1.0
_RETRY_SECONDS: Final = 0.02
_STALL_US: Final = 3 * SECOND
"""A process that has stood still for this long starts over, as a new leader does."""


class ShardFence:
    """Compares this cluster's map with the others', while this node is the metadata leader.

    It acts in a shard and in the home cluster, which keeps the authoritative map.
    """

    def __init__(self, context: NodeContext, router: Router, calls: NodeCalls, links: ShardLinks) -> None:
        self._context = context
        self._router = router
        self._calls = calls
        self._links = links
        self._watching: asyncio.Task[None] | None = None
        self._has_asked = False
        self._outdated_ring: int | None = None
        """The epoch of this cluster's hash ring, if it has missed a transfer of records since."""
        self._reviewed_at = 0
        context.events.tick.listen(self._review)

    def check(self) -> None:
        """Refuse with Busy unless the map may be trusted. The leader calls it before it serves a record."""
        self._review(self._context.now())
        if (role := self._role()) and role.map.ring_epoch == self._outdated_ring:
            raise Busy(
                "this shard's data is older than the last change of the ring; stop it, and run "
                "`raftq federation shard remove NAME --force`"
            )
        if self._watching and not self._has_asked:
            raise Busy("this shard is asking the others whether its map is current; retry", retry_after=_RETRY_SECONDS)

    def _role(self) -> ShardRole | None:
        """Return this cluster's role in the registry; None unless this node leads and there are others to ask."""
        machine = self._context.metadata.machine
        if machine is None or (role := machine.shard_role) is None or self._links.is_copy:
            return None
        shards = role.map.participants
        has_peers = any(each != role.own for each in shards) if role.is_home else role.own in shards
        return role if has_peers and self._router.leading(METADATA_GROUP) else None

    def _review(self, now: Micros) -> None:
        has_stalled, self._reviewed_at = now - self._reviewed_at > _STALL_US, now
        role = self._role()
        if self._watching and (role is None or has_stalled):
            self._watching.cancel()
            self._watching = None
        if role and not self._watching:
            self._has_asked = False
            self._watching = self._calls.spawn(self._watch())

    async def _watch(self) -> None:
        while role := self._role():
            silent = await self._ask_around(role)
            if role.is_home and not silent and self._role() == role:
                return  # From now on its map is the newest.
            await asyncio.sleep(_PAUSE_SECONDS)
        self._watching = None

    async def _ask_around(self, role: ShardRole) -> list[str]:
        """Request the others' maps, and return the shards that have not responded."""
        home = role.map.home
        silent = [each for each in role.map.participants if each not in {role.own, home}]

        async def ask(cluster: str) -> None:
            with suppress(RaftqError):
                page = await self._links.call(self._links.peer(cluster), ops.SHARD_PAGE())
                if "map" in page:
                    await self._learn(role, page)
                if cluster != home:
                    silent.remove(cluster)
                self._has_asked |= role.is_home or cluster == home or not silent

        asked = [] if role.is_home else [home]
        if role.is_home or not self._has_asked or self._links.has_failed(home):
            asked += silent
        # Separate tasks end at once when the node stops.
        for task in [self._calls.spawn(ask(each)) for each in asked]:
            await task
        self._has_asked = True
        return silent

    async def _learn(self, role: ShardRole, page: ops.RegistryPage) -> None:
        found = msgspec.convert(page["map"], ShardMap)
        # Off the ring: the other map shows that no record in this cluster is valid.
        is_off = not role.is_home and is_off_the_ring(role, found)
        # A former shard's page lacks some clusters.
        if found.epoch <= role.map.epoch or ("elsewhere" in page and not is_off):
            return
        if is_off and (role.own in found.lost or role.own in role.map.holders):
            _log.warning("registry shard was given up as lost; dropping its records")
        # The shards' shared login stays this cluster's own.
        found = replace(found, token=role.map.token, verifier=role.map.verifier)
        clusters = msgspec.convert(page["clusters"], tuple[ClusterRecord, ...])
        try:
            await self._calls.propose(commands.InstallShardMap(role.own, found, clusters))
        except ClusterMismatch:
            self._outdated_ring = role.map.ring_epoch
