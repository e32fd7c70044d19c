"""Serves `raise_level`: an operator tells the cluster to use a feature level that it does not take by itself."""

from raftq.base import levels
from raftq.base.wire import operations as ops
from raftq.broker.metadata import ActivateLevel
from raftq.broker.server.routing.dispatcher import serves
from raftq.broker.server.routing.server_call import ServerCall
from raftq.errors import StorageFull, UnsupportedVersion


@serves(ops.RAISE_LEVEL)
async def _raise_level(call: ServerCall, fields: ops.RaiseLevel) -> ops.RaisedLevel:
    host, level = call.context.host, fields["level"]
    if host.identity.level < level:
        supported = host.levels.supported()
        if behind := [name for name, highest in supported.items() if (highest or 0) < level]:
            raise UnsupportedVersion(
                f"feature level {level} waits for {', '.join(behind)}; start and upgrade every node, "
                "remove --max-feature-level, and replace nodes that are lost"
            )
        host.levels.advance(at_least=level)
    if host.identity.level < level:
        raise StorageFull(f"node {host.identity.name} could not store the feature level; see its log")
    if levels.EVERY_LOG.at(level):
        # The reconciler would do this too. Once it is committed, the level survives the loss of this node.
        await call.change(ActivateLevel(level=level))
    return {"feature_level": host.identity.level}
