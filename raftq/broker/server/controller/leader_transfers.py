"""Transfers leaderships away from a node that leads more than its share, has a full disk, or is short of CPU.

Such a leader still responds, so no election would replace it. Each of the three causes has a class, with its own rules
for choosing the transferee: `LeaderBalancer`, `DiskPressure` and `StarvedLeaderRelief`.
"""

from collections.abc import Callable, Mapping
from functools import partial
from math import ceil
from typing import Final

from raftq.base.ids import METADATA_GROUP, NOBODY, Micros
from raftq.base.limits import DISK_RESERVE_BYTES, SECOND
from raftq.base.observability.logs import logger
from raftq.base.wire import operations as ops
from raftq.base.wire.errors import WireError
from raftq.broker.presence import StatusTableRow
from raftq.broker.presence.status_table import Facts, cuts_in, load_of, slow_in
from raftq.broker.server.context import NodeContext
from raftq.broker.server.routing.dispatcher import serves
from raftq.broker.server.routing.node_calls import NodeCalls
from raftq.broker.server.routing.server_call import ServerCall
from raftq.broker.server.stats.node_stats import NodeStats
from raftq.log.host import Group
from raftq.log.host.snapshots.reclaim import LOW_INTERVAL_US
from raftq.log.storage.disk_space import Ballast

_log = logger("raftq.server")

FREE_BYTES_MIN: Final = 2 * DISK_RESERVE_BYTES

RECOVERY_CALMS: Final = 6

LASTING_US: Final = 5 * SECOND
_SHUNNED_US: Final = 600 * SECOND


class DiskPressure:
    """Responds to a shortage of disk space on this node or on its peers.

    The ballast is a file that only takes space, and is deleted when the disk is exhausted.

    A leader with a full disk rejects publishes. It polls its peers and transfers the group to the first
    that reports free space. If none does, it stays leader and serves all requests but publishes.

    A node reports free space only well above the limit at which publishes stop, so that leadership neither
    bounces back nor circulates among nodes that are all nearly full.
    """

    def __init__(
        self,
        context: NodeContext,
        calls: NodeCalls,
        rows: Callable[[], Mapping[str, StatusTableRow]],  # The nodes' periodic status reports.
    ) -> None:
        self._rows = rows
        self._ballast = Ballast(context.environment.disk, context.config.ballast_bytes)
        self._shortage: str | None = None
        self._next_slow_check = Micros(0)
        self._context = context
        self._calls = calls
        context.events.tick.listen(self._check)
        context.events.disk_full.listen(self._disk_full)

    def free_ballast(self) -> None:
        """Delete the ballast file if the disk is exhausted."""
        if self._ballast.free():
            _log.warning("disk exhausted, ballast file deleted", node=self._context.config.name)

    def _check(self, now: Micros) -> None:
        logs = (group.log for group in self._context.host.groups.values())
        # A log's `shortage` says why it cannot write.
        shortage = next((log.shortage for log in logs if log.shortage is not None), None)
        if shortage != self._shortage:
            self._shortage = shortage
            if shortage is None:
                _log.warning("log writes resumed", node=self._context.config.name)
            else:
                _log.error("log writes paused", node=self._context.config.name, reason=shortage)
        # A node that cannot store the level is cut off from its peers, so no write of a log would run short.
        if shortage is not None or self._context.host.levels.has_unstored_level:
            self.free_ballast()
        if now >= self._next_slow_check:
            self._next_slow_check = Micros(now + LOW_INTERVAL_US)
            self._ballast.restore()
            self._help_full_followers()

    def _help_full_followers(self) -> None:
        """Append entries for followers that are low on space, which need them to compact an idle log."""
        host = self._context.host
        loads = {name: load_of(row.facts) for name, row in self._rows().items()}
        low = self._context.config.tuning.sizes.pressed_bytes
        full = {name for name in host.links.up() if (load := loads.get(name)) and load.free_bytes < low}
        for group in host.groups.values():
            if not full.isdisjoint(group.nodes.values()):
                group.maintenance.reclaimer.advance_log()

    @serves(ops.HAS_ROOM)
    async def _report_room(self, _call: ServerCall, _fields: ops.Empty) -> ops.Room:
        return {"room": self.has_room()}

    def has_room(self) -> bool:
        is_full = any(group.log.is_full for group in self._context.host.groups.values())
        return not is_full and self._context.environment.disk.free_bytes() >= FREE_BYTES_MIN

    def _disk_full(self, group: Group) -> None:
        """Poll the group's other nodes; the first with free space becomes the transferee."""
        for node in self._context.host.links.up():
            if node in group.nodes.values() and node != self._context.config.name:
                self._calls.send(ops.HAS_ROOM(), partial(self._reported, group, node), node=node)

    def _reported(self, group: Group, node: str, reply: ops.Room | WireError) -> None:
        is_wanted = group.log.is_full and group.raft.transfer_to == NOBODY and not self._context.stopped
        if isinstance(reply, WireError) or not reply["room"] or not is_wanted:
            return
        if group.leadership.transfer.begin(reachable=[node]):
            _log.warning("disk full, transferring leadership", group=group.group, to=node)


class LeaderBalancer:
    """Offers this node's excess leaderships to other nodes, and responds to their offers.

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


class StarvedLeaderRelief:
    """Compares this node with its peers once a second, and hands its groups over if it alone is starved.

    Such a leader responds between its pauses, so no election replaces it, and its queues run at its pace.

    1. The transferee's worst lag must be below this node's average one, for `LASTING_US` on end. Nodes
       that share a busy machine are late alike, and would otherwise pass their groups round.
    2. It must have nothing slow but its link to this node, no cut link and free space, and must not be leaving.
       It would otherwise hand the group back.
    3. A node that was starved for long gets no group for `_SHUNNED_US`. The work of leading may be the cause,
       and then each node recovers as soon as it has handed over.
    """

    def __init__(self, context: NodeContext, stats: NodeStats) -> None:
        self._context = context
        self._stats = stats
        self._check_at = Micros(0)
        self._quicker_since: dict[str, Micros] = {}
        """The peers that could lead in this starved node's place."""
        self._starved_since: dict[str, Micros] = {}
        """The peers that report themselves as starved."""
        self._shunned_until: dict[str, Micros] = {}
        context.events.tick.listen(self._tick)

    def _tick(self, now: Micros) -> None:
        if now < self._check_at or self._context.stopping:
            return
        self._check_at = Micros(now + SECOND)
        peers = self._stats.peer_facts()
        self._note_starved(peers, now)
        quicker = [name for name, facts in peers.items() if self._is_quicker(name, facts, now)]
        self._quicker_since = {name: self._quicker_since.get(name, now) for name in quicker}
        if transferees := [name for name, since in self._quicker_since.items() if now - since >= LASTING_US]:
            self._hand_over(transferees)

    def _note_starved(self, peers: dict[str, Facts], now: Micros) -> None:
        starved = [name for name, facts in peers.items() if any(kind == "process" for kind, _, _ in slow_in(facts))]
        self._starved_since = {name: self._starved_since.get(name, now) for name in starved}
        for name, since in self._starved_since.items():
            if now - since >= LASTING_US:
                self._shunned_until[name] = Micros(now + _SHUNNED_US)

    def _is_quicker(self, name: str, facts: Facts, now: Micros) -> bool:
        """Whether this node is starved, and the peer meets rules 1 to 3 at present."""
        host, machine = self._context.host, self._context.metadata.machine
        own = next((each for each in host.slowness() if each.kind == "process"), None)
        load = load_of(facts)
        if own is None or load is None or machine is None or now < self._shunned_until.get(name, 0):
            return False
        node = machine.node(name)
        is_staying = node is not None and not node.departure
        has_room = not load.is_full and load.free_bytes >= FREE_BYTES_MIN
        is_slow = any(peer != host.identity.name for _, peer, _ in slow_in(facts))
        return load.late_us < own.micros and is_staying and has_room and not is_slow and not any(cuts_in(facts))

    def _hand_over(self, transferees: list[str]) -> None:
        for group in self._context.host.groups.values():
            is_free = group.leading and group.raft.transfer_to == NOBODY
            if is_free and group.leadership.transfer.begin(reachable=transferees):
                _log.warning("process starved, transferring leadership", group=group.group)
