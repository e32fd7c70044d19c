"""Counts and times the requests of a node's own clients by operation, and counts those that it refused by reason.

Only the node that accepted the connection counts. So a forwarded request counts once, and its duration
includes the forwarding. Each retry of a client is a request of its own.

A long poll is counted but not timed, because its duration says how idle a queue is, not how fast the node is.

Clients cannot add series: an operation is a kind of frame or a declared CONTROL operation, and an error is
a class of this process.
"""

from collections import Counter, defaultdict
from collections.abc import Iterable
from typing import Final

from raftq.base.observability.histogram import Histogram
from raftq.base.wire.frames import FrameKind
from raftq.errors import AccessDenied, Busy, MessageTooLarge, QueueFull, StorageFull, Throttled

OPERATION_OF_KIND: Final[dict[int, str]] = {
    FrameKind.PUBLISH: "publish",
    FrameKind.RECEIVE: "receive",
    FrameKind.SETTLE: "settle",
    FrameKind.READ: "read",
    FrameKind.COMMIT: "commit",
    FrameKind.CONTROL: "control",
}
"""A CONTROL request has the name of its operation instead, once it has been admitted and validated."""

_REASONS: Final[dict[type, str]] = {
    AccessDenied: "permission",
    Throttled: "quota",
    QueueFull: "limit",
    StorageFull: "limit",
    MessageTooLarge: "limit",
    Busy: "busy",
}


class OperationStats:
    """The requests of one operation that have had a response."""

    __slots__ = ("durations", "errors", "untimed")

    def __init__(self) -> None:
        self.durations = Histogram()
        self.untimed = 0
        self.errors = Counter[str]()
        """By the name of the error's class."""

    @property
    def requests(self) -> int:
        return sum(self.durations.counts) + self.untimed


class RequestStats:
    """One node's requests."""

    def __init__(self) -> None:
        self.operations = defaultdict[str, OperationStats](OperationStats)
        # These series start at 0, so that a rate includes their first requests.
        self.operations.update((name, OperationStats()) for name in OPERATION_OF_KIND.values())
        self._publish_durations = self.operations["publish"].durations

    def answered(self, operation: str, arrived_at: int | None, now: int) -> None:
        """Count a request that has had its response. `arrived_at` is None for one that is not timed."""
        if arrived_at is None:
            self.operations[operation].untimed += 1
        else:
            self.operations[operation].durations.observe(now - arrived_at)

    def failed(self, operation: str, error: Exception) -> None:
        """Count a request's error. The request itself is counted by `answered`."""
        self.operations[operation].errors[type(error).__name__] += 1

    def published(self, streams: Iterable[int], arrivals: dict[int, int], now: int) -> None:
        """Count one connection's coalesced publishes, and remove them from its `arrivals`."""
        for stream in streams:
            self._publish_durations.observe(now - arrivals.pop(stream))


class RefusedRequests:
    """The counts by reason. Only the client's own node counts, so a sum over nodes counts nothing twice."""

    def __init__(self) -> None:
        self.counts = dict.fromkeys(_REASONS.values(), 0)

    def note(self, error: object) -> None:
        """Count an error if it is a refusal."""
        if reason := _REASONS.get(type(error)):
            self.counts[reason] += 1
