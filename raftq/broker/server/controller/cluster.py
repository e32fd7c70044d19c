"""The cluster controller: on the metadata leader, it decides which nodes have each group's replicas.

Each tick plans (`planning.py`) and starts a few replica moves, to replace failed nodes, drain others, or
rebalance. The reconcilers of all nodes carry the moves out.

All decisions are stored in the metadata, so a new leader resumes them. Only observations are kept in
memory, by every node, such as how long a node has been down; a restart can delay re-replication but never hasten it.
"""

from typing import Final

from raftq.base.ids import METADATA_GROUP, GroupId, Micros
from raftq.base.limits import SECOND
from raftq.base.observability.logs import logger
from raftq.base.placement.plan import NodeState, with_racks_of_hosts
from raftq.base.placement.quorum import reached_from
from raftq.base.wire import operations as ops
from raftq.broker.metadata import Command, ConfigureCluster, CreateGroup, MetadataMachine, MoveGroup, RemoveNode, encode
from raftq.broker.metadata.commands import ReportRebalance
from raftq.broker.server.context import NodeContext
from raftq.broker.server.controller.planning import ClusterView, PlanStep, full_targets, obstacle, plan
from raftq.broker.server.routing.calls import NodeCalls
from raftq.broker.server.routing.leaders import voter_nodes
from raftq.broker.server.routing.router import Router
from raftq.broker.server.stats.node_stats import NodeStats
from raftq.log.host import Group, LogPosition
from raftq.log.host.moves import committed_membership

_log = logger("raftq.server")

DISCOVERY_US: Final = 6 * SECOND
"""No running node is removed this soon after a join: idle clients take about 5 s to learn its address."""

RACK_ROLLOUT_US: Final = 600 * SECOND
"""While only some nodes have a rack, automatic rebalancing waits this long after a rack has changed."""

START_US: Final = SECOND
"""How long a new group waits for a node that is down or full. A full one may still create its replica."""

TRANSFER_PAUSE_US: Final = SECOND
TRANSFER_ROUNDS_MAX: Final = 10
"""A rebalance ends after this many attempts to even out leaders, even if some keep moving back."""


class ClusterController:
    """Runs on every node, and acts while that node leads the metadata group."""

    def __init__(self, context: NodeContext, router: Router, calls: NodeCalls, stats: NodeStats) -> None:
        self._context = context
        self._router = router
        self._calls = calls
        self._stats = stats
        self._last_up: dict[str, Micros] = {}
        self._up: set[str] = set()
        self._changed_at = self._joined_at = self._ticked_at = context.now()
        self._racks: dict[str, str] = {}
        self._rack_changed_at = context.now()
        """This node's own start counts, because it may be a step of a rolling restart."""
        self._creating_since: dict[GroupId, Micros] = {}
        self._filled: frozenset[str] = frozenset()
        """The nodes whose disk a move has filled since the last requested rebalance, which is `_rebalance`."""
        self._rebalance = 0
        self._transferred_at = Micros(0)
        self._transfer_rounds = 0
        self._in_flight = 0
        self._planned: tuple[ClusterView, bool, list[PlanStep]] | None = None
        context.events.tick.listen(self._tick)

    def node_states(self, machine: MetadataMachine) -> tuple[NodeState, ...]:
        """The members, as the planner needs them."""
        host, now = self._context.host, self._ticked_at
        up, timeout = {host.identity.name, *host.links.up()}, machine.settings.down_timeout_us
        peer_hosts = {member.name: member.host for member in host.identity.members}
        states = tuple(
            NodeState(
                node.name,
                node.labels.get("rack", ""),
                is_up=node.name in up,
                is_draining=bool(node.departure),  # "drain", "remove", or "" if it stays.
                has_failed=node.name not in up and now - self._last_up.get(node.name, now) > timeout,
                is_full=self._stats.is_full(node.name),
                host=peer_hosts.get(node.name, node.peer_host),
            )
            for node in machine.nodes()
            if node.is_member
        )
        return with_racks_of_hosts(states)

    def view(self, machine: MetadataMachine) -> ClusterView:
        groups = {group.group: group for group in machine.groups()}
        leaders = {group: found for group in groups if (found := self._router.leaders.of(group))}
        nodes = self.node_states(machine)
        late = (number for number, since in self._creating_since.items() if self._ticked_at - since >= START_US)
        overdue = frozenset(number for number in late if number in groups and groups[number].state == "creating")
        return ClusterView(nodes, groups, leaders, machine.settings, overdue, self._filled)

    def _tick(self, now: Micros) -> None:
        self._watch_nodes(now)
        machine, leader = self._context.metadata.machine, self._router.leading(METADATA_GROUP)
        if machine is not None:
            self._watch_racks(machine, now)
            self._watch_groups(machine, now)
        if leader is None or machine is None or self._in_flight:
            return
        view, settings = self.view(machine), machine.settings
        if view.filled and machine.rebalance.is_running:
            problems = tuple(f"a replica filled the disk of {name}" for name in sorted(view.filled))
            self._propose(leader, ReportRebalance(machine.rebalance.number, problems, is_finished=False))
        is_calm = now - self._changed_at >= self._context.config.tuning.calm_us
        may_start = settings.auto_rebalance and is_calm and not self._is_gaining_racks(now)
        balance = settings.rebalancing or may_start
        if self._planned is None or self._planned[:2] != (view, balance):
            self._planned = (view, balance, plan(view, balance=balance))
        steps = self._planned[2]
        # A "transfer" moves only a leadership. `machine.rebalance` is the part that moves partitions.
        if settings.rebalancing and all(step.action == "transfer" for step in steps):
            if not machine.rebalance.is_running:
                self._finish_rebalance(leader, view, steps, now)
        elif commands := _startable(view, steps):
            self._transfer_rounds = 0
            if balance and not settings.rebalancing:
                commands.append(ConfigureCluster(rebalancing=True))
            for command in commands:
                self._propose(leader, command)
        for node in machine.nodes():
            if node.departure == "remove" and not self.removal_obstacle(view, leader, node.name):
                self._propose(leader, RemoveNode(name=node.name, incarnation=node.incarnation))

    def are_replicas_placed(self) -> bool:
        """Whether the last plan of a rebalance had only leaders left to move. Only the leader knows."""
        if self._planned is None:
            return False
        view, balance, steps = self._planned
        machine = self._router.metadata()
        is_current = view.settings == machine.settings and all(
            view.groups.get(group.group) == group for group in machine.groups()
        )
        return balance and is_current and all(step.action == "transfer" for step in steps)

    def _watch_nodes(self, now: Micros) -> None:
        host = self._context.host
        up = {host.identity.name, *host.links.up()}
        if up != self._up:
            self._up, self._changed_at = up, now
        names = [member.name for member in host.identity.members]
        if any(name not in self._last_up for name in names):
            self._joined_at = self._changed_at = now
        # Time that this node spent paused or cut off says nothing about the others.
        has_leader = self._router.leaders.of(METADATA_GROUP) is not None
        elapsed, self._ticked_at = now - self._ticked_at, now
        unobserved = 0 if has_leader and elapsed < SECOND else elapsed
        self._last_up = {
            name: now if name in up else Micros(min(self._last_up.get(name, now) + unobserved, now)) for name in names
        }

    def _watch_racks(self, machine: MetadataMachine, now: Micros) -> None:
        racks = {node.name: node.labels.get("rack", "") for node in machine.nodes() if node.is_member}
        if any(self._racks.get(name, rack) != rack for name, rack in racks.items()):
            self._rack_changed_at = now
        self._racks = racks

    def _watch_groups(self, machine: MetadataMachine, now: Micros) -> None:
        groups = machine.groups()
        creating = (group.group for group in groups if group.state == "creating")
        self._creating_since = {number: self._creating_since.get(number, now) for number in creating}
        if self._rebalance != machine.rebalance.number:
            self._rebalance, self._filled = machine.rebalance.number, frozenset()
        self._filled = self._filled.intersection(self._last_up)  # A removed node's name may be used again.
        if any(group.joining for group in groups):
            for name in sorted(full_targets(self.view(machine)) - self._filled):
                _log.warning("a replica move has filled a disk", node=name)
                self._filled |= {name}

    def _is_gaining_racks(self, now: Micros) -> bool:
        """Whether a rolling restart seems to be giving the nodes their racks.

        The planner takes the nodes without a rack for one rack. Halfway through the restart, it would
        copy every group to the first node that has a rack, and afterwards copy most of them away again.
        """
        is_partial = any(self._racks.values()) and not all(self._racks.values())
        return is_partial and now - self._rack_changed_at < RACK_ROLLOUT_US

    def removal_obstacle(self, view: ClusterView, leader: Group, name: str) -> str | None:
        """Why the node cannot be removed yet."""
        if any(name in group.nodes.values() for group in view.groups.values() if group.group):
            return "it still has replicas"
        if name in voter_nodes(leader) or committed_membership(leader) is None:
            return "it still votes in the metadata group"
        if name not in view.up:
            return None
        if away := [n.name for n in view.nodes if not (n.is_up or n.is_draining or n.has_failed)]:
            return f"{', '.join(away)} is down and may need it to find the cluster again"
        if self._context.now() - self._joined_at < DISCOVERY_US:
            return "clients are still learning the new nodes"
        if self._would_split(view):
            return "the other nodes may need it to bypass a cut link; see `raftq cluster status`"
        return None

    def _would_split(self, view: ClusterView) -> bool:
        """Whether the nodes that stay are connected only through those that are being removed."""
        nodes = self._router.metadata().nodes()
        staying = [n.name for n in nodes if n.name in view.up and n.departure != "remove"]
        cuts = [{*each["nodes"]} for each in self._stats.cut_links()]
        neighbours = {a: [b for b in staying if {a, b} not in cuts] for a in staying}
        return bool(staying) and len(reached_from(neighbours, staying[0], ())) < len(staying)

    def _finish_rebalance(self, leader: Group, view: ClusterView, transfers: list[PlanStep], now: Micros) -> None:
        if now - self._transferred_at < TRANSFER_PAUSE_US:
            return
        is_balanced = not transfers and len(view.leaders) == len(view.groups)
        if is_balanced or self._transfer_rounds >= TRANSFER_ROUNDS_MAX:
            self._transfer_rounds = 0
            self._propose(leader, ConfigureCluster(rebalancing=False))
            return
        self._transferred_at = now
        self._transfer_rounds += 1
        for step in transfers:
            self._calls.send(ops.TRANSFER_LEADER(group=step.group, name=step.after[0]))

    def _propose(self, leader: Group, command: Command) -> None:
        """Propose a command unless it would be refused or change nothing. The next tick plans again."""

        def done(reply: object, _position: LogPosition | None) -> None:
            self._in_flight -= 1
            if not isinstance(reply, Exception):
                _log.info("controller step", step=repr(command))

        header = encode(command)
        if self._router.metadata().draft().attempt(header).is_change:
            self._in_flight += 1
            leader.propose(header, b"", done, reserve=True)


def _startable(view: ClusterView, steps: list[PlanStep]) -> list[Command]:
    """The next commands within `max_moves`. A blocked move does not hold up the others."""
    free = [s for s in steps if s.action in ("move", "create") and not obstacle(view, s)]
    room = view.settings.max_moves - sum(step.running for step in free)
    able = {node.name for node in view.nodes if node.is_up and not node.is_full}
    moves: list[Command] = []
    creations: list[Command] = []
    restarts: list[Command] = []  # A new group has nothing to copy, and its queue may be waiting.
    for step in free:
        if step.running:
            continue
        if step.action == "create":
            creations.append(CreateGroup(nodes=step.after, group=step.group))
            continue
        group = view.groups[step.group]
        if group.state == "creating":
            if not able.issuperset(step.before):  # Otherwise it is about to become active.
                restarts.append(MoveGroup(group=step.group, nodes=step.after))
            continue
        departing = {each.node for each in group.leaving if group.replica_on(each.node) is None}
        if departing.isdisjoint(step.after):
            # Redirecting a running move comes first: it has a slot already.
            position = 0 if group.is_changing else len(moves)
            moves.insert(position, MoveGroup(group=step.group, nodes=step.after))
    return restarts + (moves or creations)[: max(room, 0)]
