"""Discards a returned dead letter in every subscription but the one that it is for, as it is published.

A marker header names the message's queue and that subscription (`raftq.base.batch.returned`). The state machine
does not know its queues' names, so the leader checks those at admission, and says so in the batch's stamp. Only
with such a stamp does apply read the markers. Decision 0047 has the reasons.

Rules:
1. In doubt, the leader leaves the stamp plain. Every subscription then gets the message, and clients check the
   marker themselves. So admission refuses nothing here, and can change without a feature level.
2. A message is foreign only if its addressee exists. Otherwise nobody would get it.
3. Deduplication and filters come first. Lateness and expiry come after, or a foreign message would become a
   dead letter.
4. The message stays deliverable in the partition: readers get it, and so can a later subscription.
"""

from collections.abc import Callable, Container
from typing import Final

from raftq.base import levels
from raftq.base.batch import HEADERS, Batch, Buffer, Header
from raftq.base.batch.returned import Marker, markers_in, may_have_markers
from raftq.base.endings import FOREIGN
from raftq.base.ids import QueueId
from raftq.broker.queue.state.group import QueueGroupState
from raftq.broker.queue.state.partition import Partition
from raftq.errors import NotInstalled, ProtocolError, RaftqError

QueueNames = Callable[[QueueId], str | None]
"""Returns a queue's name, or None if this node does not know it."""

MAX_STEPS: Final = 250_000
"""The most work for one batch or transaction, in steps of up to a microsecond."""
_MESSAGE_STEPS: Final = 6
_HEADER_BYTES_PER_STEP: Final = 8
_RANGE_STEPS: Final = 8
"""The cost of discarding one range in one subscription."""


def may_have_foreign(state: QueueGroupState, partition: Partition, header: Header, body: Buffer) -> bool:
    """Whether a new batch may have a message to discard. This decodes no headers."""
    if not (header.flags & HEADERS and len(partition.subscriptions) > 1 and state.has(levels.FOREIGN_DISCARDS)):
        return False
    try:
        return may_have_markers(Batch(body, header))
    except RaftqError:
        return False


def admitted_steps(partition: Partition, header: Header, body: Buffer, *, queue_name: str | None, most: int) -> int:
    """Return the cost of discarding the batch's foreign messages, or 0 if its stamp is to stay plain (rule 1)."""
    try:
        batch = Batch(body, header)
        header_bytes = sum(batch.column("header_length") or ())
        steps = header.count * _MESSAGE_STEPS + header_bytes // _HEADER_BYTES_PER_STEP
        markers = markers_in(batch) if steps <= most else {}
    except RaftqError:
        return 0
    if {marker.queue for marker in markers.values()} != {queue_name}:
        return 0
    steps += len(_runs(markers, 0)) * len(partition.subscriptions) * _RANGE_STEPS
    return steps if steps <= most else 0


def discard(partition: Partition, header: Header, body: Buffer, base: int, *, duplicates: Container[int]) -> None:
    """Discard the foreign messages of the batch at offset `base`, before it is enqueued.

    The positions in `duplicates` are left to deduplication (rule 3).
    """
    try:
        markers = markers_in(Batch(body, header))
    except ProtocolError:
        return  # Apply never rejects an admitted publish.
    except NotInstalled as error:
        # Apply would make a reply of a RaftqError, and this replica would go on with another state.
        raise ImportError(str(error)) from error
    markers = {position: marker for position, marker in markers.items() if position not in duplicates}
    subscriptions = partition.subscriptions
    for addressee, start, stop in _runs(markers, base):
        if addressee not in subscriptions:
            continue
        for name, subscription in subscriptions.items():
            if name != addressee:
                partition.discard_ranges(subscription, list(subscription.finished.missing(start, stop)), FOREIGN)


def _runs(markers: dict[int, Marker], base: int) -> list[tuple[str, int, int]]:
    """Group adjacent messages that have the same addressee, as (addressee, first offset, offset after the last)."""
    runs: list[tuple[str, int, int]] = []
    for position, marker in markers.items():
        offset = start = base + position
        if runs:
            last_addressee, last_start, last_stop = runs[-1]
            if (last_addressee, last_stop) == (marker.subscription, offset):
                runs.pop()
                start = last_start
        runs.append((marker.subscription, start, offset + 1))
    return runs
