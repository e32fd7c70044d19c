"""Applies the metadata commands about the cluster's nodes, and how work is spread over them.

Nodes are added, drained and removed, register their client addresses, and have their data directories replaced.
Every member has a replica of group 0, whose own Raft configuration records which of them vote. A data directory is
identified by its incarnation, a random number that is never reused. That of a removed node is kept, so that the
directory is refused permanently.

The metadata also has the placement settings, and the state of the last rebalance that an operator requested. The
controller, a task on the metadata leader, carries the rebalance out and reports its problems here. An automatic
rebalance never moves partitions; only a requested one does.
"""

from typing import Final

from msgspec.structs import asdict, replace

from raftq.base.ids import METADATA_GROUP
from raftq.base.limits import MAX_NODES
from raftq.base.text.shell_commands import raftq_command
from raftq.broker.metadata import federation_registry, groups
from raftq.broker.metadata.commands import (
    ConfigureCluster,
    DrainNode,
    JoinNode,
    RegisterNode,
    RelocateCluster,
    RemoveNode,
    ReplaceNode,
    ReportRebalance,
    StartRebalance,
)
from raftq.broker.metadata.replies import Changed, NodeReply
from raftq.broker.metadata.table_rows import Node, Rebalance, Relocation
from raftq.broker.metadata.tables import Tables
from raftq.errors import Busy, ClusterMismatch, InvalidArgument

PROBLEMS_MAX: Final = 20


def start_rebalance(tables: Tables, command: StartRebalance) -> None:
    """Start a rebalance, or join the running one, so that a retry does not erase its problems."""
    last = tables.rebalances.get(0, Rebalance())
    first_move = max(tables.partition_moves, default=0) + 1
    new = Rebalance(number=last.number + 1, is_running=True, first_move=first_move)
    row = last if last.is_running else new
    tables.rebalances[0] = replace(row, force=row.force or command.force)
    tables.put_settings(replace(tables.settings, rebalancing=True))


def report_rebalance(tables: Tables, command: ReportRebalance) -> None:
    """Add the controller's problems to the running rebalance, or mark it as finished."""
    row = tables.rebalances.get(0)
    if row is None or row.number != command.number or not row.is_running:
        return
    problems = tuple(dict.fromkeys(row.problems + command.problems))[:PROBLEMS_MAX]
    changed = replace(row, problems=problems, is_running=not command.is_finished)
    if changed != row:
        tables.rebalances[0] = changed
        tables.version += 1


def forget_rebalance_problems(tables: Tables) -> None:
    """Clear the problems of a finished rebalance, so that whoever waits for a new change is not shown them."""
    row = tables.rebalances.get(0)
    if row is not None and row.problems and not row.is_running:
        tables.rebalances[0] = replace(row, problems=())
        tables.version += 1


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
        federation_registry.relocate(tables)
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
        forget_rebalance_problems(tables)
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


def configure_placement(tables: Tables, command: ConfigureCluster) -> Changed:
    """Change the settings that the command gives."""
    given = {name: value for name, value in asdict(command).items() if value is not None}
    if (settings := replace(tables.settings, **given)) != tables.settings:
        tables.put_settings(settings)
    if command.rebalancing is not False:
        forget_rebalance_problems(tables)
    return Changed(tables.version)


def register(tables: Tables, command: RegisterNode) -> NodeReply:
    """Record the node's client address and labels. This does not make an unknown node a member.

    Raises: ClusterMismatch, Busy.
    """
    known = tables.nodes.get(command.name)
    if known is None:
        check_not_removed(tables, command.name, command.incarnation)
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
