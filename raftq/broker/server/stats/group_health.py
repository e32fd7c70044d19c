"""Finds the dead groups: queue groups that have no leader and will not elect one by waiting.

One node cannot tell a dead group from one that it cannot reach. So while a group has no leader here,
the node asks every linked node for its status. The group is dead if its voters lack a majority, or
if no node has known a leader for a long time. A healthy cluster is never queried.

The result is advisory. It steers new work and readiness, and no guarantee depends on it.
"""

from typing import Final

from raftq.base.ids import METADATA_GROUP, GroupId, Micros
from raftq.base.limits import SECOND
from raftq.base.observability.logs import logger
from raftq.base.placement.quorum import Quorum
from raftq.base.wire import operations as ops
from raftq.broker.metadata import Group
from raftq.broker.server.context import NodeContext
from raftq.broker.server.routing.calls import NodeCalls
from raftq.broker.server.routing.router import Router
from raftq.broker.server.stats.quorums import QuorumReport

_log = logger("raftq.server")

QUERY_US: Final = SECOND
"""The interval between such queries, unless a link changes."""

STALLED_ELECTIONS: Final = 10
"""A group with a majority is dead after this many of the longest election timeouts."""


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

    def _queue_groups(self) -> list[Group]:
        machine = self._context.metadata.machine
        groups = machine.groups() if machine is not None else ()
        return [each for each in groups if each.group and each.state == "active"]

    def _without_leader(self) -> list[Group]:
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
