"""Tells a cancel which subscriptions have filtered its messages.

A message that one subscription has acknowledged cannot be cancelled, but one that it has filtered can. The state
machine forgets that difference for old messages, and cannot read their headers. So the leader reads them.

The result cannot go stale before it is applied: each message is matched against the filter of its time, and a
changed filter starts after these messages.
"""

import asyncio
from collections.abc import Iterator
from itertools import chain, starmap
from typing import Final

from raftq.base.batch import Batch, decode_headers
from raftq.base.filters.periods import FilterHistory
from raftq.base.ids import Offset
from raftq.base.limits import MAX_ACK_RANGES
from raftq.broker.queue.commands.offsets import Cancel, encode_cancel_filtered
from raftq.broker.queue.commands.reader import decode
from raftq.broker.queue.state.partition import Partition
from raftq.broker.server.context import machine_of
from raftq.broker.server.replicas.batches import batch_at
from raftq.errors import RETRY_SOON_SECONDS, Busy, ProtocolError
from raftq.log.host import Group

_MESSAGES_PER_TURN: Final = 16
"""Matching thousands without a pause would stall the node."""


async def with_matches(group: Group, header: bytes) -> bytes:
    """Return the command to propose for a CANCEL_READY, with the subscriptions that each message matched.

    Raises: Busy, NotLeader, ReplicaDamaged.
    """
    command = decode(header)
    assert isinstance(command, Cancel)
    partition = machine_of(group).partition_state(command.queue, command.partition)
    if partition is None or partition.filters.matcher is None:
        return header
    if sum(stop - start for start, stop in command.ranges) > MAX_ACK_RANGES:
        return header  # No node requests so many, and they might not fit into one command.
    matcher = partition.filters.matcher
    names = list(partition.subscriptions)
    everyone = (1 << len(names)) - 1
    offsets = sorted(set(chain.from_iterable(starmap(range, command.ranges))))
    masks = dict.fromkeys(offsets, everyone)  # A bit for each subscription that it matched.
    histories = {
        position: subscription.filter_history()
        for position, subscription in enumerate(partition.subscriptions.values())
        if subscription.filter_since  # Its filter changed at that offset.
    }
    stored = _stored_headers(group, partition, offsets)
    for count, (offset, encoded) in enumerate(stored, 1):
        [mask] = matcher.match_all([encoded]).masks
        masks[offset] = _as_published(mask, histories, offset, encoded) if histories else mask
        if count % _MESSAGES_PER_TURN == 0:
            await asyncio.sleep(0)
            if group.stopped or not group.leading:
                raise group.redirect()
            present = machine_of(group).partition_state(command.queue, command.partition)
            if present is not partition or partition.filters.matcher is not matcher:
                raise Busy("the partition has changed; retry", retry_after=RETRY_SOON_SECONDS)
    return encode_cancel_filtered(
        command.by, queue=command.queue, partition=command.partition, names=names, masks=masks
    )


def _as_published(mask: int, histories: dict[int, FilterHistory], offset: int, encoded: bytes) -> int:
    """Correct the mask's bits of the subscriptions whose filter has changed since the message was published.

    If the former filter is forgotten, the message counts as matched, because it may have been acknowledged.
    """
    try:
        headers = decode_headers(encoded)
    except ProtocolError:  # The state machine takes such headers for none.
        headers = {}
    for position, history in histories.items():
        bit = 1 << position
        mask = mask & ~bit if history.has_filtered(offset, headers) else mask | bit
    return mask


def _stored_headers(group: Group, partition: Partition, offsets: list[int]) -> Iterator[tuple[int, bytes]]:
    """The encoded headers of the unfinished messages among these ascending offsets.

    The batches of finished messages may have been freed.
    """
    base = 0
    headers: list[bytes] = []
    for offset in offsets:
        if not _is_unfinished(partition, offset):
            continue
        if offset >= base + len(headers):
            stored = batch_at(group, partition.queue, partition.number, Offset(offset))
            base = stored.base_offset
            headers = Batch(stored.data).encoded_headers()
        yield offset, headers[offset - base]


def _is_unfinished(partition: Partition, offset: int) -> bool:
    return any(
        subscription.start <= offset < partition.next_offset and not subscription.finished.overlaps(offset, offset + 1)
        for subscription in partition.subscriptions.values()
    )
