"""The headers with which a dead letter returns to only the subscription that failed it.

A letter returns from a dead-letter queue as a new message, which every subscription gets. Its *marker*
names one of them, the *addressee*. In all others the letter is *foreign*.

A marker counts only in the queue and with the timestamp that it states. Otherwise a handler that
copies a letter's headers to a new message would hide that message from other subscriptions.
"""

from typing import Final

from raftq.batch.headers import Headers

MARKER: Final = "raftq-dead-returned"
FOREIGN: Final = "raftq-dead-foreign"
"""True for a letter in a dead-letter queue that was foreign in the subscription where it died."""


def marker_for(subscription: str, *, queue: str, time_us: int) -> str:
    return f"{queue} {subscription} {time_us}"


def addressee_of(headers: Headers, *, queue: str, time_us: int) -> str | None:
    """The only subscription that a message is for, or None if it is for all."""
    marker = headers.get(MARKER)
    if not isinstance(marker, str):
        return None
    subscription = marker.partition(" ")[2].rpartition(" ")[0]
    if subscription and marker == marker_for(subscription, queue=queue, time_us=time_us):
        return subscription
    return None
