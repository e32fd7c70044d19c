"""Keeps the federated clients of releases up to 0.6.0 from copying a subscription without its filter.

They learn a part's subscriptions from a paged `describe_queue` that selects none, and create them by name in the
other parts. The only other use of that request in those releases ignores errors.
"""

from raftq.errors import UnsupportedVersion
from raftq.wire import operations as ops


def check_description(request: ops.Describe) -> None:
    """For a client that knows no filters, and a queue that has one. Raises: UnsupportedVersion."""
    if request.get("after") is not None and request.get("subscription") is None:
        raise UnsupportedVersion(
            f"queue {request['name']!r} has subscription filters, which this client would lose "
            "when it copies the subscriptions; upgrade it"
        )
