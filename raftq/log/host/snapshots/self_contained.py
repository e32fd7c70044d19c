"""Truncates a log whose entries are not needed once a snapshot covers them: the metadata group's.

Each replica decides by itself, so truncation adds nothing to the log. It stops at the second newest
multiple of the snapshot interval. Every replica has two snapshots from there on, so one that has lost an
entry can either still fetch it from a peer or truncate past it too. If replicas chose their points freely,
one could be left with a hole that no peer can fill.

That still happens to a replica whose snapshots have failed, or whose peers have installed newer ones. It truncates
past the hole at once (`repair/coordinator.py`), because this group may have no further entry for months.
"""

from raftq.base.ids import Index
from raftq.log.host.view import ReplicaView
from raftq.log.machine import SelfContained


def truncate(group: ReplicaView, machine: SelfContained, snapshot_entries: int) -> None:
    """Remove the entries, segments and snapshots that this replica no longer needs."""
    log = group.log
    if not machine.is_self_contained or log.needs_snapshot:
        return
    base = log.compaction.base.index
    interval = snapshot_entries * machine.snapshot_spacing
    second_newest_multiple = (group.applied_index // interval - 1) * interval
    limit = Index(min(log.snapshots.bound, second_newest_multiple))
    if limit > base:
        covering = next(meta for meta in log.snapshots.good if meta.index >= limit)
        # Large snapshots are thinned out, so there may be none at the limit. The entry's own chain
        # hash then serves, unless that entry is lost too.
        chain = log.chain(limit) if covering.index > limit else None
        if chain is not None:
            log.compaction.release(limit, chain)
        else:
            log.compaction.release(covering.index, covering.chain)
    log.snapshots.forget_before(Index(base))
