"""Assesses the health of groups and of this node's replicas, for its status, metrics and readiness check.

A replica *can vote* if it is a voter of its group's configuration, runs on a reachable node, has lost nothing that it
acknowledged, and can write its log. `QuorumReport` works that out from the status of every reachable node, to find
groups without a quorum and to predict what a stop would do.

A *dead group* is a queue group that has no leader and will not elect one by waiting.

One node cannot tell a dead group from one that it cannot reach. So while a group has no leader here,
the node asks every linked node for its status. The group is dead if its voters lack a majority, or
if no node has known a leader for a long time. A healthy cluster is never queried.

The result is advisory. It steers new work and readiness, and no guarantee depends on it.
"""

from collections.abc import Mapping
from typing import Final

from raftq.base.ids import METADATA_GROUP, GroupId, Micros, ReplicaId
from raftq.base.limits import SECOND
from raftq.base.observability.logs import logger
from raftq.base.placement.quorum import DOWN, LOST_STATE, NO_RESPONSE, QUARANTINED, REPLACEMENT_WAITS, STARTING, Quorum
from raftq.base.wire import operations as ops
from raftq.broker.metadata import Group as GroupRecord
from raftq.broker.server.context import NodeContext
from raftq.broker.server.replicas.replica_manifest import moved_aside
from raftq.broker.server.routing.node_calls import NodeCalls
from raftq.broker.server.routing.router import Router
from raftq.log.host import Group
from raftq.log.host.membership_changes import committed_membership

_log = logger("raftq.server")

QUERY_US: Final = SECOND
"""The interval between such queries, unless a link changes."""

STALLED_ELECTIONS: Final = 10
"""A group with a majority is dead after this many of the longest election timeouts."""


class QuorumReport:
    """The nodes' responses to `status`, from which each group's quorum is derived."""

    def __init__(self, statuses: Mapping[str, ops.Status]) -> None:
        self.nodes = frozenset(statuses)
        self.facts = {name: status["facts"] for name, status in statuses.items() if "facts" in status}
        self._replicas = {name: {row["group"]: row for row in status["groups"]} for name, status in statuses.items()}
        self._lost = {name: status.get("lost", ()) for name, status in statuses.items()}
        members = [node for status in statuses.values() for node in status["nodes"]]
        self._up = {node["name"] for node in members if node["up"]}
        self._empty = {node["name"] for node in members if node.get("replacement")}
        cuts = [{*cut["nodes"]} for each in statuses.values() for cut in each.get("cut_links", ())]
        self.neighbours = {
            name: [other for other in statuses if {name, other} not in cuts] for name in (statuses if cuts else ())
        }
        self._led = {
            row["group"] for status in statuses.values() for row in status.get("placement", ()) if row["leader"]
        }

    def quorum(self, group: GroupRecord) -> Quorum:
        rows = [each[group.group] for each in self._replicas.values() if group.group in each]
        rows = [row for row in rows if not row["quarantined"]]
        nodes, majorities = _configuration(group, rows)
        obstacles = {replica: why for replica, node in nodes.items() if (why := self._obstacle(group, replica, node))}
        has_leader = group.group in self._led or any(row["role"] == "leader" for row in rows)
        return Quorum(group.group, nodes, majorities, obstacles, has_leader, self.neighbours)

    def _obstacle(self, group: GroupRecord, replica: ReplicaId, node: str) -> str | None:
        if node not in self.nodes:
            if node in self._up:
                return NO_RESPONSE
            return REPLACEMENT_WAITS if node in self._empty else DOWN
        row = self._replicas[node].get(group.group)
        is_lost = any(each.replica == replica and each.state == "lost" for each in group.leaving)
        if is_lost or group.group in self._lost[node]:
            return "has lost its replica"
        if row is None:
            return STARTING
        if row["quarantined"]:
            return QUARANTINED
        if row["replica"] != replica:
            return "has lost its replica"
        if not row["may_vote"]:
            return LOST_STATE
        return None if row["is_writable"] else "cannot write its log"


def _configuration(
    group: GroupRecord, rows: list[ops.GroupStatus]
) -> tuple[dict[ReplicaId, str], tuple[tuple[ReplicaId, ...], ...]]:
    """The voters according to the most advanced replica, or else to the metadata."""
    informed = [row for row in rows if any(each["voter"] for each in row["replicas"])]
    if not informed:
        replaced = {each.node for each in group.leaving if each.state == "lost"}
        staying = [each for each in group.replicas if each.node not in (*group.joining, *replaced)]
        nodes = {each.replica: each.node for each in (*staying, *group.leaving)}
        return nodes, (tuple(nodes),)
    best = max(informed, key=lambda row: (row["role"] == "leader", row["term"], row["last_index"]))
    nodes = {each["replica"]: each["node"] for each in best["replicas"] if each["voter"]}
    return nodes, tuple(map(tuple, best["majorities"]))


class GroupHealth:
    """One node's view of which groups are dead."""

    def __init__(self, context: NodeContext, router: Router, calls: NodeCalls) -> None:
        self._context = context
        self._router = router
        self._calls = calls
        self._leaderless: dict[GroupId, Micros] = {}
        self._dead: dict[GroupId, Quorum] = {}
        self._led_elsewhere: frozenset[GroupId] = frozenset()
        self._responding: frozenset[str] = frozenset()
        self._is_querying = False
        self._query_at = Micros(0)
        self._queried: tuple[list[GroupId], list[str]] = ([], [])
        context.events.tick.listen(self._tick)

    def dead(self, group: GroupId) -> Quorum | None:
        """The voters of the group, if it is dead."""
        found = self._dead.get(group)
        return found if found is not None and self._router.leaders.of(group) is None else None

    def is_led_elsewhere(self, group: GroupId) -> bool:
        """Whether the latest query has found a leader for a group that has none known here."""
        return group in self._led_elsewhere

    def dead_groups(self) -> list[Quorum]:
        return [found for group in self._dead if (found := self.dead(group))]

    def has_unaffected_node(self) -> bool:
        """Whether some reachable node has no unusable replica of a dead group."""
        affected = {node for each in self.dead_groups() for node in each.cannot_vote()}
        return bool(self._responding - affected)

    def _tick(self, now: Micros) -> None:
        self._leaderless = {group.group: self._leaderless.get(group.group, now) for group in self._without_leader()}
        timeout = self._context.config.tuning.timing.election_min
        overdue = [group for group, since in self._leaderless.items() if now - since >= timeout]
        # A node that reaches no metadata leader may be the one that is cut off.
        if not overdue or self._router.leaders.of(METADATA_GROUP) is None:
            self._dead = {}
            self._led_elsewhere = frozenset()
            return
        self._dead = {group: found for group, found in self._dead.items() if group in overdue}
        situation = (overdue, self._context.host.links.up())
        if not self._is_querying and (now >= self._query_at or situation != self._queried):
            self._is_querying = True
            self._query_at, self._queried = Micros(now + QUERY_US), situation
            self._calls.spawn(self._find_dead(overdue))

    def _queue_groups(self) -> list[GroupRecord]:
        machine = self._context.metadata.machine
        groups = machine.groups() if machine is not None else ()
        return [each for each in groups if each.group and each.state == "active"]

    def _without_leader(self) -> list[GroupRecord]:
        return [group for group in self._queue_groups() if self._router.leaders.of(group.group) is None]

    async def _find_dead(self, overdue: list[GroupId]) -> None:
        report = await self.query_nodes()
        self._is_querying = False
        now, timing = self._context.now(), self._context.config.tuning.timing
        delays, dead = self._context.host.delays, {}
        led = []
        for group in self._without_leader():
            if group.group not in overdue:
                continue
            found = report.quorum(group)
            if found.has_leader:
                led.append(group.group)
            waited = now - self._leaderless.get(group.group, now)
            is_stalled = waited >= STALLED_ELECTIONS * (timing.election_max + delays.commit_us(group.nodes.values()))
            # Lost: no majority, even with the voters that may only be slow.
            if not found.has_leader and (found.is_lost or is_stalled):
                dead[group.group] = found
                if group.group not in self._dead:
                    _log.warning("group is dead", group=group.group, reason=found.explain())
        self._dead, self._responding = dead, report.nodes
        self._led_elsewhere = frozenset(led)

    async def unusable(self) -> list[Quorum]:
        """The groups that could not open a partition now, even if they have only just failed.

        In a healthy cluster it returns without waiting.
        """
        host = self._context.host
        is_all_linked = len(host.links.up()) + 1 >= len(host.identity.members)
        if is_all_linked and not self._without_leader():
            return []
        quorums = map((await self.query_nodes()).quorum, self._queue_groups())
        return [each for each in quorums if each.is_lost or self.dead(each.group)]

    async def query_nodes(self) -> QuorumReport:
        """Get the status of this node and all linked ones. A link that falls silent is closed."""
        host = self._context.host
        nodes = [*host.links.up(), host.identity.name]
        return QuorumReport(await self._calls.responding(nodes, ops.STATUS()))


def is_under_replicated(context: NodeContext, group: Group) -> bool:
    """Whether this node leads the group, and a voter is missing, down or behind."""
    metadata = context.metadata.machine
    if not group.leading or metadata is None:
        return False
    status = group.raft.status()
    voters = [each for each in status.followers if status.membership.is_voter(each.replica)]
    wanted = min(metadata.settings.replication_factor, len(context.host.identity.members))
    wanted -= wanted % 2 == 0  # The planner keeps an odd number.
    return len(voters) + 1 < wanted or not all(each.keeps_up for each in voters)


def replica_problem(context: NodeContext, group: Group) -> str | None:
    """Why this node's replica is not a working voter, as a phrase that follows "group N"."""
    if group.quarantined is not None:
        return f"is quarantined here: {group.quarantined}"
    if not group.raft.may_vote:
        return "cannot vote here: the replica lost durable state and has not been replaced yet"
    if group.leader_node is None:
        return "has no leader that this node knows"
    if group.leader_node == context.config.name and not group.leading:
        return "has just transferred its leadership to this node"
    if (progress := group.lag.progress(group)) is not None:
        return f"is catching up: {progress}"
    if _awaits_promotion(context, group):
        return "cannot vote here yet: the replica is a learner"
    return None


def _awaits_promotion(context: NodeContext, group: Group) -> bool:
    """Whether the replica is meant to vote, and no committed configuration counts it yet."""
    machine, name = context.metadata.machine, context.config.name
    record = machine.group(group.group) if machine is not None else None
    if record is None or name not in record.planned_nodes:
        return False
    is_replacing = any(each.node == name and each.state == "lost" for each in record.leaving)
    if group.group == METADATA_GROUP:
        # Nodes beyond its three or five voters stay learners.
        return is_replacing or group.replica not in record.nodes
    if is_replacing or name in record.joining:
        committed = committed_membership(group)
        return committed is None or group.replica not in committed.voters
    return not group.raft.membership.is_voter(group.replica)


def space_wait(context: NodeContext) -> str | None:
    """Return what waits for space, and the remedy; None if nothing does. The most useful part comes first."""
    groups = context.host.groups
    if not any(group.log.is_full for group in groups.values()):
        return None
    waiting = sorted([number for number, group in groups.items() if _must_write(group)] + _not_running(context))
    if not waiting:
        return None
    aside = moved_aside(context.environment.disk)
    remedy = f"archive and delete {', '.join(aside)} in its data directory" if aside else "free some, or add some"
    return (
        f"node {context.config.name!r} waits for disk space: {remedy}. "
        f"That holds up its replica of group {', '.join(map(str, waiting))}"
    )


def _must_write(group: Group) -> bool:
    """Whether the replica's log is paused, or it has entries, messages or a snapshot to fetch."""
    is_receiving_snapshot = group.raft.incoming is not None
    return group.log.shortage is not None or group.maintenance.repair.is_active or is_receiving_snapshot


def _not_running(context: NodeContext) -> list[GroupId]:
    """The groups whose replica has yet to be created or opened, which both write."""
    machine, identity = context.metadata.machine, context.host.identity
    if machine is None:
        return []
    wanted = machine.work_for_node(identity.name, identity.incarnation)
    return [work.group for work in (*wanted.create, *wanted.run) if work.group not in context.host.groups]
