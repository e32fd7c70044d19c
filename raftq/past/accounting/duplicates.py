"""Decides which messages of a batch are duplicates by their dedup id."""

from collections import OrderedDict
from typing import NamedTuple

from raftq.base import levels
from raftq.base.batch import ALWAYS_REPEATED, NO_DEDUP, column
from raftq.past.accounting.times import StoredBatch


class Original(NamedTuple):
    """The first message with a dedup id, and the log time of its publish."""

    offset: int
    published: int


class DedupWindow:
    """The dedup ids of one partition. An id's window begins at its first message, and duplicates do not extend it."""

    def __init__(self) -> None:
        self.originals = OrderedDict[bytes, Original]()
        """By the hash of the id, oldest first."""

    def publish(self, batch: StoredBatch, base: int, *, window: int, level: int) -> dict[int, int]:
        """Add a batch. Returns the offset of each duplicate's original, by its position in the batch."""
        hashes = bytes(column(batch.body, batch.header, "dedup_hash") or b"")
        if not hashes:
            return {}
        originals = self.originals
        while originals and next(iter(originals.values())).published + window <= batch.now:
            originals.popitem(last=False)
        size = len(NO_DEDUP)
        duplicates = {}
        for position in range(batch.header.count):
            hashed = hashes[position * size : (position + 1) * size]
            if hashed in originals:
                duplicates[position] = originals[hashed].offset
            elif hashed != NO_DEDUP:
                originals[hashed] = Original(base + position, batch.now)
                if hashed == ALWAYS_REPEATED and levels.REPEAT_MARKS.at(level):
                    duplicates[position] = base + position
        return duplicates
