"""Applies the metadata commands that add, drain and remove nodes, and that change the placement settings.

Every member has a replica of group 0, whose own Raft configuration records which of them vote. A
removed node's incarnation (its data directory's id) is kept, so that the directory is refused permanently.
"""

from msgspec.structs import asdict, replace

from raftq.base.ids import METADATA_GROUP
from raftq.base.limits import MAX_NODES
from raftq.base.text.commands import raftq_command
from raftq.broker.metadata import groups, rebalance, shard_map
from raftq.broker.metadata.commands import ConfigureCluster, DrainNode, JoinNode, RelocateCluster, RemoveNode
from raftq.broker.metadata.records import Node, Relocation
from raftq.broker.metadata.replies import Changed, NodeReply
from raftq.broker.metadata.tables import Tables
from raftq.errors import Busy, ClusterMismatch, InvalidArgument


def join(tables: Tables, command: JoinNode) -> NodeReply:
    """Add a member, or change a member's peer address.

    Raises: ClusterMismatch, InvalidArgument, Busy.
    """
    name, known = command.name, tables.nodes.get(command.name)
    host, port = command.host, command.port
    check_not_removed(tables, name, command.incarnation)
    if known is not None and known.incarnation != command.incarnation:
        raise ClusterMismatch(
            f"the cluster already has a node named {name!r}, with another data directory; choose "
            f"another --name, or remove that node first: {raftq_command('cluster remove', name)}"
        )
    for other in tables.nodes.values():
        if other is not known and (other.peer_host, other.peer_port) == (host, port):
            raise InvalidArgument(f"another node has the peer address {host}:{port}")
    if known is None and len(tables.nodes) >= MAX_NODES:
        raise Busy(f"a cluster has at most {MAX_NODES} nodes", reason="cluster_limit")
    node = known or Node(name, command.incarnation, is_founder=False, labels=command.labels)
    addressed = replace(node, peer_host=host, peer_port=port)
    if addressed != known:
        tables.put_node(addressed)
    if not node.is_member:
        _admit(tables, name)
    return NodeReply(name, tables.version)


def _admit(tables: Tables, name: str) -> None:
    """Give a new member a replica of group 0, and ask for one more group if there are fewer than nodes."""
    group = tables.groups[METADATA_GROUP]
    replica = replace(groups.new_replicas(tables, [name])[0], state="created")
    tables.put_group(replace(group, replicas=(*group.replicas, replica)))
    wanted = max(tables.settings.groups, sum(each.is_on_ring for each in tables.groups.values()))
    if wanted < sum(node.is_staying for node in tables.nodes.values()):
        tables.put_settings(replace(tables.settings, groups=wanted + 1))


def relocate(tables: Tables, command: RelocateCluster) -> Changed:
    """Change all peer addresses at once. Client addresses are dropped until the nodes register."""
    if tables.relocation != command.cluster:
        for name, host, port in command.addresses:
            if (node := tables.nodes.get(name)) and node.is_member:
                tables.put_node(replace(node, peer_host=host, peer_port=port, host="", port=0))
        shard_map.relocate(tables)
        tables.put_relocation(Relocation(0, command.cluster))
    return Changed(tables.version)


def check_not_removed(tables: Tables, name: str, incarnation: int) -> None:
    """Raise ClusterMismatch if this data directory was removed from the cluster."""
    if incarnation in tables.removed_nodes:
        raise ClusterMismatch(f"node {name!r} was removed from the cluster")


def check_drain(tables: Tables, name: str) -> None:
    """Raise InvalidArgument if too few nodes would remain for the replicas without the node `name`."""
    remaining = sum(node.is_staying and node.name != name for node in tables.nodes.values())
    # Replicas that are still joining do not count: a growth that went wrong can be undone.
    sizes = [len(g.replicas) - len(g.joining) for g in tables.groups.values() if g.group]
    needed = min(tables.settings.replication_factor, max(sizes, default=1))
    if remaining < needed:
        lower = ", or lower the replication factor with `raftq cluster configure`"
        raise InvalidArgument(
            f"without node {name!r}, {remaining} node(s) would remain for {needed} replica(s) of "
            f"each group; join another node first{lower if remaining else ''}"
        )


def drain(tables: Tables, command: DrainNode) -> NodeReply:
    """Start or cancel the drain of a node. Raises: InvalidArgument."""
    node = tables.nodes.get(command.name)
    if node is None or node.incarnation != command.incarnation:
        raise InvalidArgument(f"no member of this cluster is called {command.name!r}")
    if node.departure != command.departure:
        if node.is_staying:
            check_drain(tables, node.name)
        tables.put_node(replace(node, departure=command.departure))
        rebalance.forget_problems(tables)
    return NodeReply(node.name, tables.version)


def remove(tables: Tables, command: RemoveNode) -> NodeReply:
    """Remove a drained node from the cluster. Raises: InvalidArgument."""
    name, node = command.name, tables.nodes.get(command.name)
    if node is not None and node.incarnation == command.incarnation:
        hosts = any(name in each.nodes.values() for each in tables.groups.values() if each.group)
        if hosts or node.departure != "remove":
            raise InvalidArgument(f"node {name!r} has not been drained for removal")
        group = tables.groups[METADATA_GROUP]
        replicas = tuple(each for each in group.replicas if each.node != name)
        leaving = tuple(each for each in group.leaving if each.node != name)
        tables.put_group(replace(group, replicas=replicas, leaving=leaving))
        tables.remove_node(node)
    return NodeReply(name, tables.version)


def configure(tables: Tables, command: ConfigureCluster) -> Changed:
    """Change the settings that the command gives."""
    given = {name: value for name, value in asdict(command).items() if value is not None}
    if (settings := replace(tables.settings, **given)) != tables.settings:
        tables.put_settings(settings)
    if command.rebalancing is not False:
        rebalance.forget_problems(tables)
    return Changed(tables.version)
