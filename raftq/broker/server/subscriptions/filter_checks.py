"""The checks that a request for a subscription with a filter must pass on a node.

One of them needs a label, in which a queue remembers which subscription names have had a filter.

Partitions know that too, but they can be lost, or recovered from a replica that lags. The next receive of a
client of 0.9.0 would then create its subscription again, without the filter. The label is in the metadata, and is
written before any partition has the subscription. Backups, standbys and mirrors copy it with the configuration.

Its value is a Bloom filter in Base64, so its size is fixed. It never misses a name. After 100 names it
mistakes one other name in a thousand for one of them, and such a subscription needs an explicit `subscribe`.
The value is stored, so the size and the hash must not change.
"""

import json
from base64 import b64encode
from collections.abc import Mapping
from typing import Any

from raftq.base.filters import describe_filter, encode_filter
from raftq.base.filters.revisions import has_had
from raftq.base.queue_options import (
    FILTERS_BYTES,
    FILTERS_KEY,
    LABEL_PREFIX,
    SubscriptionSpec,
    filter_bits,
    filter_bits_of_name,
)
from raftq.broker.metadata import MetadataMachine, Queue
from raftq.broker.queue.config import MAX_LABELS, QueueConfig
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


def label_with_name(config: dict[str, Any], subscription: str) -> dict[str, Any]:
    """Return the configuration with one more name. Raises: InvalidArgument."""
    return _with_bits(config, filter_bits_of_name(subscription))


def label_with_names_of(config: dict[str, Any], present: Mapping[str, Any]) -> dict[str, Any]:
    """Return a requested configuration with the names of the present one. Raises: InvalidArgument."""
    bits = filter_bits(present)
    return _with_bits(config, bits) if bits else config


def _with_bits(config: dict[str, Any], bits: int) -> dict[str, Any]:
    bits |= filter_bits(config)
    changed = config | {FILTERS_KEY: b64encode(bits.to_bytes(FILTERS_BYTES)).decode()}
    if sum(key.startswith(LABEL_PREFIX) for key in changed) > MAX_LABELS:
        raise InvalidArgument(f"a queue with filters has room for {MAX_LABELS - 1} labels; remove one")
    return QueueConfig.from_map(changed).to_map()  # This puts the keys in their stored order.
