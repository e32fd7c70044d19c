"""Tracks the backlog of busy keys that a worker has set aside, to reach other keys' messages behind it.

A worker runs one handler at a time for each key, even if its queue pays no attention to keys. Such a queue
delivers its oldest message first, so one busy key can fill the worker's buffer while other slots are idle. The
worker then skips that key's surplus: it drops the messages from memory and remembers only their offsets.
It keeps their deliveries alive, so that the queue delivers what lies behind them.

    queue --receive--> buffer --start--> handler
      ^                  | skip
      `---- requeue -- backlog

Skipped messages become *due* for requeuing in three ways. A *refill* gets a few back when their key is
running out in the buffer. An *offer* lets other workers have some. `make_all_due` ends the skipping.
The consumer's `ConsumerFeed` (`feed.py`) decides when to skip and to offer. This module does no I/O.

Rules, each of which keeps a later message of a key from being handled before an earlier one:

1. A message is skipped if an earlier one of its key is.
2. A key's skipped messages are requeued oldest first, whichever deliveries they are in.
3. No receive is in flight while skipped messages are requeued. `Consumer._take` sees to that.
"""

from array import array
from bisect import bisect_left
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from heapq import heapify, heappop, heappush
from itertools import pairwise
from typing import Final, NamedTuple

from raftq.base.ids import Offset, PartitionNumber
from raftq.base.wire.requests import SettleItem
from raftq.client.consuming.settle import RangesByTarget
from raftq.client.message import AnyMessage, BaseMessage, DeliveryReceipt, Target

CHUNKS_MAX: Final = 10_000
"""Bounds the memory, and the work of extending deliveries. A `_SkippedChunk` has up to a thousand messages."""

_OFFER_MIN: Final = 4

_Key = tuple[PartitionNumber, bytes | None]
"""A partition and a message key. It is made for each message, so it is a plain tuple, which is faster."""


class _DeliveryId(NamedTuple):
    partition: PartitionNumber
    number: int


@dataclass(slots=True)
class _SkippedChunk:
    """The skipped messages of one key in one delivery. Chunks are ordered by their oldest message."""

    target: Target
    delivery: _DeliveryId
    delivery_count: int
    offsets: Sequence[int]
    """They ascend, and there is at least one."""

    def __lt__(self, other: "_SkippedChunk") -> bool:
        return self.offsets[0] < other.offsets[0]

    def items(self, count: int) -> Iterator[SettleItem]:
        """Yield the first `count` messages, as one item for each range of consecutive offsets."""
        offsets = self.offsets[:count]
        start = offsets[0]
        for previous, offset in pairwise(offsets):
            if offset != previous + 1:
                yield self._item(start, previous + 1)
                start = offset
        yield self._item(start, offsets[-1] + 1)

    def _item(self, start: int, stop: int) -> SettleItem:
        return SettleItem(self.delivery.partition, self.delivery.number, Offset(start), Offset(stop))


@dataclass(slots=True)
class _KeyBacklog:
    """One key's skipped messages."""

    chunks: list[_SkippedChunk] = field(default_factory=list)
    """A heap, whose first chunk has the oldest message. Callers rely on one, so an empty backlog is removed."""
    buffered: int = 0
    """How many messages of the key are in the worker's buffer."""
    expected: int = 0
    """How many were requeued and have not come back, and so are thought to be still in the queue."""
    used: int = 0
    """Estimates how many messages the workers have taken from the backlog since the last offer.

    It is the number requeued, less those that came back and were skipped again, and can be negative.
    """


class SkippedMessages:
    """The messages that one consumer has skipped."""

    def __init__(self) -> None:
        self.count = 0
        """How many messages are skipped."""
        self.due: dict[_Key, int] = {}
        """For each key, the most messages that `take_due` will return."""
        self._backlogs: dict[_Key, _KeyBacklog] = {}
        self._quota = 1
        """How many messages of one key the buffer should hold, as of the last `skip`."""

    # --- Skipping ----------------------------------------------------------------------------

    def arrived(self, messages: Iterable[BaseMessage]) -> None:
        """Note that a receive has brought these messages, so they are no longer expected."""
        for key, count in Counter(map(_key, messages)).items():
            backlog = self._backlogs.get(key)
            if backlog is not None:
                backlog.expected = max(backlog.expected - count, 0)

    def skip(self, buffered: Iterable[AnyMessage], quota: int) -> list[AnyMessage]:
        """Skip all but the first `quota` messages of each key, and return those that must leave the buffer.

        `buffered` must be in the order in which each key's messages will be handled (rule 1).
        """
        self._quota = quota
        kept = Counter[_Key]()
        by_chunk = defaultdict[tuple[_Key, Target, int], list[AnyMessage]](list)
        for message in buffered:
            key = _key(message)
            _, message_key = key
            backlog = self._backlogs.get(key)
            follows_skipped = backlog is not None and message.offset > backlog.chunks[0].offsets[0]
            # Messages without a key do not wait for each other, so they have no quota and no backlog.
            if follows_skipped or (message_key and kept[key] >= quota):
                by_chunk[key, message.source.target, message.source.delivery].append(message)
            else:
                kept[key] += 1
        for messages in by_chunk.values():
            self._add_chunk(messages)
        if self.is_full() and self._has_mostly_first_deliveries():
            # Messages that arrived one by one have a chunk each. Once requeued, they come back in a few
            # large deliveries, which makes room. That would not help with chunks that have already come
            # back, and requeuing those again would never end.
            self.make_all_due()
        return [message for messages in by_chunk.values() for message in messages]

    def _add_chunk(self, messages: Sequence[BaseMessage]) -> None:
        first = messages[0]
        chunk = _SkippedChunk(
            target=first.source.target,
            delivery=_DeliveryId(partition=first.partition, number=first.source.delivery),
            delivery_count=first.delivery_count,
            offsets=_sorted_offsets(messages),
        )
        backlog = self._backlogs.setdefault(_key(first), _KeyBacklog())
        heappush(backlog.chunks, chunk)
        # A redelivered message was probably requeued here. It is skipped again, so no worker could take it.
        redelivered = [message for message in messages if message.delivery_count > 1]
        backlog.used -= len(redelivered)
        self.count += len(messages)

    def _has_mostly_first_deliveries(self) -> bool:
        first_deliveries = [chunk for chunk in self._chunks() if chunk.delivery_count == 1]
        return 2 * len(first_deliveries) > CHUNKS_MAX

    def is_full(self) -> bool:
        return sum([len(backlog.chunks) for backlog in self._backlogs.values()]) >= CHUNKS_MAX

    def partitions(self) -> list[PartitionNumber]:
        return sorted({partition for partition, _ in self._backlogs})

    def _chunks(self) -> Iterator[_SkippedChunk]:
        return (chunk for backlog in self._backlogs.values() for chunk in backlog.chunks)

    # --- Requeuing ---------------------------------------------------------------------------

    def recount(self, buffered: Iterable[BaseMessage], *, is_drained: bool = False) -> None:
        """Note what the buffer holds, and refill the keys that are running out.

        If the queue `is_drained`, other workers have taken the expected messages. Waiting for those
        would keep their keys from ever being refilled.
        """
        counts = Counter(map(_key, buffered))
        for key, backlog in self._backlogs.items():
            backlog.buffered = counts[key]
            if is_drained:
                backlog.expected = 0
            self._refill(key, backlog)

    def started(self, message: BaseMessage) -> bool:
        """Note that a message has left the buffer for a handler, and refill its key if necessary.

        Returns whether its key has a backlog. If it has none, skipping has paid off: it has reached another key.
        """
        key = _key(message)
        backlog = self._backlogs.get(key)
        if backlog is None:
            return False
        backlog.buffered -= 1
        self._refill(key, backlog)
        return True

    def _refill(self, key: _Key, backlog: _KeyBacklog) -> None:
        if backlog.expected:
            return  # Requeuing more than the buffer takes would only have them skipped again.
        missing = self._missing(backlog)
        if missing:
            self.due.setdefault(key, missing)  # A larger offer may be due, and must not shrink.

    def _missing(self, backlog: _KeyBacklog) -> int:
        """Return how many messages would fill the key's quota, once less than half of it is left.

        A refill costs a requeue and a receive, which is too much to spend on each message.
        """
        if 2 * backlog.buffered >= self._quota:
            return 0
        return self._quota - backlog.buffered

    def missing(self) -> int:
        """Return how many messages to fetch for the keys that are running out."""
        return sum(map(self._missing, self._backlogs.values()))

    def lowest_delivery_count(self) -> int:
        """Return the lowest delivery count among the keys' oldest skipped messages.

        If it is high, offers keep coming back unused, and `ConsumerFeed` makes them less often.
        """
        return min(backlog.chunks[0].delivery_count for backlog in self._backlogs.values())

    def offer(self, most: int) -> None:
        """Make up to `most` messages of each key due, so that other workers can take them.

        An offer is twice what was `used` since the last one. So offers grow quickly while workers take
        them, and stay small while they only come back, which costs a delivery each time.
        """
        for key, backlog in self._backlogs.items():
            count = min(max(2 * backlog.used, _OFFER_MIN), most)
            self.due[key] = max(self.due.get(key, 0), count)
            backlog.used = 0

    def make_all_due(self) -> None:
        # No key has more messages than all keys together.
        self.due = dict.fromkeys(self._backlogs, self.count)

    def take_due(self) -> RangesByTarget:
        """Forget the messages that are due, and return them. The caller must requeue them."""
        runs: RangesByTarget = {}
        for key, backlog in self._backlogs.items():
            chunks = backlog.chunks
            wanted = self.due.get(key, 0)
            while chunks and wanted:
                chunk = heappop(chunks)
                # The offsets of chunks can interleave, so this one gives only the messages that are
                # older than the next chunk's first (rule 2).
                older_count = len(chunk.offsets)
                if chunks:
                    older_count = bisect_left(chunk.offsets, chunks[0].offsets[0])
                # Two chunks begin with the same offset if a delivery ended unnoticed and its message
                # came again. Taking none would then loop forever.
                count = min(max(older_count, 1), wanted)
                runs.setdefault(chunk.target, []).extend(chunk.items(count))
                chunk.offsets = chunk.offsets[count:]
                if chunk.offsets:
                    heappush(chunks, chunk)
                wanted -= count
                self.count -= count
                backlog.expected += count
                backlog.used += count
        self.due = {}
        self._remove_empty_backlogs()
        return runs

    def _remove_empty_backlogs(self) -> None:
        self._backlogs = {key: backlog for key, backlog in self._backlogs.items() if backlog.chunks}

    # --- Keeping the deliveries alive --------------------------------------------------------

    def add_deliveries(self, runs: RangesByTarget) -> None:
        """Add the deliveries of the skipped messages to `runs`, whose visibility timeouts the caller renews.

        One message stands for its whole delivery.
        """
        one_per_delivery = {(chunk.target, chunk.delivery): chunk for chunk in self._chunks()}
        for chunk in one_per_delivery.values():
            runs.setdefault(chunk.target, []).extend(chunk.items(1))

    def lose(self, receipts: Iterable[DeliveryReceipt]) -> None:
        """Forget the deliveries that have ended, given the stale receipts of an extension.

        Only the receipt of a chunk's first message counts, since `add_deliveries` names no other. The same
        extension also names messages that are not skipped. One of those can be stale just because it was
        settled meanwhile, and forgetting its delivery would leave the skipped ones in flight until it expires.
        """
        stale_offsets = defaultdict[_DeliveryId, set[int]](set)
        for receipt in receipts:
            delivery = _DeliveryId(partition=receipt.partition, number=receipt.delivery)
            stale_offsets[delivery].add(int(receipt.offset))
        ended = {
            chunk.delivery for chunk in self._chunks() if chunk.offsets[0] in stale_offsets.get(chunk.delivery, ())
        }
        for backlog in self._backlogs.values():
            backlog.chunks = [chunk for chunk in backlog.chunks if chunk.delivery not in ended]
            heapify(backlog.chunks)
        self.count = sum([len(chunk.offsets) for chunk in self._chunks()])
        self._remove_empty_backlogs()


def _key(message: BaseMessage) -> _Key:
    return message.partition, message.key


def _sorted_offsets(messages: Sequence[BaseMessage]) -> Sequence[int]:
    """Return the offsets in little memory: as a range if they are consecutive, or else as an array."""
    offsets = sorted([int(message.offset) for message in messages])
    span = range(offsets[0], offsets[-1] + 1)
    return span if len(span) == len(offsets) else array("q", offsets)
