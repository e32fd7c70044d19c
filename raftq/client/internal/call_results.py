"""Interprets what the public calls return: states of messages, partial listings and statistics."""

from raftq.client.administration.chosen_messages import UNFINISHED, UNKNOWN
from raftq.client.administration.queue_listings import (
    most_in_dead_letter_queue,
    with_dead_letter_depth,
    without_unused_backlog,
)
from raftq.client.results import is_possibly_incomplete, require_complete

__all__ = [
    "UNFINISHED",
    "UNKNOWN",
    "is_possibly_incomplete",
    "most_in_dead_letter_queue",
    "require_complete",
    "with_dead_letter_depth",
    "without_unused_backlog",
]
