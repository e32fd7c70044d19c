"""Plans the steps that remain until replicas, voters and leaders are where they should be.

The controller (`cluster_controller.py`) starts them, and the scaling operations show them. These functions are pure, so
a dry run shows the real plan. Group 0 is the metadata group.

The metadata state machine itself places the first groups, and those dedicated to one queue. It does not know
the peer addresses of initial members. Where nodes share hosts, its leader therefore narrows the choice, which keeps the
replicas of a new group on different hosts.
"""

from collections import Counter
from collections.abc import Collection, Iterable, Sequence
from typing import Any, Literal, NamedTuple

from raftq.base.ids import METADATA_GROUP, GroupId
from raftq.base.placement.replica_planner import (
    NodeState,
    Placement,
    awaited_nodes,
    can_lose_one,
    hosts_matter,
    plan_leaders,
    plan_metadata_voters,
    plan_replicas,
)
from raftq.broker.metadata import CreateGroup, Group
from raftq.broker.metadata.table_rows import Settings
from raftq.broker.server.routing.router import GroupLeadership


class ClusterView(NamedTuple):
    """The metadata and what one node observes."""

    nodes: tuple[NodeState, ...]
    groups: dict[GroupId, Group]
    leaders: dict[GroupId, GroupLeadership]
    settings: Settings
    overdue: frozenset[GroupId] = frozenset()
    """The new groups that should have started by now."""
    filled: frozenset[str] = frozenset()
    """The nodes whose disk a move has filled. Balancing leaves them out, or it would fill them again."""

    @property
    def up(self) -> set[str]:
        return {node.name for node in self.nodes if node.is_up}

    def draining(self, name: str, *, is_draining: bool = True) -> "ClusterView":
        """The view as it would be with that node draining."""
        nodes = (n._replace(is_draining=is_draining) if n.name == name else n for n in self.nodes)
        return self._replace(nodes=tuple(nodes))

    def voters(self, number: GroupId) -> tuple[str, ...]:
        """The voters that the leader reports, or those in the metadata if there is no leader."""
        if number in self.leaders:
            return self.leaders[number].voters
        return _earlier_nodes(self.groups[number])

    def wanted_voters(self, voters: Sequence[str], *, balance: bool = False) -> tuple[str, ...]:
        """The nodes that should vote in group 0. A change copies nothing, so it is not put off."""
        return plan_metadata_voters(
            self.nodes,
            voters,
            factor=self.settings.replication_factor,
            over_hosts=balance or self.settings.rebalancing or self.settings.auto_rebalance,
        )


class PlanStep(NamedTuple):
    """One change of one group: of its replicas, its voters (group 0) or its leader."""

    action: Literal["move", "create", "voters", "transfer"]
    group: GroupId
    before: tuple[str, ...]
    after: tuple[str, ...]
    running: bool = False


def plan(view: ClusterView, *, balance: bool) -> list[PlanStep]:
    """Running steps, then the others in the order in which they should start."""
    groups = {number: group for number, group in view.groups.items() if number != METADATA_GROUP}
    stalled = _stalled_moves(view) | _moves_to_full_disks(view)
    before = {number: group.planned_nodes for number, group in groups.items()} | stalled
    stalled |= _stalled_starts(view)
    placement = before | stalled
    moves = _replica_moves(view, placement, balance=balance)
    moves |= {number: nodes for number, nodes in stalled.items() if number not in moves}
    steps = [_running(g) for g in groups.values() if g.is_changing and g.group not in moves]
    voters = view.voters(METADATA_GROUP)
    if (wanted := view.wanted_voters(voters, balance=balance)) != voters:
        steps.append(PlanStep("voters", METADATA_GROUP, voters, wanted, running=True))
    steps += [PlanStep("move", group, before[group], nodes) for group, nodes in moves.items()]
    if balance and groups:
        steps += _new_groups(view, placement | moves)
        steps = steps or _transfers(view)
    return steps


def _replica_moves(view: ClusterView, placement: Placement, *, balance: bool) -> dict[GroupId, tuple[str, ...]]:
    factor = view.settings.replication_factor
    new = [number for number, group in view.groups.items() if group.state == "creating"]
    if not (balance and view.filled):
        return plan_replicas(view.nodes, placement, factor, balance=balance, new=new)
    repairs = plan_replicas(view.nodes, placement, factor, balance=False, new=new)
    nodes = [node._replace(is_full=True) if node.name in view.filled else node for node in view.nodes]
    return repairs | plan_replicas(nodes, {**placement, **repairs}, factor, balance=True, new=new)


def _stalled_starts(view: ClusterView) -> dict[GroupId, tuple[str, ...]]:
    """The remaining nodes of each new group that starts over without a node that cannot create its replica.

    A group starts only once all its nodes have created their replicas. Until then the queue of a dedicated one can be
    neither changed nor deleted, so it leaves a node that is down or full if it gets a majority, and grows later.
    A shared group holds up only a rebalance. It leaves a full node if it gets all its replicas, and waits for one
    that is down, as the first groups do for nodes that are still starting.
    """
    full = {node.name for node in view.nodes if node.is_full}
    up = view.up
    remaining = {}
    for number in view.overdue:
        group = view.groups[number]
        unable = {each.node for each in group.replicas if each.state == "pending"} - (up - full)
        if unable and (group.is_dedicated or up.issuperset(unable)):
            remaining[number] = tuple(name for name in group.planned_nodes if name in up - unable)
    factor = view.settings.replication_factor
    wanted = min(factor, sum(not node.is_draining for node in view.nodes))
    possible = remaining | plan_replicas(view.nodes, remaining, factor, balance=False, new=remaining)
    needed = {number: wanted // 2 + 1 if view.groups[number].is_dedicated else wanted for number in remaining}
    return {number: nodes for number, nodes in remaining.items() if len(possible[number]) >= needed[number]}


def _stalled_moves(view: ClusterView) -> dict[GroupId, tuple[str, ...]]:
    """The earlier nodes of each group that was moving to a node that has failed. It is planned from those.

    Where nodes share hosts, the group would otherwise wait for a replica that it has never had, and a
    drain or a rebalance would wait with it.
    """
    if not hosts_matter(view.nodes):
        return {}
    failed = {node.name for node in view.nodes if node.has_failed}
    return {
        number: _earlier_nodes(group)
        for number, group in view.groups.items()
        if failed.intersection(group.target, group.joining)
    }


def full_targets(view: ClusterView) -> set[str]:
    """The nodes with a full disk to which a replica is being copied."""
    full = {node.name for node in view.nodes if node.is_full}
    return {name for group in view.groups.values() for name in full.intersection(group.target, group.joining)}


def _moves_to_full_disks(view: ClusterView) -> dict[GroupId, tuple[str, ...]]:
    """The earlier nodes of each group whose move has met a full disk, if the group can do without that node.

    Waiting would keep the disk full, and so stop the node's other replicas too.
    """
    full = full_targets(view)
    earlier = {
        number: _earlier_nodes(group)
        for number, group in view.groups.items()
        if full.intersection(group.target, group.joining)
    }
    if not earlier:
        return {}
    staying = {node.name for node in view.nodes if not (node.is_draining or node.has_failed)}
    repaired = earlier | plan_replicas(view.nodes, earlier, view.settings.replication_factor, balance=False)
    return {
        number: earlier[number]
        for number, nodes in repaired.items()
        if staying.issuperset(nodes) and len(nodes) >= len(view.groups[number].target)
    }


def _earlier_nodes(group: Group) -> tuple[str, ...]:
    """The group's nodes without those that a move is adding."""
    return tuple(sorted(each.node for each in group.replicas if each.node not in group.joining))


def waiting_groups(view: ClusterView) -> dict[str, list[GroupId]]:
    """Each failed node that is not draining, and the groups that wait for it to keep a majority off one host."""
    # A group without a leader waits for a quorum, and giving up a node does not help it.
    placement = {
        number: group.planned_nodes
        for number, group in view.groups.items()
        if number != METADATA_GROUP and number in view.leaders
    }
    voters = view.wanted_voters(view.voters(METADATA_GROUP))
    awaited = awaited_nodes(view.nodes, {METADATA_GROUP: voters}, len(voters))
    awaited |= awaited_nodes(view.nodes, placement, view.settings.replication_factor)
    return {
        node.name: [number for number, names in awaited.items() if node.name in names]
        for node in view.nodes
        if node.is_away and node.has_failed
    }


def _running(group: Group) -> PlanStep:
    if group.state == "creating":
        return PlanStep("create", group.group, (), group.planned_nodes, running=True)
    before = tuple(sorted(set(group.nodes.values()) - set(group.joining)))
    return PlanStep("move", group.group, before, group.planned_nodes, running=True)


def _new_groups(view: ClusterView, placement: dict[GroupId, tuple[str, ...]]) -> list[PlanStep]:
    # A group is "on the ring" if any queue may use it: it is neither group 0 nor dedicated to one queue.
    missing = view.settings.groups - sum(group.is_on_ring for group in view.groups.values())
    if missing <= 0:
        return []
    numbers = [GroupId(max(view.groups) + 1 + offset) for offset in range(missing)]
    factor = view.settings.replication_factor
    placed = plan_replicas(view.nodes, placement | dict.fromkeys(numbers, ()), factor, balance=False)
    # A group made with too few replicas would take partitions and protect them less than promised.
    complete = [number for number in numbers if len(placed.get(number, ())) == factor]
    return [PlanStep("create", g, (), placed[g]) for g in complete if not _needs_failed_host(view, placed[g])]


def _needs_failed_host(view: ClusterView, names: Collection[str]) -> bool:
    """Whether one host would have a majority of these replicas, only because another has failed."""
    hosts = Counter(node.host for node in view.nodes if node.name in names)
    reachable = Counter(node.host for node in view.nodes if not (node.is_draining or node.has_failed))
    staying = Counter(node.host for node in view.nodes if not node.is_draining)
    if can_lose_one(hosts.values(), len(names)) or can_lose_one(reachable.values(), len(names)):
        return False
    return can_lose_one(staying.values(), len(names))


def _transfers(view: ClusterView) -> list[PlanStep]:
    able = {node.name for node in view.nodes if node.accepts_replicas}
    led = {group: each for group, each in view.leaders.items() if group != METADATA_GROUP}
    planned = plan_leaders(
        {group: tuple(name for name in each.voters if name in able) for group, each in led.items()},
        {group: each.node for group, each in led.items()},
    )
    return [PlanStep("transfer", group, (led[group].node,), (name,)) for group, name in planned.items()]


def obstacle(view: ClusterView, step: PlanStep) -> str | None:
    """Why the step cannot make progress now."""
    group = view.groups.get(step.group)
    if group is not None and group.state == "active" and step.group not in view.leaders:
        return "the group has no leader"
    copying = set(step.after) - set(step.before)
    if step.running and group is not None:
        copying |= _rebuilding(group) & set(step.after)
    for node in view.nodes:
        if node.name in copying and (node.is_full or not node.is_up):
            return f"{node.name} {'has a full disk' if node.is_up else 'is down'}"
    if step.action == "create" and not step.running and (awaited := _awaited_node(view, step)):
        return f"{awaited} is down"
    return None


def _awaited_node(view: ClusterView, step: PlanStep) -> str | None:
    """A node that may come back, and would keep a new group from having two replicas on one host.

    Without waiting for it, a rolling restart that adds processes leaves groups that one machine can stop.
    """
    hosts = [node.host for node in view.nodes if node.name in step.after]
    if len(set(hosts)) == len(hosts):
        return None
    away = (node for node in view.nodes if node.is_away and not node.has_failed)
    return next((node.name for node in away if node.host not in hosts), None)


def _rebuilding(group: Group) -> set[str]:
    return {each.node for each in group.leaving if each.state == "lost"}


def impact(view: ClusterView, names: Collection[str]) -> list[dict[str, Any]]:
    """Each group that would lack a voter if these nodes failed, besides those that are down."""
    found = []
    for number, group in view.groups.items():
        voters = view.voters(number)
        left = sorted(set(voters) & view.up - set(names) - _rebuilding(group))
        if group.state == "active" and len(left) < len(voters):
            has_quorum = 2 * len(left) > len(voters)
            found.append({"group": number, "voters": voters, "left": left, "quorum": has_quorum})
    return found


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
