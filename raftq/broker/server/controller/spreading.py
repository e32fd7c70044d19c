"""Carries out the partition moves of a requested rebalance, on the metadata leader.

These even out the bytes and traffic of the groups that all queues share, those "on the ring"
(`partition_plan.py`). They start once the controller has placed the groups' replicas. The plan is kept in
memory, and a new leader plans again. A partition whose move was cancelled or refused stays where it is until
the next rebalance, and the reason is recorded for whoever waits.
"""

import asyncio
from collections import deque
from collections.abc import Callable, Iterable
from typing import Final

from raftq.base.ids import METADATA_GROUP, GroupId, Micros
from raftq.base.limits import MAX_REASON_BYTES, SECOND
from raftq.base.observability.logs import logger
from raftq.base.placement.partitions import BundleMove, Part
from raftq.broker.metadata import MetadataMachine
from raftq.broker.metadata.commands import EndMove, MovePartition, ReportRebalance
from raftq.broker.metadata.rebalance import PROBLEMS_MAX
from raftq.broker.server.context import NodeContext
from raftq.broker.server.controller.bundles import PartitionTies
from raftq.broker.server.controller.move_watch import MoveMonitor
from raftq.broker.server.controller.partition_plan import PartitionPlan, plan_moves
from raftq.broker.server.routing.calls import NodeCalls
from raftq.broker.server.routing.router import Router
from raftq.broker.server.stats.partition_loads import PartitionLoads
from raftq.errors import Busy, QueueNotFound, RaftqError

_log = logger("raftq.server")

_POLL_SECONDS: Final = 0.05
_BUSY_US: Final = 10 * SECOND
"""How long a move may be refused as busy, while its queue is being created for example."""


class PartitionSpreader:
    """Plans and starts the moves. It runs on every node, and acts while that node leads the metadata group."""

    def __init__(
        self,
        context: NodeContext,
        router: Router,
        calls: NodeCalls,
        loads: PartitionLoads,
        watch: MoveMonitor,
        are_replicas_placed: Callable[[], bool],
    ) -> None:
        self._context = context
        self._router = router
        self._calls = calls
        self._loads = loads
        self._watch = watch
        self._are_replicas_placed = are_replicas_placed
        self._running: tuple[tuple[int, int], asyncio.Task[None]] | None = None
        self._pinned: set[Part] = set()  # The partitions that stay where they are.
        self._checked_use: object = None
        self._problems: dict[str, None] = {}
        # A bundle is the partitions that must move together.
        self.waiting: deque[BundleMove] = deque()
        """The planned moves that have not started."""

    def tick(self, _now: Micros) -> None:
        """Called a few times a second."""
        metadata, leader = self._context.metadata.machine, self._router.leading(METADATA_GROUP)
        key = None
        if metadata is not None and leader is not None and metadata.rebalance.is_running:
            key = (leader.raft.term, metadata.rebalance.number)
        if self._running is not None and self._running[0] != key:
            self._running[1].cancel()
            self._running, self._pinned, self._problems, self.waiting = None, set(), {}, deque()
        if key is not None and (self._running is None or self._running[1].done()):
            self._running = key, self._calls.spawn(self._run(key[1]))

    async def plan(
        self, groups: dict[GroupId, tuple[str, ...]], *, force: bool, pinned: Iterable[Part] = ()
    ) -> PartitionPlan:
        """Plan the moves between these groups, leaving out those without a quorum. Raises: RaftqError."""
        loads = await self._loads.measure()
        usable = {group: nodes for group, nodes in groups.items() if not self._watch.is_dead(group)}
        metadata = self._router.metadata()
        plan = await plan_moves(metadata, loads, usable, force=force, pinned=set(pinned))
        dead = [group for group in groups if group not in usable]
        plan.problems.extend(f"group {group} has no quorum and was left out" for group in dead)
        return plan

    async def _run(self, number: int) -> None:
        """Plan and move until the rebalance is finished. After an error the next tick starts this again."""
        try:
            while not await self._round(number):
                pass
            await self._report(number, is_finished=True)
            _log.info("partitions rebalanced", problems=len(self._problems))
        except RaftqError as error:
            _log.info("rebalance will continue later", reason=str(error))

    async def _round(self, number: int) -> bool:
        """Plan and move; returns whether no further plan is needed."""
        await self._until(number, lambda: not self._watch.running() and self._is_settled())
        metadata = self._router.metadata()
        basis = _basis(metadata)
        groups = {g.group: g.planned_nodes for g in metadata.groups() if g.is_on_ring}
        plan = await self.plan(groups, force=metadata.rebalance.force, pinned=self._pinned)
        self._problems |= dict.fromkeys(plan.problems)
        _log.info("partition moves planned", moves=len(plan.moves), notes=plan.notes)
        self.waiting = deque(plan.moves)
        while self.waiting:
            await self._until(number, self._has_slot)
            if _basis(self._router.metadata()) != basis:
                return False
            await self._start(self.waiting.popleft())
        await self._until(number, lambda: not self._watch.running())
        return plan.is_complete and _basis(self._router.metadata()) == basis

    async def _until(self, number: int, is_ready: Callable[[], bool]) -> None:
        while True:
            await self._keep_transactions()
            await self._report(number, is_finished=False)
            if is_ready():
                return
            await asyncio.sleep(_POLL_SECONDS)

    async def _keep_transactions(self) -> None:
        """Cancel this rebalance's moves that would break a kind of transaction first seen after they started."""
        metadata = self._router.metadata()
        use = dict(metadata.transaction_use)  # Which queues are used together in transactions.
        if use == self._checked_use or metadata.rebalance.force:
            return
        for row in self._watch.running():
            parts = {(part.queue, part.partition) for part in row.parts}
            is_ours = row.phase == "copying" and row.move >= metadata.rebalance.first_move
            if is_ours and not parts.issuperset(PartitionTies(metadata).bundle_of(min(parts))):
                reason = "transactions have begun to use it together with other partitions"
                await self._calls.propose(EndMove(row.move, switch=False, reason=reason))
        self._checked_use = use

    def _is_settled(self) -> bool:
        groups = [each.group for each in self._router.metadata().groups() if each.is_on_ring]
        is_known = all(self._router.leaders.of(g) or self._watch.stays_dead(g) for g in groups)
        return is_known and self._are_replicas_placed()

    def _has_slot(self) -> bool:
        metadata = self._router.metadata()
        is_free = len(self._watch.running()) < metadata.settings.max_moves
        is_free &= not metadata.backup.is_running(self._context.environment.clock.wall())
        return is_free and metadata.rebalance.is_running and self._is_settled()

    async def _start(self, move: BundleMove) -> None:
        bundle, target = move
        groups = (METADATA_GROUP, bundle.group, target)
        needed = [node for group in groups for node in self._router.needed_by(group)]
        deadline = self._context.now() + self._context.host.delays.stretch(_BUSY_US, needed)
        if any(self._router.metadata().group_of(*part) != bundle.group for part in bundle.parts):
            return  # It was deleted, or an operator has moved it.
        if dead := [group for group in (bundle.group, target) if self._watch.is_dead(group)]:
            self._give_up(bundle.parts, f"group {dead[0]} has no quorum")
            return
        now = max(self._context.environment.clock.wall(), 1)
        command = MovePartition(*bundle.parts[0], target, now, others=bundle.parts[1:])
        while True:
            try:
                await self._calls.propose(command)
            except QueueNotFound:
                pass
            except RaftqError as error:
                if error.retriable and self._context.now() < deadline:
                    await asyncio.sleep(error.retry_after or _POLL_SECONDS)
                    continue
                if error.outcome != "not_applied" or (error.retriable and type(error) is not Busy):
                    raise
                self._give_up(bundle.parts, str(error))
            return

    def _give_up(self, parts: tuple[Part, ...], reason: str) -> None:
        self._pinned.update(parts)
        queue = self._router.metadata().queue_by_id(parts[0][0])
        if queue is not None and queue.state != "deleting":
            text = f"partition {parts[0][1]} of {queue.name!r} was not moved: {reason}"
            self._problems[text[: MAX_REASON_BYTES // 4]] = None

    async def _report(self, number: int, *, is_finished: bool) -> None:
        metadata = self._router.metadata()
        state = metadata.rebalance
        for row in metadata.partition_moves():
            if row.move < state.first_move or row.is_external:
                continue
            if row.phase == "cancelled":
                self._give_up(tuple((p.queue, p.partition) for p in row.parts), row.note)
            elif obstacle := self._watch.obstacle(row):
                self._problems[f"move {row.move} cannot finish: {obstacle}"] = None
        new = [text for text in self._problems if text not in state.problems]
        new = new[: PROBLEMS_MAX - len(state.problems)]
        if new or is_finished:
            await self._calls.propose(ReportRebalance(number, tuple(new), is_finished))


def _basis(metadata: MetadataMachine) -> object:
    """What a plan depends on, besides loads."""
    groups = [each.group for each in metadata.groups() if each.is_on_ring]
    return groups, dict(metadata.transaction_use), metadata.rebalance.force
