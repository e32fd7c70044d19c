"""Carries out the releases that pass messages, and merges the kept files, on one replica."""

from collections.abc import Generator, Iterator
from typing import Final

from raftq.host.history import History
from raftq.host.view import ReplicaView
from raftq.ids import NEVER, Index, Micros
from raftq.limits import COMPACTION_BYTES_PER_SECOND, SECOND
from raftq.machine import Retaining
from raftq.observability.logs import logger
from raftq.storage.kept import merging
from raftq.storage.kept.format import Key

_log = logger("raftq.host")

_STEP_MICROS: Final = 4_000
_BURST_MICROS: Final = 16 * _STEP_MICROS
"""A busy loop runs late steps together, or copies would fall ever further behind its senders."""
_TURN_MICROS: Final = SECOND // 10
_RETRY_MICROS: Final = 2 * SECOND
_PLAN_SHARE: Final = 20
"""Looking for dead batches takes at most one part in this many of the time."""


class CopyTurn:
    """Lets one group of a node copy at a time, which bounds the extra disk space and latency."""

    def __init__(self) -> None:
        self._owner: object = None
        self._until = 0

    def take(self, owner: object, now: Micros) -> bool:
        """The turn lapses unless it is taken again within a second."""
        if self._owner == owner or now >= self._until:
            self._owner, self._until = owner, now + SECOND
        return self._owner == owner

    def end(self, owner: object) -> None:
        if self._owner == owner:
            self._until = 0


class Keeper:
    """Runs one job at a time, in throttled steps."""

    def __init__(self, group: ReplicaView, machine: Retaining, turn: CopyTurn) -> None:
        self._group = group
        self._machine = machine
        self._turn = turn
        self._job: Iterator[int] | None = None
        self._now = self._next_step = self._next_plan = Micros(0)
        self.deadline = self._damaged_at = NEVER
        self.should_merge = False
        """Set it when batches may have died."""
        self.is_stalled = False
        """The last copy failed, usually for lack of space."""

    @property
    def _target(self) -> Index:
        return min(self._machine.released[0], self._group.log.compaction.bound)

    def _next_job(self) -> Micros:
        log, store = self._group.log, self._group.log.kept
        if not store.is_used or log.needs_snapshot or not log.below.is_replayed():
            return NEVER
        if store.is_unsaved or (self._machine.passing and log.compaction.base.index < self._target):
            return self._next_step
        self.should_merge |= store.is_complete and bool(store.damaged)
        is_due = self.should_merge and store.files.files
        return max(self._next_step, self._next_plan) if is_due else NEVER

    def tick(self, now: Micros) -> None:
        owner, self._now = self._group.group, now
        if self._job is None and now >= self._next_job():
            self._next_step = Micros(now + _TURN_MICROS // 2)
            if self._turn.take(owner, now):
                self._job, self._next_step = self._steps(), now
        self._next_step = max(self._next_step, Micros(now - _BURST_MICROS))
        while self._job is not None and now >= self._next_step:
            size = next(self._job, None)
            if size is None:
                self._job = None
                self._turn.end(owner)
                self._next_step = max(self._next_step, Micros(now + _TURN_MICROS))
            elif size:
                self._turn.take(owner, now)
                pause = max(size * SECOND // COMPACTION_BYTES_PER_SECOND, _STEP_MICROS)
                self._next_step = Micros(self._next_step + pause)
            else:
                self._next_step = Micros(now + _STEP_MICROS)
        self.deadline = self._next_job() if self._job is None else self._next_step

    def _steps(self) -> Iterator[int]:
        store = self._group.log.kept
        # Merging goes first, because it may free the space for the copy.
        has_merged = yield from self._attempt(self._merge())
        self.is_stalled = not (yield from self._attempt(self._release()))
        is_saved = not store.is_unsaved or (yield from self._attempt(store.save()))
        if self.is_stalled or not (has_merged and is_saved):
            self._next_step = Micros(self._now + _RETRY_MICROS)

    def _attempt(self, steps: Iterator[int]) -> Generator[int, None, bool]:
        try:
            yield from steps
        except OSError as error:
            if not self.is_stalled:
                _log.warning("cannot write kept files", group=self._group.group, error=str(error))
            return False
        return True

    def _merge(self) -> Iterator[int]:
        store, began = self._group.log.kept, self._now
        if not self.should_merge or began < self._next_plan:
            return
        self.should_merge = False
        live = History(self._group, self._machine).live
        sets = yield from merging.plan(store, live)
        self._next_plan = Micros(self._now + min(_PLAN_SHARE * (self._now - began), 60 * SECOND))
        for numbers in sets:
            yield from merging.merge(store, numbers, live)

    def _release(self) -> Iterator[int]:
        """Copy and release one file of the log."""
        machine, log = self._machine, self._group.log
        compaction = log.compaction
        if machine.passing is None or (found := self._next_release()) is None:
            return
        if self._awaits_repair(found[0]):
            return
        partitions = (Key(each.queue, each.partition, each.arrival) for each in machine.kept())
        if (yield from log.copier.copy(found[0], partitions, History(self._group, machine).live)):
            yield from self._wait_for_compaction()
            has_begun = compaction.release(*found)
            yield from self._wait_for_compaction()
            if has_begun and compaction.base.index < found[0]:
                raise OSError("the horizon was not saved")
            self.should_merge = True

    def _wait_for_compaction(self) -> Iterator[int]:
        while self._group.log.compaction.is_busy:
            yield 0

    def _awaits_repair(self, through: Index) -> bool:
        """A release over a hole deletes what is left of it. That is for entries which the peers have released."""
        log = self._group.log
        if not (log.damage and log.holes and log.holes[0].first <= through):
            self._damaged_at = NEVER
            return False
        self._damaged_at = min(self._damaged_at, self._now)
        return len(self._group.nodes) == 1 or self._now - self._damaged_at < _RETRY_MICROS

    def _next_release(self) -> tuple[Index, bytes] | None:
        """The end of the oldest file at which the chain value is known."""
        log, target = self._group.log, self._target
        through = log.compaction.base.index
        while through < target and (end := log.compaction.end_of_file(Index(through + 1))):
            through = min(end, target)
            if through == self._machine.released[0]:
                return self._machine.released
            if (chain := log.chain(through)) is not None:
                return through, chain
        return None
