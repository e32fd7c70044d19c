"""Changes a subscription's filter for `update_subscription`, and fetches its past filters for consumers."""

from functools import partial

from raftq.base.filters import Filter, decode_filter, encode_filter
from raftq.base.filters.text import mistaken_patterns
from raftq.base.partial_effects import after_effect
from raftq.base.wire import operations as ops
from raftq.base.wire.control import check_queue_name, check_subscription
from raftq.client.administration.subscribing import warn_of_mistaken_patterns
from raftq.client.results import SubscriptionUpdate
from raftq.client.transport.routing import Router
from raftq.errors import Busy, InvalidArgument


async def update_filter(
    router: Router, seconds: float, queue: str, subscription: str, wanted: Filter, *, dry_run: bool
) -> SubscriptionUpdate:
    """Read the filter's revision with a dry run, then compare-and-set it. Raises: RaftqError.

    The result comes from the read, because a request that is sent again would find its own change.
    """
    check_queue_name(queue)
    check_subscription(subscription)
    text = encode_filter(wanted)
    if not text:
        raise InvalidArgument(
            "a filter can be replaced, but not removed; to get every message, subscribe under a new name"
        )
    mistaken = mistaken_patterns(wanted)
    request = partial(ops.UPDATE_SUBSCRIPTION, name=queue, subscription=subscription, filter=text)
    deadline = router.deadline(seconds)
    found = await router.call(request(dry_run=True), seconds)
    while not (dry_run or found["is_done"]):
        with after_effect(has_effect=deadline.unknown):
            reply = await router.call(request(revision=found["revision"]), deadline.left())
        if reply["is_done"]:
            break
        found = reply
        await deadline.after(Busy(f"others keep changing subscription {subscription!r}", outcome="unknown"))
    warn_of_mistaken_patterns(queue, subscription, mistaken)
    return SubscriptionUpdate(
        filter=decode_filter(text),
        previous_filter=decode_filter(found["previous"]),
        changed=found["previous"] != text,
    )


async def changed_filter(
    router: Router, queue: str, subscription: str, partition: int, seconds: float
) -> ops.PartitionFilter | None:
    """Return the subscription's filter in a partition, if it has ever been changed. Raises: RaftqError."""
    request = ops.SUBSCRIPTION_FILTER(name=queue, subscription=subscription, partition=partition)
    found = await router.call(request, seconds)
    return found if found["former"] else None
