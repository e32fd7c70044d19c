"""Works out which settled messages a replica must still store for audits, and how far back it can replay.

A queue's audit retention keeps acknowledged messages on disk for a while. Compaction asks this module which
message bodies must stay. Log time is the timestamp in the log's entries.
"""

from collections.abc import Iterable

from raftq.base.ids import Index, Micros, Offset
from raftq.errors import Corrupted
from raftq.log.host.view import ReplicaView
from raftq.log.machine import PartitionRetention, Retaining
from raftq.log.storage.group_log import GroupLog
from raftq.log.storage.kept.format import PlacementKey
from raftq.log.storage.kept.lookup import NO_END


def log_time(group: ReplicaView) -> Micros:
    """Return the group's clock: the current log time on a leader, else that of the last entry."""
    return group.raft.log_time() if group.leading else group.raft.log.last_log_time


def replay_starts(log: GroupLog) -> list[tuple[Index, Micros, bytes]]:
    """Return the index, log time and chain hash of each state from which the log can be replayed."""
    lowest = max([log.extent.gone_through, *(hole.last for hole in log.holes)])
    starts = [] if lowest else [(Index(0), Micros(0), bytes(16))]
    starts += [(meta.index, meta.log_time, meta.chain) for meta in log.snapshots.good if meta.index >= lowest]
    return starts


def history_since(log: GroupLog) -> Micros | None:
    """The earliest log time that can be replayed, if any."""
    if not (starts := replay_starts(log)):
        return None
    try:
        return starts[0][1] or log.log_time(Index(1))
    except Corrupted, OSError:
        return None


def complement(ranges: Iterable[tuple[int, int]], start: int, stop: int) -> list[tuple[int, int]]:
    """Return the parts of [start, stop) outside `ranges`, which ascend and lie within it."""
    edges = [start, *(edge for each in ranges for edge in each), stop]
    return [each for each in zip(edges[::2], edges[1::2], strict=True) if each[0] < each[1]]


class AuditHistory:
    """The audit retention of a replica's partitions, evaluated at one log time.

    An instance lasts for one pass of compaction, and caches its results, because they are read from disk.
    """

    def __init__(self, group: ReplicaView, machine: Retaining, *, not_before: int = 0) -> None:
        """`not_before` is a log time that the leader has reached. An idle follower's own stands still."""
        self._log = group.log
        self._machine = machine
        self._now = max(log_time(group), not_before)
        self._young: dict[Micros, Index | None] = {}
        self._starts: dict[PlacementKey, Offset] = {}

    def first_young(self, audit_us: Micros) -> Index | None:
        """The first entry no older than `audit_us`, or None if unknown."""
        if audit_us not in self._young:
            timestamp = Micros(self._now - audit_us + 1)
            self._young[audit_us] = self._log.extent.first_index_since(timestamp)
        return self._young[audit_us]

    def start(self, kept: PartitionRetention) -> Offset:
        """The first offset of a partition that is within its audit retention."""
        key, log = PlacementKey(kept.queue, kept.partition, kept.arrival), self._log
        if kept.is_moving:  # It is changing groups, and may be in service before the pass ends.
            return kept.released
        if log.is_pressed or not kept.audit_us:  # A nearly full disk overrides audit retention.
            return NO_END
        if key not in self._starts:
            by_size = log.extent.begin_of_newest(key.queue, key.partition, log.kept.sizes.audit_bytes)
            self._starts[key] = max(self._by_age(kept), by_size)
        return max(self._starts[key], kept.released)

    def _by_age(self, kept: PartitionRetention) -> Offset:
        log, queue, partition = self._log, kept.queue, kept.partition
        found = log.below.first_since(queue, partition, Micros(self._now - kept.audit_us + 1))
        if found is None:
            young = self.first_young(kept.audit_us) or log.compaction.base.index + 1
            found = log.extent.first_offset_after(queue, partition, Index(young - 1))
        return kept.end if found is None else found

    def live(self, key: PlacementKey, start: int, stop: int) -> list[tuple[int, int]]:
        """The ranges in [start, stop) whose bodies must stay, for delivery or for audits."""
        kept = self._machine.kept_of(key.queue, key.partition)
        if kept is None or key.arrival < kept.arrival:  # Deleted, or from an earlier placement.
            return []
        old = min(stop, self.start(kept)) if key.arrival == kept.arrival else start
        dead = self._machine.settled(key.queue, key.partition, Offset(start), Offset(old)) if start < old else []
        return complement(dead, start, stop)
