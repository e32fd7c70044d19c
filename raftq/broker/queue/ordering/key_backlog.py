"""The record that `fair.FairQueue` keeps for each key: its waiting offsets, its counts and its round-robin turn."""

from array import array
from bisect import bisect_left
from typing import Final

NOT_OFFERED: Final = -1
"""The `entry` of a key that cannot be served now."""
_SLACK_MIN: Final = 64
"""Fewer unused positions are not worth a copy of the array."""


class KeyBacklog:
    """The offsets of a key's waiting messages, and its counts. Only `turn` is stored in snapshots."""

    __slots__ = ("at", "entry", "key", "offsets", "outstanding", "retrying", "turn")

    def __init__(self, key: int, turn: int) -> None:
        self.key = key
        """The key's hash; 0 for messages without a key."""
        self.turn = turn
        """Among keys with equally many messages in flight, the lowest is served next."""
        self.offsets = array("Q")
        """The waiting messages, ascending, from position `at` on."""
        self.at = 0
        """The number of removed offsets that still occupy the front of the array."""
        self.outstanding = 0
        """Messages that are in flight or waiting for a retry."""
        self.retrying = 0
        """How many of the outstanding messages wait for a retry."""
        self.entry = NOT_OFFERED
        """The key's current entry in the queue's heap. Its other entries there are stale."""

    def insert(self, offset: int) -> None:
        """Add an offset. It moves the shorter side, because requeued messages belong near the front."""
        offsets = self.offsets
        at = self.at
        position = bisect_left(offsets, offset, at)
        if at and position - at < len(offsets) - position:
            offsets[at - 1 : position - 1] = offsets[at:position]
            offsets[position - 1] = offset
            self.at = at - 1
        else:
            offsets.insert(position, offset)

    def remove(self, start: int, stop: int) -> None:
        """Remove the offsets in [start, stop)."""
        offsets = self.offsets
        at = self.at
        low = bisect_left(offsets, start, at)
        high = bisect_left(offsets, stop, at)
        if low - at < len(offsets) - high:
            offsets[at + high - low : high] = offsets[at:low]
            self.skip(high - low)
        else:
            del offsets[low:high]

    def skip(self, count: int) -> None:
        """Remove the first `count` offsets, and free their memory once they make up half of the array."""
        self.at += count
        if self.at >= _SLACK_MIN and 2 * self.at >= len(self.offsets):
            self.offsets = self.offsets[self.at :]
            self.at = 0
