"""Shapes the batches that a queue's move or a standby copies so that a cluster of release 0.5.0 can import them.

A *piece* is the run of batches in one response. A replica may split a batch of which few messages are still
needed into *singles*, batches of one message each.

Such a cluster drops a batch that begins below the end of its copy. That end lies inside a batch if an earlier
leader of the source had split it into singles. After a lost response the sender does not know of those
singles, and asks the next leader, which may have the batch whole, for the same offsets again.

Rules:

1. A leader sends as singles every batch that it could split. The target would drop the whole batch, and
   then refuse the copy for the live messages that it lacks.
2. If a piece ends with a whole batch that another replica may have split, it claims only that batch's first
   offset. The sender repeats a piece until the target has all that it claims, so a dropped batch would be
   repeated for ever. Rule 1 misses such a batch if all its messages have ended since the split, or if the
   other replica split it early for lack of space.
3. Of the rest of a batch, only the messages that are still needed are sent. A target that has begun to load
   the partition's state refuses any further batch, and so cancels the move.

A partition that has opted in to removal or erasure needs none of this, because no such cluster accepts it.
This module can be deleted once those clusters need not be served.
"""

from collections.abc import Iterable, Iterator

from raftq.base import levels
from raftq.base.batch import Batch
from raftq.base.ids import Micros
from raftq.broker.queue.state.partition import Partition
from raftq.broker.server.context import machine_of
from raftq.errors import RaftqError
from raftq.log.host import Group
from raftq.log.host.history import AuditHistory, complement
from raftq.log.storage.kept.splitting import is_sparse
from raftq.log.storage.reading import StoredBatch


class OldImport:
    """The rules for one piece of a partition.

    Batches below the offset `passed` may have been copied out of the truncated log into kept files, where they
    can be split. The audit retention begins at `audit_start`.
    """

    def __init__(self, partition: Partition, *, passed: int, audit_start: int) -> None:
        self._passed = passed
        self._partition = partition
        self._audit_start = audit_start

    def parts(self, stored: StoredBatch, copied: int) -> Iterable[StoredBatch]:
        """What to send of a batch, if the sender knows that the target has the offsets below `copied`.

        Raises: NotInstalled, ProtocolError if `copied` is inside a batch that cannot be unpacked.
        """
        base = stored.base_offset
        stop = base + stored.count
        if base < copied:  # Rule 3.
            # From `held_from` on, a mirror's retention hold keeps every message.
            rest = self._live(copied, stop, all_from=self._partition.held_from(stop))
            return _singles(stored, Batch(stored.data), rest) if rest else ()
        if not self._is_splittable(stored):
            return (stored,)
        all_from = min(self._partition.held_from(stop), self._audit_start)
        live = self._live(base, stop, all_from=all_from)
        if not live or not is_sparse(stored, live):
            return (stored,)
        try:
            return _singles(stored, Batch(stored.data), live)  # Rule 1.
        except RaftqError:
            return (stored,)  # No replica splits a batch that cannot be unpacked.

    def claimed_stop(self, last: StoredBatch) -> int:
        """The offset up to which a piece that ends with this batch claims to reach (rule 2)."""
        stop = last.base_offset + last.count
        if self._is_splittable(last):
            needed = self._live(last.base_offset, stop, all_from=stop)
            if not needed or is_sparse(last, needed):
                return last.base_offset + 1
        return stop

    def _is_splittable(self, stored: StoredBatch) -> bool:
        """Whether a replica may have the batch in a kept file, and no longer needs its first message."""
        base = stored.base_offset
        may_be_kept = base < self._passed
        return stored.count > 1 and may_be_kept and self._partition.is_gone(base, base + 1)

    def _live(self, start: int, stop: int, *, all_from: int) -> list[tuple[int, int]]:
        """The ranges of needed offsets in [start, stop). Those from `all_from` on all count."""
        gone = self._partition.gone(start, all_from) if start < all_from else ()
        return complement(gone, start, stop)


def old_import_of(group: Group, partition: Partition, *, node_level: int) -> OldImport | None:
    """The rules for a piece that goes to another cluster, or None if it needs none."""
    if not levels.SPLIT_BATCHES.at(node_level) or partition.is_opted_in or partition.has_filtered:
        return None
    machine = machine_of(group)
    kept = machine.kept_of(partition.queue, partition.number)
    if kept is None or kept.passed <= kept.released:  # The messages below `released` are truncated.
        return None  # No replica has it in kept files.
    # A partition that is fenced for its move keeps every message, but may have split batches from before.
    audit_micros = Micros(partition.config.audit_retention_us)
    in_service = kept._replace(is_moving=False, audit_micros=audit_micros)
    audit_start = AuditHistory(group, machine).start(in_service)
    return OldImport(partition, passed=kept.passed, audit_start=audit_start)


def _singles(whole: StoredBatch, messages: Batch, ranges: list[tuple[int, int]]) -> Iterator[StoredBatch]:
    for start, stop in ranges:
        for offset in range(start, stop):
            data = messages.single(offset - whole.base_offset)
            yield whole.single(offset, data)
