"""Finds the messages that send receipts and (partition, offset) pairs name, for cancel, redrive and status.

A queue that is deleted and created again reuses its offsets, so the position in an old receipt may now
belong to another message. But a queue with another id may also be a copy of the receipt's queue, made by
a restore, or by mirroring or moving it to another cluster, and there the position can still be right. So
a receipt of another queue counts only if the present queue holds a copy of its batch at the same offset.
"""

from collections.abc import Iterable
from typing import NamedTuple

from xxhash import xxh3_64_intdigest

from raftq.base.ids import QueueId
from raftq.base.wire import operations as ops
from raftq.client.producing.outgoing import SentBatch
from raftq.client.producing.receipts import Receipt
from raftq.client.transport.queue_info import QueueInfo
from raftq.client.transport.routing import Router
from raftq.errors import InvalidArgument

NamedMessage = Receipt | tuple[int, int]
"""A message as a caller names it."""


class QueuePosition(NamedTuple):
    """Where a message is in its queue."""

    partition: int
    offset: int


class MessageReference(NamedTuple):
    """A message as its caller named it. Only a receipt has a `batch`."""

    position: QueuePosition
    batch: SentBatch | None


class LocatedMessages(NamedTuple):
    """The position of each message in the queue with `queue_id`, or None if it is not there.

    Without a `queue_id`, the caller gave only pairs, which mean whichever queue has the name.
    """

    queue_id: QueueId | None
    positions: list[QueuePosition | None]

    def pairs(self) -> list[list[int]]:
        """Return the positions of the messages that are there, each once, in the form that a request takes."""
        return [list(position) for position in dict.fromkeys(self.positions) if position is not None]


def read_references(messages: Receipt | Iterable[NamedMessage]) -> list[MessageReference]:
    """Convert a caller's receipts or pairs to references. Raises: InvalidArgument."""
    if isinstance(messages, Receipt):
        messages = [messages]
    try:
        return list(map(_read_reference, messages))
    except (TypeError, ValueError) as error:
        raise InvalidArgument("expected a list of receipts, or of pairs (partition, offset)") from error


def _read_reference(message: NamedMessage) -> MessageReference:
    partition, offset, *_ = message
    position = QueuePosition(int(partition), int(offset))
    return MessageReference(position, message.sent_batch if isinstance(message, Receipt) else None)


async def locate(
    router: Router, seconds: float, name: str, references: list[MessageReference], *, refresh: bool = False
) -> LocatedMessages:
    """Find which of the referenced messages the queue that now has this name stores. Raises: QueueNotFound.

    `refresh` looks the queue up again, for a caller whose request cannot name the queue's id.
    """
    batches = dict.fromkeys(each.batch for each in references if each.batch is not None)
    if not batches:
        return LocatedMessages(None, [each.position for each in references])
    queue = await router.queue(name, seconds)
    if refresh or not all(_was_sent_to(router, queue, batch) for batch in batches):
        # Programs cancel and redrive while the metadata group has no leader, so this must not need one.
        queue = await router.recent_queue(name, seconds)
    if any(batch.cluster == router.cluster and batch.queue > queue.id for batch in batches):
        # Ids ascend, so the node that responded is behind.
        queue = await router.current_queue(name, seconds)
    copy_stops = {
        batch: await _copy_stop(router, seconds, queue, batch)
        for batch in batches
        if not _was_sent_to(router, queue, batch)
    }
    positions = [_position_in_copy(each, copy_stops) for each in references]
    return LocatedMessages(queue.id, positions)


def _position_in_copy(reference: MessageReference, copy_stops: dict[SentBatch, int]) -> QueuePosition | None:
    if reference.batch is None or reference.batch not in copy_stops:
        return reference.position
    stop = copy_stops[reference.batch]
    # The receipt of a duplicate has the offset of the original, which may lie below its batch.
    is_copied = max(reference.position.offset, reference.batch.base_offset) < stop
    return reference.position if is_copied else None


def _was_sent_to(router: Router, queue: QueueInfo, batch: SentBatch) -> bool:
    # Every cluster numbers its queues from 1, so the id alone could be a coincidence.
    return batch.queue == queue.id and batch.cluster == router.cluster


def _mirror_producer(batch: SentBatch) -> int:
    """Return the id of the producer that writes the copies in a mirror of the batch's queue."""
    name = f"mirror/{batch.cluster:032x}/{batch.queue}"
    return xxh3_64_intdigest(name.encode()) or 1


async def _copy_stop(router: Router, seconds: float, queue: QueueInfo, batch: SentBatch) -> int:
    """Return the offset up to which the queue has a copy of the batch, or else the batch's first offset."""
    if batch.partition >= len(queue.groups):
        return batch.base_offset
    request = ops.HOLDS_BATCH(
        name=queue.name,
        partition=batch.partition,
        base_offset=batch.base_offset,
        sent_to=batch.queue,
        checksum=batch.checksum,
        mirror_producer=_mirror_producer(batch),
        count=batch.messages,
        producer=batch.producer,
        epoch=batch.epoch,
        sequence=batch.sequence,
        base_time=batch.base_time,
        max_time=batch.max_time,
    )
    reply = await router.call(request, seconds, group=queue.groups[batch.partition])
    return reply["stop"]
