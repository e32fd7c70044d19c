"""Discards a new batch's messages in the subscriptions whose filters do not want them.

Rules:
1. Deduplication comes first, because readers rely on every subscription recording a duplicate. Lateness and
   expiry come after, or an unwanted message would become a dead letter.
2. A filtered message is never annulled: readers and later subscriptions of a log still get it.
3. Apply never rejects an admitted publish, so headers that cannot be read count as none.
4. A subscription keeps only its newest ranges of filtered offsets. A log is not truncated for as long as it
   retains messages, so its state would otherwise grow with every match.
"""

from collections.abc import Iterable, Sequence
from itertools import chain
from operator import xor

from raftq.batch import HEADERS, Batch, Buffer, Header
from raftq.endings import FILTERED
from raftq.errors import ProtocolError
from raftq.queue.effects import Available
from raftq.queue.state.partition import Partition
from raftq.queue.state.subscription import Subscription

KEPT_RANGES = 4_096
"""A subscription keeps this many ranges of filtered offsets, and one more for each unfinished message."""


def masks_of(partition: Partition, header: Header, body: Buffer) -> list[int]:
    """Which subscriptions want each message: bit i is subscription i. The partition has a filter."""
    matcher = partition.filters.matcher
    assert matcher is not None, "no subscription has a filter"
    try:
        return matcher.masks(_encoded_headers(header, body))
    except ProtocolError:
        return matcher.masks([b""]) * header.count


def work(partition: Partition, header: Header, body: Buffer, most: int) -> int:
    """The steps that filtering a batch takes, or some number above `most`.

    Raises: ProtocolError if the batch's headers cannot be read.
    """
    matcher = partition.filters.matcher
    if matcher is None:
        return 0
    encoded = _encoded_headers(header, body)
    steps = matcher.work(encoded, most)
    if steps > most:
        return steps
    masks = matcher.masks(encoded)
    return steps + sum(map(int.bit_count, map(xor, masks, masks[1:])))


def _encoded_headers(header: Header, body: Buffer) -> list[bytes]:
    if not header.flags & HEADERS:
        return [b""] * header.count
    return Batch(body, header).encoded_headers()


def discard_unwanted(
    partition: Partition, masks: list[int], base: int, duplicates: Iterable[int]
) -> tuple[Available, ...]:
    """Filter the batch at offset `base`, except the positions in `duplicates`; return whom to wake."""
    subscriptions = partition.subscriptions.values()
    everyone = (1 << len(subscriptions)) - 1
    for position in duplicates:
        masks[position] = everyone
    *unwanted, unmatched = _unwanted_edges(masks, base, len(subscriptions))
    whole = [base, base + len(masks)]
    available: list[Available] = []
    for subscription, edges in zip(subscriptions, unwanted, strict=True):
        if edges:
            _discard(partition, subscription, edges)
        if edges != whole:
            available += subscription.available
    if unmatched:
        partition.filters.unmatched += partition.backlog.uncount(unmatched[::2], unmatched[1::2])
    return tuple(available)


def _unwanted_edges(masks: Sequence[int], base: int, subscriptions: int) -> list[list[int]]:
    """The starts and stops, in turn, of the ranges that each subscription does not want.

    One more list follows, for the ranges that none wants.
    """
    anyone = 1 << subscriptions
    edges: list[list[int]] = [[] for _ in range(subscriptions + 1)]
    previous = outside = 2 * anyone - 1
    for offset, mask in enumerate(chain(masks, [outside]), base):
        current = mask and mask | anyone
        changed = current ^ previous
        previous = current
        while changed:
            position = changed.bit_length() - 1
            edges[position].append(offset)
            changed ^= 1 << position
    return edges


def _discard(partition: Partition, subscription: Subscription, edges: list[int]) -> None:
    starts, stops = edges[::2], edges[1::2]
    subscription.note_all_discarded(starts, stops, FILTERED)
    subscription.finished.add_all(starts, stops)
    if partition.journal is not None:
        for start, stop in zip(starts, stops, strict=True):
            partition.record("discarded", subscription, start, stop, FILTERED)
