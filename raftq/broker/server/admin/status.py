"""Serves the read-only operations that any node handles: routes, cluster status and state machine digests."""

import zlib
from collections.abc import Callable
from itertools import islice
from typing import Final

from raftq.base.env import ProcessInfo
from raftq.base.ids import METADATA_GROUP, GroupId, Micros
from raftq.base.limits import FEATURE_LEVEL, MAX_ANSWER_BYTES
from raftq.base.observability.histogram import BOUNDS_US
from raftq.base.wire import cbor
from raftq.base.wire import operations as ops
from raftq.broker.metadata import Group as GroupRecord
from raftq.broker.metadata import MetadataMachine
from raftq.broker.server.admin.discovery import alone_text
from raftq.broker.server.admin.paging import DEAD_GROUP_QUEUES, PAGE_GROUPS
from raftq.broker.server.admin.partition_moves import move_map
from raftq.broker.server.admin.queue_names import count_visible
from raftq.broker.server.admin.queues import shown_queue, visible_after
from raftq.broker.server.admin.racks import RackedNode, rack_warnings
from raftq.broker.server.context import NodeContext
from raftq.broker.server.controller.feature_level import applied_level
from raftq.broker.server.replicas.manifest import moved_aside
from raftq.broker.server.replicas.store import ReplicaStore
from raftq.broker.server.routing.dispatcher import serves
from raftq.broker.server.routing.eager import EagerSignal
from raftq.broker.server.routing.leaders import voter_nodes
from raftq.broker.server.routing.request import Request
from raftq.broker.server.routing.router import Router
from raftq.broker.server.routing.server_call import ServerCall
from raftq.broker.server.stats.group_health import GroupHealth
from raftq.broker.server.stats.node_stats import NodeStats
from raftq.errors import Busy, RaftqError
from raftq.log.host import Group, Member
from raftq.log.host.alarms import full_text
from raftq.log.host.encounters import Encounter
from raftq.log.host.feature_level import LevelOutlook
from raftq.version import VERSION

_MOVES_MAX: Final = 100
_NODE_STATES: Final = {"": "active", "drain": "draining", "remove": "removing"}


class StatusOperations:
    """Reports this node's view of the cluster."""

    def __init__(
        self,
        context: NodeContext,
        router: Router,
        stats: NodeStats,
        replicas: ReplicaStore,
        health: GroupHealth,
        facts: Callable[[], ops.NodeFacts],
        ignored_settings: Callable[[], list[str]],
    ) -> None:
        self._ignored_settings = ignored_settings
        self._facts = facts
        self._health = health
        self._context = context
        self._router = router
        self._stats = stats
        self._replicas = replicas
        self._cluster: tuple[ops.Routes, bytes] | None = None
        """The last routes without a queue, and their encoding. They rarely change."""
        self._checksum: int | None = None
        context.events.tick.listen(self._expire_checksum)

    @serves(ops.METADATA)
    async def _metadata(self, call: ServerCall, fields: ops.GetRoutes) -> ops.Routes:
        name = fields.get("queue")
        if fields.get("fresh"):
            call.lead(METADATA_GROUP)
            await call.read()
        elif name is None:
            call.answer_encoded(self._cluster_routes()[1])
        elif fields.get("fresh") is None or not self._router.is_reachable(METADATA_GROUP):
            self._router.metadata()  # It says why a node has none.
            freshness = await call.catch_up_on(name)
            return {**self._routes(name), **freshness}
        return self._routes(name)

    @serves(ops.METADATA_VERSION)
    async def _metadata_version(self, call: ServerCall, _fields: ops.Empty) -> ops.Version:
        return {"version": call.metadata.version}

    def routes_checksum(self) -> int:
        """Return the checksum of the routes, or 0 without any. It is cached for a tick, as every ping needs it."""
        if self._checksum is None:
            try:
                self._checksum = self._cluster_routes()[0]["checksum"]
            except RaftqError:
                self._checksum = 0
        return self._checksum

    def _expire_checksum(self, _now: Micros) -> None:
        self._checksum = None

    def _cluster_routes(self) -> tuple[ops.Routes, bytes]:
        """The nodes and the group leaders, also encoded. Raises: Busy."""
        machine = self._router.metadata()
        groups = [self._group_map(group.group) for group in machine.groups()]
        nodes: list[ops.NodeRoute] = [
            {
                "name": node.name,
                "host": node.host,
                "port": node.port,
                "incarnation": node.incarnation,  # The id of its data directory.
            }
            for node in machine.nodes()
        ]
        if self._cluster is not None:
            last = self._cluster[0]
            if (last["version"], last["groups"], last["nodes"]) == (machine.version, groups, nodes):
                return self._cluster
        covered = cbor.encode({"groups": groups, "nodes": nodes}, max_bytes=MAX_ANSWER_BYTES)
        routes: ops.Routes = {
            "version": machine.version,
            "queues": [],
            "groups": groups,
            "nodes": nodes,
            "checksum": zlib.crc32(covered) or 1,
        }
        self._cluster = routes, cbor.encode(routes, max_bytes=MAX_ANSWER_BYTES)
        return self._cluster

    def _routes(self, name: str | None) -> ops.Routes:
        """The nodes, the group leaders, and the named queue. Raises: QueueNotFound, Busy."""
        routes = self._cluster_routes()[0]
        if name is None:
            return routes
        queue = self._context.metadata.queue(name)
        # How many partitions, counted from 0, messages without a key should use now.
        open_partitions = self._stats.elastic.open_partitions(queue)
        shown = shown_queue(self._context, queue)
        history = self._router.metadata().queue_history.get(queue.queue)
        created_us = history.created_at if history is not None else 0
        return {**routes, "queues": [{**shown, "open_partitions": open_partitions, "created_us": created_us}]}

    def _group_map(self, group: GroupId) -> ops.GroupRoute:
        replica = self._context.host.groups.get(group)
        announced = self._router.leaders.announced(group)
        # A quarantined replica was taken out of service as inconsistent.
        knows = replica is not None and replica.quarantined is None
        route: ops.GroupRoute = {
            "group": group,
            "leader": self._router.leader_node(group),
            "term": max(replica.raft.term if replica and knows else 0, announced.term if announced else 0),
            "voters": self._context.metadata.nodes_of(group),
        }
        # A dead group has no leader, and will not elect one by waiting.
        return route | {"dead": True} if self._health.dead(group) else route

    async def _dead_groups(self, call: ServerCall, after: int | None) -> list[ops.DeadGroup]:
        dead = self._health.dead_groups()
        dead = [each for each in dead if after is None or 0 < each.group - after <= PAGE_GROUPS]
        names: dict[GroupId, list[str]] = {each.group: [] for each in dead}
        if dead and self._context.metadata.machine is not None:
            async for queue in visible_after(call, 0):
                for group in names.keys() & queue.groups:
                    names[group].append(queue.name)
        return [
            {
                "group": each.group,
                "reason": each.explain(),
                "cannot_vote": each.cannot_vote(),
                "queues": names[each.group][:DEAD_GROUP_QUEUES],
            }
            for each in dead
        ]

    def _placement(self, group: GroupRecord) -> ops.GroupPlacement:
        """The placement of a group, whether or not this node has a replica of it."""
        leadership = self._router.leaders.of(group.group)
        return {
            "group": group.group,
            "state": group.state,
            "leader": leadership.node if leadership else None,
            "voters": list(leadership.voters) if leadership else None,
            "nodes": sorted(set(group.nodes.values())),
            "target": list(group.planned_nodes),
        }

    def _rack_warnings(self, machine: MetadataMachine) -> list[str]:
        nodes = [
            RackedNode(node.name, node.labels.get("rack", ""), is_draining=bool(node.departure))
            for node in machine.nodes()
            # An initial member has neither an address nor labels until it has registered.
            if node.is_member and (node.host or node.labels)
        ]
        if not any(node.rack for node in nodes):
            return []
        voters = {group.group: self._voters(group) for group in machine.groups() if group.state == "active"}
        return rack_warnings(nodes, voters, machine.settings.replication_factor)

    def _voters(self, group: GroupRecord) -> tuple[str, ...]:
        if (leadership := self._router.leaders.of(group.group)) is not None:
            return leadership.voters
        # The record of group 0 lists every member, so only a replica can tell which of them vote.
        replica = self._context.host.groups.get(group.group)
        return group.planned_nodes if replica is None else voter_nodes(replica)

    def _node(self, member: Member, load: ops.NodeLoad | None, level: int | None) -> ops.NodeStatus:
        host, machine = self._context.host, self._context.metadata.machine
        node = machine.node(member.name) if machine else None
        # A single node that waits for its seeds has no leader to store its address, by which they recognise it.
        peer_host, peer_port = self._context.peer_address() if host.is_holding_elections else (member.host, member.port)
        return {
            "name": member.name,
            # No brackets around an IPv6 address: 0.9.0 compares this with its seeds.
            "peer": f"{peer_host}:{peer_port}",
            "client": f"{node.host}:{node.port}" if node and node.host else None,
            "up": member.name == host.identity.name or member.name in host.links.up(),
            # An empty data directory has tried to connect under this name.
            "replacement": host.links.candidate(member.name) is not None,
            "load": load,
            "max_feature_level": level,
            "rack": node.labels.get("rack") if node else None,
            "state": _NODE_STATES[node.departure] if node else "joining",
        }

    async def _node_statuses(self, call: ServerCall) -> dict[str, ops.Status]:
        """The status of each node that responds, without its groups."""
        nodes = [self._context.config.name, *self._context.host.links.up()]
        return await call.cluster.responding(nodes, ops.STATUS(after=ops.U32_MAX))

    def _usage(self, process: ProcessInfo) -> ops.NodeUsage:
        times = process.thread_times()
        counts = self._context.host.delays.sync_durations.counts
        return {
            "at_us": self._context.environment.clock.monotonic(),
            "running_us": times.running_us,
            "waiting_us": times.waiting_us,
            "syncs": list(zip((0, *BOUNDS_US), counts, strict=True)),
        }

    @serves(ops.NODE_USAGE)
    async def _node_usage(self, call: ServerCall, _fields: ops.Empty) -> ops.ClusterUsage:
        statuses = await self._node_statuses(call)
        usage = {name: status["usage"] for name, status in statuses.items() if "usage" in status}
        if (process := self._context.environment.process) is not None:
            usage[self._context.config.name] = self._usage(process)
        return {"nodes": usage}

    @serves(ops.NODE_MEMORY)
    async def _node_memory(self, call: ServerCall, _fields: ops.Empty) -> ops.NodeMemory:
        statuses = await self._node_statuses(call)
        sizes = {name: status.get("resident_bytes") for name, status in statuses.items()}
        return {"resident_bytes": {name: size for name, size in sizes.items() if size is not None}}

    @serves(ops.STATUS)
    async def _status(self, call: ServerCall, fields: ops.PageRequest) -> ops.Status:
        context, request = self._context, call.request
        queues, partitions = await count_visible(call) if context.metadata.machine else (0, 0)
        after = fields.get("after")
        dead_groups = await self._dead_groups(call, after)
        machine = context.metadata.machine
        identity = context.host.identity
        up = {*context.host.links.up(), identity.name}

        supported = context.host.levels.supported()
        loads, busiest = self._stats.overview(up)
        records = machine.groups() if machine else ()
        end = max([*context.host.groups, *(each.group for each in records)], default=0) + 1
        page = range(end) if after is None else range(after + 1, after + 1 + PAGE_GROUPS)
        cut_links = self._stats.cut_links()
        status: ops.Status = {
            "cluster": f"{identity.cluster:032x}" if identity.cluster else "",
            "node": identity.name,
            "version": VERSION,
            "feature_level": machine.level if machine else None,
            "state": identity.state,
            "log_leases": context.log_leases.describe(with_owners=request.principal.may("audit")),
            "warnings": [
                # Both report a member that --seeds lacks.
                *dict.fromkeys([*context.host.warnings(), *self._ignored_settings()]),
                *self._stats.space_waits(),
                *map(_cut_text, cut_links),
                *(self._rack_warnings(machine) if machine else ()),
            ],
            "cut_links": cut_links,
            "slow": self._stats.slowness(),
            "problem": context.host.bootstrap_state.problem or _own_problem(context),
            "nodes": [self._node(each, loads[each.name], supported[each.name]) for each in identity.members],
            "groups": [group_status(each) for each in context.host.groups.values() if each.group in page],
            "placement": [self._placement(each) for each in records if each.group in page],
            "replication_factor": machine.settings.replication_factor if machine else None,
            "changing": [each for each in (changing(machine) if machine else ()) if each["group"] in page],
            "dead_groups": dead_groups,
            "lost": sorted(self._replicas.lost),
            # The groups whose forced recovery here is invalid, because they have continued elsewhere.
            "void": sorted({*self._replicas.void, *self._replicas.voided}),
            "moved_aside": moved_aside(context.environment.disk),
            "queues": queues,
            "partitions": partitions,
            "busiest": [each for each in busiest if request.principal.sees(each["queue"])],
            "secured": machine is not None and machine.is_secured,
        }
        if identity.state == "active" and not context.host.levels.is_at_newest:
            status["next_level"] = _next_level(
                context.host.levels.outlook(), with_addresses=request.principal.may("audit")
            )
        if request.is_internal and after is None:
            status["facts"] = self._facts()
        if (process := context.environment.process) is not None:
            status["resident_bytes"] = process.resident_bytes()
            if request.is_internal:
                status["usage"] = self._usage(process)
        if machine is not None:
            status["partition_moves"] = _unfinished_moves(machine, request)
            status["rebalancing"] = machine.settings.rebalancing
        if after is not None:
            status["next"] = page[-1] if page.stop < end else None
        return status

    @serves(ops.DIGEST)
    async def _digest(self, _call: ServerCall, fields: ops.GroupRequest) -> ops.Digest:
        group = self._context.host.groups.get(fields["group"])
        if group is None:
            raise Busy(f"group {fields['group']} has no replica on this node", retry_after=1.0)
        index = group.applied_index
        chain = group.log.chain(index) or bytes(16)  # The log's running hash.
        outcome = EagerSignal[bytes | Exception](loop=self._context.loop)
        group.snapshotter.digest(outcome.set, outcome.set)
        if isinstance(digest := await outcome, Exception):
            raise digest
        return {"applied_index": index, "digest": digest, "chain": chain}


def _next_level(outlook: LevelOutlook, *, with_addresses: bool) -> ops.NextLevel:
    def described(encounter: Encounter) -> str:
        return f"{encounter.who} from {encounter.address}" if with_addresses and encounter.address else encounter.who

    # An old node is an obstacle already, and all its peers meet it.
    waits_for = outlook.obstacles or [f"{described(each)} is connected" for each in outlook.ongoing]
    return {
        "level": FEATURE_LEVEL,
        "due_at_us": None if waits_for else outlook.due_at,
        "waits_for": list(dict.fromkeys(waits_for)),
        "last_met": described(outlook.encounter),
    }


def _unfinished_moves(machine: MetadataMachine, request: Request) -> list[ops.MoveStatus]:
    """List the unfinished moves whose queues the caller may all see. Notes are for administrators."""
    moves = (move_map(machine, row) for row in machine.partition_moves() if not row.is_finished)
    sees = request.principal.sees
    visible = (each for each in moves if all(sees(part["name"]) for part in each["parts"]))
    return [{**each, "note": ""} for each in islice(visible, _MOVES_MAX)]


def _cut_text(link: ops.CutLink) -> str:
    return (
        f"the link between {' and '.join(link['nodes'])} is cut; their traffic passes through "
        f"{link['via']}. Check the network and their peer addresses"
    )


def _own_problem(context: NodeContext) -> str | None:
    if context.host.is_holding_elections:
        return alone_text(context.config)
    if any(group.log.is_full for group in context.host.groups.values()):
        return full_text(context.host.identity.name)
    return None


def changing(machine: MetadataMachine) -> list[ops.ReplicaChange]:
    """The replicas that are replacing another replica on the same node."""
    found: list[ops.ReplicaChange] = []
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


def group_status(group: Group) -> ops.GroupStatus:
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
        "feature_level": applied_level(group),
        "quarantined": group.quarantined,
        "replica": group.replica,
        "may_vote": status.may_vote,
        "is_writable": group.log.shortage is None,
        "majorities": [list(each) for each in (status.membership.voters, status.membership.outgoing) if each],
        "log_time_alarms": group.leadership.log_time_alarm.count,
        "health": group.maintenance.repair.health,
        "holes": [list(hole) for hole in group.log.holes],
        "repaired": [list(part) for part in group.log.patches.in_use()],
        "damage": list(group.log.damage),
        # Kept files store the messages that are still needed from truncated entries.
        "kept_bytes": group.log.kept.stored_bytes,
        "is_incomplete": not group.log.kept.is_complete,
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
