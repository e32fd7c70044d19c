"""Queues the large frames of a peer link, so that Raft messages and small requests can overtake them.

Frames that must keep their order, such as the sends of one client, have the same key (`lane`). Each key has
a FIFO, and `link.py` takes from the FIFOs round-robin.
"""

from collections import OrderedDict, deque
from collections.abc import Hashable
from typing import NamedTuple

from raftq.base.env import Buffer


class WaitingFrame(NamedTuple):
    """An encoded frame."""

    vectors: list[Buffer]
    size: int
    is_response: bool


class FairFrameQueue:
    """The waiting frames of one link: a FIFO for each key, served round-robin."""

    def __init__(self) -> None:
        self.request_bytes = 0
        self.response_bytes = 0
        self._lanes = OrderedDict[Hashable, deque[WaitingFrame]]()

    def __bool__(self) -> bool:
        return bool(self._lanes)

    def __contains__(self, lane: Hashable) -> bool:
        return lane in self._lanes

    def add(self, lane: Hashable, frame: WaitingFrame) -> None:
        self._lanes.setdefault(lane, deque()).append(frame)
        self._count(frame, frame.size)

    def pop(self) -> WaitingFrame:
        """Remove and return the first frame of the next FIFO in the rotation."""
        lane, frames = self._lanes.popitem(last=False)
        frame = frames.popleft()
        if frames:
            self._lanes[lane] = frames
        self._count(frame, -frame.size)
        return frame

    def _count(self, frame: WaitingFrame, growth: int) -> None:
        if frame.is_response:
            self.response_bytes += growth
        else:
            self.request_bytes += growth
