"""Keeps the replicas of new groups on different hosts.

The metadata state machine itself places the first groups, and those dedicated to one queue. It does not know
the peer addresses of initial members. Where nodes share hosts, its leader therefore narrows the choice.
"""

from collections import Counter
from collections.abc import Iterable, Sequence

from raftq.base.ids import GroupId
from raftq.base.placement.plan import NodeState, hosts_matter, plan_replicas
from raftq.broker.metadata import CreateGroup, Group


def first_groups(nodes: Sequence[NodeState], *, first: int, count: int, factor: int) -> list[CreateGroup]:
    """Place the queue groups of a new cluster, also on nodes that are still starting."""
    started = [node._replace(is_up=True, has_failed=False, is_full=False) for node in nodes]
    numbers = [GroupId(first + offset) for offset in range(count)]
    placed = plan_replicas(started, dict.fromkeys(numbers, ()), factor)
    return [CreateGroup(nodes=names, group=number) for number, names in placed.items()]


def surplus_nodes(nodes: Sequence[NodeState], groups: Iterable[Group], factor: int) -> list[str]:
    """The running nodes to leave out, so that no choice among the others puts too many replicas on a host.

    Each host keeps as few nodes as `factor` allows, and those with the fewest replicas.
    """
    usable = [node for node in nodes if node.is_up and not node.is_draining]
    if not hosts_matter(usable) or len(usable) <= factor or _racks_separate_hosts(usable, factor):
        return []
    load = Counter(name for group in groups for name in group.planned_nodes)
    seen = Counter[tuple[str, str]]()
    rank_on_host = {}
    for node in sorted(usable, key=lambda node: (node.is_full, load[node.name], node.name)):
        seen[node.rack, node.host] += 1
        rank_on_host[node.name] = seen[node.rack, node.host]
    kept_per_host = sorted(rank_on_host.values())[factor - 1]
    return [name for name, rank in rank_on_host.items() if rank > kept_per_host]


def _racks_separate_hosts(nodes: Sequence[NodeState], factor: int) -> bool:
    """Whether each replica gets a rack of its own anyway."""
    racks = {node.rack for node in nodes}
    return factor == 1 or ("" not in racks and len(racks) >= factor)
