"""Interprets what the public calls return: states of messages, partial listings and statistics."""

from raftq.client.administration.message_status import UNFINISHED, UNKNOWN
from raftq.client.administration.stats import queue_stats_of, with_dead_letter_depth
from raftq.client.results import POSSIBLY_INCOMPLETE, Listing, is_possibly_incomplete, require_complete

__all__ = [
    "POSSIBLY_INCOMPLETE",
    "UNFINISHED",
    "UNKNOWN",
    "Listing",
    "is_possibly_incomplete",
    "queue_stats_of",
    "require_complete",
    "with_dead_letter_depth",
]
