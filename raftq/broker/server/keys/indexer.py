"""Keeps the key indexes of a node's replicas current, also on followers, which may have to lead.

A key index maps the key hashes of one partition to their offsets (`log/storage/keys`). It is stored in
runs: sorted files that each cover a range of offsets. It is derived from the log, and not replicated.

Applying a publish does not touch an index. Applied batches are read back from the log in short steps,
so a restart, a snapshot, a move and damage all take the same path: the index is behind, and catches up.

Rules:

1. An index skips offsets only if the state machine says that their messages need not be stored. Any
   other gap is damage, and the index waits for its repair. Otherwise reads would silently miss messages.
2. Runs from before a restart are checked against the log before their first use. A log that has lost
   its end may since have stored other messages at the same offsets.
3. Background work waits until a restarted replica has replayed its log. An old state lacks the newer
   partitions, whose runs would be deleted, and needs messages that are rightly gone.
4. A damaged run is dropped, with all later ones, and built again from the log.
"""

from contextlib import suppress
from typing import Final, NamedTuple

from raftq.base.batch import read_header
from raftq.base.ids import Micros, Offset
from raftq.base.limits import KIB
from raftq.base.observability.logs import logger
from raftq.broker.queue.administration.skipped import skipped
from raftq.broker.queue.machine import QueueMachine
from raftq.broker.queue.state.partition import Partition
from raftq.broker.server.context import NodeContext, machine_of
from raftq.errors import Corrupted
from raftq.log.host import Group
from raftq.log.host.identity import group_directory
from raftq.log.storage.group_log import Condition, StoredBatch
from raftq.log.storage.kept.format import PlacementKey
from raftq.log.storage.keys.index import KeyIndex, checksum_at
from raftq.log.storage.keys.runs import DamagedRun, KeyRun, RunFiles

_log = logger("raftq.server")

_STEP_BYTES: Final = 128 * KIB
"""One step reads about this much of the log."""
_STEP_US_MIN: Final = 250
_RUNS_MAX: Final = 64
"""With more runs, indexing waits for merging, so that a stream of publishes cannot starve that."""


def _key(partition: Partition) -> PlacementKey:
    """Identify a partition's index. This is not a message key."""
    # `arrival` rises each time that the partition moves into this group.
    return PlacementKey(partition.queue, partition.number, partition.arrival)


class ReplicaIndexes:
    """The indexes of one replica. Its methods raise Corrupted or OSError if they cannot read."""

    def __init__(self, group: Group, files: RunFiles) -> None:
        self._group = group
        self._files = files
        stored: dict[PlacementKey, list[KeyRun]] = {}
        for run in files.stored():
            stored.setdefault(run.key, []).append(run)
        self._indexes = {key: KeyIndex(files, key, runs) for key, runs in stored.items()}
        self._unverified = set(stored)
        """The indexes that still await the check of rule 2."""

    def partition(self, key: PlacementKey) -> Partition | None:
        """Return the partition of an index, or None unless it is in service on this replica."""
        if self._group.stopped:
            return None
        for partition in machine_of(self._group).partitions_of(key.queue):
            if _key(partition) == key:
                return partition
        return None

    def changed(self) -> list[PlacementKey]:
        """Return the indexes that may have got work since the last call. Some may be listed twice."""
        machine = machine_of(self._group)
        changed_queues = machine.take_changed(reader="key index")
        # The existing indexes are listed too, so that those of partitions that have gone are deleted.
        if changed_queues is None:  # The state machine cannot tell, so any queue may have changed.
            queues = dict.fromkeys(machine.queues())
            keys = list(self._indexes)
        else:
            queues = dict.fromkeys(changed_queues)
            keys = [key for key in self._indexes if key.queue in queues]
        for queue in queues:
            for partition in machine.partitions_of(queue):
                # `versions` has the last offset of each key hash. It is None without `index_keys`, and
                # empty while no key is known. In both cases no index is needed. One that exists already
                # is listed above, so it is cleaned up after `forget_keys` has emptied the table.
                if partition.versions:
                    keys.append(_key(partition))
        return keys

    def batches(self, partition: Partition, start: int, stop: int) -> list[StoredBatch]:
        """Read the first stored batches that have offsets in [start, stop), as many as one step may."""
        return self._group.log.batches(partition.queue, partition.number, Offset(start), Offset(stop), _STEP_BYTES)

    def advance(self, partition: Partition, stop: int) -> KeyIndex:
        """Take one step toward indexing all offsets below `stop`, if any is missing. Return the index."""
        index = self._open(partition)
        if index.end >= stop:
            return index
        batches = self.batches(partition, index.end, stop)
        if not batches:
            _skip_to(index, partition, stop)
        for batch in batches:
            if batch.base_offset > index.end:
                _skip_to(index, partition, batch.base_offset)
            has_written_run = index.add(batch)
            if has_written_run:
                break  # The batch may be indexed only in part. The next step reads it again.
        return index

    def _open(self, partition: Partition) -> KeyIndex:
        key = _key(partition)
        index = self._indexes.get(key)
        if index is None:
            index = KeyIndex(self._files, key, ())
            self._indexes[key] = index
        index.retain_from(partition.bounds.earliest)
        if key in self._unverified:
            # Rule 2. A log loses only its end, so a run that matches vouches for the earlier ones.
            while index.runs and not self._matches_log(partition, index.runs[-1]):
                index.drop_from(index.runs[-1].start)
                index.retain_from(partition.bounds.earliest)
            self._unverified.discard(key)
        return index

    def _matches_log(self, partition: Partition, run: KeyRun) -> bool:
        """Return whether a stored run was made from this log, by the checksum of its last message."""
        batches = self.batches(partition, run.stop - 1, run.stop)
        if batches:
            batch = batches[0]
            # A run that an older release has written has the checksum of the whole batch.
            checksums = (read_header(batch.data).checksum, checksum_at(batch, run.stop - 1))
            return run.checksum in checksums
        # There is nothing to compare. That is in order only if the message need not be stored any more.
        return _may_lack(partition, run.stop - 1, run.stop)

    def step(self, key: PlacementKey, reserve_bytes: int) -> bool:
        """Merge and index a little, and return whether work may be left.

        A merge starts only if it leaves `reserve_bytes` of the disk free.
        """
        partition = self.partition(key)
        if partition is None:
            if key in self._indexes and not self._is_moving_away(key):
                self._indexes.pop(key).drop_from(0)
            return False
        index = self._open(partition)
        try:
            # A merge drops the rows of messages that are gone: those below the earliest offset, the
            # settled ones above it of which only totals are left (`folded`), and the removed.
            is_merging = index.merge_step(
                partition.bounds.earliest, partition.bounds.folded, partition.bounds.removed, reserve_bytes
            )
        except DamagedRun as damage:
            rebuild(index, damage)
            return True
        if index.end >= partition.next_offset:
            return is_merging
        if is_merging and len(index.runs) > _RUNS_MAX:
            return True
        runs_before = len(index.runs)
        self.advance(partition, partition.next_offset)
        has_new_run = len(index.runs) > runs_before  # That may make a merge due.
        return is_merging or has_new_run or index.end < partition.next_offset

    def _is_moving_away(self, key: PlacementKey) -> bool:
        """Return whether the partition is being exported to another group.

        If that move is aborted, the partition is in service here again, and needs its index.
        """
        transit = machine_of(self._group).transit(key.queue, key.partition)
        if transit is None or transit.export is None:
            return False
        return _key(transit.export.partition) == key

    def close(self) -> None:
        for index in self._indexes.values():
            index.cancel_merge()


def _may_lack(partition: Partition, start: int, stop: int) -> bool:
    """Return whether an intact replica may store no message in [start, stop).

    That holds for messages that are gone or known to be lost, which `Partition.may_lack` tells. It also
    holds for the offsets that were skipped when a standby queue was promoted to a primary.
    """
    not_skipped = skipped(partition).missing(start, stop)  # These are the ranges outside that set.
    return all(partition.may_lack(low, high) for low, high in not_skipped)


def _skip_to(index: KeyIndex, partition: Partition, stop: int) -> None:
    """Move the index's end over offsets for which the log has no batch (rule 1)."""
    if not _may_lack(partition, index.end, stop):
        raise Corrupted(f"offsets {index.end} to {stop - 1} are missing from this replica")
    index.end = stop


def rebuild(index: KeyIndex, damage: DamagedRun) -> None:
    """Set the index back to before a damaged run. Later steps build the rest again (rule 4)."""
    _log.warning("rebuilding a key index", reason=str(damage))
    index.drop_from(damage.run.start)


class _IndexWork(NamedTuple):
    """An index that may need a step."""

    group: Group
    key: PlacementKey


class KeyIndexer:
    """Advances a node's key indexes in the background, one step for each in round robin."""

    def __init__(self, context: NodeContext) -> None:
        self._context = context
        self._replicas: dict[Group, ReplicaIndexes] = {}
        self._due: dict[_IndexWork, None] = {}
        """An ordered set, which serves as a queue."""
        self._postponed: dict[_IndexWork, None] = {}
        """This work becomes due at the next tick."""
        context.events.tick.listen(self._tick)
        context.events.closing.listen(self._close)

    def of(self, group: Group) -> ReplicaIndexes:
        """Return a replica's indexes. The first call lists their files. Raises: OSError."""
        if group not in self._replicas:
            environment = self._context.environment
            files = RunFiles(environment.disk, environment.clock, group_directory(group.group))
            self._replicas[group] = ReplicaIndexes(group, files)
        return self._replicas[group]

    def postpone(self, group: Group, key: PlacementKey) -> None:
        """Have an index worked on after the next tick, even if its queue does not change."""
        self._postponed[_IndexWork(group, key)] = None

    def _tick(self, _now: Micros) -> None:
        stopped = [group for group in self._replicas if group.stopped]
        for group in stopped:
            self._replicas.pop(group).close()
        for group in self._context.host.groups.values():
            has_queues = isinstance(group.machine, QueueMachine)
            if has_queues and not group.stopped and group.log.below.is_replayed():  # Rule 3.
                with suppress(OSError):  # The next tick tries again.
                    for key in self.of(group).changed():
                        self._due[_IndexWork(group, key)] = None
        self._due |= self._postponed
        self._postponed = {}
        self._take_turn()

    def _take_turn(self) -> None:
        if self._due:
            allowance = self._context.host.background  # The node's time budget for background work.
            allowance.take_turn(self._take_turn, self._step, step_us=_STEP_US_MIN)

    def _step(self) -> bool:
        """Take one step of the next index, and return whether more work is due."""
        work = next(iter(self._due))
        del self._due[work]
        if not work.group.stopped:
            # Indexes must not push the disk to where the log has to give up history.
            reserve_bytes = self._context.config.tuning.sizes.pressed_bytes
            # A log that cannot be read needs time for its repair, and retrying at once would only spin.
            try:
                if work.group.log.condition is not Condition.OK:
                    self._postponed[work] = None
                elif self.of(work.group).step(work.key, reserve_bytes):
                    self._due[work] = None
            except Corrupted, OSError:
                self._postponed[work] = None
        return bool(self._due)

    def _close(self) -> None:
        self._due.clear()
        for indexes in self._replicas.values():
            indexes.close()
