"""Finds the messages in a delivery that are meant for another subscription, so that the receiver drops them.

A dead letter that is sent back to its queue is a new message, which every subscription gets. A marker header
names the one that it is for, its addressee. To all others it is *foreign* (`raftq.base.batch.returned`). The
group discards it for them when it is stored. Where a copy still reaches them, their clients acknowledge it unseen.

Rules:

1. Headers are decoded only if their bytes contain the marker's name, so other messages pay one search
   for each batch.
2. A message is foreign only if its addressee exists. Otherwise nobody would get it, as in a queue that
   was mirrored to another cluster, which has its own subscriptions.
3. If the cluster cannot list the subscriptions, the last list counts. Without one the message is
   delivered, because a duplicate is better than a loss.
4. A message whose content the node has withheld from this user is foreign in any case. It is empty.
"""

from collections.abc import Collection, Iterator, Sequence
from contextlib import suppress
from typing import Final

from raftq.base.batch import Batch
from raftq.base.batch.returned import SOME_OTHER, addressee_of, may_have_markers
from raftq.base.reserved_names import RETURNED_HEADER, WITHHELD_HEADER
from raftq.base.wire import operations as ops
from raftq.client.environment import SECOND_US
from raftq.client.message import AnyMessage
from raftq.client.transport.router_cache import QueueInfo, SubscriptionList
from raftq.client.transport.routing import Router
from raftq.errors import ProtocolError, RaftqError

_LIST_US: Final = 1 * SECOND_US
_FAILED_LIST_US: Final = 10 * SECOND_US
"""The pause after a failed listing. Without it, every delivery would wait for an unavailable group."""
_LISTS_MAX: Final = 256


def take_markers(delivered: Sequence[AnyMessage]) -> dict[AnyMessage, str]:
    """Remove the valid markers from a whole delivery. Return the foreign messages with their addressees."""
    addressees = {}
    for message in _candidates(delivered):
        source = message.source
        with suppress(ProtocolError):  # The application gets this error if it reads the headers.
            time_us = source.time_us(message.offset)
            if addressee := addressee_of(message.headers, queue=message.queue, time_us=time_us):
                del message.headers[RETURNED_HEADER]
                if addressee != source.target.subscription:
                    addressees[message] = SOME_OTHER if WITHHELD_HEADER in message.headers else addressee
    return addressees


def _candidates(delivered: Sequence[AnyMessage]) -> Iterator[AnyMessage]:
    """Yield the messages of those batches that contain the marker's name (rule 1).

    Messages with the same `source` (their batch and delivery) are adjacent, so each source takes one step.
    """
    searched: Batch | None = None
    has_name = False
    start = 0
    while start < len(delivered):
        source = delivered[start].source
        stop = start + source.stop - source.start
        if source.batch is not searched:
            searched = source.batch
            has_name = may_have_markers(searched)
        if has_name:
            yield from delivered[start:stop]
        start = stop


async def existing_addressees(
    router: Router, queue: QueueInfo, addressees: Collection[str], seconds: float
) -> frozenset[str]:
    """Return names that include those of the addressees which exist (rules 2 to 4)."""
    named = set(addressees) - {SOME_OTHER}
    listed = await existing_subscriptions(router, queue, named, seconds) if named else frozenset()
    return listed | {SOME_OTHER}


async def existing_subscriptions(
    router: Router, queue: QueueInfo, expected: Collection[str], seconds: float
) -> frozenset[str]:
    """Return the queue's subscriptions (rule 3). A recent list is used if it has all that are `expected`."""
    lists, clock = router.subscription_lists, router.outside.clock
    known = lists.get(queue.id, SubscriptionList())
    if clock.monotonic() < known.until and (known.has_failed or known.names.issuperset(expected)):
        return known.names
    try:
        reply = await router.call(ops.DESCRIBE_QUEUE(name=queue.name, after=-1), seconds)
    except RaftqError:
        known = SubscriptionList(known.names, clock.monotonic() + _FAILED_LIST_US, has_failed=True)
    else:
        names = frozenset(name for row in reply["partitions"] for name in row["subscriptions"])
        known = SubscriptionList(names, clock.monotonic() + _LIST_US)
    lists[queue.id] = known
    if len(lists) > _LISTS_MAX:
        del lists[next(iter(lists))]
    return known.names
