"""The events of messages (delivered, acknowledged, dead and so on) that the state machine can report as it applies.

They are recorded only while a log is replayed for inspection; see `QueueMachine.keep_journal`. Nodes keep no
journal.
"""

from typing import Final, NamedTuple

WAITING: Final = "waiting"
"""The messages begin to wait in the subscription, or their due time has changed."""
REMOVED: Final = "removed"
"""The messages were unfinished when their subscription or partition was deleted, or left the cluster."""
GIVEN_BACK: Final = "given back"
"""A nack without a reason that counts no failure, as for prefetched messages that no handler has seen."""
AGAIN: Final = "again"
"""The reason of a "redriven" change that gives a subscription finished messages as new ones, dead or not.

For those that it never had, the reason is "settled_before".
"""
DEPARTED: Final = "departed"
"""The move with the number `move` has taken the partition out of this group."""


class MessageChange(NamedTuple):
    """An event for the offsets [start, stop) in one subscription."""

    kind: str
    queue: int
    partition: int
    subscription: str
    start: int
    stop: int
    reason: str = ""
    delivery: int = 0
    session: int = 0
    delivery_count: int = 0
    due: int | None = None
    """If a delivery has ended and its messages wait again, the log time from which they are ready."""
    move: int = 0
    """The partition's `last_move`, which orders its changes across the groups that have had it."""
