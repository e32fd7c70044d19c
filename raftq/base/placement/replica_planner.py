"""Plans on which nodes each group's replicas and leader should be, given where they are. The metadata leader
carries the plan out.

In order of priority, a plan keeps the replication factor, vacates draining and failed nodes, spreads each
group over racks and then over hosts, and evens out the replicas per node. A group never loses a replica
merely because no node is available to take it. Applying a plan and planning again yields no moves.

Rule: a node's absence never gives a host a majority of a group's voters that it lacked, because one disk would
then be a quorum. The group keeps the absent replica instead, and waits. Drains and new groups are exempt:
a drain is how an operator gives a node up, and a new group has no placement to keep.
"""

from collections import Counter, deque
from collections.abc import Collection, Mapping, Sequence
from ipaddress import ip_address
from typing import NamedTuple

from raftq.base.ids import METADATA_GROUP, GroupId

Placement = Mapping[GroupId, tuple[str, ...]]


class NodeState(NamedTuple):
    """A member of the cluster."""

    name: str
    rack: str = ""
    is_up: bool = True
    is_draining: bool = False
    has_failed: bool = False
    """Down for longer than the down timeout."""
    is_full: bool = False
    host: str = ""

    @property
    def accepts_replicas(self) -> bool:
        return self.is_up and not (self.is_draining or self.is_full)

    @property
    def is_away(self) -> bool:
        """Whether it is down, and has not been given up."""
        return not (self.is_up or self.is_draining)


def hosts_matter(nodes: Sequence[NodeState]) -> bool:
    """Whether some of the nodes share a host, but not all."""
    return 1 < len({node.host for node in nodes}) < len(nodes)


def with_racks_of_hosts(nodes: Sequence[NodeState]) -> tuple[NodeState, ...]:
    """Give each node without a rack that of another node on its host.

    Otherwise the host would seem to be in two racks, and be given two replicas of a group.
    """
    if not hosts_matter(nodes):
        return tuple(nodes)
    racks = {node.host: node.rack for node in sorted(nodes) if node.rack}
    return tuple(node._replace(rack=node.rack or racks.get(node.host, "")) for node in nodes)


class _SharedDomains(NamedTuple):
    """How many other replicas of a group share a node's rack and its host. Racks compare first."""

    rack: int
    host: int


class _PlacementDraft:
    """A placement being edited. The `new` groups have not started yet."""

    def __init__(self, nodes: Sequence[NodeState], placement: Placement, new: Collection[GroupId] = ()) -> None:
        self.nodes = {node.name: node for node in sorted(nodes)}
        self.accepting = [name for name, node in self.nodes.items() if node.accepts_replicas]
        self.staying = sum(not node.is_draining for node in nodes)
        self.has_racks = len({node.rack for node in nodes}) > 1
        self.hosts_matter = hosts_matter(nodes)
        self.failed = [name for name, node in self.nodes.items() if node.is_away and node.has_failed]
        self.new = {*new, *(group for group, names in placement.items() if not names)}
        self.groups = {group: list(placement[group]) for group in sorted(placement)}
        self.hosted: dict[str, dict[GroupId, None]] = {name: {} for name in self.nodes}
        for group, names in self.groups.items():
            for name in names:
                self.hosted[name][group] = None

    def load(self, name: str) -> int:
        return len(self.hosted[name])

    def sharing(self, group: GroupId, name: str, without: str = "") -> _SharedDomains:
        """Count the group's other replicas in the node's rack and on its host, unless all nodes share it."""
        node = self.nodes[name]
        others = [self.nodes[each] for each in self.groups[group] if each not in (name, without)]
        return _SharedDomains(
            rack=sum(each.rack == node.rack for each in others) if self.has_racks else 0,
            host=sum(each.host == node.host for each in others) if self.hosts_matter else 0,
        )

    def majority_host(self, names: Collection[str]) -> str | None:
        """The host that has a majority of these replicas. A single replica has no placement to protect."""
        if not self.hosts_matter or len(names) < 2:
            return None
        [(host, count)] = Counter(self.nodes[name].host for name in names).most_common(1)
        return host if 2 * count > len(names) else None

    def gives_majority(self, group: GroupId, after: Collection[str]) -> bool:
        """Whether these nodes would give a host a majority of the group that it lacks now."""
        if group in self.new:
            return False
        return self.majority_host(after) not in (None, self.majority_host(self.groups[group]))

    def may_move(self, group: GroupId, source: str, target: str) -> bool:
        """Whether a move keeps the rule on majorities, which holds while any node has failed."""
        if not self.failed or self.nodes[source].is_draining:
            return True
        others = [name for name in self.groups[group] if name != source]
        return not self.gives_majority(group, [*others, target])

    def free_nodes(self, group: GroupId) -> list[str]:
        """The nodes that could take a replica of the group."""
        return [name for name in self.accepting if group not in self.hosted[name]]

    def best_target(self, group: GroupId, source: str = "") -> str | None:
        """The node for the replica that is on `source`, or for an additional one."""
        free = self.free_nodes(group)
        return min(
            (name for name in free if not source or self.may_move(group, source, name)),
            key=lambda name: (self.sharing(group, name, source), self.load(name)),
            default=None,
        )

    def add(self, group: GroupId, name: str) -> None:
        self.groups[group].append(name)
        self.hosted[name][group] = None

    def remove(self, group: GroupId, name: str) -> None:
        self.groups[group].remove(name)
        del self.hosted[name][group]

    def move(self, group: GroupId, source: str, target: str) -> None:
        self.remove(group, source)
        self.add(group, target)

    def is_healthy(self, group: GroupId) -> bool:
        return all(self.nodes[name].is_up for name in self.groups[group])

    def repair(self, group: GroupId, factor: int) -> None:
        """Reach the replication factor, on nodes that stay."""
        self._shrink(group, max(min(factor, self.staying), 1))
        # Each change can allow a replacement that had to wait.
        while self._vacate_one(group) or self._grow(group, factor):
            pass

    def awaited(self, group: GroupId, factor: int) -> list[str]:
        """The failed nodes that a repaired group waits for, although other nodes are free."""
        if not self.free_nodes(group):
            return []
        absent = self._awaited_for_growth(group, self._additions(group, factor))
        return [name for name in self.failed if name in self.groups[group] or name in absent]

    def _shrink(self, group: GroupId, count: int) -> None:
        """Remove replicas until `count` are left, those that are down first if the rule allows that."""
        names = self.groups[group]
        surplus = self._surplus(group, count, crowded_first=False)
        drops_absent = any(self.nodes[name].is_away for name in surplus)
        if drops_absent and self.gives_majority(group, {*names} - {*surplus}):
            crowded = self._surplus(group, count, crowded_first=True)
            kept = [name for name in names if name not in crowded]
            has_quorum = 2 * sum(self.nodes[name].is_up for name in kept) > len(kept)
            if has_quorum and not self.gives_majority(group, kept):
                surplus = crowded
        for name in surplus:
            self.remove(group, name)

    def _surplus(self, group: GroupId, count: int, *, crowded_first: bool) -> list[str]:
        """Choose the replicas beyond `count`. With `crowded_first`, sharing a host outweighs being down."""
        names = self.groups[group]
        before = list(names)

        def dispensability(name: str) -> tuple[bool, int, bool, _SharedDomains, int, str]:
            node = self.nodes[name]
            sharing = self.sharing(group, name)
            crowding = sharing.host if crowded_first else 0
            return node.is_draining, crowding, not node.is_up, sharing, self.load(name), name

        while len(names) > count:
            names.remove(max(names, key=dispensability))
        surplus = [name for name in before if name not in names]
        names[:] = before
        return surplus

    def _vacate_one(self, group: GroupId) -> bool:
        """Move one replica off a draining or failed node; whether there was one."""
        for name in sorted(self.groups[group], key=lambda name: self.nodes[name].is_up):
            must_move = self.nodes[name].is_draining or self.nodes[name].has_failed
            if must_move and (target := self.best_target(group, name)):
                self.move(group, name, target)
                return True
        return False

    def _grow(self, group: GroupId, factor: int) -> bool:
        """Add the replicas that the group lacks; whether any was added."""
        additions = self._additions(group, factor)
        if self._awaited_for_growth(group, additions):
            return False
        for name in additions:
            self.add(group, name)
        return bool(additions)

    def _additions(self, group: GroupId, factor: int) -> list[str]:
        """Choose the nodes for the replicas that the group lacks."""
        names = self.groups[group]
        if len(names) >= factor:
            return []
        possible = len(names) + len(self.free_nodes(group))
        # An even number of voters tolerates no more failures than one voter fewer.
        count = min(factor, possible - 1 + possible % 2)
        additions = []
        while len(names) < count and (target := self.best_target(group)):
            self.add(group, target)
            additions.append(target)
        for name in additions:
            self.remove(group, name)
        return additions

    def _awaited_for_growth(self, group: GroupId, additions: list[str]) -> list[str]:
        """The absent nodes with which the group could grow without giving a host its majority."""
        names = self.groups[group]
        after = [*names, *additions]
        # A single replica is worse than several with a majority on one host.
        if not additions or len(names) < 2 or not self.gives_majority(group, after):
            return []
        staying = [node for node in self.nodes.values() if not node.is_draining]
        if not can_lose_one(Counter(node.host for node in staying).values(), len(after)):
            return []
        crowded = self.majority_host(after)
        absent = (node for node in staying if node.is_away and node.host != crowded)
        return [node.name for node in absent if node.name not in names]

    def spread(self, group: GroupId, *, over_hosts: bool = True) -> bool:
        """Move one replica to a rack or host where the group has fewer; whether there was one."""
        if not self.is_healthy(group):
            return False
        sharing = {name: self.sharing(group, name) for name in self.groups[group]}
        colocated = [name for name in sharing if any(sharing[name])]
        colocated.sort(key=lambda name: (sharing[name], self.load(name)), reverse=True)
        for source in colocated:
            if target := self.best_target(group, source):
                before, after = sharing[source], self.sharing(group, target, source)
                if after.rack < before.rack or (over_hosts and after < before):
                    self.move(group, source, target)
                    return True
        return False

    def balance(self, order: Sequence[GroupId]) -> None:
        """Spread the groups and even out the nodes, until neither finds a move."""
        while True:
            for group in order:
                while self.spread(group):
                    pass
            if not self.even_out():
                return
            while self.even_out():
                pass

    def even_out(self) -> bool:
        """Move one replica to a node that has at least two fewer; whether there was one."""
        sources = sorted(self.nodes, key=self.load, reverse=True)
        for target in sorted(self.accepting, key=self.load):
            for source in sources:
                if self.load(source) - self.load(target) < 2:
                    break
                if (group := self._movable(source, target)) is not None:
                    self.move(group, source, target)
                    return True
        return False

    def _movable(self, source: str, target: str) -> GroupId | None:
        # Newest first: redirecting a replica that this plan adds costs no extra copy.
        for group in reversed(self.hosted[source]):
            if (
                group not in self.hosted[target]
                and self.is_healthy(group)
                and self.sharing(group, target, source) <= self.sharing(group, source)
                and self.may_move(group, source, target)
            ):
                return group
        return None


def plan_replicas(
    nodes: Sequence[NodeState],
    placement: Placement,
    factor: int,
    *,
    balance: bool = True,
    new: Collection[GroupId] = (),
) -> dict[GroupId, tuple[str, ...]]:
    """The new nodes of each group that should change, groups with a node down first.

    A group without nodes is placed from scratch. Without `balance`, only the moves that the
    replication factor and draining or failed nodes require are planned. The `new` groups have nodes,
    but start only once all of them have created a replica, so they never wait for a failed one.
    """
    layout = _PlacementDraft(nodes, placement, new)
    order = sorted(layout.groups, key=layout.is_healthy)
    for group in order:
        layout.repair(group, factor)
    if balance:
        layout.balance(order)
    planned = {group: tuple(sorted(layout.groups[group])) for group in order}
    return {g: names for g, names in planned.items() if list(names) != sorted(placement[g])}


def awaited_nodes(nodes: Sequence[NodeState], placement: Placement, factor: int) -> dict[GroupId, list[str]]:
    """The failed nodes that each group waits for, because the free nodes would give a host its majority."""
    layout = _PlacementDraft(nodes, placement)
    for group in layout.groups:
        layout.repair(group, factor)
    return {group: names for group in layout.groups if (names := layout.awaited(group, factor))}


def plan_metadata_voters(
    nodes: Sequence[NodeState], voters: Sequence[str], *, factor: int = 3, over_hosts: bool = True
) -> tuple[str, ...]:
    """The nodes that should vote in the metadata group.

    Without `over_hosts`, hosts only guide the changes that are needed for other reasons.
    """
    staying = [node for node in nodes if not node.is_draining]
    count = metadata_voter_count(Counter(node.host for node in staying).values(), factor)
    if not over_hosts and min(len(voters), len(staying)) >= 5:
        count = 5
    layout = _PlacementDraft(nodes, {METADATA_GROUP: tuple(sorted(voters))})
    layout.repair(METADATA_GROUP, count)
    while layout.spread(METADATA_GROUP, over_hosts=over_hosts):
        pass
    wanted = sorted(layout.groups[METADATA_GROUP])
    # The other processes of a failed machine still count as staying, yet cannot take over a vote. Unless
    # the group shrinks, giving the machine up would be refused for whichever of its voters came first.
    given_up = (node for node in sorted(nodes) if node.is_draining and node.has_failed)
    for node in given_up:
        if layout.hosts_matter and node.name in wanted and len(wanted) > 3:
            wanted.remove(node.name)
    return tuple(wanted)


def metadata_voter_count(host_sizes: Collection[int], factor: int) -> int:
    """Return three, or five from five nodes on. `host_sizes` has the number of nodes on each host.

    It keeps to three if only that survives the loss of a host, unless the queue groups' `factor` is five.
    """
    needs_three = can_lose_one(host_sizes, 3) and not can_lose_one(host_sizes, 5)
    return 3 if sum(host_sizes) < 5 or (needs_three and factor < 5) else 5


def can_lose_one(sizes: Collection[int], voters: int) -> bool:
    """Whether an odd number of voters fits into hosts or racks of these sizes, with a majority in none."""
    return sum(min(size, voters // 2) for size in sizes) >= voters


def plan_leaders(candidates: Placement, leaders: Mapping[GroupId, str]) -> dict[GroupId, str]:
    """The leadership transfers that even out the groups led per node, as far as `candidates` allow."""
    planned = dict(sorted(leaders.items()))
    while chain := _transfer_chain(candidates, planned):
        planned.update(chain)
    return {group: name for group, name in planned.items() if name != leaders[group]}


def _transfer_chain(candidates: Placement, leaders: Mapping[GroupId, str]) -> dict[GroupId, str]:
    """Transfers that pass one leadership on to a node with two fewer: an augmenting path."""
    counts = Counter(leaders.values())
    led: dict[str, list[GroupId]] = {}
    for group, name in leaders.items():
        led.setdefault(name, []).append(group)
    for start, count in counts.most_common():
        chains: dict[str, dict[GroupId, str]] = {start: {}}
        pending = deque([start])
        while pending:
            name = pending.popleft()
            if counts[name] <= count - 2:
                return chains[name]
            for group in led.get(name, ()):
                for other in candidates[group]:
                    if other not in chains:
                        chains[other] = {**chains[name], group: other}
                        pending.append(other)
    return {}


def host_of(peer: str) -> str:
    """Return the host of a node with this peer address, `HOST:PORT`.

    The host is taken as written: names are not resolved, so two names of one machine are two hosts.
    An IPv6 address may lack its brackets, as it does in the cluster's status.
    """
    host = peer.rpartition(":")[0]
    return host.removeprefix("[").removesuffix("]")


def is_loopback(host: str) -> bool:
    """Return whether only its own machine reaches this host, as far as its spelling tells."""
    try:
        return ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"
