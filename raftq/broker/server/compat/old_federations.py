"""Keeps the federated clients of releases up to 0.6.0 from copying a subscription without its filter.

A federated queue has a part in each of several clusters. Those clients learn one part's subscriptions from a
paged `describe_queue` that selects none, and create them by name in the other parts. So that request is
refused. Its only other use in those releases ignores errors.
"""

from raftq.base.wire import operations as ops
from raftq.errors import UnsupportedVersion


def check_description(request: ops.Describe) -> None:
    """Refuse that request with UnsupportedVersion. The client knows no filters, and the queue has one."""
    if request.get("after") is not None and request.get("subscription") is None:
        raise UnsupportedVersion(
            f"queue {request['name']!r} has subscription filters, which this client would lose "
            "when it copies the subscriptions; upgrade it"
        )
