"""Balances leadership: a node that leads more than its share transfers one group at a time.

After restarts one node may lead every group, and nothing else moves a healthy leader. Balancing is
not urgent, and must not cost more than it gains.

1. A node's share is the number of queue groups divided by the nodes that are up, rounded up. The
   transferee's node must lead at least two fewer, so no transfer causes the opposite one. The metadata
   group has little work, and is neither counted nor moved.
2. Both nodes must have seen no leader change and no lost link for `calm_us`. A transfer
   restarts that period.
3. The transferee has caught up and has an intact log. Its node reaches every node that the current
   leader reaches. A connection through a third node does not count.
4. The transferee's node decides, because it knows its own load and free space. After anything slow
   there, or a lost leadership, it declines for `RECOVERY_CALMS` such periods: the cause may recur,
   and leadership would flap.
5. The node status table only orders the candidates. Stale data there costs one declined request.
"""

from math import ceil
from typing import Final

from raftq.base.ids import METADATA_GROUP, Micros
from raftq.base.observability.logs import logger
from raftq.base.wire import operations as ops
from raftq.broker.presence.facts import load_of
from raftq.broker.server.context import NodeContext
from raftq.broker.server.controller.disk_pressure import DiskPressure
from raftq.broker.server.routing.calls import NodeCalls
from raftq.broker.server.routing.dispatcher import serves
from raftq.broker.server.routing.server_call import ServerCall
from raftq.broker.server.stats.node_stats import NodeStats
from raftq.log.host import Group

_log = logger("raftq.server")

RECOVERY_CALMS: Final = 6


class LeaderBalancer:
    """Offers this node's excess leaderships to other nodes, and responds to their offers."""

    def __init__(self, context: NodeContext, calls: NodeCalls, stats: NodeStats, disk_pressure: DiskPressure) -> None:
        self._context = context
        self._calls = calls
        self._stats = stats
        self._disk_pressure = disk_pressure
        self._calm_us = context.config.tuning.calm_us
        self._calm_at = Micros(0)
        self._accepts_at = Micros(0)
        self._offer_at = Micros(0)
        self._reset_calm()
        context.events.tick.listen(self._tick)
        context.events.led.listen(self._reset_calm)
        context.events.follows.listen(self._reset_calm)
        context.events.link_lost.listen(self._reset_calm)
        context.events.deposed.listen(self._deposed)

    def _reset_calm(self, _cause: Group | str | None = None) -> None:
        """Restart the calm period: a leader changed, or a link was lost."""
        self._calm_at = Micros(self._context.now() + self._calm_us)

    def _deposed(self, _group: Group) -> None:
        self._reset_calm()
        self._decline_offers()

    def _decline_offers(self) -> None:
        self._accepts_at = Micros(self._context.now() + RECOVERY_CALMS * self._calm_us)

    def _is_calm(self) -> bool:
        context = self._context
        return not (context.stopped or context.stopping) and context.now() >= self._calm_at

    def _led(self) -> list[Group]:
        groups = self._context.host.groups.values()
        return [group for group in groups if group.leading and group.group != METADATA_GROUP]

    # --- Offering -------------------------------------------------------------------------------

    def _tick(self, now: Micros) -> None:
        """Note slowness, and make an offer if one is due. Ticks are frequent enough to notice a 0.5 s stall."""
        # A quarantined replica is out of service, and never learns of a leader.
        groups = [each for each in self._context.host.groups.values() if not each.quarantined]
        if self._is_slow():
            self._decline_offers()
        if any(group.leader_node is None for group in groups):
            self._reset_calm()
        if self._is_calm() and now >= self._offer_at:
            self._offer_at = Micros(now + self._calm_us)
            if self._leads_too_many():
                self._calls.spawn(self._offer(self._candidates()))

    def _is_slow(self) -> bool:
        """Whether something is slow on this node. Slow links count only if most of its links are slow."""
        host = self._context.host
        kinds = [each.kind for each in host.slowness()]  # "disk", "process" or "link".
        return bool(set(kinds) - {"link"}) or 2 * len(kinds) > len(host.links.up())

    def _leads_too_many(self) -> bool:
        machine = self._context.metadata.machine
        if machine is None or machine.settings.rebalancing:
            return False
        up = {self._context.config.name, *self._context.host.links.up()}
        nodes = sum(node.is_staying and node.name in up for node in machine.nodes()) or 1
        return len(self._led()) > ceil((len(machine.groups()) - 1) / nodes)

    def _candidates(self) -> list[tuple[str, Group]]:
        """Each node with one group that it could lead now, those that lead fewest first."""
        up = self._context.host.links.direct()
        loads = {name: load_of(row.facts) for name, row in self._stats.rows().items()}
        known = [(load.leads, name) for name, load in loads.items() if load and name in up]
        led = self._led()
        return [
            (name, group)
            for _, name in sorted(known)
            for group in [each for each in led if each.leadership.transfer.has_transferee_on(name)][:1]
        ]

    async def _offer(self, candidates: list[tuple[str, Group]]) -> None:
        """Try the candidates in order until one accepts."""
        for name, group in candidates:
            if not self._is_calm():
                return
            reaches = sorted(self._context.host.links.direct())
            offer = ops.TAKES_GROUP(leads=len(self._led()), reaches=reaches)
            reply = (await self._calls.responding([name], offer)).get(name)
            if reply is None or not reply["takes"]:
                continue
            if self._is_calm() and group.leadership.transfer.has_transferee_on(name):
                _log.info("transferring leadership to balance leaders", group=group.group, to=name)
                self._reset_calm()
                group.transfer(name)
            return

    # --- Accepting ------------------------------------------------------------------------------

    @serves(ops.TAKES_GROUP)
    async def _takes_group(self, _call: ServerCall, fields: ops.Offer) -> ops.Acceptance:
        context = self._context
        own = context.metadata.machine.node(context.config.name) if context.metadata.machine else None
        accepts = (
            not (own and own.departure)  # It is not being drained or removed.
            and self._is_calm()
            and context.now() >= self._accepts_at
            and {context.host.identity.name, *context.host.links.direct()}.issuperset(fields["reaches"])
            and len(self._led()) + 2 <= fields["leads"]
            and self._disk_pressure.has_room()
        )
        if accepts:
            self._reset_calm()  # Decline other offers until this transfer has finished.
        return {"takes": accepts}
