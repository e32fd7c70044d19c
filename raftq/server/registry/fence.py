"""A shard finds out whether it was given up as lost, which the home cluster could not tell it.

Its metadata leader asks before it first serves a record, and then every second. Installing the map that it
gets drops the records (`shard_map.install`). A shard that reaches nobody goes on serving.
"""

import asyncio
from contextlib import suppress
from typing import Final

import msgspec
from msgspec.structs import replace

from raftq.errors import Busy, RaftqError
from raftq.ids import METADATA_GROUP, Micros
from raftq.limits import SECOND
from raftq.metadata import commands
from raftq.metadata.records import ShardRole
from raftq.metadata.shard_map import is_off_the_ring
from raftq.observability.logs import logger
from raftq.placement.federation import ClusterRecord
from raftq.placement.shards import ShardMap
from raftq.server.context import NodeContext
from raftq.server.registry.links import ShardLinks
from raftq.server.routing.calls import Calls
from raftq.server.routing.router import Router
from raftq.tasks import together
from raftq.wire import operations as ops

_log = logger("raftq.server")

_PAUSE_SECONDS: Final = 1.0
_RETRY_SECONDS: Final = 0.02
_STALL_MICROS: Final = 3 * SECOND
"""A process that has stood still for this long starts over, as a new leader does."""


class ShardFence:
    """Runs on every node, and acts while that node leads group 0 of a shard."""

    def __init__(
        self, context: NodeContext, router: Router, calls: Calls, links: ShardLinks
    ) -> None:
        self._context = context
        self._router = router
        self._calls = calls
        self._links = links
        self._watching: asyncio.Task[None] | None = None
        self._has_asked = False
        self._reviewed_at = 0
        context.events.tick.listen(self._review)

    def check(self) -> None:
        """Before the leader serves a record. Raises: Busy."""
        self._review(self._context.now())
        if self._watching and not self._has_asked:
            raise Busy(
                "this shard is asking the others whether it still is one; retry",
                retry_after=_RETRY_SECONDS,
            )

    def _role(self) -> ShardRole | None:
        """None unless this node leads a cluster that can be given up."""
        machine = self._context.metadata.machine
        if machine is None or (role := machine.shard_role) is None or role.is_home:
            return None
        is_shard = role.own == self._links.own and role.own in role.map.participants
        return role if is_shard and self._router.leading(METADATA_GROUP) else None

    def _review(self, now: Micros) -> None:
        has_stalled, self._reviewed_at = now - self._reviewed_at > _STALL_MICROS, now
        role = self._role()
        if self._watching and (role is None or has_stalled):
            self._watching.cancel()
            self._watching = None
        if role and not self._watching:
            self._has_asked = False
            self._watching = self._calls.spawn(self._watch())

    async def _watch(self) -> None:
        while True:
            if role := self._role():
                await self._ask_around(role)
            await asyncio.sleep(_PAUSE_SECONDS)

    async def _ask_around(self, role: ShardRole) -> None:
        """The home cluster's response is enough, and so are those of all other shards."""
        home = role.map.home
        silent = [each for each in role.map.participants if each not in {role.own, home}]

        async def ask(cluster: str) -> None:
            with suppress(RaftqError):
                page = await self._links.call(self._links.peer(cluster), ops.SHARD_PAGE())
                if "map" in page:
                    await self._learn(role, page)
                if cluster != home:
                    silent.remove(cluster)
                self._has_asked |= cluster == home or not silent

        needs_all = not self._has_asked or self._links.has_failed(home)
        await together(map(ask, [home, *silent] if needs_all else [home]))
        self._has_asked = True

    async def _learn(self, role: ShardRole, page: ops.RegistryPage) -> None:
        found = msgspec.convert(page["map"], ShardMap)
        if found.epoch > role.map.epoch and is_off_the_ring(role, found):
            if role.own in found.lost or role.own in role.map.holders:
                _log.warning("registry shard was given up as lost; dropping its records")
            found = replace(found, token=role.map.token, verifier=role.map.verifier)
            clusters = msgspec.convert(page["clusters"], tuple[ClusterRecord, ...])
            await self._calls.propose(commands.InstallShardMap(role.own, found, clusters))
