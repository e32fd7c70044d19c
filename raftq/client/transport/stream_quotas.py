"""Divides the requests that a node accepts on one connection among four classes, so that none holds up another.

A request beyond the quota of its class is held back, as if in a socket's buffer. Each response releases the
oldest one of its class. Refusing it instead would make all such callers retry, again and again.
"""

from collections import OrderedDict
from typing import Final, Literal

from raftq.base.env import Buffer
from raftq.base.limits import MAX_STREAMS
from raftq.base.wire.frames import FrameKind

RequestClass = Literal["write", "control", "fetch", "long poll"]

STREAMS_PER_CLASS: Final = MAX_STREAMS // 4

CLASS_OF_KIND: Final[dict[int, RequestClass]] = {
    FrameKind.PUBLISH: "write",
    FrameKind.SETTLE: "write",
    FrameKind.COMMIT: "write",
    FrameKind.CONTROL: "control",
    FrameKind.RECEIVE: "fetch",
    FrameKind.READ: "fetch",
}
"""The class of a request whose sender names none."""


class StreamQuota:
    """The streams of one class on one connection."""

    __slots__ = ("free", "held")

    def __init__(self) -> None:
        self.free = STREAMS_PER_CLASS
        self.held = OrderedDict[int, list[Buffer]]()
        """By stream, the frames that are held back, oldest first."""


def favor_long_polls(quotas: dict[RequestClass, StreamQuota]) -> None:
    """Give long polls the streams that other classes can spare. Fetches keep theirs, which credits would fill."""
    for quota in (quotas["write"], quotas["control"]):
        spare = max(quota.free - STREAMS_PER_CLASS // 4, 0)
        quota.free -= spare
        quotas["long poll"].free += spare
