"""The checks that a request for a subscription with a filter must pass on a node."""

import json

from raftq.base.filters import describe_filter, encode_filter
from raftq.base.filters.revisions import has_had
from raftq.base.queue_options import SubscriptionSpec
from raftq.broker.metadata import MetadataMachine, Queue
from raftq.errors import InvalidArgument


def canonical_filter(text: str) -> str:
    """Return the canonical text of a filter in any JSON spelling. Raises: InvalidArgument."""
    try:
        given = json.loads(text)
    except ValueError, RecursionError:
        given = None
    if not isinstance(given, dict):
        raise InvalidArgument(f"a filter must be a JSON object, not {text!r:.100}")
    return encode_filter(given)


def check_not_federated(metadata: MetadataMachine, cluster: int, queue: Queue) -> None:
    """Refuse a filter on a part of a federated queue, whose receivers could not copy it to the others.

    Only the cluster that keeps the queue's record can tell. Raises: InvalidArgument.
    """
    members, records = metadata.federation
    record = records.get(queue.name)
    if record is None:
        return
    for member in members.values():
        if member.id == f"{cluster:032x}" and record.layout.parts.get(member.name) == queue.queue:
            raise InvalidArgument(
                f"queue {queue.name!r} is in a federation, and a federated queue cannot have a "
                "subscription with a filter; use a queue outside the federation"
            )


def check_same_filter(queue: str, wanted: SubscriptionSpec, existing: SubscriptionSpec) -> None:
    """Refuse a filter that the subscription has never had. A request without one accepts any.

    A former filter passes, so that a consumer can restart before it is deployed again. Raises: InvalidArgument.
    """
    if not wanted.filter or has_had(existing, wanted.filter):
        return
    if not existing.filter:
        raise unfiltered_error(queue, wanted.name)
    raise InvalidArgument(
        f"subscription {wanted.name!r} of queue {queue!r} exists with another filter "
        f"({describe_filter(existing.filter):.200}); to change it, use `update_subscription` or "
        "`raftq queue update-subscription`"
    )


def unfiltered_error(queue: str, subscription: str) -> InvalidArgument:
    return InvalidArgument(
        f"subscription {subscription!r} of queue {queue!r} exists with no filter, and "
        "`update_subscription` only replaces one filter with another; subscribe under a new name"
    )
