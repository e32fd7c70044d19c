"""Serves the operations that rebalance the cluster, drain and remove nodes, and preview the effect of that.

They only record the intent in the metadata. The controller on the metadata leader carries it out.

Nodes that are about to be stopped learn of each other through stop notices, so that they do not break a quorum
together.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any, Final

from msgspec.structs import replace

from raftq.base.ids import METADATA_GROUP, GroupId
from raftq.base.limits import SECOND
from raftq.base.placement.partition_planner import BundleMove, PartitionBundle
from raftq.base.text.quantities import counted
from raftq.base.wire import operations as ops
from raftq.broker.metadata import Command, ConfigureCluster, DrainNode, MetadataMachine, Node
from raftq.broker.metadata.commands import ReportRebalance, StartRebalance
from raftq.broker.metadata.table_rows import Departure
from raftq.broker.server.controller.cluster_controller import ClusterController
from raftq.broker.server.controller.move_control import MoveControl
from raftq.broker.server.controller.replica_plan import ClusterView, impact, obstacle, plan
from raftq.broker.server.routing.dispatcher import serves
from raftq.broker.server.routing.node_calls import NodeCalls
from raftq.broker.server.routing.router import voter_nodes
from raftq.broker.server.routing.server_call import ServerCall
from raftq.broker.server.stats.group_health import GroupHealth, QuorumReport
from raftq.errors import Busy, InvalidArgument

NOTICE_US: Final = 60 * SECOND
"""Longer than a node takes to exit. A node that still runs by then is not being stopped."""


def check_started(call: ServerCall) -> None:
    """Refuse with Busy until the cluster has its first queue group."""
    if len(call.metadata.groups()) < 2:
        raise Busy("the cluster is still starting", retry_after=0.1)


@dataclass
class ScalingOperations:
    """Handles the scaling operations. Each plans with the controller's view, and responds with the steps."""

    controller: ClusterController
    health: GroupHealth
    moves: MoveControl
    """Plans (`spreader`) and monitors (`watch`) the moves of partitions between groups."""

    def _view(self, call: ServerCall) -> ClusterView:
        check_started(call)
        return self.controller.view(call.metadata)

    @serves(ops.REBALANCE)
    async def _rebalance(self, call: ServerCall, fields: ops.Rebalance) -> ops.RebalancePlan:
        view, machine, force = self._view(call), call.metadata, bool(fields.get("force"))
        if fields.get("cancel"):
            problems = ("it was cancelled on request",)
            report = ReportRebalance(machine.rebalance.number, problems, is_finished=True)
            await _commit(call, report, fields)
            return {"steps": []}
        # A requested rebalance tries every node again.
        steps = _steps(view._replace(filled=frozenset()), balance=True)
        # The partition moves are a forecast: they are planned again once the replicas are in place.
        # Only groups "on the ring" take part: those that all queues share.
        groups = {g.group: g.planned_nodes for g in view.groups.values() if g.is_on_ring}
        for step in steps:
            is_new = step["group"] not in view.groups
            if is_new or (step["action"] == "move" and step["group"] in groups):
                groups[step["group"]] = tuple(step["after"])
        planned = await self.moves.spreader.plan(groups, force=force)
        steps += self._partition_steps(machine, planned.moves, groups)
        await _commit(call, StartRebalance(force), fields)
        return {"steps": steps, "notes": planned.notes, "problems": planned.problems}

    def _partition_steps(
        self,
        machine: MetadataMachine,
        waiting: Iterable[BundleMove],  # A bundle is the partitions that must move together.
        nodes: Mapping[GroupId, tuple[str, ...]],
    ) -> list[ops.PlannedStep]:
        """The running moves, then the waiting ones."""
        running = [
            BundleMove(
                PartitionBundle(tuple((p.queue, p.partition) for p in row.parts), row.parts[0].source),
                row.parts[0].target,
            )
            for row in self.moves.watch.running()
        ]
        return [
            {
                "action": "partition",
                "group": target,
                "before": list(nodes.get(bundle.group, machine.nodes_of(bundle.group))),
                "after": list(nodes.get(target, machine.nodes_of(target))),
                "running": position < len(running),
                "blocked": None,
                "source": bundle.group,
                "partitions": [
                    (found.name if (found := machine.queue_by_id(queue)) else "", number)
                    for queue, number in bundle.parts
                ],
                "bytes": bundle.stored_bytes,
            }
            for position, (bundle, target) in enumerate([*running, *waiting])
        ]

    @serves(ops.DRAIN_NODE)
    async def _drain(self, call: ServerCall, fields: ops.DrainNode) -> ops.NodePlan:
        view, node = self._view(call), _member(call.metadata, fields["name"])
        # A node's departure is "drain", "remove", or "" if it stays.
        departure = "" if fields.get("cancel") else node.departure or "drain"
        return await _depart(call, fields, view, node, departure)

    @serves(ops.REMOVE_NODE)
    async def _remove(self, call: ServerCall, fields: ops.ChangeNode) -> ops.NodePlan:
        view, machine, name = self._view(call), call.metadata, fields["name"]
        if machine.node(name) is None and any(n.name == name for n in machine.removed_nodes()):
            await call.read()
            return {"node": name, "steps": []}
        return await _depart(call, fields, view, _member(machine, name), "remove")

    @serves(ops.CONFIGURE_CLUSTER)
    async def _configure(self, call: ServerCall, fields: ops.Configure) -> ops.NewSettings:
        command, response = _configured(self._view(call), fields)
        await _commit(call, command, fields)
        return response

    @serves(ops.WHAT_IF)
    async def _what_if(self, call: ServerCall, fields: ops.WhatIf) -> ops.Impact:
        """Report what would lose its quorum if some nodes stopped.

        It queries the nodes directly, because a replica may have just lost its vote.
        """
        report = await self.health.query_nodes()
        call.lead(METADATA_GROUP)
        await call.read()
        return _impact(report, call.metadata, self._view(call), fields)

    @serves(ops.CLUSTER_PROGRESS)
    async def _progress(self, call: ServerCall, _fields: ops.Empty) -> ops.ClusterProgress:
        view, machine, departing = self._view(call), call.metadata, {}
        for node in machine.nodes():
            if node.departure == "remove":
                reason = self.controller.removal_obstacle(view, call.group, node.name)
                departing[node.name] = reason or "it is being removed"
            elif node.departure and _groups_on(view, node.name):
                departing[node.name] = "it still has replicas"
        rebalancing = view.settings.rebalancing
        moves = self._partition_steps(machine, self.moves.spreader.waiting, {})
        return {
            "steps": _steps(view, balance=rebalancing) + moves,
            "problems": list(machine.rebalance.problems),
            "rebalancing": rebalancing,
            "departing": departing,
            "staying": [node.name for node in view.nodes if not node.is_draining],
        }

    @serves(ops.TRANSFER_LEADER)
    async def _transfer(self, call: ServerCall, fields: ops.Transfer) -> ops.Leader:
        check_started(call)
        number, name = fields["group"], fields["name"]
        if call.metadata.group(number) is None:
            raise InvalidArgument(f"there is no group {number}; see `raftq cluster status`")
        group = call.lead(number)
        own, voters = call.context.config.name, voter_nodes(group)
        if name not in voters:
            raise InvalidArgument(f"node {name!r} does not vote in group {number}; choose one of {', '.join(voters)}")
        if name != own:
            if not call.context.host.links.link(name).is_up:
                raise InvalidArgument(f"node {name!r} is down and cannot lead group {number}")
            if not group.leadership.transfer.has_transferee_on(name):
                raise Busy(f"node {name!r} has not caught up in group {number}", retry_after=0.2)
            if not fields.get("dry_run"):
                group.transfer(name)
        return {"group": number, "leader": own}


async def _commit(call: ServerCall, command: Command | None, fields: Mapping[str, object]) -> None:
    """Apply the command. In a dry run, or without one, only confirm that the leader made the plan."""
    if command is None or fields.get("dry_run"):
        call.lead(METADATA_GROUP)
        await call.read()
    else:
        await call.change(command)


def _steps(view: ClusterView, *, balance: bool) -> list[ops.PlannedStep]:
    return [
        {
            "action": step.action,
            "group": step.group,
            "before": list(step.before),
            "after": list(step.after),
            "running": step.running,
            "blocked": obstacle(view, step),
        }
        for step in plan(view, balance=balance)
    ]


def _member(machine: MetadataMachine, name: str) -> Node:
    node = machine.node(name)
    if node is None or not node.is_member:
        names = ", ".join(each.name for each in machine.nodes() if each.is_member)
        raise InvalidArgument(f"no member of this cluster is called {name!r}; it has {names}")
    return node


def _groups_on(view: ClusterView, name: str) -> list[GroupId]:
    """The groups that still depend on the node."""
    return [
        number
        for number, group in view.groups.items()
        if name in (group.nodes.values() if number else view.voters(number))
    ]


async def _depart(
    call: ServerCall, fields: ops.ChangeNode, view: ClusterView, node: Node, departure: Departure
) -> ops.NodePlan:
    if departure and node.is_staying:
        is_lost = departure == "remove" and node.name not in view.up
        _check_drain(call.metadata, view, node.name, is_lost=is_lost)
    steps = _steps(view.draining(node.name, is_draining=bool(departure)), balance=False)
    command = DrainNode(name=node.name, incarnation=node.incarnation, departure=departure)
    await _commit(call, command, fields)
    return {"node": node.name, "steps": steps}


def _check_drain(machine: MetadataMachine, view: ClusterView, name: str, *, is_lost: bool) -> None:
    """Refuse with InvalidArgument unless every replica of the node can be rebuilt elsewhere.

    The removal of a lost node may wait for its groups to be recovered or abandoned.
    """
    machine.check_drain(name)
    stalled = {each["group"] for each in impact(view, ()) if not each["quorum"]}
    planned = {step.group: step.after for step in plan(view.draining(name), balance=False)}
    for group in _groups_on(view, name):
        if group in stalled and group and is_lost:
            continue
        if group in stalled:
            raise InvalidArgument(
                f"group {group} has no quorum, so its replica on {name!r} cannot be moved; bring "
                "its nodes back, or see `raftq cluster recover`"
            )
        after = set(planned.get(group, (name,)))
        if name in after or 2 * len(after & view.up) <= len(after):
            raise InvalidArgument(
                f"no node can take over group {group} from {name!r}: too many are down, full or "
                "draining; see `raftq cluster status`"
            )


def _configured(view: ClusterView, fields: ops.Configure) -> tuple[Command | None, ops.NewSettings]:
    given: dict[str, Any] = {k: v for k, v in fields.items() if k != "dry_run" and v is not None}
    factor, nodes = given.get("replication_factor", 1), sum(not n.is_draining for n in view.nodes)
    if factor not in (1, 3, 5):
        raise InvalidArgument(f"the replication factor must be 1, 3 or 5, not {factor}")
    if factor > max(nodes, view.settings.replication_factor):
        raise InvalidArgument(
            f"{counted(factor, 'replica needs', 'replicas need')} {counted(factor, 'node')} and the cluster has {nodes}"
        )
    existing = sum(group.is_on_ring for group in view.groups.values())
    if given.get("groups", existing) < existing:
        raise InvalidArgument(f"the cluster has {counted(existing, 'group')}, and groups cannot be removed")
    if "groups" in given:
        given["rebalancing"] = True
    settings = replace(view.settings, **given)
    shown: ops.ClusterSettings = {
        "replication_factor": settings.replication_factor,
        "down_timeout_us": settings.down_timeout_us,
        "max_moves": settings.max_moves,
        "auto_rebalance": settings.auto_rebalance,
        "groups": max(existing, settings.groups),
    }
    return ConfigureCluster(**given) if given else None, {
        "settings": shown,
        "steps": _steps(view._replace(settings=settings), balance=settings.rebalancing),
    }


def _impact(report: QuorumReport, machine: MetadataMachine, view: ClusterView, fields: ops.WhatIf) -> ops.Impact:
    names = [_member(machine, name).name for name in fields["names"].split(",")]
    groups: list[ops.GroupImpact] = []
    for quorum in (report.quorum(each) for each in machine.groups() if each.state == "active"):
        left = quorum.able(without=names)
        if len(left) < len(quorum.nodes):
            groups.append(
                {
                    "group": quorum.group,
                    "voters": sorted(set(quorum.nodes.values())),
                    "left": sorted(quorum.nodes[replica] for replica in left),
                    "quorum": quorum.is_majority(left),
                    "cannot_vote": quorum.cannot_vote(),
                }
            )
    lost = {each["group"] for each in groups if not each["quorum"]}
    return {
        "nodes": names,
        "down": [node.name for node in view.nodes if not node.is_up],
        "safe": not lost,
        "groups": groups,
        "queues": sorted(q.name for q in machine.queues() if not lost.isdisjoint(q.groups)),
    }


@dataclass
class StopNotices:
    """This node's notice, and the operation that collects all of them.

    The command line (`cli/cluster/planned_changes.py`) calls `announce_stop` before a node is stopped. That leaves a
    notice on the node, and returns all nodes that have one.

    Each node keeps only its own notice, in memory, so a restart clears it and a new leader loses none.
    A notice is stored before the others are read. So of two callers, at least one sees the other's.
    """

    calls: NodeCalls
    _is_leaving: bool = False
    _expires_at: int | None = None

    @serves(ops.ANNOUNCE_STOP)
    async def _announce(self, call: ServerCall, fields: ops.AnnounceStop) -> ops.Stops:
        host = call.context.host
        nodes = [*host.links.up(), host.identity.name]
        named = [node for node in nodes if node == fields["name"]]
        await self.calls.responding(named, ops.STOP_NOTICE(is_leaving=fields["is_leaving"]))
        notices = await self.calls.responding(nodes, ops.STOP_NOTICE(is_leaving=None))
        return {
            "announced": sorted(n for n in notices if notices[n]["is_leaving"] is not None),
            "leaving": sorted(n for n in notices if notices[n]["is_leaving"]),
        }

    @serves(ops.STOP_NOTICE)
    async def _notice(self, call: ServerCall, fields: ops.StopNotice) -> ops.StopNotice:
        now = call.context.now()
        if (is_leaving := fields["is_leaving"]) is not None:
            self._is_leaving, self._expires_at = is_leaving, now + NOTICE_US
        is_current = self._expires_at is not None and now < self._expires_at
        return {"is_leaving": self._is_leaving if is_current else None}
