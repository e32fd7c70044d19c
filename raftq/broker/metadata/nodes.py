"""Applies the metadata commands that register a node's client address and replace its data directory.

A data directory is identified by its incarnation, a random number that is never reused.
"""

from msgspec.structs import replace

from raftq.base.limits import MAX_NODES
from raftq.broker.metadata import groups, membership
from raftq.broker.metadata.commands import RegisterNode, ReplaceNode
from raftq.broker.metadata.records import Node
from raftq.broker.metadata.replies import NodeReply
from raftq.broker.metadata.tables import Tables
from raftq.errors import Busy, ClusterMismatch, InvalidArgument


def register(tables: Tables, command: RegisterNode) -> NodeReply:
    """Record the node's client address and labels. This does not make an unknown node a member.

    Raises: ClusterMismatch, Busy.
    """
    known = tables.nodes.get(command.name)
    if known is None:
        membership.check_not_removed(tables, command.name, command.incarnation)
        if len(tables.nodes) >= MAX_NODES:
            raise Busy(f"a cluster has at most {MAX_NODES} nodes", reason="cluster_limit")
        known = Node(command.name, command.incarnation, is_founder=False)
    elif known.incarnation != command.incarnation:
        raise ClusterMismatch(
            f"node {command.name!r} is registered with another data directory; give the new "
            "directory another name, or let it replace this node"
        )
    node = replace(known, host=command.host, port=command.port, labels=command.labels)
    if node != tables.nodes.get(command.name):
        tables.put_node(node)
    return NodeReply(node.name, tables.version)


def replace_node(tables: Tables, command: ReplaceNode) -> NodeReply:
    """Give the node's name and membership to a new data directory, and refuse the old one.

    Raises: InvalidArgument, ClusterMismatch.
    """
    known = tables.nodes.get(command.name)
    if known is None:
        raise InvalidArgument(f"no node {command.name!r} is known")
    if known.incarnation == command.successor:
        return NodeReply(known.name, tables.version)
    if known.incarnation != command.incarnation:
        raise ClusterMismatch(f"node {command.name!r} has been replaced meanwhile; see `raftq cluster status`")
    # The client address is unknown until the new incarnation registers.
    tables.put_node(replace(known, incarnation=command.successor, host="", port=0))
    groups.lose_replicas_of(tables, command.name, command.incarnation)
    return NodeReply(known.name, tables.version)
