"""Finds the messages in a delivery that are meant for another subscription, so that the receiver drops them.

A dead letter that is sent back to its queue is a new message, which every subscription gets. A marker header
names the one that it is for, its addressee. To all others it is *foreign* (`raftq.base.batch.returned`), and
their clients acknowledge it unseen.

Rules:

1. Headers are decoded only if their bytes contain the marker's name, so other messages pay one search
   for each batch.
2. A message is foreign only if its addressee exists. Otherwise nobody would get it, as in a queue that
   was mirrored to another cluster, which has its own subscriptions.
3. If the cluster cannot list the subscriptions, the last list counts. Without one the message is
   delivered, because a duplicate is better than a loss.
4. After several small deliveries in a row with only foreign messages, the leader is told to acknowledge the
   next ones in bulk. Only it can tell how many there are. If it cannot, the receiver continues by itself.
"""

from collections.abc import Collection, Iterator, Sequence
from contextlib import suppress
from typing import Final

from raftq.base.batch import HEADERS, Batch, SinglesRun, blobs_start
from raftq.base.batch.returned import addressee_of
from raftq.base.reserved_names import RETURNED_HEADER
from raftq.base.wire import operations as ops
from raftq.client.message import AnyMessage, BaseMessage, SinglesSource
from raftq.client.ports import SECOND_US
from raftq.client.transport.queue_info import QueueInfo, SubscriptionList
from raftq.client.transport.routing import Router
from raftq.errors import ProtocolError, RaftqError

_ENCODED_MARKER: Final = RETURNED_HEADER.encode()
_LIST_US: Final = 1 * SECOND_US
_FAILED_LIST_US: Final = 10 * SECOND_US
"""The pause after a failed listing. Without it, every delivery would wait for an unavailable group."""
_LISTS_MAX: Final = 256
_DELIVERIES_BEFORE_BULK: Final = 3
_DELIVERIES_BEFORE_BULK_MAX: Final = 48
_WORTHWHILE_LETTERS: Final = 16
_BULK_MESSAGES: Final = 200
"""A receiver whose deliveries are this large needs no help."""


class ForeignBulkAck:
    """Has the leader acknowledge foreign messages in bulk once one receiver gets nothing else (rule 4)."""

    def __init__(self, router: Router) -> None:
        self._router = router
        self._in_a_row = 0
        self._due_at = _DELIVERIES_BEFORE_BULK

    def note_own_message(self) -> None:
        self._in_a_row = 0

    async def continue_after(self, letters: Sequence[BaseMessage], seconds: float) -> None:
        """Count a delivery of only foreign messages, and request a bulk ack if that is due."""
        self._in_a_row += 1
        if self._in_a_row < self._due_at or len(letters) >= _BULK_MESSAGES:
            return
        target = letters[-1].source.target
        request = ops.PASS_LETTERS(
            group=target.group, queue=target.queue_id, subscription=target.subscription, partition=letters[-1].partition
        )
        passed = 0
        with suppress(RaftqError):
            passed = (await self._router.call(request, seconds, group=target.group))["passed"]
        if passed >= _WORTHWHILE_LETTERS:
            self._due_at = _DELIVERIES_BEFORE_BULK
        else:  # Such a request costs the leader work, so it becomes rarer while it gains little.
            self._in_a_row = 0
            self._due_at = min(2 * self._due_at, _DELIVERIES_BEFORE_BULK_MAX)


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
                    addressees[message] = addressee
    return addressees


def _candidates(delivered: Sequence[AnyMessage]) -> Iterator[AnyMessage]:
    """Yield the messages of those batches that contain the marker's name (rule 1).

    Messages with the same `source` (their batch and delivery) are adjacent, so each source takes one step.
    """
    searched: Batch | SinglesRun | None = None
    has_name = False
    start = 0
    while start < len(delivered):
        source = delivered[start].source
        stop = start + source.stop - source.start
        stored = source.singles if isinstance(source, SinglesSource) else source.batch
        if stored is not searched:
            searched = stored
            has_name = _contains_name(stored)
        if has_name:
            yield from delivered[start:stop]
        start = stop


def _contains_name(stored: Batch | SinglesRun) -> bool:
    if isinstance(stored, SinglesRun):
        return _ENCODED_MARKER in b"".join(stored.headers.values())
    header = stored.header
    if not header.flags & HEADERS:
        return False
    headers_start = blobs_start(header) + header.body_bytes + header.key_bytes
    return bytes(stored.data).find(_ENCODED_MARKER, headers_start) >= 0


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
