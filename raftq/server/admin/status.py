"""Read-only operations that any node serves: routes, cluster status and state digests."""

from typing import Any

from raftq.errors import Busy
from raftq.host import Group
from raftq.host.alarms import full_text
from raftq.ids import METADATA_GROUP, GroupId
from raftq.metadata import Group as GroupRecord
from raftq.metadata import (
    MetadataMachine,
    Node,
)
from raftq.server.admin.paging import PAGE_GROUPS
from raftq.server.admin.queues import queue_map, visible_queues
from raftq.server.context import NodeContext
from raftq.server.controller.feature_level import active_level
from raftq.server.replicas.manifest import moved_aside
from raftq.server.replicas.store import ReplicaStore
from raftq.server.routing.answering import answer_map
from raftq.server.routing.operations import Operations, Permission
from raftq.server.routing.request import Request
from raftq.server.routing.router import Router
from raftq.server.stats.group_health import GroupHealth
from raftq.server.stats.presence import NodeStats
from raftq.version import VERSION


class StatusOperations:
    """Reports this node's view of the cluster."""

    def __init__(
        self,
        context: NodeContext,
        router: Router,
        operations: Operations,
        stats: NodeStats,
        replicas: ReplicaStore,
        health: GroupHealth,
    ) -> None:
        self._health = health
        self._context = context
        self._router = router
        self._stats = stats
        self._replicas = replicas
        operations.register("metadata", self._metadata, Permission.AUTHENTICATED)
        operations.register("status", self._status, Permission.AUTHENTICATED)
        operations.register("digest", self._digest, Permission.AUDIT)

    def _metadata(self, request: Request, wanted: dict[str, Any]) -> None:
        name = wanted.get("queue")
        if not wanted.get("fresh"):
            request.answer_map(self._routes(name))
        elif (group := self._router.leading(METADATA_GROUP)) is None:
            self._router.forward(request, METADATA_GROUP)
        else:
            group.read(answer_map(request, lambda _: self._routes(name)))

    def _routes(self, name: str | None) -> dict[str, Any]:
        """Where everything is; raises: QueueNotFound, Busy."""
        machine = self._router.metadata()
        queues = []
        if name is not None:
            queue = self._context.metadata.queue(name)
            open_partitions = self._stats.elastic.open_partitions(queue)
            queues.append({**queue_map(queue), "open_partitions": open_partitions})
        return {
            "version": machine.version,
            "queues": queues,
            "groups": [self._group_map(group.group) for group in machine.groups()],
            "nodes": [
                {
                    "name": node.name,
                    "host": node.host,
                    "port": node.port,
                    "incarnation": node.incarnation,
                }
                for node in machine.nodes()
            ],
        }

    def _group_map(self, group: GroupId) -> dict[str, Any]:
        replica = self._context.host.groups.get(group)
        announced = self._router.leaders.announced(group)
        knows = replica is not None and replica.quarantined is None
        return {
            "group": group,
            "leader": self._router.leader_node(group),
            "term": max(
                replica.raft.term if replica and knows else 0, announced.term if announced else 0
            ),
            "voters": self._context.metadata.nodes_of(group),
            **({"dead": True} if self._health.dead(group) else {}),
        }

    def _dead_groups(self, request: Request, page: range) -> list[dict[str, Any]]:
        machine = self._context.metadata.machine
        dead = [each for each in self._health.dead_groups() if each.group in page]
        queues = visible_queues(machine, request) if dead and machine is not None else []
        return [
            {
                "group": each.group,
                "reason": each.explain(),
                "cannot_vote": each.cannot_vote(),
                "queues": [queue.name for queue in queues if each.group in queue.groups],
            }
            for each in dead
        ]

    def _placement(self, group: GroupRecord) -> dict[str, Any]:
        """Of any group, with or without a replica on this node."""
        leadership = self._router.leaders.of(group.group)
        return {
            "group": group.group,
            "state": group.state,
            "leader": leadership.node if leadership else None,
            "voters": leadership.voters if leadership else None,
            "nodes": sorted(set(group.nodes.values())),
            "target": group.planned_nodes,
        }

    def _status(self, request: Request, wanted: dict[str, Any]) -> None:
        context = self._context
        machine = context.metadata.machine
        identity = context.host.identity
        up = {*context.host.links.up(), identity.name}
        known = {record.name: record for record in machine.nodes()} if machine else {}
        levels = context.host.levels.supported()
        loads, busiest = self._stats.overview(up)
        records = machine.groups() if machine else ()
        page, paging = _group_page(
            wanted.get("after"), [*context.host.groups, *(each.group for each in records)]
        )
        request.answer_map(
            {
                "cluster": f"{identity.cluster:032x}" if identity.cluster else "",
                "node": identity.name,
                "version": VERSION,
                "feature_level": machine.level if machine is not None else None,
                "state": identity.state,
                "warnings": context.host.warnings(),
                "problem": context.host.bootstrap_state.problem or _disk_problem(self._context),
                "nodes": [
                    {
                        "name": member.name,
                        "peer": f"{member.host}:{member.port}",
                        "client": f"{known[member.name].host}:{known[member.name].port}"
                        if member.name in known and known[member.name].host
                        else None,
                        "up": member.name in up,
                        "replacement": context.host.links.candidate(member.name) is not None,
                        "load": loads[member.name],
                        "max_feature_level": levels[member.name],
                        **_node_map(known.get(member.name)),
                    }
                    for member in identity.members
                ],
                "groups": [
                    group_status(each)
                    for each in context.host.groups.values()
                    if each.group in page
                ],
                "placement": [self._placement(each) for each in records if each.group in page],
                "replication_factor": machine.settings.replication_factor if machine else None,
                "changing": [
                    each for each in (changing(machine) if machine else ()) if each["group"] in page
                ],
                "dead_groups": self._dead_groups(request, page),
                "lost": sorted(self._replicas.lost),
                "void": sorted({*self._replicas.void, *self._replicas.voided}),
                "moved_aside": moved_aside(context.environment.disk),
                "queues": len(visible_queues(machine, request)) if machine is not None else 0,
                "busiest": [each for each in busiest if request.principal.sees(each["queue"])],
                "secured": machine is not None and machine.is_secured,
                **paging,
            }
        )

    def _digest(self, request: Request, wanted: dict[str, Any]) -> None:
        group = self._context.host.groups.get(GroupId(wanted["group"]))
        if group is None:
            raise Busy(f"group {wanted['group']} has no replica on this node", retry_after=1.0)
        request.answer_map(
            {
                "applied_index": group.applied_index,
                "digest": group.machine.digest(),
                "chain": group.log.chain(group.applied_index) or bytes(16),
            }
        )


def _group_page(after: int | None, groups: list[GroupId]) -> tuple[range, dict[str, int | None]]:
    """The group ids of a page of the status, and the field that leads to the next page."""
    end = max(groups, default=0) + 1
    if after is None:
        return range(end), {}
    page = range(after + 1, after + 1 + PAGE_GROUPS)
    return page, {"next": page[-1] if page.stop < end else None}


def _node_map(node: Node | None) -> dict[str, Any]:
    states = {"": "active", "drain": "draining", "remove": "removing"}
    return {
        "rack": node.labels.get("rack") if node else None,
        "state": states[node.departure] if node else "joining",
    }


def _disk_problem(context: NodeContext) -> str | None:
    if any(group.log.is_full for group in context.host.groups.values()):
        return full_text(context.host.identity.name)
    return None


def changing(machine: MetadataMachine) -> list[dict[str, Any]]:
    """The places of groups that are not filled as they shall be."""
    found = []
    for group in machine.groups():
        for name in sorted({replica.node for replica in group.leaving}):
            successor = group.replica_on(name)
            if successor is None:
                continue  # It has moved to another node.
            found.append(
                {
                    "group": group.group,
                    "node": name,
                    "joining": successor.replica,
                    "created": successor.state == "created",
                    "leaving": [r.replica for r in group.leaving if r.node == name],
                }
            )
    return found


def group_status(group: Group) -> dict[str, Any]:
    """A replica as this node sees it."""
    status = group.raft.status()
    followers = {follower.replica: follower for follower in status.followers}
    members = status.membership.members()
    return {
        "group": group.group,
        "leader": group.leader_node,
        "role": group.raft.role.name.lower(),
        "term": group.raft.term,
        "commit_index": group.raft.commit_index,
        "applied_index": group.applied_index,
        "feature_level": active_level(group),
        "quarantined": group.quarantined,
        "replica": group.replica,
        "may_vote": status.may_vote,
        "is_writable": group.log.shortage is None,
        "majorities": [
            each for each in (status.membership.voters, status.membership.outgoing) if each
        ],
        "log_time_alarms": group.log_time_alarm.count,
        "health": group.repair.health,
        "holes": [tuple(hole) for hole in group.log.holes],
        "repaired": [tuple(part) for part in group.log.patches.in_use()],
        "damage": list(group.log.damage),
        "syncs": group.log.syncs,
        "bytes_written": group.log.bytes_written,
        "last_index": status.last_index,
        "replicas": [
            {
                "node": name,
                "replica": replica,
                "voter": status.membership.is_voter(replica),
                "match_index": followers[replica].match_index if replica in followers else None,
                "silent_us": followers[replica].silent if replica in followers else None,
            }
            for replica, name in group.nodes.items()
            if replica in members or not members
        ],
    }
