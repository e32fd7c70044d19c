"""Defines the headers with which a dead letter returns to only the subscription in which it failed.

A dead letter returns from a dead-letter queue as a new message, which every subscription gets. So a header,
the *marker*, names the one subscription that it is for, the *addressee*. In all others the message is
*foreign*, and clients acknowledge it without showing it to the application.

A marker counts only in the queue and with the timestamp that it states. Otherwise a handler that
copies a returned message's headers to a new message would hide that message from other subscriptions.
"""

from raftq.base.batch.headers import Headers
from raftq.base.reserved_names import RETURNED_HEADER


def marker_for(subscription: str, *, queue: str, time_us: int) -> str:
    return f"{queue} {subscription} {time_us}"


def addressee_of(headers: Headers, *, queue: str, time_us: int) -> str | None:
    """Return the only subscription that a message is for, or None if it is for all."""
    marker = headers.get(RETURNED_HEADER)
    if not isinstance(marker, str):
        return None
    subscription = marker.partition(" ")[2].rpartition(" ")[0]
    if subscription and marker == marker_for(subscription, queue=queue, time_us=time_us):
        return subscription
    return None
