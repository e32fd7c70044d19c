"""The checks that a request for a subscription with a filter must pass on a node."""

import json

from raftq.errors import InvalidArgument
from raftq.filters import describe_filter, encode_filter
from raftq.metadata import MetadataMachine, Queue
from raftq.queue_options import SubscriptionSpec


def canonical_filter(text: str) -> str:
    """Return the canonical text of a filter in any JSON spelling. Raises: InvalidArgument."""
    try:
        given = json.loads(text)
    except (ValueError, RecursionError):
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
    """Refuse to change a filter. A request without one accepts any. Raises: InvalidArgument."""
    if not wanted.filter or wanted.filter == existing.filter:
        return
    present = "no filter"
    if existing.filter:
        present = f"another filter ({describe_filter(existing.filter):.200})"
    raise InvalidArgument(
        f"subscription {wanted.name!r} of queue {queue!r} exists with {present}, and a filter "
        "never changes; subscribe under a new name, or unsubscribe first"
    )
