"""Decides which messages of a prefetched delivery count a failure when its consumer crashes or hangs.

The group cannot see which prefetched messages reached a handler. So when such a delivery expires or its client
vanishes, its messages are requeued without a failure, with the outcome "interrupted". They are suspects from then
on, as one of them may be a poison message. A consumer sends START before it passes a suspect to the handler, and
only started messages count a failure. This needs feature level 2.
"""

from typing import Final

from raftq.broker.queue.structures.spans import MessageSpan

EXPIRED: Final = "expired"
INTERRUPTED: Final = "interrupted"
VANISHED: Final = "its client vanished without a goodbye"  # Stored in histories and compared: never reword.


def suspicion(span: MessageSpan, delivery_limit: int) -> int:
    """Return 0 for ordinary messages, 1 for suspects, and 2 for suspects that should also be handled alone."""
    for attempt in span.history:
        if attempt.outcome in {INTERRUPTED, EXPIRED} or attempt.error == VANISHED:
            return 2 if span.failures or delivery_limit == 1 else 1
    return 0
