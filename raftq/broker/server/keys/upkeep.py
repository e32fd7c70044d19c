"""Carries out `keep_last` and `forget_keys` in the background, in the groups that this node leads.

`keep_last=N` removes all but each key's newest N messages, and `forget_keys` forgets the keys that have none
left. The work is divided into jobs of one partition each: the next window of new offsets for `keep_last`, or
a scan of all keys for `forget_keys`.

Rules:

1. Only a partition that has changed is looked at, and a job that finds nothing new proposes nothing. An idle
   group could not stop its heartbeats otherwise.
2. A group runs one job at a time, its partitions in round robin. That bounds the memory for windows, and a
   group that cannot commit holds up no other.
3. A job is followed by a pause that grows with its duration, so that the next one handles more at once. A
   window that ended before the log did is followed by the next at once.
4. A job that fails is tried again, and never passed over. It would leave messages or keys behind for ever.
"""

from dataclasses import dataclass, field
from typing import Final, Literal, NamedTuple

from raftq.base.ids import Micros, PartitionNumber, QueueId
from raftq.base.limits import SECOND
from raftq.base.observability.logs import logger
from raftq.base.wire.errors import WIRE_ERRORS
from raftq.broker.queue.machine import QueueMachine
from raftq.broker.queue.state.partition import Partition
from raftq.broker.server.context import NodeContext, machine_of
from raftq.broker.server.keys.forgetting import find_forgettable
from raftq.broker.server.keys.proposing import KeyRemovalFactory
from raftq.broker.server.keys.superseded import WindowSearch
from raftq.broker.server.routing.calls import NodeCalls
from raftq.broker.server.stats.logs import unexamined
from raftq.errors import Corrupted, NotInstalled
from raftq.log.host import Group
from raftq.log.storage.group_log import Condition

_log = logger("raftq.server")

_PAUSE_US_MIN: Final = SECOND // 2
_WINDOW_PAUSE_FACTOR: Final = 2
_WINDOW_PAUSE_US_MAX: Final = 5 * SECOND
_SCAN_PAUSE_FACTOR: Final = 10
_SCAN_PAUSE_US_MAX: Final = 60 * SECOND
_UNREADABLE_PAUSE_US: Final = 5 * SECOND


class _KeyJob(NamedTuple):
    queue: QueueId
    partition: PartitionNumber
    option: Literal["keep_last", "forget_keys"]


class _RetentionState(NamedTuple):
    """Sums up which messages a partition no longer retains. While it is equal, no key has lost its last."""

    arrival: int  # Rises when the partition moves into this group again.
    earliest: int
    removed: int
    """`removed` and `lost` count messages above the `earliest` offset; a forced recovery gave up the lost."""
    lost: int


@dataclass
class _GroupJobs:
    """The jobs of one group, during one term of this node as its leader."""

    term: int
    due: dict[_KeyJob, None] = field(default_factory=dict)
    """An ordered set, which serves as a queue."""
    paused_until: dict[_KeyJob, int] = field(default_factory=dict)
    scanned: dict[QueueId, dict[PartitionNumber, _RetentionState]] = field(default_factory=dict)
    """What each partition no longer retained when its last complete scan began."""
    unreadable: set[_KeyJob] = field(default_factory=set)
    """The jobs whose failure has been logged."""
    is_working: bool = False


def _retention_state(partition: Partition) -> _RetentionState | None:
    """Sum up what is no longer retained; None if an ack can also end a message, which leaves no cheap trace."""
    # Settled messages are retained only from `keep_from` on.
    if partition.bounds.earliest < partition.bounds.keep_from:
        return None
    return _RetentionState(
        arrival=partition.arrival,
        earliest=partition.bounds.earliest,
        removed=partition.bounds.removed_messages,
        lost=partition.bounds.lost.count(),
    )


def _pause_us(duration_us: int, factor: int, most_us: int) -> int:
    return min(max(factor * duration_us, _PAUSE_US_MIN), most_us)


class KeyUpkeep:
    """Finds the jobs at each tick, and runs them in a task for each group."""

    def __init__(self, context: NodeContext, calls: NodeCalls, removals: KeyRemovalFactory) -> None:
        self._context = context
        self._calls = calls
        self._removals = removals
        self._jobs: dict[Group, _GroupJobs] = {}
        context.events.tick.listen(self._tick)

    def _tick(self, now: Micros) -> None:
        earlier = self._jobs
        self._jobs = {}
        for group in self._context.host.groups.values():
            machine = group.machine
            if not group.leading or group.stopped or not isinstance(machine, QueueMachine):
                continue
            changed = machine.take_changed(reader="key upkeep")
            jobs = earlier.get(group)
            if jobs is None or jobs.term != group.raft.term:
                jobs = _GroupJobs(group.raft.term)
                changed = None
            self._jobs[group] = jobs
            for queue in machine.queues() if changed is None else changed:
                _note_jobs(jobs, machine, queue)
            paused = jobs.paused_until
            jobs.paused_until = {job: until for job, until in paused.items() if until > now}
            if not jobs.is_working and self._next_job(group, jobs) is not None:
                jobs.is_working = True
                self._calls.spawn(self._work(group, jobs))

    def _next_job(self, group: Group, jobs: _GroupJobs) -> _KeyJob | None:
        is_current = group.leading and not group.stopped and group.raft.term == jobs.term
        # A backup's freeze of the group defers proposals, and a log that is being repaired cannot be read.
        if not is_current or group.proposals.deferred.owners or group.log.condition is not Condition.OK:
            return None
        return next((job for job in jobs.due if job not in jobs.paused_until), None)

    async def _work(self, group: Group, jobs: _GroupJobs) -> None:
        try:
            while (job := self._next_job(group, jobs)) is not None:
                del jobs.due[job]
                pause_us = await self._try(group, jobs, job)
                if pause_us:
                    jobs.paused_until[job] = self._context.now() + pause_us
        finally:
            jobs.is_working = False

    async def _try(self, group: Group, jobs: _GroupJobs, job: _KeyJob) -> int:
        """Run the job, and return the length of the pause after it."""
        partition = machine_of(group).partition_state(job.queue, job.partition)
        try:
            if partition is None:
                pause_us = 0
            elif job.option == "keep_last":
                pause_us = await self._examine_window(group, partition)
                if unexamined(partition):
                    jobs.due[job] = None
            else:
                pause_us = await self._scan_keys(group, jobs, partition)
        except (Corrupted, NotInstalled, OSError) as error:
            if job not in jobs.unreadable:
                jobs.unreadable.add(job)
                _log.warning(
                    "cannot read the keys of a partition; keep_last and forget_keys wait",
                    queue=job.queue,
                    partition=job.partition,
                    error=str(error),
                )
            jobs.due[job] = None
            return _UNREADABLE_PAUSE_US
        except WIRE_ERRORS:  # The partition has changed, or a proposal has failed.
            jobs.due[job] = None
            return _PAUSE_US_MIN
        jobs.unreadable.discard(job)
        return pause_us

    async def _examine_window(self, group: Group, partition: Partition) -> int:
        if not unexamined(partition):
            return 0
        began_at = self._context.now()
        removal = self._removals.begin(group, partition)
        window = await removal.run(WindowSearch(removal.lookup).run())
        await removal.supersede(window)
        if window.is_full:
            return 0
        duration_us = self._context.now() - began_at
        return _pause_us(duration_us, _WINDOW_PAUSE_FACTOR, _WINDOW_PAUSE_US_MAX)

    async def _scan_keys(self, group: Group, jobs: _GroupJobs, partition: Partition) -> int:
        if not _needs_scan(jobs, partition):
            return 0
        began_at = self._context.now()
        retention = _retention_state(partition)
        removal = self._removals.begin(group, partition)
        last_hash: int | None = 0
        while last_hash is not None:
            forgettable = await removal.run(find_forgettable(removal.lookup, last_hash))
            await removal.forget(forgettable.versions)
            last_hash = forgettable.last_hash
        if retention is not None:
            jobs.scanned.setdefault(partition.queue, {})[partition.number] = retention
        duration_us = self._context.now() - began_at
        return _pause_us(duration_us, _SCAN_PAUSE_FACTOR, _SCAN_PAUSE_US_MAX)


def _needs_scan(jobs: _GroupJobs, partition: Partition) -> bool:
    # `versions` has the last offset of each known key hash.
    if not partition.config.forget_keys or not partition.versions:
        return False
    retention = _retention_state(partition)
    scanned = jobs.scanned.get(partition.queue, {})
    return retention is None or retention != scanned.get(partition.number)


def _note_jobs(jobs: _GroupJobs, machine: QueueMachine, queue: QueueId) -> None:
    partitions = machine.partitions_of(queue)
    if not partitions:
        jobs.scanned.pop(queue, None)
    for partition in partitions:
        if unexamined(partition):
            jobs.due[_KeyJob(queue, partition.number, "keep_last")] = None
        if _needs_scan(jobs, partition):
            jobs.due[_KeyJob(queue, partition.number, "forget_keys")] = None
