"""Remembers the replies to a subscription's latest skips and redeliveries.

A client repeats a request whose response was lost. By then a consumer may have acknowledged the redelivered
message, or an operator may have redriven the skipped one, so the messages' states cannot identify a repeat.
"""

from collections.abc import Iterable
from typing import Final, NamedTuple

from raftq.base.message_outcomes import OUTCOMES, MessageOutcome

KEPT_BYTES = 32_768
"""This is enough for about 1,900 requests with one message, or 220 with the most."""
_REQUEST_BYTES: Final = 16


class ChosenRequest(NamedTuple):
    """A request's id, and for each of its messages the position of the outcome in `OUTCOMES`."""

    request: int
    outcomes: bytes


ChosenRequests = tuple[ChosenRequest, ...]
"""Oldest first."""


def outcomes_of(requests: ChosenRequests, request: int) -> tuple[MessageOutcome, ...] | None:
    """The reply that the request has had; None if it is new."""
    for each in requests:
        if each.request == request:
            return tuple(OUTCOMES[position] for position in each.outcomes)
    return None


def with_request(requests: ChosenRequests, request: int, outcomes: Iterable[MessageOutcome]) -> ChosenRequests:
    """Add a request, and drop the oldest beyond `KEPT_BYTES`."""
    kept = (*requests, ChosenRequest(request, bytes(map(OUTCOMES.index, outcomes))))
    excess = sum([_REQUEST_BYTES + len(each.outcomes) for each in kept]) - KEPT_BYTES
    dropped = 0
    while excess > 0:
        excess -= _REQUEST_BYTES + len(kept[dropped].outcomes)
        dropped += 1
    return kept[dropped:]
