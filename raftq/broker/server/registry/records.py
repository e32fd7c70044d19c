"""Serves the operations with which clients read and change a federation's registry.

The registry has a record for each member cluster and each federated queue. It may be divided among several
clusters, its shards. A request for a record that another shard owns is forwarded there.
"""

from collections.abc import Mapping
from contextlib import suppress
from typing import cast

import msgspec
from xxhash import xxh3_64_intdigest

from raftq.base.ids import PartitionNumber
from raftq.base.placement.federation import note_cursors
from raftq.base.wire import operations as ops
from raftq.broker.metadata import Command, MetadataMachine, commands, encode
from raftq.broker.queue.commands import SESSIONLESS
from raftq.broker.queue.commands.offsets import encode_set_cursor
from raftq.broker.server.admin.federation import registry_page
from raftq.broker.server.admin.queue_names import visible_prefixes
from raftq.broker.server.admin.tenants import creator_of
from raftq.broker.server.registry import forwarding
from raftq.broker.server.registry.driver import ShardDriver
from raftq.broker.server.registry.fence import ShardFence
from raftq.broker.server.registry.links import ShardLinks
from raftq.broker.server.routing.dispatcher import serves
from raftq.broker.server.routing.server_call import ServerCall
from raftq.errors import Busy, InvalidArgument, QueueNotEmpty, RaftqError


def command_of(name: str, fields: Mapping[str, object]) -> Command:
    """Build the metadata command that has the same name and fields as an operation. Raises: InvalidArgument."""
    try:
        return cast("Command", msgspec.convert({**fields, "do": name}, commands.ANY_COMMAND))
    except msgspec.ValidationError as error:
        raise InvalidArgument(f"{name}: {error}") from error


def _check_selection(fields: ops.GetRegistry) -> None:
    selection = fields.get("name"), fields.get("after")
    if fields.get("since") is not None and selection != (None, None):
        raise InvalidArgument("federation takes `since` only without `name` and `after`")


def _is_confirmed(metadata: MetadataMachine) -> bool:
    """Whether every shard has confirmed the current shard map."""
    return not (metadata.shard_role and metadata.shard_role.unconfirmed)


async def _note_own_part(call: ServerCall, put: commands.PutFederationQueue) -> None:
    """Store a new federated queue's layout also in this cluster's own part of it, in reserved cursors.

    Not every client does that, and if this shard is given up as lost, the record is rebuilt from nothing else.
    """
    # The layout lists the queue's parts: the ordinary queue that each cluster has of it.
    role, layout = call.metadata.shard_role, put.layout
    if role is None or layout is None or role.own not in role.map.shards:
        return
    own = next(each for each in call.metadata.federation[0].values() if each.id == role.own)
    with suppress(RaftqError):
        if own.name in layout.parts and (part := call.queue(put.name)).queue == layout.parts[own.name]:
            for cursor in note_cursors(role.map.home, own, layout):
                header = encode_set_cursor(
                    SESSIONLESS, queue=part.queue, partition=PartitionNumber(0), cursor=cursor, offset=0
                )
                await call.cluster.gather([ops.GROUP_PROPOSE(group=part.groups[0], header=header)])


class RegistryOperations:
    """Handles those operations. The client's own cluster checks permissions, also for what it forwards."""

    def __init__(self, links: ShardLinks, driver: ShardDriver, fence: ShardFence) -> None:
        self._links = links
        self._driver = driver  # Moves records between shards in the background.
        self._fence = fence  # Refuses requests while the shard map may be outdated.
        self.lookups = 0
        """The number of lookups by name that this node has served from its own tables."""

    @serves(ops.PUT_FEDERATION_CLUSTER)
    async def _put_cluster(self, call: ServerCall, fields: ops.PutCluster) -> ops.Revision:
        self._links.check_original()
        await call.change(command_of(ops.PUT_FEDERATION_CLUSTER.name, fields))
        with suppress(Busy):  # A shard that is down learns of it when it returns.
            await call.until(lambda: _is_confirmed(call.metadata))
        return {"revision": None}

    @serves(ops.REMOVE_FEDERATION_CLUSTER)
    async def _remove_cluster(self, call: ServerCall, fields: ops.ClusterRequest) -> ops.Revision:
        self._links.check_original()
        await call.change(command_of(ops.REMOVE_FEDERATION_CLUSTER.name, fields))
        name, metadata = fields["name"], call.metadata
        await call.until(
            lambda: not (metadata.shard_role and metadata.shard_role.map.leaving == name),
            f"cluster {name!r} is removed once every shard has confirmed that it has no queue "
            "there; see `raftq federation status`",
        )
        if name in metadata.federation[0]:
            raise QueueNotEmpty(f"cluster {name!r} holds queues of the federation; drain it first")
        with suppress(Busy):
            await call.until(lambda: _is_confirmed(metadata))
        return {"revision": None}

    @serves(ops.PUT_FEDERATION_QUEUE)
    async def _put_queue(self, call: ServerCall, fields: ops.PutQueue) -> ops.Revision:
        creator = creator_of(call.request)
        given = {**fields, "creator": creator} if creator else fields
        command = command_of(ops.PUT_FEDERATION_QUEUE.name, given)
        selection: ops.GetRegistry = {"name": fields["name"]}
        if call.metadata.shard_role is None:
            return {"revision": cast("int | None", await call.change(command))}
        page = self._own_page(call, selection)
        if "elsewhere" not in page:  # It would list the shards to ask.
            revision = cast("int | None", await call.change(command))
            if revision and not fields["revision"]:
                await _note_own_part(call, cast("commands.PutFederationQueue", command))
            return {"revision": revision}
        page = await forwarding.locate(self._links, page, selection)
        owner = forwarding.peers_in(page)[page["shard"]]
        return await self._links.call(owner, ops.SHARD_COMMAND(command=encode(command)))

    @serves(ops.FEDERATION, check=_check_selection)
    async def _registry(self, call: ServerCall, fields: ops.GetRegistry) -> ops.Registry:
        """Read a page of the registry, and leave out the queues that the caller may not see.

        The node that got the request does that, because the leader does not know the caller.
        """
        [page] = await call.cluster.gather([ops.FEDERATION_PAGE(**fields)])
        # Whether the client may later ask only for the changes since. Handovers are transfers of records.
        can_follow = "history" in page and not page.get("handovers") and "elsewhere" not in page
        if "elsewhere" in page:
            wanted: ops.GetRegistry = {"name": fields.get("name"), "after": fields.get("after")}
            page = await forwarding.locate(self._links, page, wanted)
        is_sharded = forwarding.is_sharded(page)
        if is_sharded and fields.get("name") is None and (after := fields.get("after")) is not None:
            page, can_follow = await forwarding.gather(self._links, page, after), False
        user = call.request.principal
        reply: ops.Registry = {
            "clusters": page["clusters"],
            "queues": [queue for queue in page["queues"] if user.sees(queue[0])],
            "next": page["next"],
        }
        if "map" in page:
            reply["map"] = page["map"]
        if can_follow:
            # A change that was hidden from the user is not repeated once they may see the queue.
            scope: list[object] = [page["history"], sorted(user.grants)]
            if "map" in page:
                scope.append(page["map"]["ring_epoch"])
                reply["shard"] = page["shard"]
            reply["revision"] = page["version"]
            reply["scope"] = xxh3_64_intdigest(msgspec.json.encode(scope)) >> 1
        if "gone" in page:
            reply["deleted"] = list(filter(user.sees, page["gone"]))
        return reply

    @serves(ops.FEDERATION_NAMES)
    async def _names(self, call: ServerCall, fields: ops.GetNames) -> ops.QueueNames:
        user, after, limit = call.request.principal, fields["after"], fields["limit"]
        prefixes = tuple(visible_prefixes(user, fields["prefix"]))
        found, size = list[str](), limit + 1
        start: str | None = after
        for prefix in prefixes:
            while start is not None and len(found) < limit:
                if not (start := max(start, prefix)).startswith(prefix):
                    break
                wanted = ops.GetRegistryPage(start=start, limit=size)
                [page] = await call.cluster.gather([ops.FEDERATION_PAGE(**wanted)])
                names, start = await forwarding.gather_names(self._links, page, wanted)
                found += [n for n in names if n != after and n.startswith(prefixes) and user.sees(n)]
                size = min(2 * size, ops.NAMES_MAX)
        return {"names": found[:limit]}

    def _own_page(self, call: ServerCall, fields: ops.GetRegistry) -> ops.RegistryPage:
        self._links.check_original()
        # The map alone is always served, because shards that start together ask each other for it.
        wants_rows = fields.get("name") or fields.get("after") or "start" in fields
        if wants_rows or fields.get("since") is not None:
            self._fence.check()
        return registry_page(call.metadata, fields)

    @serves(ops.FEDERATION_PAGE)
    async def _page(self, call: ServerCall, fields: ops.GetRegistryPage) -> ops.RegistryPage:
        page = self._own_page(call, fields)
        self.lookups += fields.get("name") is not None and "elsewhere" not in page
        return page

    @serves(ops.SHARD_PAGE)
    async def _shard_page(self, call: ServerCall, fields: ops.GetRegistryPage) -> ops.RegistryPage:
        self._links.role()
        return await self._page(call, fields)

    @serves(ops.SHARD_STATE)
    async def _state(self, call: ServerCall, _fields: ops.Empty) -> ops.ShardState:
        self._links.check_original()
        metadata = call.metadata
        return {
            "records": len(metadata.federation[1]),
            "lookups": self.lookups,
            "handovers": [(row.peer, row.phase) for row in metadata.handovers.values()],
            "unconfirmed": list(metadata.shard_role.unconfirmed) if metadata.shard_role else [],
            "problem": self._driver.problem,
        }
