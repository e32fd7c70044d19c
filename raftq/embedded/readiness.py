"""Decides whether a node is ready, for `/health/ready` and `Node.ready()`, and which queues it cannot serve.

A ready node serves clients, and each of its replicas can vote. The second part makes a rolling restart safe.
A dead group, which has no leader and cannot elect one, has no quorum to protect. So it counts only against
the nodes whose replicas of it cannot vote, and never against all nodes.
"""

from collections.abc import Iterator
from typing import Final

from raftq.base.ids import METADATA_GROUP, GroupId
from raftq.base.limits import SECOND
from raftq.base.security.permissions import SYSTEM_QUEUES
from raftq.broker.server import Node
from raftq.broker.server.admin.discovery import alone_text
from raftq.broker.server.stats.replication import replica_problem
from raftq.broker.server.stats.space import space_wait
from raftq.errors import NoQuorum

REFUSAL_US: Final = 30 * SECOND
"""A refused peer retries sooner than this, so an older refusal no longer applies."""

_NODES_FOR_REPLICAS: Final = 3
"""With fewer nodes, a group keeps its one replica."""


def not_ready(node: Node) -> list[str]:
    """Why a load balancer should send clients elsewhere; empty when there is no reason."""
    if node.failure is not None:
        return [f"the disk failed: {node.failure}"]
    if node.stopped:
        return ["the node is stopping"]
    state = node.host.identity.state
    if state != "active":
        linked = {node.config.name, *node.host.links.up()}
        missing = [each.name for each in node.host.identity.members if each.name not in linked]
        why = node.host.bootstrap_state.problem or (
            f"this node is {state}, waiting for its members"
            + (f" (not connected: {', '.join(missing)})" if missing else "")
        )
        return [f"the cluster has not formed yet: {why}"]
    if node.host.is_holding_elections:
        return [alone_text(node.config)]
    reasons = node.access.not_ready()
    reasons += filter(None, [space_wait(node.context), _growth_problem(node)])
    machine = node.metadata.machine
    if machine is None or len(machine.groups()) < 2:
        reasons.append("the cluster has no groups for queues yet")
    reasons += [reason for group, reason in _replica_problems(node) if _counts(node, group)]
    reasons += [
        f"group {group.group} cannot write its log: {group.log.shortage}"
        for group in node.host.groups.values()
        if group.log.shortage is not None
    ]
    reasons += [
        f"group {group} continued with replicas {list(others)}: its recovery here is void; "
        "keep this data directory, and start their nodes, or replace them if they are lost"
        for group, others in node.replicas.void.items()
    ]
    return reasons


async def unavailable_queues(node: Node) -> list[str]:
    """The queues with a partition whose leader this node cannot reach. Raises: NoQuorum."""
    machine = node.metadata.machine
    if machine is None or not node.knows_queues:
        raise NoQuorum(
            f"node {node.config.name!r} does not know the queues yet: {'; '.join(not_ready(node))}",
            outcome="not_applied",
        )
    leaderless = {each.group for each in machine.groups() if node.router.leaders.of(each.group) is None}
    return sorted(
        queue.name
        for queue in machine.queues()
        if queue.name not in SYSTEM_QUEUES and not leaderless.isdisjoint(queue.groups)
    )


def _growth_problem(node: Node) -> str | None:
    """Why a cluster that is meant to have replicas still confirms messages on one disk."""
    machine, config = node.metadata.machine, node.config
    if machine is None or machine.settings.replication_factor == 1:
        return None
    # A group that has lost replicas is no longer growing, and must serve until they are replaced.
    single = [
        group
        for group in machine.groups()
        if group.group != METADATA_GROUP and len(group.replicas) - len(group.joining) == 1 and not group.leaving
    ]
    has_seeds_for_replicas = config.has_seeds and len(config.members) >= _NODES_FOR_REPLICAS
    growing = [group.group for group in single if has_seeds_for_replicas or len(group.planned_nodes) > 1]
    if not growing:
        return None
    linked = {config.name, *node.host.links.up()}
    missing = [seed.name for seed in config.members if seed.name not in linked]
    remedy = f"start {', '.join(missing)}" if missing else "its messages are being copied"
    return f"the cluster is growing, and group {', '.join(map(str, growing))} still confirms on one disk; {remedy}"


def _recent_refusal(node: Node) -> str:
    """A clause that may explain why the node knows no leader; empty if there is none."""
    if node.host.last_refusal is None:
        return ""
    at, reason = node.host.last_refusal
    is_recent = node.environment.clock.monotonic() - at < REFUSAL_US
    return f"; a peer connection was refused: {reason}" if is_recent else ""


def _counts(node: Node, group: GroupId) -> bool:
    dead = node.health.dead(group)
    if dead is None:
        return True
    return node.config.name in dead.cannot_vote() and node.health.has_unaffected_node()


def _replica_problems(node: Node) -> Iterator[tuple[GroupId, str]]:
    for group in node.host.groups.values():
        if (problem := replica_problem(node.context, group)) is not None:
            if group.group == METADATA_GROUP and group.leader_node is None:
                problem += _recent_refusal(node)
            yield group.group, f"group {group.group} {problem}"
    machine, identity = node.metadata.machine, node.host.identity
    if machine is not None:
        wanted = machine.work_for_node(identity.name, identity.incarnation)
        for work in (*wanted.create, *wanted.run):
            if work.group not in node.host.groups:
                yield work.group, f"group {work.group} has no running replica here yet"
    for number in node.replicas.lost:
        yield number, f"this node lost its replica of group {number}"
