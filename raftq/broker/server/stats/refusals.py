"""Counts the client requests that a node refused, by reason, for its metrics."""

from typing import Final

from raftq.errors import AccessDenied, Busy, MessageTooLarge, QueueFull, StorageFull, Throttled

_REASONS: Final[dict[type, str]] = {
    AccessDenied: "permission",
    Throttled: "quota",
    QueueFull: "limit",
    StorageFull: "limit",
    MessageTooLarge: "limit",
    Busy: "busy",
}


class RefusedRequests:
    """The counts by reason. Only the client's own node counts, so a sum over nodes counts nothing twice."""

    def __init__(self) -> None:
        self.counts = dict.fromkeys(_REASONS.values(), 0)

    def note(self, error: object) -> None:
        """Count an error if it is a refusal."""
        if reason := _REASONS.get(type(error)):
            self.counts[reason] += 1
