"""Monitors partition moves on the metadata leader: it logs and counts them, and cancels those that are stuck.

The source group fences a partition, which takes it out of service, before the move switches. It never lifts
the fence by itself, so without this a target group that has no quorum ("dead") would block it for ever.
"""

from collections import Counter
from contextlib import suppress
from typing import Final

from raftq.base.ids import METADATA_GROUP, GroupId, Micros
from raftq.base.limits import SECOND
from raftq.base.observability.logs import logger
from raftq.broker.metadata.commands import EndMove
from raftq.broker.metadata.records import PartitionMove
from raftq.broker.queue.machine import QueueMachine
from raftq.broker.queue.state.transit import FENCED
from raftq.broker.server.context import NodeContext
from raftq.broker.server.routing.calls import NodeCalls
from raftq.broker.server.routing.router import Router
from raftq.broker.server.stats.group_health import GroupHealth
from raftq.errors import RaftqError

_log = logger("raftq.server")

TARGET_DEAD_US: Final = 5 * SECOND
"""A target that is dead for this long loses its move. A restart of its nodes should take less."""
SOURCE_DEAD_US: Final = 30 * SECOND
"""Cancelling for a dead source makes nothing available, so it can wait longer."""


class MoveMonitor:
    """Monitors the moves. It runs on every node, and acts while that node leads the metadata group."""

    def __init__(self, context: NodeContext, router: Router, calls: NodeCalls, health: GroupHealth) -> None:
        self._context = context
        self._router = router
        self._calls = calls
        self._health = health
        self._dead_since: dict[GroupId, Micros] = {}
        self._cancelling: set[int] = set()
        self._phases: dict[int, str] | None = None
        self.outcomes: Counter[str] = Counter()
        """The decisions that this node has seen as the metadata leader."""

    def is_dead(self, group: GroupId) -> bool:
        return self._health.dead(group) is not None

    def stays_dead(self, group: GroupId) -> bool:
        """Whether it has been dead for longer than a restart takes."""
        return self._is_dead_for(group, TARGET_DEAD_US)

    def running(self) -> list[PartitionMove]:
        """The unfinished moves within this cluster that no dead group blocks."""
        rows = self._router.metadata().partition_moves()
        return [r for r in rows if not (r.is_finished or r.is_external or self.obstacle(r))]

    def obstacle(self, row: PartitionMove) -> str | None:
        """Why a move that was switched or cancelled cannot finish. It names the target if that is dead."""
        # `pending` has the groups that have yet to apply that decision.
        dead = [group for group in row.pending if self.stays_dead(group)]
        target = row.parts[0].target
        return f"group {target if target in dead else dead[0]} has no quorum" if dead else None

    def fenced_us(self) -> list[int]:
        """How long each fenced partition has been so, in the groups that this node leads."""
        return [
            max(group.raft.log_time() - transit.since, 0)
            for group in self._context.host.groups.values()
            if group.leading and isinstance(group.machine, QueueMachine)
            # The partitions that are moving in or out.
            for transit in group.machine.transits.values()
            if transit.phase == FENCED
        ]

    def _is_dead_for(self, group: GroupId, micros: int) -> bool:
        now = self._context.now()
        waited = now - self._dead_since.get(group, now)
        return waited >= self._context.host.delays.stretch(micros, self._router.needed_by(group))

    def tick(self, now: Micros) -> None:
        """Called a few times a second."""
        dead = self._health.dead_groups()
        self._dead_since = {each.group: self._dead_since.get(each.group, now) for each in dead}
        metadata = self._context.metadata.machine
        if metadata is None or self._router.leading(METADATA_GROUP) is None:
            self._phases = None
            return
        rows = metadata.partition_moves()
        for row in rows:
            if self._phases is not None and self._phases.get(row.move) != row.phase:
                self._note(row)
            # External: to or from another cluster.
            if row.phase == "copying" and not row.is_external:
                self._check(row)
        self._phases = {row.move: row.phase for row in rows}

    def _note(self, row: PartitionMove) -> None:
        if row.phase != "copying":
            self.outcomes[row.phase] += 1
        first, metadata = row.parts[0], self._router.metadata()
        _log.info(
            "partition move",
            move=row.move,
            phase=row.phase,
            queue=found.name if (found := metadata.queue_by_id(first.queue)) else "",
            partition=first.partition,
            partitions=len(row.parts),
            source=first.source,
            target=first.target,
            note=row.note,
        )

    def _check(self, row: PartitionMove) -> None:
        _, _, source, target = row.parts[0]
        for group, micros in ((target, TARGET_DEAD_US), (source, SOURCE_DEAD_US)):
            if self._is_dead_for(group, micros) and row.move not in self._cancelling:
                self._cancelling.add(row.move)
                self._calls.spawn(self._cancel(row.move, f"group {group} has no quorum"))

    async def _cancel(self, move: int, reason: str) -> None:
        _log.warning("cancelling a partition move", move=move, reason=reason)
        with suppress(RaftqError):  # The next tick tries again.
            await self._calls.propose(EndMove(move, switch=False, reason=reason))
        self._cancelling.discard(move)
