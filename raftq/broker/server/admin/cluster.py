"""Serves `replace_node`: an empty node takes over from a lost member of the same name.

The metadata leader records the new data directory's identity (its incarnation). The groups then replace the
old directory's replicas, and the response lists those that are still doing so.
"""

from raftq.base.wire import operations as ops
from raftq.broker.metadata import MetadataMachine, ReplaceNode
from raftq.broker.server.routing.dispatcher import serves
from raftq.broker.server.routing.server_call import ServerCall
from raftq.errors import InvalidArgument


@serves(ops.REPLACE_NODE)
async def _replace_node(call: ServerCall, fields: ops.NodeRequest) -> ops.Replaced:
    name, host = fields["name"], call.context.host
    known = call.metadata.node(name)
    if known is None or host.identity.member(name) is None:
        raise InvalidArgument(f"no member of this cluster is called {name!r}")
    is_up = name == host.identity.name or host.links.link(name).is_up
    successor = None if is_up else host.links.candidate(name)
    if successor is not None:
        await call.change(ReplaceNode(name, incarnation=known.incarnation, successor=successor))
    groups = _changing_on(call.metadata, name)
    if successor is not None or groups:
        return {"node": name, "groups": groups}
    if is_up:
        raise InvalidArgument(f"node {name!r} is up; only a lost node can be replaced")
    raise InvalidArgument(
        f"no replacement for node {name!r} is waiting: start a node of that name, at "
        "the same peer address, with an empty --data, then retry"
    )


def _changing_on(machine: MetadataMachine, name: str) -> list[int]:
    """The groups in which a replica of the node's previous incarnation is still being replaced."""
    known = machine.node(name)
    return [
        group.group
        for group in machine.groups()
        if known is not None and any(r.node == name and r.incarnation != known.incarnation for r in group.leaving)
    ]
