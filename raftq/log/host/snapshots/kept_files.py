"""Maintains a replica's *kept files*, which store the messages still needed from truncated log entries.

One old dead letter must not keep the whole log on disk, so a truncation may go past it (decision 0033). This
module copies such messages out of the log's oldest file, and only then deletes that file. It also merges
kept files that have dead batches (acknowledged, and too old for audits), and saves their manifest.
A job does one merge, one copy and one save. On request, it also rewrites every kept file with a dead message
(erasure). `retention.py` runs it.

Rules:

1. A job copies one file of the log, and a node runs one job at a time. So a nearly full disk needs
   space for only one copy.
2. No job starts before a restarted replica has replayed its log. An old state needs messages that are
   rightly gone, and the kept files would seem to have lost them.
3. A failure to write, usually for lack of space, does not stop the replica. The log keeps the entries,
   and the job is tried again.
"""

from collections.abc import Collection, Generator, Iterator
from dataclasses import dataclass
from typing import Final, NamedTuple

from raftq.base.ids import NEVER, NOBODY, Index, Micros, Offset, PartitionNumber, QueueId
from raftq.base.limits import SECOND, UNREADABLE_EXIT_US
from raftq.base.observability.logs import logger
from raftq.log.host.history import AuditHistory, complement
from raftq.log.host.snapshots.truncation import truncation_point
from raftq.log.host.view import ReplicaView
from raftq.log.machine import Retaining
from raftq.log.storage.kept import erasing, merging
from raftq.log.storage.kept.format import PlacementKey

_log = logger("raftq.host")

_STEP_US: Final = 1_000
"""A step counts as at least this long, because it also keeps the disk busy."""
_DISK_WAIT_US: Final = 4_000
_RENEWAL_US: Final = SECOND // 4
"""A job that waits for a time slice renews its `CopyLock` this often, or other groups would begin copies too."""
_REST_US: Final = SECOND // 10
"""A group pauses this long after a job. Waiting groups try the lock twice as often, so one gets it."""
_RETRY_US: Final = 2 * SECOND
_REPAIR_WAIT_US: Final = 2 * SECOND
_REREAD_WAIT_US: Final = 2 * UNREADABLE_EXIT_US // 3
"""A read error that lasts this long counts as damage. The job then goes on, before the node would exit."""
_PLAN_SHARE: Final = 20
"""After a search for dead batches, the next waits this many times as long as that one took."""
_PLAN_PAUSE_US_MAX: Final = 60 * SECOND


class CopyLock:
    """A lock that lets one group of a node copy at a time, which bounds the extra disk space and latency."""

    def __init__(self) -> None:
        self._owner: object = None
        self._until = 0

    def take(self, owner: object, now: Micros) -> bool:
        """Take or renew the lock. It expires after a second, so a stopped group cannot block the others."""
        if self._owner == owner or now >= self._until:
            self._owner = owner
            self._until = now + SECOND
        return self._owner == owner

    def end(self, owner: object) -> None:
        if self._owner == owner:
            self._until = 0


@dataclass(slots=True)
class KeptErasure:
    """The progress of a request to erase the kept files. It is retried until it succeeds."""

    cutoff: Micros
    """A log time that the leader has reached."""
    obsolete: Collection[tuple[QueueId, PartitionNumber]]
    """Partitions that have left the group, and whose audit retention no longer counts."""
    is_done: bool = False
    """No kept file has a message that was dead at the time of the request."""
    blocker: str = ""
    """Tells an operator why the last try failed. It is empty if none has."""


class _NewBase(NamedTuple):
    """The last entry that a job deletes, and the chain hash from which the log then continues."""

    through: Index
    chain: bytes


class KeptFileMaintainer:
    """Copies, merges and erases one replica's kept files, a job at a time, in background time slices."""

    def __init__(self, group: ReplicaView, machine: Retaining, lock: CopyLock) -> None:
        self._group = group
        self._machine = machine
        self._lock = lock
        self._job: Iterator[int] | None = None
        """It yields the bytes that each step has processed, or 0 while it waits for the disk."""
        self._now = Micros(0)
        """The time of the current tick, for the job."""
        self._next_step = Micros(0)
        self._retry_at = Micros(0)
        self._next_merge_plan = Micros(0)
        self._awaits_repair_since = NEVER
        self._repairs_seen = 0
        self._erasure: KeptErasure | None = None
        self._next_erasure = Micros(0)
        self.deadline = NEVER
        self.should_merge = False
        """Callers set this when kept batches may have become dead."""
        self.is_stalled = False
        """Whether the last copy failed, usually for lack of space."""

    def erase(self, erasure: KeptErasure) -> KeptErasure:
        """Request an erasure of the kept files. An earlier request may then never be done."""
        self._erasure = erasure
        self._next_erasure = Micros(0)
        self.deadline = min(self.deadline, self._next_step)
        return self._erasure

    def tick(self, now: Micros) -> None:
        self._now = now
        owner = self._group.group
        if self._job is None and now >= self._next_job_time():
            if self._lock.take(owner, now):
                self._job = self._job_steps()
                self._next_step = now
            else:
                self._next_step = Micros(now + _REST_US // 2)
        if self._job is not None and now >= self._next_step:
            self._ask_for_time()
        self.deadline = self._next_job_time() if self._job is None else self._next_step

    def _ask_for_time(self) -> None:
        background = self._group.background
        if self._group.log.is_pressed:  # The disk is short of space.
            background.hurry()
        self._next_step = Micros(self._now + _RENEWAL_US)  # `_wake` usually comes sooner.
        if not background.take_turn(self._wake, self._step, step_us=_STEP_US):
            self._lock.take(self._group.group, self._now)

    def _wake(self) -> None:
        self._next_step = self._now
        self._group.wake_for_maintenance()

    def _step(self) -> bool:
        """Run one step of the job, and return whether the next could follow at once."""
        assert self._job is not None
        size = next(self._job, None)
        if size is None:
            self._job = None
            self._lock.end(self._group.group)
            self._next_step = max(self._retry_at, Micros(self._now + _REST_US))
        elif size:
            self._lock.take(self._group.group, self._now)
        else:
            self._next_step = Micros(self._now + _DISK_WAIT_US)
        return bool(size)

    @property
    def _target(self) -> Index:
        """The last entry that this replica may delete now."""
        return min(truncation_point(self._machine), self._group.log.compaction.bound)

    def _next_job_time(self) -> Micros:
        log = self._group.log
        store = log.kept
        has_work = store.is_used or self._erasure is not None
        if not has_work or log.needs_snapshot or not log.below.is_replayed():  # Rule 2.
            return NEVER
        if store.is_unsaved:
            return self._next_step
        # `passing` is set from the group's first truncation that goes past needed messages.
        if self._machine.passing is not None and log.compaction.base.index < self._target:
            return self._next_step
        if store.is_complete and (store.damaged or store.repairs != self._repairs_seen):
            # Nothing is missing any more, so a merge can get rid of the damaged parts, and of single
            # messages that the repair has left beside their batch.
            self._repairs_seen = store.repairs
            self.should_merge = True
        due = NEVER if self._erasure is None else self._next_erasure
        if self.should_merge and store.files.files:
            due = min(due, self._next_merge_plan)
        return max(self._next_step, due)

    def _job_steps(self) -> Iterator[int]:
        store = self._group.log.kept
        # Merging goes first, because it may free the space for the copy.
        has_merged = yield from self._attempt(self._merge())
        has_copied = yield from self._attempt(self._copy_and_delete_oldest_file())
        self.is_stalled = not has_copied
        is_saved = True
        if store.is_unsaved:
            is_saved = yield from self._attempt(store.save())
        if self._erasure is not None and self._now >= self._next_erasure:
            yield from self._erase(self._erasure)
        if not (has_merged and has_copied and is_saved):
            self._retry_at = Micros(self._now + _RETRY_US)

    def _attempt(self, steps: Iterator[int]) -> Generator[int, None, bool]:
        """Run the steps, and return whether they succeeded (rule 3)."""
        try:
            yield from steps
        except OSError as error:
            if not self.is_stalled:  # A disk that stays full is reported once.
                _log.warning("cannot write kept files", group=self._group.group, error=str(error))
            return False
        return True

    def _merge(self) -> Iterator[int]:
        store = self._group.log.kept
        began = self._now
        if not self.should_merge or began < self._next_merge_plan:
            return
        self.should_merge = False
        live = AuditHistory(self._group, self._machine).live
        merges = yield from merging.plan(store, live)
        pause = min(_PLAN_SHARE * (self._now - began), _PLAN_PAUSE_US_MAX)
        self._next_merge_plan = Micros(self._now + pause)
        for file_numbers in merges:
            yield from merging.merge(store, file_numbers, live)

    def _erase(self, erasure: KeptErasure) -> Iterator[int]:
        began = self._now
        history = AuditHistory(self._group, self._machine, not_before=erasure.cutoff)

        def live(key: PlacementKey, start: int, stop: int) -> list[tuple[int, int]]:
            if (key.queue, key.partition) in erasure.obsolete:
                # The state machine has the last word, because the partition may have come back.
                settled = self._machine.settled(key.queue, key.partition, Offset(start), Offset(stop))
                return complement(settled, start, stop)
            return history.live(key, start, stop)

        try:
            erasure.blocker = yield from erasing.erase(self._group.log.kept, live)
        except OSError as error:
            erasure.blocker = f"kept files cannot be written: {error}"
        erasure.is_done = not erasure.blocker
        if erasure is not self._erasure:
            return  # A newer request has come meanwhile, and is still to be carried out.
        if erasure.is_done:
            self._erasure = None
        else:
            pause = min(_PLAN_SHARE * (self._now - began), _PLAN_PAUSE_US_MAX)
            self._next_erasure = Micros(self._now + max(pause, _RETRY_US))

    def _copy_and_delete_oldest_file(self) -> Iterator[int]:
        machine = self._machine
        log = self._group.log
        if machine.passing is None:
            return
        base = self._next_base()
        if base is None or self._awaits_repair(base.through):
            return
        partitions = (PlacementKey(needs.queue, needs.partition, needs.arrival) for needs in machine.kept())
        live = AuditHistory(self._group, machine).live
        is_copied = yield from log.copier.copy(base.through, partitions, live)
        if not is_copied:
            return
        yield from self._wait_for_compaction()
        has_begun = log.compaction.release(base.through, base.chain)
        yield from self._wait_for_compaction()
        # The horizon is the file that records where the log begins. The base moves once it is durable.
        if has_begun and log.compaction.base.index < base.through:
            raise OSError("the horizon was not saved")
        self.should_merge = True

    def _wait_for_compaction(self) -> Iterator[int]:
        while self._group.log.compaction.is_busy:
            yield 0

    def _awaits_repair(self, through: Index) -> bool:
        """Return whether a hole, a range of lost entries, up to `through` should hold up the job.

        The messages in a hole cannot be copied, so repair gets some time to fill it. But the peers may
        have deleted those entries already. So the job then goes on, and the missing messages are fetched
        from their kept files. The only replica of a group waits for ever, because deleting the file
        would destroy the last trace of them. So does one whose unconfirmed entries repair can still reach
        (`log/storage/resets.py`): the leader may have counted on this copy when it truncated them.

        Entries that cannot be read get much longer, because they may be the second copy of a message. They are
        passed only while another replica leads, so that the same error on all nodes does not delete every copy.
        """
        log = self._group.log
        if log.unconfirmed.await_repair(through, truncation_point(self._machine)):
            return True
        # The messages of some holes were copied long ago, as when the horizon is lost.
        copied_through = log.kept.complete_through
        uncopied = [hole for hole in log.holes if hole.last > copied_through]
        if not (log.damage and uncopied and uncopied[0].first <= through):
            self._awaits_repair_since = NEVER
            return False
        self._awaits_repair_since = min(self._awaits_repair_since, self._now)
        has_no_peers = len(self._group.nodes) == 1
        may_be_intact = bool(log.unreadable.count or log.opening_error)
        if may_be_intact and self._group.raft.leader in {NOBODY, self._group.replica}:
            self._awaits_repair_since = self._now
        wait_us = _REREAD_WAIT_US if may_be_intact else _REPAIR_WAIT_US
        return has_no_peers or self._now - self._awaits_repair_since < wait_us

    def _next_base(self) -> _NewBase | None:
        """Return the end of the log's oldest file, or the target if that comes first.

        An end whose chain hash is not known, as in a hole, is skipped for that of the next file.
        """
        log = self._group.log
        target = self._target
        point, chain_at_point = self._machine.released
        through = log.compaction.base.index
        while through < target:
            end_of_file = log.compaction.end_of_file(Index(through + 1))
            if end_of_file is None:
                break
            through = min(end_of_file, target)
            if through == point:
                return _NewBase(through, chain_at_point)
            if (chain := log.chain(through)) is not None:
                return _NewBase(through, chain)
        return None
