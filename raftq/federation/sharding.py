"""The federated client's methods that add and remove shards: the member clusters over which the registry of
queues is spread. Without shards, the home cluster stores all of it.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from typing import Final, get_args

from raftq.base.placement.shards import ShardMap
from raftq.base.task_groups import at_most
from raftq.base.text.parsing import parse_choice
from raftq.base.wire import operations as ops
from raftq.client.transport.url import parse_url
from raftq.errors import ClusterMismatch, ConnectionFailed, RaftqError, Timeout
from raftq.federation.adopting import Adoption, adopt
from raftq.federation.clusters.health import ShardRow, probe_shards
from raftq.federation.clusters.registry import Registry
from raftq.federation.live_level import require_live_level
from raftq.federation.moves.exact import Progress
from raftq.federation.rebuilding import RebuiltQueue, Unnoted, end_moves, rebuild

_POLL_SECONDS: Final = 0.1
_NOTES_AT_ONCE: Final = 16


def _ignore(_text: str, _done: int, _total: int | None) -> None:
    pass


class ShardAdministration:
    """The shard methods of a federated client.

    They need the admin permission on the home cluster.
    """

    _registry: Registry

    async def add_shard(
        self,
        name: str,
        *,
        home_url: str | None = None,
        progress: Progress | None = None,
        adopted: Callable[[Adoption], None] | None = None,
    ) -> list[ShardRow]:
        """Make a member a shard of the registry, and wait until it holds its share. Returns the shards.

        The first shard takes every record from the home cluster. Once begun, the change finishes
        without this client.

        Args:
            name: The cluster, on which the user must be an administrator too.
            home_url: Where the shards and their clients reach a home cluster that is no member. By
                default the URL that they have, or for the first shard this client's.
            progress: Called with a description, the records on that cluster, and None.
            adopted: As for `add_cluster`.

        Raises:
            InvalidArgument: It is unknown, lacks users, or cannot reach the other shards.
            ConnectionFailed: It is unreachable.
            Timeout: The change has begun, and waits for a cluster.
        """
        registry = self._registry
        member = registry.member((await registry.registered(name)).name)
        await member.reach()
        known = registry.shards
        usual = known.home_url if known and known.shards else registry.home_url
        url = usual if home_url is None else parse_url(home_url).public_url
        await require_live_level(member)
        await require_live_level(registry.client_of(known.home if known else ""))
        # The shard map and its token, for the member.
        invitation = await registry.call_home(ops.INVITE_SHARD(name=name, home_url=url))
        if member.record.id != (await self._current_map()).home:
            await member.call(ops.PREPARE_SHARD(**invitation))
        await registry.call_home(ops.ADD_SHARD(name=name))
        shards = await self._await_change(name, progress or _ignore)
        # Registers again the queues that the registry has lost.
        await adopt(registry, name, adopted)
        with suppress(RaftqError):  # The markers only improve a rebuild.
            await self._note_all(progress or _ignore)
        return shards

    async def _note_all(self, progress: Progress) -> None:
        queues = await self._registry.list_queues()

        async def note(at: int) -> None:
            progress("noting layouts", at, len(queues))
            # Mark each part with its layout, from which a lost shard's records can be rebuilt.
            await self._registry.note(queues[at].name, queues[at].layout)

        await at_most(_NOTES_AT_ONCE, map(note, range(len(queues))))

    async def remove_shard(
        self,
        name: str,
        *,
        force: bool = False,
        unnoted: Unnoted = "refuse",
        rebuilt: Callable[[RebuiltQueue], None] | None = None,
        progress: Progress | None = None,
    ) -> list[ShardRow]:
        """Move a shard's records to the others, or the last one's to the home cluster. Returns the shards.

        The cluster stays a member. Once begun, the change finishes without this client.

        Args:
            name: The cluster.
            force: If it is unreachable, give it up for good, and rebuild its records from the other
                members' queues. That needs an administrator of all; repeat the call after an error.
            unnoted: What a rebuild does with queues that show no sign of being federated: "refuse" to
                go on and name them, "adopt" them, or "skip" them.
            rebuilt: Called for each name that a rebuild has found.
            progress: As for `add_shard`.

        Raises:
            InvalidArgument: The cluster is unknown, the registry has never had a shard, or a
                rebuild needs a choice of `unnoted`.
            ConnectionFailed: It is unreachable, or a member that a rebuild needs.
            Timeout: The change has begun, and waits for a cluster.
        """
        parse_choice(unnoted, get_args(Unnoted), "unnoted")
        registry, progress = self._registry, progress or _ignore
        member = registry.member((await registry.registered(name)).name)
        shards = registry.shards
        if shards and member.record.id not in shards.lost:
            try:
                if force or member.record.id in shards.shards:
                    await member.reach()
            except (ConnectionFailed, ClusterMismatch) as error:
                if not force:
                    advice = "if it is lost for good, --force rebuilds its records"
                    raise ConnectionFailed(f"{error}; {advice}") from error
                await registry.call_home(ops.MARK_CLUSTER_LOST(name=name))
        if shards:
            await self._replace_lost(unnoted, rebuilt, progress)
        await registry.call_home(ops.REMOVE_SHARD(name=name))
        return await self._await_change(name, progress)

    async def _replace_lost(
        self, unnoted: Unnoted, rebuilt: Callable[[RebuiltQueue], None] | None, progress: Progress
    ) -> None:
        """Finish the current change of the hash ring without the lost shards, and then take each off it."""
        registry = self._registry
        while (shards := await self._current_map()).unrebuilt:
            lost = registry.name_of(shards.unrebuilt[0])
            if shards.previous:  # The ring is changing.
                rows = await rebuild(registry, shards, unnoted, lambda done: progress("rebuilding", done, None))
                if rebuilt:
                    for row in rows:
                        rebuilt(row)
                await self._await_change(lost, _ignore)
            else:
                await registry.call_home(ops.REMOVE_SHARD(name=lost))
        if shards.lost:
            await end_moves(registry, shards)

    async def _current_map(self) -> ShardMap:
        await self._registry.list_clusters(at_home=True)
        assert self._registry.shards is not None
        return self._registry.shards

    async def _await_change(self, name: str, progress: Progress) -> list[ShardRow]:
        """Wait for a change of the shards to finish.

        It times out only if no record moves for the client's timeout.
        """
        registry, seen, deadline = self._registry, None, 0.0
        while True:
            shards, home = await self._current_map(), await registry.call_home(ops.SHARD_STATE())
            rows = await probe_shards(registry)
            # `unconfirmed` lists the clusters that have yet to confirm the new map.
            if not shards.previous and not home["unconfirmed"]:
                return rows
            records = {row["name"]: row["records"] for row in rows}
            progress(f"records on {name}", records.get(name) or 0, None)
            state = home["unconfirmed"], [row["records"] for row in rows if row["handovers"]]
            if state != seen:
                seen, deadline = state, registry.now() + registry.timeout
            elif registry.now() > deadline:
                reason = next(filter(None, (row["error"] for row in rows)), home["problem"])
                raise Timeout(
                    f"the change of the shards is held up, and will go on by itself: {reason}; "
                    "see `raftq federation status`"
                )
            await asyncio.sleep(_POLL_SECONDS)
