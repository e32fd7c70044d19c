"""Serves `raise_level`: an operator tells the cluster to use a feature level now, without the wait."""

from dataclasses import dataclass

from raftq.base.limits import MIB
from raftq.base.wire import operations as ops
from raftq.broker.metadata import ActivateLevel
from raftq.broker.server.controller.disk_pressure import FREE_BYTES_MIN
from raftq.broker.server.controller.feature_level import activation
from raftq.broker.server.routing.calls import NodeCalls
from raftq.broker.server.routing.dispatcher import serves
from raftq.broker.server.routing.server_call import ServerCall
from raftq.errors import StorageFull, UnsupportedVersion


@dataclass
class LevelRequests:
    """Serves the request on the metadata leader, and its part on each node."""

    calls: NodeCalls

    @serves(ops.RAISE_LEVEL)
    async def _raise_level(self, call: ServerCall, fields: ops.RaiseLevel) -> ops.RaisedLevel:
        host, level = call.context.host, fields["level"]
        if host.identity.level < level:
            rooms = await self.calls.responding([host.identity.name, *host.links.up()], ops.HAS_ROOM())
            supported = host.levels.supported()
            if behind := [name for name, highest in supported.items() if (highest or 0) < level]:
                raise UnsupportedVersion(
                    f"feature level {level} waits for {', '.join(behind)}; start and upgrade every node, "
                    "remove --max-feature-level, and replace nodes that are lost"
                )
            # A node that fails to store the level loses its peers, and with it a group may lose its majority.
            if full := sorted(name for name, reply in rooms.items() if not reply["room"]):
                raise StorageFull(
                    f"feature level {level} waits for disk space on {', '.join(full)}; "
                    f"free {FREE_BYTES_MIN // MIB} MiB there, and repeat the request"
                )
            host.levels.advance(at_least=level)
        if host.identity.level < level:
            raise StorageFull(f"node {host.identity.name} could not store the feature level; see its log")
        # The reconcilers would do both too. Once it is committed, the level survives the loss of this node.
        await call.change(ActivateLevel(level=level))
        # Otherwise the caller's next request could reach a group first, and get the rules of the old level.
        await self.calls.responding([host.identity.name, *host.links.up()], ops.TAKE_LEVEL(level=level))
        return {"feature_level": host.identity.level}

    @serves(ops.TAKE_LEVEL)
    async def _take_level(self, call: ServerCall, fields: ops.TakeLevel) -> ops.Empty:
        host = call.context.host
        host.levels.advance(at_least=fields["level"])
        for group in list(host.groups.values()):
            if group.leading and (header := activation(group, host.identity.level)):
                group.propose(header, b"", lambda *_: None, reserve=True)
        return {}
