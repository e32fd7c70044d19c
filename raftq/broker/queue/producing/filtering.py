"""Discards a message that is being published in the subscriptions that must not get it.

Those are the ones whose header filter does not match it, and for a returned dead letter all but the one that it is for
(`discard_foreign`). `publish` calls this on every replica.

For the filters, each message gets a *mask*, an integer whose bit i is set if the partition's subscription i wants it.
With the subscriptions A, B and C, the mask 0b101 means A and C, and 0 means none. A subscription without a
filter has its bit set in every mask.

Rules:
1. Deduplication comes first, because readers rely on every subscription recording a duplicate. Lateness and
   expiry come after, or an unwanted message would become a dead letter.
2. Filtering never marks a message as undeliverable in the whole partition (`OffsetBounds.annulled`): readers and
   later subscriptions of a queue with retain="log" still get it.
3. Apply never rejects an admitted publish, so headers that cannot be read count as none.
4. A subscription keeps only its newest ranges of filtered offsets. Such a queue is not truncated for as long
   as it retains messages, so its state would otherwise grow with every match.
"""

from collections.abc import Callable, Container, Iterable, Sequence
from itertools import chain
from operator import xor
from typing import Final

from raftq.base import levels
from raftq.base.batch import HEADER_BYTES, HEADERS, PRIORITIES, Batch, Buffer, Header, columns_bytes
from raftq.base.batch.returned import Marker, markers_in, may_have_markers
from raftq.base.endings import FILTERED, FOREIGN
from raftq.base.ids import QueueId
from raftq.broker.queue.effects import Available
from raftq.broker.queue.ordering.priorities import PriorityQueue
from raftq.broker.queue.ordering.ready_queue import FifoQueue
from raftq.broker.queue.state.group import QueueGroupState
from raftq.broker.queue.state.partition import Partition
from raftq.broker.queue.state.subscription import Subscription
from raftq.errors import NotInstalled, ProtocolError, RaftqError

KEPT_RANGES = 4_096
"""A subscription keeps this many ranges of filtered offsets, and one more for each unfinished message."""
_CHECKS_PER_KEPT_RANGES: Final = 4
"""Old ranges are dropped this many times for every `KEPT_RANGES` offsets, instead of after each batch."""
_RANGE_STEPS: Final = 3
"""The cost of adding one range of wanted messages to a subscription, in steps of up to a microsecond."""
_ORDERED_STEPS: Final = 6
"""With fairness or priorities, a range takes this many more. Mixed priorities split ranges into messages."""

QueueNames = Callable[[QueueId], str | None]
"""Returns a queue's name, or None if this node does not know it."""

MAX_STEPS: Final = 250_000
"""The most work for one batch or transaction, in steps of up to a microsecond."""
_MESSAGE_STEPS: Final = 6
_HEADER_BYTES_PER_STEP: Final = 8
_FOREIGN_RANGE_STEPS: Final = 8
"""The cost of discarding one range in one subscription."""


def masks_of(partition: Partition, header: Header, body: Buffer) -> list[int]:
    """Return the mask of each message in the batch. Some subscription of the partition must have a filter."""
    matcher = partition.filters.matcher
    assert matcher is not None, "no subscription has a filter"
    try:
        encoded = _encoded_headers(header, body)
    except ProtocolError:
        encoded = [b""] * header.count
    except NotInstalled as error:
        # Apply would make a reply of a RaftqError, and this replica would go on with another state.
        raise ImportError(str(error)) from error
    return matcher.match_all(encoded).masks


def work(partition: Partition, header: Header, body: Buffer, most: int) -> int:
    """Estimate the cost of filtering a batch, in steps of up to a microsecond. It may stop counting above `most`.

    Raises: ProtocolError if the batch's headers cannot be read; NotInstalled.
    """
    matcher = partition.filters.matcher
    if matcher is None:
        return 0
    masks, steps, error = matcher.match_all(_encoded_headers(header, body), most)
    if error is not None:
        raise error
    # The XOR of two neighbouring masks has a bit for each subscription in which a range begins or ends there.
    # For 0b01, 0b11, 0b11, 0b01 the XORs are 0b10, 0, 0b10: two edges, so one range, of subscription 1.
    changes = map(xor, masks, masks[1:])
    ranges = sum(map(int.bit_count, changes)) // 2
    if header.flags & PRIORITIES:
        numbered = enumerate(partition.subscriptions.values())
        # Each message may become a range of its own in each filtered subscription that wants it. If only
        # subscriptions 1 and 2 have filters (0b110), the mask 0b011 makes one such range.
        with_filter = sum(1 << position for position, each in numbered if each.filter)
        steps += _ORDERED_STEPS * sum((mask & with_filter).bit_count() for mask in masks)
    elif partition.is_fair or partition.config.priorities > 1:
        steps += _ORDERED_STEPS * ranges
    return steps + header.count + ranges * _RANGE_STEPS


def _encoded_headers(header: Header, body: Buffer) -> list[bytes]:
    if not header.flags & HEADERS:
        return [b""] * header.count
    if header.count == 1 and not header.codec:
        skipped = columns_bytes(header.flags, 1) + header.body_bytes + header.key_bytes
        return [bytes(body[HEADER_BYTES + skipped :])]
    return Batch(body, header).encoded_headers()


def enqueue_single(partition: Partition, header: Header, body: Buffer, offset: int, now: int) -> tuple[Available, ...]:
    """Filter and enqueue one message that has no per-message options, in a plain FIFO queue. This is a fast path.

    Returns the effects that wake the waiting receives of the subscriptions that got the message.
    """
    (mask,) = masks_of(partition, header, body)
    stop = offset + 1
    edges = [offset, stop]
    available: tuple[Available, ...] = ()
    for position, subscription in enumerate(partition.subscriptions.values()):
        if mask >> position & 1:
            subscription.ready_queue.publish(offset, stop)
            available += subscription.available
        else:
            _discard(partition, subscription, edges, 1)
    if not mask:
        partition.filters.note_unmatched(partition.backlog.uncount([offset], [stop]), now)
    return available


def discard_unwanted(
    partition: Partition, masks: list[int], base: int, duplicates: Iterable[int], now: int
) -> tuple[Available, ...]:
    """Discard each message of the batch at offset `base` in the subscriptions that do not want it.

    The positions in `duplicates` are left to deduplication (rule 1). Returns the effects that wake the waiting
    receives of the subscriptions that want any message.
    """
    subscriptions = partition.subscriptions.values()
    everyone = (1 << len(subscriptions)) - 1  # 0b111 for three subscriptions.
    for position in duplicates:
        masks[position] = everyone
    *unwanted, unmatched = _unwanted_edges(masks, base, len(subscriptions))
    available: list[Available] = []
    for subscription, edges in zip(subscriptions, unwanted, strict=True):
        messages = sum(edges[1::2]) - sum(edges[::2])  # The stops less the starts.
        if messages:
            _discard(partition, subscription, edges, messages)
        if messages < len(masks):
            available += subscription.available
    if unmatched:
        dropped = partition.backlog.uncount(unmatched[::2], unmatched[1::2])
        partition.filters.note_unmatched(dropped, now)
    return tuple(available)


def enqueue_wanted(partition: Partition, subscription: Subscription, start: int, stop: int) -> None:
    """Enqueue the messages of the newest batch that a filtered subscription has not discarded."""
    if subscription.finished.first_missing(start) >= stop:
        return
    wanted = subscription.finished.gaps(start, stop)
    has_delays = partition.timers.scheduled.waiting.overlaps(start, stop)
    if isinstance(subscription.ready_queue, (FifoQueue, PriorityQueue)) and not has_delays:
        subscription.ready_queue.publish_ranges(wanted)
        return
    for part in wanted:
        partition.enqueue(subscription, *part)


def tidy(partition: Partition, base: int) -> None:
    """Drop the state that is needless after the batch at offset `base` was filtered."""
    if partition.backlog.messages < partition.next_offset - base:
        # No ack follows a message that nobody wants, so nothing else would free it.
        partition.trim()
    period = KEPT_RANGES // _CHECKS_PER_KEPT_RANGES or 1
    if base // period != partition.next_offset // period:
        for subscription in partition.subscriptions.values():
            subscription.forget_filtered(keep=KEPT_RANGES + subscription.unfinished)


def _unwanted_edges(masks: Sequence[int], base: int, subscriptions: int) -> list[list[int]]:
    """Return, for each subscription, the ranges that it does not want, as start, stop, start, stop and so on.

    One more list follows, for the ranges that no subscription wants. It has an extra bit, `anyone`, which is
    set for each message that somebody wants. Wherever a bit differs from that of the previous message, a range
    begins or ends. Before and after the batch all bits count as set, so that every range is closed.

    For example, with two subscriptions (`anyone` is 0b100) and `base` 10:

        offset   mask    current   changed   lists that get the offset
        before           0b111
        10       0b01    0b101     0b010     1
        11       0b00    0b000     0b101     0 and 2
        12       0b11    0b111     0b111     0, 1 and 2
        13       after   0b111     0b000

    The result is [[11, 12], [10, 12], [11, 12]].
    """
    anyone = 1 << subscriptions
    edges: list[list[int]] = [[] for _ in range(subscriptions + 1)]
    outside = 2 * anyone - 1  # All bits set.
    previous = outside
    for offset, mask in enumerate(chain(masks, [outside]), base):
        current = (mask | anyone) if mask else 0
        changed = current ^ previous
        previous = current
        while changed:
            position = changed.bit_length() - 1  # The highest set bit, which is then cleared.
            edges[position].append(offset)
            changed ^= 1 << position
    return edges


def _discard(partition: Partition, subscription: Subscription, edges: list[int], messages: int) -> None:
    subscription.finish_filtered(edges, messages)
    if partition.journal is not None:
        for start, stop in zip(edges[::2], edges[1::2], strict=True):
            partition.record("discarded", subscription, start, stop, FILTERED)


def may_have_foreign(state: QueueGroupState, partition: Partition, header: Header, body: Buffer) -> bool:
    """Whether a new batch may have a message to discard. This decodes no headers."""
    if not (header.flags & HEADERS and len(partition.subscriptions) > 1 and state.has(levels.FOREIGN_DISCARDS)):
        return False
    try:
        return may_have_markers(Batch(body, header))
    except RaftqError:
        return False


def admitted_foreign_steps(
    partition: Partition, header: Header, body: Buffer, *, queue_name: str | None, most: int
) -> int:
    """Return the cost of discarding the batch's foreign messages, or 0 for a plain stamp (`discard_foreign`)."""
    try:
        batch = Batch(body, header)
        header_bytes = sum(batch.column("header_length") or ())
        steps = header.count * _MESSAGE_STEPS + header_bytes // _HEADER_BYTES_PER_STEP
        markers = markers_in(batch) if steps <= most else {}
    except RaftqError:
        return 0
    if {marker.queue for marker in markers.values()} != {queue_name}:
        return 0
    steps += len(_runs(markers, 0)) * len(partition.subscriptions) * _FOREIGN_RANGE_STEPS
    return steps if steps <= most else 0


def discard_foreign(
    partition: Partition, header: Header, body: Buffer, base: int, *, duplicates: Container[int]
) -> None:
    """Discard the foreign messages of the batch at offset `base`, before it is enqueued.

    The positions in `duplicates` are left to deduplication (rule 3).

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
