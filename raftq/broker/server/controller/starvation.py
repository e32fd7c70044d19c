"""Transfers the leaderships of a node that is short of CPU to nodes that are not.

Such a leader responds between its pauses, so no election replaces it, and its queues run at its pace.

1. The transferee's worst lag must be below this node's average one, for `LASTING_US` on end. Nodes
   that share a busy machine are late alike, and would otherwise pass their groups round.
2. It must have nothing slow but its link to this node, no cut link and free space, and must not be leaving.
   It would otherwise hand the group back.
3. A node that was starved for long gets no group for `_SHUNNED_US`. The work of leading may be the cause,
   and then each node recovers as soon as it has handed over.
"""

from typing import Final

from raftq.base.ids import NOBODY, Micros
from raftq.base.limits import SECOND
from raftq.base.observability.logs import logger
from raftq.broker.presence.facts import Facts, cuts_in, load_of, slow_in
from raftq.broker.server.context import NodeContext
from raftq.broker.server.controller.disk_pressure import FREE_BYTES_MIN
from raftq.broker.server.stats.node_stats import NodeStats

_log = logger("raftq.server")

LASTING_US: Final = 5 * SECOND
_SHUNNED_US: Final = 600 * SECOND


class StarvedLeaderRelief:
    """Compares this node with its peers once a second, and hands its groups over if it alone is starved."""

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
