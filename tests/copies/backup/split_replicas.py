"""Replicas that read as if they had split their batches."""

from unittest.mock import patch

from raftq.base.batch import Batch
from raftq.log.storage.group_log import GroupLog

LIVE = (40, 70)


def shown_as_split(live=LIVE, *, only=None):
    """In this context every replica, or the log `only`, reads as if it had kept only these offsets, as singles."""
    whole = GroupLog.batches

    def batches(self, queue, partition, start, stop, *arguments, **options):
        if only not in (None, self):
            return whole(self, queue, partition, start, stop, *arguments, **options)
        return [
            stored.single(offset, Batch(stored.data).single(offset - stored.base_offset))
            for stored in whole(self, queue, partition, start, stop, *arguments, **options)
            for offset in live
            if max(start, stored.base_offset) <= offset < stored.base_offset + stored.count and offset < stop
        ]

    return patch.object(GroupLog, "batches", batches)
