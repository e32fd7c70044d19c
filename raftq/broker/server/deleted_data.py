"""Explains, in a partition's status, why its deleted messages are still on disk, and until when.

A message counts as deleted once `delete_key`, `keep_last`, a trim or a retention limit has taken it.
It is *due* for erasure once no subscription, mirror or audit retention keeps it. Each replica erases due
messages in periodic rounds (`erasure.py`). The status field `erased_before` speaks only of due messages,
so by itself it would suggest that a backup no longer gets a deleted key.

Rule: the data is reported until every replica has finished a round that began when all of it was due.
Otherwise the report would end when a dead letter is purged or a retention is shortened, which is too early.
"""

from collections.abc import Iterator
from contextlib import suppress
from itertools import chain, islice
from typing import Final, NamedTuple

from raftq.base.endings import KEY_DELETED
from raftq.base.ids import Micros, Offset, PartitionNumber, QueueId
from raftq.base.wire import operations as ops
from raftq.broker.queue.administration.leftovers import has_dead_letter, has_dead_letter_of_deleted_key, next_leftovers
from raftq.broker.queue.machine import QueueMachine
from raftq.broker.queue.state.partition import Partition
from raftq.broker.server.context import machine_of
from raftq.errors import Corrupted
from raftq.log.host import Group

_EXAMINED_RANGES_MAX: Final = 1_000
_EXPLANATIONS: Final = {
    "dead_letters": "dead letters keep deleted messages until they are purged",
    "unsettled": "deleted messages are in flight or were redriven, and stay until they are settled",
    "mirror": "a mirror holds deleted messages until it has passed them",
    "audit_retention": "the queue's audit_retention keeps deleted messages",
    "erasure": "deleted messages may stay until the next round of erasure ends",
    "compaction": "deleted messages may stay for ever, because no node has --erase-within",
}


class _DueSince(NamedTuple):
    since: Micros
    floor: int
    """The lowest offset that the partition retained at that time."""
    removed: int
    """How many of its messages `keep_last` or `delete_key` had removed."""
    discarded: int
    """How many its subscriptions had lost to `delete_key`. Truncation lowers `removed`, but not this."""


class ErasureDueTimes:
    """A leader's record of the wall-clock time since which each partition's deleted messages are all due."""

    def __init__(self, group: Group) -> None:
        self._group = group
        self._times: dict[tuple[QueueId, PartitionNumber], _DueSince | None] = {}

    def of(self, partition: Partition) -> Micros | None:
        """Return since when the deleted messages are due: None if no round found them so, 0 if none exist."""
        key = (partition.queue, partition.number)
        if key not in self._times:
            return None if _may_have_deleted(partition) else Micros(0)
        due = self._times[key]
        if due is None:
            return None
        # Under a limit the floor rises all the time, and the report on a deleted key would never end.
        has_limit = partition.config.retain_seconds_us or partition.config.retain_bytes
        was_trimmed = partition.bounds.floor > due.floor and not has_limit
        # Nothing calls `note_deletion` for a standby, whose deletions arrive in checkpoints.
        is_standby = machine_of(self._group).partition_state(*key) is None
        has_new_removals = is_standby and _has_removed_since(due, partition)
        return None if was_trimmed or has_new_removals else due.since

    def note_deletion(self, partition: Partition) -> None:
        self._times[partition.queue, partition.number] = None

    def note_round(self, began_at: Micros) -> None:
        """Examine the partitions when any replica begins a round."""
        times: dict[tuple[QueueId, PartitionNumber], _DueSince | None] = {}
        for oldest, newest in _stored_states(machine_of(self._group)):
            key = (newest.queue, newest.number)
            if key not in self._times and not _may_have_deleted(newest):
                continue
            due = _due_since(began_at, newest)
            is_held_by_checkpoint = _due_since(began_at, oldest) != due
            if is_held_by_checkpoint or any(_reasons_to_keep(self._group, oldest)):
                times[key] = None
            else:
                times[key] = due if self.of(newest) is None else self._times[key]
        self._times = times


def _due_since(since: Micros, partition: Partition) -> _DueSince:
    discarded = sum(each.discarded.get(KEY_DELETED, 0) for each in partition.subscriptions.values())
    return _DueSince(since, floor=partition.bounds.floor, removed=partition.bounds.removed.count(), discarded=discarded)


def _has_removed_since(due: _DueSince, partition: Partition) -> bool:
    present = _due_since(due.since, partition)
    return present.removed != due.removed or present.discarded != due.discarded


def _stored_states(machine: QueueMachine) -> Iterator[tuple[Partition, Partition]]:
    """Yield each partition's oldest and newest state. A standby keeps the messages of its oldest checkpoint."""
    for partition in chain.from_iterable(map(machine.partitions_of, machine.queues())):
        yield partition, partition
    for transit in machine.transits.values():
        if transit.standby and (saved := transit.standby.saved):
            yield saved[0].partition, saved[-1].partition


def _may_have_deleted(partition: Partition) -> bool:
    """Truncation forgets which messages were deleted, and comes before any replica has erased them."""
    bounds = partition.bounds
    return bool(bounds.deleted_end or bounds.floor or (partition.config.index_keys and bounds.released))


def add_deleted_data(row: ops.PartitionStatus, group: Group, partition: Partition) -> None:
    """Add to a status row the reasons why deleted messages remain. Its `erasure`, if any, must be set."""
    has_erasure = "erasure" in row
    if not (has_erasure or partition.config.index_keys):
        return  # Otherwise every log with a limit would report its expired messages.
    reasons = list(_reasons_to_keep(group, partition))
    if not has_erasure and partition.bounds.deleted_end:
        reasons.append(_reason("compaction"))
    if reasons:
        row["deleted_data"] = reasons


def add_pending_erasure(row: ops.PartitionStatus) -> None:
    """Add the reason "erasure" while deleted messages wait only for a round.

    The row's `erased_before` must already cover the groups that the partition has moved from. If the row
    has no `blocker`, its first reason is copied there.
    """
    erasure = row.get("erasure")
    if erasure is None:
        return
    erased_before = erasure["erased_before"]
    due_since = erasure.get("due_since", 0)
    is_erased = due_since is not None and due_since <= (erased_before or 0)
    if not is_erased and "deleted_data" not in row:
        until = None
        if erased_before is not None and not erasure["blocker"]:
            until = (due_since or erased_before) + erasure["within_us"]
        row["deleted_data"] = [_reason("erasure", until)]
    if "deleted_data" in row and not erasure["blocker"]:
        erasure["blocker"] = row["deleted_data"][0]["text"]


def _reason(name: str, until: int | None = None) -> ops.DeletedData:
    return {"reason": name, "text": _EXPLANATIONS[name], "until": until}


def _reasons_to_keep(group: Group, partition: Partition) -> Iterator[ops.DeletedData]:
    """Yield what keeps deleted messages from being due."""
    end = partition.bounds.deleted_end
    if not end:
        return
    # A full search could stall the leader, so only one step is taken. That covers most partitions.
    # Beyond it, only the messages that `delete_key` has left are examined.
    leftovers = next_leftovers(partition, partition.bounds.needed_from, end)
    ranges = [(offset, offset + 1) for offset in leftovers.offsets]
    found_dead_letter = any(has_dead_letter(partition, start, stop) for start, stop in ranges)
    ranges += islice(partition.bounds.deleted_in_use.covered(leftovers.stop, end), _EXAMINED_RANGES_MAX)
    if found_dead_letter or has_dead_letter_of_deleted_key(partition):
        yield _reason("dead_letters")
    elif not all(partition.is_gone(start, stop) for start, stop in ranges):
        yield _reason("unsettled")
    if partition.held_from(end) < end:
        yield _reason("mirror")
    if partition.config.audit_retention_us:
        kept_until = _stored_at(group, partition, end - 1) + partition.config.audit_retention_us
        if kept_until >= group.raft.log_time():
            yield _reason("audit_retention", kept_until - group.raft.lead_us())


def _stored_at(group: Group, partition: Partition, offset: int) -> int:
    """Return the log time from which a message's audit retention runs, or 0 if it is no longer stored."""
    log = group.log
    with suppress(Corrupted, OSError):
        key = (partition.queue, partition.number)
        batches = log.batches(*key, Offset(offset), Offset(offset + 1), 1)
        if not batches:
            return 0
        batch = batches[0]
        if partition.arrival and batch.index > log.compaction.base.index:
            return log.log_time(batch.index) or batch.log_time  # A move restarts the retention.
        return batch.log_time
    return group.raft.log_time()  # It cannot be later than this.
