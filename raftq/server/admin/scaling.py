"""Operations that rebalance, drain and remove, and that preview their effect."""

from collections.abc import Callable, Iterable, Mapping
from functools import partial
from typing import Any

from msgspec.structs import replace

from raftq import levels
from raftq.errors import Busy, InvalidArgument, RaftqError, UnsupportedVersion
from raftq.ids import METADATA_GROUP, GroupId
from raftq.metadata import Command, ConfigureCluster, DrainNode, MetadataMachine, Node, encode
from raftq.metadata.commands import ReportRebalance, StartRebalance
from raftq.metadata.records import Departure
from raftq.placement.partitions import Bundle, Relocation
from raftq.server.admin.metadata_proposer import MetadataProposer
from raftq.server.context import NodeContext
from raftq.server.controller.cluster import ClusterController
from raftq.server.controller.move_control import MoveControl
from raftq.server.controller.planning import ClusterView, impact, obstacle, plan
from raftq.server.routing.answering import answer_map
from raftq.server.routing.eager import EagerTasks
from raftq.server.routing.leaders import voter_nodes
from raftq.server.routing.operations import Fields, OperationHandler, Operations
from raftq.server.routing.request import Reply, Request
from raftq.server.routing.router import Router
from raftq.server.stats.group_health import GroupHealth
from raftq.server.stats.quorums import Survey
from raftq.wire import operations as ops

Decision = tuple[Command | None, Reply]
"""What to commit, unless it is a dry run, and the response."""
Decide = Callable[[MetadataMachine, ClusterView, Fields], Decision[Reply]]


def check_level(context: NodeContext) -> None:
    """Raises: UnsupportedVersion, or Busy while the level is being activated."""
    identity, machine = context.host.identity, context.metadata.machine
    if identity.state == "active" and not levels.SCALING.at(identity.level):
        raise UnsupportedVersion(
            f"{levels.SCALING.requirement}; upgrade every node and remove --max-feature-level"
        )
    if machine is None or not levels.SCALING.at(machine.level) or len(machine.groups()) < 2:
        raise Busy("the cluster is still starting", retry_after=0.1)


class ScalingOperations:
    """All but `transfer_leader` are served by the metadata leader."""

    def __init__(
        self,
        context: NodeContext,
        router: Router,
        operations: Operations,
        proposer: MetadataProposer,
        controller: ClusterController,
        health: GroupHealth,
        moves: MoveControl,
    ) -> None:
        self._moves = moves
        self._health = health
        self._context = context
        self._router = router
        self._proposer = proposer
        self._controller = controller
        operations.register(ops.REBALANCE, self._rebalance)
        operations.register(ops.DRAIN_NODE, self._decided(_drain))
        operations.register(ops.REMOVE_NODE, self._decided(_remove))
        operations.register(ops.CONFIGURE_CLUSTER, self._decided(_configure))
        operations.register(ops.CLUSTER_PROGRESS, self._decided(self._progress))
        operations.register(ops.WHAT_IF, self._what_if)
        operations.register(ops.TRANSFER_LEADER, self._transfer)

    def _decided(self, decide: Decide[Fields, Reply]) -> OperationHandler[Reply, Fields]:
        return partial(self._serve, decide)

    def _serve(
        self, decide: Decide[Fields, Reply], request: Request[Reply], fields: Fields
    ) -> None:
        check_level(self._context)
        leader = self._router.leading(METADATA_GROUP)
        if leader is None:
            self._router.forward(request, METADATA_GROUP)
            return
        machine = self._router.metadata()
        command, response = decide(machine, self._controller.view(machine), fields)
        done = answer_map(request, lambda _: response)
        if command is None or fields.get("dry_run"):
            leader.read(done)
        else:
            self._proposer.propose(request, encode(command), done)

    def _rebalance(self, request: Request[ops.RebalancePlan], fields: ops.Rebalance) -> None:
        check_level(self._context)
        if self._router.leading(METADATA_GROUP) is None or not levels.PARTITION_MOVES.at(
            self._router.metadata().level
        ):
            self._serve(_rebalance_replicas, request, fields)
        elif fields.get("cancel"):
            self._serve(_cancel_rebalance, request, fields)
        else:
            self._moves.serve(request, self._rebalance_all(request, fields))

    async def _rebalance_all(
        self, request: Request[ops.RebalancePlan], fields: ops.Rebalance
    ) -> None:
        """The partition moves are a forecast: they are planned again once the replicas are in place."""
        machine, force = self._router.metadata(), bool(fields.get("force"))
        view = self._controller.view(machine)
        steps = _steps(view, balance=True)
        groups = {g.group: g.planned_nodes for g in view.groups.values() if g.is_on_ring}
        for step in steps:
            is_new = step["group"] not in view.groups
            if is_new or (step["action"] == "move" and step["group"] in groups):
                groups[step["group"]] = tuple(step["after"])
        planned = await self._moves.spreader.plan(groups, force=force)
        steps += self._partition_steps(machine, planned.moves, groups)
        response: ops.RebalancePlan = {
            "steps": steps,
            "notes": planned.notes,
            "problems": planned.problems,
        }
        self._serve(lambda *_: (StartRebalance(force), response), request, fields)

    def _partition_steps(
        self,
        machine: MetadataMachine,
        waiting: Iterable[Relocation],
        nodes: Mapping[GroupId, tuple[str, ...]],
    ) -> list[ops.PlannedStep]:
        """The running moves, then the waiting ones."""
        running = [
            Relocation(
                Bundle(tuple((p.queue, p.partition) for p in row.parts), row.parts[0].source),
                row.parts[0].target,
            )
            for row in self._moves.watch.running()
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

    def _what_if(self, request: Request[ops.Impact], fields: ops.WhatIf) -> None:
        """Queries the nodes directly, because a replica may have just lost its vote."""

        async def serve() -> None:
            survey = await self._health.survey()
            try:
                self._serve(partial(_what_if, survey), request, fields)
            except RaftqError as error:
                request.fail(error)

        check_level(self._context)
        if self._router.leading(METADATA_GROUP) is None:
            self._router.forward(request, METADATA_GROUP)
        else:
            EagerTasks(self._context.loop).run(serve())

    def _progress(
        self, machine: MetadataMachine, view: ClusterView, _fields: ops.Empty
    ) -> Decision[ops.ClusterProgress]:
        leader = self._context.host.groups[METADATA_GROUP]
        departing = {}
        for node in machine.nodes():
            if node.departure == "remove":
                reason = self._controller.removal_obstacle(view, leader, node.name)
                departing[node.name] = reason or "it is being removed"
            elif node.departure and _groups_on(view, node.name):
                departing[node.name] = "it still has replicas"
        rebalancing = view.settings.rebalancing
        moves = self._partition_steps(machine, self._moves.spreader.waiting, {})
        return None, {
            "steps": _steps(view, balance=rebalancing) + moves,
            "problems": list(machine.rebalance.problems),
            "rebalancing": rebalancing,
            "departing": departing,
            "staying": [node.name for node in view.nodes if not node.is_draining],
        }

    def _transfer(self, request: Request[ops.Leader], fields: ops.Transfer) -> None:
        check_level(self._context)
        number, name = fields["group"], fields["name"]
        if self._router.metadata().group(number) is None:
            raise InvalidArgument(f"there is no group {number}; see `raftq cluster status`")
        group = self._router.leading(number)
        if group is None:
            self._router.forward(request, number)
            return
        own, voters = self._context.config.name, voter_nodes(group)
        if name not in voters:
            raise InvalidArgument(
                f"node {name!r} does not vote in group {number}; choose one of {', '.join(voters)}"
            )
        if name != own:
            if not self._context.host.links.link(name).is_up:
                raise InvalidArgument(f"node {name!r} is down and cannot lead group {number}")
            if not group.leadership_transfer.has_transferee_on(name):
                raise Busy(f"node {name!r} has not caught up in group {number}", retry_after=0.2)
            if not fields.get("dry_run"):
                group.transfer(name)
        request.answer_map({"group": number, "leader": own})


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


def _rebalance_replicas(
    _machine: MetadataMachine, view: ClusterView, fields: ops.Rebalance
) -> Decision[ops.RebalancePlan]:
    if fields.get("force") or fields.get("cancel"):
        raise UnsupportedVersion(
            f"moving partitions needs feature level {levels.PARTITION_MOVES.level}; upgrade every node"
        )
    return ConfigureCluster(rebalancing=True), {"steps": _steps(view, balance=True)}


def _cancel_rebalance(
    machine: MetadataMachine, _view: ClusterView, _fields: ops.Rebalance
) -> Decision[ops.RebalancePlan]:
    problems = ("it was cancelled on request",)
    return ReportRebalance(machine.rebalance.number, problems, is_finished=True), {"steps": []}


def _drain(
    machine: MetadataMachine, view: ClusterView, fields: ops.DrainNode
) -> Decision[ops.NodePlan]:
    node = _member(machine, fields["name"])
    return _depart(machine, view, node, "" if fields.get("cancel") else node.departure or "drain")


def _remove(
    machine: MetadataMachine, view: ClusterView, fields: ops.ChangeNode
) -> Decision[ops.NodePlan]:
    name = fields["name"]
    if machine.node(name) is None and any(each.name == name for each in machine.removed_nodes()):
        return None, {"node": name, "steps": []}
    return _depart(machine, view, _member(machine, name), "remove")


def _depart(
    machine: MetadataMachine, view: ClusterView, node: Node, departure: Departure
) -> Decision[ops.NodePlan]:
    if departure and node.is_staying:
        is_lost = departure == "remove" and node.name not in view.up
        _check_drain(machine, view, node.name, is_lost=is_lost)
    steps = _steps(view.draining(node.name, is_draining=bool(departure)), balance=False)
    command = DrainNode(name=node.name, incarnation=node.incarnation, departure=departure)
    return command, {"node": node.name, "steps": steps}


def _check_drain(machine: MetadataMachine, view: ClusterView, name: str, *, is_lost: bool) -> None:
    """Raises: InvalidArgument unless every replica of the node can be rebuilt elsewhere.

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


def _configure(
    _machine: MetadataMachine, view: ClusterView, fields: ops.Configure
) -> Decision[ops.NewSettings]:
    given: dict[str, Any] = {k: v for k, v in fields.items() if k != "dry_run" and v is not None}
    factor, nodes = given.get("replication_factor", 1), sum(not n.is_draining for n in view.nodes)
    if factor not in (1, 3, 5):
        raise InvalidArgument(f"the replication factor must be 1, 3 or 5, not {factor}")
    if factor > max(nodes, view.settings.replication_factor):
        raise InvalidArgument(f"{factor} replicas need {factor} nodes and the cluster has {nodes}")
    existing = sum(group.is_on_ring for group in view.groups.values())
    if given.get("groups", existing) < existing:
        raise InvalidArgument(f"the cluster has {existing} groups, and groups cannot be removed")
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


def _what_if(
    survey: Survey, machine: MetadataMachine, view: ClusterView, fields: ops.WhatIf
) -> Decision[ops.Impact]:
    names = [_member(machine, name).name for name in fields["names"].split(",")]
    groups: list[ops.GroupImpact] = []
    for quorum in (survey.quorum(each) for each in machine.groups() if each.state == "active"):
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
    return None, {
        "nodes": names,
        "down": [node.name for node in view.nodes if not node.is_up],
        "safe": not lost,
        "groups": groups,
        "queues": sorted(q.name for q in machine.queues() if not lost.isdisjoint(q.groups)),
    }
