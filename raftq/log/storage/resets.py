"""Describes a reset that has kept the log: a snapshot was installed, and the entries before it are still here.

A snapshot has no message bodies. So the log of a queue group keeps what it had, and only the entries that
it has missed become a hole, which repair fetches from the peers (decision 0057).

                    commit index     old end         snapshot
    ---------------------|--------------|---------------|------------------>  entries
         kept in place      unconfirmed      missed         appended later
                         |<---------- the hole -------->|

Rules:

1. Only committed entries stay in the log. A later one may conflict with the snapshot's history, and its
   batches would then be served in place of the right ones.
2. The later entries stay on disk as *unconfirmed*. This replica may have acknowledged them without learning
   of their commit, and so be one of the two that have them. Repair uses one once the hash chain confirms it.
3. While the hole is open, the segments from the last committed entry to the reset record are not packed.
   A restart needs them to find the commit index and the unconfirmed entries.
4. Once the hole is closed, the segment with the reset record is packed. Version 0.8.0 discards all entries
   before a reset record, and would otherwise lack them after a rollback.
"""

from dataclasses import dataclass

from raftq.base.ids import Index
from raftq.log.storage.entry_index import FileLocation


@dataclass(slots=True)
class KeepingReset:
    """One reset record that has not started a new log."""

    first_skipped: Index
    """The entry after the last committed one."""
    index: Index
    """The snapshot's index, and so the last skipped entry."""
    old_end: Index
    """The log's last entry before the reset. A deposed leader's may be beyond the snapshot."""
    oldest_segment: int
    """The first segment that rule 3 protects."""
    segment: int
    """The segment with the reset record."""
    unconfirmed: dict[Index, FileLocation]
    """Ascending."""
