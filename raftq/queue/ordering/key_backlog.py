"""What a fair queue knows about one key."""

from array import array
from bisect import bisect_left
from typing import Final

NOT_OFFERED: Final = -1
_SLACK_MIN: Final = 64


class KeyBacklog:
    """The offsets of a key's waiting messages, and its counts. Only `turn` is stored in snapshots."""

    __slots__ = ("at", "entry", "key", "offsets", "outstanding", "retrying", "turn")

    def __init__(self, key: int, turn: int) -> None:
        self.key = key
        self.turn = turn
        """Among keys with equally many messages in flight, the lowest is served next."""
        self.offsets = array("Q")
        """Ascending. Those before position `at` have left."""
        self.at = 0
        self.outstanding = 0
        """Messages that are in flight or waiting for a retry."""
        self.retrying = 0
        self.entry = NOT_OFFERED
        """Its valid entry in the queue's heap."""

    def insert(self, offset: int) -> None:
        """Moves the shorter side, because requeued messages belong near the front."""
        offsets, at = self.offsets, self.at
        place = bisect_left(offsets, offset, at)
        if at and place - at < len(offsets) - place:
            offsets[at - 1 : place - 1] = offsets[at:place]
            offsets[place - 1] = offset
            self.at = at - 1
        else:
            offsets.insert(place, offset)

    def remove(self, start: int, stop: int) -> None:
        """Remove the offsets in [start, stop)."""
        offsets, at = self.offsets, self.at
        low, high = bisect_left(offsets, start, at), bisect_left(offsets, stop, at)
        if low - at < len(offsets) - high:
            offsets[at + high - low : high] = offsets[at:low]
            self.skip(high - low)
        else:
            del offsets[low:high]

    def skip(self, count: int) -> None:
        """Remove the first offsets."""
        self.at += count
        if self.at >= _SLACK_MIN and 2 * self.at >= len(self.offsets):
            self.offsets, self.at = self.offsets[self.at :], 0
