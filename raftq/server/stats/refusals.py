"""Counts the requests that a node's clients were refused, by reason."""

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
    """Only the node that a client asked counts, so a sum over nodes counts each attempt once."""

    def __init__(self) -> None:
        self.counts = dict.fromkeys(_REASONS.values(), 0)

    def note(self, error: object) -> None:
        """Errors that are not refusals are ignored."""
        if reason := _REASONS.get(type(error)):
            self.counts[reason] += 1
