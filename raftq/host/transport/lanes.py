"""The large frames that wait for a link, so that Raft messages and small requests can pass them.

Frames that must keep their order, such as the sends of one client, share a *lane*. The lanes take turns.
"""

from collections import OrderedDict, deque
from collections.abc import Hashable
from typing import NamedTuple

from raftq.env import Buffer


class WaitingFrame(NamedTuple):
    """An encoded frame."""

    vectors: list[Buffer]
    size: int
    is_response: bool


class Lanes:
    """The waiting frames of one link."""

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
        """The first frame of the lane whose turn it is."""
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
