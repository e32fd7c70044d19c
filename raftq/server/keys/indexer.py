"""Keeps the key indexes of a node's replicas current, also on followers, which may have to lead.

Applying a publish does not touch an index. Applied batches are read back from the log in short steps,
so a restart, a snapshot, a move and damage all take the same path: the index is behind, and catches up.
"""

from asyncio import TimerHandle
from contextlib import suppress
from typing import Final

from raftq import levels
from raftq.batch import read_header
from raftq.errors import Corrupted
from raftq.host import Group
from raftq.host.identity import group_directory
from raftq.ids import Micros, Offset, QueueId
from raftq.limits import KIB
from raftq.observability.logs import logger
from raftq.queue.administration.skipped import skipped
from raftq.queue.machine import QueueMachine
from raftq.queue.state.partition import Partition
from raftq.server.context import NodeContext, machine_of
from raftq.storage.group_log import Condition, StoredBatch
from raftq.storage.kept.format import Key
from raftq.storage.keys.index import KeyIndex
from raftq.storage.keys.runs import DamagedRun, Run, RunFiles

_log = logger("raftq.server")

_STEP_BYTES: Final = 128 * KIB
_PAUSE_SECONDS: Final = 0.001
_RUNS_MAX: Final = 64
"""With more, merging goes first, so that a stream of publishes cannot starve it."""


def _key(partition: Partition) -> Key:
    return Key(partition.queue, partition.number, partition.arrival)


class ReplicaIndexes:
    """The indexes of one replica. Its methods raise Corrupted or OSError if they cannot read."""

    def __init__(self, group: Group, files: RunFiles) -> None:
        self._group = group
        stored: dict[Key, list[Run]] = {}
        for run in files.stored():
            stored.setdefault(run.key, []).append(run)
        self._files = files
        self._indexes = {key: KeyIndex(files, key, runs) for key, runs in stored.items()}
        self._unverified = set(stored)

    def partition(self, key: Key) -> Partition | None:
        """None unless it is in service here."""
        partitions = () if self._group.stopped else machine_of(self._group).partitions_of(key[0])
        return next((each for each in partitions if _key(each) == key), None)

    def changed(self) -> list[Key]:
        """The partitions that may have work."""
        machine = machine_of(self._group)
        taken = machine.take_changed("key index")
        queues: dict[QueueId, None] = dict.fromkeys(machine.queues() if taken is None else taken)
        found = [key for key in self._indexes if taken is None or key[0] in queues]
        for queue in queues:
            found += [_key(each) for each in machine.partitions_of(queue) if each.versions]
        return found

    def batches(self, partition: Partition, start: int, stop: int) -> list[StoredBatch]:
        return self._group.log.batches(
            partition.queue, partition.number, Offset(start), Offset(stop), _STEP_BYTES
        )

    def advance(self, partition: Partition, stop: int) -> KeyIndex:
        """The partition's index, after one step if it ends below `stop`."""
        index = self._open(partition)
        if index.end >= stop:
            return index
        batches = self.batches(partition, index.end, stop)
        for batch in batches:
            if batch.base_offset > index.end:
                _skip(index, partition, batch.base_offset)
            if index.add(batch):
                break
        if not batches:
            _skip(index, partition, stop)
        return index

    def _open(self, partition: Partition) -> KeyIndex:
        key = _key(partition)
        if (index := self._indexes.get(key)) is None:
            index = self._indexes[key] = KeyIndex(self._files, key, ())
        index.retain_from(partition.earliest)
        while key in self._unverified and index.runs and not self._fits(partition, index.runs[-1]):
            index.drop_from(index.runs[-1].start)
            index.retain_from(partition.earliest)
        self._unverified.discard(key)
        return index

    def _fits(self, partition: Partition, run: Run) -> bool:
        """Whether a stored run was made from this log, which may have lost its end since."""
        if batches := self.batches(partition, run.stop - 1, run.stop):
            return read_header(batches[0].data).checksum == run.checksum
        return _may_lack(partition, run.stop - 1, run.stop)

    def step(self, key: Key, reserve_bytes: int) -> bool:
        """Returns whether work may be left."""
        if (partition := self.partition(key)) is None:
            transit = machine_of(self._group).transit(*key[:2])
            may_return = transit and transit.export and _key(transit.export.partition) == key
            if not may_return and (gone := self._indexes.pop(key, None)):
                gone.drop_from(0)
            return False
        index = self._open(partition)
        try:
            is_merging = index.merge_step(partition.earliest, partition.folded, reserve_bytes)
        except DamagedRun as damage:
            rebuild(index, damage)
            return True
        is_behind = index.end < partition.next_offset
        if is_behind and not (is_merging and len(index.runs) > _RUNS_MAX):
            count = len(index.runs)
            self.advance(partition, partition.next_offset)
            is_behind = index.end < partition.next_offset or len(index.runs) > count
        return is_merging or is_behind

    def close(self) -> None:
        for index in self._indexes.values():
            index.cancel_merge()


def _may_lack(partition: Partition, start: int, stop: int) -> bool:
    return all(partition.may_lack(*each) for each in skipped(partition).missing(start, stop))


def _skip(index: KeyIndex, partition: Partition, stop: int) -> None:
    if not _may_lack(partition, index.end, stop):
        raise Corrupted(f"offsets {index.end} to {stop - 1} are missing from this replica")
    index.end = stop


def rebuild(index: KeyIndex, damage: DamagedRun) -> None:
    _log.warning("rebuilding a key index", reason=str(damage))
    index.drop_from(damage.run.start)


class KeyIndexer:
    """Gives the partitions that have work one step each in turn."""

    def __init__(self, context: NodeContext) -> None:
        self._context = context
        self._replicas: dict[Group, ReplicaIndexes] = {}
        self._due: dict[tuple[Group, Key], None] = {}
        self._postponed: dict[tuple[Group, Key], None] = {}
        """Until the next tick."""
        self._timer: TimerHandle | None = None
        context.events.tick.listen(self._tick)
        context.events.closing.listen(self._close)

    def of(self, group: Group) -> ReplicaIndexes:
        """Raises: OSError."""
        if group not in self._replicas:
            files = RunFiles(self._context.environment.disk, group_directory(group.group))
            self._replicas[group] = ReplicaIndexes(group, files)
        return self._replicas[group]

    def postpone(self, group: Group, key: Key) -> None:
        self._postponed[group, key] = None

    def _tick(self, _now: Micros) -> None:
        for group in [each for each in self._replicas if each.stopped]:
            self._replicas.pop(group).close()
        for group in self._context.host.groups.values():
            machine = group.machine
            is_possible = isinstance(machine, QueueMachine) and levels.KEY_INDEX.at(machine.level)
            if is_possible and not group.stopped and group.log.below.is_replayed():
                with suppress(OSError):
                    self._due |= {(group, key): None for key in self.of(group).changed()}
        self._due, self._postponed = self._due | self._postponed, {}
        self._arm()

    def _arm(self) -> None:
        if self._due and self._timer is None:
            self._timer = self._context.loop.call_later(_PAUSE_SECONDS, self._step)

    def _step(self) -> None:
        self._timer = None
        group, key = work = next(iter(self._due))
        del self._due[work]
        if not group.stopped:
            try:
                if group.log.condition is not Condition.OK:
                    self.postpone(*work)
                elif self.of(group).step(key, self._context.config.tuning.sizes.pressed_bytes):
                    self._due[work] = None
            except (Corrupted, OSError):
                self.postpone(*work)
        self._arm()

    def _close(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        for each in self._replicas.values():
            each.close()
